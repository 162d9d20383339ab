"""The coverage data from which mutation testing chooses its tests."""

import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from coverage import CoverageData

from tests.mutation.operators import ROOT


@pytest.mark.soak
@pytest.mark.slow
def test_lines_of_other_processes_count_for_the_test_that_started_them(tmp_path: Path) -> None:
    (tmp_path / "test_subject.py").write_text(
        "import subprocess, sys\n"
        "def test_program(): subprocess.run([sys.executable, '-c', 'import rusd.client.session'])\n"
        "def test_member(rusd_server): pass\n"
    )
    coverage = [sys.executable, "-m", "coverage"]
    variables = {"COVERAGE_FILE": str(tmp_path / "data")}
    run = partial(subprocess.check_call, cwd=ROOT, env=variables)
    run([*coverage, "run", "-m", "pytest", "-p", "tests.mutation.line_recorder", tmp_path])
    run([*coverage, "combine"])
    data = CoverageData(variables["COVERAGE_FILE"])
    data.read()
    for test, module in ("test_program", "client/session.py"), ("test_member", "node/replica.py"):
        data.set_query_contexts([f"::{test}$"])
        assert data.lines(str(ROOT / "rusd" / module)), test

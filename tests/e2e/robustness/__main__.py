"""Runs etcd's robustness tests against rusd: `python -m tests.e2e.robustness --minutes N`.

Clients write, read, watch and compact while a member is killed, replaced or partitioned. etcd's
model then checks that all responses and events are consistent with one order of the requests in the
WALs.
"""

import os
import re
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

import click

from tests.e2e.suites.programs import path_from_script, run_test_binary, rusd_as_etcd

_TEST_PATTERNS: Final = (
    "TestRobustnessExploratory",
    # The regression tests for etcd's known bugs that need no failpoint.
    "TestRobustnessRegression/^Issue(13766|15220|15271|20221)$",
)
_TIMEOUT_FLAG: Final = "-test.timeout=20m"
"""etcd's tests wait for a dead cluster forever."""
_PASS_LINE: Final = re.compile(r"--- PASS: Test\w+/(Issue\d+|\w+/\w+/\w+) ")
_FAIL_LINE: Final = re.compile(r"--- FAIL: (\S+) ")


@click.command()
@click.option("--minutes", default=10.0, show_default=True)
def main(minutes: float) -> None:
    """Run the tests repeatedly, stop at the first failure, and print the pass counts."""
    program = path_from_script("e2e/robustness/build")
    etcd = path_from_script("fetch-etcd", "3.7")
    directory = Path(tempfile.mkdtemp(prefix="rusd-robustness-"))
    print(f"logs: {directory}", flush=True)
    programs = rusd_as_etcd(directory / "programs", etcd)
    root = str(Path(__file__).parents[3])
    variables = {
        "PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), root))),
        "PERSISTED": f"{sys.executable} -m tests.e2e.robustness.persisted",
        "RESULTS_DIR": str(directory / "results"),
    }
    passed = Counter[str]()
    deadline = time.monotonic() + 60 * minutes
    while not passed or time.monotonic() < deadline:
        for test in _TEST_PATTERNS:
            log = directory / f"{passed.total()}.log"
            run_test_binary(program, programs, log, f"-test.run={test}", _TIMEOUT_FLAG, **variables)
            output = log.read_text(errors="replace")
            passed_names = _PASS_LINE.findall(output)
            if (failed := _FAIL_LINE.findall(output)) or not passed_names:
                sys.exit(f"failed: {', '.join(failed) or test}; see {log} and {directory}/results")
            passed.update(passed_names)
            print(f"{passed.total()} passed", flush=True)
    for name, count in sorted(passed.items()):
        print(f"{count:4} {name}")


if __name__ == "__main__":
    main()

"""The generator and runner of mutants, and the guards that rusd's source marks."""

import subprocess
from pathlib import Path

import pytest

from tests.mutation.guards import REVIEWED_SURVIVORS, function_of, guard_mutants, unreviewed
from tests.mutation.operators import ROOT, Kind, Mutant, mutants_of
from tests.mutation.runner import ControlError, find_survivors

_SOURCE = """\
def may_delete(copies, is_verified) -> bool:
    if copies < 2 or not is_verified:  # é
        log.warning(f"keeping {copies + 1}")
        return False
    return True
"""


def _removals() -> dict[str, Mutant]:
    mutants = mutants_of(Path("subject.py"), _SOURCE)
    return {each.change: each for each in mutants if each.kind is Kind.REMOVAL}


@pytest.mark.medium
@pytest.mark.extensions
def test_every_guard_has_a_mutant_and_only_reviewed_ones_may_survive() -> None:
    files = (file.relative_to(ROOT) for file in ROOT.glob("rusd/**/*.py"))
    mutants = [mutant for file in files for mutant in guard_mutants(file)]
    assert unreviewed(mutants) == mutants
    for function, count in REVIEWED_SURVIVORS.items():
        own = [each for each in mutants if function_of(each) == function]
        assert not unreviewed(own[:count])
        assert unreviewed(own[: count + 1])


def test_mutants_remove_each_clause_and_leave_log_calls() -> None:
    mutated_lines = {
        each.apply(_SOURCE).splitlines()[each.line - 1] for each in _removals().values()
    }
    assert mutated_lines == {
        "    if (True):  # é",
        "    if (False) or not is_verified:  # é",
        "    if copies < 2 or (False):  # é",
        "        return (True)",
        "    return (False)",
    }


@pytest.mark.soak
def test_runner_reports_survivors_and_rejects_a_test_that_always_fails(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "subject.py").write_text(_SOURCE.replace("log.warning", "str"))
    (tmp_path / "tests/test_subject.py").write_text(
        "from subject import may_delete\n"
        "def test_last_copy(): assert not may_delete(1, True)\n"
        "def test_broken(): assert False\n"
    )
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    tested = _removals()["copies < 2 -> False"]
    untested = _removals()["not is_verified -> False"]
    stages = [["tests/test_subject.py::test_last_copy"]]
    assert find_survivors({tested: stages, untested: stages}, tmp_path) == [untested]
    with pytest.raises(ControlError, match="test_broken"):
        find_survivors({untested: [["tests/test_subject.py::test_broken"]]}, tmp_path)

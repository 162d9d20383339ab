"""A check that cannot run on this machine is reported, and never omitted silently."""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.support.jobs import SOAK_RESULTS, Build, Job, run_jobs, select_jobs
from tests.support.long_checks import FILTERS, ResultsPage
from tests.support.programs import run_command
from tests.support.requirements import QUICK_RUN_VARIABLE, require_program

_job = partial(Job, build=Build.INTERPRETED)


@pytest.fixture(autouse=True)
def _no_filters(monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller's PYTEST_ADDOPTS would make every run of a job a filtered one."""
    for name in FILTERS:
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)]
)
def test_missing_program_skips_with_the_remedy_or_fails_in_ci(
    ci: str, outcome: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CI", ci)
    monkeypatch.delenv(QUICK_RUN_VARIABLE, raising=False)
    with pytest.raises(BaseException, match="apt install no-such-program") as raised:
        require_program("no-such-program")
    assert raised.type is outcome


def test_quick_run_rejects_programs_that_the_machine_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(QUICK_RUN_VARIABLE, raising=False)
    assert require_program("sh")
    monkeypatch.setenv(QUICK_RUN_VARIABLE, "1")
    with pytest.raises(pytest.fail.Exception, match="mark this test as slow"):
        require_program("sh")
    fetched = run_command(Path(__file__).parents[1] / "fetch-etcd", code=1)
    assert "mark this test as slow" in fetched.stderr


def test_job_summary_says_what_ran_and_what_did_not(capfd: pytest.CaptureFixture[str]) -> None:
    jobs = {"a": _job("false"), "b": _job("true", ("no-such-program",)), "c": _job("true", ("sh",))}
    assert not run_jobs(jobs, require_all=False)
    failed, omitted, passed = capfd.readouterr().out.splitlines()[-3:]
    assert failed.startswith("FAILED   a")
    assert omitted == "NOT RUN  b: needs no-such-program"
    assert passed.startswith("passed   c")
    del jobs["a"]
    assert run_jobs(jobs, require_all=False)
    assert not run_jobs(jobs, require_all=True)


def test_testing_page_summarizes_the_recorded_results_of_all_jobs() -> None:
    assert all(SOAK_RESULTS.descriptions.values())
    page = (SOAK_RESULTS.root / "docs/testing.md").read_text()
    assert page == SOAK_RESULTS.render(), "run python -m tests.support.jobs results"


def _new_page(root: Path, descriptions: dict[str, str]) -> ResultsPage:
    (root / "docs").mkdir()
    (root / "tests/support").mkdir(parents=True)
    (root / "docs/testing.md").write_text("<!-- summary --><!-- /summary -->\n")
    return ResultsPage(root, descriptions)


def _run_with(settings: str, program: str, page: ResultsPage) -> list[str]:
    """Runs job `a` with the given variables, and returns the results that the page then shows."""
    variables = dict(each.split("=") for each in settings.split())
    with patch.dict(os.environ, variables, clear=True, PATH=os.defpath):
        run_jobs({"a": _job(f"{program} $MINUTES")}, require_all=True, page=page)
    return re.findall(r"(?:passed|FAILED)(?:, \w+)?", page.table().replace("*", ""))


def test_only_jobs_that_ran_change_their_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MINUTES", "12")
    page = _new_page(tmp_path, dict.fromkeys("abc", "x"))
    impossible = _job("true", ("no-such-program",))
    run_jobs({"a": _job("true"), "b": _job("true $MINUTES")}, require_all=False, page=page)
    run_jobs(
        {"a": _job("false $MINUTES"), "b": impossible, "c": impossible},
        require_all=False,
        page=page,
    )
    failed, passed, omitted = (row for row in page.table().splitlines() if "| x |" in row)
    assert "FAILED" in failed
    assert "MINUTES=12" in failed
    assert "passed" in passed
    assert "no recorded run" in omitted


@pytest.mark.parametrize("partial_run", ["MINUTES=1.8", "PYTEST_ADDOPTS=-kx", "STORES=a"])
@pytest.mark.parametrize(("program", "shown"), [("true", "passed"), ("false", "FAILED")])
def test_partial_pass_replaces_nothing(
    partial_run: str, program: str, shown: str, tmp_path: Path
) -> None:
    page = _new_page(tmp_path, {"a": ""})
    assert _run_with(partial_run, "true", page) == []
    _run_with("MINUTES=2", program, page)
    assert _run_with(partial_run, "true", page) == [shown]


def test_record_keeps_the_latest_whole_run_and_the_failures_since(tmp_path: Path) -> None:
    page = _new_page(tmp_path, {"a": ""})
    for settings, program, shown in (
        ("MINUTES=1.8", "false", ["FAILED, shortened"]),
        ("MINUTES=12", "true", ["passed"]),
        ("MINUTES=1.8", "false", ["passed", "FAILED, shortened"]),
        ("STORES=a", "false", ["passed", "FAILED, shortened", "FAILED, filtered"]),
        ("STORES=a", "true", ["passed", "FAILED, shortened", "FAILED, filtered"]),
        ("MINUTES=2", "false", ["FAILED"]),
        ("MINUTES=2", "true", ["passed"]),
    ):
        assert _run_with(settings, program, page) == shown
        assert len(
            json.loads((tmp_path / "tests/support/long-checks.json").read_text())["a"]
        ) == len(shown)


def test_record_drops_the_parts_that_no_longer_exist(tmp_path: Path) -> None:
    page = _new_page(tmp_path, {"a": "", "b": ""})
    run_jobs({"a": _job("true"), "b": _job("false")}, require_all=True, page=page)
    ResultsPage(tmp_path, {"a": ""}).update({})
    assert json.loads((tmp_path / "tests/support/long-checks.json").read_text()).keys() == {"a"}


def test_job_has_passed_only_when_all_its_parts_have(tmp_path: Path) -> None:
    jobs = {"a/1": _job("true"), "a/2": _job("false"), "ab": _job("true")}
    page = _new_page(tmp_path, dict.fromkeys(jobs, "x"))
    for name, shown in ("a/1", "`a/2` | **no recorded run**"), ("a", "`a/2` | **FAILED**"):
        run_jobs(select_jobs(jobs, [name]), require_all=True, page=page)
        assert shown in page.table()
        assert "passed" not in page.table()
    run_jobs({"a/2": _job("true")}, require_all=True, page=page)
    assert "| `a` | x | passed | interpreted |" in page.table()


def test_summary_counts_only_jobs_whose_runs_have_all_passed_whole(tmp_path: Path) -> None:
    page = _new_page(tmp_path, dict.fromkeys(("a", "b/1", "b/2"), ""))
    run_jobs({"b/1": _job("true")}, require_all=True, page=page)
    for settings, program, shown in (
        ("MINUTES=1.8", "true", r"0 of 2 .* whole\. Incomplete: `a`, `b`\."),
        ("MINUTES=2", "true", r"1 of 2 .* whole\. Passed: `a`\. Incomplete: `b`\."),
        ("MINUTES=1.8", "false", r"0 of 2 .* whole\. Failed: `a`\. Incomplete: `b`\."),
    ):
        _run_with(settings, program, page)
        assert re.search(shown, page.render())


def test_name_of_a_part_selects_its_own_parts() -> None:
    jobs = dict.fromkeys(("a/b/1", "a/b/10", "a/bc"), _job("true"))
    assert list(select_jobs(jobs, ["a/b"])) == ["a/b/1", "a/b/10"]
    assert list(select_jobs(jobs, ["a/b/1"])) == ["a/b/1"]


@pytest.mark.medium
def test_concurrent_job_runners_lose_no_result(tmp_path: Path) -> None:
    page = _new_page(tmp_path, {str(number): "" for number in range(40)})

    def run(name: str) -> bool:
        return run_jobs({name: _job("true")}, require_all=True, page=page)

    with ThreadPoolExecutor(8) as runners:
        assert all(runners.map(run, page.descriptions))
    assert "40 of 40 long jobs have passed" in (tmp_path / "docs/testing.md").read_text()


@pytest.mark.slow
def test_job_result_names_the_files_that_differ_from_its_commit() -> None:
    git = f"{require_program('git')} -c user.name=test -c user.email= -c commit.gpgsign=false"
    commit_all = f"{git} add . && {git} commit --quiet --message=test"
    subprocess.run(f"{git} init && touch code && {commit_all}", shell=True, check=True)
    page = _new_page(Path.cwd(), {"a": ""})
    commit = page.current_commit()
    for command, modified in (
        ("true", []),
        ("touch new", ["new"]),
        ("rm new", ["new"]),
        (f"echo changed > code && {commit_all}", ["code"]),
    ):
        assert run_jobs({"a": _job(command)}, require_all=True, page=page)
        assert f"| {commit} |" in page.table()
        (run,) = json.loads(Path("tests/support/long-checks.json").read_text())["a"]
        assert run["modified_files"] == modified


@pytest.mark.slow
def test_summary_counts_a_job_only_for_the_code_on_which_it_ran() -> None:
    git = f"{require_program('git')} -c user.name=test -c user.email= -c commit.gpgsign=false"
    subprocess.run(f"{git} init && mkdir rusd", shell=True, check=True)
    page = _new_page(Path.cwd(), dict.fromkeys("ab", ""))
    for day, (changed, job, program, shown) in enumerate(
        (
            ("rusd/code", "a", "true", "Passed: `a`. Incomplete: `b`."),
            ("README.md", "b", "true", "Passed: `a`, `b`."),
            ("rusd/code", "b", "true", "Passed: `b`. Passed only on other code: `a`."),
            ("README.md", "a", "touch rusd/new", "Passed: `b`. Passed only on other code: `a`."),
        ),
        start=1,
    ):
        commit = f"GIT_COMMITTER_DATE=2027-01-0{day}T12:00 {git} commit --quiet --message=test"
        subprocess.run(f"echo >> {changed} && {git} add . && {commit}", shell=True, check=True)
        run_jobs({job: _job(program)}, require_all=True, page=page)
        assert f". {shown}\n" in page.render()


def test_macos_emulation_leaves_the_standard_library_working() -> None:
    program = """if True:
        import concurrent.futures, os
        assert not hasattr(os, "sched_getaffinity")
        concurrent.futures.ThreadPoolExecutor().submit(int).result()
    """
    emulation = str(Path(__file__).parents[1] / "support" / "macos")
    subprocess.run(
        [sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": emulation}, check=True
    )

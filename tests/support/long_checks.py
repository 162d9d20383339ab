"""Records the results of the jobs of `make soak`, and summarizes them in docs/testing.md."""

import fcntl
import json
import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

WHOLE_RUN_SIZES: Final = {
    "CALLS": 200_000, "CHAOS_MB": 1000, "CHAOS_MINUTES": 20, "COMPAT_RUNS": 2, "FAULT_POINTS": 300,
    "KILLS": 100, "MINUTES": 2, "SOAK_RUNS": 20,
}  # fmt: skip
"""The defaults of the variables that set a job's length. A run with less is shortened."""
FILTERS: Final = {
    "FAULTS_ARGS", "IMAGE_ARGS", "KUBERNETES_ARGS", "MUTATIONS", "PYTEST_ADDOPTS", "RUSD_COMPILE",
    "STORES", "SUITES_ARGS",
}  # fmt: skip
"""The variables that can leave out a part of a job. A run with any of them is filtered."""
_PAGE: Final = "docs/testing.md"
_PRODUCT_DIR: Final = "rusd/"
_RESULTS: Final = "tests/support/long-checks.json"
_NO_RUN_CELLS: Final = "**no recorded run** | | |"
_SUMMARY: Final = re.compile(r"(?<=<!-- summary -->).*?(?=<!-- /summary -->)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class JobResult:
    """One finished run of a job."""

    passed: bool
    elapsed_s: int
    date: str
    commit: str
    """HEAD when the job started; empty outside a git checkout."""
    modified_files: list[str]
    """The files that differed from `commit` when the job started or exited."""
    parameters: list[str]
    """Environment variables, as NAME=value."""
    machine: str
    build: str
    """Whether rusd ran "compiled" or "interpreted"."""
    product_commit: str = ""
    """The last commit up to `commit` that changed rusd/; empty if git does not know `commit`. Runs
    with the same one have tested the same code, unless they have modified it.
    """
    product_time: int = 0
    """When `product_commit` was committed, in Unix seconds."""

    def ran_on(self, product_commit: str) -> bool:
        """Returns whether the run has tested exactly the code that this commit has in rusd/."""
        is_modified = any(each.startswith(_PRODUCT_DIR) for each in self.modified_files)
        return self.product_commit == product_commit and not is_modified

    @property
    def filters(self) -> set[str]:
        """The parameters that selected a part of the job."""
        return {each for each in self.parameters if each.partition("=")[0] in FILTERS}

    @property
    def is_shortened(self) -> bool:
        given = dict(each.split("=", 1) for each in self.parameters)
        return any(float(given.get(name, size)) < size for name, size in WHOLE_RUN_SIZES.items())

    @property
    def is_whole(self) -> bool:
        return not (self.filters or self.is_shortened)


@dataclass(frozen=True, slots=True)
class ResultsPage:
    """The recorded results of one checkout, and the page that summarizes them."""

    root: Path
    descriptions: Mapping[str, str]
    """What each job or part of a job checks, by name."""

    def current_commit(self) -> str:
        """Returns the abbreviated hash of HEAD, or an empty string outside a git checkout."""
        return "".join(self._git("rev-parse", "--short=8", "HEAD"))

    def files_modified_since(self, commit: str) -> set[str]:
        """Returns the changed and untracked files, except for the results themselves."""
        changed = self._git("diff", "--name-only", commit, "--")
        untracked = self._git("ls-files", "--others", "--exclude-standard")
        return {*changed, *untracked} - {_PAGE, _RESULTS}

    def update(self, results: Mapping[str, JobResult]) -> None:
        """Records these jobs' results, and rewrites the page's summary.

        For each part that exists, the record keeps the latest whole run and the failures since.
        Concurrent calls lose no result.
        """
        lock = os.open(self.root / "docs", os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            runs = self._load()
            for name, new in results.items():
                if new.is_whole:
                    runs[name] = [new]
                elif not new.passed:
                    runs.setdefault(name, []).append(new)
            merged = {
                name: [asdict(self._with_product_commit(run)) for run in runs[name]]
                for name in runs.keys() & self.descriptions
            }
            (self.root / _RESULTS).write_text(json.dumps(merged, indent=1, sort_keys=True) + "\n")
            (self.root / _PAGE).write_text(self.render())
        finally:
            os.close(lock)

    def render(self) -> str:
        """Returns the page with its summary regenerated, and its prose unchanged."""
        page = (self.root / _PAGE).read_text()
        return _SUMMARY.sub(lambda _: f"\n\n{self._summary()}\n\n", page)

    def table(self) -> str:
        """Returns a Markdown table of what each job checks, and of its recorded result."""
        rows = ["| job | checks | result | build | date | commit |", "| --- " * 6 + "|"]
        for job, parts in self._runs_by_job().items():
            checks = "; ".join(dict.fromkeys(self.descriptions[name] for name in parts))
            cells, details = _summarize(parts)
            rows += [f"| `{job}` | {checks} | {cells} |", *details]
        return "\n".join(rows)

    def _runs_by_job(self) -> dict[str, dict[str, list[JobResult]]]:
        """Returns the recorded runs of each job's parts."""
        results = self._load()
        jobs: dict[str, dict[str, list[JobResult]]] = {}
        for name in self.descriptions:
            jobs.setdefault(job_of(name), {})[name] = results.get(name, [])
        return jobs

    def _with_product_commit(self, run: JobResult) -> JobResult:
        if run.product_commit or not run.commit:
            return run
        options = "-1", "--ignore-missing", "--abbrev=8", "--format=%h%n%ct"
        found = self._git("log", *options, run.commit, "--", _PRODUCT_DIR)
        return replace(run, product_commit=found[0], product_time=int(found[1])) if found else run

    def _summary(self) -> str:
        """Counts the passes on the newest code that any job has run on. Counting those on HEAD
        would make each commit outdate the page.
        """
        jobs = self._runs_by_job()
        recorded = [run for parts in jobs.values() for runs in parts.values() for run in runs]
        _, newest = max(
            ((run.product_time, run.product_commit) for run in recorded), default=(0, "")
        )
        failed = []
        incomplete = []
        outdated = []
        passed = []
        for job, parts in jobs.items():
            if not all(run.passed for runs in parts.values() for run in runs):
                failed.append(job)
            elif not all(map(_has_passed_whole, parts.values())):
                incomplete.append(job)
            elif not all(runs[0].ran_on(newest) for runs in parts.values()):
                outdated.append(job)
            else:
                passed.append(job)
        status = f"{len(passed)} of {len(jobs)} long jobs have passed whole"
        status += f" on the code of commit {newest}." if newest else "."
        for label, names in (
            ("Passed", passed),
            ("Failed", failed),
            ("Incomplete", incomplete),
            ("Passed only on other code", outdated),
        ):
            if names:
                status += f" {label}: {_format_code(names)}."
        return status

    def _load(self) -> dict[str, list[JobResult]]:
        path = self.root / _RESULTS
        stored = json.loads(path.read_text()) if path.exists() else {}
        return {name: [JobResult(**fields) for fields in runs] for name, runs in stored.items()}

    def _git(self, *arguments: str) -> list[str]:
        if not (self.root / ".git").exists():
            return []
        return subprocess.check_output(["git", *arguments], cwd=self.root, text=True).splitlines()


def job_of(name: str) -> str:
    """Returns the job to which a part such as `sim/core` belongs, or the name of a job itself."""
    return name.partition("/")[0]


def _summarize(parts: Mapping[str, list[JobResult]]) -> tuple[str, list[str]]:
    """Returns the cells of a job's result, and the rows that show what those leave out.

    A job has passed if each part has passed whole. It has the date and commit of its oldest part.
    """
    if not any(parts.values()):
        return _NO_RUN_CELLS, []
    whole = []
    details = []
    for name, runs in parts.items():
        if _has_passed_whole(runs):
            whole.append(runs[0])
        elif runs and len(parts) > 1:
            details.append(f"| | `{name}` | {_format_cells(runs[0])} |")
        details += [f"| | a later run of `{name}` | {_format_cells(run)} |" for run in runs[1:]]
    if missing := [name for name in parts if not parts[name]]:
        details.append(f"| | {_format_code(missing)} | {_NO_RUN_CELLS} |")
    if len(parts) == 1:
        return _format_cells(runs[0]), details
    if len(whole) < len(parts):
        return f"{len(whole)} of {len(parts)} parts complete | | |", details
    oldest = min(whole, key=lambda run: run.date)
    builds = ", ".join(sorted({run.build for run in whole}))
    return _format_cells(replace(oldest, build=builds)), details


def _has_passed_whole(runs: list[JobResult]) -> bool:
    """`runs` are one part's recorded runs, of which only the first can be whole."""
    return bool(runs) and runs[0].passed and runs[0].is_whole


def _format_cells(result: JobResult) -> str:
    outcome = "passed" if result.passed else "**FAILED**"
    if result.filters:
        outcome += ", *filtered*"
    elif result.is_shortened:
        outcome += ", *shortened*"
    if result.parameters and outcome != "passed":
        outcome += f" ({_format_code(result.parameters)})"
    return " | ".join((outcome, result.build, result.date, result.commit or "unknown"))


def _format_code(items: list[str]) -> str:
    return ", ".join(f"`{item}`" for item in items).replace("|", r"\|")

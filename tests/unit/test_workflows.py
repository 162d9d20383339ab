"""The GitHub workflows agree with the Makefile, fit their time limits, and publish last."""

import json
import re
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.jobs import SOAK, select_jobs

_ROOT: Final = Path(__file__).parents[2]
_WORKFLOWS: Final = _ROOT / ".github/workflows"


def jobs_of(workflow: str) -> dict[str, Any]:
    return dict(yaml.safe_load((_WORKFLOWS / f"{workflow}.yml").read_text())["jobs"])


def test_workflows_pin_actions_by_hash_and_call_existing_targets() -> None:
    rules = (_ROOT / "Makefile").read_text() + (_ROOT / "cluster/release.mk").read_text()
    targets = set(re.findall(r"^([a-z-]+):", rules, re.M))
    for workflow in _WORKFLOWS.iterdir():
        text = workflow.read_text()
        for action in re.findall(r"uses: (\S+)", text):
            assert re.fullmatch(r"\./.*|.*@[0-9a-f]{40}", action), action
        for called in re.findall(r"run: make ([a-z -]+)", text):
            assert set(called.split()) <= targets


def test_nightly_groups_took_at_most_half_of_their_time_limit() -> None:
    soak = jobs_of("soak")["soak"]
    recorded = json.loads((_ROOT / "docs/long-checks.json").read_text())

    def expected_s(job: str) -> float:
        if job not in recorded:
            return 0
        # A failure replaces the earlier pass, so a job may have none.
        run = ([each for each in recorded[job] if each["passed"]] or recorded[job])[-1]
        sizes = dict(each.split("=", 1) for each in run["parameters"])
        # `FAULT_POINTS` is only an upper bound.
        scaled = (sizes.keys() & soak["env"].keys()) - {"FAULT_POINTS"}
        factor = max((soak["env"][name] / float(sizes[name]) for name in scaled), default=1)
        return float(run["elapsed_s"] * factor)

    groups = soak["strategy"]["matrix"]["jobs"]
    for group in groups:
        parts = select_jobs(SOAK, group.split())
        assert sum(map(expected_s, parts)) <= 60 * soak["timeout-minutes"] / 2, group
    nightly = select_jobs(SOAK, " ".join(groups).split())
    assert nightly.keys() >= select_jobs(SOAK, ["compat", "disk-faults"]).keys()


def test_release_publishes_only_after_every_linux_build() -> None:
    jobs = jobs_of("release")
    builds = {name for name, job in jobs.items() if "permissions" not in job}
    assert jobs.keys() - builds == {"containers", "pypi", "github-release", "macos-pypi"}
    assert set(jobs["containers"]["needs"]) == builds - {"macos-wheels"}
    assert jobs["pypi"]["needs"] == "containers"
    assert jobs["github-release"]["needs"] == "pypi"
    assert jobs["macos-pypi"]["needs"] == ["pypi", "macos-wheels"]
    assert {name for name in jobs if "macos" in str(jobs[name])} == {"macos-wheels", "macos-pypi"}


def test_rehearsal_checks_every_distribution_with_the_one_upload_action() -> None:
    jobs = jobs_of("release")
    assert len(set(re.findall(r"pypi-publish@\w+", str(jobs)))) == 1
    for job in jobs.values():
        for step in job.get("steps", ()):
            if "upload-artifact" in step.get("uses", ""):
                assert "if" not in job
                assert {"run": f".github/check-distributions {step['with']['path']}"} in job[
                    "steps"
                ]

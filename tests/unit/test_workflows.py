"""The GitHub workflows agree with the Makefile and the jobs, and publish last."""

import re
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.jobs import SOAK, select_jobs
from tests.support.programs import run_command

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


def test_nightly_groups_name_existing_jobs_and_all_their_parts() -> None:
    groups = jobs_of("soak")["soak"]["strategy"]["matrix"]["jobs"]
    nightly = select_jobs(SOAK, " ".join(groups).split())
    assert nightly.keys() >= select_jobs(SOAK, ["compat", "disk-faults", "macos"]).keys()


def test_release_publishes_only_after_every_linux_build() -> None:
    jobs = jobs_of("release")
    builds = {name for name, job in jobs.items() if "permissions" not in job}
    assert jobs.keys() - builds == {"containers", "pypi", "github-release", "macos-pypi"}
    assert set(jobs["containers"]["needs"]) == builds - {"macos-wheels"}
    assert jobs["pypi"]["needs"] == "containers"
    assert jobs["github-release"]["needs"] == "pypi"
    assert jobs["macos-pypi"]["needs"] == ["pypi", "macos-wheels"]
    assert {name for name in jobs if "macos" in str(jobs[name])} == {"macos-wheels", "macos-pypi"}


def test_rehearsal_stops_only_at_pypi_and_has_a_registry_of_its_own() -> None:
    jobs = jobs_of("release")
    conditions = {name: job["if"] for name, job in jobs.items() if "if" in job}
    assert conditions == {"pypi": "startsWith(github.ref, 'refs/tags/v')"}
    assert "refs/tags" not in str(jobs_of("ci"))
    (login,) = (step["run"] for step in jobs["containers"]["steps"] if "TOKEN" in str(step))
    script = "docker() { :; }; helm() { :; }\n" + login
    for ref, registry in (("tags/v1.0.0", "ghcr.io/own"), ("heads/v1", "ghcr.io/own/rehearsal")):
        variables = f"GITHUB_REF=refs/{ref} GITHUB_REPOSITORY_OWNER=Own GITHUB_ENV=/dev/stdout"
        output = run_command("bash", "-ec", f"{variables}\n{script}").stdout
        assert output == f"REGISTRY={registry}\n"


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

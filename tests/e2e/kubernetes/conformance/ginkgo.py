"""Runs Kubernetes' e2e.test with Ginkgo, and reads its report."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.e2e.kubernetes.conformance.exclusions import SKIP_PATTERN
from tests.e2e.kubernetes.control_plane import ControlPlane

_SUITE_TIMEOUT_S: Final = 3600
_PARALLEL_TESTS: Final = 8
"""The tests mostly wait. Ginkgo runs those labeled Serial alone, at the end."""
_REPORT: Final = "report.json"


@dataclass(frozen=True, slots=True)
class ConformanceResult:
    """The outcome of one conformance test."""

    state: str
    """Ginkgo's verdict, such as `passed`, `failed` or `skipped`."""
    message: str

    @property
    def passed(self) -> bool:
        """Whether the test ran and passed."""
        return self.state == "passed"


@contextmanager
def running_suite(
    suite: Path, plane: ControlPlane, directory: Path, only: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Starts the conformance tests whose names match `only`, and kills what remains on exit.

    `suite` is the directory of ginkgo and e2e.test. The log and the report go into `directory`.
    A test that fails is not retried. The fixed seed gives every run the same order.
    """
    command = [
        str(suite / "ginkgo"),
        *(f"--procs={_PARALLEL_TESTS}", f"--timeout={_SUITE_TIMEOUT_S}s", "--seed=1"),
        *("--label-filter=Conformance", f"--focus={only}", f"--skip={SKIP_PATTERN}"),
        *(f"--output-dir={directory}", f"--json-report={_REPORT}"),
        *("--no-color", "-v", "--silence-skips"),
        *(str(suite / "e2e.test"), "--"),
        f"--kubeconfig={plane.directory / 'kubeconfig'}",
        f"--kubectl-path={plane.programs / 'kubectl'}",
    ]
    with (directory / "ginkgo.log").open("wb") as log:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, "KUBECACHEDIR": str(directory / "kubectl-cache")},
            start_new_session=True,
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def read_results(directory: Path) -> dict[str, ConformanceResult]:
    """Returns the outcome of every conformance test by its full name, including skipped ones."""
    (report,) = json.loads((directory / _REPORT).read_text())
    results = {}
    for spec in report["SpecReports"]:
        name = " ".join([*(spec["ContainerHierarchyTexts"] or ()), spec["LeafNodeText"]])
        if "[Conformance]" in name:
            message = spec.get("Failure", {}).get("Message", "")
            results[name] = ConformanceResult(spec["State"], message)
    return results

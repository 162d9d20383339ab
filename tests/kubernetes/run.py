"""Runs the checks and then the faults against one store."""

import fnmatch
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial

from tests.kubernetes.access import Access
from tests.kubernetes.bulk import BULK, costing
from tests.kubernetes.checks import CHECKS
from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.faults import FAULTS
from tests.kubernetes.namespace import Site
from tests.kubernetes.nodes import Nodes
from tests.kubernetes.report import Outcome
from tests.kubernetes.store_warnings import complaints
from tests.members import Cluster

Check = Callable[[Site], str | None]
"""A check fails by raising. It may return text for the table, which otherwise shows its
duration.
"""


def checked(plane: ControlPlane, store: Cluster, only: str) -> tuple[dict[str, Outcome], set[str]]:
    """Runs all checks and faults whose names match the pattern `only`.

    Returns their outcomes, and the API server's storage warnings from before the faults.
    """
    with closing(plane):
        plane.start()
        with closing(Nodes(plane.api).start()):
            outcomes = tried(plane, _checks(store), only)
            said = complaints(plane.apiserver.log)
            return outcomes | tried(plane, _faults(plane, store), only), said


def _checks(store: Cluster) -> Iterator[tuple[str, Check]]:
    for check in CHECKS:
        yield check.__name__, check
    for work in BULK:
        yield work.__name__, partial(costing, store, work)


def _faults(plane: ControlPlane, store: Cluster) -> Iterator[tuple[str, Check]]:
    for fault in FAULTS:
        if fault.members <= len(store.members):
            yield fault.name, partial(fault, plane, store)


def tried(
    plane: Access, checks: Iterable[tuple[str, Check]], only: str = "*"
) -> dict[str, Outcome]:
    """Runs each check in its own namespace. Returns the outcomes by display name."""
    outcomes = {}
    for function, check in checks:
        if fnmatch.fnmatch(name := function.replace("_", " "), only):
            outcomes[name] = outcome = _outcome(plane, name, check)
            print(f"  {name}: {'' if outcome.passed else 'FAILED: '}{outcome.told}", flush=True)
    return outcomes


def _outcome(plane: Access, name: str, check: Check) -> Outcome:
    begin = time.monotonic()
    try:
        told = check(Site(plane, name.replace(" ", "-")))
    except subprocess.CalledProcessError as error:
        return Outcome(False, f"{error}: {error.stderr}".strip())
    except Exception as error:
        return Outcome(False, f"{type(error).__name__}: {error}")
    return Outcome(True, told or f"{time.monotonic() - begin:.1f} s")

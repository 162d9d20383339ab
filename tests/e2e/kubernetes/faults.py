"""Faults while clients write: no acknowledged write may be lost."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from tests.e2e.kubernetes import objects
from tests.e2e.kubernetes.control_plane import ControlPlane
from tests.e2e.kubernetes.load import ConfigMapLoad
from tests.e2e.kubernetes.namespace import CheckNamespace
from tests.support.members import Cluster, wait_for

_STEADY_STATE_S = 3.0
_OUTAGE_S = 5.0
_RECOVERY_TIMEOUT_S = 90.0


@dataclass(frozen=True, slots=True)
class ControlPlaneFault:
    """A fault that `inject` causes and then repairs."""

    name: str
    inject: Callable[[ControlPlane, Cluster], None]
    min_members: int = 1
    """The minimum cluster size that the fault needs."""

    def __call__(self, plane: ControlPlane, store: Cluster, namespace: CheckNamespace) -> str:
        """Injects the fault under load and verifies the recovery. Describes the longest write
        outage.
        """
        with ConfigMapLoad(plane.api, namespace.api_path) as load:
            time.sleep(_STEADY_STATE_S)
            self.inject(plane, store)
            repaired_at = time.monotonic()
            wait_for(
                lambda: load.last_write_at > repaired_at, _RECOVERY_TIMEOUT_S, "a write after it"
            )
            time.sleep(_STEADY_STATE_S)
            load.stop_writing()
            assert not (lost := load.lost()), f"{len(lost)} of {len(load.written)} lost: {lost}"
            wait_for(lambda: not load.unseen(), _RECOVERY_TIMEOUT_S, "a watcher that saw all")
        plane.restart_exited()
        namespace.apply(objects.workload("Deployment", "after", replicas=3))
        namespace.wait_for_rollout("deployment/after")
        return f"outage {load.longest_gap:.1f} s"


def _restart_apiserver(plane: ControlPlane, _: Cluster) -> None:
    plane.restart_apiserver()


def _kill_all(_: ControlPlane, store: Cluster) -> None:
    for member in store.members:
        member.kill()
    store.start()


def _kill_leader(_: ControlPlane, store: Cluster) -> None:
    store.leader().kill()
    time.sleep(_OUTAGE_S)
    store.start()


def _lose_quorum(_: ControlPlane, store: Cluster) -> None:
    for member in store.members[1:]:
        member.kill()
    time.sleep(_OUTAGE_S)
    store.start()


FAULTS = (
    ControlPlaneFault("apiserver restarted", _restart_apiserver),
    ControlPlaneFault("store killed", _kill_all),
    ControlPlaneFault("leader killed", _kill_leader, min_members=3),
    ControlPlaneFault("majority lost", _lose_quorum, min_members=3),
)

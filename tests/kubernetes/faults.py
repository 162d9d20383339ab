"""Faults while clients write: no acknowledged write may be lost."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from tests.kubernetes import objects
from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.load import Load
from tests.kubernetes.namespace import Site
from tests.members import Cluster, wait_for

_CALM_SECONDS = 3.0
_OUTAGE_SECONDS = 5.0
_RECOVERY_SECONDS = 90.0


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that `inject` causes and then repairs."""

    name: str
    make: Callable[[ControlPlane, Cluster], None]
    members: int = 1
    """The minimum cluster size that the fault needs."""

    def __call__(self, plane: ControlPlane, store: Cluster, site: Site) -> str:
        """Injects the fault under load and verifies the recovery. Describes the longest write
        outage.
        """
        with Load(plane.api, site.core) as load:
            time.sleep(_CALM_SECONDS)
            self.make(plane, store)
            mended = time.monotonic()
            wait_for(lambda: load.last > mended, _RECOVERY_SECONDS, "a write after it")
            time.sleep(_CALM_SECONDS)
            load.stop_writing()
            assert not (lost := load.lost()), f"{len(lost)} of {len(load.written)} lost: {lost}"
            wait_for(lambda: not load.unseen(), _RECOVERY_SECONDS, "a watcher that saw all")
        plane.revive()
        site.apply(objects.workload("Deployment", "after", replicas=3))
        site.rollout("deployment/after")
        return f"no write for {load.longest_gap:.1f} s"


def _restart_apiserver(plane: ControlPlane, _: Cluster) -> None:
    plane.restart_apiserver()


def _kill_all(_: ControlPlane, store: Cluster) -> None:
    for member in store.members:
        member.kill()
    store.start()


def _kill_leader(_: ControlPlane, store: Cluster) -> None:
    store.leader().kill()
    time.sleep(_OUTAGE_SECONDS)
    store.start()


def _lose_majority(_: ControlPlane, store: Cluster) -> None:
    for member in store.members[1:]:
        member.kill()
    time.sleep(_OUTAGE_SECONDS)
    store.start()


FAULTS = (
    Fault("apiserver restarted", _restart_apiserver),
    Fault("store killed", _kill_all),
    Fault("leader killed", _kill_leader, members=3),
    Fault("majority lost", _lose_majority, members=3),
)

"""Measures the elapsed time and the store's CPU time for creating many objects."""

import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from tests.e2e.kubernetes import objects
from tests.e2e.kubernetes.namespace import CheckNamespace
from tests.support.members import Cluster, Member, wait_for

_TIMEOUT_S = 300.0


def many_config_maps(namespace: CheckNamespace, count: int = 10_000) -> None:
    """Creates ConfigMaps of 1 KB with eight clients."""
    items = (objects.config_map(f"item-{number}", text="x" * 1000) for number in range(count))
    namespace.create("configmaps", items)


def many_pods(namespace: CheckNamespace, count: int = 1000) -> None:
    """Creates pods with eight clients, and waits until they are running."""
    namespace.create("pods", (objects.pod(f"pod-{number}") for number in range(count)))
    waiting = f"{namespace.api_path}/pods?fieldSelector=status.phase!=Running&limit=1"
    wait_for(lambda: not namespace.api.get(waiting)["items"], _TIMEOUT_S, "all pods to run")


BULK_CHECKS = (many_config_maps, many_pods)


def measure_cost(
    store: Cluster, work: Callable[[CheckNamespace], None], namespace: CheckNamespace
) -> str:
    """Runs `work`, and describes its duration and the CPU time that all members used."""
    started_at = time.monotonic()
    used = cpu_seconds(store.members)
    work(namespace)
    elapsed = time.monotonic() - started_at
    used = cpu_seconds(store.members) - used
    return f"{elapsed:.1f} s (CPU {used:.1f} s)"


def cpu_seconds(members: Iterable[Member]) -> float:
    """Returns the total CPU time that the members have used since they started."""
    ticks = 0
    for member in members:
        stat = Path(f"/proc/{member.pid}/stat").read_text()
        ticks += sum(map(int, stat.rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")

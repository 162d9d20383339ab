"""Measures the elapsed time and the store's CPU time for creating many objects."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from tests.kubernetes import objects
from tests.kubernetes.namespace import Site
from tests.members import Cluster, wait_for

_SECONDS = 300.0


def many_config_maps(site: Site) -> None:
    """Creates 10,000 ConfigMaps of 1 KB with eight clients."""
    made = (objects.config_map(f"item-{number}", text="x" * 1000) for number in range(10_000))
    site.create("configmaps", made)


def many_pods(site: Site) -> None:
    """Creates 1,000 pods with eight clients, and waits until they are running."""
    site.create("pods", (objects.pod(f"pod-{number}") for number in range(1000)))
    waiting = f"{site.core}/pods?fieldSelector=status.phase!=Running&limit=1"
    wait_for(lambda: not site.api.get(waiting)["items"], _SECONDS, "1,000 pods that run")


BULK = (many_config_maps, many_pods)


def costing(store: Cluster, work: Callable[[Site], None], site: Site) -> str:
    """Runs `work`, and describes its duration and the CPU time that all members used."""
    begin, used = time.monotonic(), _processor_seconds(store)
    work(site)
    elapsed, used = time.monotonic() - begin, _processor_seconds(store) - used
    return f"{elapsed:.1f} s (store: {used:.1f} s of a core)"


def _processor_seconds(store: Cluster) -> float:
    ticks = 0
    for member in store.members:
        stat = Path(f"/proc/{member.pid}/stat").read_text()
        ticks += sum(map(int, stat.rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")

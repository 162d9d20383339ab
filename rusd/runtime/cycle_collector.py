"""Runs Python's garbage collector based on time and on memory use (decision 0022).

The collector's own thresholds count objects, so a few cycles that hold large requests would never
reach them.
"""

import gc
from collections.abc import Callable
from typing import Final

from rusd.runtime.memory_plan import plan_memory
from rusd.runtime.syscalls import resident_bytes, trim_heap

COLLECTION_INTERVAL_S: Final = 0.2


class CycleCollector:
    """Frees the reference cycles that a bug leaves behind, before they exhaust the memory."""

    def __init__(
        self, prepare: Callable[[], None], measure_bytes: Callable[[], int] = resident_bytes
    ) -> None:
        """`prepare` is called before each collection."""
        self._prepare = prepare
        self._measure_bytes = measure_bytes
        self._live_bytes = measure_bytes()
        """The resident memory after the last full collection."""

    def collect(self) -> None:
        """Runs a garbage collection: normally of young objects only, sometimes of all.

        Collecting the objects created since the previous call takes no longer with many keys. All
        objects are collected if, since the last full collection, the process has doubled in size or
        has used half of its remaining memory.
        """
        self._prepare()
        plan = plan_memory()
        free_bytes = max(plan.total_bytes - self._live_bytes, plan.min_share_bytes)
        if self._measure_bytes() <= self._live_bytes + min(self._live_bytes, free_bytes // 2):
            gc.collect(0)
            return
        if gc.collect():
            # Return the freed memory to the operating system, or the next line would count it as
            # live.
            trim_heap(0)
        self._live_bytes = self._measure_bytes()

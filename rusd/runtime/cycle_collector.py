"""Runs Python's garbage collector by time and by memory (decision 0022).

Its own thresholds count objects, so a few cycles that hold large requests would never reach them.
"""

import gc
from collections.abc import Callable
from typing import Final

from rusd.runtime.memory_plan import plan_memory
from rusd.runtime.syscalls import resident_bytes, trim_heap

COLLECTION_INTERVAL_S: Final = 0.25


class CycleCollector:
    """Frees the reference cycles that a bug leaves behind, before they exhaust the memory."""

    def __init__(self, measure_bytes: Callable[[], int] = resident_bytes) -> None:
        self._measure_bytes = measure_bytes
        self._live_bytes = measure_bytes()
        """The resident memory after the last full collection."""

    def collect(self) -> None:
        """Collects the objects that were created since the previous call, which takes no longer
        with many keys. Collects all objects if, since the last full collection, the process has
        doubled or has used half of its remaining memory.
        """
        plan = plan_memory()
        free_bytes = max(plan.total_bytes - self._live_bytes, plan.min_share_bytes)
        if self._measure_bytes() <= self._live_bytes + min(self._live_bytes, free_bytes // 2):
            gc.collect(0)
            return
        if gc.collect():
            trim_heap(0)  # or the freed memory would count as live
        self._live_bytes = self._measure_bytes()

"""Runs Python's garbage collector based on time and on memory use (decision 0022).

The collector's own thresholds count objects, so a few cycles that hold large requests would never
reach them.
"""

import ctypes
import gc
import time
from collections.abc import Callable, Iterable
from typing import Final

from rusd.runtime.memory_plan import plan_memory
from rusd.runtime.syscalls import resident_bytes, trim_heap

COLLECTION_INTERVAL_S: Final = 0.2
_MIN_WORK_S: Final = 0.01
"""The CPU time that the process must use between two collections. In less time, it can leave only
a few megabytes of garbage.
"""
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(
    ("PyObject_GC_UnTrack", ctypes.pythonapi)
)
"""Removes an object from the garbage collector's lists. It is part of Python's stable ABI."""


def hide_containers(containers: Iterable[list[bytes] | dict[bytes, bytes]]) -> None:
    """Keeps the garbage collector from visiting each item, which takes 70 ms per million.

    A container of bytes cannot be part of a cycle, and its reference count still frees it. Python
    does the same for tuples, and before version 3.14 for dictionaries.
    """
    for container in filter(gc.is_tracked, containers):
        _untrack(container)


class CycleCollector:
    """Frees the reference cycles that a bug leaves behind, before they exhaust the memory."""

    def __init__(
        self,
        prepare: Callable[[], None],
        measure_bytes: Callable[[], int] = resident_bytes,
        cpu_time: Callable[[], float] = time.process_time,
    ) -> None:
        """`prepare` is called before each collection."""
        self._prepare = prepare
        self._measure_bytes = measure_bytes
        self._live_bytes = measure_bytes()
        """The resident memory after the last full collection."""
        self._cpu_time = cpu_time
        self._collected_at_cpu_s = cpu_time()

    def collect_if_due(self) -> None:
        """Calls `collect`, unless the process has hardly run since the previous collection."""
        if self._cpu_time() - self._collected_at_cpu_s >= _MIN_WORK_S:
            self.collect()
            self._collected_at_cpu_s = self._cpu_time()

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

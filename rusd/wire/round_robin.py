"""Round-robin scheduling of one kind of work, within a time slice per event loop iteration."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, Protocol


class Schedulable(Protocol):
    """A connection or request with pending work that can be done in small steps."""

    def run_step(self) -> bool:
        """Does one small step of work. Returns whether another step is ready."""


class RoundRobinScheduler:
    """Runs pending work in round-robin order, for a bounded time per event loop iteration."""

    TIME_SLICE_S: Final = 0.002
    """Time per event loop iteration for newly arrived work. Queued work gets the same again."""

    def __init__(self, wake: Callable[[], None]) -> None:
        """`wake` must arrange for `run` to be called in this event loop iteration or the next."""
        self._wake = wake
        self._slice_deadline = 0.0
        """Monotonic time at which the slice for new work expires, or 0 if it has not started."""
        self._queue: dict[Schedulable, None] = {}

    def has_time(self) -> bool:
        """Returns whether new work may run immediately. If not, the caller must `enqueue` it."""
        if self._slice_deadline:
            return monotonic() < self._slice_deadline
        self._slice_deadline = monotonic() + self.TIME_SLICE_S
        self._wake()
        return True

    def enqueue(self, item: Schedulable) -> None:
        """Queues `item`, so that `run` calls its `run_step`."""
        self._queue[item] = None
        self._wake()

    def exhaust_slice(self) -> None:
        """Marks the time slice as used up, so that new work is queued until the next `run`."""
        self._slice_deadline = -1.0

    def run(self) -> None:
        """Runs queued work in round-robin order for one time slice."""
        self._slice_deadline = 0.0
        if not self._queue:
            return
        deadline = monotonic() + self.TIME_SLICE_S
        try:
            while self._queue:
                item = next(iter(self._queue))
                del self._queue[item]
                if item.run_step():
                    self._queue[item] = None
                if monotonic() >= deadline:
                    break
        finally:
            if self._queue:
                self._wake()

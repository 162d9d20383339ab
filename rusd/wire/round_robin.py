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
    """Seconds per event loop iteration during which newly arrived work may run immediately. Queued
    work gets a separate time slice of equal length.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        """Creates an empty scheduler. It calls `wake` to request that `run` be called in this event
        loop iteration or the next.
        """
        self._wake = wake
        self._slice_deadline = 0.0
        """The monotonic time until which new work may run immediately instead of being queued, or 0
        if no work has arrived since the last `run`.
        """
        self._queue: dict[Schedulable, None] = {}

    def has_time(self) -> bool:
        """Returns whether this event loop iteration's time slice has time left, so that new work
        may run immediately. If not, the caller must `enqueue` the work.
        """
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

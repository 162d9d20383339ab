"""Round-robin scheduling of one kind of work, within a time slice per event loop iteration."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, Protocol


class Sender(Protocol):
    """A connection or request with pending work that can be done in small steps."""

    def handle_next(self) -> bool:
        """Does one small step of work. Returns whether another step is ready."""


class Rotation:
    """Runs pending work in round-robin order, for a bounded time per event loop iteration."""

    SLICE: Final = 0.002
    """Time per event loop iteration for newly arrived work. Queued work gets the same again."""

    def __init__(self, wake: Callable[[], None]) -> None:
        """`wake` must arrange for `run` to be called in this event loop iteration or the next."""
        self._wake = wake
        self._until = 0.0
        """Monotonic time at which the slice for new work expires, or 0 if it has not started."""
        self._waiting: dict[Sender, None] = {}

    def has_time(self) -> bool:
        """Returns whether new work may run immediately. If not, the caller must `enqueue` it."""
        if self._until:
            return monotonic() < self._until
        self._until = monotonic() + self.SLICE
        self._wake()
        return True

    def wait(self, sender: Sender) -> None:
        """Queues `item`, so that `run` calls its `run_step`."""
        self._waiting[sender] = None
        self._wake()

    def hold(self) -> None:
        """Marks the time slice as used up, so that new work is queued until the next `run`."""
        self._until = -1.0

    def serve(self) -> None:
        """Runs queued work in round-robin order for one time slice."""
        self._until = 0.0
        if not self._waiting:
            return
        until = monotonic() + self.SLICE
        try:
            while self._waiting:
                sender = next(iter(self._waiting))
                del self._waiting[sender]
                if sender.handle_next():
                    self._waiting[sender] = None
                if monotonic() >= until:
                    break
        finally:
            if self._waiting:
                self._wake()

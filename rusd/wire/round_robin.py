"""The event loop's time for one kind of work: a slice in each turn, shared among the senders, who
are served one after the other.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, Protocol


class Sender(Protocol):
    """A connection or a request that has something waiting: frames, or messages."""

    def handle_next(self) -> bool:
        """Handle a small part of it. Returns whether another part can be handled now."""


class Rotation:
    """The senders that wait, in the order in which they are served."""

    SLICE: Final = 0.002
    """Seconds that one turn spends on what arrives, and again on what waits."""

    def __init__(self, wake: Callable[[], None]) -> None:
        """`wake` is to have `serve` called in this turn of the event loop, or in the next."""
        self._wake = wake
        self._until = 0.0
        """When this turn's time for what arrives is over; 0 before it has begun."""
        self._waiting: dict[Sender, None] = {}

    def has_time(self) -> bool:
        """Whether to handle at once what has arrived. If not, call `wait`."""
        if self._until:
            return monotonic() < self._until
        self._until = monotonic() + self.SLICE
        self._wake()
        return True

    def wait(self, sender: Sender) -> None:
        """Have the sender's `handle_next` called when its turn has come."""
        self._waiting[sender] = None
        self._wake()

    def hold(self) -> None:
        """Leave all that arrives until the next turn."""
        self._until = -1.0

    def serve(self) -> None:
        """Let the senders handle what waits, in turn, for a slice of time."""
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

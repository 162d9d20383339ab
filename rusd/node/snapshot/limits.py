"""The limits on snapshots: how many, for how long, and how fast."""

from collections.abc import Callable
from threading import Lock
from typing import Final, NamedTuple

_LOOK: Final = 0.25
"""Seconds between two looks at how busy the member is."""
_BURST: Final = 0.01
"""Seconds of unused sending time that may be made up for."""


class SnapshotLimits(NamedTuple):
    """Bounds of the snapshots that a member sends and receives."""

    rate: int = 1 << 30
    """Bytes a second for all snapshots that are sent, together, while the member is not busy."""
    busy_rate: int = 64 << 20
    """The same while the member is busy."""
    busy: float = 500.0
    """Requests a second above which the member is busy."""
    sent_at_once: int = 2
    attempts: int = 4
    """Most connections that are tried for one checkpoint."""
    retry: float = 0.5
    """Seconds before the second attempt; twice as long before each further one."""
    stall: float = 20.0
    """Seconds without progress after which a connection is closed."""


class Pace:
    """Limits the rate at which snapshots are sent."""

    def __init__(
        self, limits: SnapshotLimits, served: Callable[[], int], now: Callable[[], float]
    ) -> None:
        """`served` returns the number of requests served so far."""
        self._limits, self._served = limits, served
        self._now = now
        self._lock = Lock()
        self._free_at = 0.0
        self._looked, self._count = -float("inf"), 0
        self._is_busy = False

    def sent(self, size: int) -> float:
        """Returns the seconds to wait after sending `size` bytes. For any thread."""
        with self._lock:
            now = self._now()
            passed = now - self._looked
            if passed >= _LOOK:
                count = self._served()
                served = (count - self._count) / passed
                # After a pause the count says nothing about the present load: assume it is high.
                self._is_busy = passed > 2 * _LOOK or served > self._limits.busy
                self._looked, self._count = now, count
            rate = self._limits.busy_rate if self._is_busy else self._limits.rate
            self._free_at = max(self._free_at, now - _BURST) + size / rate
            return max(0.0, self._free_at - now)

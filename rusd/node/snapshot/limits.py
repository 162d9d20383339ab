"""The concurrency, retry and bandwidth limits of snapshot transfers."""

from collections.abc import Callable
from threading import Lock
from typing import Final, NamedTuple

_LOOK: Final = 0.25
"""The interval at which the rate limiter samples the member's request rate."""
_BURST: Final = 0.01
"""The maximum idle time that may be made up for with a burst."""


class SnapshotLimits(NamedTuple):
    """The limits on the snapshots that a member sends and receives."""

    rate: int = 1 << 30
    """The total bandwidth for outgoing snapshots while the member is not busy."""
    busy_rate: int = 64 << 20
    """The total bandwidth for outgoing snapshots while the member is busy."""
    busy: float = 500.0
    """The request rate above which the member counts as busy."""
    sent_at_once: int = 2
    attempts: int = 4
    """The maximum number of connection attempts for one checkpoint."""
    retry: float = 0.5
    """The delay before the second attempt. It doubles for each further one."""
    stall: float = 20.0
    """The time without progress after which a connection is closed."""


class Pace:
    """Limits the bandwidth of outgoing snapshots, more strictly while the member is busy."""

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
        """Accounts for `size` sent bytes and returns the seconds to sleep. It is thread-safe."""
        with self._lock:
            now = self._now()
            passed = now - self._looked
            if passed >= _LOOK:
                count = self._served()
                served = (count - self._count) / passed
                # After a pause the count says nothing about the current load, so assume it is high.
                self._is_busy = passed > 2 * _LOOK or served > self._limits.busy
                self._looked, self._count = now, count
            rate = self._limits.busy_rate if self._is_busy else self._limits.rate
            self._free_at = max(self._free_at, now - _BURST) + size / rate
            return max(0.0, self._free_at - now)

"""The concurrency, retry and bandwidth limits of snapshot transfers."""

from collections.abc import Callable
from threading import Lock
from typing import Final, NamedTuple

_LOAD_SAMPLE_INTERVAL_S: Final = 0.25
"""The interval at which the rate limiter samples the member's request rate."""
_MAX_BURST_S: Final = 0.01
"""The rate limiter saves up at most this many seconds of unused bandwidth for a burst."""


class SnapshotLimits(NamedTuple):
    """The limits on the snapshots that a member sends and receives."""

    bytes_per_s: int = 1 << 30
    """The total bandwidth for outgoing snapshots while the client request rate is at most
    `busy_threshold_requests_per_s`.
    """
    busy_bytes_per_s: int = 64 << 20
    """The total bandwidth for outgoing snapshots while the client request rate exceeds
    `busy_threshold_requests_per_s`.
    """
    busy_threshold_requests_per_s: float = 500.0
    """The client request rate above which snapshots are throttled to `busy_bytes_per_s`."""
    max_concurrent_sends: int = 2
    max_attempts: int = 4
    """The maximum number of connection attempts for sending one snapshot."""
    retry_delay_s: float = 0.5
    """The delay before an interrupted snapshot transfer is first retried. It doubles with each
    further retry, up to `stall_timeout_s`.
    """
    stall_timeout_s: float = 20.0
    """The time without progress after which a connection is closed."""


class SnapshotRateLimiter:
    """Limits the bandwidth of outgoing snapshots, more strictly while the member is busy."""

    def __init__(
        self, limits: SnapshotLimits, request_count: Callable[[], int], now: Callable[[], float]
    ) -> None:
        """`request_count` returns the number of client requests that this member has served
        so far.
        """
        self._limits = limits
        self._request_count = request_count
        self._now = now
        self._lock = Lock()
        self._next_send_at = 0.0
        self._sampled_at = -float("inf")
        self._sampled_count = 0
        self._is_busy = False

    def delay_after(self, size: int) -> float:
        """Accounts for `size` sent bytes and returns the seconds to sleep. It is thread-safe."""
        with self._lock:
            now = self._now()
            elapsed = now - self._sampled_at
            if elapsed >= _LOAD_SAMPLE_INTERVAL_S:
                count = self._request_count()
                request_rate = (count - self._sampled_count) / elapsed
                # The rate is sampled only while a snapshot is sent. After a long time without a
                # sample, the average says nothing about the current load, so assume that it is
                # high.
                self._is_busy = (
                    elapsed > 2 * _LOAD_SAMPLE_INTERVAL_S
                    or request_rate > self._limits.busy_threshold_requests_per_s
                )
                self._sampled_at = now
                self._sampled_count = count
            rate = self._limits.busy_bytes_per_s if self._is_busy else self._limits.bytes_per_s
            self._next_send_at = max(self._next_send_at, now - _MAX_BURST_S) + size / rate
            return max(0.0, self._next_send_at - now)

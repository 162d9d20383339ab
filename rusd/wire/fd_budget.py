"""Raises the file descriptor limit and divides it up, so that clients cannot exhaust it."""

import resource
import sys
from contextlib import suppress
from time import monotonic
from typing import Final

from rusd.runtime.log import Logger
from rusd.wire.listener import FdQuota

_MIN_FD_LIMIT: Final = 150
"""A member refuses to start unless its file descriptor limit is above this, as etcd does."""
_MACOS_MAX_FD_LIMIT: Final = 10_240
"""The highest file descriptor limit that macOS accepts (OPEN_MAX), even when it reports an infinite
hard limit.
"""
_DATABASE_FD_RANGE: Final = (20, 512)
"""Minimum and maximum number of files that one RocksDB database keeps open."""
_RESERVED_INTERNAL_FDS: Final = 32
"""Descriptors reserved for the WAL, outbound peer connections and short-lived files."""
_RESERVED_PEER_FDS: Final = 128
_RESERVED_METRICS_FDS: Final = 32
_WARNING_INTERVAL_S: Final = 60.0


def raise_limit() -> int:
    """Raises the soft RLIMIT_NOFILE to the hard limit, as Go's runtime does, and returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = (
        _MACOS_MAX_FD_LIMIT if sys.platform == "darwin" and hard == resource.RLIM_INFINITY else hard
    )
    if soft != resource.RLIM_INFINITY and (target == resource.RLIM_INFINITY or soft < target):
        with suppress(OSError, ValueError):  # then the limit stays as it is
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    return current_fd_limit()


def current_fd_limit() -> int:
    """Returns the process's current soft limit on open file descriptors."""
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def max_database_files() -> int:
    """Returns how many SST files a RocksDB database may keep open, given the process's file
    descriptor limit.

    `FdBudget` reserves twice this number, because a snapshot received from the leader is a second
    database until it replaces the first.
    """
    minimum, maximum = _DATABASE_FD_RANGE
    return max(minimum, min(current_fd_limit() // 16, maximum))


class FdBudget:
    """Divides the process's file descriptors among the client, metrics and peer listeners."""

    def __init__(self, log: Logger) -> None:
        """Raises OSError if the file descriptor limit is too low to run a member."""
        self._limit = current_fd_limit()
        if self._limit <= _MIN_FD_LIMIT:
            raise OSError(
                "the file descriptor limit of the process is too low; please set it higher "
                f"(it is {self._limit}, and must be over {_MIN_FD_LIMIT})"
            )
        self._log = log
        self._next_warning_at: dict[str, float] = {}
        # With a low limit the reserves shrink, so that clients get about half of the descriptors.
        scale = min(1.0, self._limit / 1024)
        free = self._limit - 2 * max_database_files()
        self.peers = self._create_quota("peer", free := free - int(scale * _RESERVED_INTERNAL_FDS))
        self.monitoring = self._create_quota(
            "metrics", free := free - int(scale * _RESERVED_PEER_FDS)
        )
        self.clients = self._create_quota("client", free - int(scale * _RESERVED_METRICS_FDS))

    def paused_seconds(self) -> dict[tuple[str, ...], float]:
        """Returns how long each type of listener (client, metrics, peer) has stopped accepting
        connections for lack of file descriptors, in seconds.
        """
        quotas = {"client": self.clients, "metrics": self.monitoring, "peer": self.peers}
        return {(kind,): quota.paused_seconds for kind, quota in quotas.items()}

    def _create_quota(self, kind: str, fd_ceiling: int) -> FdQuota:
        return FdQuota(fd_ceiling, lambda: self._warn_exhausted(kind))

    def _warn_exhausted(self, kind: str) -> None:
        now = monotonic()
        if now < self._next_warning_at.get(kind, 0.0):
            return
        self._next_warning_at[kind] = now + _WARNING_INTERVAL_S
        self._log.warn(
            "too many open file descriptors; not accepting connections until some are closed",
            **{"listener": kind, "file-descriptor-limit": self._limit},
        )

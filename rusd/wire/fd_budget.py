"""Raises the file descriptor limit and divides it up, so that clients cannot exhaust it."""

import resource
import sys
from contextlib import suppress
from time import monotonic
from typing import Final

from rusd.runtime.log import Logger
from rusd.wire.listener import Share

_FEWEST: Final = 150
"""A member refuses to start unless its file descriptor limit is above this, as etcd does."""
_MACOS_MOST: Final = 10_240
"""OPEN_MAX: macOS accepts no higher limit, even if it reports an infinite one."""
_DATABASE: Final = (20, 512)
"""Minimum and maximum number of files that one RocksDB database keeps open."""
_OWN: Final = 32
"""Descriptors reserved for the WAL, outbound peer connections and short-lived files."""
_PEERS: Final = 128
_MONITORING: Final = 32
_QUIET_SECONDS: Final = 60.0


def raise_limit() -> int:
    """Raises the soft RLIMIT_NOFILE to the hard limit, as Go's runtime does, and returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = _MACOS_MOST if sys.platform == "darwin" and hard == resource.RLIM_INFINITY else hard
    if soft != resource.RLIM_INFINITY and (most == resource.RLIM_INFINITY or soft < most):
        with suppress(OSError, ValueError):  # then the limit stays as it is
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))
    return limit()


def limit() -> int:
    """Returns the process's current soft limit on open file descriptors."""
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def database_files() -> int:
    """Returns how many SST files a database may keep open.

    Twice as many descriptors are reserved, because a snapshot from the leader is a second database
    until it replaces the first.
    """
    fewest, most = _DATABASE
    return max(fewest, min(limit() // 16, most))


class Descriptors:
    """Divides the process's file descriptors among the client, metrics and peer listeners."""

    def __init__(self, log: Logger) -> None:
        """Raises OSError if the file descriptor limit is too low to run a member."""
        self._limit = limit()
        if self._limit <= _FEWEST:
            raise OSError(
                "the file descriptor limit of the process is too low; please set it higher "
                f"(it is {self._limit}, and must be over {_FEWEST})"
            )
        self._log = log
        self._quiet: dict[str, float] = {}
        # With a low limit the reserves shrink, so that clients get about half of the descriptors.
        scale = min(1.0, self._limit / 1024)
        free = self._limit - 2 * database_files()
        self.peers = self._share("peer", free := free - int(scale * _OWN))
        self.monitoring = self._share("metrics", free := free - int(scale * _PEERS))
        self.clients = self._share("client", free - int(scale * _MONITORING))

    def full_seconds(self) -> dict[tuple[str, ...], float]:
        """Returns the seconds for which accepting was paused, by listener type."""
        shares = {"client": self.clients, "metrics": self.monitoring, "peer": self.peers}
        return {(kind,): share.full_seconds for kind, share in shares.items()}

    def _share(self, kind: str, below: int) -> Share:
        return Share(below, lambda: self._tell(kind))

    def _tell(self, kind: str) -> None:
        now = monotonic()
        if now < self._quiet.get(kind, 0.0):
            return
        self._quiet[kind] = now + _QUIET_SECONDS
        self._log.warn(
            "too many open file descriptors; not accepting connections until some are closed",
            **{"listener": kind, "file-descriptor-limit": self._limit},
        )

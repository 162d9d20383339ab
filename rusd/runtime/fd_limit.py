"""The process's file descriptor limit, and the database's share of it."""

import resource
import sys
from contextlib import suppress
from typing import Final

_MACOS_MAX_FD_LIMIT: Final = 10_240
"""The highest file descriptor limit that macOS accepts (OPEN_MAX), even when it reports an infinite
hard limit.
"""
_DATABASE_FD_RANGE: Final = (20, 16_384)
"""Minimum and maximum number of files that one RocksDB database keeps open.

A gigabyte has about 250 files, and reopening one takes several reads (decision 0022).
"""


def raise_limit() -> int:
    """Raises the soft RLIMIT_NOFILE to the hard limit, as Go's runtime does, and returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = (
        _MACOS_MAX_FD_LIMIT if sys.platform == "darwin" and hard == resource.RLIM_INFINITY else hard
    )
    if soft != resource.RLIM_INFINITY and (target == resource.RLIM_INFINITY or soft < target):
        # If the system rejects the higher limit, continue with the current one.
        with suppress(OSError, ValueError):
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

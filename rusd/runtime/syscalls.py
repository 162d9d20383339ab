"""Portable wrappers for system calls that differ between Linux and macOS, and umask handling."""

import errno
import fcntl
import os
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
"""macOS's fcntl command that also flushes the disk's write cache. Plain fsync there is not safe
against power loss.
"""
_UNKNOWN: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
"""The errors with which a file system, such as a network one, rejects a macOS fcntl command."""

_PREALLOCATE: Final[int | None] = getattr(
    fcntl, "F_PREALLOCATE", 42 if sys.platform == "darwin" else None
)
"""macOS's fcntl command that preallocates disk space. Python's `fcntl` has no constant for it."""
_ROOM: Final = struct.Struct("=Iiqqq")
"""The argument of F_PREALLOCATE, `fstore_t`: flags, position mode, offset, length, bytes
allocated.
"""
_ALL, _FROM_THE_END = 4, 3
_PIECE: Final = 1 << 24

_inherited_umask: int | None = None
"""The process's original umask, while `private_files` overrides it."""


@contextmanager
def private_files() -> Iterator[None]:
    """Makes new files, including RocksDB's, accessible to their owner only.

    The umask applies to the whole process, so use this only in a command's entry point.
    """
    global _inherited_umask
    _inherited_umask = inherited = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(inherited)
        _inherited_umask = None


def share_socket(path: str) -> None:
    """Gives a new Unix socket the mode that it would have had without `private_files`."""
    if _inherited_umask is not None:
        os.chmod(path, 0o777 & ~_inherited_umask)


def disk_space(folder: Path) -> tuple[int, int]:
    """Returns the bytes available to this process and the total bytes of a directory's file
    system.
    """
    disk = os.statvfs(folder)
    return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize


def cores() -> int:
    """Returns the number of CPUs that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def memory() -> int:
    """Returns the bytes of memory that this process may use: the machine's RAM, or its cgroup's
    limit if that is lower.
    """
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    groups = "/sys/fs/cgroup"
    with suppress(OSError, ValueError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, kinds, path = line.split(":", 2)
            if kinds in ("", "memory"):
                name = "memory.limit_in_bytes" if kinds else "memory.max"
                # In a container, the path may be the host's. The container's cgroup is then the
                # root.
                files = [Path(f"{groups}/{kinds}{inner}", name) for inner in (path, "/")]
                limits += [int(text) for text in map(_read, files) if text.isdecimal()]
    return min(limits)


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def sync(fd: int) -> None:
    """Makes a file or a directory's entries durable: fsync, or F_FULLFSYNC on macOS. Raises
    OSError.
    """
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _UNKNOWN:
                raise
        else:
            return
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Makes a file's data durable, but not necessarily its timestamps (fdatasync). Raises
    OSError.
    """
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def write(fd: int, data: bytes, offset: int) -> None:
    """Writes all of `data` at `offset`, without fsync. Raises OSError."""
    written = os.pwrite(fd, data, offset)
    while written < len(data):
        written += os.pwrite(fd, data[written:], offset + written)


def write_synced(fd: int, data: bytes, offset: int) -> None:
    """Writes all of `data` at `offset`, and returns once it is durable. Raises OSError.

    On Linux this is one system call, because a thread would wait for the GIL between two.
    """
    if hasattr(os, "RWF_DSYNC") and os.pwritev(fd, (data,), offset, os.RWF_DSYNC) == len(data):
        return
    write(fd, data, offset)
    sync_data(fd)


def allocate(fd: int, size: int) -> None:
    """Extends a file with zeros to `size` bytes, and reserves the disk space. Raises OSError."""
    begin = os.fstat(fd).st_size
    if size <= begin:
        return
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, begin, size - begin)
    elif _preallocate(fd, size - begin):
        os.ftruncate(fd, size)
    else:
        for start in range(begin, size, _PIECE):
            write(fd, bytes(min(_PIECE, size - start)), start)


def _preallocate(fd: int, size: int) -> bool:
    """Reserves `size` bytes after the end of a file on macOS. Returns False if that is
    unsupported.
    """
    if _PREALLOCATE is None:
        return False
    try:
        fcntl.fcntl(fd, _PREALLOCATE, _ROOM.pack(_ALL, _FROM_THE_END, 0, size, 0))
    except OSError as error:
        if error.errno not in _UNKNOWN:
            raise
        return False
    return True

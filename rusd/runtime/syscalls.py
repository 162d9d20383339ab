"""Calls that Linux and macOS have under other names, or that only Linux has; and the umask."""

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
"""On macOS fsync leaves the data in the disk's cache, which a power cut empties. This does not."""
_UNKNOWN: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
"""How a disk, on the network for example, says that it does not know a command of macOS."""

_PREALLOCATE: Final[int | None] = getattr(
    fcntl, "F_PREALLOCATE", 42 if sys.platform == "darwin" else None
)
"""macOS's command that gives a file room on disk. Python's fcntl has no name for it."""
_ROOM: Final = struct.Struct("=Iiqqq")
"""What the command takes, `fstore_t`: flags, from where, offset, bytes, and bytes that it gave."""
_ALL, _FROM_THE_END = 4, 3
_PIECE: Final = 1 << 24

_inherited_umask: int | None = None
"""The umask that the process was started with, while `private_files` has another."""


@contextmanager
def private_files() -> Iterator[None]:
    """New files, also RocksDB's, are for their owner alone: for commands, as the umask is the whole
    process's.
    """
    global _inherited_umask
    _inherited_umask = inherited = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(inherited)
        _inherited_umask = None


def share_socket(path: str) -> None:
    """Gives a new Unix socket the mode that it has without `private_files`."""
    if _inherited_umask is not None:
        os.chmod(path, 0o777 & ~_inherited_umask)


def disk_space(folder: Path) -> tuple[int, int]:
    """Bytes that are free for this process on a folder's disk, and bytes of the whole disk."""
    disk = os.statvfs(folder)
    return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize


def cores() -> int:
    """The number of processors that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def memory() -> int:
    """Bytes of memory that this process may use: the machine's, or its control group's limit."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    groups = "/sys/fs/cgroup"
    with suppress(OSError, ValueError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, kinds, path = line.split(":", 2)
            if kinds in ("", "memory"):
                name = "memory.limit_in_bytes" if kinds else "memory.max"
                # In a container, the path may be the one outside: its own group is the root then.
                files = [Path(f"{groups}/{kinds}{inner}", name) for inner in (path, "/")]
                limits += [int(text) for text in map(_read, files) if text.isdecimal()]
    return min(limits)


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def sync(fd: int) -> None:
    """Returns when a file or the names in a folder are on disk. Raises OSError."""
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
    """As `sync`, but a file's times may be left out. Raises OSError."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def write(fd: int, data: bytes, offset: int) -> None:
    """Writes all of `data`. Raises OSError."""
    written = os.pwrite(fd, data, offset)
    while written < len(data):
        written += os.pwrite(fd, data[written:], offset + written)


def write_synced(fd: int, data: bytes, offset: int) -> None:
    """Writes all of `data`, and returns when it is on disk; on Linux with one system call, since a
    thread waits for the interpreter between two. Raises OSError.
    """
    if hasattr(os, "RWF_DSYNC") and os.pwritev(fd, (data,), offset, os.RWF_DSYNC) == len(data):
        return
    write(fd, data, offset)
    sync_data(fd)


def allocate(fd: int, size: int) -> None:
    """Makes a file longer, up to `size` bytes: zeros, with room on disk. Raises OSError."""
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
    """Whether macOS gave a file `size` bytes of room after its end."""
    if _PREALLOCATE is None:
        return False
    try:
        fcntl.fcntl(fd, _PREALLOCATE, _ROOM.pack(_ALL, _FROM_THE_END, 0, size, 0))
    except OSError as error:
        if error.errno not in _UNKNOWN:
            raise
        return False
    return True

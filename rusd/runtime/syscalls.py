"""Portable wrappers for system calls that differ between Linux and macOS, and umask handling."""

import ctypes
import errno
import fcntl
import os
import re
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final

_F_FULLFSYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
"""macOS's fcntl command that also flushes the disk's write cache. Plain fsync there is not safe
against power loss.
"""
_UNSUPPORTED_ERRNOS: Final = (errno.ENOTSUP, errno.ENOSYS, errno.EINVAL, errno.ENOTTY)
"""The errors with which a file system, such as a network one, rejects an optional call."""

_F_PREALLOCATE: Final[int | None] = getattr(
    fcntl, "F_PREALLOCATE", 42 if sys.platform == "darwin" else None
)
"""macOS's fcntl command that preallocates disk space. Python's `fcntl` has no constant for it."""
_FSTORE: Final = struct.Struct("=Iiqqq")
"""The argument of F_PREALLOCATE, `fstore_t`: flags, position mode, offset, length, bytes
allocated.
"""
_F_ALLOCATEALL = 4
_F_PEOFPOSMODE = 3
_ZERO_FILL_CHUNK_BYTES: Final = 1 << 24

_inherited_umask: int | None = None
"""The process's original umask, while `private_files` overrides it."""


@contextmanager
def private_files() -> Iterator[None]:
    """A context manager that sets the umask to 077, so that new files, including RocksDB's, are
    accessible to their owner only.

    The umask applies to the whole process, so use this only in a command's entry point.
    """
    global _inherited_umask
    _inherited_umask = inherited = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(inherited)
        _inherited_umask = None


def restore_socket_mode(path: str) -> None:
    """Sets the permissions of the Unix socket at `path` according to the process's original umask,
    undoing the owner-only umask of `private_files`.
    """
    if _inherited_umask is not None:
        os.chmod(path, 0o777 & ~_inherited_umask)


def disk_space(directory: Path) -> tuple[int, int]:
    """Returns the bytes available to this process and the total bytes of a directory's file
    system. One that reports no size, such as ramfs, counts as unlimited.
    """
    disk = os.statvfs(directory)
    if not disk.f_blocks:
        return sys.maxsize, sys.maxsize
    has_reserve = disk.f_bfree > disk.f_bavail and _may_use_reserve(directory.stat().st_dev)
    free = disk.f_bfree if has_reserve else disk.f_bavail
    return free * disk.f_frsize, disk.f_blocks * disk.f_frsize


@cache
def _may_use_reserve(device: int, process: Path = Path("/proc/self")) -> bool:
    """Returns whether this process may fill the blocks that a file system reserves for one user.

    Only the ext file systems qualify. On others, such as Btrfs and NFS, free blocks that are not
    available to users are not available to root either.
    """
    # The root of a user namespace is an ordinary user for the file system.
    if _read_or_empty(process / "uid_map").split()[:2] != ["0", "0"]:
        return False
    for line in _read_or_empty(process / "mountinfo").splitlines():
        mount, _, file_system = line.partition(" - ")
        if mount.split()[2] == f"{os.major(device)}:{os.minor(device)}":
            owner = re.search(r"\bresuid=(\d+)", file_system)
            return file_system.startswith("ext") and os.geteuid() == int(owner[1] if owner else 0)
    return False


def cpu_count() -> int:
    """Returns the number of CPUs that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def memory_limit_bytes(
    membership: Path = Path("/proc/self/cgroup"), mount: Path = Path("/sys/fs/cgroup")
) -> int:
    """Returns the bytes of memory that this process may use: the machine's RAM, or the lowest limit
    of its cgroup and that one's parents. `membership` names the cgroup, below `mount`.

    `memory.high` counts, because the kernel all but stops a process above it. Raises OSError.
    """
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    with suppress(ValueError):
        for line in _read_or_empty(membership).splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers in ("", "memory"):
                names = ["memory.limit_in_bytes"] if controllers else ["memory.max", "memory.high"]
                # In a container, the cgroup path may be the host's, and not exist under `mount`.
                # The container's own limit is then at the root, which is the last of the parents.
                own = Path(path.lstrip("/"))
                files = [
                    mount / controllers / each / name
                    for each in (own, *own.parents)
                    for name in names
                ]
                limits += [int(text) for text in map(_read_or_empty, files) if text.isdecimal()]
    return min(filter(None, limits))


def resident_bytes() -> int:
    """Returns the resident memory of this process, or 0 if it is unknown."""
    try:
        return int(_read_proc_fields("/proc/self/statm")[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0


def _read_proc_fields(path: str) -> list[bytes]:
    """Returns the fields of a short file in /proc. An idle member polls such files, and a file
    object would take twice as many system calls. Raises OSError.
    """
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.read(fd, 256).split()
    finally:
        os.close(fd)


def trim_heap(max_resident_bytes: int) -> None:
    """Returns the C heap's free pages to the kernel, if the process has more resident memory than
    `max_resident_bytes`. Does nothing without Linux and glibc.
    """
    with suppress(OSError, AttributeError):
        if resident_bytes() > max_resident_bytes:
            ctypes.CDLL(None).malloc_trim(0)


def _read_or_empty(path: Path) -> str:
    try:
        return path.read_text().strip()
    except (FileNotFoundError, PermissionError):
        # This system has no such cgroup or /proc file, or hides it from the process.
        return ""


@contextmanager
def _if_supported() -> Iterator[None]:
    """Ends the block without an error if the system does not support a call in it."""
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise


def sync(fd: int) -> None:
    """Makes a file or a directory's entries durable: fsync, or F_FULLFSYNC on macOS. Raises
    OSError.
    """
    if _F_FULLFSYNC is not None:
        with _if_supported():
            fcntl.fcntl(fd, _F_FULLFSYNC)
            return
    os.fsync(fd)


def allocate(fd: int, size: int) -> None:
    """Extends a file with zeros to `size` bytes, and reserves the disk space. Raises OSError."""
    current_size = os.fstat(fd).st_size
    if size <= current_size:
        return
    added = size - current_size
    with _if_supported():
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(fd, current_size, added)
            return
        if _F_PREALLOCATE is not None:
            request = _FSTORE.pack(_F_ALLOCATEALL, _F_PEOFPOSMODE, 0, added, 0)
            fcntl.fcntl(fd, _F_PREALLOCATE, request)
            os.ftruncate(fd, size)
            return
    while current_size < size:
        zeros = bytes(min(_ZERO_FILL_CHUNK_BYTES, size - current_size))
        current_size += os.pwrite(fd, zeros, current_size)


def drop_cached_pages(fd: int, start: int, end: int) -> None:
    """Advises the kernel to free the clean pages that it has cached of a file between two offsets.
    It changes no data, and does nothing on macOS.
    """
    if hasattr(os, "posix_fadvise"):
        # The advice only saves time and memory, so its failure must not fail the caller's read.
        with suppress(OSError):
            os.posix_fadvise(fd, start, end - start, os.POSIX_FADV_DONTNEED)


def run_queue_time() -> float | None:
    """Returns the seconds for which the calling thread has been runnable but waited for a CPU.

    Returns None if that is unknown: on macOS, on a kernel without scheduler statistics, or while
    the process has no file descriptor to spare.
    """
    try:
        _running_ns, waiting_ns, time_slices = _read_proc_fields("/proc/thread-self/schedstat")
    except OSError:
        return None
    return int(waiting_ns) / 1e9 if int(time_slices) else None

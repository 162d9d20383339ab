"""Shows whether a living process writes to a path, even if the directory there was replaced.

A member creates, renames and deletes its files by path. The lock of `lock_directory` belongs to a
directory, not to its path: after `rm -rf DIR` or `mv DIR OLD`, a new DIR is unlocked, although the
member would write into it. That lock is also released while a member restarts within its process.

A *claim* on a path is therefore held by the directories above it too, up to the nearest mount
point, until the process exits. In each directory, it is a shared lock on the one byte whose offset
is a hash of the rest of the path. For /var/lib/rusd on the root file system, those are byte
hash(".") of /var/lib/rusd, hash("rusd") of /var/lib, hash("lib/rusd") of /var, and so on. Nothing
is written, and other paths are not affected.

The locks are Linux's open file description locks (see fcntl(2)). A classic POSIX lock would be
released whenever the process closes any descriptor of that directory. On other systems, and in a
directory that cannot be read or locked, claims have no effect.
"""

import errno
import fcntl
import os
import struct
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Final

# These fcntl commands have the same numbers on all of Linux's architectures. Python's `fcntl` lacks
# them if it was built against the headers of an old system, as portable builds often are.
_F_OFD_GETLK: Final = 36
_F_OFD_SETLK: Final = 37
_FLOCK: Final = struct.Struct("hhqqi4x")
"""Linux's `struct flock`: type, whence, start, length, process ID."""
_NOT_LOCKABLE_ERRNOS: Final = (
    *(errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.EPERM),
    *(errno.EINVAL, errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EBADF, errno.EISDIR),
)
"""The errors of a directory that is missing or unreadable, and of a file system that has no such
locks on directories.
"""


def claim_path(path: Path) -> None:
    """Claims a path, which need not exist, until this process exits. Raises OSError."""
    if sys.platform == "linux":
        # Never close the descriptors, because that would release their locks. The claim must last
        # until the process exits, since its threads may write below `path` until then.
        list(_lock_ancestors(path, _F_OFD_SETLK, fcntl.F_RDLCK))


def is_path_claimed(path: Path) -> bool:
    """Returns whether any process, including this one, has claimed a path. Raises OSError."""
    is_claimed = False
    if sys.platform == "linux":
        for descriptor, found in _lock_ancestors(path, _F_OFD_GETLK, fcntl.F_WRLCK):
            os.close(descriptor)
            is_claimed |= found != fcntl.F_UNLCK
    return is_claimed


def _lock_ancestors(path: Path, command: int, lock_type: int) -> Iterator[tuple[int, int]]:
    """Runs an fcntl command on each byte of a claim. Yields the directory's open descriptor, and
    the lock type that the kernel has returned.
    """
    for directory, offset in _claimed_bytes(path):
        descriptor = None
        try:
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            lock = fcntl.fcntl(descriptor, command, _FLOCK.pack(lock_type, 0, offset, 1, 0))
        except OSError as error:
            if descriptor is not None:
                os.close(descriptor)
            if error.errno not in _NOT_LOCKABLE_ERRNOS:
                raise
        else:
            yield descriptor, _FLOCK.unpack(lock)[0]


def _claimed_bytes(path: Path) -> Iterator[tuple[Path, int]]:
    """Yields the directories that hold the claim on a path, each with the offset of its byte."""
    # Cover the path both as given and with symbolic links resolved. An operator may replace either
    # a link or its target, and the claim must still be found afterwards.
    for spelling in dict.fromkeys((Path(os.path.abspath(path)), path.resolve())):
        for directory in (spelling, *spelling.parents):
            digest = sha256(os.fsencode(spelling.relative_to(directory))).digest()
            yield directory, int.from_bytes(digest[:7], "big")
            # Stop at a mount point. It cannot be deleted or moved, so its lock is enough. A lock
            # further up could block an unrelated container that has another volume at the same
            # path.
            if os.path.ismount(directory):
                break

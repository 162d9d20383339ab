"""A lock on a file, by which other processes find the process that holds it.

Unlike the number in a PID file, the kernel's response is never stale, and is right in each PID
namespace.
"""

import fcntl
import os
import struct
import sys
from pathlib import Path
from typing import Final

_IS_LINUX: Final = sys.platform == "linux"
_FLOCK: Final = struct.Struct("hhqqi4x" if _IS_LINUX else "qqihh")
"""`struct flock`. Linux has the type first and the process last, and BSD has them in the middle."""


def hold_process_lock(path: Path) -> None:
    """Locks a file, which it creates, until this process exits. Raises OSError.

    The process must not open the file otherwise, because closing any descriptor ends the lock.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def find_lock_holder(path: Path) -> int | None:
    """Returns the ID of the process that holds the lock; None if no visible one does. Raises
    OSError.
    """
    query = (fcntl.F_WRLCK, 0, 0, 0, 0) if _IS_LINUX else (0, 0, 0, fcntl.F_WRLCK, 0)
    try:
        with path.open("rb") as file:
            fields = _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(*query)))
    except FileNotFoundError:
        return None
    lock_type, process = (fields[0], fields[4]) if _IS_LINUX else (fields[3], fields[2])
    return process if lock_type != fcntl.F_UNLCK and process > 0 else None

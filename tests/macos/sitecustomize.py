"""Emulates macOS system calls on Linux: `PYTHONPATH=tests/macos pytest ...`.

Subprocesses inherit the variable, so the emulation applies to them too.
"""

import ctypes
import fcntl
import os
import struct

for name in (
    *("RWF_DSYNC", "SCHED_IDLE", "fdatasync", "pidfd_open"),
    *("posix_fallocate", "sched_getaffinity"),
):
    delattr(os, name)

_LIBC = ctypes.CDLL(None, use_errno=True)
_fcntl = fcntl.fcntl
_FULLFSYNC, _PREALLOCATE = 51, 42
_KEEP_SIZE = 1


def _macos_fcntl(fd: int, command: int, argument: int | bytes = 0) -> int | bytes:
    if command == _FULLFSYNC:
        os.fsync(fd)
        return 0
    if command != _PREALLOCATE:
        return _fcntl(fd, command, argument)
    assert isinstance(argument, bytes)
    # F_ALLOCATEALL and F_PEOFPOSMODE: all or nothing, from the end of the file, keeping its size.
    *how, size, _ = struct.unpack("=Iiqqq", argument)
    assert how == [4, 3, 0]
    end, size = (ctypes.c_int64(number) for number in (os.fstat(fd).st_size, size))
    if _LIBC.fallocate(fd, _KEEP_SIZE, end, size):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return argument


for name, value in (
    ("fcntl", _macos_fcntl),
    ("F_FULLFSYNC", _FULLFSYNC),
    ("F_PREALLOCATE", _PREALLOCATE),
):
    setattr(fcntl, name, value)

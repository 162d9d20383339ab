"""Emulates macOS system calls on Linux: `PYTHONPATH=tests/support/macos pytest ...`.

Subprocesses inherit the variable, so the emulation applies to them too.
"""

import ctypes
import fcntl
import os
import struct

for name in (
    *("SCHED_IDLE", "fdatasync", "pidfd_open"),
    *("posix_fadvise", "posix_fallocate", "sched_getaffinity"),
):
    vars(os).pop(name, None)  # portable builds of Python lack some of them already
if hasattr(os, "process_cpu_count"):
    # Python 3.13 defines it with sched_getaffinity on Linux, and like this on macOS.
    os.process_cpu_count = os.cpu_count

_LIBC = ctypes.CDLL(None, use_errno=True)
_original_fcntl = fcntl.fcntl
_F_FULLFSYNC = 51
_F_PREALLOCATE = 42
_FALLOC_FL_KEEP_SIZE = 1


def _macos_fcntl(fd: int, command: int, argument: int | bytes = 0) -> int | bytes:
    if command == _F_FULLFSYNC:
        os.fsync(fd)
        return 0
    if command != _F_PREALLOCATE:
        return _original_fcntl(fd, command, argument)
    assert isinstance(argument, bytes)
    # F_ALLOCATEALL and F_PEOFPOSMODE: all or nothing, from the end of the file, keeping its size.
    *mode, size, _ = struct.unpack("=Iiqqq", argument)
    assert mode == [4, 3, 0]
    end, size = (ctypes.c_int64(number) for number in (os.fstat(fd).st_size, size))
    if _LIBC.fallocate(fd, _FALLOC_FL_KEEP_SIZE, end, size):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return argument


for name, value in (
    ("fcntl", _macos_fcntl),
    ("F_FULLFSYNC", _F_FULLFSYNC),
    ("F_PREALLOCATE", _F_PREALLOCATE),
):
    setattr(fcntl, name, value)

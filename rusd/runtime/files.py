"""File system queries that never mistake an I/O error for a missing file, and atomic writes.

Depending on the Python version, `Path.exists`, `Path.is_dir` and `Path.glob` hide some or all
errors. One EIO would then make a member start without its WAL or its database.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from rusd.runtime import syscalls

STDOUT_PATHS: Final = Path("-"), Path("/dev/stdout")


def exists(path: Path) -> bool:
    """Returns whether a path exists, following symbolic links. Raises OSError."""
    return _file_mode(path) != 0


def is_directory(path: Path) -> bool:
    """Like `exists`, for a directory."""
    return stat.S_ISDIR(_file_mode(path))


def is_regular_file(path: Path) -> bool:
    """Like `exists`, for a regular file."""
    return stat.S_ISREG(_file_mode(path))


def list_directory(directory: Path, pattern: str = "*") -> list[Path]:
    """Returns the sorted entries whose names match the shell `pattern`; none if there is no such
    directory. Raises OSError.
    """
    try:
        names = os.listdir(directory)
    except (FileNotFoundError, NotADirectoryError):
        return []
    return [directory / name for name in sorted(names) if fnmatchcase(name, pattern)]


@contextmanager
def atomic_output_file(
    path: Path, *, mode: int = 0o600, is_durable: bool = True
) -> Iterator[BinaryIO]:
    """Yields a temporary file with the permissions `mode`, which replaces `path` on success.

    With `is_durable`, a crash leaves the old or the new content, and the new one once the block has
    ended. Raises OSError.
    """
    temporary = path.with_name(f"{path.name}.part")
    # Do not reuse a leftover temporary file: another user may have opened it.
    temporary.unlink(missing_ok=True)
    try:
        with open(temporary, "xb", opener=partial(os.open, mode=mode)) as file:
            if mode & ~stat.S_IRWXU:  # the umask may have removed these permissions
                os.fchmod(file.fileno(), mode)
            yield file
            file.flush()
            if is_durable:
                syscalls.sync(file.fileno())
        temporary.rename(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if is_durable:
        # A directory may be writable but not readable, and then cannot be opened for an fsync.
        with suppress(PermissionError):
            sync_directory(path.parent)


def replace_owned_file(path: Path, content: bytes) -> None:
    """Durably replaces a private file, unless it is unchanged. Raises OSError.

    The file belongs to the owner of its directory, so that a member can read what root has written.
    """
    with suppress(FileNotFoundError):
        if path.read_bytes() == content:
            return
    directory = path.parent.stat()
    with atomic_output_file(path) as file:
        if os.geteuid() == 0 and directory.st_uid != 0:
            os.fchown(file.fileno(), directory.st_uid, directory.st_gid)
        file.write(content)


def sync_directory(path: Path) -> None:
    """Fsyncs a directory, which makes creations, renames and deletions in it durable."""
    fd = os.open(path, os.O_RDONLY)
    try:
        syscalls.sync(fd)
    finally:
        os.close(fd)


def _file_mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        return 0


def is_stream(path: Path) -> bool:
    """Returns whether `path` is stdout, a pipe or a device. Output is written to those
    directly, not through a temporary file.
    """
    return path in STDOUT_PATHS or (exists(path) and not is_regular_file(path))

"""The folders of a member's data. The keyspace is in `keyspace`, or in the folder that the file
`CURRENT` names: a crash leaves either the old keyspace or the new one.
"""

import fcntl
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from rusd.runtime import syscalls
from rusd.runtime.log import Logger

KEYSPACE: Final = "keyspace"
_CHECKPOINT: Final = "checkpoint"
_POINTER: Final = "CURRENT"
_OTHERS: Final = 0o077
"""The rights of all users but the owner."""


def current(member: Path) -> Path:
    """The folder of the keyspace. Raises OSError when `CURRENT` names a missing one."""
    pointer = member / _POINTER
    if not pointer.exists():
        return member / KEYSPACE
    name = pointer.read_text(encoding="utf-8").strip()
    folder = member / name
    if not name.startswith(KEYSPACE) or "/" in name or not folder.is_dir():
        raise OSError(f"{pointer} names {name!r} as the keyspace, which is not there")
    return folder


def make_current(folder: Path) -> None:
    """Makes a folder, whose files are synced, the keyspace; returns when that is on disk."""
    member = folder.parent
    sync_directory(folder)
    # The folder's name must be on disk before `CURRENT` names it.
    sync_directory(member)
    replace_file(member / _POINTER, f"{folder.name}\n")


@contextmanager
def checkpoint_folder(member: Path) -> Iterator[Path]:
    """A new folder for a checkpoint, in a member's directory. It is removed at the end."""
    path = member / f"{_CHECKPOINT}-{secrets.token_hex(8)}"
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


def remove_leftovers(member: Path) -> list[Path]:
    """Removes the keyspaces and checkpoints that a crash left, and returns them."""
    kept = current(member)
    leftovers = [
        path
        for pattern in (KEYSPACE + "*", _CHECKPOINT + "*")
        for path in sorted(member.glob(pattern))
        if path != kept
    ]
    for path in leftovers:
        shutil.rmtree(path)
    return leftovers


def lock_directory(data: Path) -> int:
    """Makes and locks a member's data directory, for one process. Returns a descriptor, which holds
    the lock while it is open. Raises OSError.
    """
    make_directory(data)
    lock = os.open(data / "lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise OSError(f"another process uses the data directory {data}") from None
    return lock


def keep_private(data: Path, log: Logger) -> None:
    """Takes the rights of other users from a member's files, which copies can have. The data
    directory's own mode is the administrator's choice, with a warning as in etcd.
    """
    mode = data.stat().st_mode
    if mode & _OTHERS:
        log.warn(
            "check file permission",
            error=f'directory "{data}" exist, but the permission is "{stat.filemode(mode)}". The '
            'recommended permission is "-rwx------" to prevent possible unprivileged access to the '
            "data",
        )
    for path in (*data.glob("member"), *data.glob("member/**/*")):
        with suppress(OSError):  # another user's file, or a link to nothing
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & _OTHERS:
                path.chmod(mode & ~_OTHERS)


def make_directory(path: Path) -> None:
    """Makes a folder for its owner alone, unless it is there, and missing folders above it. Returns
    when its name is on disk: otherwise a crash would lose the folder with all synced files in it.
    """
    if not path.parent.exists():
        make_directory(path.parent)
    path.mkdir(0o700, exist_ok=True)
    # If the parent may not be read, this process has not made the folder, and cannot sync its name.
    with suppress(PermissionError):
        sync_directory(path.parent)


def replace_file(path: Path, text: str) -> None:
    """Writes a file anew; returns when it is on disk. A crash leaves the old or the new one."""
    unfinished = path.with_name(f"{path.name}.next")
    with unfinished.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        syscalls.sync(file.fileno())
    unfinished.rename(path)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        syscalls.sync(fd)
    finally:
        os.close(fd)


def wal_directory(data: Path, wal: str) -> Path:
    """The log's directory: --wal-dir, or one in the data directory."""
    return Path(wal) if wal else data / "member" / "wal"

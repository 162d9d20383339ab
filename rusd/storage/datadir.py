"""Layout of a member's data directory, and crash-safe file operations on it.

    member/<NAME>       the small files of `MemberFile`
    member/<ID>.wal-id  names the WAL that belongs to this directory (`wal_dir`)
    member/wal/         the WAL, unless --wal-dir is set (`wal`, `wal_dir`)
    member/keyspace*/   RocksDB databases (`engine`)
    member/checkpoint*/ temporary checkpoints
    member/backups/     local backups (`rusd.backup.local_backups`)
    restore.part/       an incomplete restore (`restore_staging`)
    recovery.part/      what `rusd recover` is preparing; no member reads it
    member.restored/    a complete restore, which the next start renames (`restore_staging`)
    quarantine-<time>/  quarantined data (`quarantine`)
    standby/, fixtures/ a standby's downloads; self-signed certificates
    CONFLICT.*, DOCTOR.* the messages of `rusd conflict` and `rusd doctor --data-dir`

Durability invariants:

1. At most one process modifies the directory. It holds the lock of `lock_directory`. Only a
   restore may work beside that process, in directories of its own (`restore_staging`).
2. A creation, rename or deletion is durable only after the parent directory is synced.
3. Small metadata files are replaced atomically (`replace_file`), never modified in place.
4. `CURRENT` names a database only after that database's files and name are durable. A crash during
   a switch therefore leaves the old database or the new one active, never a mixture.
5. If `CURRENT` names a missing database, startup fails. Starting empty would silently drop
   acknowledged writes.
6. Any other database or checkpoint in `member/` is garbage, and may be deleted at startup.
7. Whatever describes the data is inside `member/`. etcd's procedures delete, move and replace that
   directory alone, and a marker beside it would then describe other data.
"""

import fcntl
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from pathlib import Path
from typing import Final, TypeVar

from google.protobuf.message import DecodeError

from rusd.runtime.files import (
    atomic_output_file,
    exists,
    is_directory,
    list_directory,
    sync_directory,
)
from rusd.runtime.log import Logger

T = TypeVar("T")

PENDING_RESTORE_DIR: Final = "member.restored"
RECOVERY_DIR: Final = "recovery.part"
KEYSPACE_DIR_PREFIX: Final = "keyspace"
_CHECKPOINT_DIR_PREFIX: Final = "checkpoint"
_NON_OWNER_PERMISSIONS: Final = 0o077
"""The permission bits of the group and of other users."""


class MemberFile(Enum):
    """The small text files in `member/`. A row has the file's name, and the remedy with which
    invalid content stops the start. A file without a remedy counts as absent if it is invalid.
    """

    FORMAT = (
        "FORMAT",
        "If the other members have a quorum, move the data directory away and start this member "
        "again. Otherwise recover the data with `rusd snapshot salvage`: see "
        "docs/operations/disaster-recovery.md#data-corruption",
    )
    """The format version (`format_version`)."""
    CURRENT = "CURRENT", ""
    """The name of the active database; without this file, it is `keyspace` (`current_database`)."""
    IDENTITY = "IDENTITY", ""
    """Whose data this is, in case the database becomes unreadable. JSON; also in --wal-dir."""
    KEY = "KEY", ""
    """The private key with which the member proves its identity to its peers, in hex."""
    WAL_PATH = "LOG", ""
    """The value of --wal-dir at the last start, if it was ever set (`wal_dir`)."""
    DIVERGED = "DIVERGED", "See docs/operations/disaster-recovery.md"
    """Keeps a member whose log conflicts with the cluster's out of service. JSON."""
    CORRUPT = "CORRUPT", ""
    """The reason for corruption that a restart would not find. Any content counts."""
    FORCED = "FORCED", ""
    """Records that --force-new-cluster is spent: its own inode number."""
    RESOLUTION = "RESOLUTION", "Delete it, and repeat `rusd conflict resolve`"
    """A decision of an operator that is not replicated yet. A protobuf, in hex."""
    QUARANTINED = "QUARANTINED", ""
    """Marks quarantined data, also in a copy. It is empty."""
    OWN_ARCHIVE = "OWN-ARCHIVE", ""
    """The URL of the archive that an operator has given to quarantined data."""
    REVISION_TIMES = "revision-times", ""
    """When the revisions were written (`rusd.maintenance.revision_times`)."""
    TOKENS = "tokens", ""
    """The digests of the auth tokens, between a stop and a start (`rusd.server.kept_tokens`)."""
    LAST_BACKUP = "last-backup", ""
    """When a client has last saved a snapshot, and with which CAs and recovery key."""

    def __init__(self, file_name: str, remedy: str) -> None:
        self.file_name = file_name
        self.remedy = remedy

    def path(self, data_dir: Path) -> Path:
        """Returns the file's path in a data directory."""
        return data_dir / "member" / self.file_name

    def read(self, data_dir: Path, parse: Callable[[str], T]) -> T | None:
        """Returns the parsed content, or None if the file is absent. Raises OSError."""
        path = self.path(data_dir)
        try:
            return parse(path.read_text(encoding="utf-8", errors="replace"))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, DecodeError) as error:
            if not self.remedy:
                return None
            message = f"{path} is corrupt: {error}; the data was not modified. {self.remedy}"
            raise OSError(message) from None

    def write(self, data_dir: Path, text: str) -> None:
        """Atomically and durably replaces the content. Raises OSError."""
        replace_file(self.path(data_dir), text)

    def remove(self, data_dir: Path) -> None:
        """Durably deletes the file, if it exists. Raises OSError."""
        remove_file(self.path(data_dir))


class DirectoryInUseError(OSError):
    """Another process has locked the data directory, or may still write to its path."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(f"another process uses the data directory {data_dir}")


def has_member_data(data_dir: Path) -> bool:
    """Returns whether a data directory has `member`, or a restore that the next start renames to
    that. Raises OSError.
    """
    return exists(data_dir / "member") or exists(data_dir / PENDING_RESTORE_DIR)


def own_entries(data_dir: Path) -> list[Path]:
    """Returns the entries of the layout above that a data directory has, without quarantined data.
    An operator may keep other files there. Raises OSError.
    """
    patterns = (
        "restore.part",
        RECOVERY_DIR,
        PENDING_RESTORE_DIR,
        "standby",
        "fixtures",
        "CONFLICT.*",
        "DOCTOR.*",
    )
    return [path for each in (*patterns, "member") for path in list_directory(data_dir, each)]


def current_database(member_dir: Path) -> Path:
    """Returns the directory of the active RocksDB database in `member_dir`, which is
    `<data-dir>/member`.

    Raises OSError if the pointer file `CURRENT` names a directory that does not exist.
    """
    pointer = member_dir / MemberFile.CURRENT.file_name
    if not exists(pointer):
        return member_dir / KEYSPACE_DIR_PREFIX
    name = pointer.read_text(encoding="utf-8").strip()
    directory = member_dir / name
    if not name.startswith(KEYSPACE_DIR_PREFIX) or "/" in name or not is_directory(directory):
        raise OSError(f"{pointer} names {name!r} as the database, but it does not exist")
    return directory


def has_database_directory(member_dir: Path) -> bool:
    """Returns whether `<data-dir>/member` has a database of rusd, whether or not it is readable."""
    return any(map(list_directory, list_directory(member_dir, f"{KEYSPACE_DIR_PREFIX}*")))


def set_current_database(directory: Path) -> None:
    """Atomically and durably makes `directory` the active database.

    The caller must have synced the files in it. Raises OSError.
    """
    member_dir = directory.parent
    sync_directory(directory)
    # The directory entry must be durable before `CURRENT` refers to it.
    sync_directory(member_dir)
    replace_file(member_dir / MemberFile.CURRENT.file_name, f"{directory.name}\n")


@contextmanager
def temporary_checkpoint_dir(member_dir: Path) -> Iterator[Path]:
    """Yields an unused path for a RocksDB checkpoint in `<data-dir>/member`, and deletes that path
    on exit.
    """
    path = member_dir / f"{_CHECKPOINT_DIR_PREFIX}-{secrets.token_hex(8)}"
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


def remove_leftovers(member_dir: Path) -> list[Path]:
    """Deletes the inactive databases and checkpoints that a crash left, and returns their paths."""
    active = current_database(member_dir)
    leftovers = [
        path
        for pattern in (KEYSPACE_DIR_PREFIX + "*", _CHECKPOINT_DIR_PREFIX + "*")
        for path in list_directory(member_dir, pattern)
        if path != active
    ]
    for path in leftovers:
        shutil.rmtree(path)
    return leftovers


def lock_directory(data_dir: Path) -> int:
    """Creates the data directory if necessary, and locks it exclusively.

    Returns a file descriptor that holds the lock until it is closed. Raises DirectoryInUseError if
    another process holds the lock, and OSError.

    There is no lock file, because `etcdutl snapshot restore` needs the directory to be empty once
    `member/` is deleted. On NFS, RocksDB's own lock file excludes the processes of other hosts.
    """
    make_directory(data_dir)
    lock = os.open(data_dir, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        if isinstance(error, BlockingIOError):
            raise DirectoryInUseError(data_dir) from None
        raise OSError(f"cannot lock the data directory {data_dir}: {error.strerror}") from None
    return lock


def restrict_permissions(data_dir: Path, log: Logger) -> None:
    """Removes group and world permissions from the member's files, which a copy may have added.

    The mode of the data directory itself is left to the operator. As in etcd, a permissive one
    causes a warning.
    """
    mode = data_dir.stat().st_mode
    if mode & _NON_OWNER_PERMISSIONS:
        log.warn(
            "check file permission",
            error=f'directory "{data_dir}" exist, but the permission is "{stat.filemode(mode)}". '
            'The recommended permission is "-rwx------" to prevent possible unprivileged access to '
            "the data",
        )
    for path in (data_dir / "member", *(data_dir / "member").rglob("*")):
        # Skip what cannot be changed, such as another user's file or a dangling symbolic link.
        with suppress(OSError):
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & _NON_OWNER_PERMISSIONS:
                path.chmod(mode & ~_NON_OWNER_PERMISSIONS)


def make_directory(path: Path) -> None:
    """Creates a directory and its missing parents with mode 0700, and syncs its directory entry.

    Without that sync, a crash could lose the directory together with all synced files in it.
    """
    if not exists(path.parent):
        make_directory(path.parent)
    path.mkdir(0o700, exist_ok=True)
    # Sync the parent, so that the new directory survives a crash. Skip a parent that is unreadable
    # or read-only: it cannot be synced, and the directory then normally existed already.
    with suppress(PermissionError):
        if not os.statvfs(path.parent).f_flag & os.ST_RDONLY:
            sync_directory(path.parent)


def replace_file(path: Path, text: str) -> None:
    """Atomically and durably replaces a file's contents. A crash leaves the old or the new text."""
    with atomic_output_file(path) as file:
        file.write(text.encode())


def remove_file(path: Path) -> None:
    """Durably deletes a file, if it exists. Raises OSError."""
    try:
        path.unlink()
    except FileNotFoundError:
        return
    sync_directory(path.parent)


def wal_directory(data_dir: Path, wal: str) -> Path:
    """Returns the WAL directory: the value of --wal-dir (`wal`) if it is set, and otherwise
    `<data_dir>/member/wal`.
    """
    return Path(wal) if wal else data_dir / "member" / "wal"

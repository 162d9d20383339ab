"""Stages a restore inside the data directory, so that it takes effect completely or not at all.

The data directory may be a mount point or a symbolic link, and its parent may be read-only. So it
is never renamed, and nothing is written to its parent:

1. The restore builds `restore.part/member`. A separate WAL directory is written in place.
2. Renaming `restore.part/member` to `member` commits the restore.
3. `restore.part` is deleted.

`restore.part` without `member` is therefore an interrupted restore. No member starts on it, and the
next restore deletes it.

Some runbooks empty the directory of a running member, restore into it, and then restart the member.
Until that restart, the old process still writes, renames and deletes files by their paths below
`member`, and may even move that directory away as corrupt. A restore detects such a process by its
lock on the data directory, or by its *claim*: a lock on the path, which survives the directory's
deletion (see `path_claim`).

Step 2 then renames the result to `member.restored`, which no running member touches. This is a
*pending restore*. The member's next process renames it to `member` (`adopt_pending_restore`), once
the old process has exited. Until then `restore.part` stays, so that a version of rusd that does not
know `member.restored` refuses to start, instead of starting empty.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from rusd.runtime.files import exists, is_directory, is_regular_file, list_directory, sync_directory
from rusd.runtime.ownership import RESTORE_OWNER, transfer_tree
from rusd.storage.datadir import (
    PENDING_RESTORE_DIR,
    RECOVERY_DIR,
    DirectoryInUseError,
    lock_directory,
    make_directory,
    wal_directory,
)
from rusd.storage.path_claim import is_path_claimed
from rusd.storage.wal_dir import owns_wal
from rusd.storage.wal_format import AUXILIARY_FILES
from rusd.storage.wal_inspection import read_intact_frames

_STAGING_DIR: Final = "restore.part"
_NO_DATA: Final = ("lost+found", _STAGING_DIR)
_UNRELATED_TO_MEMBER: Final = (
    *_NO_DATA,
    RECOVERY_DIR,
    "quarantine-*",
    "standby",
    "fixtures",
    "CONFLICT.*",
    "DOCTOR.*",
)
"""The names that may remain in a data directory after `member/` is deleted, such as earlier copies
of the data, self-signed certificates, and messages of `rusd conflict`. A directory that has only
these counts as empty.
"""
_NEW_WAL_FILES: Final = ("*.log", *AUXILIARY_FILES)


class RestoreError(Exception):
    """A restore was refused, for example because the data or WAL directory is not empty."""


@dataclass(frozen=True, slots=True)
class StagedRestore:
    """The paths to which a restore writes before it is committed."""

    directory: Path
    """The staging directory, to be filled like a data directory. Only its `member` is kept."""
    wal_dir: Path


@contextmanager
def staged_restore(data_dir: Path, wal: str) -> Iterator[StagedRestore]:
    """Locks the data directory, and yields the paths to restore to. Commits the restore if the
    block succeeds, and otherwise deletes what it wrote. `wal` is --wal-dir, or "".

    If a member is still running on the data directory, the restore takes effect when that member's
    next process starts.

    Raises RestoreError if the data or WAL directory is not empty, or if a running member may write
    to a separate WAL directory. Raises OSError.
    """
    member = data_dir.resolve() / "member"
    staging = data_dir / _STAGING_DIR
    wal_dir = wal_directory(data_dir, wal).resolve()
    has_separate_wal = not wal_dir.is_relative_to(member)
    if not has_separate_wal:
        wal_dir = staging / wal_dir.relative_to(member.parent)
    owner = RESTORE_OWNER.get()
    new_data_dir = _topmost_missing(member.parent)
    new_wal_dir = _topmost_missing(wal_dir)
    with ExitStack() as locked, ExitStack() as undo:
        _require_empty(data_dir, "data-dir", wal_dir)
        for directory in (data_dir, wal_dir):
            if not exists(directory):
                undo.callback(_remove_if_empty, directory)
        try:
            locked.callback(os.close, _lock_unclaimed_directory(data_dir))
            is_in_use = False
        except DirectoryInUseError:
            is_in_use = True
        # Check again: another process may have filled the directory before the attempt to lock it.
        _require_empty(data_dir, "data-dir", wal_dir)
        # Set a new data directory's owner now, not only at the end. If this restore is killed, the
        # next one takes the owner from that directory, and would otherwise choose root.
        if owner and new_data_dir:
            transfer_tree(new_data_dir, owner)
        # Safety: a WAL directory outside `member` is written in place, not staged. A member that is
        # still running could add its own segments to the restored WAL, so refuse to restore.
        if has_separate_wal and (is_in_use or is_path_claimed(Path(wal))):
            # The data directory is empty. Mark it as an unfinished restore, so that the
            # member refuses to restart on it, instead of starting without data.
            make_directory(staging)
            raise RestoreError(
                f"another process uses {data_dir} or {wal}, and could write into the restored WAL: "
                "stop the member, and repeat this command"
            )
        # Safety: delete an existing WAL only if an interrupted restore left it: it has no entries,
        # and its ID is that of the staged database. Any other WAL may hold acknowledged writes.
        if exists(staging) and _is_new_wal(wal_dir) and owns_wal(staging / "member", wal_dir):
            _remove_wal(wal_dir)
        _require_empty(wal_dir, "wal-dir", wal_dir)
        # Safety: lock the staging directory, so that two restores cannot write into it at once. The
        # data directory's lock does not ensure that: while a member runs, neither restore gets it.
        locked.callback(os.close, lock_directory(staging))
        # Check again: a concurrent restore may have finished just before this one got the lock.
        _require_empty(data_dir, "data-dir", wal_dir)
        # Delete what an interrupted restore has left, but keep the staging directory itself: its
        # existence stops a member from starting empty if this restore is killed too.
        _delete_contents(staging)
        undo.callback(shutil.rmtree, staging, ignore_errors=True)
        undo.callback(_remove_wal, wal_dir)
        yield StagedRestore(staging, wal_dir)
        if owner:
            transfer_tree(staging, owner)
            transfer_tree(new_wal_dir or wal_dir, owner)
        undo.pop_all()
        # Safety: if a member is still running on this directory (`is_in_use`), it may write into
        # `member`, and would corrupt the restored data there. So use another name, which the
        # member's next process renames to `member` when it starts.
        (staging / "member").rename(data_dir / PENDING_RESTORE_DIR if is_in_use else member)
        sync_directory(data_dir)
        _delete_contents(staging) if is_in_use else shutil.rmtree(staging)


def adopt_pending_restore(data_dir: Path) -> bool:
    """Activates a snapshot that was restored while the member's previous process was running, by
    renaming `member.restored` to `member`. Returns whether there was such a snapshot.

    Call it before this process uses the directory or calls `claim_path`. Raises DirectoryInUseError
    if the previous process is still running, and OSError.
    """
    pending = data_dir / PENDING_RESTORE_DIR
    member = data_dir / "member"
    if not exists(pending):
        return False
    lock = _lock_unclaimed_directory(data_dir)
    try:
        # Safety: `member` was absent during the restore. If it exists now, the operator has put the
        # old data back, or the member that was still running has recreated it. Only the operator
        # knows which data to keep, so overwrite neither.
        if exists(member):
            raise OSError(
                f"{data_dir} has both a restored snapshot in {pending} and other data in {member}; "
                "neither was modified. Move away the one that you do not want"
            )
        pending.rename(member)
        sync_directory(data_dir)
    finally:
        os.close(lock)
    return True


def reject_interrupted_restore(data_dir: Path) -> None:
    """Raises OSError if a restore into the data directory has not taken effect, because the member
    would start without the snapshot's data. Changes nothing.

    The caller must hold the data directory's lock.
    """
    staging = data_dir / _STAGING_DIR
    # Safety: a pending restore is data that was restored while the member was running.
    # `adopt_pending_restore` renames it to `member` when a process starts. If one exists here, it
    # was made after that, and the member may be restarting within the same process. Threads of the
    # member's earlier run may still write into `member`, so only a new process may move the
    # restored data there.
    if exists(data_dir / PENDING_RESTORE_DIR):
        raise OSError(
            f"a snapshot was restored into {data_dir} while this process was running: start the "
            "member again to use it"
        )
    if exists(staging) and not exists(data_dir / "member"):
        raise OSError(
            f"a restore into {data_dir} is still running, or was interrupted: run it again if it "
            f"has exited. To start without its data, delete {staging}"
        )


def discard_interrupted_restore(data_dir: Path) -> None:
    """Deletes the files that a killed restore has left in the data directory, if any.

    Raises DirectoryInUseError if the restore is still running, and OSError.
    """
    staging = data_dir / _STAGING_DIR
    if exists(staging):
        # Skip the cleanup if the restore ran as root and this user lacks access.
        with suppress(PermissionError), ExitStack() as locked:
            # Safety: take the lock that a running restore holds, and fail if there is one. If its
            # files were deleted now, that restore could commit an incomplete data directory.
            locked.callback(os.close, lock_directory(staging))
            shutil.rmtree(staging, ignore_errors=True)


def is_unused_volume(data_dir: Path) -> bool:
    """Returns whether a data directory is missing, or is empty except for `lost+found` and the
    files of an interrupted restore.
    """
    return not _entries_except(data_dir, _NO_DATA)


def _lock_unclaimed_directory(data_dir: Path) -> int:
    """Like `lock_directory`, but also raises DirectoryInUseError if a running process has claimed
    the path with `claim_path`.
    """
    with ExitStack() as on_error:
        lock = lock_directory(data_dir)
        on_error.callback(os.close, lock)
        # Safety: the lock is not enough. If a running member's directory was deleted or moved, the
        # new directory at that path is unlocked, but the member still writes into it by path.
        if is_path_claimed(data_dir):
            raise DirectoryInUseError(data_dir)
        on_error.pop_all()
    return lock


def _delete_contents(directory: Path) -> None:
    for path in directory.iterdir():
        shutil.rmtree(path) if is_directory(path) else path.unlink()


def _topmost_missing(path: Path) -> Path | None:
    return next((each for each in (*reversed(path.parents), path) if not exists(each)), None)


def _entries_except(directory: Path, patterns: tuple[str, ...]) -> list[Path]:
    paths = list_directory(directory)
    return [path for path in paths if not any(fnmatch(path.name, each) for each in patterns)]


def _require_empty(directory: Path, flag: str, wal_dir: Path) -> None:
    if is_regular_file(directory) or any(
        path.resolve() != wal_dir for path in _entries_except(directory, _UNRELATED_TO_MEMBER)
    ):
        advice = ": stop the member that uses it, move its data away, and repeat this command"
        raise RestoreError(
            f'{flag} "{directory}" not empty or could not be read'
            + (advice if is_path_claimed(directory) else "")
        )


def _is_new_wal(wal_dir: Path) -> bool:
    """Returns whether `wal_dir` holds at most a WAL without entries, which a restore writes."""
    has_other_files = _entries_except(wal_dir, (*_UNRELATED_TO_MEMBER, *_NEW_WAL_FILES))
    return not has_other_files and not any(entries for entries, _ in read_intact_frames(wal_dir))


def _remove_wal(wal_dir: Path) -> None:
    for pattern in _NEW_WAL_FILES:
        for path in list_directory(wal_dir, pattern):
            path.unlink()
            # Make the deletion durable before the caller deletes the staging directory. Without the
            # WAL ID recorded there, the next restore could not tell that a segment that reappears
            # after a crash is safe to delete.
            sync_directory(wal_dir)


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()

"""Stages a restore inside the data directory, so that it takes effect completely or not at all.

The data directory may be a mount point or a symbolic link, and its parent may be read-only. So it
is never renamed, and nothing is written beside it:

1. The restore builds `restore.part/member`. A separate WAL directory is written in place.
2. One rename makes that `member`, which commits the restore.
3. `restore.part` is deleted.

`restore.part` without `member` is therefore an interrupted restore. No member starts on it, and the
next restore deletes it.

Some runbooks empty the directory of a running member, restore into it, and then restart the member.
The old process still writes, renames and deletes by path below `member`, and may even quarantine
that directory. So while another process has the directory's lock or a claim on its path
(`path_claim`), step 2 renames the result to `member.restored`, which no running member touches. The
next process renames that to `member`, once the kernel has released the old process's lock and claim
(`adopt_pending_restore`). Until then `restore.part` stays, so that a version of rusd that does not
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

from rusd.runtime.files import exists, is_directory, is_regular_file, list_directory
from rusd.runtime.ownership import RESTORE_OWNER, transfer_tree
from rusd.storage.datadir import (
    PENDING_RESTORE_DIR,
    DirectoryInUseError,
    lock_directory,
    make_directory,
    sync_directory,
    wal_directory,
)
from rusd.storage.path_claim import is_path_claimed
from rusd.storage.wal import read_intact_frames
from rusd.storage.wal_dir import owns_wal

_STAGING_DIR: Final = "restore.part"
_NO_DATA: Final = ("lost+found", _STAGING_DIR)
_UNRELATED_TO_MEMBER: Final = (*_NO_DATA, "quarantine-*", "standby", "fixtures", "CONFLICT.*")
"""What may remain when `member/` is deleted: earlier copies of the data, self-signed certificates,
and messages of `rusd conflict`. A restore leaves them alone.
"""
_NEW_WAL_FILES: Final = ("*.log", "next")


class RestoreError(Exception):
    """The data directory cannot be created."""


@dataclass(frozen=True, slots=True)
class StagedRestore:
    """The paths to which a restore writes before it is committed."""

    directory: Path
    """Takes the place of the data directory. Only `member` in it is kept."""
    wal_dir: Path


@contextmanager
def staged_restore(data_dir: Path, wal: str) -> Iterator[StagedRestore]:
    """Locks the data directory, and yields the paths to restore to. Commits the restore if the
    block succeeds, and otherwise deletes what it wrote. `wal` is --wal-dir, or "".

    If another process uses the data directory, the restore takes effect at the next start.

    Raises RestoreError if either directory is not empty, or if a separate WAL directory may be in
    use, and OSError.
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
        _require_empty(data_dir, "data-dir", wal_dir)  # another process may have been faster
        if owner and new_data_dir:  # now, so that a repeated restore finds the same owner
            transfer_tree(new_data_dir, owner)
        # Safety: a separate WAL is written in place, where the old process may add segments.
        if has_separate_wal and (is_in_use or is_path_claimed(Path(wal))):
            make_directory(staging)  # keeps the member from restarting empty
            raise RestoreError(
                f"another process uses {data_dir} or {wal}, and could write into the restored WAL: "
                "stop the member, and repeat this command"
            )
        # Safety: only the WAL of an interrupted restore may be deleted.
        if exists(staging) and _is_new_wal(wal_dir) and owns_wal(staging / "member", wal_dir):
            _remove_wal(wal_dir)
        _require_empty(wal_dir, "wal-dir", wal_dir)
        # Safety: restores beside a running member have no other lock that excludes each other.
        locked.callback(os.close, lock_directory(staging))
        _require_empty(data_dir, "data-dir", wal_dir)  # such a restore may have just finished
        _delete_contents(staging)  # the directory itself marks the restore as incomplete
        undo.callback(shutil.rmtree, staging, ignore_errors=True)
        undo.callback(_remove_wal, wal_dir)
        yield StagedRestore(staging, wal_dir)
        if owner:
            transfer_tree(staging, owner)
            transfer_tree(new_wal_dir or wal_dir, owner)
        undo.pop_all()
        # Safety: the other process may still write into `member`.
        (staging / "member").rename(data_dir / PENDING_RESTORE_DIR if is_in_use else member)
        sync_directory(data_dir)
        _delete_contents(staging) if is_in_use else shutil.rmtree(staging)


def adopt_pending_restore(data_dir: Path) -> bool:
    """Renames a restore that was made beside a running member to `member`, and returns whether
    there was one. Call it before this process claims the path, or uses the directory.

    Raises DirectoryInUseError while the old process exists, and OSError.
    """
    pending = data_dir / PENDING_RESTORE_DIR
    member = data_dir / "member"
    if not exists(pending):
        return False
    lock = _lock_unclaimed_directory(data_dir)
    try:
        # Safety: the operator may have put the old data back, or it may be the old process's.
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
    """Raises OSError if a restore was killed before its commit: the member would start empty in
    place of the snapshot. Deletes the temporary files of one that was killed later.

    The caller holds the directory's lock.
    """
    staging = data_dir / _STAGING_DIR
    # Safety: threads from before a restart within this process may still write into `member`.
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
    discard_interrupted_restore(data_dir)


def discard_interrupted_restore(data_dir: Path) -> None:
    """Deletes the files that a killed restore has left in the data directory, if any.

    Raises DirectoryInUseError if the restore is still running, and OSError.
    """
    staging = data_dir / _STAGING_DIR
    if exists(staging):
        with suppress(PermissionError), ExitStack() as locked:  # root's files do no harm
            # Safety: a running restore would commit whatever is left of its files.
            locked.callback(os.close, lock_directory(staging))
            shutil.rmtree(staging, ignore_errors=True)


def is_unused_volume(data_dir: Path) -> bool:
    """Returns whether a directory is missing, or has at most an interrupted restore."""
    return not _entries_except(data_dir, _NO_DATA)


def _lock_unclaimed_directory(data_dir: Path) -> int:
    """Like `lock_directory`, but also raises DirectoryInUseError if the path is claimed."""
    with ExitStack() as on_error:
        lock = lock_directory(data_dir)
        on_error.callback(os.close, lock)
        # Safety: the process whose directory was deleted or moved writes into the new one.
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
    """Returns whether a directory has at most the WAL that a restore writes, without entries."""
    has_other_files = _entries_except(wal_dir, (*_UNRELATED_TO_MEMBER, *_NEW_WAL_FILES))
    return not has_other_files and not any(entries for entries, _ in read_intact_frames(wal_dir))


def _remove_wal(wal_dir: Path) -> None:
    for pattern in _NEW_WAL_FILES:
        for path in list_directory(wal_dir, pattern):
            path.unlink()
            sync_directory(wal_dir)  # before the ID file goes, which shows whose it was


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()

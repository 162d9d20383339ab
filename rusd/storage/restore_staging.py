"""Stages a restore inside the data directory, so that it takes effect completely or not at all.

The data directory may be a mount point or a symbolic link, and its parent may be read-only. So it
is never renamed, and nothing is written beside it:

1. The restore builds `restore.part/member`. A separate WAL directory is written in place.
2. One rename makes that `member`, which commits the restore.
3. `restore.part` is deleted.

`restore.part` without `member` is therefore an interrupted restore. No member starts on it, and the
next restore deletes it.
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
from rusd.storage.datadir import lock_directory, make_directory, sync_directory, wal_directory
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

    Raises RestoreError if either directory is not empty, and OSError.
    """
    member = data_dir.resolve() / "member"
    staging = data_dir / _STAGING_DIR
    wal_dir = wal_directory(data_dir, wal).resolve()
    if wal_dir.is_relative_to(member):
        wal_dir = staging / wal_dir.relative_to(member.parent)
    owner = RESTORE_OWNER.get()
    new_data_dir = _topmost_missing(member.parent)
    new_wal_dir = _topmost_missing(wal_dir)
    with ExitStack() as locked, ExitStack() as undo:
        _require_empty(data_dir, "data-dir", wal_dir)
        for directory in (data_dir, wal_dir):
            if not exists(directory):
                undo.callback(_remove_if_empty, directory)
        locked.callback(os.close, lock_directory(data_dir))
        _require_empty(data_dir, "data-dir", wal_dir)  # another process may have been faster
        if owner and new_data_dir:  # now, so that a repeated restore finds the same owner
            transfer_tree(new_data_dir, owner)
        # Safety: only the WAL of an interrupted restore may be deleted.
        if exists(staging) and _is_new_wal(wal_dir) and owns_wal(staging / "member", wal_dir):
            _remove_wal(wal_dir)
        _require_empty(wal_dir, "wal-dir", wal_dir)
        make_directory(staging)
        # The directory itself stays, because it marks the restore as incomplete.
        for path in staging.iterdir():
            shutil.rmtree(path) if is_directory(path) else path.unlink()
        undo.callback(shutil.rmtree, staging, ignore_errors=True)
        undo.callback(_remove_wal, wal_dir)
        yield StagedRestore(staging, wal_dir)
        if owner:
            transfer_tree(staging, owner)
            transfer_tree(new_wal_dir or wal_dir, owner)
        undo.pop_all()
        (staging / "member").rename(member)
        sync_directory(data_dir)
        shutil.rmtree(staging)


def reject_interrupted_restore(data_dir: Path) -> None:
    """Raises OSError if a restore was killed before its commit: the member would start empty in
    place of the snapshot. Deletes the temporary files of one that was killed later.

    The caller holds the directory's lock.
    """
    staging = data_dir / _STAGING_DIR
    if exists(staging) and not exists(data_dir / "member"):
        raise OSError(
            f"a restore into {data_dir} was interrupted: run it again. To start without its data, "
            f"delete {staging}"
        )
    discard_interrupted_restore(data_dir)


def discard_interrupted_restore(data_dir: Path) -> None:
    """Deletes the files that a killed restore has left in the data directory, if any."""
    shutil.rmtree(data_dir / _STAGING_DIR, ignore_errors=True)


def is_unused_volume(data_dir: Path) -> bool:
    """Returns whether a directory is missing, or has at most an interrupted restore."""
    return not _entries_except(data_dir, _NO_DATA)


def _topmost_missing(path: Path) -> Path | None:
    return next((each for each in (*reversed(path.parents), path) if not exists(each)), None)


def _entries_except(directory: Path, patterns: tuple[str, ...]) -> list[Path]:
    paths = list_directory(directory)
    return [path for path in paths if not any(fnmatch(path.name, each) for each in patterns)]


def _require_empty(directory: Path, flag: str, wal_dir: Path) -> None:
    if is_regular_file(directory) or any(
        path.resolve() != wal_dir for path in _entries_except(directory, _UNRELATED_TO_MEMBER)
    ):
        raise RestoreError(f'{flag} "{directory}" not empty or could not be read')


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

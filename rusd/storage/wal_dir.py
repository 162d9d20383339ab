"""Locates a member's WAL, and checks that its files come from one data directory.

Each WAL has a random ID. It is in the name of every segment, and of the empty file
`member/<ID>.wal-id`. Copying one directory over another overwrites contents but keeps names, so a
mixture has two IDs, as has a database with another one's --wal-dir.

Invariant: the ID file is durable before a segment is created, and is replaced only while there is
none. So no crash leaves two IDs. Copies of one member have the same ID: see `check_continuity`.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rusd.runtime.files import list_directory, sync_directory
from rusd.storage.datadir import MemberFile, replace_file, wal_directory
from rusd.storage.wal_format import AUXILIARY_FILES, WAL_ID_BYTES, is_segment_name
from rusd.storage.wal_inspection import change_wal_id, is_unused, read_wal_ids

_ID_SUFFIX: Final = ".wal-id"


def last_wal_directory(data_dir: Path, wal: str) -> Path:
    """Returns the directory that holds the WAL of `data_dir`, which may also be a quarantine
    directory. Changes nothing.

    `wal` is the value of --wal-dir. If it is empty, the value recorded at the member's last start
    is used.
    """
    data_dir = data_dir.resolve()
    is_quarantine = data_dir.name.startswith("quarantine-")
    wal = wal or (MemberFile.WAL_PATH.read(data_dir, str) or "").rstrip("\n")
    directory = wal_directory(data_dir, wal)
    # When a member's data is moved aside to a `quarantine-*` directory, the WAL files in --wal-dir
    # move to a subdirectory of --wal-dir, which gets the same `quarantine-*` name. So if `data_dir`
    # is a quarantine directory, return that subdirectory, unless `wal` already names it.
    return (
        directory / data_dir.name
        if wal and is_quarantine and directory.name != data_dir.name
        else directory
    )


def own_wal_entries(wal_dir: Path) -> list[Path]:
    """Returns the member's files in a --wal-dir, which may have others too. Raises OSError."""
    names = (*AUXILIARY_FILES, MemberFile.IDENTITY.file_name)
    return [x for x in list_directory(wal_dir) if x.name in names or is_segment_name(x.name)]


def reject_unmoved_wal(data_dir: Path, wal: str) -> None:
    """Raises OSError if --wal-dir (`wal`) was changed but the WAL files were not moved."""
    directory = wal_directory(data_dir, wal).absolute()
    previous = last_wal_directory(data_dir, "")
    if (
        directory.resolve() != previous.resolve()
        and is_unused(directory)
        and not is_unused(previous)
    ):
        raise OSError(
            f"the member's WAL is still in {previous}: move its files to {directory}, "
            "or restore the previous --wal-dir"
        )


def record_wal_directory(data_dir: Path, wal: str) -> Path:
    """Returns the WAL directory, and records a change of --wal-dir (`wal`). Raises OSError."""
    directory = wal_directory(data_dir, wal).absolute()
    if directory.resolve() != last_wal_directory(data_dir, "").resolve():
        MemberFile.WAL_PATH.write(data_dir, f"{directory}\n" if wal else "")
    return directory


def reject_mixture(data_dir: Path, wal_dir: Path) -> None:
    """Raises OSError if `data_dir` and the WAL in `wal_dir` have files of more than one data
    directory. Changes nothing.
    """
    member_dir = data_dir / "member"
    ids = read_paired_ids(member_dir) | read_wal_ids(wal_dir)
    # Safety: with mixed files, one data directory's WAL entries would be applied to another's
    # database.
    if len(ids) > 1:
        raise OSError(
            f"{member_dir} and the WAL in {wal_dir} have files of different data directories (IDs "
            f"{', '.join(sorted(ids))}); nothing was modified. If a copy or a restored snapshot "
            "was put over earlier data, move both directories away, and copy or restore it again. "
            "With --wal-dir, check that the right volumes are mounted, and pass that flag to a "
            "restore too"
        )


def pair_wal(
    member_dir: Path,
    wal_dir: Path,
    random_bytes: Callable[[int], bytes] = os.urandom,
    *,
    is_new: bool,
    replaces_lost_wal: bool = False,
) -> str:
    """Returns the ID with which to open the WAL, after durably recording it in `member_dir`.

    `is_new` says that the database is being created, and `replaces_lost_wal` that it continues
    even if there is no WAL. Call `reject_mixture` first. Raises OSError.
    """
    paired = min(read_paired_ids(member_dir), default="")
    found = min(read_wal_ids(wal_dir), default="")
    # Keep the recorded ID unless a new WAL is about to be created. A new WAL gets a new ID, so that
    # the old WAL is rejected if it reappears.
    if paired and (found or not (is_new or replaces_lost_wal)):
        return paired
    wal_id = found if found and not is_new else random_bytes(WAL_ID_BYTES).hex()
    if wal_id != found:
        # Safety: a new database may be taking over an existing, unused WAL. That WAL may belong to
        # a restored database whose disk is not mounted yet. Give the WAL a new ID, so that the
        # restored database later rejects it instead of replaying the new database's entries.
        change_wal_id(wal_dir, wal_id)
    for path in list_directory(member_dir, f"*{_ID_SUFFIX}"):
        path.unlink()
        sync_directory(member_dir)
    replace_file(member_dir / f"{wal_id}{_ID_SUFFIX}", "")
    return wal_id


def read_paired_ids(member_dir: Path) -> set[str]:
    """Returns the WAL IDs that a `member` directory names: one, unless it is new or a mixture."""
    return {path.stem for path in list_directory(member_dir, f"*{_ID_SUFFIX}")}


def owns_wal(member_dir: Path, wal_dir: Path) -> bool:
    """Returns whether all segments in `wal_dir`, if any, were written for `member_dir`."""
    return read_wal_ids(wal_dir) <= read_paired_ids(member_dir)

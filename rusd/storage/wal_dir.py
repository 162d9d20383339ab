"""Locates a member's WAL, and checks that a separate WAL directory belongs to the database."""

import secrets
from pathlib import Path
from typing import Final

from rusd.runtime.files import exists, list_directory
from rusd.storage.datadir import replace_file, sync_directory, wal_directory
from rusd.storage.wal import is_unused

_WAL_PATH_FILE: Final = "member/LOG"
"""The file in the data directory that records --wal-dir as of the last start, if it was
ever set.
"""
WAL_ID_FILE: Final = "WAL-ID"
"""The file that pairs a separate WAL directory with its database: both hold the same random ID."""


def last_wal_directory(data_dir: Path, wal: str) -> Path:
    """Returns the directory that holds the WAL of `data_dir`, which may also be a quarantine
    directory. Changes nothing.

    `wal` is the value of --wal-dir. If it is empty, the value recorded at the member's last start
    is used.
    """
    data_dir = data_dir.resolve()
    is_quarantine = data_dir.name.startswith("quarantine-")
    path_file = data_dir / _WAL_PATH_FILE
    if not wal and exists(path_file):
        wal = path_file.read_text(encoding="utf-8").rstrip("\n")
    directory = wal_directory(data_dir, wal)
    # The files of a separate WAL directory are quarantined in a subdirectory of it.
    return (
        directory / data_dir.name
        if wal and is_quarantine and directory.name != data_dir.name
        else directory
    )


def resolve_wal_directory(data_dir: Path, wal: str) -> Path:
    """Returns the WAL directory to use at startup, and records a change of --wal-dir (`wal`).

    Raises OSError if --wal-dir was changed but the WAL files were not moved.
    """
    directory = wal_directory(data_dir, wal).absolute()
    path_file = data_dir / _WAL_PATH_FILE
    previous = last_wal_directory(data_dir, "")
    if directory.resolve() != previous.resolve():
        if is_unused(directory) and not is_unused(previous):
            raise OSError(
                f"the member's WAL is still in {previous}: move its files to {directory}, "
                "or restore the previous --wal-dir"
            )
        replace_file(path_file, f"{directory}\n" if wal else "")
    return directory


def is_foreign_wal(data_dir: Path, wal: str) -> bool:
    """Returns whether the WAL in --wal-dir (`wal`) was written for another database than the one in
    `data_dir`. Raises OSError.

    Entries do not identify their database, so replaying them would silently mix two unrelated logs.
    A WAL without an ID file cannot be checked, and is accepted: it was moved here without that
    file, or a crash interrupted the pairing.
    """
    if not wal or not any(list_directory(Path(wal), "*.log")):
        return False
    return read_wal_id(Path(wal)) not in ("", read_wal_id(data_dir / "member"))


def pair_wal_with_database(data_dir: Path, wal: str) -> None:
    """Writes the same random ID to --wal-dir (`wal`) and to the data directory, so that a WAL of
    another database can be detected.

    Does nothing if the flag is not set or the IDs already match. Raises OSError.
    """
    if not wal or read_wal_id(data_dir / "member") == read_wal_id(Path(wal)) != "":
        return
    # A new WAL gets a new ID, so that the WAL it replaced is rejected if it reappears. The order of
    # the steps ensures that a crash leaves no mismatch.
    (Path(wal) / WAL_ID_FILE).unlink(missing_ok=True)
    sync_directory(Path(wal))
    text = f"{secrets.token_hex(16)}\n"
    for directory in (data_dir / "member", Path(wal)):
        replace_file(directory / WAL_ID_FILE, text)


def read_wal_id(directory: Path) -> str:
    """Returns the ID that pairs a WAL directory with a `member` directory, or ""."""
    try:
        return (directory / WAL_ID_FILE).read_text(encoding="ascii", errors="replace").strip()
    except FileNotFoundError:
        return ""

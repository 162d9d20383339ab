"""The directory of a member's log, and whether the log is still in the one of the last start."""

from pathlib import Path
from typing import Final

from rusd.storage.folders import replace_file, wal_directory
from rusd.storage.wal import is_unused

_NOTE: Final = "LOG"
"""A file in the data directory: the path of --wal-dir at the last start, if it was ever set."""


def last_log(data: Path, wal: str) -> Path:
    """Returns the WAL directory of a data directory or a quarantine directory. Changes nothing.

    `wal` is the value of --wal-dir; if it is empty, that of the member's last start is used.
    """
    data = data.resolve()
    is_quarantine = data.name.startswith("aside-")
    if not wal and (data / "member" / "wal").exists() and is_quarantine:
        return wal_directory(data, "")
    note = (data.parent if is_quarantine else data) / _NOTE
    if not wal and note.exists():
        wal = note.read_text(encoding="utf-8").rstrip("\n")
    folder = wal_directory(data, wal)
    # The files of a separate WAL directory are quarantined in a subdirectory of it.
    return folder / data.name if wal and is_quarantine and folder.name != data.name else folder


def find_log(data: Path, wal: str) -> Path:
    """As `wal_directory`. Raises OSError when --wal-dir was changed and the log was not moved."""
    folder, note = wal_directory(data, wal).absolute(), data / _NOTE
    last = note.read_text(encoding="utf-8").rstrip("\n") if note.exists() else ""
    before = wal_directory(data, last).absolute()
    if folder != before:
        if is_unused(folder) and not is_unused(before):
            for path in folder.glob("*.log"):  # rusd 0.1.0 began a new log there
                path.unlink()
            raise OSError(
                f"the member's log is still in {before}: move its files to {folder}, "
                "or leave --wal-dir as it was"
            )
        replace_file(note, f"{folder}\n" if wal else "")
    return folder

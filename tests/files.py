"""Copies the files of a running member consistently."""

import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

_SECONDS: Final = 30
"""Time allowed for an undisturbed copy. RocksDB's threads run at low priority."""


def copy_at_one_moment(folder: Path, target: Path) -> None:
    """Copies a directory that background threads may still be modifying.

    Retries until no file appears, disappears or changes size during the copy. Raises OSError on
    timeout.
    """

    def files() -> dict[Path, int]:
        return {path: path.stat().st_size for path in folder.rglob("*") if path.is_file()}

    deadline = time.monotonic() + _SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError, shutil.Error):
            before = files()
            shutil.copytree(folder, target)
            if files() == before:
                return
        shutil.rmtree(target, ignore_errors=True)
        time.sleep(0.01)
    raise OSError(f"cannot copy {folder}: its files kept changing for {_SECONDS} s")

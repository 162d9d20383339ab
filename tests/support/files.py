"""Copies a running member's files, unpacks fixtures, and polls descriptors."""

import selectors
import shutil
import tarfile
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

_COPY_TIMEOUT_S: Final = 30
"""Time allowed for an undisturbed copy. RocksDB's threads run at low priority."""


def copy_consistently(directory: Path, target: Path) -> None:
    """Copies a directory that background threads may still be modifying.

    Retries until no file appears, disappears or changes size during the copy. Raises OSError on
    timeout.
    """

    def file_sizes() -> dict[Path, int]:
        return {path: path.stat().st_size for path in directory.rglob("*") if path.is_file()}

    deadline = time.monotonic() + _COPY_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(OSError, shutil.Error):
            before = file_sizes()
            shutil.copytree(directory, target)
            if file_sizes() == before:
                _keep_forced_marker(directory / "member/FORCED", target / "member/FORCED")
                return
        shutil.rmtree(target, ignore_errors=True)
        time.sleep(0.01)
    raise OSError(f"cannot copy {directory}: its files kept changing for {_COPY_TIMEOUT_S} s")


def _keep_forced_marker(original: Path, copy: Path) -> None:
    """The copy stands for the same disk after a crash, and the marker has its own inode number."""
    if copy.exists() and copy.read_text().split()[:1] == [str(original.stat().st_ino)]:
        copy.write_text(f"{copy.stat().st_ino}\n")


def extract_fixture(archive: Path, target: Path) -> None:
    """Unpacks one of this repository's tar files into the directory `target`."""
    with tarfile.open(archive) as packed:
        # Debian 12's Python 3.11.2 has no extraction filters.
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(target)


def count_readable(files: Iterable[Any], timeout_s: float) -> int:
    """Waits until some files or descriptors are readable, and returns how many; 0 on timeout.

    `select.select` fails from descriptor 1024 on, which a long test run reaches.
    """
    with selectors.DefaultSelector() as selector:
        for file in files:
            selector.register(file, selectors.EVENT_READ)
        return len(selector.select(timeout_s))

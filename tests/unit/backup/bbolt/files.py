"""Helpers that write and read whole bbolt files, for tests."""

from pathlib import Path

from rusd.backup.bbolt import BboltDatabase, measure, write
from rusd.backup.bbolt.check import PageUsageChecker

Buckets = dict[bytes, dict[bytes, bytes]]

SMALL = 1024
"""A page size that yields a deep tree from little data."""


def written(path: Path, buckets: Buckets, page_size: int = SMALL) -> Path:
    """Writes a bbolt file with the given buckets, and returns its path."""
    ordered = [(name, sorted(items.items())) for name, items in buckets.items()]
    layout = measure(ordered, page_size)
    with path.open("wb") as file:
        write(file, ordered, layout)
    assert path.stat().st_size == layout.size
    return path


def read(path: Path, *, strictly: bool = True) -> Buckets:
    """Reads all buckets. With `check_pages`, also checks that every page is used once or free."""
    with BboltDatabase(path) as database:
        accounting = PageUsageChecker(database) if strictly else None
        visit = None if accounting is None else accounting.visit
        found = {name: dict(database.items(name, visit)) for name in database.buckets}
        if accounting is not None:
            accounting.finish()
    return found

"""Database files for tests: written with given content, and read back whole."""

from pathlib import Path

from rusd.backup.bbolt import Database, measure, write
from rusd.backup.bbolt.check import Accounting

Buckets = dict[bytes, dict[bytes, bytes]]

SMALL = 1024
"""A page size at which little data makes a deep tree."""


def written(path: Path, buckets: Buckets, page_size: int = SMALL) -> Path:
    """Write a file, with every bucket's items in order."""
    ordered = [(name, sorted(items.items())) for name, items in buckets.items()]
    layout = measure(ordered, page_size)
    with path.open("wb") as file:
        write(file, ordered, layout)
    assert path.stat().st_size == layout.size
    return path


def read(path: Path, *, strictly: bool = True) -> Buckets:
    """Read everything; `strictly`, with every page accounted for."""
    with Database(path) as database:
        accounting = Accounting(database) if strictly else None
        visit = None if accounting is None else accounting.visit
        found = {name: dict(database.items(name, visit)) for name in database.buckets}
        if accounting is not None:
            accounting.finish()
    return found

"""Corrupts database files, for tests."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from rusd.storage.manifest import live_files


def flip_bit(path: Path, offset: int, bit: int = 0) -> None:
    """Inverts one bit of a file in place. A negative offset counts from the end."""
    with path.open("r+b", buffering=0) as file:
        file.seek(offset % path.stat().st_size)
        (byte,) = file.read(1)
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1 << bit]))


def largest_file(database: Path, table: str) -> Path:
    """Returns the largest SST file of a column family."""
    files = [file for file in live_files(database) if file.table == table]
    return database / max(files, key=lambda file: file.size).name


@contextmanager
def failing_reads(database: Path) -> Iterator[None]:
    """Fails each read of the table files in `database` that this process has open, by replacing
    their descriptors with one that is only writable.
    """
    files = [path.stat() for path in database.glob("*.sst")]
    descriptors = []
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed since the listing
            if any(os.path.samestat(os.fstat(descriptor), each) for each in files):
                descriptors.append(descriptor)
    assert descriptors, "no table file is open"
    with open(os.devnull, "wb") as unreadable, ExitStack() as restore:
        for descriptor in descriptors:
            restore.callback(os.close, original := os.dup(descriptor))
            restore.callback(os.dup2, original, descriptor, inheritable=False)
            os.dup2(unreadable.fileno(), descriptor, inheritable=False)
        yield


def touch_segment(directory: Path, wal_id: str) -> Path:
    """Creates an empty file with the name of a WAL's first segment."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{1:016}-{1:020}-{wal_id}-{0:016}-{0:016}.log"
    path.touch()
    return path

"""Loads the database into the page cache after a start, as etcd does by reading all its values."""

from contextlib import suppress
from pathlib import Path
from threading import Thread


def warm_page_cache(database_dir: Path, max_bytes: int) -> Thread:
    """Starts a thread that reads up to `max_bytes` of the SST files, newest first. Sequential reads
    cost far less than the random ones that the first gets would make.
    """
    thread = Thread(target=_read_files, args=(database_dir, max_bytes), name="warm-up", daemon=True)
    thread.start()
    return thread


def _read_files(database_dir: Path, max_bytes: int) -> None:
    buffer = bytearray(1 << 20)
    with suppress(OSError):  # a Raft snapshot has replaced the database
        for path in sorted(database_dir.glob("*.sst"), reverse=True):
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while max_bytes > 0 and (size := file.readinto(buffer)):
                    max_bytes -= size

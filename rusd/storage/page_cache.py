"""Loads the database into the page cache during a start, as etcd does by reading all its values."""

import os
from contextlib import suppress
from pathlib import Path
from threading import Thread

from rusd.runtime.files import list_directory


def warm_page_cache(database_dir: Path, max_bytes: int) -> Thread:
    """Starts a thread that reads up to `max_bytes` of the SST files, newest first. Sequential reads
    cost far less than the random ones that the first gets would make.
    """
    thread = Thread(target=_read_files, args=(database_dir, max_bytes), name="warm-up", daemon=True)
    thread.start()
    return thread


def _read_files(database_dir: Path, max_bytes: int) -> None:
    # One call for each file, because every call may wait 5 ms for the interpreter lock while the
    # index is being loaded.
    # OSError: a Raft snapshot has replaced the database, or the system is not Linux.
    with suppress(OSError), Path(os.devnull).open("wb") as sink:
        for path in reversed(list_directory(database_dir, "*.sst")):
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                if max_bytes > 0:
                    max_bytes -= os.sendfile(sink.fileno(), file.fileno(), 0, max_bytes)

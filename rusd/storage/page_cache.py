"""Loads the database into the page cache during a start, as etcd does by reading all its values.

Sequential reads cost far less than the random ones that the first gets would make. They run in a
worker process, because a thread rarely gets the GIL while the index is loaded (decision 0022).
"""

import os
import sys
from contextlib import suppress
from pathlib import Path

from rusd.runtime.files import list_directory
from rusd.runtime.worker_process import WorkerProcess


def warm_page_cache(database_dir: Path, min_bytes: int, max_bytes: int) -> WorkerProcess | None:
    """Starts a worker that runs `read_files` on Linux, unless the SST files have less than
    `min_bytes`. The caller closes it. Raises OSError.
    """
    if sys.platform != "linux":
        return None
    if sum(path.stat().st_size for path in list_directory(database_dir, "*.sst")) < min_bytes:
        return None
    return WorkerProcess(__name__, str(database_dir), str(max_bytes))


def read_files(database_dir: Path, max_bytes: int) -> None:
    """Reads up to `max_bytes` of the SST files, newest first. Needs Linux. Raises OSError."""
    with Path(os.devnull).open("wb") as sink:
        for path in reversed(list_directory(database_dir, "*.sst")):
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                if max_bytes > 0:
                    max_bytes -= os.sendfile(sink.fileno(), file.fileno(), 0, max_bytes)


if __name__ == "__main__":
    read_files(Path(sys.argv[1]), int(sys.argv[2]))

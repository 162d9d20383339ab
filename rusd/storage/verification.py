"""Verifies every block of a database against the checksums that RocksDB stored with it."""

from collections.abc import Callable
from itertools import chain
from pathlib import Path

from rusd.mvcc.store.errors import CorruptBackendError
from rusd.storage.manifest import live_files
from rusd.storage.sst import open_sst


def verify_database(
    database: Path,
    pace: Callable[[], None] = lambda: None,
    on_verified: Callable[[Path], None] = lambda _: None,
) -> None:
    """Reads the MANIFEST and all table files of a database. Blocks, and changes nothing.

    Args:
        database: The directory of a database that is not being written to, such as a checkpoint.
        pace: Called after each block. It may sleep to limit the rate, or raise to cancel.
        on_verified: Called with each table file that is intact, and is not read again.

    Raises:
        CorruptBackendError: A file is corrupt, truncated or missing.
        BackendIOError: A sector is unreadable, perhaps only for now.
        OSError: Verification failed for another reason, which says nothing about the data.
    """
    for file in live_files(database, pace):
        with open_sst(database / file.name) as table:
            if table.size != file.size:
                raise CorruptBackendError(
                    f"Corruption: {table.path} has {table.size} bytes instead of {file.size}"
                )
            data_blocks = (handle for _, handle in table.data_blocks())
            for handle in chain(table.meta_blocks().values(), data_blocks):
                table.read_verified(handle)
                pace()
        on_verified(table.path)

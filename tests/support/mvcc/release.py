"""Lets a test reopen a database while it still refers to the previous keyspace."""

from rusd.mvcc.store.backend import Backend
from rusd.mvcc.store.keyspace import Keyspace


def release_backend(keyspace: Keyspace) -> None:
    """Drops a keyspace's references to its column families, which keep RocksDB locked."""
    keyspace.state.backend = Backend.__new__(Backend)

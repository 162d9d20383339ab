"""Reads the versions of keys from an idle database, such as a backup.

Unlike a `Keyspace`, it needs no index in memory, so a read costs only what its range contains.
"""

from collections.abc import Iterator
from heapq import merge
from typing import NamedTuple

from rusd.mvcc.store.backend import Backend, get, scan
from rusd.mvcc.store.encoding import REVISION_BYTES, u64_at
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.metadata import read_store_metadata
from rusd.mvcc.store.read_view import decode_kv
from rusd.mvcc.store.rows import (
    DELETED,
    KEY_META_BYTES,
    OVERWRITTEN,
    history_range,
    unescape_key,
)
from rusd.mvcc.store.tombstone_blocks import BlockHandle, decode_block, read_handles
from rusd.pb.kv_pb2 import KeyValue


class StoredVersion(NamedTuple):
    """A value that a key had from the revision `put_at` until just before `ended_at`."""

    key: bytes
    event_row: bytes
    ended_at: int
    """For a live key, the revision after the database's last one."""
    is_deleted: bool

    @property
    def put_at(self) -> int:
        return u64_at(self.event_row, 0)

    def load(self, backend: Backend) -> KeyValue:
        """Reads the key with this value. Raises `BackendError`."""
        return decode_kv(_require_event(backend, self.event_row)[REVISION_BYTES:])


def stored_versions(backend: Backend, start: bytes, end: bytes | None) -> Iterator[StoredVersion]:
    """Yields the versions in [start, end) that are not compacted, by key and then oldest first.

    Raises `BackendError`.
    """
    revision, compacted, _, _ = read_store_metadata(backend.state)
    live = _live(backend, start, end, revision)
    replaced = [_replaced(backend, section, start, end) for section in (DELETED, OVERWRITTEN)]
    # A bulk delete writes its blocks before it commits, so they may be beyond the revision.
    blocks = [
        _deleted_in_bulk(backend, block)
        for block in read_handles(backend.state)
        if compacted < block.revision <= revision and block.last_key >= start
    ]
    for each in merge(live, *replaced, *blocks):
        if end is not None and each.key >= end:
            return
        if each.key >= start and each.ended_at > compacted and each.event_row:
            yield each


def _live(
    backend: Backend, start: bytes, end: bytes | None, revision: int
) -> Iterator[StoredVersion]:
    for key, row in scan(backend.latest, start, end):
        yield StoredVersion(key, row[:REVISION_BYTES], revision + 1, is_deleted=False)


def _replaced(
    backend: Backend, section: bytes, start: bytes, end: bytes | None
) -> Iterator[StoredVersion]:
    for row, meta in scan(backend.history, *history_range(section, start, end)):
        ended_at = u64_at(row, len(row) - REVISION_BYTES)
        yield StoredVersion(unescape_key(row), meta[:REVISION_BYTES], ended_at, section == DELETED)


def _deleted_in_bulk(backend: Backend, block: BlockHandle) -> Iterator[StoredVersion]:
    # This placeholder delays reading the block until the merge has reached its first key.
    yield StoredVersion(block.first_key, b"", 0, is_deleted=True)
    keys, metas = decode_block(_require_event(backend, block.row))
    for key, at in zip(keys, range(0, len(metas), KEY_META_BYTES), strict=True):
        yield StoredVersion(key, metas[at : at + REVISION_BYTES], block.revision, is_deleted=True)


def _require_event(backend: Backend, row: bytes) -> bytes:
    value = get(backend.events, row)
    if value is None:
        raise CorruptBackendError(f"a table lacks the row {row.hex()}")
    return value

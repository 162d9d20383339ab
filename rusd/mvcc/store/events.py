"""Reads a keyspace's history for other packages, in forms that do not depend on how it is stored.

Each iterator sees the backend as of the call that returns it, and raises `BackendError`.
"""

from collections.abc import Iterator
from typing import Final

from rocksdict import Snapshot

from rusd.mvcc.store.backend import Backend, require_from_snapshot, scan
from rusd.mvcc.store.encoding import (
    DELETE_EVENT_TAG,
    REVISION_BYTES,
    REVISION_STRUCT,
    encode_field,
    event_key,
)
from rusd.mvcc.store.tombstone_blocks import BlockHandle, expand_blocks, scan_events

_PUT_EVENT_TAG: Final = 0x12
"""The first byte of a serialized PUT event: the protobuf tag of its `kv` field."""

LinkedEvent = tuple[bytes, bytes, bytes]
"""A put or delete: its packed revision, that of the version that it replaced (or `NO_REVISION`),
and the serialized `mvccpb.Event`.
"""

Record = tuple[bytes, bool, bytes]
"""A put or delete as etcd's snapshots have it: its packed revision, whether it is a tombstone, and
the serialized `mvccpb.KeyValue`. A tombstone's has only the key.
"""


def read_events(backend: Backend, first: int, last: int) -> Iterator[LinkedEvent]:
    """Iterates in order over the stored events of the revisions from `first` to `last`, inclusive.

    `last` must not exceed the current revision: a bulk delete may have staged events beyond it.
    """
    return map(_to_event, _scan_revisions(backend, first, last))


def read_records(backend: Backend, first: int, last: int) -> Iterator[Record]:
    """Like `read_events`, but yields records."""
    return map(_to_record, _scan_revisions(backend, first, last))


def read_key_bucket(backend: Backend, last: int) -> Iterator[tuple[bytes, bytes]]:
    """Like `read_records` from the first revision, but yields the items of etcd's `key` bucket."""
    return to_bucket_items(scan(backend.events, b"", REVISION_STRUCT.pack(last + 1, 0)))


def to_bucket_items(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Converts rows of the events table to the items of etcd's `key` bucket."""
    # This loop does not reuse `read_records`, for speed: a backup reads every row twice, and each
    # further layer of iterators costs 0.05 us per row.
    for revision, value in rows:
        if value[REVISION_BYTES] == _PUT_EVENT_TAG:
            yield record_key(revision, is_tombstone=False), _kv_of_put(value)
        else:
            for row in expand_blocks([(revision, value)], b""):
                yield record_key(row[0], is_tombstone=True), _to_record(row)[2]


def record_key(packed_revision: bytes, *, is_tombstone: bool) -> bytes:
    """Returns the key of a record in etcd's `key` bucket."""
    key = b"%b_\0\0\0\0%b" % (packed_revision[:8], packed_revision[8:])
    return key + b"t" if is_tombstone else key


def read_bulk_delete(events: Snapshot, blocks: list[BlockHandle]) -> Iterator[Record]:
    """Yields the tombstones in `blocks`, from a snapshot of the events table."""
    for block in blocks:
        for row in expand_blocks([(block.row, require_from_snapshot(events, block.row))], b""):
            yield _to_record(row)


def encode_tombstone(key: bytes) -> bytes:
    """Serializes a KeyValue that has only `key`."""
    return encode_field(b"\x0a", key)


def _scan_revisions(backend: Backend, first: int, last: int) -> Iterator[tuple[bytes, bytes]]:
    start = REVISION_STRUCT.pack(first, 0)
    end = REVISION_STRUCT.pack(last + 1, 0)
    return scan_events(backend.events, start, end)


def _to_event(row: tuple[bytes, bytes]) -> LinkedEvent:
    revision, value = row
    return revision, value[:REVISION_BYTES], value[REVISION_BYTES:]


def _to_record(row: tuple[bytes, bytes]) -> Record:
    revision, value = row
    if value[REVISION_BYTES] == DELETE_EVENT_TAG:
        return revision, True, encode_tombstone(event_key(value[REVISION_BYTES:]))
    return revision, False, _kv_of_put(value)


def _kv_of_put(value: bytes) -> bytes:
    """Returns the serialized KeyValue in a put's row of the events table."""
    # The KeyValue's length follows the replaced revision and a one-byte protobuf tag.
    length_end = REVISION_BYTES + 1
    while value[length_end] > 127:
        length_end += 1
    return value[length_end + 1 :]

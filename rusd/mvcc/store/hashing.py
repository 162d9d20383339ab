"""Hashes of a keyspace, used to detect corruption by comparing members.

`hash_keys` covers the keys visible at one revision. Compaction does not change those, so members
agree whenever each of them compacts. `hash_history` covers all stored events, including old
revisions. It detects more differences, but is comparable only between members with the same
compacted revision.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple
from zlib import crc32

from rusd.mvcc.store.backend import Cursor, scan_values
from rusd.mvcc.store.encoding import REVISION_BYTES, REVISION_STRUCT
from rusd.mvcc.store.historical_view import versions_at
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.rows import KEY_META_BYTES
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.runtime.steps import Steps, TimeSlice, batched

_BYTES_PER_STEP: Final = 1 << 18
"""How many bytes are hashed before yielding to the event loop: about 0.5 ms of work.

It is small because a concurrent put waits for several such steps.
"""
_ROW_COST_BYTES: Final = 500
"""A fixed number of bytes charged per row against `_BYTES_PER_STEP`, to account for the time it
takes to read the row.
"""
_ROWS_PER_CHECK = 256
"""How many rows `hash_keys` scans between two checks of its time slice."""


class HashResult(NamedTuple):
    """A keyspace hash, with the revision that it covers and the compacted revision at that time."""

    hash: int
    revision: int
    compacted_revision: int


def hash_keys(keyspace: Keyspace, revision: int) -> Steps[HashResult]:
    """Incrementally hashes all keys and values visible at `revision` (0 or less: the latest).

    The first step fixes the state that is hashed, and raises `CompactedError` or
    `FutureRevisionError`.
    """
    revision, compacted = _resolve_revision(keyspace, revision)
    backend = keyspace.backend
    # Open all cursors before the first yield. They see the backend as it is now, so later writes
    # and compactions cannot change the hash.
    events = Cursor(backend.events, None, None, is_bulk_read=True)
    if revision == keyspace.revision:
        key_count = None if keyspace.has_unwritten_changes else keyspace.key_count
        batches = batched(scan_values(backend.latest, b"", None, key_count), _ROWS_PER_CHECK)
    else:
        snapshot = backend.events.snapshot()
        batches = _row_batches(versions_at(keyspace, b"", None, revision, snapshot))
    total = revision
    time_slice = TimeSlice(keyspace.now)

    # 1. Hash the KeyValues that the scan returns in full: small ones that are still current. For
    # the others it returns only a reference, so note which rows of the events table hold them.
    wanted = _EventRows()
    for values in batches:
        for value in values:
            if len(value) > KEY_META_BYTES:
                total += _hash_of(value[:REVISION_BYTES], value[KEY_META_BYTES:])
            else:
                wanted.add(value)
        if time_slice.is_over():
            yield from time_slice.pause()

    # 2. Read the noted events in revision order, which is their order on disk. That costs a third
    # of reading them in key order, and the sum does not depend on the order.
    for row in wanted.in_order():
        total += _hash_of(row, events.require(row)[REVISION_BYTES:])
        if time_slice.is_over():
            yield from time_slice.pause()
    return HashResult(crc32(total.to_bytes(16, "big")), revision, compacted)


def _row_batches(versions: Iterator[tuple[bytes, bytes | None]]) -> Iterator[list[bytes]]:
    batch: list[bytes] = []
    for _, row in versions:
        if row is not None:
            batch.append(row)
        if row is None or len(batch) >= _ROWS_PER_CHECK:
            yield batch
            batch = []
    yield batch


def _hash_of(packed_revision: bytes, encoded_kv: bytes) -> int:
    """Returns one key's term of the hash's sum, which does not depend on the order of the keys.

    The CRCs are squared because the same difference in two values changes both CRCs by the same
    bits, and in a plain sum these changes may cancel out.
    """
    checksum = crc32(encoded_kv, crc32(packed_revision))
    return checksum * checksum


class _EventRows:
    """Collects packed revisions compactly, at 12 bytes each, and yields them in order.

    They are bucketed by all but the last byte of the main revision. Each sort thus covers only 256
    main revisions, instead of blocking the event loop with one large sort.
    """

    def __init__(self) -> None:
        self._buckets: defaultdict[bytes, bytearray] = defaultdict(bytearray)

    def add(self, value: bytes) -> None:
        """Adds the packed revision with which `value` starts."""
        self._buckets[value[:7]] += value[:REVISION_BYTES]

    def in_order(self) -> Iterator[bytes]:
        size = REVISION_BYTES
        for name in sorted(self._buckets):
            bucket = bytes(self._buckets.pop(name))
            yield from sorted([bucket[at : at + size] for at in range(0, len(bucket), size)])


def hash_history(keyspace: Keyspace, revision: int) -> Steps[HashResult]:
    """Incrementally computes the CRC-32 of all uncompacted events up to `revision`.

    A revision of 0 or less means the latest. Physical compaction must have finished before the
    first step. Raises `CompactedError` or `FutureRevisionError`.
    """
    revision, compacted = _resolve_revision(keyspace, revision)
    events = scan_events(keyspace.backend.events, b"", REVISION_STRUCT.pack(revision + 1, 0))
    checksum = crc32(compacted.to_bytes(8, "big", signed=True))
    remaining_bytes = _BYTES_PER_STEP
    time_slice = TimeSlice(keyspace.now)
    for row, value in events:
        checksum = crc32(memoryview(value)[REVISION_BYTES:], crc32(row, checksum))
        remaining_bytes -= len(value) + _ROW_COST_BYTES
        if remaining_bytes < 0 or time_slice.is_over():
            remaining_bytes = _BYTES_PER_STEP
            yield from time_slice.pause()
    return HashResult(checksum, revision, compacted)


def _resolve_revision(keyspace: Keyspace, revision: int) -> tuple[int, int]:
    """Validates a requested revision, and returns the effective and the compacted revision."""
    keyspace.check_revision(revision)
    return revision if revision > 0 else keyspace.revision, keyspace.compacted_revision

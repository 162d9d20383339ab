"""Hashes of a keyspace, used to detect corruption by comparing members.

`hash_keys` covers the keys visible at one revision. Compaction does not change those, so members
agree whenever each of them compacts. `hash_history` covers all stored events, including old
revisions. It detects more differences, but is comparable only between members with the same
compacted revision.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple
from zlib import crc32

from rocksdict import Snapshot

from rusd.mvcc.store.backend import require_from_snapshot, scan
from rusd.mvcc.store.encoding import NO_REVISION, REVISION_STRUCT
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.rows import KEY_META_BYTES
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.runtime.steps import Steps, TimeSlice

_BYTES_PER_STEP: Final = 1 << 18
"""How many bytes are hashed before yielding to the event loop: about 0.5 ms of work.

It is small because a concurrent put waits for several such steps.
"""
_ROW_COST_BYTES: Final = 500
"""A fixed number of bytes charged per row against `_BYTES_PER_STEP`, to account for the time it
takes to read the row.
"""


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
    # Stop at the keyspace's revision: a bulk delete may have staged events beyond it.
    end, now = (REVISION_STRUCT.pack(each + 1, 0) for each in (revision, keyspace.revision))
    backend = keyspace.backend
    # All three see the backend as of now, regardless of later writes and physical compaction.
    latest = scan(backend.latest, b"", None)
    later_events = scan_events(backend.events, end, now)
    events = backend.events.snapshot()
    # A sum does not depend on the order: keys that changed after the revision come last here. The
    # CRCs are squared because the same difference in two values changes both CRCs by the same bits,
    # and in a plain sum these changes may cancel out.
    total = revision
    remaining_bytes = _BYTES_PER_STEP
    time_slice = TimeSlice(keyspace.now)
    for row, encoded_kv in chain(
        _unchanged_kvs(latest, end, events), _replaced_kvs(later_events, end, events)
    ):
        if encoded_kv:
            total += crc32(encoded_kv, crc32(row)) ** 2
        remaining_bytes -= len(encoded_kv) + _ROW_COST_BYTES
        if remaining_bytes < 0 or time_slice.is_over():
            remaining_bytes = _BYTES_PER_STEP
            yield from time_slice.pause()
    return HashResult(crc32(total.to_bytes(16, "big")), revision, compacted)


HashInput = tuple[bytes, bytes | memoryview]
"""One item to add to the keyspace hash: the packed revision of a key's version, and its encoded
KeyValue.

An empty KeyValue means that the item is skipped. A memoryview avoids copying the value, which took
as long as checksumming it.
"""


def _unchanged_kvs(
    latest: Iterator[tuple[bytes, bytes]], end: bytes, events: Snapshot
) -> Iterator[HashInput]:
    """Yields the KeyValues to hash for the keys that have not changed since the hashed revision.

    `end` is the first packed revision after the hashed one. A key that has changed yields an empty
    KeyValue, so that the caller can still count the work.
    """
    for _, value in latest:
        row = value[: REVISION_STRUCT.size]
        if row >= end:
            yield row, b""
        elif len(value) > KEY_META_BYTES:
            yield row, memoryview(value)[KEY_META_BYTES:]
        else:
            yield row, memoryview(require_from_snapshot(events, row))[REVISION_STRUCT.size :]


def _replaced_kvs(
    later_events: Iterator[tuple[bytes, bytes]], end: bytes, events: Snapshot
) -> Iterator[HashInput]:
    """Yields the KeyValues to hash for the keys that were overwritten or deleted after the hashed
    revision.

    `end` is the first packed revision after the hashed one. An event that did not replace a version
    from before `end` yields an empty KeyValue, so that the caller can still count the work.
    """
    for _, value in later_events:
        row = value[: REVISION_STRUCT.size]
        is_found = NO_REVISION != row < end
        yield (
            row,
            memoryview(require_from_snapshot(events, row))[REVISION_STRUCT.size :]
            if is_found
            else b"",
        )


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
        checksum = crc32(memoryview(value)[REVISION_STRUCT.size :], crc32(row, checksum))
        remaining_bytes -= len(value) + _ROW_COST_BYTES
        if remaining_bytes < 0 or time_slice.is_over():
            remaining_bytes = _BYTES_PER_STEP
            yield from time_slice.pause()
    return HashResult(checksum, revision, compacted)


def _resolve_revision(keyspace: Keyspace, revision: int) -> tuple[int, int]:
    """Validates a requested revision, and returns the effective and the compacted revision."""
    keyspace.check_revision(revision)
    return revision if revision > 0 else keyspace.revision, keyspace.compacted_revision

"""Two hashes of a keyspace, by which members are compared.

`hash_keys` covers the keys that can be read at one revision. Compaction does not change that, so
members agree no matter when each of them compacts. `hash_history` covers all stored events, old
revisions included. It finds more differences, but can be compared only between members that have
compacted up to the same revision.
"""

from collections.abc import Generator, Iterator
from itertools import chain
from typing import Final, NamedTuple
from zlib import crc32

from rocksdict import Snapshot

from rusd.mvcc.backend import row_in, rows
from rusd.mvcc.encoding import META_SIZE, NO_REVISION, REVISION
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.ranges import check_revision
from rusd.mvcc.tombstone_blocks import events_in

_SLICE_BYTES: Final = 1 << 18
"""Bytes that are hashed between two pauses: half a millisecond. A put waits for several of them."""
_ROW_BYTES: Final = 500
"""A step to the next row takes as long as hashing so many bytes."""


class HashResult(NamedTuple):
    """A hash, the revision up to which it was taken, and the compacted revision below it."""

    hash: int
    revision: int
    compacted: int


def hash_keys(keyspace: Keyspace, revision: int) -> Generator[None, None, HashResult]:
    """Hash of a range over all keys at a revision (0 or less: the latest), as of the first step,
    which raises CompactedError and FutureRevisionError.
    """
    revision, compacted = _bounds(keyspace, revision)
    # Beyond the keyspace's revision there may be events that a large delete writes ahead.
    end, now = (REVISION.pack(each + 1, 0) for each in (revision, keyspace.revision))
    tables = keyspace.tables
    # All three show the tables as of now, whatever is written or swept before the last step.
    latest, later = rows(tables.latest, b"", None), events_in(tables.events, end, now)
    events = tables.events.snapshot()
    # A sum does not depend on the order: keys that changed after the revision come last here. The
    # CRCs are squared because the same difference in two values changes both CRCs by the same bits,
    # and in a plain sum these changes may cancel out.
    total, left = revision, _SLICE_BYTES
    for row, item in chain(_unchanged(latest, end, events), _replaced(later, end, events)):
        if item:
            total += crc32(item, crc32(row)) ** 2
        left -= len(item) + _ROW_BYTES
        if left < 0:
            left = _SLICE_BYTES
            yield
    return HashResult(crc32(total.to_bytes(16, "big")), revision, compacted)


Found = tuple[bytes, bytes | memoryview]
"""The row of an event and the item there, which is empty if it does not count. No part of a value
is copied: that took as long as its checksum."""


def _unchanged(
    latest: Iterator[tuple[bytes, bytes]], end: bytes, events: Snapshot
) -> Iterator[Found]:
    """Each live key, unless its last change is not before `end`."""
    for _, value in latest:
        row = value[: REVISION.size]
        if row >= end:
            yield row, b""
        elif len(value) > META_SIZE:
            yield row, memoryview(value)[META_SIZE:]
        else:
            yield row, memoryview(row_in(events, row))[REVISION.size :]


def _replaced(
    later: Iterator[tuple[bytes, bytes]], end: bytes, events: Snapshot
) -> Iterator[Found]:
    """For each event the one that it replaced, unless there was none, or it is before `end`."""
    for _, value in later:
        row = value[: REVISION.size]
        is_found = NO_REVISION != row < end
        yield row, memoryview(row_in(events, row))[REVISION.size :] if is_found else b""


def hash_history(keyspace: Keyspace, revision: int) -> Generator[None, None, HashResult]:
    """CRC-32 of all events up to a revision (0 or less: the latest) that no compaction has removed;
    to be started when all is swept. Raises CompactedError and FutureRevisionError.
    """
    revision, compacted = _bounds(keyspace, revision)
    events = events_in(keyspace.tables.events, b"", REVISION.pack(revision + 1, 0))
    checksum, left = crc32(compacted.to_bytes(8, "big", signed=True)), _SLICE_BYTES
    for row, value in events:
        checksum = crc32(memoryview(value)[REVISION.size :], crc32(row, checksum))
        left -= len(value) + _ROW_BYTES
        if left < 0:
            left = _SLICE_BYTES
            yield
    return HashResult(checksum, revision, compacted)


def _bounds(keyspace: Keyspace, revision: int) -> tuple[int, int]:
    """The revision that is meant, and the compacted one."""
    check_revision(keyspace, revision)
    return revision if revision > 0 else keyspace.revision, keyspace.compacted

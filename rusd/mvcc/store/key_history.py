"""Reads the revision history of a key, and diffs the keyspace between two revisions."""

from bisect import bisect_left
from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from rocksdict import Rdict, Snapshot

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import Cursor, require_from_snapshot, scan_reverse
from rusd.mvcc.store.encoding import NO_REVISION, REVISION_BYTES, REVISION_STRUCT, U64, delete_event
from rusd.mvcc.store.historical_view import PAUSED_SCAN_BYTES, versions_at
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import Reserve, decode_kv
from rusd.mvcc.store.rows import HISTORY_SECTIONS, KEY_META_BYTES, history_row
from rusd.mvcc.store.state import KeyspaceState
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.ranges import prefix_range
from rusd.runtime.steps import Steps, TimeSlice

_MAX_PAGE_BYTES: Final = 2 << 20
"""The soft size limit of one page of key history or diff results. The item that exceeds it is the
last of the page.
"""
_EVENTS_PER_YIELD: Final = 20
"""How many stored events are read before yielding to the event loop. That many take 1 to 2 ms if
they are not cached.
"""


_NOT_REPLACED: Final = 0
"""Stands in for the revision at which a key's value was overwritten or deleted, when the value is
still current.
"""


class KeyHistoryPage(NamedTuple):
    """A page of a key's serialized events, newest first. `more` is set if older events exist."""

    events: list[bytes]
    more: bool


def read_key_history(
    keyspace: Keyspace, key: bytes, before_revision: int, limit: int
) -> Steps[KeyHistoryPage]:
    """Returns up to `limit` put and delete events of `key` with revisions below `before_revision`,
    newest first. A page exceeds `limit` to finish a revision, because the next begins below it.

    The generator yields between batches of reads. Compacted revisions are omitted.
    """
    content = keyspace.state
    tables = content.backend
    current_revision = content.revision
    compacted = content.compacted_revision
    # The snapshot and the iterators below see the tables as they are now, so writes and compactions
    # between the yields do not affect the result.
    events = tables.events.snapshot()
    replaced = [
        _replaced_event_rows(tables.history, section, key, before_revision)
        for section in HISTORY_SECTIONS
    ]
    live = content.index.get(key)
    newest = [] if live is None else [(live[:REVISION_BYTES], _NOT_REPLACED)]
    deleted = yield from _range_deleted_event_rows(content, events, key)
    page: list[bytes] = []
    size = newer_revision = 0
    time_slice = TimeSlice(keyspace.now)
    for row, replaced_at in merge(newest, *replaced, deleted, reverse=True):
        main = REVISION_STRUCT.unpack(row)[0]
        # Skip versions from `before_revision` on, which the caller did not ask for.
        if main >= before_revision or replaced_at > current_revision:
            continue
        if replaced_at != _NOT_REPLACED and replaced_at <= compacted:
            break
        row_events = [(main, require_from_snapshot(events, row)[REVISION_BYTES:])]
        if (
            replaced_at != _NOT_REPLACED
            and replaced_at != newer_revision
            and replaced_at < before_revision
        ):
            row_events.insert(0, (replaced_at, delete_event(key, replaced_at)))
        for revision, event in row_events:
            if revision != newer_revision and (len(page) >= limit or size > _MAX_PAGE_BYTES):
                return KeyHistoryPage(page, more=True)
            newer_revision = revision
            page.append(event)
            size += len(event)
        if len(page) % _EVENTS_PER_YIELD == 0 or time_slice.is_over():
            yield from time_slice.pause()
    return KeyHistoryPage(page, more=False)


def _replaced_event_rows(
    history: Rdict, section: bytes, key: bytes, before_revision: int
) -> Iterator[tuple[bytes, int]]:
    """Iterates over (row key in the events table, revision at which it was replaced) for the old
    versions of `key` in a section, from the first that was replaced at or after `before_revision`
    back to the oldest.
    """
    start, bound, end = (
        history_row(section, key, each) for each in (b"", U64.pack(before_revision), b"\xff")
    )
    return map(_event_row, scan_reverse(history, start, Cursor(history, bound, end).key() or bound))


def _event_row(history_item: tuple[bytes, bytes]) -> tuple[bytes, int]:
    row, meta = history_item
    return meta[:REVISION_BYTES], REVISION_STRUCT.unpack(row[-REVISION_BYTES:])[0]


def _range_deleted_event_rows(
    state: KeyspaceState, events: Snapshot, key: bytes
) -> Steps[list[tuple[bytes, int]]]:
    """Finds the versions of `key` that large range deletes removed, which are recorded in tombstone
    blocks instead of the history table. Returns (row key in the events table, revision of the
    delete) pairs, newest first.
    """
    rows = []
    compacted = state.compacted_revision
    # Iterate over a copy, because a compaction may shorten the list while this generator is paused.
    for block in state.tombstone_blocks[::-1]:
        if block.revision > compacted and block.first_key <= key <= block.last_key:
            keys, metas = tombstone_blocks.decode_block(require_from_snapshot(events, block.row))
            index = bisect_left(keys, key)
            if keys[index : index + 1] == [key]:
                rows.append((metas[index * KEY_META_BYTES :][:REVISION_BYTES], block.revision))
            yield None
    return rows


class KeyDiff(NamedTuple):
    """A key's KeyValue at two revisions; None where the key did not exist."""

    key: bytes
    before: KeyValue | None
    after: KeyValue | None


def diff_revisions(
    keyspace: Keyspace,
    prefix: bytes,
    after_key: bytes,
    revisions: tuple[int, int],
    limit: int,
    reserve: Reserve | None = None,
) -> Steps[tuple[list[KeyDiff], bool]]:
    """Returns the keys under `prefix` whose value or lease differs between two revisions.

    The result has up to `limit` keys greater than `after_key`, and a flag that is set if there are
    more. Raises CompactedError and FutureRevisionError.
    """
    older, newer = sorted(revisions)
    keyspace.check_revision(newer)
    start, end = prefix_range(prefix)
    start = max(start, after_key and after_key + b"\0")
    if reserve is not None:
        reserve(PAUSED_SCAN_BYTES)
    events = keyspace.backend.events.snapshot()
    sides = [
        _tagged(versions_at(keyspace, start, end, revision, events), side)
        for side, revision in enumerate((older, newer))
    ]
    diffs: list[KeyDiff] = []
    size = 0
    time_slice = TimeSlice(keyspace.now)
    for key, versions in groupby(merge(*sides, key=itemgetter(0)), itemgetter(0)):
        if time_slice.is_over():
            yield from time_slice.pause()
        rows = [NO_REVISION, NO_REVISION]
        for _, row, side in versions:
            if row is not None:
                rows[side] = row[:REVISION_BYTES]
        older_row, newer_row = rows
        if older_row == newer_row:
            continue
        items = [
            None
            if each == NO_REVISION
            else decode_kv(require_from_snapshot(events, each)[REVISION_BYTES:])
            for each in (older_row, newer_row)
        ]
        if _same_value_and_lease(*items):
            continue
        if len(diffs) == limit or size > _MAX_PAGE_BYTES:
            return diffs, True
        size += sum(len(each.value) for each in items if each is not None)
        diffs.append(KeyDiff(key, *(items if revisions[0] == older else reversed(items))))
    return diffs, False


def _tagged(
    versions: Iterator[tuple[bytes, bytes | None]], side: int
) -> Iterator[tuple[bytes, bytes | None, int]]:
    for key, row in versions:
        yield key, row, side


def _same_value_and_lease(left: KeyValue | None, right: KeyValue | None) -> bool:
    if left is None or right is None:
        return left is right
    return left.value == right.value and left.lease == right.lease

"""The view of a key range at an earlier revision.

A key's version at that revision is in one of three places: in the `latest` table if the key has not
changed since, in the `history` table if it has, or in a tombstone block if a bulk delete removed
it. All three are in key order, so the view merges them as it is read. It holds no more memory than
a current view, and visits only the keys that the reader gets to.
"""

from bisect import bisect_left
from collections.abc import Iterator
from heapq import heappop, heappush, merge
from itertools import chain, islice
from operator import itemgetter
from typing import Final, TypeAlias

from rocksdict import Snapshot

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import Cursor, require_from_snapshot
from rusd.mvcc.store.encoding import (
    DELETE_EVENT_TAG,
    NO_REVISION,
    REVISION_STRUCT,
    U64,
    event_key,
)
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.range_counts import KnownCount
from rusd.mvcc.store.read_view import (
    CurrentView,
    ReadView,
    Row,
    decode_kv,
    keys_only_kv,
    load_from_snapshot,
    without_value,
)
from rusd.mvcc.store.rows import KEY_META_BYTES, history_range, pack_meta, unescape_key
from rusd.mvcc.store.tombstone_blocks import BlockHandle
from rusd.runtime.steps import Steps, TimeSlice

PAUSED_SCAN_BYTES: Final = 4 << 20
"""The memory of the open iterators of a read at an old revision. Each holds a block of several
files, which may be a large value that the scan has not reached yet.
"""

# Not Final, so that tests can lower them even in a compiled module.
_ROWS_PER_CHECK = 64
"""How many rows are passed over between two chances to yield."""
_MAX_SCANNED_VERSIONS = 6
"""After this many versions of one key, two seeks are cheaper than reading on."""

_Version: TypeAlias = tuple[bytes, bytes | None]
"""A key, and a row that starts with the packed revision of its version. None instead of a row only
says that the scan has reached that key, so that its reader can yield.
"""
_GET_KEY: Final = itemgetter(0)


class HistoricalView(ReadView):
    """A view of a range at an earlier revision. It can be read once."""

    def __init__(
        self, keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, count: int
    ) -> None:
        """Raises `CompactedError`. Later writes and compactions do not affect the view."""
        self.count = count
        self._keyspace = keyspace
        self._events = keyspace.backend.events.snapshot()
        self._versions = versions_at(keyspace, start, end, revision, self._events)

    def load(self, key: bytes, row: bytes) -> bytes:
        return load_from_snapshot(self._keyspace, self._events, key, row)

    def encoded_kvs(self) -> Iterator[bytes | None]:
        for key, row in self._versions:
            yield None if row is None else self.load(key, row)

    def keys_only_kvs(self) -> Iterator[bytes | None]:
        for key, row in self._versions:
            if row is None:
                yield None
            elif len(row) < KEY_META_BYTES:
                yield without_value(self.load(key, row))
            else:
                yield keys_only_kv(key, row)

    def row_batches(self) -> Iterator[list[Row]]:
        rows: list[Row] = []
        for key, row in self._versions:
            is_loaded = row is not None and len(row) < KEY_META_BYTES
            if row is not None:
                rows.append((key, self._with_metadata(key, row) if is_loaded else row))
            if row is None or is_loaded or len(rows) >= _ROWS_PER_CHECK:
                yield rows
                rows = []
        yield rows

    def _with_metadata(self, key: bytes, packed_revision: bytes) -> bytes:
        encoded_kv = self.load(key, packed_revision)
        kv = decode_kv(encoded_kv)
        return pack_meta(packed_revision, encoded_kv, kv.create_revision, kv.version, kv.lease)


def open_historical_view(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> Steps[ReadView]:
    """Counts the keys of [start, end) at an earlier revision, and returns their view. Any step may
    raise `CompactedError`.
    """
    if end == start + b"\0" and (meta := keyspace.state.index.get(start)) is not None:
        if meta[:8] <= U64.pack(revision):
            return CurrentView(keyspace, start, end)
        if meta[12:20] <= U64.pack(revision):
            return HistoricalView(keyspace, start, end, revision, 1)
    state = keyspace.state
    known = state.range_counts.get(revision, end)
    if known is None or state.count(min(start, known.start), max(start, known.start)) > max(
        state.count(start, end), 1
    ):
        count = yield from _count_at(keyspace, start, end, revision)
    elif known.start <= start:
        count = known.key_count - (yield from _count_at(keyspace, known.start, start, revision))
    else:
        count = known.key_count + (yield from _count_at(keyspace, start, known.start, revision))
    state.range_counts.put(revision, end, KnownCount(start, count))
    return HistoricalView(keyspace, start, end, revision, count)


def _count_at(keyspace: Keyspace, start: bytes, end: bytes | None, revision: int) -> Steps[int]:
    """Counts by the range's versions and by the later events in turns, because either may be
    millions of rows while the other is none. The versions, which etcd also visits, get three turns
    in four.
    """
    if start == end:
        return 0
    by_versions = _count_versions(keyspace, start, end, revision)
    by_events = _count_by_later_events(keyspace, start, end, revision)
    turns = [by_versions] * 3
    has_few_events = keyspace.revision - revision < keyspace.state.count(start, end)
    turns.insert(0 if has_few_events else 3, by_events)
    turn = 0
    while True:
        try:
            next(turns[turn % 4])
        except StopIteration as finished:
            count: int = finished.value
            return count
        yield None
        turn += 1


def _count_versions(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> Steps[int]:
    keyspace.check_revision(revision)
    bound = U64.pack(revision + 1)
    batches = CurrentView(keyspace, start, end).row_batches()
    replaced = _replaced_versions(
        keyspace, start, end, revision, keyspace.backend.events.snapshot()
    )
    time_slice = TimeSlice(keyspace.now)
    count = 0
    for rows in batches:
        count += len([key for key, row in rows if row < bound])
        if time_slice.is_over():
            yield from time_slice.pause()
    for number, (_, version) in enumerate(replaced):
        count += version is not None
        if (version is None or number % _ROWS_PER_CHECK == 0) and time_slice.is_over():
            yield from time_slice.pause()
    return count


def _count_by_later_events(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> Steps[int]:
    keyspace.check_revision(revision)
    count = keyspace.state.count(start, end)
    # Stop at the keyspace's revision: a bulk delete may have staged events beyond it.
    first = REVISION_STRUCT.pack(revision + 1, 0)
    last = REVISION_STRUCT.pack(keyspace.revision + 1, 0)
    time_slice = TimeSlice(keyspace.now)
    for _, value in tombstone_blocks.scan_events(keyspace.backend.events, first, last):
        is_delete = value[12] == DELETE_EVENT_TAG
        if is_delete != value.startswith(NO_REVISION):  # else no key appeared or disappeared
            key = event_key(value[12:])
            if start <= key and (end is None or key < end):
                count += 1 if is_delete else -1
        if time_slice.is_over():
            yield from time_slice.pause()
    return count


def versions_at(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, events: Snapshot
) -> Iterator[_Version]:
    """Iterates in key order over the keys of [start, end) that existed at `revision`. `events` is a
    snapshot of that table, taken now. Raises `CompactedError`.
    """
    keyspace.check_revision(revision)
    # Not a generator function: the scans must see the tables as of this call.
    latest = chain.from_iterable(CurrentView(keyspace, start, end).stored_row_batches())
    replaced = _replaced_versions(keyspace, start, end, revision, events)
    return _merge_unchanged(latest, replaced, U64.pack(revision + 1))


def _merge_unchanged(
    latest: Iterator[Row], replaced: Iterator[_Version], bound: bytes
) -> Iterator[_Version]:
    pending = next(replaced, None)
    skipped = 0
    for each in latest:
        key, row = each
        while pending is not None and pending[0] <= key:
            yield pending
            pending = next(replaced, None)
        if row < bound:
            yield each
        elif (skipped := skipped + 1) % _ROWS_PER_CHECK == 0:
            yield key, None
    if pending is not None:
        yield pending
        yield from replaced


def _replaced_versions(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, events: Snapshot
) -> Iterator[_Version]:
    """Iterates over the versions at `revision` that have since been overwritten or deleted."""
    state = keyspace.state
    bound = U64.pack(revision)
    overwritten = _history_versions(
        Cursor(state.backend.history, *history_range(start, end)), bound
    )
    first = tombstone_blocks.count_up_to(state.tombstone_blocks, revision)
    handles = [
        handle
        for handle in islice(state.tombstone_blocks, first, None)
        if handle.last_key >= start and (end is None or handle.first_key < end)
    ]
    if not handles:
        return overwritten
    deleted = [_deleted_versions(events, run, start, end, bound) for run in _disjoint_runs(handles)]
    return iter(merge(overwritten, *deleted, key=_GET_KEY))


def _history_versions(cursor: Cursor, bound: bytes) -> Iterator[_Version]:
    previous: bytes | None = None
    versions = rows = 0
    while (row := cursor.key()) is not None:
        escaped_key = row[:-8]
        versions = versions + 1 if escaped_key == previous else 1
        previous = escaped_key
        is_long = versions > _MAX_SCANNED_VERSIONS
        rows += 1
        if row[-8:] <= bound:
            if is_long:
                row = cursor.seek_back(escaped_key + bound)
            value = cursor.value()
            if bound < value[:8]:
                yield unescape_key(row), row[-8:] + value[8:]
        if rows % _ROWS_PER_CHECK == 0:
            yield unescape_key(row), None
        if is_long:
            cursor.seek(escaped_key + b"\xff")
        else:
            cursor.next()


def _disjoint_runs(handles: list[BlockHandle]) -> list[list[BlockHandle]]:
    """Groups tombstone blocks into few ascending runs, each of which is read a block at a time."""
    runs: list[list[BlockHandle]] = []
    ends: list[tuple[bytes, int]] = []  # a heap of each run's last key and position
    for handle in sorted(handles, key=lambda each: each.first_key):
        if ends and ends[0][0] < handle.first_key:
            _, position = heappop(ends)
        else:
            position = len(runs)
            runs.append([])
        runs[position].append(handle)
        heappush(ends, (handle.last_key, position))
    return runs


def _deleted_versions(
    events: Snapshot, run: list[BlockHandle], start: bytes, end: bytes | None, bound: bytes
) -> Iterator[_Version]:
    for handle in run:
        yield max(start, handle.first_key), None
        yield from _versions_in_block(require_from_snapshot(events, handle.row), start, end, bound)


def _versions_in_block(
    block: bytes, start: bytes, end: bytes | None, bound: bytes
) -> list[_Version]:
    keys, metas = tombstone_blocks.decode_block(block)
    versions: list[_Version] = []
    for number in range(
        bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end)
    ):
        meta = metas[number * KEY_META_BYTES : (number + 1) * KEY_META_BYTES]
        if meta[:8] <= bound:
            versions.append((keys[number], meta))
    return versions

"""Reads a key range as it was at an earlier revision.

The key index holds only the current version of each live key. A read at an earlier revision must
also find the versions that were overwritten or deleted since, without loading the whole range into
memory or stalling the event loop.

A key that existed at that revision is either still in the `latest` table, or its delete is in the
`history` table or in a tombstone block. All three are in key order, so the view merges them while
it is read. It looks up an overwritten version only for a key that has changed since. It holds no
more memory than a current view, and visits only the keys that the reader gets to.

A response also needs the number of keys in the whole range, even if it has a limit. `_count_at`
computes that number first, and `RangeCounts` caches it for the following pages of a list.

Example: a read at revision 4, when the store is at revision 7.

    key  history                found in                        result at revision 4
    a    put at 2               `latest`, unchanged since 4     the version of revision 2
    b    put at 3, put at 5     `history`, replaced at 5        the version of revision 3
    c    put at 4, delete at 6  `history`, deleted at 6         the version of revision 4
    d    put at 7               `latest`, but created after 4   skipped

The count is 3 by either of two methods. By keys: a and b are live and were created by revision 4,
and c was deleted later. By events: 3 keys are live now, plus 1 delete and minus 1 creation since.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterator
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
    REVISION_BYTES,
    REVISION_STRUCT,
    U64,
    event_key,
    u64_at,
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
from rusd.mvcc.store.rows import (
    CREATE_REVISION_OFFSET,
    DELETED,
    KEY_META_BYTES,
    OVERWRITTEN,
    VERSION_OFFSET,
    history_range,
    history_row,
    pack_meta,
    unescape_key,
)
from rusd.mvcc.store.tombstone_blocks import BlockHandle
from rusd.runtime.steps import Steps, TimeSlice

PAUSED_SCAN_BYTES: Final = 4 << 20
"""The memory of the open iterators of a read at an old revision. Each holds a block of several
files, which may be a large value that the scan has not reached yet.
"""

# The next two constants are not Final, so that tests can lower them even in a compiled module.
_ROWS_PER_CHECK = 64
"""How many rows a scan may skip before it gives its reader a chance to yield."""
_KEYS_PER_PART = 2000
"""How many live keys are counted at once."""

_ROWS_PER_SEEK: Final = 8
"""A scan of deletes checks this often whether it can skip the other deletes of a key."""

_Version: TypeAlias = tuple[bytes, bytes | None]
"""A key, and a row that starts with the packed revision of the key's version.

A row of None is no result. It says that the scan has reached the key, and lets the reader yield.
"""
_Gap: TypeAlias = tuple[bytes, bytes]
"""Two keys between which there are deleted keys, but none that existed at the view's revision."""
_Counting: TypeAlias = Generator[int, None, KnownCount]
"""A count in progress, which yields the cost of each step. Visiting a live key costs 1."""
_DELETED_KEY_COST: Final = 4
_EVENT_COST: Final = 12
_EVENT_BYTES_PER_COST: Final = 16 << 10
"""An event costs 1 more for each this many bytes.

Few large events fit into a step, and the seek that begins each step reads one from each of
RocksDB's level-0 files.
"""
_KEYS_TO_EVENTS_COST_RATIO: Final = 7
"""The count by keys may do this much work for each unit of work of the count by events.

The count by events is only a shortcut, so it adds about a seventh where it does not finish first.
"""
_FIRST_EVENTS_COST: Final = 4 * _EVENT_COST
"""The budget for the first step of the count by events, which runs before any key is visited.

If only a few writes have followed the revision, this step finishes the count.
"""

_GET_KEY: Final = itemgetter(0)


class HistoricalView(ReadView):
    """A view of a range at an earlier revision. It can be read once."""

    def __init__(
        self,
        keyspace: Keyspace,
        end: bytes | None,
        revision: int,
        known: KnownCount,
        gaps: list[_Gap],
    ) -> None:
        """Raises `CompactedError`. Later writes and compactions do not affect the view."""
        self.count = known.key_count
        self._keyspace = keyspace
        self._events = keyspace.backend.events.snapshot()
        self._versions = _versions(
            keyspace, known.first_key, end, revision, self._events, known.key_count, gaps
        )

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
        created = meta[CREATE_REVISION_OFFSET:VERSION_OFFSET]
        if created <= U64.pack(revision) and revision >= keyspace.state.imported_revision:
            return HistoricalView(keyspace, end, revision, KnownCount(start, 1, start), [])
    state = keyspace.state
    gaps: list[_Gap] = []
    known = state.range_counts.get(revision, end)
    if known is None or state.count(min(start, known.start), max(start, known.start)) > max(
        state.count(start, end), 1
    ):
        known = yield from _count_at(keyspace, start, end, revision, gaps)
    elif known.start <= start:
        skipped = yield from _count_at(keyspace, known.start, start, revision, [])
        known = KnownCount(start, known.key_count - skipped.key_count, max(start, known.first_key))
    else:
        added = yield from _count_at(keyspace, start, known.start, revision, gaps)
        known = KnownCount(start, known.key_count + added.key_count, added.first_key)
    state.range_counts.put(revision, end, known)
    return HistoricalView(keyspace, end, revision, known, gaps)


def _count_at(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, gaps: list[_Gap]
) -> Steps[KnownCount]:
    """Counts the keys that [start, end) had at `revision`.

    There are two methods: visit the range's keys, or undo the events since `revision`. Either may
    have to read millions of rows while the other reads none. So they take turns, and the first to
    finish gives the result. The method by keys, which etcd also visits, gets seven eighths of the
    time.

    The gaps that the count finds are appended to `gaps`, so that the view need not scan them again.
    """
    if start == end:
        return KnownCount(start, 0, start)
    if revision < keyspace.state.imported_revision:
        by_keys = _count_by_versions(keyspace, start, end, revision)
    else:
        by_keys = _count_by_keys(keyspace, start, end, revision, gaps)
    by_events = _count_by_later_events(keyspace, start, end, revision)
    time_slice = TimeSlice(keyspace.now)
    # The two counting methods take turns, and each step yields its cost. `keys_lead` is how far
    # `by_keys` is ahead of its share of the work; it runs only while that is negative. The initial
    # lead gives `by_events` a head start.
    keys_lead = _KEYS_TO_EVENTS_COST_RATIO * _FIRST_EVENTS_COST
    while True:
        try:
            if keys_lead < 0:
                keys_lead += next(by_keys)
            else:
                keys_lead -= _KEYS_TO_EVENTS_COST_RATIO * next(by_events)
        except StopIteration as finished:
            known: KnownCount = finished.value
            return known
        if time_slice.is_over():
            yield from time_slice.pause()


def _count_by_keys(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, gaps: list[_Gap]
) -> _Counting:
    """Counts the keys created up to `revision` that are still live or were deleted later.

    The range is counted in parts. Writes between two parts do no harm, because they cannot change
    which keys existed at `revision`.
    """
    bound = U64.pack(revision + 1)
    count = 0
    part_start = start
    first_key: bytes | None = None
    while True:
        keyspace.check_revision(revision)
        state = keyspace.state
        position = state.keys.bisect_left(part_start)
        live = state.keys[position : position + min(state.count(part_start, end), _KEYS_PER_PART)]
        part_end = end if len(live) < _KEYS_PER_PART else live[-1] + b"\0"
        for meta in state.index.metas(live):
            count += u64_at(meta, CREATE_REVISION_OFFSET) <= revision
        if first_key is None and live:
            first_key = live[0]
        events = state.backend.events.snapshot()
        passed: bytes | None = None
        for key, row in _deleted_keys(keyspace, part_start, part_end, bound, events, []):
            if row is not None:
                count += 1
                first_key = key if first_key is None or key < first_key else first_key
                passed = None
                continue
            # A `row` of None only reports how far the scan has come. If no key between two such
            # reports is live or existed at `revision`, add that key range to `gaps`, or extend the
            # previous one. The read that follows the count can then skip the range.
            if passed is not None and bisect_right(live, passed) >= bisect_right(live, key):
                gaps.append((gaps.pop()[0] if gaps and gaps[-1][1] is passed else passed, key))
            passed = key
            yield _ROWS_PER_CHECK * _DELETED_KEY_COST
        if part_end is None or part_end == end:
            return KnownCount(start, count, first_key or start)
        part_start = part_end
        yield len(live)


def _count_by_versions(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> _Counting:
    """Counts the keys by reading their versions, for a revision that was imported from a snapshot.

    Imported history may lack records, so a create revision does not prove when a key first existed.
    """
    count = 0
    for _, row in versions_at(keyspace, start, end, revision, keyspace.backend.events.snapshot()):
        count += row is not None
        yield _DELETED_KEY_COST * (_ROWS_PER_CHECK if row is None else 1)
    return KnownCount(start, count, start)


def _count_by_later_events(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> _Counting:
    """Starts from the current number of keys, and undoes the creations and deletes since.

    No RocksDB iterator stays open between two steps: an iterator holds a block of each level-0
    file, which can add up to a hundred large values.
    """
    count = keyspace.state.count(start, end)
    first_key = next(iter(keyspace.live_keys(start, end)), None)
    # Stop at the current revision. A large delete that is still in progress writes its events ahead
    # of time, at the next revision, and those must not be counted.
    position = REVISION_STRUCT.pack(revision + 1, 0)
    last = REVISION_STRUCT.pack(keyspace.revision + 1, 0)
    max_cost = _FIRST_EVENTS_COST
    while True:
        keyspace.check_revision(revision)
        changes, position, cost = _creations_and_deletes(keyspace, position, last, max_cost)
        for key, is_delete in changes:
            if start <= key and (end is None or key < end):
                count += 1 if is_delete else -1
                first_key = key if first_key is None or key < first_key else first_key
        if position == last:
            return KnownCount(start, count, first_key or start)
        # Give each step a larger budget than the last, because every step pays for a new seek.
        max_cost += cost
        yield cost


def _creations_and_deletes(
    keyspace: Keyspace, first: bytes, last: bytes, max_cost: int
) -> tuple[list[tuple[bytes, bool]], bytes, int]:
    """Reads the events in [first, last) until they exceed `max_cost` or a time slice. Returns each
    key that appeared or disappeared with whether it was deleted, the next row, and the cost.
    """
    changes: list[tuple[bytes, bool]] = []
    cost = 0
    time_slice = TimeSlice(keyspace.now)
    for row, value in tombstone_blocks.scan_events(keyspace.backend.events, first, last):
        if not cost:
            # Start the time slice after the seek. Otherwise a slow seek would use up the slice, and
            # every step would read only one event.
            time_slice.restart()
        is_delete = value[REVISION_BYTES] == DELETE_EVENT_TAG
        if is_delete != value.startswith(NO_REVISION):
            changes.append((event_key(value[REVISION_BYTES:]), is_delete))
        cost += _EVENT_COST + len(value) // _EVENT_BYTES_PER_COST
        if cost > max_cost or time_slice.is_over():
            return changes, row + b"\0", cost
    return changes, last, cost


def versions_at(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, events: Snapshot
) -> Iterator[_Version]:
    """Iterates in key order over the keys of [start, end) that existed at `revision`. `events` is a
    snapshot of that table, taken now. Raises `CompactedError`.
    """
    return _versions(keyspace, start, end, revision, events, -1, [])


def _versions(
    keyspace: Keyspace,
    start: bytes,
    end: bytes | None,
    revision: int,
    events: Snapshot,
    count: int,
    gaps: list[_Gap],
) -> Iterator[_Version]:
    keyspace.check_revision(revision)
    bound = U64.pack(revision + 1)
    # Open the scans here, not lazily in a generator: they must see the tables as of this call.
    latest = chain.from_iterable(CurrentView(keyspace, start, end).stored_row_batches())
    deleted = _deleted_keys(keyspace, start, end, bound, events, gaps)
    overwritten = Cursor(keyspace.backend.history, *history_range(OVERWRITTEN, start, end))
    created_bound = _created_bound(keyspace, bound)
    return _merge_versions(latest, deleted, overwritten, bound, created_bound, count)


def _created_bound(keyspace: Keyspace, bound: bytes) -> bytes:
    """Returns the lowest create revision that proves a key overwrote no version before `bound`.

    That is normally `bound` itself. But an imported key may have overwritten a version that is
    older than its create revision, if the snapshot lacked the tombstone between the two.
    """
    return max(bound, U64.pack(keyspace.state.imported_revision + 1))


def _merge_versions(
    latest: Iterator[Row],
    deleted: Iterator[_Version],
    overwritten: Cursor,
    bound: bytes,
    created_bound: bytes,
    count: int,
) -> Iterator[_Version]:
    """Iterates over the versions before the revision `bound`, until there have been `count`."""
    live = next(latest, None)
    gone = next(deleted, None)
    skipped = 0
    found_key = b""
    while count:
        row: bytes | None
        if gone is not None and (live is None or gone[0] <= live[0]):
            key, row = gone
            gone = next(deleted, None)
        elif live is not None:
            key, row = live
            live = next(latest, None)
            if row >= bound and row[CREATE_REVISION_OFFSET:VERSION_OFFSET] >= created_bound:
                if (skipped := skipped + 1) % _ROWS_PER_CHECK:
                    continue
                row = None
        else:
            return
        if row is not None and row >= bound:
            row = None if key == found_key else _overwritten_version(overwritten, key, bound)
        if row is not None:
            found_key = key
            count -= 1
        yield key, row


def _overwritten_version(overwritten: Cursor, key: bytes, bound: bytes) -> bytes | None:
    """Returns the metadata that the first put of `key` at or after `bound` has replaced. There is
    none if the version was missing from a restored snapshot, and then etcd omits the key too.
    """
    target = history_row(OVERWRITTEN, key, bound)
    row = overwritten.advance(target)
    if row is None or not row.startswith(target[: -U64.size]):
        return None
    meta = overwritten.value()
    if meta >= bound:
        return None
    overwritten.next()
    return meta


def _deleted_keys(
    keyspace: Keyspace,
    start: bytes,
    end: bytes | None,
    bound: bytes,
    events: Snapshot,
    gaps: list[_Gap],
) -> Iterator[_Version]:
    """Iterates over the keys that were created before the revision `bound` and deleted at or after
    it, each with its last version.
    """
    state = keyspace.state
    cursor = Cursor(state.backend.history, *history_range(DELETED, start, end))
    created_bound = _created_bound(keyspace, bound)
    singly = _deleted_singly(cursor, bound, created_bound, events, gaps)
    first = tombstone_blocks.count_up_to(state.tombstone_blocks, u64_at(bound, 0) - 1)
    handles = [
        handle
        for handle in islice(state.tombstone_blocks, first, None)
        if handle.last_key >= start and (end is None or handle.first_key < end)
    ]
    if not handles:
        return singly
    in_bulk = [
        _deleted_in_bulk(events, run, start, end, created_bound) for run in _disjoint_runs(handles)
    ]
    return iter(merge(singly, *in_bulk, key=_GET_KEY))


def _deleted_singly(
    cursor: Cursor, bound: bytes, created_bound: bytes, events: Snapshot, gaps: list[_Gap]
) -> Iterator[_Version]:
    previous = b""
    rows = 0
    revision = u64_at(bound, 0) - 1
    created = u64_at(created_bound, 0) - 1
    while (row := cursor.key()) is not None:
        rows += 1
        is_later = u64_at(row, len(row) - REVISION_BYTES) > revision
        is_created_later = False
        if is_later:
            meta = cursor.value()
            is_created_later = _is_created_after(meta, created, events)
            if not is_created_later:
                yield unescape_key(row), meta
        if rows % _ROWS_PER_CHECK == 0:
            key = unescape_key(row)
            yield key, None
            if (before := bisect_left(gaps, key, key=_GET_KEY)) and key < gaps[before - 1][1]:
                cursor.seek(history_row(DELETED, gaps[before - 1][1], b""))
                continue
        if rows % _ROWS_PER_SEEK == 0:
            escaped_key = row[:-REVISION_BYTES]
            if escaped_key == previous:
                # This key has many deletes, and only its first one at or after `bound` matters.
                # Seek to that delete, or past the key if the scan has reached it already.
                cursor.seek(escaped_key + (b"\xff" if is_later else bound))
                continue
            previous = escaped_key
        cursor.next()
        # Keys that were both created and deleted after the requested revision are irrelevant, and
        # often adjacent. The row's value is enough to recognize one, so skip them without reading
        # their row keys, which saves a third of the time.
        while is_created_later and (rows + 1) % _ROWS_PER_SEEK and (rows + 1) % _ROWS_PER_CHECK:
            following = cursor.value_or_none()
            if following is None or not _is_created_after(following, created, events):
                break
            rows += 1
            cursor.next()


def _is_created_after(meta: bytes, revision: int, events: Snapshot) -> bool:
    if len(meta) == KEY_META_BYTES:
        return u64_at(meta, CREATE_REVISION_OFFSET) > revision
    if u64_at(meta, 0) <= revision:
        return False
    kv = decode_kv(require_from_snapshot(events, meta)[REVISION_BYTES:])
    return kv.create_revision > revision


def _disjoint_runs(handles: list[BlockHandle]) -> list[list[BlockHandle]]:
    """Groups tombstone blocks into few ascending runs, each of which is read a block at a time."""
    runs: list[list[BlockHandle]] = []
    # A heap of each run's last key and its index in `runs`. A block joins the run that ends
    # earliest if it starts after that run's end, and otherwise begins a new run.
    ends: list[tuple[bytes, int]] = []
    for handle in sorted(handles, key=lambda each: each.first_key):
        if ends and ends[0][0] < handle.first_key:
            _, position = heappop(ends)
        else:
            position = len(runs)
            runs.append([])
        runs[position].append(handle)
        heappush(ends, (handle.last_key, position))
    return runs


def _deleted_in_bulk(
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
        if meta[CREATE_REVISION_OFFSET:VERSION_OFFSET] < bound:
            versions.append((keys[number], meta))
    return versions

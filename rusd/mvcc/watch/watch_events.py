"""Filters and encodes batches of transactions into the events that each watcher receives.

Recent batches are cached in memory up to a limit. Older ones are read from the events table.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple, TypeGuard

from rusd.mvcc.store.disk_reader import MAX_FETCHED_BYTES, MAX_FETCHED_ROWS
from rusd.mvcc.store.encoding import (
    DELETE_EVENT_TAG,
    NO_REVISION,
    REVISION_BYTES,
    REVISION_STRUCT,
    U64,
    event_key,
    varint,
    varint_at,
)
from rusd.mvcc.store.keyspace import Keyspace, TxnChanges, newest_revision, oldest_revision
from rusd.mvcc.store.state import KeyChange
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.runtime.steps import Steps, TimeSlice

_HISTORY_BATCH_BYTES: Final = 1 << 20
"""The size at which a batch of past events, kept for unsynced watchers to catch up from, is full.

A transaction is never split, so a batch may exceed it.
"""
_MAX_LOADED_BATCHES: Final = 16
CHANGE_OVERHEAD_BYTES: Final = 200
"""The estimated Python object overhead per buffered event, which is added to the event's size for
memory limits.

Each cached list of encoded chunks is charged the same amount.
"""
_CHANGES_PER_STEP: Final = 256
"""How many events are processed before yielding to the event loop: 0.5 ms of work if each needs its
`prev_kv`.
"""


class WatchFilter(NamedTuple):
    """The key range and event types that a watcher wants, and whether it wants `prev_kv`."""

    start: bytes
    end: bytes | None
    """The exclusive end of the watched key range, or None to watch all keys from `start` on."""
    puts: bool = True
    deletes: bool = True
    prev_kv: bool = False
    """Whether each event comes with the KeyValue that it replaced."""


class EventChunk(NamedTuple):
    """The encoded events for one WatchResponse. A chunk never splits a transaction."""

    revision: int
    """The revision up to which a watcher has received all its events, once it has received this
    chunk.
    """
    events: bytes
    """The events, serialized as the repeated `events` field of a WatchResponse."""
    event_count: int


class EventsTooLargeError(Exception):
    """With their previous values, a batch's events are too large to encode at once."""

    def __init__(self, chunks: list[EventChunk]) -> None:
        super().__init__()
        self.chunks = chunks
        """The first chunks. There are none if one revision alone exceeds the member's limit."""


InMemoryTxn = tuple[int, list[KeyChange]]
"""A transaction's revision and the list of its puts and deletes, held in memory for delivery to
watchers.
"""


def all_in_memory(transactions: list[TxnChanges]) -> TypeGuard[list[InMemoryTxn]]:
    """Returns whether the changes of all transactions are in memory."""
    for _, changes in transactions:  # noqa: SIM110 - all() takes 0.5 us more for each put
        if type(changes) is not list:
            return False
    return True


def load_transactions(transactions: list[TxnChanges]) -> Steps[list[InMemoryTxn]]:
    """Incrementally loads the changes of very large transactions into memory."""
    found: list[InMemoryTxn] = []
    for revision, changes in transactions:
        loaded: list[KeyChange] = []
        for change in changes:
            loaded.append(change)
            if not len(loaded) % _CHANGES_PER_STEP:
                yield None
        found.append((revision, loaded))
    return found


class EventBatch:
    """The transactions of the consecutive revisions from `first_revision` to `last_revision`."""

    __slots__ = (
        "_cache_budget_bytes",
        "_chunk_cache",
        "_key_index",
        "_keyspace",
        "_single_event",
        "_single_event_with_prev_kv",
        "change_count",
        "first_revision",
        "last_revision",
        "size_bytes",
        "transactions",
    )

    def __init__(
        self, keyspace: Keyspace, first: int, last: int, transactions: list[InMemoryTxn]
    ) -> None:
        self.first_revision = first
        self.last_revision = last
        self.transactions = transactions
        size = number = 0
        for _, changes in transactions:
            number += len(changes)
            for key, event, _ in changes:
                size += len(key) + len(event)
        self.change_count = number
        self.size_bytes = self._cache_budget_bytes = size + number * CHANGE_OVERHEAD_BYTES
        """The approximate memory that the batch's events use.

        Encoded responses cached for watchers may use as much again (`_cache_budget_bytes`) and no
        more, because clients may watch any number of ranges.
        """
        self._keyspace = keyspace
        self._chunk_cache: dict[tuple[WatchFilter, int], list[EventChunk]] = {}
        self._key_index: _ChangesByKey | None = None
        self._single_event: list[EventChunk] | None = None
        self._single_event_with_prev_kv: list[EventChunk] | None = None

    def index_by_key(self) -> Steps[None]:
        """Builds the index of the batch's changes by key, unless it exists already."""
        if self._key_index is None:
            self._key_index = yield from _index_by_key(self.transactions)

    def count_changes(self, event_filter: WatchFilter) -> int:
        """Returns the number of changes in the filter's range. Until the batch is indexed, all its
        changes count.
        """
        if self._key_index is None:
            return self.change_count
        first, last = self._key_index.bounds(event_filter.start, event_filter.end)
        return last - first

    def chunks_incrementally(
        self, event_filter: WatchFilter, since: int = 0
    ) -> Steps[list[EventChunk]]:
        """Returns the encoded events that match `event_filter` from revision `since` on, in
        chunks of one WatchResponse each. Watchers with equal filters share the result.

        A batch may have a million events. Raises `EventsTooLargeError`.
        """
        if since > self.last_revision:
            return []
        cache_key = event_filter, max(since, self.first_revision)
        chunks = self._chunk_cache.get(cache_key)
        if chunks is None:
            chunks = yield from self._build_chunks(event_filter, since)
            size = CHANGE_OVERHEAD_BYTES + sum(len(chunk.events) for chunk in chunks)
            # Count the filter's key range too: as part of `cache_key`, it stays in memory even
            # after its watcher is gone.
            size += len(event_filter.start) + len(event_filter.end or b"")
            if size <= self._cache_budget_bytes:
                self._chunk_cache[cache_key] = chunks
                self._cache_budget_bytes -= size
        return chunks

    def single_event_chunks(self, event_filter: WatchFilter) -> list[EventChunk]:
        """Returns the encoded event of a batch that has only one, or an empty list if
        `event_filter` excludes it.

        The encoding is cached and shared by all matching filters.
        """
        start, end, puts, deletes, prev_kv = event_filter
        revision, ((key, event, replaced),) = self.transactions[0]
        if (
            key < start
            or (end is not None and key >= end)
            or not (deletes if event[0] == DELETE_EVENT_TAG else puts)
        ):
            return []
        if prev_kv and replaced != NO_REVISION:
            if self._single_event_with_prev_kv is None:
                event = _with_prev_kv(self._keyspace, event, replaced, revision)
                self._single_event_with_prev_kv = [
                    EventChunk(self.last_revision, _encode_event_field(event), 1)
                ]
            return self._single_event_with_prev_kv
        if self._single_event is None:
            self._single_event = [EventChunk(self.last_revision, _encode_event_field(event), 1)]
        return self._single_event

    def _build_chunks(self, event_filter: WatchFilter, since: int) -> Steps[list[EventChunk]]:
        start, end, puts, deletes, prev_kv = event_filter
        yield from self.index_by_key()
        assert self._key_index is not None
        found = self._key_index.in_range(start, end)
        limits = self._keyspace.limits
        chunks: list[EventChunk] = []
        parts: list[bytes] = []
        size = last_revision = prev_kv_bytes = fetched_end = 0
        for number, (revision, (_, event, replaced)) in enumerate(found):
            if not number % _CHANGES_PER_STEP:
                yield None
            if size > limits.max_chunk_bytes and revision != last_revision:
                chunks.append(EventChunk(last_revision, b"".join(parts), len(parts) // 3))
                parts = []
                size = 0
            last_revision = revision
            if revision < since or not (deletes if event[0] == DELETE_EVENT_TAG else puts):
                continue
            if prev_kv and replaced != NO_REVISION:
                max_bytes = self._keyspace.responses.max_txn_bytes
                if prev_kv_bytes > (
                    min(limits.max_prev_kv_bytes, max_bytes) if chunks else max_bytes
                ):
                    raise EventsTooLargeError(chunks)
                if number >= fetched_end and self._keyspace.disk.is_slow:
                    # Choose how many previous values to prefetch. Their sizes are unknown until
                    # they are read, so estimate them from this event and the earlier ones.
                    mean_bytes = max(len(event), prev_kv_bytes // (number + 1))
                    count = min(MAX_FETCHED_BYTES // mean_bytes + 1, MAX_FETCHED_ROWS)
                    fetched_end = number + count
                    rows = [change[2] for _, change in found[number:fetched_end]]
                    yield from self._keyspace.disk.fetch(self._keyspace.backend.events, rows)
                event = _with_prev_kv(self._keyspace, event, replaced, revision)
                prev_kv_bytes += len(event)
            parts += (b"\x5a", varint(len(event)), event)
            size += len(event)
        if parts:
            chunks.append(EventChunk(self.last_revision, b"".join(parts), len(parts) // 3))
        return chunks


def _encode_event_field(event: bytes) -> bytes:
    return b"\x5a" + varint(len(event)) + event


class _ChangesByKey(NamedTuple):
    """A batch's changes indexed by key, to find those in a range without scanning all."""

    changes: list[tuple[int, KeyChange]]
    """The changes in their original order, each with its revision."""
    positions: list[int]
    """For each of `keys`, the position of its change in `changes`."""
    keys: list[bytes]

    def bounds(self, start: bytes, end: bytes | None) -> tuple[int, int]:
        """Returns the bounds of the slice of `keys` that lies in [start, end)."""
        first = bisect_left(self.keys, start)
        return first, len(self.keys) if end is None else bisect_left(self.keys, end, first)

    def in_range(self, start: bytes, end: bytes | None) -> list[tuple[int, KeyChange]]:
        """Returns the changes in [start, end) in their original order, each with its revision."""
        first, last = self.bounds(start, end)
        return [self.changes[position] for position in sorted(self.positions[first:last])]


def _index_by_key(transactions: list[InMemoryTxn]) -> Steps[_ChangesByKey]:
    found: list[tuple[int, KeyChange]] = []
    for revision, changes in transactions:
        for first in range(0, len(changes), _CHANGES_PER_STEP):
            if first:
                yield None
            found += [(revision, change) for change in changes[first : first + _CHANGES_PER_STEP]]
    yield None
    keys = [key for _, (key, _, _) in found]
    positions = sorted(range(len(keys)), key=keys.__getitem__)
    yield None
    return _ChangesByKey(found, positions, [keys[position] for position in positions])


class EventHistory:
    """Supplies past batches of events to unsynced watchers, from a cache or from the backend."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._limits = keyspace.limits
        self._newest_txns: list[InMemoryTxn] = []
        self._newest_bytes = 0
        self._newest_batch: EventBatch | None = None
        """`_newest_txns`, the transactions that do not fill a batch yet, wrapped as an
        `EventBatch`. None until a watcher needs it.
        """
        self._recent_batches: deque[EventBatch] = deque()
        self._recent_bytes = 0
        self._loaded_batches: deque[EventBatch] = deque()
        """Batches read from the backend, most recently used first."""
        self._next_revision = 0
        """The revision after the last batch that was added."""

    def drop_loaded_batches(self) -> None:
        """Drops the batches read from the backend. Call it when no watcher is unsynced."""
        self._loaded_batches.clear()

    def clear(self) -> None:
        """Drops all cached events. Call it when the next events to be added will not directly
        follow the cached ones.
        """
        self._newest_txns = []
        self._newest_bytes = 0
        self._newest_batch = None
        self._recent_batches.clear()
        self._recent_bytes = 0
        self._loaded_batches.clear()

    def add(self, batch: EventBatch) -> None:
        """Caches the transactions of a newly applied batch."""
        if batch.first_revision != self._next_revision:
            # The cached revisions must be consecutive, but `batch` does not follow them, as after a
            # period without watchers, in which nothing is added. So drop the cached events.
            # Removing the last watcher also clears the cache, but that is not enough: a large
            # transaction that was still being loaded for a broadcast at that moment is added
            # afterwards.
            self.clear()
        self._next_revision = batch.last_revision + 1
        # A batch that would fill the whole cache is read from the backend on demand instead. Clear
        # the cache too, because the cached revisions must be consecutive.
        if batch.size_bytes >= self._limits.max_recent_events_bytes:
            self.clear()
            return
        if batch.size_bytes >= _HISTORY_BATCH_BYTES:
            if self._newest_txns:
                self._append_recent(self._make_batch(self._newest_txns))
            self._append_recent(batch)
            return
        self._newest_txns += batch.transactions
        self._newest_bytes += batch.size_bytes
        self._newest_batch = None
        if (
            len(self._newest_txns) >= self._limits.history_batch_revisions
            or self._newest_bytes >= _HISTORY_BATCH_BYTES
        ):
            self._append_recent(self._make_batch(self._newest_txns))

    def _append_recent(self, batch: EventBatch) -> None:
        """Adds a full batch to the cache of recent events, evicting the oldest batches to stay
        within `max_recent_events_bytes`.

        Also empties `_newest_txns`, in which the next batch accumulates.
        """
        self._newest_txns = []
        self._newest_bytes = 0
        self._newest_batch = None
        while (
            self._recent_batches
            and self._recent_bytes + batch.size_bytes > self._limits.max_recent_events_bytes
        ):
            self._recent_bytes -= self._recent_batches.popleft().size_bytes
        self._recent_batches.append(batch)
        self._recent_bytes += batch.size_bytes

    def has_events_from(self, revision: int) -> bool:
        """Returns whether all events from `revision` on are still cached or stored.

        That can be true of a compacted revision, because physical compaction follows later.
        """
        state = self._keyspace.state
        if revision <= state.imported_revision:
            return False
        if revision >= state.oldest_complete_revision:
            return True
        return self._is_cached(revision)

    def _is_cached(self, revision: int) -> bool:
        # The cache may end before the current revision: nothing is added while there is no watcher.
        if revision >= self._next_revision:
            return False
        if self._recent_batches:
            return self._recent_batches[0].first_revision <= revision
        return bool(self._newest_txns) and oldest_revision(self._newest_txns) <= revision

    def batch_at(self, revision: int, last: int) -> Steps[EventBatch]:
        """Returns the batch of events that contains `revision`, from the cache or else from the
        backend.

        A read from the backend yields to the event loop, and goes no further than the revision
        `last`.
        """
        if self._is_cached(revision):
            if self._newest_txns and oldest_revision(self._newest_txns) <= revision:
                if self._newest_batch is None:
                    self._newest_batch = self._make_batch(self._newest_txns[:])
                return self._newest_batch
            position = bisect_right(
                self._recent_batches, revision, key=lambda batch: batch.first_revision
            )
            return self._recent_batches[position - 1]
        for loaded in self._loaded_batches:
            if loaded.first_revision <= revision <= loaded.last_revision:
                self._loaded_batches.remove(loaded)
                break
        else:
            loaded = yield from self._load_batch(revision, last)
        self._loaded_batches.appendleft(loaded)
        # Limit the loaded batches by bytes as well as by number: a batch never splits a
        # transaction, so it can be of any size.
        older_bytes = sum([each.size_bytes for each in self._loaded_batches]) - loaded.size_bytes
        while (
            len(self._loaded_batches) > _MAX_LOADED_BATCHES
            or older_bytes > self._limits.max_recent_events_bytes
        ):
            older_bytes -= self._loaded_batches.pop().size_bytes
        return loaded

    def _make_batch(self, transactions: list[InMemoryTxn]) -> EventBatch:
        first = oldest_revision(transactions)
        last = newest_revision(transactions)
        return EventBatch(self._keyspace, first, last, transactions)

    def _load_batch(self, first: int, last: int) -> Steps[EventBatch]:
        revisions = self._limits.loaded_batch_revisions
        last = min(first - first % revisions + revisions - 1, last)
        transactions: list[InMemoryTxn] = []
        size = 0
        time_slice = TimeSlice(self._keyspace.now)
        bounds = REVISION_STRUCT.pack(first, 0), REVISION_STRUCT.pack(last + 1, 0)
        for number, (row, value) in enumerate(
            scan_events(self._keyspace.backend.events, *bounds), 1
        ):
            revision = REVISION_STRUCT.unpack(row)[0]
            if not transactions or revision != newest_revision(transactions):
                if size > _HISTORY_BATCH_BYTES:
                    last = newest_revision(transactions)
                    break
                transactions.append((revision, []))
            event = value[REVISION_BYTES:]
            _, changes = transactions[-1]
            key = event_key(event)
            changes.append((key, event, value[:REVISION_BYTES]))
            size += len(key) + len(event) + CHANGE_OVERHEAD_BYTES
            if not number % _CHANGES_PER_STEP or time_slice.is_over():
                yield from time_slice.pause()
        return EventBatch(self._keyspace, first, last, transactions)


def _with_prev_kv(keyspace: Keyspace, event: bytes, replaced: bytes, revision: int) -> bytes:
    """Adds `prev_kv` to an event: the key's KeyValue before the transaction at `revision`.

    Returns the event unchanged if there was none or it has been compacted.
    """
    own_revision = U64.pack(revision)
    while replaced != NO_REVISION:
        row = keyspace.disk.get(keyspace.backend.events, replaced)
        if row is None:
            return event
        if replaced[:8] != own_revision:
            return event + b"\x1a" + row[REVISION_BYTES + 1 :]
        # The replaced version is from this same transaction, as when nested transactions put a key
        # and delete it again. Follow the chain back to the version before the transaction.
        replaced = row[:REVISION_BYTES]
    return event


def split_into_fragments(events: bytes, max_bytes: int) -> Iterator[bytes]:
    """Splits encoded events at event boundaries, into fragments of at most `max_bytes` if
    possible.
    """
    cuts = [0]
    position = 0
    start = 0
    while position < len(events):
        begin = position
        length, position = varint_at(events, position + 1)
        position += length
        if position - start > max_bytes and begin > start:
            cuts.append(begin)
            start = begin
    for begin, end in pairwise([*cuts, len(events)]):
        yield events[begin:end]

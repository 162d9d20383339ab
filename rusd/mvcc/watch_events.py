"""Filters and encodes batches of transactions into the events that each watcher receives.

Recent batches are cached in memory up to a limit. Older ones are read from the events table.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Generator, Iterator
from itertools import pairwise
from typing import Final, NamedTuple, TypeGuard

from rusd.mvcc.backend import get
from rusd.mvcc.encoding import DELETED, NO_REVISION, REVISION, U64, event_key, varint
from rusd.mvcc.keyspace import Keyspace, Transaction
from rusd.mvcc.ranges import run
from rusd.mvcc.state import Change
from rusd.mvcc.tombstone_blocks import events_in

_PIECE_BYTES: Final = 512 << 10
"""A chunk ends with the transaction that takes it over this size."""
_RECENT_BYTES: Final = 16 << 20
_CHUNK: Final = 512
"""Maximum number of revisions in a history batch."""
_CHUNK_BYTES: Final = 1 << 20
"""A history batch ends with the transaction that takes it over this size."""
_CHUNKS_KEPT: Final = 16
OVERHEAD: Final = 200
"""Approximate memory that a change needs besides its event. Also charged per list of chunks."""
_STEP: Final = 256
"""Changes handled per step: 0.5 ms if each needs its previous KeyValue."""
_FEW: Final = 16
"""A batch with up to this many changes is scanned linearly; a larger one is indexed by key."""
_FEW_AT_FIRST: Final = 2000
"""Replaces `_MAX_LINEAR_SCAN_CHANGES` for the first filter that is applied to a batch."""


class Selection(NamedTuple):
    """The key range and event types that a watcher wants, and whether it wants `prev_kv`."""

    start: bytes
    end: bytes | None
    """Exclusive; None for all keys from `start` on."""
    puts: bool = True
    deletes: bool = True
    previous: bool = False
    """Whether each event comes with the KeyValue that it replaced."""


class Piece(NamedTuple):
    """The encoded events for one WatchResponse. A chunk never splits a transaction."""

    revision: int
    """All matching events up to this revision are in this chunk or an earlier one."""
    events: bytes
    """Encoded as the repeated `events` field of a WatchResponse."""
    number: int


Listed = tuple[int, list[Change]]
"""A transaction whose changes are in memory."""


def are_listed(transactions: list[Transaction]) -> TypeGuard[list[Listed]]:
    """Returns whether the changes of all transactions are in memory."""
    for _, changes in transactions:  # noqa: SIM110 - all() takes 0.5 us more for each put
        if type(changes) is not list:
            return False
    return True


def read_back(transactions: list[Transaction]) -> Generator[None, None, list[Listed]]:
    """Incrementally loads the changes of very large transactions into memory."""
    found: list[Listed] = []
    for revision, changes in transactions:
        listed: list[Change] = []
        for change in changes:
            listed.append(change)
            if not len(listed) % _STEP:
                yield
        found.append((revision, listed))
    return found


class Batch:
    """The transactions of the consecutive revisions from `first_revision` to `last_revision`."""

    __slots__ = (
        "_by_key",
        "_is_cut",
        "_keyspace",
        "_only",
        "_only_with_previous",
        "_pieces",
        "_room",
        "first",
        "last",
        "number",
        "size",
        "transactions",
    )

    def __init__(
        self, keyspace: Keyspace, first: int, last: int, transactions: list[Listed]
    ) -> None:
        self.first, self.last = first, last
        self.transactions = transactions
        size = number = 0
        for _, changes in transactions:
            number += len(changes)
            for _, event, _ in changes:
                size += len(event)
        self.number = number
        self.size = self._room = size + number * OVERHEAD
        """Approximate memory used by the transactions.

        Cached chunks may use as much again (`_cache_budget_bytes`) and no more, because clients may
        watch any number of ranges.
        """
        self._keyspace = keyspace
        self._pieces: dict[tuple[Selection, int], list[Piece]] = {}
        self._by_key: _ByKey | None = None
        self._is_cut = False
        self._only: list[Piece] | None = None
        self._only_with_previous: list[Piece] | None = None

    def pieces(self, selection: Selection, since: int = 0) -> list[Piece]:
        """Returns the matching events from revision `since` on. Equal filters share the result."""
        if self.number == 1:
            return self._one(selection, since)
        return run(self.cut(selection, since))

    def cut(self, selection: Selection, since: int = 0) -> Generator[None, None, list[Piece]]:
        """Incremental version of `chunks`, for batches that may have a million changes."""
        if since > self.last:
            return []
        wanted = selection, max(since, self.first)
        pieces = self._pieces.get(wanted)
        if pieces is None:
            pieces = yield from self._cut(selection, since)
            size = OVERHEAD + sum(len(piece.events) for piece in pieces)
            if size <= self._room:
                self._pieces[wanted] = pieces
                self._room -= size
        return pieces

    def _one(self, selection: Selection, since: int) -> list[Piece]:
        """Returns the chunks of a batch that has a single change. All matching filters
        share them.
        """
        start, end, puts, deletes, previous = selection
        revision, ((key, event, replaced),) = self.transactions[0]
        if (
            revision < since
            or key < start
            or (end is not None and key >= end)
            or not (deletes if event[0] == DELETED else puts)
        ):
            return []
        if previous and replaced != NO_REVISION:
            if self._only_with_previous is None:
                event = _with_previous(self._keyspace, event, replaced, revision)
                self._only_with_previous = [Piece(self.last, _field(event), 1)]
            return self._only_with_previous
        if self._only is None:
            self._only = [Piece(self.last, _field(event), 1)]
        return self._only

    def _cut(self, selection: Selection, since: int) -> Generator[None, None, list[Piece]]:
        start, end, puts, deletes, previous = selection
        # The first filter may be the only one, and then an index is not worth building.
        if self.number <= (_FEW if self._is_cut else _FEW_AT_FIRST):
            self._is_cut = True
            found = [
                (revision, change)
                for revision, changes in self.transactions
                if revision >= since
                for change in changes
                if change[0] >= start and (end is None or change[0] < end)
            ]
        else:
            if self._by_key is None:
                self._by_key = yield from _by_key(self.transactions)
            found = self._by_key.within(start, end)
        pieces: list[Piece] = []
        parts: list[bytes] = []
        size = before = 0
        for number, (revision, (_, event, replaced)) in enumerate(found):
            if not number % _STEP:
                yield
            if size > _PIECE_BYTES and revision != before:
                pieces.append(Piece(before, b"".join(parts), len(parts) // 3))
                parts, size = [], 0
            before = revision
            if revision < since or not (deletes if event[0] == DELETED else puts):
                continue
            if previous and replaced != NO_REVISION:
                event = _with_previous(self._keyspace, event, replaced, revision)
            parts += (b"\x5a", varint(len(event)), event)
            size += len(event)
        if parts:
            pieces.append(Piece(self.last, b"".join(parts), len(parts) // 3))
        return pieces


def _field(event: bytes) -> bytes:
    return b"\x5a" + varint(len(event)) + event


class _ByKey(NamedTuple):
    """A batch's changes indexed by key, to find those in a range without scanning all."""

    changes: list[tuple[int, Change]]
    """The changes in their original order, each with its revision."""
    positions: list[int]
    """For each of `keys`, the position of its change in `changes`."""
    keys: list[bytes]

    def within(self, start: bytes, end: bytes | None) -> list[tuple[int, Change]]:
        """Returns the changes in [start, end) in their original order, each with its revision."""
        first = bisect_left(self.keys, start)
        last = len(self.keys) if end is None else bisect_left(self.keys, end, first)
        return [self.changes[position] for position in sorted(self.positions[first:last])]


def _by_key(transactions: list[Listed]) -> Generator[None, None, _ByKey]:
    found: list[tuple[int, Change]] = []
    for revision, changes in transactions:
        for first in range(0, len(changes), _STEP):
            if first:
                yield
            found += [(revision, change) for change in changes[first : first + _STEP]]
    yield
    keys = [key for _, (key, _, _) in found]
    positions = sorted(range(len(keys)), key=keys.__getitem__)
    yield
    return _ByKey(found, positions, [keys[position] for position in positions])


class Past:
    """Supplies past batches of events to unsynced watchers, from a cache or from the backend."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._newest: list[Listed] = []
        self._newest_bytes = 0
        self._newest_batch: Batch | None = None
        """The newest transactions as a batch, built on demand."""
        self._recent: deque[Batch] = deque()
        self._recent_bytes = 0
        self._chunks: OrderedDict[int, Batch] = OrderedDict()
        """Batches read from the backend, keyed by `revision // _HISTORY_BATCH_REVISIONS`."""
        self._next = 0
        """The revision after the last batch that was added."""

    def free(self) -> None:
        """Drops the batches read from the backend. Call it when no watcher is unsynced."""
        self._chunks.clear()

    def forget(self) -> None:
        """Drops all batches. Call it when the next batch will not directly follow the last one."""
        self._newest, self._newest_bytes, self._newest_batch = [], 0, None
        self._recent.clear()
        self._recent_bytes = 0
        self._chunks.clear()

    def add(self, batch: Batch) -> None:
        """Caches the transactions of a newly applied batch."""
        if batch.first != self._next:
            # There were no watchers for a while. The last batch may predate that gap, if the last
            # watcher was removed while the batch was being loaded.
            self.forget()
        self._next = batch.last + 1
        # A very large batch is not cached; it is read from the backend on demand.
        if batch.size >= _RECENT_BYTES:
            self.forget()
            return
        if batch.size >= _CHUNK_BYTES:
            if self._newest:
                self._close(self._batch(self._newest))
            self._close(batch)
            return
        self._newest += batch.transactions
        self._newest_bytes += batch.size
        self._newest_batch = None
        if len(self._newest) >= _CHUNK or self._newest_bytes >= _CHUNK_BYTES:
            self._close(self._batch(self._newest))

    def _close(self, batch: Batch) -> None:
        """Appends a batch to the recent ones, evicting as needed, and resets the newest
        transactions.
        """
        self._newest, self._newest_bytes, self._newest_batch = [], 0, None
        while self._recent and self._recent_bytes + batch.size > _RECENT_BYTES:
            self._recent_bytes -= self._recent.popleft().size
        self._recent.append(batch)
        self._recent_bytes += batch.size

    def at(self, revision: int, last: int) -> Generator[None, None, Batch]:
        """Incrementally finds the batch that contains `revision`. Reads no revision beyond
        `last`.
        """
        if self._newest and self._newest[0][0] <= revision:
            if self._newest_batch is None:
                self._newest_batch = self._batch(self._newest[:])
            return self._newest_batch
        if self._recent and self._recent[0].first <= revision:
            position = bisect_right(self._recent, revision, key=lambda batch: batch.first)
            return self._recent[position - 1]
        number = revision // _CHUNK
        chunk = self._chunks.get(number)
        if chunk is None or not chunk.first <= revision <= chunk.last:
            chunk = yield from self._read(revision, last)
            self._chunks[number] = chunk
            if len(self._chunks) > _CHUNKS_KEPT:
                self._chunks.popitem(last=False)
        return chunk

    def _batch(self, transactions: list[Listed]) -> Batch:
        first, last = transactions[0][0], transactions[-1][0]
        return Batch(self._keyspace, first, last, transactions)

    def _read(self, first: int, last: int) -> Generator[None, None, Batch]:
        last = min(first - first % _CHUNK + _CHUNK - 1, last)
        transactions: list[Listed] = []
        size = 0
        bounds = REVISION.pack(first, 0), REVISION.pack(last + 1, 0)
        for number, (row, value) in enumerate(events_in(self._keyspace.tables.events, *bounds), 1):
            revision = REVISION.unpack(row)[0]
            if not transactions or revision != transactions[-1][0]:
                if size > _CHUNK_BYTES:
                    last = transactions[-1][0]
                    break
                transactions.append((revision, []))
            event = value[12:]
            transactions[-1][1].append((event_key(event), event, value[:12]))
            size += len(event) + OVERHEAD
            if not number % _STEP:
                yield
        return Batch(self._keyspace, first, last, transactions)


def _with_previous(keyspace: Keyspace, event: bytes, replaced: bytes, revision: int) -> bytes:
    """Adds `prev_kv` to an event: the key's KeyValue before the transaction at `revision`.

    Returns the event unchanged if there was none or it has been compacted.
    """
    own = U64.pack(revision)
    while replaced != NO_REVISION:
        row = get(keyspace.tables.events, replaced)
        if row is None:
            return event
        if replaced[:8] != own:
            return event + b"\x1a" + row[13:]
        # Nested transactions may put a key and delete it again: go back past both changes.
        replaced = row[:12]
    return event


def fragments(events: bytes, most: int) -> Iterator[bytes]:
    """Splits encoded events at event boundaries, into fragments of at most `max_bytes` if
    possible.
    """
    cuts, position, start = [0], 0, 0
    while position < len(events):
        begin = position
        position += 1
        length, shift = 0, 0
        while True:
            byte = events[position]
            position += 1
            length |= (byte & 0x7F) << shift
            if byte < 128:
                break
            shift += 7
        position += length
        if position - start > most and begin > start:
            cuts.append(begin)
            start = begin
    for begin, end in pairwise([*cuts, len(events)]):
        yield events[begin:end]

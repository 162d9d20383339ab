"""The stored state of a keyspace: its backend, in-memory index and value cache.

The backend holds the live keys and all uncompacted history. Memory holds the sorted keys, 36 bytes
of metadata per key (`encoding.META`), and recently used values.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, cast

from rocksdict import ColumnFamily

from rusd.mvcc import tombstone_blocks
from rusd.mvcc.backend import DamagedTableError, Tables, get, new_batch, rows
from rusd.mvcc.encoding import META, META_SIZE, NO_LEASE, REVISION, varint
from rusd.mvcc.key_index import Index
from rusd.mvcc.metadata import logged_in, marks_in
from rusd.mvcc.revision_delta import Pasts
from rusd.mvcc.sorted_keys import Keys


class Meta(NamedTuple):
    """The metadata of a live key: its revisions, version and lease ID."""

    mod: int
    sub: int
    create: int
    version: int
    lease: int


Change = tuple[bytes, bytes, bytes]
"""One change of a transaction, for watchers: key, event, and the row key of the replaced event.

The last is `NO_REVISION` for a new key. This is a plain tuple because constructing a named tuple
takes a microsecond in compiled code.
"""


class Unwritten:
    """The changes not yet written to the backend, including those of the current transaction."""

    __slots__ = (
        "batch",
        "changed",
        "changes",
        "is_large",
        "put",
        "revision",
        "revision_bytes",
        "revision_varint",
        "sub",
    )

    def __init__(self, revision: int) -> None:
        self.batch = new_batch()
        self.put: Callable[[bytes, bytes, ColumnFamily], None] = self.batch.put
        self.changed: list[bytes] = []
        """Keys that were put or deleted; a key changed twice is here twice."""
        self.begin(revision)

    def clear(self) -> None:
        """Starts a new batch, after the previous one was written."""
        self.batch = new_batch()
        self.put = self.batch.put
        self.changed.clear()

    def begin(self, revision: int) -> None:
        """Starts a transaction, which creates `revision` if it changes anything."""
        self.revision, self.revision_varint = revision, varint(revision)
        self.revision_bytes = revision.to_bytes(8, "big")
        self.sub = 0
        """The next sub-revision, which is the number of changes in the current transaction."""
        self.changes: list[Change] = []
        """The changes of the current transaction. Collected only if there are watchers."""
        self.is_large = False
        """True after a bulk delete: watchers then read the transaction's changes from the
        backend.
        """


class Content:
    """The part of a keyspace that installing a snapshot replaces: backend, index and caches.

    The index, `get`, `live_keys` and `count` reflect a change immediately. The backend reflects it
    only after `Keyspace.write`.
    """

    def __init__(
        self, tables: Tables, cache_bytes: int, attach: Callable[[int, bytes], None]
    ) -> None:
        """Loads the index from the backend, and calls `attach(lease, key)` for each leased key."""
        self.tables = tables
        self.index = Index()
        self.has_large = False
        """True if the latest table may have rows whose KeyValue is stored only in the
        events table.
        """
        keys: list[bytes] = []
        for key, value in rows(tables.latest, b"", None):
            keys.append(key)
            meta = self.index.shard(key)[key] = value[:META_SIZE]
            if not meta.endswith(NO_LEASE):
                attach(META.unpack(meta)[4], key)
            if len(value) == META_SIZE:
                self.has_large = True
        self.keys = Keys(keys)
        self.pasts = Pasts()
        self.recent: dict[bytes, bytes] = {}
        """The young generation of the value cache. When it is full, it becomes the old
        generation.
        """
        self.older: dict[bytes, bytes] = {}
        self.recent_bytes = 0
        self.bare_items: dict[bytes, bytes] = {}
        """Cached KeyValues without values, for `keys_only` ranges.

        They always match the backend: a key is evicted when its change is written, and the cache is
        bypassed while changes are pending.
        """
        self._generation_bytes = cache_bytes // 2
        self.logged = logged_in(tables.state)
        """The last durable WAL entry if later entries have been applied, else None."""
        self._take_marks()

    def _take_marks(self) -> None:
        state = self.tables.state
        self.revision, self.compacted, self.swept, self.log_extent = marks_in(state)
        self.unwritten = Unwritten(self.revision + 1)
        # Ignore blocks that an unfinished bulk delete has staged at the next revision.
        found = tombstone_blocks.places(state)
        self.packs = found[: tombstone_blocks.up_to(found, self.revision)]
        """The tombstone blocks after the compacted revision, in revision order."""

    def __len__(self) -> int:
        return len(self.keys)

    def forget(self) -> None:
        """Frees the index key by key. Meant for a worker thread, once this state is no
        longer used.
        """
        while self.keys:
            key = self.keys.pop()
            self.index.shard(key).pop(key, None)

    def insert(self, key: bytes) -> None:
        """Adds a new key to the sorted list. Equivalent to `keys.add`, but compiled."""
        keys = self.keys
        lists, largest = keys._lists, keys._maxes
        if not largest:
            keys.add(key)
            return
        try:
            if key > largest[-1]:
                place = len(largest) - 1
                lists[place].append(key)
                largest[place] = key
            else:
                place = bisect_left(largest, key)
                insort(lists[place], key)
            keys._len += 1
            if keys._index or len(lists[place]) > _LONG:
                keys._expand(place)
        except BaseException:  # after a partial insert, `rollback` could not find the key
            self.keys = Keys(self.index)
            raise

    def meta(self, key: bytes) -> Meta | None:
        """Returns the metadata of a key, or None if it is not live."""
        row = self.index.get(key)
        return None if row is None else Meta._make(META.unpack(row))

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue, or None if it is not live. Raises
        `CorruptBackendError`.
        """
        item = self.recent.get(key)
        if item is not None:
            return item
        if key not in self.index:
            return None
        item = self.older.get(key)
        if item is None:
            row = get(self.tables.latest, key)
            if row is None:
                raise DamagedTableError(f"the latest table lacks {key!r}, which the index has")
            item = row[META_SIZE:] or self._large(row[: REVISION.size])
        self._remember(key, item)
        return item

    def _large(self, event: bytes) -> bytes:
        row = get(self.tables.events, event)
        if row is None:
            raise DamagedTableError(f"the events table lacks {event.hex()}, which a key names")
        return row[REVISION.size :]

    def live(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterates over the live keys in [start, end) in order. An `end` of None is unbounded."""
        return self.keys.irange(start, end, inclusive=(True, False))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Returns the number of live keys in [start, end), without iterating over them."""
        last = len(self.keys) if end is None else self.keys.bisect_left(end)
        return max(0, last - self.keys.bisect_left(start))

    def items_from_memory(self, start: bytes, number: int) -> list[bytes] | None:
        """Returns the KeyValues of the first `count` live keys from `start`; None if too few are
        cached.
        """
        first = self.keys.bisect_left(start)
        found: list[bytes] = []
        for begin in range(first, first + number, _BLOCK):
            keys = self.keys[begin : min(begin + _BLOCK, first + number)]
            items = list(map(self.recent.get, keys))
            missing = [keys[at] for at, item in enumerate(items) if item is None]
            if len(missing) > _FEW and sum(key not in self.older for key in missing) > _FEW:
                return None
            if missing:
                items = [item or self.get(key) for key, item in zip(keys, items, strict=True)]
            found += cast("list[bytes]", items)
        return found

    def keep_items(self, start: bytes, items: list[bytes]) -> None:
        """Caches the KeyValues of the first live keys from `start`, unless they are too large in
        total.

        They must be up to date.
        """
        if sum(map(len, items)) * _MOST_KEPT <= self._generation_bytes:
            first = self.keys.bisect_left(start)
            for key, item in zip(self.keys[first : first + len(items)], items, strict=True):
                self._remember(key, item)

    def _remember(self, key: bytes, item: bytes) -> None:
        self.recent[key] = item
        self.recent_bytes += len(item)
        self.age()

    def evict_changed_bare_items(self) -> None:
        """Evicts changed keys from the `keys_only` cache. Must run whenever pending changes are
        written.
        """
        cached, changed = self.bare_items, self.unwritten.changed
        if len(changed) > len(cached):
            cached.clear()
        else:
            for key in changed:
                cached.pop(key, None)

    def age(self) -> None:
        """Drops the value cache's old generation if the young one is full and no change is
        pending.
        """
        size = self.recent_bytes + len(self.recent) * _ITEM_OVERHEAD
        if size > self._generation_bytes and not self.unwritten.changed:
            self.older, self.recent, self.recent_bytes = self.recent, {}, 0

    def undo(self) -> None:
        """Discards the pending changes, so that memory matches the backend again.

        This also works for a transaction that was interrupted halfway. It takes about 5 us per
        changed key.
        """
        changed, is_large = set(self.unwritten.changed), self.unwritten.is_large
        self._take_marks()
        index = self.index
        for key in changed:
            self.recent.pop(key, None)
            self.older.pop(key, None)
            row = get(self.tables.latest, key)
            if row is None:
                index.shard(key).pop(key, None)
            else:
                index.shard(key)[key] = row[:META_SIZE]
        if is_large:
            # `bulk_delete` may have been interrupted while it changed the list.
            self.keys = Keys(index)
            return
        for key in changed:
            if (key in self.keys) != (key in index):
                (self.keys.add if key in index else self.keys.remove)(key)


_LONG: Final = 2000
"""A sublist of `SortedKeys` is split when it grows beyond this length."""

_ITEM_OVERHEAD: Final = 200
"""Approximate extra memory per cached KeyValue: its key, two object headers and a
dictionary slot.
"""

_BLOCK: Final = 500
"""Keys that are looked up in the cache together."""

_FEW: Final = 16
"""Up to this many point reads from the backend are faster than scanning a batch of 500 keys."""

_MOST_KEPT: Final = 8
"""A read is cached only if it fits this many times into one cache generation."""

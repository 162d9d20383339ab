"""What is stored: the live keys, and the tables with all that the last compaction has left. Memory
has the key order, 36 bytes a key (`records.META`), and the values used last.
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
    """A live key's revisions, version and lease: all but its value."""

    mod: int
    sub: int
    create: int
    version: int
    lease: int


Change = tuple[bytes, bytes, bytes]
"""One change of a transaction, as watchers need it: its key, its event, and the row key, in the
events table, of the event that this one replaced; NO_REVISION for none. A plain tuple, because to
make a named one takes compiled modules a microsecond."""


class Unwritten:
    """The changes since the last write, those of the transaction under way too."""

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
        """Begins a new batch: the changes so far are written."""
        self.batch = new_batch()
        self.put = self.batch.put
        self.changed.clear()

    def begin(self, revision: int) -> None:
        """Begins a transaction, which makes a revision if it changes anything."""
        self.revision, self.revision_varint = revision, varint(revision)
        self.revision_bytes = revision.to_bytes(8, "big")
        self.sub = 0
        """Number of changes of the transaction."""
        self.changes: list[Change] = []
        """These changes, if there are watchers."""
        self.is_large = False
        """Whether the changes are so many that watchers read them from the tables."""


class Content:
    """The content of a keyspace. The index, `get`, `live` and `count` see changes at once, and the
    tables after they are written.
    """

    def __init__(
        self, tables: Tables, cache_bytes: int, attach: Callable[[int, bytes], None]
    ) -> None:
        """`attach` is called with lease and key, for each live key that has a lease."""
        self.tables = tables
        self.index = Index()
        self.has_large = False
        """Whether there may be rows in the latest table whose item is in the events table."""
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
        """Items that were written or read last; when they are too many, they become the older."""
        self.older: dict[bytes, bytes] = {}
        self.recent_bytes = 0
        self.bare_items: dict[bytes, bytes] = {}
        """Cached items without values, for `keys_only` ranges. They match the tables: a key is
        evicted when its change is written, and the cache is not used while changes are unwritten.
        """
        self._generation_bytes = cache_bytes // 2
        self.logged = logged_in(tables.state)
        """What of the member's log is on disk, if entries after that are applied; else None."""
        self._take_marks()

    def _take_marks(self) -> None:
        state = self.tables.state
        self.revision, self.compacted, self.swept, self.log_extent = marks_in(state)
        self.unwritten = Unwritten(self.revision + 1)
        # A delete that did not finish has written packs ahead, with the revision after this one.
        found = tombstone_blocks.places(state)
        self.packs = found[: tombstone_blocks.up_to(found, self.revision)]
        """The packs with deletes after the compacted revision, in the order of revisions."""

    def __len__(self) -> int:
        return len(self.keys)

    def forget(self) -> None:
        """Frees the memory key by key: for a worker thread, once the content is out of use."""
        while self.keys:
            key = self.keys.pop()
            self.index.shard(key).pop(key, None)

    def insert(self, key: bytes) -> None:
        """Adds a new key to the list of live ones: `keys.add`, but compiled."""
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
        except BaseException:  # halfway, `undo` could not find the key
            self.keys = Keys(self.index)
            raise

    def meta(self, key: bytes) -> Meta | None:
        row = self.index.get(key)
        return None if row is None else Meta._make(META.unpack(row))

    def get(self, key: bytes) -> bytes | None:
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
        """The live keys of [start, end) in order; an end of None is past the last key."""
        return self.keys.irange(start, end, inclusive=(True, False))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Number of live keys in [start, end), found without a walk over them."""
        last = len(self.keys) if end is None else self.keys.bisect_left(end)
        return max(0, last - self.keys.bisect_left(start))

    def items_from_memory(self, start: bytes, number: int) -> list[bytes] | None:
        """The items of the first `number` live keys from `start` on, if in memory."""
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
        """Keeps the items of the first live keys from `start` on in memory, unless they are so many
        that they would displace most others. They must be of this moment.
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
        """Must be called when the unwritten changes are written."""
        cached, changed = self.bare_items, self.unwritten.changed
        if len(changed) > len(cached):
            cached.clear()
        else:
            for key in changed:
                cached.pop(key, None)

    def age(self) -> None:
        """Drops the older items in memory if the recent ones are too many."""
        size = self.recent_bytes + len(self.recent) * _ITEM_OVERHEAD
        if size > self._generation_bytes and not self.unwritten.changed:
            self.older, self.recent, self.recent_bytes = self.recent, {}, 0

    def undo(self) -> None:
        """Drops the unwritten changes, also those of a transaction that was interrupted halfway:
        memory then agrees with the tables again. Takes about 5 us a changed key.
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
            # `delete_together` may have been interrupted while it changed the list.
            self.keys = Keys(index)
            return
        for key in changed:
            if (key in self.keys) != (key in index):
                (self.keys.add if key in index else self.keys.remove)(key)


_LONG: Final = 2000
"""Keys in one of the lists of `Keys` from which on it is split."""

_ITEM_OVERHEAD: Final = 200
"""Bytes of memory, about, that a cached item takes beside its own: its key, two heads of objects,
and its place in a dictionary."""

_BLOCK: Final = 500
"""Keys that are looked up in memory together."""

_FEW: Final = 16
"""To read so many single items from the tables is quicker than to walk over 500."""

_MOST_KEPT: Final = 8
"""A read is cached if its items take at most an eighth of a cache generation's bytes."""

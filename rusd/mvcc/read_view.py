"""The items of a range as of one moment, as a read sees them.

An earlier revision is seen as the present with all later changes taken back. There are two ways to
find these changes: the events after that revision, or the replaced revisions of the keys in the
range. The way that is expected to be shorter is taken. Kubernetes reads a list in pages, all at the
first page's revision: what has changed since is kept for the next page.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Generator, Iterator
from itertools import islice, starmap
from operator import itemgetter
from typing import Final, cast

from rocksdict import Snapshot

from rusd.mvcc import tombstone_blocks
from rusd.mvcc.backend import row_in, rows, values
from rusd.mvcc.encoding import (
    META,
    META_SIZE,
    NO_REVISION,
    REVISION,
    U64,
    event_key,
    history_range,
    item_of,
    unescape,
)
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.revision_delta import Changed
from rusd.mvcc.state import Content
from rusd.pb.kv_pb2 import KeyValue

_SLICE: Final = 1000
"""Events or keys between two yields: about half a millisecond."""

_EVENTS_AT_LEAST: Final = 2000
"""Up to this many later events are walked in any case, however small the range is."""


class View(ABC):
    """The items of a range as of one moment."""

    count: int

    @abstractmethod
    def items(self) -> Iterator[bytes]:
        """The items in key order."""

    def bare_items(self) -> Iterator[bytes]:
        """The items in key order, without their values."""
        return map(without_value, self.items())

    def from_memory(self, number: int) -> list[bytes] | None:  # noqa: ARG002
        """The first items, if they are in memory."""
        return None

    def keep(self, items: list[bytes]) -> None:  # noqa: B027
        """Takes the first items, which were read from the tables, into memory."""


class Present(View):
    """The keys that are live now, from the tables."""

    def __init__(self, keyspace: Keyspace, start: bytes, end: bytes | None) -> None:
        self._keyspace, self.content = keyspace, keyspace.content
        self.start, self.end = start, end
        self.count = self.content.count(start, end)
        self._revision = self.content.revision

    def from_memory(self, number: int) -> list[bytes] | None:
        if number > _FROM_MEMORY:
            return None
        return self.content.items_from_memory(self.start, number)

    def keep(self, items: list[bytes]) -> None:
        # Not the content that was read: once a snapshot has replaced that, a thread frees it.
        content = self._keyspace.content
        if content.revision == self._revision and not content.unwritten.changed:
            content.keep_items(self.start, items)

    def items(self) -> Iterator[bytes]:
        content = self.content
        if self.count == 1:
            key = next(content.live(self.start, self.end))
            item = content.get(key)
            assert item is not None
            return iter((item,))
        # The iterator is a view of this moment, whatever is written while it is walked.
        tables = content.tables
        # Keys that a transaction has put are in the count, but not in the tables yet: then the
        # number of rows is not checked.
        number = 0 if content.unwritten.changed else self.count
        latest = values(tables.latest, self.start, self.end, number)
        if not content.has_large:
            return map(_ITEM, latest)
        return _items(latest, tables.events.snapshot())

    def bare_items(self) -> Iterator[bytes]:
        content, start, end = self.content, self.start, self.end
        if self.count > _FROM_MEMORY:
            return starmap(_bare_item, rows(content.tables.latest, start, end, again=True))
        first = content.keys.bisect_left(start)
        keys = content.keys[first : first + self.count]
        if content.unwritten.changed:
            return map(_bare_item, keys, content.index.metas(keys))
        cached = list(map(content.bare_items.get, keys))
        if all(cached):
            return iter(cast("list[bytes]", cached))
        missing = [keys[at] for at, item in enumerate(cached) if item is None]
        return _fill_bare_items(content, cached, iter(missing), iter(content.index.metas(missing)))


_ITEM: Final = itemgetter(slice(META_SIZE, None))
"""Takes the item out of a row's value."""


def _items(latest: Iterator[bytes], events: Snapshot) -> Iterator[bytes]:
    """The items of rows, of which large ones are in the events table."""
    for value in latest:
        yield value[META_SIZE:] or row_in(events, value[: REVISION.size])[REVISION.size :]


def _bare_item(key: bytes, value: bytes) -> bytes:
    """The item without its value, from a key's row or its metadata."""
    mod, _, create, version, lease = META.unpack_from(value)
    return item_of(key, create, mod, version, b"", lease)


def _fill_bare_items(
    content: Content, cached: list[bytes | None], keys: Iterator[bytes], metas: Iterator[bytes]
) -> Iterator[bytes]:
    """Yields the cached items, and builds and caches the missing ones from `keys` and `metas`."""
    for item in cached:
        if item is None:
            key, meta = next(keys), next(metas)
            item = _bare_item(key, meta)
            # The key may have changed since the read began.
            if content.index.get(key) == meta:
                if len(content.bare_items) >= _MAX_CACHED_BARE_ITEMS:
                    content.bare_items.clear()
                content.bare_items[key] = item
        yield item


_MAX_CACHED_BARE_ITEMS: Final = 1 << 16
"""Kubernetes lists the same keys again and again, to count its objects."""

_FROM_MEMORY: Final = 20_000
"""Up to so many keys are listed from memory, which takes 2 ms at once."""


class Transactional(View):
    """The keys that are live now, with the changes of the transaction under way."""

    def __init__(
        self, content: Content, start: bytes, end: bytes | None, known: dict[bytes, bytes]
    ) -> None:
        """`known` has items that were read before, and that the transaction has not changed."""
        self.content, self.start, self.end, self.known = content, start, end, known
        self.count = content.count(start, end)

    def items(self) -> Iterator[bytes]:
        known = self.known
        for key in self.content.live(self.start, self.end):
            item = known.get(key) or self.content.get(key)
            assert item is not None
            yield item


class Past(View):
    """The keys that were live at an earlier revision: the present, with the changes taken back."""

    def __init__(
        self, present: Iterator[bytes], count: int, changed: "Changed", events: Snapshot
    ) -> None:
        self.present, self.count, self.changed, self.events = present, count, changed, events

    def items(self) -> Iterator[bytes]:
        return self._items() if self.changed.keys else self.present

    def _items(self) -> Iterator[bytes]:
        keys, rows = self.changed
        place, last = 0, len(keys)
        for item in self.present:
            key = event_key(item)
            while place < last and keys[place] <= key:
                yield from self._before(rows[place])
                place += 1
            if not place or keys[place - 1] != key:
                yield item
        for row in islice(rows, place, None):
            yield from self._before(row)

    def _before(self, row: bytes) -> Iterator[bytes]:
        """The item that a changed key had, if any."""
        if row != NO_REVISION:
            yield row_in(self.events, row)[REVISION.size :]


def past(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> Generator[None, None, Past]:
    """The view of [start, end) at an earlier revision."""
    now, content = Present(keyspace, start, end), keyspace.content
    # Iterators and snapshots stand for this moment: all are opened before the first yield.
    present, events = now.items(), content.tables.events.snapshot()
    changes = content.pasts.take(revision)
    if content.revision - changes.until <= max(_EVENTS_AT_LEAST, now.count):
        yield from changes.follow(content.tables.events, content.revision)
        changed, live = changes.within(start, end)
        content.pasts.keep(revision, changes)
    else:
        changed, live = yield from _replaced_since(content, start, end, revision, events)
    count = now.count - live + len(changed.rows) - changed.rows.count(NO_REVISION)
    return Past(present, count, changed, events)


def _replaced_since(
    content: Content, start: bytes, end: bytes | None, revision: int, events: Snapshot
) -> Generator[None, None, tuple[Changed, int]]:
    """The changed keys of [start, end), and how many live, found by the range's keys."""
    latest = rows(content.tables.latest, start, end, again=True)
    later = content.packs[tombstone_blocks.up_to(content.packs, revision) :]
    replaced = rows(content.tables.history, *history_range(start, end), again=True)
    bound, now = U64.pack(revision), U64.pack(content.revision)
    changed: dict[bytes, bytes] = {}
    for number, (key, value) in enumerate(latest):
        if value[:8] > bound:
            changed[key] = NO_REVISION
        if number % _SLICE == _SLICE - 1:
            yield
    live = len(changed)
    for number, (row, value) in enumerate(replaced):
        # Only up to now: a large delete may be writing history rows ahead.
        if row[-8:] <= bound < value[:8] <= now:
            changed[unescape(row)] = row[-8:] + value[8:]
        if number % _SLICE == _SLICE - 1:
            yield
    for place in later:
        if place.last < start or (end is not None and place.first >= end):
            continue
        keys, metas = tombstone_blocks.unpack(row_in(events, place.row))
        first = bisect_left(keys, start)
        for number in range(first, len(keys) if end is None else bisect_left(keys, end, first)):
            mod = metas[number * META_SIZE : number * META_SIZE + REVISION.size]
            if mod[:8] <= bound:
                changed[keys[number]] = mod
        yield
    found = sorted(changed)
    return Changed(found, list(map(changed.__getitem__, found))), live


def without_value(item: bytes) -> bytes:
    """An item whose value is left out."""
    kv = parse(item)
    return item_of(kv.key, kv.create_revision, kv.mod_revision, kv.version, b"", kv.lease)


def item_value(item: bytes) -> bytes:
    return parse(item).value


def parse(item: bytes) -> KeyValue:
    position = 1
    while item[position] > 127:
        position += 1
    return KeyValue.FromString(item[position + 1 :])

"""Consistent views of a key range, at the current or an earlier revision.

An earlier revision is reconstructed by reverting all later changes on top of the current state.
These changes are found by scanning either the events after that revision or the history of the keys
in the range, whichever is expected to be shorter. Kubernetes reads a list in pages, all at the
first page's revision, so the changes are cached for the next page.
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
"""Events or keys per step: about half a millisecond."""

_EVENTS_AT_LEAST: Final = 2000
"""With at most this many later revisions, their events are scanned however small the range is."""


class View(ABC):
    """The keys and values of a range at one revision. `count` is the number of keys."""

    count: int

    @abstractmethod
    def items(self) -> Iterator[bytes]:
        """Iterates over the encoded KeyValues in key order."""

    def bare_items(self) -> Iterator[bytes]:
        """Iterates over the encoded KeyValues in key order, with their values omitted."""
        return map(without_value, self.items())

    def from_memory(self, number: int) -> list[bytes] | None:  # noqa: ARG002
        """Returns the first `count` encoded KeyValues if the cache can serve them, else None."""
        return None

    def keep(self, items: list[bytes]) -> None:  # noqa: B027
        """Offers the range's first encoded KeyValues, just read from the backend, to the cache."""


class Present(View):
    """A view of a range at the current revision."""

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
        # Do not use `self.content`: if a snapshot has replaced it, another thread is freeing it.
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
        # The iterator sees the backend as of now, regardless of later writes.
        tables = content.tables
        # Pending puts are in the count but not in the backend yet, so the number of rows cannot be
        # checked while there are any.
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
"""Extracts the encoded KeyValue from a value of the latest table."""


def _items(latest: Iterator[bytes], events: Snapshot) -> Iterator[bytes]:
    """Yields the KeyValues of rows of the latest table, fetching large ones from the
    events table.
    """
    for value in latest:
        yield value[META_SIZE:] or row_in(events, value[: REVISION.size])[REVISION.size :]


def _bare_item(key: bytes, value: bytes) -> bytes:
    """Encodes a KeyValue without its value, from bytes that start with the key's `META` record."""
    mod, _, create, version, lease = META.unpack_from(value)
    return item_of(key, create, mod, version, b"", lease)


def _fill_bare_items(
    content: Content, cached: list[bytes | None], keys: Iterator[bytes], metas: Iterator[bytes]
) -> Iterator[bytes]:
    """Yields the cached KeyValues, and builds and caches the missing ones from `keys` and
    `metas`.
    """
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
"""Size of the `keys_only` cache. Kubernetes lists the same keys repeatedly, to count its
objects.
"""

_FROM_MEMORY: Final = 20_000
"""Ranges up to this size may be served from memory in a single step, which takes 2 ms."""


class Transactional(View):
    """A view of a range that includes the changes of the current transaction."""

    def __init__(
        self, content: Content, start: bytes, end: bytes | None, known: dict[bytes, bytes]
    ) -> None:
        """`prefetched` holds KeyValues that were read earlier and that the transaction has not
        changed.
        """
        self.content, self.start, self.end, self.known = content, start, end, known
        self.count = content.count(start, end)

    def items(self) -> Iterator[bytes]:
        known = self.known
        for key in self.content.live(self.start, self.end):
            item = known.get(key) or self.content.get(key)
            assert item is not None
            yield item


class Past(View):
    """A view of a range at an earlier revision: the current state with later changes reverted."""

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
        """Yields the KeyValue in the event at `row`, or nothing for `NO_REVISION`."""
        if row != NO_REVISION:
            yield row_in(self.events, row)[REVISION.size :]


def past(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> Generator[None, None, Past]:
    """Incrementally builds the view of [start, end) at an earlier revision."""
    now, content = Present(keyspace, start, end), keyspace.content
    # Open all iterators and snapshots before the first yield, so that they see the same state.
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
    """Finds the keys in [start, end) that changed after `revision`, by scanning the range's
    history.

    Returns them, and how many of them are live now.
    """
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
        # Stop at the current revision: a bulk delete may be staging rows beyond it.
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
    """Returns an encoded KeyValue with its value removed."""
    kv = parse(item)
    return item_of(kv.key, kv.create_revision, kv.mod_revision, kv.version, b"", kv.lease)


def item_value(item: bytes) -> bytes:
    """Returns the value of an encoded KeyValue."""
    return parse(item).value


def parse(item: bytes) -> KeyValue:
    """Decodes an encoded KeyValue, skipping its tag and length."""
    position = 1
    while item[position] > 127:
        position += 1
    return KeyValue.FromString(item[position + 1 :])

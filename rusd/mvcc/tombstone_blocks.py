"""Packs: rows of the events table with the deletes of up to a thousand keys.

A large delete writes packs in place of an event row and a history row for each key. The two
rows take 1.3 us a key in Python, a pack takes 0.2 us. `events_in` reads packs like single events.

====== ===================================== =====================================================
table  key                                   value
====== ===================================== =====================================================
events main (8), sub of its last delete (4)  NO_REVISION, 0, number of keys (4), length of each key
                                             (4), META of each key before the delete, keys
state  `packs/`, key of the row above        length of the first key (4), first key, last key
====== ===================================== =====================================================
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from operator import attrgetter
from struct import Struct, pack, unpack_from
from typing import Final, NamedTuple

from rocksdict import Rdict, WriteBatch

from rusd.mvcc.backend import Tables, rows, rows_under
from rusd.mvcc.encoding import META_SIZE, NO_REVISION, REVISION, delete_event

MOST: Final = 1000
"""Keys in a pack."""
_MARK: Final = NO_REVISION + b"\0"
"""How the value of a pack begins. No event begins with a 0."""
_U32: Final = Struct(">I")
_PLACES: Final = b"packs/"


class Place(NamedTuple):
    """Where a pack is, and the range of its keys."""

    row: bytes
    """Its key in the events table."""
    first: bytes
    last: bytes

    @property
    def main(self) -> int:
        return int.from_bytes(self.row[:8], "big")


class Pack(NamedTuple):
    """The deleted keys in order, and the META that each had before."""

    keys: list[bytes]
    metas: bytes


def add(
    batch: WriteBatch, tables: Tables, main: int, sub: int, keys: list[bytes], metas: bytes
) -> Place:
    """Adds a pack to a write. `sub` is that of its last delete."""
    lengths = pack(f">{len(keys)}I", *map(len, keys))
    place = Place(REVISION.pack(main, sub), keys[0], keys[-1])
    value = (_MARK, _U32.pack(len(keys)), lengths, metas, *keys)
    batch.put(place.row, b"".join(value), tables.events_family)
    batch.put(_PLACES + place.row, _U32.pack(len(place.first)) + place.first + place.last)
    return place


def forget(batch: WriteBatch, place: Place) -> None:
    """Removes the place of a pack. To be called when no revision before its deletes can be read."""
    batch.delete(_PLACES + place.row)


def places(state: Rdict) -> list[Place]:
    """The places of all packs, in the order of their revisions."""
    found = []
    for name, value in rows_under(state, _PLACES):
        end = 4 + _U32.unpack_from(value)[0]
        found.append(Place(name[len(_PLACES) :], value[4:end], value[end:]))
    return found


def up_to(found: list[Place], revision: int) -> int:
    """Number of packs with deletes up to a revision. `found` is in the order of revisions."""
    return bisect_right(found, revision, key=attrgetter("main"))


def unpack(value: bytes) -> Pack:
    """Reads a pack from its row's value."""
    start = len(_MARK) + 4
    number = _U32.unpack_from(value, start - 4)[0]
    lengths = unpack_from(f">{number}I", value, start)
    start += 4 * number
    end = start + META_SIZE * number
    keys = [value[each:after] for each, after in pairwise(accumulate(lengths, initial=end))]
    return Pack(keys, value[start:end])


def events_in(table: Rdict, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """The events in [start, end) of the events table, each with its row, and those in packs."""
    # A generator function would look at the table only at its first step.
    return single_events(rows(table, start, end), start)


def single_events(
    found: Iterable[tuple[bytes, bytes]], start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """The events from `start` on in some rows of the events table."""
    for each in found:
        if each[1][12]:
            yield each
            continue
        row, value = each
        keys, metas = unpack(value)
        main, last = REVISION.unpack(row)
        sub = last + 1 - len(keys)
        for key, at in zip(keys, range(0, len(metas), META_SIZE), strict=True):
            single = REVISION.pack(main, sub)
            if single >= start:
                yield single, metas[at : at + 12] + delete_event(key, main)
            sub += 1

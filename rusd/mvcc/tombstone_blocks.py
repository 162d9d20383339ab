"""Tombstone blocks: rows of the events table that each record up to a thousand deleted keys.

A bulk delete writes blocks instead of an event row and a history row per key, which takes 0.2 us
per key instead of 1.3 us. `scan_events` expands blocks into individual events.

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
from struct import Struct, pack, unpack_from
from typing import Final, NamedTuple

from rocksdict import Rdict, WriteBatch

from rusd.mvcc.backend import Tables, rows, rows_under
from rusd.mvcc.encoding import META_SIZE, NO_REVISION, REVISION, delete_event

MOST: Final = 1000
"""Maximum number of keys in a tombstone block."""
_MARK: Final = NO_REVISION + b"\0"
"""The start of a tombstone block's value. No event starts with a zero byte."""
_U32: Final = Struct(">I")
_PLACES: Final = b"packs/"


class Place(NamedTuple):
    """The location of a tombstone block, and its first and last key."""

    row: bytes
    """The block's row key in the events table."""
    first: bytes
    last: bytes

    @property
    def main(self) -> int:
        """The revision of the block's deletes."""
        return int.from_bytes(self.row[:8], "big")


class Pack(NamedTuple):
    """The sorted keys of a tombstone block, and their concatenated `META` records before the
    delete.
    """

    keys: list[bytes]
    metas: bytes


def add(
    batch: WriteBatch, tables: Tables, main: int, sub: int, keys: list[bytes], metas: bytes
) -> Place:
    """Adds a tombstone block and its handle to a write batch.

    `main` and `sub` are the revision and sub-revision of the block's last delete.
    """
    lengths = pack(f">{len(keys)}I", *map(len, keys))
    place = Place(REVISION.pack(main, sub), keys[0], keys[-1])
    value = (_MARK, _U32.pack(len(keys)), lengths, metas, *keys)
    batch.put(place.row, b"".join(value), tables.events_family)
    batch.put(_PLACES + place.row, _U32.pack(len(place.first)) + place.first + place.last)
    return place


def forget(batch: WriteBatch, place: Place) -> None:
    """Deletes a block's handle. Call it only when no revision before the block can be read."""
    batch.delete(_PLACES + place.row)


def places(state: Rdict) -> list[Place]:
    """Reads the handles of all tombstone blocks from the state table, in revision order."""
    found = []
    for name, value in rows_under(state, _PLACES):
        end = 4 + _U32.unpack_from(value)[0]
        found.append(Place(name[len(_PLACES) :], value[4:end], value[end:]))
    return found


def up_to(found: list[Place], revision: int) -> int:
    """Returns how many of `handles`, which are in revision order, are at or before `revision`."""
    return bisect_right(found, revision, key=lambda place: place.main)


def unpack(value: bytes) -> Pack:
    """Decodes a tombstone block from its value in the events table."""
    start = len(_MARK) + 4
    number = _U32.unpack_from(value, start - 4)[0]
    lengths = unpack_from(f">{number}I", value, start)
    start += 4 * number
    end = start + META_SIZE * number
    keys = [value[each:after] for each, after in pairwise(accumulate(lengths, initial=end))]
    return Pack(keys, value[start:end])


def events_in(table: Rdict, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) of the events table, expanding tombstone blocks."""
    # Not a generator function: the scan must see the table as of this call.
    return single_events(rows(table, start, end), start)


def single_events(
    found: Iterable[tuple[bytes, bytes]], start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yields rows of the events table, expanding each tombstone block into its events from `start`
    on.
    """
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

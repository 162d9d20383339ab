"""The space that keys and their old revisions take, by prefix. Live keys are counted in memory, old
revisions by a walk over the history table; sizes are estimated (decision 0027).
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence, Sized
from dataclasses import dataclass
from itertools import islice
from random import randrange
from typing import Final, NamedTuple

from rusd.mvcc import tombstone_blocks
from rusd.mvcc.backend import Tables, get, get_all, rows
from rusd.mvcc.encoding import META_SIZE, NO_REVISION, REVISION, history_range, range_end, unescape
from rusd.mvcc.errors import TooManyGroupsError
from rusd.mvcc.keyspace import Keyspace
from rusd.pb.ranges import prefix_end, prefix_range

_CHUNK: Final = 1000
"""Keys or rows between two yields: about half a millisecond."""
_SAMPLED_KEYS: Final = 10_000
"""Most keys whose values are read for their sizes."""
_SAMPLED_AT_FIRST: Final = 20
_MOST_APART: Final = 500
"""So many old revisions are read for their sizes; then fewer, down to one of 500."""
_READ: Final = 20
"""Rows that are read between two yields: up to 2 ms, where they are not cached."""
_PACKED: Final = 100
"""Of so many keys in a pack, one is read for its size."""
_MOST_GROUPS: Final = 100_000


class Grouping(NamedTuple):
    """Groups keys by what comes before their last delimiter. See `Grouping` in insight.proto."""

    prefix: bytes
    depth: int = 1
    delimiter: bytes = b"/"

    def group(self, key: bytes) -> tuple[bytes, int]:
        """A key's group, and where to look for one more delimiter; -1 when the group is as deep as
        groups can be: all keys that begin like it are in it.
        """
        find, delimiter = key.find, self.delimiter
        end, start = len(self.prefix), len(self.prefix) + 1
        for _ in range(self.depth):
            found = find(delimiter, start)
            if found < 0:
                return key[:end], start
            start = end = found + len(delimiter)
        return key[:end], -1

    def runs(
        self, keys: Sequence[bytes], key_of: Callable[[bytes], bytes] = bytes
    ) -> Iterator[tuple[bytes, int, int]]:
        """Cuts sorted keys into runs of one group: group, first position, position after the last.
        With `key_of`, `keys` are rows that have the keys in them, in the same order.
        """
        first, number = 0, len(keys)
        while first < number:
            group, start = self.group(key_of(keys[first]))
            last = first + 1
            if start < 0:
                end = range_end(prefix_end(group))
                if end is None or key_of(keys[-1]) < end:
                    last = number
                else:
                    last = bisect_left(keys, end, last, key=key_of)
            else:
                while (
                    last < number
                    and (key := key_of(keys[last])).startswith(group)
                    and key.find(self.delimiter, start) < 0
                ):
                    last += 1
            yield group, first, last
            first = last


@dataclass(slots=True)
class Usage:
    """Numbers of a group: keys and old revisions, and the bytes of each."""

    keys: int = 0
    size: float = 0
    old_revisions: int = 0
    old_size: float = 0


def usage(
    keyspace: Keyspace,
    grouping: Grouping,
    *,
    keys_only: bool = False,
    draw: Callable[[int], int] = randrange,
) -> Generator[None, None, dict[bytes, Usage]]:
    """The usage of all groups of keys that begin with the prefix; changes made meanwhile may be
    missing. With `keys_only`, nothing is read. `draw` chooses where a sample begins. Raises
    TooManyGroupsError and DamagedTableError.
    """
    start, end = prefix_range(grouping.prefix)
    found: defaultdict[bytes, Usage] = defaultdict(Usage)
    tables, deleted = keyspace.tables, list(keyspace.content.packs)
    # The iterator shows the history as of now.
    history = rows(tables.history, *history_range(start, end))
    step = -(-keyspace.content.count(start, end) // _SAMPLED_KEYS)
    while chunk := list(islice(keyspace.live(start, end), _CHUNK)):
        start = chunk[-1] + b"\0"
        at = draw(min(step, len(chunk)))
        sizes = [] if keys_only else (yield from _live_sizes(tables, chunk[at::step]))
        for group, first, last in grouping.runs(chunk):
            each = found[group]
            each.keys += last - first
            each.size += _estimate(sizes, step, first - at, last - at)
        yield from _pause(found)
    if keys_only:
        return found
    number = 0
    while replaced := list(islice(history, _CHUNK)):
        number += len(replaced)
        step = max(1, min(_MOST_APART, number // _SAMPLED_AT_FIRST))
        at = draw(min(step, len(replaced)))
        events = [row[-8:] + value[8:] for row, value in replaced[at::step]]
        sizes = yield from _event_sizes(tables, events)
        for group, first, last in grouping.runs([row for row, _ in replaced], unescape):
            _add_old(found[group], last - first, _estimate(sizes, step, first - at, last - at))
        yield from _pause(found)
    for place in deleted:
        if place.last < grouping.prefix or (end is not None and place.first >= end):
            continue
        pack = get(tables.events, place.row)
        if pack is None:
            continue  # just swept
        keys, metas = tombstone_blocks.unpack(pack)
        first = bisect_left(keys, grouping.prefix)
        keys = keys[first : None if end is None else bisect_left(keys, end)]
        places = [first * META_SIZE + META_SIZE * at for at in range(0, len(keys), _PACKED)]
        sizes = yield from _event_sizes(tables, [metas[at : at + REVISION.size] for at in places])
        for group, first, last in grouping.runs(keys):
            _add_old(found[group], last - first, _estimate(sizes, _PACKED, first, last))
        yield from _pause(found)
    return found


def _add_old(each: Usage, number: int, size: float) -> None:
    each.old_revisions += number
    each.old_size += size


def _pause(found: Sized) -> Generator[None, None, None]:
    if len(found) > _MOST_GROUPS:
        raise TooManyGroupsError
    yield


def _live_sizes(tables: Tables, keys: list[bytes]) -> Generator[None, None, list[int]]:
    """Bytes of the items of live keys."""
    sizes: list[int] = []
    for first in range(0, len(keys), _READ):
        metas = [row or b"" for row in get_all(tables.latest, keys[first : first + _READ])]
        large = [row[: REVISION.size] for row in metas if len(row) == META_SIZE]
        events = iter((yield from _event_sizes(tables, large)))
        sizes += [
            next(events) if len(row) == META_SIZE else max(0, len(row) - META_SIZE) for row in metas
        ]
        yield
    return sizes


def _event_sizes(tables: Tables, events: list[bytes]) -> Generator[None, None, list[int]]:
    """Bytes of events, by their rows. An event that was just swept has none."""
    sizes: list[int] = []
    for first in range(0, len(events), _READ):
        found = get_all(tables.events, events[first : first + _READ])
        sizes += [len(event or NO_REVISION) - REVISION.size for event in found]
        yield
    return sizes


def _estimate(sizes: list[int], step: int, first: int, last: int) -> float:
    """Bytes of the rows [first, last) of a chunk, counted from the first that was sampled. Every
    `step`th has its size in `sizes`. A run without a sample is taken to be like the chunk.
    """
    sampled = sizes[max(0, -(-first // step)) : max(0, -(-last // step))] or sizes
    return sum(sampled) / len(sampled) * (last - first) if sampled else 0

"""Deletes very many keys in steps: at once, that would hold the event loop for seconds.

The events of the delete are written ahead as packs, step by step, at the next revision. No reader
sees them there, since none looks beyond the keyspace's revision. Then all keys are removed from
memory and from the latest table together. A member that stops in between applies the same request
again after its restart, and writes the same packs.
"""

from collections import deque
from collections.abc import Generator, Iterable
from itertools import count, islice
from typing import Final, TypeVar

from rusd.mvcc import tombstone_blocks
from rusd.mvcc.backend import new_batch
from rusd.mvcc.encoding import META_SIZE
from rusd.mvcc.sorted_keys import merged
from rusd.mvcc.state import Content

T = TypeVar("T")

Steps = Generator[None, None, T]
"""Work that takes long. The next step is taken when other work has had a turn."""

# The next two are not Final: the simulation lowers them, also where they are compiled.
LARGE = 2000
"""More keys than this are deleted in steps; fewer take less than 10 ms."""

_STEP = 4000
"""Keys a step: about 2 ms."""

_PACK_BYTES: Final = 1 << 20
"""Bytes of keys that a pack has, about, if they are long."""

_NO_LEASE: Final = bytes(8)


class NotAtOnceError(Exception):
    """A request that takes long, or reads the tables. Its `steps` are to be taken once the tables
    hold all earlier changes. The request has changed nothing yet.
    """

    def __init__(self, steps: Steps[tuple[int, bytes]]) -> None:
        super().__init__()
        self.steps = steps


class Deletion:
    """Live keys that are deleted together, in order."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.spans: list[tuple[bytes, bytes]] = []
        """First and last key of each run of these keys that has no other live key in between."""
        self._end = -1
        """Position after the last span, among the live keys before the delete."""
        self.scattered: list[bytes] = []
        """The keys that are in no span."""
        self.again: list[bytes] = []
        """Keys that the same transaction has put before, and that are deleted one by one."""
        self.packs: list[tombstone_blocks.Place] = []
        self.leased: dict[bytes, list[bytes]] = {}
        """Keys that have a lease, by its id in 8 bytes."""

    def add(self, keys: list[bytes], first: int, last: int) -> None:
        """Adds a step's keys, which lie between two positions among the live keys."""
        self.keys += keys
        if last - first > len(keys):
            self.scattered += keys
            return
        start = self.spans.pop()[0] if self._end == first else keys[0]
        self.spans.append((start, keys[-1]))
        self._end = last

    def detach(self, keys: list[bytes], metas: bytes) -> None:
        """Notes which leases lose some of the keys. `metas` has the META of each."""
        lease = metas[META_SIZE - 8 : META_SIZE]
        # Mostly all have the same lease, or none: to compare the bytes in columns takes no time.
        if all(
            metas[META_SIZE - 8 + place :: META_SIZE] == lease[place : place + 1] * len(keys)
            for place in range(8)
        ):
            if lease != _NO_LEASE:
                self.leased.setdefault(lease, []).extend(keys)
            return
        for key, end in zip(keys, count(META_SIZE, META_SIZE), strict=False):
            if metas[end - 8 : end] != _NO_LEASE:
                self.leased.setdefault(metas[end - 8 : end], []).append(key)

    def beside(self, again: list[bytes]) -> None:
        """Adds keys that the same transaction has put, and deletes after the others. They may
        lie within spans, which are removed as a whole: then no key may be in a span.
        """
        if again:
            self.again, self.spans, self.scattered = again, [], self.keys


def write_ahead(content: Content, keys: Iterable[bytes], sub: int) -> Steps[Deletion]:
    """Writes the events of a delete of live keys, which are given in order, as packs. `sub` is the
    number of changes before them in their transaction.
    """
    index, live, tables = content.index, content.keys, content.tables
    deletion = Deletion()
    left = iter(keys)
    while step := list(islice(left, _STEP)):
        deletion.add(step, live.bisect_left(step[0]), live.bisect_right(step[-1]))
        batch = new_batch()
        most = max(
            1, min(tombstone_blocks.MOST, len(step) * _PACK_BYTES // (sum(map(len, step)) + 1))
        )
        for first in range(0, len(step), most):
            packed = step[first : first + most]
            metas = b"".join(index.metas(packed))
            sub += len(packed)
            place = tombstone_blocks.add(
                batch, tables, content.revision + 1, sub - 1, packed, metas
            )
            deletion.packs.append(place)
            deletion.detach(packed, metas)
        tables.write(batch)
        yield
    return deletion


def erase_ahead(content: Content) -> None:
    """Removes the packs that an abandoned delete has written ahead."""
    tables = content.tables
    written = tombstone_blocks.places(tables.state)
    batch = new_batch()
    for place in written[tombstone_blocks.up_to(written, content.revision) :]:
        batch.delete(place.row, tables.events_family)
        tombstone_blocks.forget(batch, place)
    tables.write(batch)


def in_order(content: Content, keys: set[bytes]) -> Steps[Iterable[bytes]]:
    """Sorts live keys."""
    if len(keys) * _SPARSE > len(content):
        # To pick them from all live keys takes a tenth of the time.
        return filter(keys.__contains__, content.keys)
    left = iter(keys)
    runs: deque[list[bytes]] = deque()
    while run := sorted(islice(left, _STEP)):
        runs.append(run)
        yield
    return (yield from merged(runs))


_SPARSE: Final = 20

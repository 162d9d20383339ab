"""Deletes many keys incrementally, since a single step would block the event loop for seconds.

The delete's events are staged first: they are written as tombstone blocks at the next revision,
where they are invisible because no reader goes beyond the keyspace's revision. Then all keys are
removed from memory and from the latest table in one step. A member that crashes in between applies
the same request again after its restart, and writes the same blocks.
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
"""A long computation as a generator, which yields wherever the event loop may run other work."""

# The next two are not Final, so that the simulation can lower them even in a compiled module.
LARGE = 2000
"""Deletes of more keys than this are incremental; smaller ones take less than 10 ms."""

_STEP = 4000
"""Keys handled per step, which then takes about 2 ms."""

_PACK_BYTES: Final = 1 << 20
"""Approximate limit on the total size of the keys in one tombstone block."""

_NO_LEASE: Final = bytes(8)


class NotAtOnceError(Exception):
    """Signals that a request must be applied incrementally, because it is slow or reads the
    backend.

    The request has changed nothing yet. The caller runs `steps` once all earlier changes are
    written to the backend.
    """

    def __init__(self, steps: Steps[tuple[int, bytes]]) -> None:
        super().__init__()
        self.steps = steps


class Deletion:
    """The live keys that one bulk delete removes, in key order, with their tombstone blocks."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.spans: list[tuple[bytes, bytes]] = []
        """First and last key of each contiguous run: one that has no other live key in between."""
        self._end = -1
        """Position just past the last span, in the list of live keys before the delete."""
        self.scattered: list[bytes] = []
        """The keys that are in no span."""
        self.again: list[bytes] = []
        """Keys put earlier in the same transaction. They are deleted individually."""
        self.packs: list[tombstone_blocks.Place] = []
        self.leased: dict[bytes, list[bytes]] = {}
        """The keys that have a lease, by lease ID (8 bytes, big-endian)."""

    def add(self, keys: list[bytes], first: int, last: int) -> None:
        """Adds sorted keys that lie at positions [first, last) in the list of live keys."""
        self.keys += keys
        if last - first > len(keys):
            self.scattered += keys
            return
        start = self.spans.pop()[0] if self._end == first else keys[0]
        self.spans.append((start, keys[-1]))
        self._end = last

    def detach(self, keys: list[bytes], metas: bytes) -> None:
        """Records the lease of each key. `metas` is the keys' concatenated `META` records."""
        lease = metas[META_SIZE - 8 : META_SIZE]
        # Usually all keys have the same lease, or none. Comparing byte columns detects that
        # cheaply.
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
        """Records keys that the same transaction has put and will delete after the others.

        Such keys may lie inside a span, and spans are removed whole. So if there are any, all spans
        are dissolved.
        """
        if again:
            self.again, self.spans, self.scattered = again, [], self.keys


def write_ahead(content: Content, keys: Iterable[bytes], sub: int) -> Steps[Deletion]:
    """Writes the tombstone blocks for deleting `keys`, which must be live and sorted.

    `sub` is the number of earlier changes in the same transaction. The keys stay live until
    `Keyspace.bulk_delete` is called with the result.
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
    """Removes the tombstone blocks that an abandoned bulk delete has staged."""
    tables = content.tables
    written = tombstone_blocks.places(tables.state)
    batch = new_batch()
    for place in written[tombstone_blocks.up_to(written, content.revision) :]:
        batch.delete(place.row, tables.events_family)
        tombstone_blocks.forget(batch, place)
    tables.write(batch)


def in_order(content: Content, keys: set[bytes]) -> Steps[Iterable[bytes]]:
    """Sorts a set of live keys incrementally."""
    if len(keys) * _SPARSE > len(content):
        # Filtering the sorted list of all live keys takes a tenth of the time of sorting.
        return filter(keys.__contains__, content.keys)
    left = iter(keys)
    runs: deque[list[bytes]] = deque()
    while run := sorted(islice(left, _STEP)):
        runs.append(run)
        yield
    return (yield from merged(runs))


_SPARSE: Final = 20
"""A set is sorted, not filtered out of all live keys, if those are this many times more."""

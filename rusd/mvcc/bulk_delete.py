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
from rusd.mvcc.sorted_keys import merge_sorted_runs
from rusd.mvcc.state import KeyspaceState

T = TypeVar("T")

Steps = Generator[None, None, T]
"""A long computation as a generator, which yields wherever the event loop may run other work."""

# The next two are not Final, so that the simulation can lower them even in a compiled module.
INCREMENTAL_THRESHOLD_KEYS = 2000
"""Deletes of more keys than this are incremental; smaller ones take less than 10 ms."""

_KEYS_PER_STEP = 4000
"""Keys handled per step, which then takes about 2 ms."""

_MAX_BLOCK_KEY_BYTES: Final = 1 << 20
"""Approximate limit on the total size of the keys in one tombstone block."""

_NO_LEASE: Final = bytes(8)


class IncrementalApplyRequiredError(Exception):
    """Signals that a request must be applied incrementally, because it is slow or reads the
    backend.

    The request has changed nothing yet. The caller runs `steps` once all earlier changes are
    written to the backend.
    """

    def __init__(self, steps: Steps[tuple[int, bytes]]) -> None:
        super().__init__()
        self.steps = steps


class BulkDelete:
    """The live keys that one bulk delete removes, in key order, with their tombstone blocks."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.spans: list[tuple[bytes, bytes]] = []
        """First and last key of each contiguous run: one that has no other live key in between."""
        self._last_span_end = -1
        """Position just past the last span, in the list of live keys before the delete."""
        self.scattered_keys: list[bytes] = []
        """The keys that are in no span."""
        self.keys_put_in_txn: list[bytes] = []
        """Keys put earlier in the same transaction. They are deleted individually."""
        self.tombstone_blocks: list[tombstone_blocks.BlockHandle] = []
        self.keys_by_lease: dict[bytes, list[bytes]] = {}
        """The keys that have a lease, by lease ID (8 bytes, big-endian)."""

    def add(self, keys: list[bytes], first: int, last: int) -> None:
        """Adds sorted keys that lie at positions [first, last) in the list of live keys."""
        self.keys += keys
        if last - first > len(keys):
            self.scattered_keys += keys
            return
        start = self.spans.pop()[0] if self._last_span_end == first else keys[0]
        self.spans.append((start, keys[-1]))
        self._last_span_end = last

    def record_leases(self, keys: list[bytes], metas: bytes) -> None:
        """Records the lease of each key. `metas` is the keys' concatenated `META` records."""
        lease = metas[META_SIZE - 8 : META_SIZE]
        # Usually all keys have the same lease, or none. Comparing byte columns detects that
        # cheaply.
        if all(
            metas[META_SIZE - 8 + offset :: META_SIZE] == lease[offset : offset + 1] * len(keys)
            for offset in range(8)
        ):
            if lease != _NO_LEASE:
                self.keys_by_lease.setdefault(lease, []).extend(keys)
            return
        for key, end in zip(keys, count(META_SIZE, META_SIZE), strict=False):
            if metas[end - 8 : end] != _NO_LEASE:
                self.keys_by_lease.setdefault(metas[end - 8 : end], []).append(key)

    def add_keys_put_in_txn(self, keys_put_in_txn: list[bytes]) -> None:
        """Records keys that the same transaction has put and will delete after the others.

        Such keys may lie inside a span, and spans are removed whole. So if there are any, all spans
        are dissolved.
        """
        if keys_put_in_txn:
            self.keys_put_in_txn, self.spans, self.scattered_keys = keys_put_in_txn, [], self.keys


def stage_tombstones(content: KeyspaceState, keys: Iterable[bytes], sub: int) -> Steps[BulkDelete]:
    """Writes the tombstone blocks for deleting `keys`, which must be live and sorted.

    `sub` is the number of earlier changes in the same transaction. The keys stay live until
    `Keyspace.bulk_delete` is called with the result.
    """
    index, live, backend = content.index, content.keys, content.backend
    deletion = BulkDelete()
    remaining = iter(keys)
    while step := list(islice(remaining, _KEYS_PER_STEP)):
        deletion.add(step, live.bisect_left(step[0]), live.bisect_right(step[-1]))
        batch = new_batch()
        keys_per_block = max(
            1,
            min(
                tombstone_blocks.MAX_BLOCK_KEYS,
                len(step) * _MAX_BLOCK_KEY_BYTES // (sum(map(len, step)) + 1),
            ),
        )
        for first in range(0, len(step), keys_per_block):
            block_keys = step[first : first + keys_per_block]
            metas = b"".join(index.metas(block_keys))
            sub += len(block_keys)
            handle = tombstone_blocks.add_block(
                batch, backend, content.revision + 1, sub - 1, block_keys, metas
            )
            deletion.tombstone_blocks.append(handle)
            deletion.record_leases(block_keys, metas)
        backend.write(batch)
        yield
    return deletion


def discard_staged_tombstones(content: KeyspaceState) -> None:
    """Removes the tombstone blocks that an abandoned bulk delete has staged."""
    backend = content.backend
    written = tombstone_blocks.read_handles(backend.state)
    batch = new_batch()
    for handle in written[tombstone_blocks.count_up_to(written, content.revision) :]:
        batch.delete(handle.row, backend.events_family)
        tombstone_blocks.delete_handle(batch, handle)
    backend.write(batch)


def sort_live_keys(content: KeyspaceState, keys: set[bytes]) -> Steps[Iterable[bytes]]:
    """Sorts a set of live keys incrementally."""
    if len(keys) * _MIN_SPARSENESS_TO_SORT > len(content):
        # Filtering the sorted list of all live keys takes a tenth of the time of sorting.
        return filter(keys.__contains__, content.keys)
    remaining = iter(keys)
    runs: deque[list[bytes]] = deque()
    while run := sorted(islice(remaining, _KEYS_PER_STEP)):
        runs.append(run)
        yield
    return (yield from merge_sorted_runs(runs))


_MIN_SPARSENESS_TO_SORT: Final = 20
"""A set is sorted, not filtered out of all live keys, if those are this many times more."""

"""Deletes many keys incrementally, since a single step would block the event loop for seconds.

The delete's events are staged first: they are written as tombstone blocks at the next revision,
where they are invisible because no reader goes beyond the keyspace's revision. Then all keys are
removed from memory and from the latest table in one step. A member that crashes in between discards
the blocks at its restart, and applies the request again.
"""

from collections import deque
from collections.abc import Iterable
from itertools import count
from typing import Final

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import new_batch
from rusd.mvcc.store.prefix_quotas import UsageChanges
from rusd.mvcc.store.rows import KEY_META_BYTES, size_in_meta
from rusd.mvcc.store.sorted_keys import merge_sorted_runs
from rusd.mvcc.store.state import KeyspaceState
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import Steps, batched

_NO_LEASE: Final = bytes(8)


class BulkDelete:
    """A large delete that is prepared but not yet applied: the sorted keys to remove, and the
    tombstones already written for them.
    """

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.contiguous_ranges: list[tuple[bytes, bytes]] = []
        """The first and last key of each contiguous range of keys to delete.

        No surviving key lies inside such a range, so one RocksDB range deletion removes it.
        """
        self._last_range_end_index = -1
        """The index, in the sorted list of all keys, just past the last contiguous range added to
        `contiguous_ranges`.

        Keys that start at this index extend that range.
        """
        self.scattered_keys: list[bytes] = []
        """The keys that must be deleted one by one, because they are interleaved with keys that
        stay.
        """
        self.tombstone_blocks: list[tombstone_blocks.BlockHandle] = []
        self.live_bytes = 0
        """The total size of `keys` and their values."""
        self.usage_changes: UsageChanges = {}
        """What deleting `keys` frees under prefix quotas."""
        self.keys_by_lease: dict[bytes, list[bytes]] = {}
        """The keys to delete that are attached to a lease, grouped by lease ID (8 bytes,
        big-endian).
        """

    def add(self, keys: list[bytes], first: int, last: int) -> None:
        """Adds sorted `keys` to the delete.

        `first` is the index of the first of them in the sorted list of all keys, and `last` the
        index just past the last. If no other key lies in between, they are deleted as one range.
        """
        self.keys += keys
        if last - first > len(keys):
            self.scattered_keys += keys
            return
        start = self.contiguous_ranges.pop()[0] if self._last_range_end_index == first else keys[0]
        self.contiguous_ranges.append((start, keys[-1]))
        self._last_range_end_index = last

    def record_leases(self, keys: list[bytes], metas: bytes) -> None:
        """Groups `keys` by lease ID in `keys_by_lease`, so that the delete can detach them from
        their leases.

        `metas` is the concatenation of the keys' fixed-size metadata records.
        """
        lease = metas[KEY_META_BYTES - 8 : KEY_META_BYTES]
        # Usually all keys have the same lease, or none. To detect that without a loop over the
        # keys, compare each of the lease ID's 8 bytes across all records at once.
        if all(
            metas[KEY_META_BYTES - 8 + offset :: KEY_META_BYTES]
            == lease[offset : offset + 1] * len(keys)
            for offset in range(8)
        ):
            if lease != _NO_LEASE:
                self.keys_by_lease.setdefault(lease, []).extend(keys)
            return
        for key, end in zip(keys, count(KEY_META_BYTES, KEY_META_BYTES), strict=False):
            if metas[end - 8 : end] != _NO_LEASE:
                self.keys_by_lease.setdefault(metas[end - 8 : end], []).append(key)


def stage_tombstones(
    keyspace_state: KeyspaceState, keys: Iterable[bytes], sub: int, counts: rules.KeyCountRules
) -> Steps[BulkDelete]:
    """Prepares a bulk delete: incrementally writes the tombstones of `keys` at the next revision,
    which readers cannot see yet.

    `keys` must exist and be sorted. They stay readable until `Keyspace.bulk_delete` is called with
    the result. `sub` is the number of earlier changes in the same transaction.
    """
    index = keyspace_state.index
    live = keyspace_state.keys
    backend = keyspace_state.backend
    deletion = BulkDelete()
    for step in batched(keys, counts.staged_keys_per_step):
        deletion.add(step, live.bisect_left(step[0]), live.bisect_right(step[-1]))
        batch = new_batch()
        keys_per_block = max(
            1,
            min(
                counts.max_block_keys,
                len(step) * rules.MAX_BLOCK_KEY_BYTES // (sum(map(len, step)) + 1),
            ),
        )
        for first in range(0, len(step), keys_per_block):
            block_keys = step[first : first + keys_per_block]
            block_metas = index.metas(block_keys)
            for meta in block_metas:
                deletion.live_bytes += size_in_meta(meta)
            metas = b"".join(block_metas)
            sub += len(block_keys)
            handle = tombstone_blocks.add_block(
                batch, backend, keyspace_state.revision + 1, sub - 1, block_keys, metas
            )
            deletion.tombstone_blocks.append(handle)
            deletion.record_leases(block_keys, metas)
        backend.write(batch)
        if keyspace_state.quotas.is_active:
            for key in step:
                keyspace_state.quotas.predict(deletion.usage_changes, key, 0, only_counted=True)
        yield None
    return deletion


def discard_staged_tombstones(keyspace_state: KeyspaceState) -> None:
    """Removes the tombstones that an unfinished bulk delete has written ahead of the current
    revision.
    """
    backend = keyspace_state.backend
    written = tombstone_blocks.read_handles(backend.state)
    batch = new_batch()
    for handle in written[tombstone_blocks.count_up_to(written, keyspace_state.revision) :]:
        batch.delete(handle.row, backend.events_family)
        tombstone_blocks.delete_handle(batch, handle)
    backend.write(batch)


def sort_live_keys(
    keyspace_state: KeyspaceState, keys: set[bytes], counts: rules.KeyCountRules
) -> Steps[Iterable[bytes]]:
    """Returns a large set of existing keys in sorted order, yielding to the event loop while it
    sorts.
    """
    if len(keys) * _SORT_VS_FILTER_SIZE_RATIO > len(keyspace_state):
        # The set is a large part of the keyspace. Filtering the sorted list of all live keys is
        # then faster than sorting the set.
        return filter(keys.__contains__, keyspace_state.keys)
    runs: deque[list[bytes]] = deque()
    for run in batched(keys, counts.staged_keys_per_step):
        runs.append(sorted(run))
        yield None
    return (yield from merge_sorted_runs(runs))


_SORT_VS_FILTER_SIZE_RATIO: Final = 20
"""Chooses how `sort_live_keys` orders a set of keys.

It sorts the set if the keyspace has at least this many times as many keys. Otherwise it is faster
to filter the sorted list of all keys.
"""

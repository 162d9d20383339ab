"""The stored state of a keyspace: its backend, in-memory index and value cache.

The backend holds the live keys and all uncompacted history. Memory holds the sorted keys, 40 bytes
of metadata per key (`rows.KEY_META_STRUCT`), and recently used values.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, cast

from rocksdict import ColumnFamily

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import Backend, get, new_batch, scan
from rusd.mvcc.store.disk_reader import DiskReader
from rusd.mvcc.store.encoding import REVISION_BYTES, varint
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.key_index import KeyIndex, total_key_cost
from rusd.mvcc.store.metadata import (
    IMPORTED_REVISION_ROW,
    read_durable_log_position,
    read_store_metadata,
)
from rusd.mvcc.store.prefix_quotas import PrefixQuotaTable
from rusd.mvcc.store.range_counts import RangeCounts
from rusd.mvcc.store.rows import (
    KEY_META_BYTES,
    KEY_META_STRUCT,
    NO_LEASE,
    lease_in_meta,
    size_in_meta,
)
from rusd.mvcc.store.sorted_keys import SortedKeys


class KeyMeta(NamedTuple):
    """The metadata of a live key: its revisions, version and lease ID."""

    mod_revision: int
    sub_revision: int
    create_revision: int
    version: int
    lease: int


KeyChange = tuple[bytes, bytes, bytes]
"""One put or delete, for watchers: (key, serialized event, packed revision of the key's previous
version).

The revision is `NO_REVISION` for a new key. This is a plain tuple because constructing a named
tuple takes a microsecond in compiled code.
"""


class PendingWrites:
    """The changes not yet written to the backend, including those of the current transaction."""

    __slots__ = (
        "batch",
        "changed_keys",
        "changes",
        "copied_bytes",
        "has_bulk_delete",
        "put",
        "revision",
        "revision_bytes",
        "revision_varint",
        "sub_revision",
        "visited_keys",
    )

    def __init__(self, revision: int) -> None:
        self.batch = new_batch()
        self.put: Callable[[bytes, bytes, ColumnFamily], None] = self.batch.put
        self.changed_keys: list[bytes] = []
        """The keys put or deleted since the last write to the backend, once per change."""
        self.copied_bytes = 0
        """The size of the stored values that puts with `ignore_value` have added to the batch."""
        self.visited_keys = 0
        """The keys in the ranges of the transactions since the last write to the backend."""
        self.begin_txn(revision)

    def clear(self) -> None:
        """Starts a new batch, after the previous one was written."""
        self.batch = new_batch()
        self.put = self.batch.put
        self.changed_keys.clear()
        self.copied_bytes = self.visited_keys = 0

    def begin_txn(self, revision: int) -> None:
        """Starts a transaction, which creates `revision` if it changes anything."""
        self.revision_varint = varint(revision)
        self.revision = revision
        self.revision_bytes = revision.to_bytes(8, "big")
        self.sub_revision = 0
        """The next sub-revision, which is the number of changes in the current transaction."""
        self.changes: list[KeyChange] = []
        """The changes of the current transaction. Collected only if there are watchers."""
        self.has_bulk_delete = False
        """Whether the current transaction includes a bulk delete.

        If so, `changes` is incomplete, and watchers read the transaction's events from the backend.
        """


class KeyspaceState:
    """The part of a keyspace that installing a snapshot replaces: backend, index and caches.

    The index, `get`, `live_keys` and `count` reflect a change immediately. The backend reflects it
    only after `Keyspace.write`.
    """

    def __init__(
        self,
        backend: Backend,
        cache_bytes: int,
        attach: Callable[[int, bytes], None],
        disk: DiskReader,
    ) -> None:
        """Loads the index from the backend, and calls `attach(lease, key)` for each leased key."""
        self.backend = backend
        self.disk = disk
        self.index = KeyIndex()
        self.has_large_values = False
        """Whether any key may have a value too large for the `latest` table.

        If so, a range read must be ready to fetch values from the `events` table.
        """
        keys: list[bytes] = []
        live_bytes = 0
        for key, value in scan(backend.latest, b"", None):
            keys.append(key)
            meta = self.index.shard(key)[key] = value[:KEY_META_BYTES]
            live_bytes += size_in_meta(meta)
            if not meta.endswith(NO_LEASE):
                attach(lease_in_meta(meta), key)
            if len(value) == KEY_META_BYTES:
                self.has_large_values = True
        self.keys = SortedKeys(keys)
        self.key_bytes = total_key_cost(keys)
        """The `key_cost` of all live keys."""
        self.written_key_bytes = self.key_bytes
        """The same without the pending changes."""
        self.live_bytes = live_bytes
        """The total size of the live keys and their values."""
        self.written_live_bytes = live_bytes
        self.written_totals = (-1, -1, -1)
        """What the last `Keyspace.write` has stored in `TOTALS_ROW`."""
        self.quotas = PrefixQuotaTable(backend.state, self.index, self.keys)
        self.range_counts = RangeCounts()
        self.young_cache: dict[bytes, bytes] = {}
        """The young generation of the value cache. When it is full, it becomes the old
        generation.
        """
        self.old_cache: dict[bytes, bytes] = {}
        self.young_cache_bytes = 0
        self.keys_only_cache: dict[bytes, bytes] = {}
        """Cached KeyValues without values, because Kubernetes repeats `keys_only` ranges.

        They always match the backend: a key is evicted when its change is written, and the cache is
        bypassed while changes are pending.
        """
        self._keys_only_cache_bytes = 0
        self.generation_bytes = cache_bytes // 2
        """How much can be added to the value cache before the first of it may be evicted."""
        self.durable_log_position = read_durable_log_position(backend.state)
        """The last log entry fsynced to this member's WAL, while later entries are already applied;
        otherwise None.
        """
        self._load_metadata()
        self.oldest_complete_revision = self.compacted_revision
        """From this revision on, physical compaction has deleted no event yet."""

    def _load_metadata(self) -> None:
        state = self.backend.state
        (
            self.revision,
            self.compacted_revision,
            self.physically_compacted_revision,
            self.consistent_index,
        ) = read_store_metadata(state)
        self.imported_revision = int.from_bytes(get(state, IMPORTED_REVISION_ROW) or b"", "big")
        """The history up to this revision came from a snapshot file, and may lack any record."""
        self.pending = PendingWrites(self.revision + 1)
        # A large delete writes its lists of deleted keys (tombstone blocks) before it commits.
        # Ignore blocks beyond the current revision: their delete has not finished.
        found = tombstone_blocks.read_handles(state)
        self.tombstone_blocks = found[: tombstone_blocks.count_up_to(found, self.revision)]
        """The locations of the tombstone blocks (the rows written by bulk deletes) that are not
        compacted yet, in revision order.
        """

    def __len__(self) -> int:
        return len(self.keys)

    def free_index(self) -> None:
        """Frees the in-memory key index, once this state is no longer used.

        It is meant for a worker thread, and removes one key at a time so that it never holds the
        GIL for long.
        """
        while self.keys:
            key = self.keys.pop()
            self.index.shard(key).pop(key, None)

    def meta(self, key: bytes) -> KeyMeta | None:
        """Returns the metadata of a key, or None if it is not live."""
        row = self.index.get(key)
        return None if row is None else KeyMeta._make(KEY_META_STRUCT.unpack(row))

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue, or None if it is not live. Raises
        `BackendError`.
        """
        encoded_kv = self.get_cached(key)
        if encoded_kv is None and (meta := self.index.get(key)) is not None:
            # Read even a small value from the events table, although RocksDB's `latest` table has a
            # copy. The events table's SST files rarely overlap, so a lookup checks fewer files.
            event = self.disk.get(self.backend.events, meta[:REVISION_BYTES])
            encoded_kv = self._read_copy(key, meta) if event is None else event[REVISION_BYTES:]
            self._cache_kv(key, encoded_kv)
        return encoded_kv

    def get_cached(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue, or None if it is not cached or not live."""
        encoded_kv = self.young_cache.get(key)
        if encoded_kv is None:
            # The cache has two generations, young and old. A hit in the old one needs no check that
            # the key still exists, because a delete evicts the key from both.
            encoded_kv = self.old_cache.get(key)
            if encoded_kv is not None:
                self._cache_kv(key, encoded_kv)
        return encoded_kv

    def _read_copy(self, key: bytes, meta: bytes) -> bytes:
        """Reads a small KeyValue whose event is lost, as while a salvage replays the WAL."""
        encoded_kv = (get(self.backend.latest, key) or b"")[KEY_META_BYTES:]
        if not encoded_kv:
            raise CorruptBackendError(
                f"the events table lacks {key!r} at {meta[:REVISION_BYTES].hex()}"
            )
        return encoded_kv

    def is_cached(self, key: bytes) -> bool:
        """Returns whether the value cache has a key's value."""
        return key in self.young_cache or key in self.old_cache

    def cache_event(self, key: bytes, row: bytes, event: bytes) -> None:
        """Caches `event`, read earlier from the events table's `row`, unless `key` has changed."""
        meta = self.index.get(key)
        # Safety: the key may have changed since the prefetch, and a stale value must not be cached.
        if meta is not None and meta.startswith(row):
            self._cache_kv(key, event[REVISION_BYTES:])

    def live_keys(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterates over the live keys in [start, end) in order. An `end` of None is unbounded."""
        return self.keys.irange(start, end, inclusive=(True, False))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Returns the number of live keys in [start, end), without iterating over them."""
        last = len(self.keys) if end is None else self.keys.bisect_left(end)
        return max(0, last - self.keys.bisect_left(start))

    def cached_range(self, start: bytes, count: int, max_bytes: int) -> list[bytes] | None:
        """Returns the encoded KeyValues of the first `count` keys at or after `start`, using the
        value cache.

        Returns None if so many are missing from the cache that scanning the backend is faster, or
        if large values make the result exceed `max_bytes`, or if a slow disk would have to be read.
        """
        first = self.keys.bisect_left(start)
        found: list[bytes] = []
        for begin in range(first, first + count, _CACHE_LOOKUP_BATCH_KEYS):
            keys = self.keys[begin : min(begin + _CACHE_LOOKUP_BATCH_KEYS, first + count)]
            encoded_kvs = list(map(self.young_cache.get, keys))
            missing = [keys[at] for at, encoded_kv in enumerate(encoded_kvs) if encoded_kv is None]
            if (
                len(missing) > MAX_CACHE_MISSES_PER_BATCH
                and sum(key not in self.old_cache for key in missing) > MAX_CACHE_MISSES_PER_BATCH
            ):
                return None
            if missing:
                encoded_kvs = [
                    encoded_kv or (self.get_cached(key) if self.disk.is_slow else self.get(key))
                    for key, encoded_kv in zip(keys, encoded_kvs, strict=True)
                ]
                if not all(encoded_kvs):
                    return None
            batch = cast("list[bytes]", encoded_kvs)
            if self.has_large_values:
                max_bytes -= sum(map(len, batch))
                if max_bytes < 0:
                    return None
            found += batch
        return found

    def cache_range(self, start: bytes, encoded_kvs: list[bytes]) -> None:
        """Adds the result of a range read to the value cache, unless it is too large.

        `encoded_kvs` must be the current KeyValues of the first keys at or after `start`.
        """
        if sum(map(len, encoded_kvs)) * _MIN_RANGES_PER_CACHE_GENERATION <= self.generation_bytes:
            first = self.keys.bisect_left(start)
            for key, encoded_kv in zip(
                self.keys[first : first + len(encoded_kvs)], encoded_kvs, strict=True
            ):
                self._cache_kv(key, encoded_kv)

    def _cache_kv(self, key: bytes, encoded_kv: bytes) -> None:
        if self.pending.changed_keys and self._is_young_cache_full():
            # The cache is full, and cannot evict while writes are pending, because their values
            # exist only in the cache. Skip caching, or a transaction that reads many values would
            # grow the cache without bound.
            return
        self.young_cache[key] = encoded_kv
        self.young_cache_bytes += len(key) + len(encoded_kv)
        self.rotate_cache()

    def cache_keys_only(self, key: bytes, encoded_kv: bytes) -> None:
        """Adds to the `keys_only` cache, which is emptied once it has taken in a generation."""
        self._keys_only_cache_bytes += len(key) + len(encoded_kv) + _CACHE_ENTRY_OVERHEAD_BYTES // 2
        if self._keys_only_cache_bytes > self.generation_bytes:
            self.keys_only_cache.clear()
            self._keys_only_cache_bytes = 0
        self.keys_only_cache[key] = encoded_kv

    def evict_changed_from_keys_only_cache(self) -> None:
        """Evicts changed keys from the `keys_only` cache. Must run whenever pending changes are
        written.
        """
        cached = self.keys_only_cache
        changed = self.pending.changed_keys
        if len(changed) > len(cached):
            cached.clear()
        else:
            for key in changed:
                cached.pop(key, None)

    def rotate_cache(self) -> None:
        """Evicts from the two-generation value cache: when the young generation is full, it
        replaces the old one.

        Does nothing while writes are pending, because their values can be read only from the cache.
        """
        if self._is_young_cache_full() and not self.pending.changed_keys:
            self.old_cache = self.young_cache
            self.young_cache = {}
            self.young_cache_bytes = 0

    def _is_young_cache_full(self) -> bool:
        size = self.young_cache_bytes + len(self.young_cache) * _CACHE_ENTRY_OVERHEAD_BYTES
        return size > self.generation_bytes

    def rollback(self) -> None:
        """Discards the pending changes, so that memory matches the backend again.

        This also works for a transaction that was interrupted halfway. It takes about 5 us per
        changed key, and counts the keys under prefix quotas again.
        """
        self._rollback_keys()
        self.key_bytes = self.written_key_bytes
        self.live_bytes = self.written_live_bytes
        self.quotas = PrefixQuotaTable(self.backend.state, self.index, self.keys)

    def _rollback_keys(self) -> None:
        changed = set(self.pending.changed_keys)
        has_bulk_delete = self.pending.has_bulk_delete
        self._load_metadata()
        index = self.index
        for key in changed:
            self.young_cache.pop(key, None)
            self.old_cache.pop(key, None)
            row = get(self.backend.latest, key)
            if row is None:
                index.shard(key).pop(key, None)
            else:
                index.shard(key)[key] = row[:KEY_META_BYTES]
        if has_bulk_delete:
            # Rebuild the sorted keys from the index: `bulk_delete` may have been interrupted while
            # it changed them.
            self.keys = SortedKeys(index)
            return
        for key in changed:
            if (key in self.keys) != (key in index):
                (self.keys.add if key in index else self.keys.remove)(key)


_CACHE_ENTRY_OVERHEAD_BYTES: Final = 200
"""Approximate extra memory per cached KeyValue: two object headers and a dictionary slot."""

_CACHE_LOOKUP_BATCH_KEYS: Final = 500
"""How many keys a range read looks up in the value cache before it checks the number of misses."""

MAX_CACHE_MISSES_PER_BATCH: Final = 16
"""The most cache misses that a range read tolerates per batch of keys before it scans the backend
instead.

Up to this many point reads are faster than scanning a batch of 500 keys.
"""

_MIN_RANGES_PER_CACHE_GENERATION: Final = 8
"""The result of a range read is cached only if it takes at most 1/N of a value cache generation,
where N is this number.

This keeps one large read from evicting everything else.
"""

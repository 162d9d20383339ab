"""The MVCC keyspace and its write transactions.

A transaction is a series of `put` and `delete` calls followed by `end_txn`. Changes accumulate in a
batch until `write` passes them to RocksDB or `rollback` discards them.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse, repeat
from time import monotonic
from typing import Final, Protocol

from rocksdict import WriteBatch

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import Backend
from rusd.mvcc.store.bulk_delete import (
    BulkDelete,
    discard_staged_tombstones,
    sort_live_keys,
    stage_tombstones,
)
from rusd.mvcc.store.change_capture import ChangeCapture
from rusd.mvcc.store.consistency import totals_mismatch
from rusd.mvcc.store.disk_reader import DiskReader
from rusd.mvcc.store.encoding import (
    NO_REVISION,
    REVISION_BYTES,
    REVISION_STRUCT,
    U64,
    delete_event,
    encode_kv,
    event_key,
    signed_varint,
    u32,
    u64,
    u64_at,
    varint,
)
from rusd.mvcc.store.errors import (
    BackendError,
    CompactedError,
    CorruptBackendError,
    FutureRevisionError,
)
from rusd.mvcc.store.events import read_bulk_delete
from rusd.mvcc.store.journal import HeldHistory, Journal, delete_journal
from rusd.mvcc.store.key_index import key_cost, total_key_cost
from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.mvcc.store.metadata import (
    COMPACTED_ROW,
    CONSISTENT_INDEX_ROW,
    CONSISTENT_INDEX_STRUCT,
    DURABLE_LOG_POSITION_ROW,
    DURABLE_LOG_POSITION_STRUCT,
    IMPORTED_REVISION_ROW,
    PHYSICALLY_COMPACTED_ROW,
    REVISION_ROW,
    TOTALS_ROW,
    TOTALS_STRUCT,
    ConsistentIndex,
    DurableLogPosition,
)
from rusd.mvcc.store.prefix_quotas import PrefixQuotaTable
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.mvcc.store.rows import (
    CREATE_REVISION_OFFSET,
    DELETED,
    KEY_META_BYTES,
    NO_LEASE,
    OVERWRITTEN,
    VERSION_OFFSET,
    history_row,
    latest_value,
    lease_in_meta,
    pack_meta,
    size_in_meta,
)
from rusd.mvcc.store.sorted_keys import SortedKeys
from rusd.mvcc.store.state import KeyChange, KeyMeta, KeyspaceState
from rusd.pb.kv_pb2 import KeyValue
from rusd.runtime import replicated_rules as rules
from rusd.runtime.cycle_collector import hide_containers
from rusd.runtime.memory_plan import plan_memory
from rusd.runtime.steps import Steps

TxnChanges = tuple[int, Iterable[KeyChange]]
"""A revision and its changes in order: a list, or `StoredChanges` for a very large transaction."""

DISCARDED_CHANGES: Final[Iterable[KeyChange]] = ()
"""Stands for the changes of its revision and of all up to the next listed one, which were too large
to keep in memory. Watchers must catch up from the backend.
"""


def oldest_revision(transactions: Sequence[TxnChanges]) -> int:
    """Returns the revision of the first of `transactions`."""
    revision, _ = transactions[0]
    return revision


def newest_revision(transactions: Sequence[TxnChanges]) -> int:
    """Returns the revision of the last of `transactions`."""
    revision, _ = transactions[-1]
    return revision


class StoredChanges:
    """The changes of one revision, read from the events table on each iteration."""

    def __init__(self, backend: Backend, revision: int) -> None:
        self._backend = backend
        self._revision = revision

    def __iter__(self) -> Iterator[KeyChange]:
        bounds = (
            REVISION_STRUCT.pack(self._revision, 0),
            REVISION_STRUCT.pack(self._revision + 1, 0),
        )
        for _, value in tombstone_blocks.scan_events(self._backend.events, *bounds):
            event = value[REVISION_BYTES:]
            yield event_key(event), event, value[:REVISION_BYTES]


class LeaseIndex(Protocol):
    """The keyspace's view of the lessor: which leases exist, and which keys are attached
    to each.
    """

    def attach(self, lease: int, key: bytes) -> None:
        """Attaches a key to a lease."""

    def detach(self, lease: int, key: bytes) -> None:
        """Detaches a key from its lease."""

    def detach_all(self, lease: int, keys: list[bytes]) -> None:
        """Detaches several keys from one lease."""

    def commit(self) -> None:
        """Marks the changes so far as written, so that `rollback` keeps them."""

    def rollback(self) -> None:
        """Reverts all changes since the last `commit`."""

    def __contains__(self, lease: int) -> bool: ...

    def __len__(self) -> int: ...


def _attach_stored(leases: LeaseIndex, lease: int, key: bytes) -> None:
    if lease not in leases:
        raise CorruptBackendError(f"the database is corrupt: a key's lease {lease:x} is missing")
    leases.attach(lease, key)


@dataclass(slots=True)
class KeyspaceCounters:
    """Operation counts since the member started, for metrics and the space quota."""

    puts: int = 0
    deletes: int = 0
    ranges: int = 0
    txns: int = 0
    written_bytes: int = 0
    """The total size of the write batches of all applied log entries."""
    compacted_events: int = 0
    """The number of stored events that physical compaction has processed."""


class Keyspace:
    """One member's multi-version key-value store. Not thread-safe: the event loop owns it."""

    def __init__(
        self,
        backend: Backend,
        leases: LeaseIndex,
        cache_bytes: int | None = None,
        now: Callable[[], float] = monotonic,
        limits: KeyspaceLimits = KEYSPACE_LIMITS,
    ) -> None:
        self.limits = limits
        memory = plan_memory()
        if cache_bytes is None:
            cache_bytes = memory.value_cache_bytes
        self.disk = DiskReader(now)
        self.state = KeyspaceState(backend, cache_bytes, partial(_attach_stored, leases), self.disk)
        """The backend, key index and caches. It is private to this package.

        Installing a snapshot replaces this object, which happens only between two log entries.
        """
        self.installed_snapshots = 0
        """How often `swap_state` has replaced the data."""
        self.now = now
        """Monotonic clock in seconds, by which long reads decide when to yield."""
        self.leases = leases
        self.counters = KeyspaceCounters()
        self.responses = ResponseBudget(memory.max_share_bytes)
        self._entry_copied_bytes = 0
        """The sum of `PendingWrites.copied_bytes` over the current log entry's written batches."""
        self._read_error_listeners: list[Callable[[BackendError], None]] = []
        self.undelivered_txns: list[TxnChanges] = []
        """Transactions not yet passed to the watchers. Collected only while `has_watchers`."""
        self.has_watchers = False
        self.on_revision: Callable[[], None] | None = None
        """Lets a checker see the state after each new revision, also within a log entry."""
        self.change_capture: ChangeCapture | None = None
        """Receives a copy of every put and delete event while this member writes the backup
        archive; otherwise None.
        """
        self.journal: Journal | None = None
        """Records each log entry's revision and lease and auth changes, for continuous backup. None
        unless the cluster has a backup archive.
        """
        self.held: HeldHistory | None = None
        """The history that is kept for the archive, even if it is compacted; None if none is."""

    def subscribe_to_read_errors(self, listener: Callable[[BackendError], None]) -> None:
        """Registers `listener` to be called with the error of each failed read."""
        self._read_error_listeners.append(listener)

    def report_read_error(self, error: BackendError) -> None:
        """Reports to the listeners that a read of the backend has failed."""
        for listener in self._read_error_listeners:
            listener(error)

    def start_capture(self, change_capture: ChangeCapture) -> None:
        """Copies every later event to `change_capture`, which replaces any previous one."""
        self.change_capture = change_capture

    def stop_capture(self, change_capture: ChangeCapture) -> None:
        """Stops copying events to `change_capture`. Does nothing if another one has replaced it."""
        if self.change_capture is change_capture:
            self.change_capture = None

    def resize_cache(self, cache_bytes: int) -> None:
        """Changes the size of the value cache. It shrinks as new values replace the old ones."""
        self.state.generation_bytes = cache_bytes // 2

    def swap_state(self, other: "Keyspace") -> None:
        """Exchanges backend, key index and caches with `other`, in order to install a snapshot.

        Reads in progress finish on the old state.
        """
        assert not self.has_unwritten_changes, "an entry is being applied"
        self.state, other.state = other.state, self.state
        self.state.disk = self.disk
        self.installed_snapshots += 1

    def free_index(self) -> None:
        """Frees the key index of a keyspace that is no longer used. Call it on a worker thread."""
        self.state.free_index()

    @property
    def backend(self) -> Backend:
        return self.state.backend

    @property
    def revision(self) -> int:
        """The current revision."""
        return self.state.revision

    @property
    def compacted_revision(self) -> int:
        """The revision of the last compaction, or `NEVER_COMPACTED`."""
        return self.state.compacted_revision

    @property
    def physically_compacted_revision(self) -> int:
        """The last compacted revision whose physical compaction has finished."""
        return self.state.physically_compacted_revision

    @property
    def consistent_index(self) -> ConsistentIndex:
        """How much of the Raft log has been applied to this keyspace."""
        return self.state.consistent_index

    @property
    def durable_log_position(self) -> DurableLogPosition | None:
        """See `set_durable_log_position`."""
        return self.state.durable_log_position

    @property
    def key_count(self) -> int:
        """The number of live keys."""
        return len(self.state)

    def hide_keys_from_collector(self) -> None:
        """Keeps the next garbage collection from taking longer with the number of keys."""
        state = self.state
        state.keys.hide_from_collector()
        state.index.hide_from_collector()
        hide_containers([state.young_cache, state.old_cache, state.keys_only_cache])

    @property
    def index_bytes(self) -> int:
        """The approximate memory of the key index."""
        return self.state.key_bytes + self.key_count * _INDEX_ENTRY_BYTES

    @property
    def quotas(self) -> PrefixQuotaTable:
        """The prefix quotas. A snapshot or a rollback replaces this object."""
        return self.state.quotas

    @property
    def has_unwritten_changes(self) -> bool:
        """Whether any key or state row has changed since the last `write`."""
        return not self.state.pending.batch.is_empty()

    def totals(self) -> tuple[int, int, int]:
        """Returns the number of live keys, their bytes with values, and the number of leases."""
        return len(self.state), self.state.live_bytes, len(self.leases)

    def verify_totals(self) -> None:
        """Raises `CorruptBackendError` unless what was loaded matches the totals that were stored
        with it. A new backend has none.
        """
        if mismatch := totals_mismatch(self.backend, self.totals()):
            raise CorruptBackendError(f"the database is corrupt: {mismatch}")

    def has_room_for(self, key_count: int) -> bool:
        """Returns whether a request that covers `key_count` keys may join the pending batch. If
        not, the batch is written first, which bounds its memory and the event loop's pause.
        """
        pending = self.state.pending
        batch_keys = max(len(pending.changed_keys) + key_count, pending.visited_keys)
        return (
            batch_keys <= self.limits.rules.max_small_request_keys
            and pending.copied_bytes <= rules.MAX_COPIED_BYTES
        )

    def check_revision(self, revision: int) -> None:
        """Raises `FutureRevisionError` or `CompactedError` if `revision` cannot be read.

        A revision of 0 or less means the latest.
        """
        if revision > self.revision:
            raise FutureRevisionError
        if 0 < revision < self.compacted_revision:
            raise CompactedError

    def is_live(self, key: bytes) -> bool:
        """Returns whether `key` exists at the current revision."""
        return key in self.state.index

    def meta(self, key: bytes) -> KeyMeta | None:
        """Returns a key's revisions, version and lease ID, or None if it is not live."""
        return self.state.meta(key)

    def size_of(self, key: bytes) -> int:
        """Returns the bytes of a key plus its value without reading it, or 0 if it is not live."""
        return size_in_meta(self.state.index.get(key))

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue, or None if it is not live. Raises
        `BackendError`.
        """
        return self.state.get(key)

    def get_cached(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue, or None if it is not cached or not live."""
        return self.state.get_cached(key)

    def live_keys(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterates over the live keys in [start, end) in order. An `end` of None is unbounded."""
        return self.state.live_keys(start, end)

    def txn_op_header(self) -> bytes:
        """Returns the serialized `header` field for the response to one operation of a transaction.

        The header contains only the revision.
        """
        pending = self.state.pending
        packed = pending.revision_varint if pending.sub_revision else varint(self.state.revision)
        return b"\x0a" + varint(len(packed) + 1) + b"\x18" + packed

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Writes a key in the current transaction. `lease` must be 0 or an existing lease ID."""
        pending = self.state.pending
        main = pending.revision_bytes
        mod = pending.revision_varint
        event_row = main + u32(pending.sub_revision)
        shard = self.state.index.shard(key)
        old = shard.get(key)
        if old is None:
            create = main
            create_varint = mod
            version = 1
        else:
            create = old[CREATE_REVISION_OFFSET:VERSION_OFFSET]
            create_varint = varint(u64_at(old, CREATE_REVISION_OFFSET))
            version = u64_at(old, VERSION_OFFSET) + 1
        value_head = b"\x2a" + varint(len(value)) if value else b""
        lease_field = b""
        lease_bytes = NO_LEASE
        if lease:
            lease_field = b"\x30" + signed_varint(lease)
            lease_bytes = lease.to_bytes(8, "big", signed=True)
        # Build the records with `%b` formats, which in compiled code only copy their parts. A join
        # would allocate a view for each part, and `pack_meta` an object for each number.
        logical_size = u32(len(key) + len(value))
        meta = b"%b%b%b%b%b" % (event_row, create, u64(version), logical_size, lease_bytes)
        head = b"\x0a%b%b\x10%b\x18%b\x20%b%b" % (
            varint(len(key)),
            key,
            create_varint,
            mod,
            varint(version),
            value_head,
        )
        size = varint(len(head) + len(value) + len(lease_field))
        encoded_kv = b"\x12%b%b%b%b" % (size, head, value, lease_field)
        replaced = self._store_put(event_row, key, encoded_kv, meta, lease, shard)
        pending.sub_revision += 1
        if self.has_watchers:
            pending.changes.append((key, encoded_kv, replaced))
        if self.change_capture is not None:
            self.change_capture.add_put(pending.revision, event_row, encoded_kv)

    def delete(self, key: bytes) -> None:
        """Deletes a live key in the current transaction."""
        pending = self.state.pending
        event_row = pending.revision_bytes + u32(pending.sub_revision)
        event = delete_event(key, pending.revision)
        replaced = self._store_delete(event_row, key, event)
        assert replaced != NO_REVISION, "the key is not live"
        pending.sub_revision += 1
        if self.has_watchers:
            pending.changes.append((key, event, replaced))
        if self.change_capture is not None:
            self.change_capture.add_delete(pending.revision, event_row, key)

    def import_record(self, packed_revision: bytes, kv: KeyValue, *, is_tombstone: bool) -> None:
        """Writes one record of a snapshot at its original revision. No transaction may be open.

        Unlike `put`, it keeps the record's create revision and version, because the key's earlier
        versions may have been compacted. A key's records must be imported in order. Watchers and
        the change capture are not notified.
        """
        key = kv.key
        revision = u64_at(packed_revision, 0)
        old = self.state.index.get(key)
        if is_tombstone:
            self._store_delete(packed_revision, key, delete_event(key, revision))
        else:
            create = kv.create_revision
            version = kv.version
            encoded_kv = encode_kv(key, create, revision, version, kv.value, kv.lease)
            # As in etcd, a key whose lease no longer exists is kept, without a lease.
            lease = kv.lease if kv.lease in self.leases else 0
            meta = pack_meta(packed_revision, encoded_kv, create, version, lease)
            shard = self.state.index.shard(key)
            self._store_put(packed_revision, key, encoded_kv, meta, lease, shard)
        if old is not None:
            # In the history row of the replaced version, store only its revision instead of all its
            # metadata, as a restore does. The metadata has lease 0 if this cluster lacks the key's
            # lease (see above). Without the metadata, readers use the stored KeyValue, which still
            # names the original lease.
            row = history_row(DELETED if is_tombstone else OVERWRITTEN, key, packed_revision)
            self.state.pending.put(row, old[:REVISION_BYTES], self.backend.history_family)
        self.advance_revision(revision)

    def advance_revision(self, revision: int) -> None:
        """Raises the current revision to at least `revision`, without writing events. No
        transaction may be open.

        The caller must compact the skipped revisions, and end all watches.
        """
        if revision > self.state.revision:
            self.state.revision = self.state.imported_revision = revision
            self.state.pending.batch.put(IMPORTED_REVISION_ROW, U64.pack(revision))
            self.state.pending.begin_txn(revision + 1)

    def _store_put(
        self,
        event_row: bytes,
        key: bytes,
        encoded_kv: bytes,
        meta: bytes,
        lease: int,
        shard: dict[bytes, bytes],
    ) -> bytes:
        """Adds a version of `key` to the tables, its `shard` of the index, its lease and the
        counters. Every put takes this path, whether it comes from a client or another cluster.

        Returns the packed revision of the replaced version, or `NO_REVISION`.
        """
        state = self.state
        put = state.pending.put
        backend = state.backend
        state.pending.changed_keys.append(key)
        old = shard.get(key)
        if old is None:
            replaced = NO_REVISION
            state.keys.add(key)
            state.key_bytes += key_cost(key)
        else:
            replaced = self._retire_version(OVERWRITTEN, event_row, key, old)
        if lease:
            self.leases.attach(lease, key)
        shard[key] = meta
        state.live_bytes += size_in_meta(meta)
        if state.quotas.is_active:
            state.quotas.record(key, size_in_meta(old), size_in_meta(meta))
        latest = latest_value(meta, encoded_kv)
        if len(latest) == KEY_META_BYTES:
            state.has_large_values = True
        put(key, latest, backend.latest_family)
        put(event_row, replaced + encoded_kv, backend.events_family)
        state.young_cache[key] = encoded_kv
        state.young_cache_bytes += len(key) + len(encoded_kv)
        self.counters.puts += 1
        return replaced

    def _store_delete(self, event_row: bytes, key: bytes, event: bytes) -> bytes:
        """Adds a tombstone for `key`, and returns the packed revision of the deleted version, or
        `NO_REVISION` if the key was not live.
        """
        state = self.state
        pending = state.pending
        backend = state.backend
        pending.changed_keys.append(key)
        old = state.index.shard(key).pop(key, None)
        replaced = NO_REVISION
        if old is not None:
            state.keys.remove(key)
            state.key_bytes -= key_cost(key)
            if state.quotas.is_active:
                state.quotas.record(key, size_in_meta(old), 0)
            state.young_cache.pop(key, None)
            state.old_cache.pop(key, None)
            pending.batch.delete(key, backend.latest_family)
            replaced = self._retire_version(DELETED, event_row, key, old)
        pending.put(event_row, replaced + event, backend.events_family)
        return replaced

    def _retire_version(self, section: bytes, event_row: bytes, key: bytes, meta: bytes) -> bytes:
        """Records that the event at `event_row` replaces the version of `key` that has `meta`, and
        returns that version's packed revision.
        """
        state = self.state
        state.live_bytes -= size_in_meta(meta)
        state.pending.put(history_row(section, key, event_row), meta, state.backend.history_family)
        if not meta.endswith(NO_LEASE):
            self.leases.detach(lease_in_meta(meta), key)
        return meta[:REVISION_BYTES]

    def stage_delete(self, keys: set[bytes] | list[bytes]) -> Steps[BulkDelete]:
        """Incrementally prepares a `bulk_delete` as the first change of the next revision.

        `keys` are live keys, as a set or a sorted list. There must be no unwritten changes.
        """
        ordered: Iterable[bytes] = keys
        if isinstance(keys, set):
            ordered = yield from sort_live_keys(self.state, keys, self.limits.rules)
        return (yield from stage_tombstones(self.state, ordered, 0, self.limits.rules))

    def discard_staged_deletes(self) -> None:
        """Removes what a failed or interrupted request has prepared for `bulk_delete`."""
        discard_staged_tombstones(self.state)

    def bulk_delete(self, deletion: BulkDelete) -> None:
        """Deletes many keys in the current transaction. `deletion` comes from `stage_tombstones`,
        which has already written their tombstones.
        """
        state = self.state
        keys = deletion.keys
        pending = state.pending
        live = state.keys
        latest = state.backend.latest_family
        pending.changed_keys += keys
        pending.has_bulk_delete = True
        state.index.remove_all(keys)
        state.key_bytes -= total_key_cost(keys)
        state.live_bytes -= deletion.live_bytes
        for (account, group), (key_count, size) in deletion.usage_changes.items():
            account.add(group, key_count, size)
        for first, last in deletion.contiguous_ranges:
            pending.batch.delete_range(first, last + b"\0", latest)
            live.remove_slice(live.bisect_left(first), live.bisect_right(last))
        for key in deletion.scattered_keys:
            pending.batch.delete(key, latest)
        if len(deletion.scattered_keys) * _REMOVE_TO_REBUILD_COST_RATIO > len(live):
            state.keys = SortedKeys(filterfalse(set(deletion.scattered_keys).__contains__, live))
        else:
            deque(map(live.remove, deletion.scattered_keys), maxlen=0)
        if pending.sub_revision:
            # This transaction has made earlier changes. Values that it has put are not in the
            # backend yet and can be read only from the cache, so evict just the deleted keys
            # instead of clearing the whole cache.
            for cache in (state.young_cache, state.old_cache):
                deque(map(cache.pop, keys, repeat(None)), maxlen=0)
        else:
            state.young_cache = {}
            state.old_cache = {}
            state.young_cache_bytes = 0
        for lease, attached in deletion.keys_by_lease.items():
            self.leases.detach_all(int.from_bytes(lease, "big", signed=True), attached)
        state.tombstone_blocks += deletion.tombstone_blocks
        if self.change_capture is not None:
            self.change_capture.add_bulk_delete(
                read_bulk_delete(state.backend.events.snapshot(), deletion.tombstone_blocks)
            )
        pending.sub_revision += len(keys)

    def end_txn(self) -> int:
        """Ends the current transaction and returns the revision, which is new if anything
        changed.
        """
        state = self.state
        pending = state.pending
        if pending.sub_revision:
            revision = state.revision = pending.revision
            if pending.has_bulk_delete:
                if self.has_watchers:
                    stored = StoredChanges(state.backend, revision)
                    self.undelivered_txns.append((revision, stored))
            elif pending.changes:
                self.undelivered_txns.append((revision, pending.changes))
            pending.begin_txn(revision + 1)
            if self.on_revision is not None:
                self.on_revision()
        return state.revision

    def compact(self, revision: int) -> None:
        """Makes reads below `revision` fail from now on. Physical compaction follows later."""
        self.state.compacted_revision = revision
        self.set_state_row(COMPACTED_ROW, U64.pack(revision))

    def finish_physical_compaction(self, batch: WriteBatch, revision: int) -> None:
        """Writes the last batch of a physical compaction, atomically with the record that it
        finished.
        """
        state = self.state
        batch.put(PHYSICALLY_COMPACTED_ROW, U64.pack(revision))
        # A tombstone block is a row that lists the keys of a large delete, and its handle says
        # where to find it. Delete the handles up to `revision`: only reads at earlier revisions
        # need them, and those are now rejected as compacted.
        obsolete_count = tombstone_blocks.count_up_to(state.tombstone_blocks, revision)
        for handle in state.tombstone_blocks[:obsolete_count]:
            tombstone_blocks.delete_handle(batch, handle)
        state.backend.write(batch)
        del state.tombstone_blocks[:obsolete_count]
        state.physically_compacted_revision = revision

    def set_consistent_index(self, index: ConsistentIndex) -> None:
        """Records how much of the Raft log is applied. The next `write` stores it."""
        self.state.consistent_index = index

    def end_entry(self, term: int, index: int, data: bytes) -> None:
        """Records that the log entry at `index`, whose payload is `data`, is completely applied."""
        state = self.state
        if self.journal is not None:
            self.journal.mark_entry(state.pending.batch, index, state.revision, data, self.held)
        state.consistent_index = ConsistentIndex(term, index)

    def clear_journal(self) -> None:
        """Deletes the backup journal's records with the next `write`, and restarts its checksum."""
        delete_journal(self.state.pending.batch)
        if self.journal is not None:
            self.journal = Journal(None, self.limits)

    def set_durable_log_position(self, position: DurableLogPosition | None) -> None:
        """Records the last log entry that is fsynced to this member's WAL, before the member
        applies a later entry.

        None means that every applied entry is fsynced.
        """
        self.state.durable_log_position = position
        if position is None:
            self.set_state_row(DURABLE_LOG_POSITION_ROW, None)

    def set_state_row(self, name: bytes, row: bytes | None) -> None:
        """Sets the row `name` in the state table, which holds leases, users and other data outside
        the keyspace.

        A `row` of None deletes it. The change reaches RocksDB with the next `write`.
        """
        batch = self.state.pending.batch
        if self.journal is not None:
            self.journal.add_change(
                batch, self.consistent_index.log_index + 1, self.revision + 1, name, row
            )
        if row is None:
            batch.delete(name)
        else:
            batch.put(name, row)

    def delete_state_rows(self, start: bytes, end: bytes) -> None:
        """Deletes the state table's rows in [start, end) with the next `write`, unjournaled."""
        self.state.pending.batch.delete_range(start, end)

    def write(self) -> None:
        """Writes the pending batch to RocksDB, atomically with the revision, the consistent index
        and the totals.
        """
        state = self.state
        pending = state.pending
        batch = pending.batch
        batch.put(REVISION_ROW, U64.pack(state.revision))
        batch.put(CONSISTENT_INDEX_ROW, CONSISTENT_INDEX_STRUCT.pack(*state.consistent_index))
        totals = self.totals()
        if totals != state.written_totals:
            batch.put(TOTALS_ROW, TOTALS_STRUCT.pack(*totals))
        if state.durable_log_position is not None:
            batch.put(
                DURABLE_LOG_POSITION_ROW,
                DURABLE_LOG_POSITION_STRUCT.pack(*state.durable_log_position),
            )
        self.counters.written_bytes += batch.size_in_bytes()
        state.backend.write(batch)
        if state.keys_only_cache:
            state.evict_changed_from_keys_only_cache()
        if pending.copied_bytes or self._entry_copied_bytes:
            self._limit_undelivered_copies()
        pending.clear()
        state.written_key_bytes = state.key_bytes
        state.written_live_bytes = state.live_bytes
        state.written_totals = totals
        if self.change_capture is not None:
            self.change_capture.commit()
        self.leases.commit()
        state.rotate_cache()

    def _limit_undelivered_copies(self) -> None:
        """Discards the changes kept for watchers once the current entry has copied many values."""
        self._entry_copied_bytes += self.state.pending.copied_bytes
        if self._entry_copied_bytes > rules.MAX_COPIED_BYTES and self.undelivered_txns:
            self.undelivered_txns = [(oldest_revision(self.undelivered_txns), DISCARDED_CHANGES)]
        # The limit on copied bytes applies per log entry, so reset the count when the entry ends.
        # `consistent_index.requests` is nonzero only while an entry is partly applied.
        if not self.consistent_index.requests:
            self._entry_copied_bytes = 0

    def rollback(self) -> None:
        """Discards all changes since the last `write`."""
        self.state.rollback()
        revision = self.state.revision
        self.undelivered_txns = [each for each in self.undelivered_txns if each[0] <= revision]
        self.leases.rollback()
        if self.change_capture is not None:
            self.change_capture.rollback()


_INDEX_ENTRY_BYTES: Final = 180
"""The memory of a live key beyond its length: two objects, a dictionary slot and a list slot."""

_REMOVE_TO_REBUILD_COST_RATIO: Final = 20
"""The cost of removing one key from the sorted key list, relative to the cost per key of rebuilding
the list.

A bulk delete uses it to choose the cheaper way.
"""

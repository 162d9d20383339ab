"""The MVCC keyspace and its write transactions.

A transaction is a series of `put` and `delete` calls followed by `end_txn`. Changes accumulate in a
batch until `write` passes them to RocksDB or `rollback` discards them.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import filterfalse, repeat
from time import monotonic
from typing import Final, Protocol

from rocksdict import WriteBatch

from rusd.mvcc import tombstone_blocks
from rusd.mvcc.backend import DamagedTableError, Tables
from rusd.mvcc.bulk_delete import Deletion
from rusd.mvcc.change_capture import Recorder
from rusd.mvcc.encoding import (
    LARGE,
    META,
    NO_LEASE,
    NO_REVISION,
    REVISION,
    U64,
    delete_event,
    escape,
    event_key,
    signed_varint,
    u32,
    u64,
    u64_at,
    varint,
)
from rusd.mvcc.journal import Journal
from rusd.mvcc.metadata import (
    APPLIED,
    APPLIED_ROW,
    COMPACTED_ROW,
    LOGGED,
    LOGGED_ROW,
    REVISION_ROW,
    SWEPT_ROW,
    LogExtent,
    Logged,
)
from rusd.mvcc.sorted_keys import Keys
from rusd.mvcc.state import Change, Content

Transaction = tuple[int, Iterable[Change]]
"""A revision and its changes in order: a list, or `StoredChanges` for a very large transaction."""


class StoredChanges:
    """The changes of one revision, read from the events table on each iteration."""

    def __init__(self, tables: Tables, revision: int) -> None:
        self._tables, self._revision = tables, revision

    def __iter__(self) -> Iterator[Change]:
        bounds = REVISION.pack(self._revision, 0), REVISION.pack(self._revision + 1, 0)
        for _, value in tombstone_blocks.events_in(self._tables.events, *bounds):
            event = value[12:]
            yield event_key(event), event, value[:12]


class Attachments(Protocol):
    """The keyspace's view of the lessor: which leases exist, and which keys are attached
    to each.
    """

    def attach(self, lease: int, key: bytes) -> None:
        """Attaches a key to a lease."""

    def detach(self, lease: int, key: bytes) -> None:
        """Detaches a key from its lease."""

    def detach_all(self, lease: int, keys: list[bytes]) -> None:
        """Detaches several keys from one lease."""

    def settle(self) -> None:
        """Marks the changes so far as written, so that `rollback` keeps them."""

    def undo(self) -> None:
        """Reverts all changes since the last `commit`."""

    def __contains__(self, lease: int) -> bool: ...


@dataclass(slots=True)
class Counters:
    """Operation counts since the member started, for metrics."""

    puts: int = 0
    deletes: int = 0
    ranges: int = 0
    txns: int = 0
    swept: int = 0
    """Events visited by physical compaction."""


class Keyspace:
    """One member's multi-version key-value store. Not thread-safe: the event loop owns it."""

    def __init__(
        self,
        tables: Tables,
        leases: Attachments,
        cache_bytes: int = 128 << 20,
        now: Callable[[], float] = monotonic,
    ) -> None:
        self.content = Content(tables, cache_bytes, leases.attach)
        """Replaced when a snapshot is installed, which happens only between two log entries."""
        self.now = now
        """Monotonic clock in seconds, by which long reads decide when to yield."""
        self.leases = leases
        self.counters = Counters()
        self._corruption_listeners: list[Callable[[DamagedTableError], None]] = []
        self.transactions: list[Transaction] = []
        """Transactions not yet passed to the watchers. Collected only while `has_watchers`."""
        self.watched = False
        self.recorder: Recorder | None = None
        """Copies all events while this member writes the archive."""
        self.journal: Journal | None = None
        """Set while the cluster has an archive."""

    def subscribe_to_corruption(self, listener: Callable[[DamagedTableError], None]) -> None:
        """Calls `listener` with each error that is passed to `on_damage` from now on."""
        self._corruption_listeners.append(listener)

    def on_damage(self, error: DamagedTableError) -> None:
        """Reports to the listeners that a read has failed because the backend is corrupt."""
        for listener in self._corruption_listeners:
            listener(error)

    def start_capture(self, recorder: Recorder) -> None:
        """Copies every later event to `recorder`, which replaces any previous one."""
        self.recorder = recorder

    def stop_capture(self, recorder: Recorder) -> None:
        """Stops copying events to `recorder`. Does nothing if another one has replaced it."""
        if self.recorder is recorder:
            self.recorder = None

    def exchange(self, other: "Keyspace") -> None:
        """Swaps state with another keyspace. Reads in progress finish on the old state."""
        assert self.content.unwritten.batch.is_empty(), "an entry is being applied"
        self.content, other.content = other.content, self.content

    @property
    def tables(self) -> Tables:
        return self.content.tables

    @property
    def revision(self) -> int:
        """The current revision."""
        return self.content.revision

    @property
    def compacted(self) -> int:
        """The revision of the last compaction, or `NEVER_COMPACTED`."""
        return self.content.compacted

    @property
    def swept(self) -> int:
        """The last compacted revision whose physical compaction has finished."""
        return self.content.swept

    @property
    def log_extent(self) -> LogExtent:
        """How much of the Raft log has been applied to this keyspace."""
        return self.content.log_extent

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's encoded KeyValue, or None if it is not live. Raises
        `CorruptBackendError`.
        """
        return self.content.get(key)

    def live(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterates over the live keys in [start, end) in order. An `end` of None is unbounded."""
        return self.content.live(start, end)

    def inner_header(self) -> bytes:
        """Returns the header field of a response inside a transaction. It has only the revision."""
        under_way = self.content.unwritten
        packed = under_way.revision_varint if under_way.sub else varint(self.content.revision)
        return b"\x0a" + varint(len(packed) + 1) + b"\x18" + packed

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Writes a key in the current transaction. `lease` must be 0 or an existing lease ID."""
        content = self.content
        unwritten, tables = content.unwritten, content.tables
        unwritten.changed.append(key)
        main, mod = unwritten.revision_bytes, unwritten.revision_varint
        place = main + u32(unwritten.sub)
        put = unwritten.put
        shard = content.index.shard(key)
        old = shard.get(key)
        if old is None:
            create, create_varint, version, replaced = main, mod, 1, NO_REVISION
            content.insert(key)
        else:
            create, create_varint = old[12:20], varint(u64_at(old, 12))
            version, replaced = u64_at(old, 20) + 1, old[:12]
            put(escape(key) + old[:8], main + old[8:12], tables.history_family)
            if not old.endswith(NO_LEASE):
                self.leases.detach(META.unpack(old)[4], key)
        value_head = b"\x2a" + varint(len(value)) if value else b""
        lease_field, lease_bytes = b"", NO_LEASE
        if lease:
            lease_field = b"\x30" + signed_varint(lease)
            lease_bytes = lease.to_bytes(8, "big", signed=True)
            self.leases.attach(lease, key)
        # When compiled, a format of only %b just copies its parts. A join would allocate a view per
        # part, and `META.pack` an object per number.
        meta = b"%b%b%b%b" % (place, create, u64(version), lease_bytes)
        head = b"\x0a%b%b\x10%b\x18%b\x20%b%b" % (
            varint(len(key)),
            key,
            create_varint,
            mod,
            varint(version),
            value_head,
        )
        size = varint(len(head) + len(value) + len(lease_field))
        item = b"\x12%b%b%b%b" % (size, head, value, lease_field)
        shard[key] = meta
        if len(item) < LARGE:
            put(key, meta + item, tables.latest_family)
        else:
            put(key, meta, tables.latest_family)
            content.has_large = True
        event = replaced + item
        put(place, event, tables.events_family)
        content.recent[key] = item
        content.recent_bytes += len(item)
        unwritten.sub += 1
        if self.watched:
            unwritten.changes.append((key, item, replaced))
        if self.recorder is not None:
            self.recorder.add(unwritten.revision, place, event)

    def delete(self, key: bytes) -> None:
        """Deletes a live key in the current transaction."""
        content = self.content
        unwritten, tables = content.unwritten, content.tables
        unwritten.changed.append(key)
        old = content.index.shard(key).pop(key)
        content.keys.remove(key)
        content.recent.pop(key, None)
        content.older.pop(key, None)
        lease = META.unpack(old)[4]
        if lease:
            self.leases.detach(lease, key)
        revision = REVISION.pack(unwritten.revision, unwritten.sub)
        event = delete_event(key, unwritten.revision)
        batch = unwritten.batch
        batch.delete(key, tables.latest_family)
        stored = old[:12] + event
        batch.put(revision, stored, tables.events_family)
        batch.put(escape(key) + old[:8], revision[:8] + old[8:12], tables.history_family)
        unwritten.sub += 1
        if self.watched:
            unwritten.changes.append((key, event, old[:12]))
        if self.recorder is not None:
            self.recorder.add(unwritten.revision, revision, stored)

    def delete_together(self, deletion: Deletion) -> None:
        """Deletes many live keys in the current transaction, after `stage_tombstones` has run."""
        content, keys = self.content, deletion.keys
        unwritten, live, latest = content.unwritten, content.keys, content.tables.latest_family
        unwritten.changed += keys
        unwritten.is_large = True
        content.index.remove_all(keys)
        for first, last in deletion.spans:
            unwritten.batch.delete_range(first, last + b"\0", latest)
            live.remove_slice(live.bisect_left(first), live.bisect_right(last))
        for key in deletion.scattered:
            unwritten.batch.delete(key, latest)
        if len(deletion.scattered) * _REBUILT > len(live):
            content.keys = Keys(filterfalse(set(deletion.scattered).__contains__, live))
        else:
            deque(map(live.remove, deletion.scattered), maxlen=0)
        if unwritten.sub:
            # Values that this transaction has put are not in the backend yet, so they must stay
            # cached.
            for items in (content.recent, content.older):
                deque(map(items.pop, keys, repeat(None)), maxlen=0)
        else:
            content.recent, content.older, content.recent_bytes = {}, {}, 0
        for lease, attached in deletion.leased.items():
            self.leases.detach_all(int.from_bytes(lease, "big", signed=True), attached)
        content.packs += deletion.packs
        if self.recorder is not None:
            self.recorder.add_packs(deletion.packs, content.tables.events.snapshot())
        unwritten.sub += len(keys)

    def end(self) -> int:
        """Ends the current transaction and returns the revision, which is new if anything
        changed.
        """
        content = self.content
        ended = content.unwritten
        if ended.sub:
            revision = content.revision = ended.revision
            if ended.is_large:
                if self.watched:
                    stored = StoredChanges(content.tables, revision)
                    self.transactions.append((revision, stored))
            elif ended.changes:
                self.transactions.append((revision, ended.changes))
            ended.begin(revision + 1)
        return content.revision

    def compact(self, revision: int) -> None:
        """Makes reads below `revision` fail from now on. Physical compaction follows later."""
        self.content.compacted = revision
        self.set_state(COMPACTED_ROW, U64.pack(revision))

    def mark_swept(self, batch: WriteBatch, revision: int) -> None:
        """Writes the last batch of a physical compaction, atomically with the record that it
        finished.
        """
        content = self.content
        batch.put(SWEPT_ROW, U64.pack(revision))
        # Only reads at older revisions need the handles of these tombstone blocks.
        old = tombstone_blocks.up_to(content.packs, revision)
        for place in content.packs[:old]:
            tombstone_blocks.forget(batch, place)
        content.tables.write(batch)
        del content.packs[:old]
        content.swept = revision

    def note_logged(self, logged: Logged | None) -> None:
        """Records how much of the WAL is durable, before an entry beyond that is applied.

        None means that every applied entry is durable.
        """
        self.content.logged = logged
        if logged is None:
            self.set_state(LOGGED_ROW, None)

    def set_state(self, name: bytes, row: bytes | None) -> None:
        """Adds a write of a state table row to the pending batch. None deletes the row."""
        batch = self.content.unwritten.batch
        if self.journal is not None:
            self.journal.add_change(
                batch, self.log_extent.position + 1, self.revision + 1, name, row
            )
        if row is None:
            batch.delete(name)
        else:
            batch.put(name, row)

    def write(self) -> None:
        """Writes the pending batch to RocksDB, atomically with the revision and the consistent
        index.
        """
        content = self.content
        unwritten = content.unwritten
        batch = unwritten.batch
        batch.put(REVISION_ROW, U64.pack(content.revision))
        batch.put(APPLIED_ROW, APPLIED.pack(*content.log_extent))
        if content.logged is not None:
            batch.put(LOGGED_ROW, LOGGED.pack(*content.logged))
        content.tables.write(batch)
        if content.bare_items:
            content.evict_changed_bare_items()
        unwritten.clear()
        if self.recorder is not None:
            self.recorder.settle()
        self.leases.settle()
        content.age()

    def undo(self) -> None:
        """Discards all changes since the last `write`."""
        self.content.undo()
        revision = self.content.revision
        self.transactions = [each for each in self.transactions if each[0] <= revision]
        self.leases.undo()
        if self.recorder is not None:
            self.recorder.undo()


_REBUILT: Final = 20
"""Removing one key from the sorted list costs as much as adding this many to a new list."""

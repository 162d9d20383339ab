"""Delivers events to watchers: each gets every event in its range exactly once, in revision order.

Watchers start at different revisions, and their clients read at different speeds. A slow watcher
must not delay the others or the writes, and the member cannot buffer events for it without bound.

Changes arrive in batches, normally the transactions of one applied entry. As in etcd, a watcher
that has seen every batch is *synced*, and gets each new batch right after it is applied. A watcher
that starts at an earlier revision, or whose stream is congested, is *unsynced*. It catches up batch
by batch whenever its stream is writable, in the order that `CatchUpQueue` chooses.

A *broadcast* is the delivery of one batch to all synced watchers. With many watchers it takes
several time slices, with other work in between. Transactions applied meanwhile are queued and form
the next batch. So when writes arrive faster than they can be delivered individually, each watcher
gets fewer and larger messages. The next batch waits for the broadcast, so watchers whose events
would exceed the broadcast's `_EncodingBudget` become unsynced instead.

A watcher uses memory only for its own state. Its undelivered events stay in the backend. So
physical compaction waits a while for the watchers that keep up (`WatchHub.needs_events_up_to`), and
a watcher that has been synced is canceled only once its events are really gone.

Example: watchers A and B are synced at revision 100, on separate streams. Every write below is in
their range.

1. Revision 101 is broadcast. A gets it, but B's stream is congested. B becomes unsynced, with
   `next_revision` 101.
2. Revisions 102 to 150 are broadcast to A alone. Nothing is queued for B.
3. B's client reads again, and its stream calls `WatchHub.on_writable`. B gets revisions 101 to 150
   from `EventHistory`, which has them in its cache or reads them from the backend.
4. B's `next_revision` is now 151, beyond the last broadcast, so B is synced again. The broadcast of
   revision 151 reaches both watchers.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from time import monotonic
from typing import Final, Protocol

from rusd.mvcc.store.errors import BackendError
from rusd.mvcc.store.keyspace import (
    DISCARDED_CHANGES,
    Keyspace,
    TxnChanges,
    newest_revision,
    oldest_revision,
)
from rusd.mvcc.watch.catch_up_queue import CatchUpQueue
from rusd.mvcc.watch.interval_tree import IntervalTree
from rusd.mvcc.watch.watch_events import (
    CHANGE_OVERHEAD_BYTES,
    EventBatch,
    EventChunk,
    EventHistory,
    EventsTooLargeError,
    InMemoryTxn,
    WatchFilter,
    all_in_memory,
    load_transactions,
)
from rusd.runtime.steps import Steps, Task, in_loop_shares, run_to_completion

_REMOVED_REVISION: Final = 1 << 64
"""The `next_revision` of a removed watcher, which makes a delivery in progress skip it."""
_MAX_GROUP_LOOKUPS: Final = 2000
"""The most lookups spent on finding the watched key ranges that a batch of events affects.

Beyond it, every watched range is checked instead, which can be done incrementally.
"""
_DRAIN_TIMEOUT_S: Final = 2.0
"""How long physical compaction waits for a watcher on a congested stream.

This much time must have passed both since the watcher was last synced, and since the catch-up first
congested its stream. It is not zero, because one large response congests any stream for a while.
The memory budget's own test for slow clients takes 15 s, which would outlast a `Compact` call.
"""

_MAX_MULTICAST_BYTES: Final = 1024
"""The largest chunk of events that is sent to many watchers of one stream in a single call.

Backpressure is checked only once for up to `watchers_per_step` copies, so the chunk must be small.
"""
_GET_NEXT_REVISION: Final = attrgetter("next_revision")


class WatchSink(Protocol):
    """The destination of watchers' events: a client's watch stream. Watchers may share a sink."""

    @property
    def congested(self) -> bool:
        """Whether the watch stream is under backpressure and accepts no more events.

        The stream calls `WatchHub.on_writable` when it accepts events again.
        """

    @property
    def awaits_memory(self) -> bool:
        """Whether the stream waits for the memory for a chunk that it did not accept.

        It calls `WatchHub.on_writable` when it has that, and accepts small chunks meanwhile.
        """

    def accepts(self, chunk: EventChunk, /) -> bool:
        """Returns whether `chunk` may be sent now. If not, the stream is `congested`, or it
        `awaits_memory`.
        """

    def deliver(self, watcher: "Watcher", chunk: EventChunk, /) -> None:
        """Sends a chunk of events to a watcher. The chunk's revision goes into the response
        header.
        """

    def multicast(self, watchers: "list[Watcher]", chunk: EventChunk, /) -> None:
        """Sends the same small chunk of events to several watchers."""

    def on_compacted(self, watcher: "Watcher", revision: int, /) -> None:
        """Reports that a watcher was removed because its next revision is below the compacted
        `revision`.
        """

    def on_read_error(self, watcher: "Watcher", error: Exception, /) -> None:
        """Reports that a watcher was removed because its events could not be read."""

    def on_too_large(self, watcher: "Watcher", /) -> None:
        """Reports that a watcher was removed because one revision's events exceed the memory."""

    def on_caught_up(self) -> None:
        """Called when the stream's last unsynced watcher has caught up or been removed.

        It is also called when a delivery that the stream awaits with
        `WatchHub.notify_after_broadcast` has finished.
        """


def _is_paused(sink: WatchSink) -> bool:
    """Returns whether a stream's catch-up must wait for `WatchHub.on_writable`."""
    return sink.congested or sink.awaits_memory


@dataclass(slots=True, eq=False)
class Watcher:
    """One watch on a stream: its filter, options and position."""

    id: int
    event_filter: WatchFilter
    next_revision: int
    """The first revision that has not been delivered yet; initially the start revision."""
    sink: WatchSink
    fragment: bool = False
    progress_notify: bool = False
    synced: bool = False
    unsynced_at: float | None = None
    """When a synced watcher last fell behind, in monotonic seconds. None if it never has."""
    sent_since_progress: bool = False
    """Whether the watcher was sent events since the last progress notification."""


@dataclass(slots=True, eq=False)
class _WatcherGroup:
    """The synced watchers of one key range, by filter."""

    watchers: dict[WatchFilter, dict[Watcher, None]] = field(default_factory=dict)


class _EncodingBudget:
    """Limits the bytes of events that one broadcast encodes, which overlapping ranges multiply.

    Once `max_bytes` are spent, a stream is still served within an equal share of them. So costly
    streams do not displace cheap ones.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._spent_bytes = 0
        self._spent_by_stream: dict[WatchSink, int] = {}

    def allows(self, sink: WatchSink, size: int) -> bool:
        """Returns whether `size` more bytes may be encoded for `sink`.

        The broadcast's first encoding is always allowed.
        """
        if self._spent_bytes + size <= self._max_bytes:
            return True
        spent = self._spent_by_stream
        return (spent.get(sink, 0) + size) * len(spent) <= self._max_bytes

    def charge(self, sink: WatchSink, size: int) -> None:
        self._spent_bytes += size
        self._spent_by_stream[sink] = self._spent_by_stream.get(sink, 0) + size


class WatchHub:
    """Tracks a member's synced and unsynced watchers, and delivers events to them.

    It corresponds to etcd's `watchableStore`.
    """

    def __init__(self, keyspace: Keyspace, now: Callable[[], float] = monotonic) -> None:
        """`now` is a monotonic clock in seconds, which bounds the time slices."""
        self._keyspace = keyspace
        self._limits = keyspace.limits
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._watcher_count = 0
        self.events_delivered = 0
        """The total number of events sent to watchers. An event sent to two watchers
        counts twice.
        """
        self._groups: dict[tuple[bytes, bytes | None], _WatcherGroup] = {}
        self._groups_by_range: IntervalTree[_WatcherGroup] = IntervalTree()
        self._event_history = EventHistory(keyspace)

        self._broadcast: Steps[None] | None = None
        """The generator that is delivering one batch of events to the synced watchers, or None if
        no delivery is in progress.
        """
        self._revision_before_broadcast = 0
        """The revision just before the batch of events that is being delivered to the synced
        watchers.
        """
        self._queued_txns: list[TxnChanges] = []
        """Applied transactions whose events wait until the previous batch has been delivered to the
        synced watchers.
        """
        self._queued_bytes = 0
        self._broadcast_waiters: dict[WatchSink, None] = {}
        """The watch streams to notify, through `on_caught_up`, once the batch being delivered has
        reached all synced watchers.
        """

        self._unsynced: dict[WatchSink, set[Watcher]] = {}
        self._congested_by_catch_up_at: dict[WatchSink, float] = {}
        """For the streams in `_unsynced`, when their catch-up first congested them, in monotonic
        seconds. Until then they may have waited for this member, which is not their fault.
        """
        self._catch_up_queue: CatchUpQueue[WatchSink, Watcher] = CatchUpQueue(
            _is_paused, lambda sink: len(self._unsynced.get(sink, ()))
        )
        """The unsynced watchers, except those that are being served."""
        self._is_catching_up = False

        self._removed_watchers: deque[Watcher] = deque()
        """Watchers of closed streams that have yet to be taken out of the index of synced
        watchers.
        """
        self._is_purging = False

    def __len__(self) -> int:
        return self._watcher_count

    @property
    def unsynced_count(self) -> int:
        """The number of unsynced watchers."""
        return sum(map(len, self._unsynced.values()))

    @property
    def range_count(self) -> int:
        """The number of distinct key ranges of the synced watchers."""
        return len(self._groups)

    @property
    def is_purging(self) -> bool:
        """Whether `range_count` still includes ranges of closed streams."""
        return bool(self._removed_watchers)

    def has_unsynced(self, sink: WatchSink) -> bool:
        """Returns whether the watch stream `sink` has any unsynced watcher."""
        return sink in self._unsynced

    @property
    def is_broadcasting(self) -> bool:
        """Whether a batch of events is being delivered, so that some synced watchers may not have
        received it yet.
        """
        return self._broadcast is not None

    @property
    def synced_revision(self) -> int:
        """The revision up to which every synced watcher has received its events."""
        return (
            self._dispatched_revision
            if self._broadcast is None
            else self._revision_before_broadcast
        )

    @property
    def _dispatched_revision(self) -> int:
        """The last revision whose delivery to the synced watchers has started.

        An unsynced watcher that has caught up to this revision becomes synced.
        """
        undispatched = self._queued_txns or self._keyspace.undelivered_txns
        return oldest_revision(undispatched) - 1 if undispatched else self._keyspace.revision

    def needs_events_up_to(self, revision: int) -> bool:
        """Returns whether a watcher that keeps up has yet to get an event up to `revision`.

        Physical compaction waits while this is true, but only for a limited time for unsynced
        watchers. Watchers on a stuck stream do not count, nor do those that are catching up for the
        first time.
        """
        if self.synced_revision < revision:
            return True
        stuck_before = self._now() - _DRAIN_TIMEOUT_S
        for sink, watchers in self._unsynced.items():
            # A stream whose buffer has drained below the high-water mark, but not to the low one,
            # is no longer `congested` and yet has not called `on_writable`. Its unsynced watchers
            # get no events, so count the stream as congested, or compaction would wait for them.
            is_congested = sink.congested or self._catch_up_queue.awaits_writable(sink)
            is_draining = self._congested_by_catch_up_at.get(sink, stuck_before) > stuck_before
            is_stuck = is_congested and not is_draining and not sink.awaits_memory
            for watcher in watchers:
                since = watcher.unsynced_at
                is_up_to_date = since is not None and (since > stuck_before or not is_stuck)
                if is_up_to_date and watcher.next_revision <= revision:
                    return True
        return False

    def watchers_of(self, key: bytes) -> Iterator[Collection[Watcher]]:
        """Yields the synced watchers whose range contains `key`, in groups."""
        for group in self._groups_by_range.find(key):
            yield from group.watchers.values()

    def notify_after_broadcast(self, sink: WatchSink) -> None:
        """Arranges a call of `sink.on_caught_up` once the batch of events being delivered has
        reached all synced watchers.
        """
        self._broadcast_waiters[sink] = None

    def add(self, watcher: Watcher) -> None:
        """Registers a watcher, which starts at its `next_revision`."""
        self._watcher_count += 1
        self._keyspace.has_watchers = True
        if watcher.next_revision > self._dispatched_revision:
            self._add_synced(watcher)
        else:
            self._add_unsynced(watcher)

    def remove(self, watcher: Watcher) -> None:
        """Removes a watcher. It receives no further events."""
        revision = watcher.next_revision
        watcher.next_revision = _REMOVED_REVISION
        if watcher.synced:
            self._leave_group(watcher)
        else:
            self._catch_up_queue.discard(watcher.sink, revision, watcher)
            self._leave_unsynced(watcher)
        self._decrease_watcher_count(1)

    def remove_all(self, sink: WatchSink, watchers: Collection[Watcher]) -> None:
        """Removes `watchers`, which are all the watchers of the closed watch stream `sink`."""
        self._unsynced.pop(sink, None)
        self._congested_by_catch_up_at.pop(sink, None)
        self._catch_up_queue.discard_stream(sink)
        self._broadcast_waiters.pop(sink, None)
        for watcher in watchers:
            watcher.next_revision = _REMOVED_REVISION
            if watcher.synced:
                self._removed_watchers.append(watcher)
        self._decrease_watcher_count(len(watchers))
        if not self._is_purging:
            self._start_task(self._purge_removed())

    def _purge_removed(self) -> Steps[None]:
        """Takes the watchers of closed streams out of the index of synced watchers."""
        self._is_purging = True
        try:
            while self._removed_watchers:
                self._leave_group(self._removed_watchers.popleft())
                yield None
        finally:
            self._is_purging = False

    def _start_task(self, work: Steps[None]) -> None:
        """Runs `work` for one `LoopShare` now, and for one in each later event loop iteration."""
        Task(in_loop_shares(work, self._now), self._loop.call_soon).run_step()

    def _decrease_watcher_count(self, count: int) -> None:
        """Decreases the watcher count, and drops the buffered events that no watcher needs."""
        self._watcher_count -= count
        if not self._unsynced:
            self._event_history.drop_loaded_batches()
        if not self._watcher_count:
            self._keyspace.has_watchers = False
            self._keyspace.undelivered_txns.clear()
            self._queued_txns = []
            self._queued_bytes = 0
            self._event_history.clear()
            # Wake the watch streams that are waiting for a broadcast of events to finish. The
            # queued transactions were just dropped, so that broadcast may never start.
            self._notify_broadcast_waiters()

    def on_writable(self, sink: WatchSink) -> None:
        """Resumes sending missed events to the unsynced watchers of the watch stream `sink`, whose
        backpressure has ended.
        """
        if sink in self._unsynced:
            self._catch_up_queue.on_writable(sink)
            self._schedule_catch_up()

    def on_snapshot_installed(self, previous_revision: int) -> None:
        """Resynchronizes the watchers after a snapshot has replaced the keyspace's state.

        `previous_revision` is the revision before the snapshot. Watchers get later events from the
        new backend, or are canceled if those were compacted.
        """
        waiters = self._broadcast_waiters
        self._broadcast_waiters = {}
        # The snapshot may have interrupted a partly applied log entry, whose transactions have not
        # been passed to the watchers yet.
        self.notify()
        while self._broadcast is not None or self._queued_txns:
            # Finish all pending broadcasts now, without yielding: the snapshot's backend may no
            # longer have their events.
            if self._broadcast is not None:
                run_to_completion(self._broadcast)
            self._broadcast_queued()
        self._event_history.clear()
        if previous_revision < self._keyspace.revision:
            self._mark_unsynced(previous_revision + 1, self._synced_watchers())
        self._broadcast_waiters = waiters
        self._notify_broadcast_waiters()

    # Broadcasting new events to the synced watchers.

    def notify(self) -> None:
        """Sends the events of the transactions applied since the last call to the synced watchers.

        They are queued if an earlier batch is still being delivered. Must be called after every
        applied log entry.
        """
        transactions = self._keyspace.undelivered_txns
        if not transactions:
            return
        self._keyspace.undelivered_txns = []
        if not self._watcher_count:
            return
        if self._broadcast is None and not self._queued_txns:
            self._start_broadcast(transactions)
            return
        self._queued_txns += transactions
        for _, changes in transactions:
            # Count the queue's memory. Only changes that are given as a list take any: those of a
            # very large transaction stay in the backend until they are delivered.
            if isinstance(changes, list):
                self._queued_bytes += sum(
                    CHANGE_OVERHEAD_BYTES + len(key) + len(event) for key, event, _ in changes
                )
        if self._queued_bytes > 2 * self._limits.max_queued_bytes:
            self._queued_txns = [(oldest_revision(self._queued_txns), DISCARDED_CHANGES)]

    def _broadcast_queued(self) -> None:
        """Starts delivering the queued transactions to the synced watchers, unless an earlier batch
        is still being delivered.
        """
        if self._broadcast is None and self._queued_txns:
            transactions = self._queued_txns
            self._queued_txns = []
            self._queued_bytes = 0
            self._start_broadcast(transactions)

    def _start_broadcast(self, transactions: list[TxnChanges]) -> None:
        self._revision_before_broadcast = oldest_revision(transactions) - 1
        if all_in_memory(transactions):
            batch = self._record_batch(transactions)
            groups = self._affected_groups(batch)
            if not groups:
                self._notify_broadcast_waiters()
                return
            delivery = self._deliver(batch, groups)
        else:
            # The batch's events are not all in memory, so they cannot be cached yet. Clear the
            # cache of recent events. Unsynced watchers read from the backend meanwhile.
            self._event_history.clear()
            # Safety: `DISCARDED_CHANGES` stands for events that were dropped to save memory. All
            # watchers must become unsynced and read them from the backend, or they would miss them.
            if any(changes is DISCARDED_CHANGES for _, changes in transactions):
                delivery = self._mark_all_unsynced(oldest_revision(transactions))
            else:
                delivery = self._deliver_large(transactions)
        self._broadcast = self._run_broadcast(delivery)
        self._start_task(self._broadcast)

    def _record_batch(self, transactions: list[InMemoryTxn]) -> EventBatch:
        first = oldest_revision(transactions)
        last = newest_revision(transactions)
        batch = EventBatch(self._keyspace, first, last, transactions)
        self._event_history.add(batch)
        return batch

    def _run_broadcast(self, delivery: Steps[None]) -> Steps[None]:
        """Runs the `delivery` of one batch, and ends the broadcast whether or not it succeeds."""
        try:
            yield from delivery
        except Exception as error:
            self._abandon_broadcast()
            if not isinstance(error, (BackendError, EventsTooLargeError)):
                raise
        else:
            self._finish_broadcast()

    def _abandon_broadcast(self) -> None:
        # No event is lost: each watcher becomes unsynced and resumes from its own position.
        self._mark_unsynced(self._revision_before_broadcast + 1, self._synced_watchers())
        self._finish_broadcast()

    def _finish_broadcast(self) -> None:
        self._broadcast = None
        if self._queued_txns:
            self._loop.call_soon(self._broadcast_queued)
        self._notify_broadcast_waiters()

    def _notify_broadcast_waiters(self) -> None:
        if self._broadcast_waiters:
            waiters = self._broadcast_waiters
            self._broadcast_waiters = {}
            for sink in waiters:
                sink.on_caught_up()

    def _deliver_large(self, transactions: list[TxnChanges]) -> Steps[None]:
        """Loads the events of transactions that were too large to keep in memory, then delivers all
        `transactions` to the synced watchers.
        """
        batch = self._record_batch((yield from load_transactions(transactions)))
        yield from self._deliver(batch, self._affected_groups(batch))

    def _deliver(self, batch: EventBatch, groups: Iterable[_WatcherGroup]) -> Steps[None]:
        """Incrementally delivers a batch to the synced watchers in `groups`."""
        served = 0
        budget = _EncodingBudget(self._limits.max_queued_bytes)
        for group in groups:
            for event_filter, watchers in list(group.watchers.items()):
                try:
                    if batch.change_count == 1 and not (
                        event_filter.prev_kv and self._keyspace.disk.is_slow
                    ):
                        chunks = batch.single_event_chunks(event_filter)
                    else:
                        chunks = yield from self._encode_or_defer(
                            batch, event_filter, watchers, budget
                        )
                except (BackendError, EventsTooLargeError):
                    yield from self._mark_unsynced_in_steps(batch.first_revision, watchers)
                    continue
                recipients = list(watchers) if chunks else []
                while len(recipients) > self._limits.watchers_per_step:
                    self._send_chunks(batch, chunks, recipients[: self._limits.watchers_per_step])
                    del recipients[: self._limits.watchers_per_step]
                    yield None
                self._send_chunks(batch, chunks, recipients)
                served += 1 + len(recipients)
            if served > self._limits.watchers_per_step:
                served = 0
                yield None

    def _encode_or_defer(
        self,
        batch: EventBatch,
        event_filter: WatchFilter,
        watchers: Iterable[Watcher],
        budget: _EncodingBudget,
    ) -> Steps[list[EventChunk]]:
        """Returns the events of a batch for `watchers`, which share `event_filter`.

        If encoding them would delay all other watchers, it returns none, and these become unsynced.
        """
        yield from batch.index_by_key()
        # Estimate the CPU cost of encoding, for `budget`. Every change in the watched key range
        # counts, because even one that the filter excludes takes time to examine.
        cost = batch.count_changes(event_filter) * CHANGE_OVERHEAD_BYTES
        if not cost:
            return []
        if self._queued_bytes <= self._limits.max_queued_bytes:
            for watcher in watchers:
                if budget.allows(watcher.sink, cost) and not watcher.sink.congested:
                    chunks = yield from batch.chunks_incrementally(event_filter)
                    budget.charge(watcher.sink, cost + sum([len(each.events) for each in chunks]))
                    return chunks
        yield from self._mark_unsynced_in_steps(batch.first_revision, watchers)
        return []

    def _send_chunks(
        self, batch: EventBatch, chunks: list[EventChunk], watchers: list[Watcher]
    ) -> None:
        if len(watchers) > 1 and len(chunks) == 1 and len(chunks[0].events) <= _MAX_MULTICAST_BYTES:
            watchers = self._multicast(batch, chunks[0], watchers)
        delivered = 0
        for watcher in watchers:
            if watcher.next_revision > batch.first_revision:
                # The watcher starts after the batch's first revision, so the shared chunks may hold
                # events that it must not get. If it needs part of the batch, it catches up
                # separately.
                self._mark_unsynced(batch.first_revision, [watcher])
                continue
            sink = watcher.sink
            for chunk in chunks:
                if not sink.accepts(chunk):
                    self._mark_unsynced(batch.first_revision, [watcher])
                    break
                sink.deliver(watcher, chunk)
                delivered += chunk.event_count
                watcher.next_revision = chunk.revision + 1
                watcher.sent_since_progress = True
        self.events_delivered += delivered

    def _multicast(
        self, batch: EventBatch, chunk: EventChunk, watchers: list[Watcher]
    ) -> list[Watcher]:
        """Sends a small chunk of events to `watchers` with one call per watch stream. Returns the
        watchers that must be served individually.

        Those are the watchers of any stream that has only one of them, is under backpressure, or
        has one that is already past the batch's first revision.
        """
        skipped: list[Watcher] = []
        by_sink: defaultdict[WatchSink, list[Watcher]] = defaultdict(list)
        for watcher in watchers:
            by_sink[watcher.sink].append(watcher)
        first = batch.first_revision
        next_revision = chunk.revision + 1
        for sink, sink_watchers in by_sink.items():
            if (
                len(sink_watchers) == 1
                or sink.congested
                or max(map(_GET_NEXT_REVISION, sink_watchers)) > first
            ):
                skipped += sink_watchers
                continue
            sink.multicast(sink_watchers, chunk)
            for watcher in sink_watchers:
                watcher.next_revision = next_revision
                watcher.sent_since_progress = True
            self.events_delivered += chunk.event_count * len(sink_watchers)
        return skipped

    def _synced_watchers(self) -> list[Watcher]:
        """Returns all synced watchers, including those of closed streams that have not been purged
        yet.
        """
        return [
            watcher
            for group in self._groups.values()
            for watchers in group.watchers.values()
            for watcher in watchers
        ]

    def _mark_all_unsynced(self, revision: int) -> Steps[None]:
        for group in list(self._groups.values()):
            for watchers in list(group.watchers.values()):
                yield from self._mark_unsynced_in_steps(revision, watchers)

    def _mark_unsynced_in_steps(self, revision: int, synced: Iterable[Watcher]) -> Steps[None]:
        watchers = list(synced)
        for first in range(0, len(watchers), self._limits.watchers_per_step):
            self._mark_unsynced(revision, watchers[first : first + self._limits.watchers_per_step])
            yield None

    def _mark_unsynced(self, revision: int, watchers: list[Watcher]) -> None:
        """Moves synced `watchers` to the unsynced set, from where they catch up starting no earlier
        than `revision`.

        A watcher that is already past every revision sent so far stays synced.
        """
        now = self._now()
        for watcher in watchers:
            if watcher.next_revision <= self._dispatched_revision:
                watcher.unsynced_at = now
                watcher.next_revision = max(watcher.next_revision, revision)
                self._leave_group(watcher)
                self._add_unsynced(watcher)

    def _affected_groups(self, batch: EventBatch) -> Collection[_WatcherGroup]:
        """Returns the groups of synced watchers whose key range contains a key that `batch`
        changed.

        If finding them would take too many lookups, returns all groups.
        """
        find = self._groups_by_range.find
        found: dict[_WatcherGroup, None] = {}
        lookups = 0
        max_lookups = min(len(self._groups), _MAX_GROUP_LOOKUPS)
        for _, changes in batch.transactions:
            for key, _, _ in changes:
                groups = find(key)
                found.update(dict.fromkeys(groups))
                lookups += 1 + len(groups)
                if lookups > max_lookups:
                    # The lookups outnumber the groups, or are too many for one step. Return all
                    # groups instead, which the broadcast checks incrementally.
                    return list(self._groups.values())
        return found

    def _add_synced(self, watcher: Watcher) -> None:
        start = watcher.event_filter.start
        end = watcher.event_filter.end
        group = self._groups.get((start, end))
        if group is None:
            group = self._groups[start, end] = _WatcherGroup()
            self._groups_by_range.add(start, end, group)
        group.watchers.setdefault(watcher.event_filter, {})[watcher] = None
        watcher.synced = True

    def _leave_group(self, watcher: Watcher) -> None:
        event_filter = watcher.event_filter
        group = self._groups[event_filter.start, event_filter.end]
        watchers = group.watchers[event_filter]
        del watchers[watcher]
        watcher.synced = False
        if not watchers:
            del group.watchers[event_filter]
            if not group.watchers:
                del self._groups[event_filter.start, event_filter.end]
                self._groups_by_range.remove(event_filter.start, event_filter.end)

    # Catching up the unsynced watchers.

    def _add_unsynced(self, watcher: Watcher) -> None:
        sink = watcher.sink
        self._unsynced.setdefault(sink, set()).add(watcher)
        self._catch_up_queue.add(sink, watcher.next_revision, watcher)
        self._schedule_catch_up()

    def _leave_unsynced(self, watcher: Watcher) -> None:
        unsynced = self._unsynced.get(watcher.sink)
        if unsynced is not None and watcher in unsynced:
            unsynced.remove(watcher)
            if not unsynced:
                del self._unsynced[watcher.sink]
                self._congested_by_catch_up_at.pop(watcher.sink, None)
                watcher.sink.on_caught_up()

    def _schedule_catch_up(self) -> None:
        if not self._is_catching_up:
            self._is_catching_up = True
            self._loop.call_soon(self._start_task, self._catch_up())

    def _catch_up(self) -> Steps[None]:
        """Sends missed events to the unsynced watchers whose streams are writable."""
        queue = self._catch_up_queue
        try:
            while queue:
                started_at = self._now()
                watchers = queue.take(self._limits.watchers_per_step, self._dispatched_revision)
                if watchers:
                    yield from self._sync_one_batch(watchers)
                queue.charge(self._now() - started_at)
                yield None
        finally:
            self._is_catching_up = False
        if not self._unsynced:
            self._event_history.drop_loaded_batches()

    def _sync_one_batch(self, watchers: list[Watcher]) -> Steps[None]:
        """Delivers the next batch to unsynced watchers that have one stream and one revision. Any
        of them may be removed meanwhile.
        """
        keyspace = self._keyspace
        revision = watchers[0].next_revision
        sink = watchers[0].sink
        compacted = keyspace.compacted_revision
        is_retained = self._event_history.has_events_from(revision)
        pending: deque[Watcher] = deque()
        for watcher in watchers:
            if revision >= compacted or (is_retained and watcher.unsynced_at is not None):
                pending.append(watcher)
            else:
                self._cancel(watcher, partial(sink.on_compacted, watcher, compacted))
        try:
            if pending and revision <= self._dispatched_revision:
                batch = yield from self._event_history.batch_at(revision, self._dispatched_revision)
                # A batch that does not contain `revision` would make the watchers repeat or skip
                # events.
                assert batch.first_revision <= revision <= batch.last_revision
                if len(watchers) > 1:
                    yield from batch.index_by_key()
                while pending and not _is_paused(sink):
                    watcher = pending[0]
                    if watcher.next_revision == _REMOVED_REVISION:
                        pass
                    elif batch.count_changes(watcher.event_filter):
                        yield from self._send_missed(watcher, batch)
                    else:
                        watcher.next_revision = batch.last_revision + 1
                    self._requeue(pending.popleft())
        except Exception as error:
            # Whatever the error, cancel the watcher that hit it. Otherwise its client would wait
            # for events that never come.
            if isinstance(error, BackendError):
                keyspace.report_read_error(error)
            else:
                self._loop.call_exception_handler({"message": "a watch failed", "exception": error})
            watcher = pending.popleft()
            self._cancel(watcher, partial(sink.on_read_error, watcher, error))
        for watcher in pending:
            self._requeue(watcher)
        if sink in self._unsynced and sink.congested:
            self._congested_by_catch_up_at.setdefault(sink, self._now())

    def _send_missed(self, watcher: Watcher, batch: EventBatch) -> Steps[None]:
        try:
            chunks = yield from batch.chunks_incrementally(
                watcher.event_filter, watcher.next_revision
            )
            last_revision = batch.last_revision
        except EventsTooLargeError as too_large:
            chunks = too_large.chunks
            if not chunks:
                self._cancel(watcher, partial(watcher.sink.on_too_large, watcher))
                return
            last_revision = chunks[-1].revision
        if watcher.next_revision == _REMOVED_REVISION:
            return
        for chunk in chunks:
            if not watcher.sink.accepts(chunk):
                return
            # As in etcd, a catch-up response's header has the revision being caught up to, so
            # the header revisions of one watcher's event responses never decrease. No event is
            # skipped because of that: a client that reconnects resumes after its last event, not
            # after the header's revision.
            watcher.sink.deliver(watcher, chunk._replace(revision=self._dispatched_revision))
            self.events_delivered += chunk.event_count
            watcher.next_revision = chunk.revision + 1
            watcher.sent_since_progress = True
        watcher.next_revision = last_revision + 1

    def _requeue(self, watcher: Watcher) -> None:
        """Requeues a watcher after its turn, or makes it synced if it has caught up."""
        if watcher.next_revision <= self._dispatched_revision:
            self._catch_up_queue.add(watcher.sink, watcher.next_revision, watcher)
        elif watcher.next_revision != _REMOVED_REVISION:
            self._add_synced(watcher)
            self._leave_unsynced(watcher)

    def _cancel(self, watcher: Watcher, report: Callable[[], None]) -> None:
        """Removes an unsynced watcher. Its client is told before any progress notification."""
        if watcher.next_revision != _REMOVED_REVISION:
            report()
        # Check again: the report may have closed the stream, which removes all its watchers.
        if watcher.next_revision != _REMOVED_REVISION:
            self.remove(watcher)

"""Delivers events to watchers: each gets every event in its range exactly once, in revision order.

Changes arrive in batches, normally the transactions of one applied entry. As in etcd, a watcher
that has seen every batch is *synced*, and gets each new batch right after it is applied. A watcher
that starts at an earlier revision, or whose stream is congested, is *unsynced*. It catches up batch
by batch whenever its stream is writable.

Broadcasting a batch to many watchers takes several time slices, with other work in between.
Transactions applied meanwhile are queued and form the next batch. So when writes arrive faster than
they can be delivered individually, each watcher gets fewer and larger messages.

A watcher uses memory only for its own state. Its undelivered events stay in the backend.
"""

import asyncio
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from time import monotonic
from typing import Final, Protocol

from rocksdict import DbClosedError

from rusd.mvcc.backend import DamagedTableError
from rusd.mvcc.interval_tree import RangeIndex
from rusd.mvcc.keyspace import Keyspace, Transaction
from rusd.mvcc.watch_events import (
    OVERHEAD,
    Batch,
    Listed,
    Past,
    Piece,
    Selection,
    are_listed,
    read_back,
)

_TURN: Final = 0.002
"""How long delivery runs before it yields to the event loop."""
_RUN: Final = 256
"""Watchers served between two clock checks."""
_NEVER: Final = 1 << 64
"""The `next_revision` of a removed watcher, which makes a delivery in progress skip it."""
_MOST_KEYS: Final = 2000
"""Limit on the keys and groups examined to find the groups that a batch affects."""
_WAITING_BYTES: Final = 16 << 20
"""Limit on the changes queued behind a broadcast.

Beyond it, the broadcast finishes without yielding, which applies backpressure to writes.
"""


_SHORT: Final = 1024
"""A chunk up to this size goes to up to `_WATCHERS_PER_STEP` watchers of a sink per congestion
check.
"""
_NEXT: Final = attrgetter("next_revision")


class Sink(Protocol):
    """The destination of watchers' events: a client's watch stream. Watchers may share a sink."""

    @property
    def congested(self) -> bool:
        """Whether the sink accepts no more events. It calls `WatchHub.on_writable` when it does
        again.
        """

    def deliver(self, watcher: "Watcher", piece: Piece, /) -> None:
        """Sends a chunk of events to a watcher. The chunk's revision goes into the response
        header.
        """

    def deliver_alike(self, watchers: "list[Watcher]", piece: Piece, /) -> None:
        """Sends the same small chunk of events to several watchers."""

    def compacted(self, watcher: "Watcher", revision: int, /) -> None:
        """Reports that a watcher was removed because its next revision is below the compacted
        `revision`.
        """

    def damaged(self, watcher: "Watcher", /) -> None:
        """Reports that a watcher was removed because its events are corrupt in the backend."""

    def caught_up(self) -> None:
        """Reports that the sink has no unsynced watcher left, or that an awaited broadcast has
        ended.
        """


@dataclass(slots=True, eq=False)
class Watcher:
    """One watch on a stream: its filter, options and position."""

    id: int
    selection: Selection
    next_revision: int
    """The first revision that has not been delivered yet; initially the start revision."""
    sink: Sink
    fragment: bool = False
    progress: bool = False
    live: bool = False
    active: bool = False
    """Whether the watcher was sent events since the last progress notification."""


@dataclass(slots=True, eq=False)
class _Group:
    """The synced watchers of one key range, by filter."""

    watchers: dict[Selection, dict[Watcher, None]] = field(default_factory=dict)


class Watchers:
    """Tracks a member's synced and unsynced watchers, and delivers events to them.

    It corresponds to etcd's `watchableStore`.
    """

    def __init__(self, keyspace: Keyspace, now: Callable[[], float] = monotonic) -> None:
        """`now` is a monotonic clock in seconds, which bounds the time slices."""
        self._keyspace, self._now = keyspace, now
        self._loop = asyncio.get_running_loop()
        self._count = 0
        self.delivered = 0
        """Total events delivered. An event that two watchers got counts twice."""
        self._groups: dict[tuple[bytes, bytes | None], _Group] = {}
        self._index: RangeIndex[_Group] = RangeIndex()
        self._past = Past(keyspace)

        self._round: Iterator[None] | None = None
        """The broadcast in progress, if any: the delivery of one batch to the synced watchers."""
        self._before_round = 0
        """The last revision before the batch that is being broadcast."""
        self._waiting: list[Transaction] = []
        """Transactions applied since the current broadcast started."""
        self._waiting_bytes = 0
        self._asking: dict[Sink, None] = {}
        """Sinks whose `on_caught_up` is called when the current broadcast ends."""

        self._lagging: dict[Sink, OrderedDict[Watcher, None]] = {}
        self._ready: OrderedDict[Sink, None] = OrderedDict()
        """Sinks that have unsynced watchers and were writable when last checked."""
        self._pumping: Iterator[None] | None = None
        """The catch-up of unsynced watchers, if the last time slice did not finish it."""

        self._ended: deque[Watcher] = deque()
        """Removed watchers that are still in their groups."""
        self._scheduled: set[Callable[[], None]] = set()
        """Callbacks that are already scheduled on the event loop."""

    def __len__(self) -> int:
        return self._count

    @property
    def lagging(self) -> int:
        """The number of unsynced watchers."""
        return sum(map(len, self._lagging.values()))

    def lags(self, sink: Sink) -> bool:
        """Returns whether any watcher of a sink is unsynced."""
        return sink in self._lagging

    @property
    def delivering(self) -> bool:
        """Whether a batch is being broadcast, so that only some synced watchers have
        received it.
        """
        return self._round is not None

    @property
    def settled(self) -> int:
        """The revision up to which every synced watcher has received its events."""
        return self._taken if self._round is None else self._before_round

    @property
    def _taken(self) -> int:
        """The last revision whose broadcast has started. A watcher that has seen it can be
        synced.
        """
        following = self._waiting or self._keyspace.transactions
        return following[0][0] - 1 if following else self._keyspace.revision

    def at(self, key: bytes) -> Iterator[Watcher]:
        """Yields the synced watchers whose range contains `key`."""
        for group in self._index.find(key):
            yield from chain.from_iterable(group.watchers.values())

    def ask(self, sink: Sink) -> None:
        """Arranges for `sink.on_caught_up` to be called when the current broadcast ends."""
        self._asking[sink] = None

    def add(self, watcher: Watcher) -> None:
        """Registers a watcher, which starts at its `next_revision`."""
        self._count += 1
        self._keyspace.watched = True
        if watcher.next_revision > self._taken:
            self._make_live(watcher)
        else:
            self._lag(watcher)

    def remove(self, watcher: Watcher) -> None:
        """Removes a watcher. It receives no further events."""
        watcher.next_revision = _NEVER
        if watcher.live:
            self._leave_group(watcher)
        else:
            sink = watcher.sink
            waiting = self._lagging.get(sink)
            if waiting is not None and watcher in waiting:
                del waiting[watcher]
                if not waiting:
                    del self._lagging[sink]
                    sink.caught_up()
        self._forget(1)

    def remove_all(self, sink: Sink, watchers: Collection[Watcher]) -> None:
        """Removes all watchers of a sink that has closed."""
        self._lagging.pop(sink, None)
        self._ready.pop(sink, None)
        self._asking.pop(sink, None)
        for watcher in watchers:
            watcher.next_revision = _NEVER
            if watcher.live:
                self._ended.append(watcher)
        self._forget(len(watchers))
        if self._clear_away not in self._scheduled:
            self._clear_away()

    def _clear_away(self) -> None:
        """Takes removed watchers out of their groups, one time slice at a time."""
        if not self._for_a_turn(self._leave_groups()):
            self._soon(self._clear_away)

    def _leave_groups(self) -> Iterator[None]:
        while self._ended:
            self._leave_group(self._ended.popleft())
            yield

    def _for_a_turn(self, work: Iterator[None]) -> bool:
        """Advances `work` for one time slice, and returns whether it has finished."""
        deadline = self._now() + _TURN
        for _ in work:  # noqa: SIM110 - all() takes 0.4 us more for each event
            if self._now() > deadline:
                return False
        return True

    def _soon(self, work: Callable[[], None]) -> None:
        """Schedules `work` for the next event loop iteration, unless it is already scheduled."""
        if work not in self._scheduled:
            self._scheduled.add(work)
            self._loop.call_soon(self._run, work)

    def _run(self, work: Callable[[], None]) -> None:
        self._scheduled.discard(work)
        work()

    def _forget(self, number: int) -> None:
        """Decreases the watcher count, and drops all buffered events when it reaches zero."""
        self._count -= number
        if not self._count:
            self._keyspace.watched = False
            self._keyspace.transactions.clear()
            self._waiting, self._waiting_bytes = [], 0
            self._past.forget()

    def writable(self, sink: Sink) -> None:
        """Resumes catching up a sink's unsynced watchers, once the sink is no longer congested."""
        if sink in self._lagging:
            self._ready[sink] = None
            self._soon(self._pump)

    def catch_up(self, seen: int) -> None:
        """Resynchronizes the watchers after a snapshot has replaced the keyspace's state.

        `previous_revision` is the revision before the snapshot. Watchers get later events from the
        new backend, or are canceled if those were compacted.
        """
        asking, self._asking = self._asking, {}
        while self._round is not None or self._waiting:
            # The new backend may no longer have these events.
            self._go_on(pausing=False)
            self._next_round()
        self._past.forget()
        if seen < self._keyspace.revision:
            self._fall_behind(seen + 1, self._live())
        self._asking = asking
        self._tell_asking()

    # Synced watchers.

    def notify(self) -> None:
        """Broadcasts the transactions since the last call. Must be called after every applied
        entry.
        """
        transactions = self._keyspace.transactions
        if not transactions:
            return
        self._keyspace.transactions = []
        if not self._count:
            return
        if self._round is None and not self._waiting:
            self._begin_round(transactions)
            return
        self._waiting += transactions
        for _, changes in transactions:
            if isinstance(changes, list):  # very large transactions stay in the backend
                self._waiting_bytes += sum(OVERHEAD + len(event) for _, event, _ in changes)
        if self._waiting_bytes > _WAITING_BYTES:
            self._go_on(pausing=False)
            self._next_round()

    def _next_round(self) -> None:
        """Starts broadcasting the queued transactions, unless a broadcast is in progress."""
        if self._round is None and self._waiting:
            transactions, self._waiting, self._waiting_bytes = self._waiting, [], 0
            self._begin_round(transactions)

    def _begin_round(self, transactions: list[Transaction]) -> None:
        self._before_round = transactions[0][0] - 1
        if are_listed(transactions):
            batch = self._batch(transactions)
            groups = self._touched(batch)
            if not groups:
                self._tell_asking()
                return
            self._round = self._deliver(batch, groups)
        else:
            # Until this batch is loaded, unsynced watchers read its events from the backend.
            self._past.forget()
            self._round = self._deliver_large(transactions)
        self._go_on()

    def _batch(self, transactions: list[Listed]) -> Batch:
        first, last = transactions[0][0], transactions[-1][0]
        batch = Batch(self._keyspace, first, last, transactions)
        self._past.add(batch)
        return batch

    def _go_on(self, pausing: bool = True) -> None:
        """Continues the broadcast for one time slice, or to its end if `may_yield` is false."""
        if self._round is None:
            return
        try:
            if not pausing:
                deque(self._round, maxlen=0)
            elif not self._for_a_turn(self._round):
                self._soon(self._go_on)
                return
        except Exception as error:
            # No event is lost: each watcher becomes unsynced and resumes from its own position.
            self._fall_behind(self._before_round + 1, self._live())
            self._end_round()
            if not isinstance(error, (DamagedTableError, DbClosedError)):
                raise
        else:
            self._end_round()

    def _end_round(self) -> None:
        self._round = None
        if self._waiting:
            self._soon(self._next_round)
        self._tell_asking()

    def _tell_asking(self) -> None:
        if self._asking:
            asking, self._asking = self._asking, {}
            for sink in asking:
                sink.caught_up()

    def _deliver_large(self, transactions: list[Transaction]) -> Iterator[None]:
        """Broadcasts a batch whose changes must partly be loaded from the backend first."""
        batch = self._batch((yield from read_back(transactions)))
        yield from self._deliver(batch, self._touched(batch))

    def _deliver(self, batch: Batch, groups: Iterable[_Group]) -> Iterator[None]:
        """Incrementally delivers a batch to the synced watchers in `groups`."""
        served = 0
        for group in groups:
            for selection, watchers in list(group.watchers.items()):
                try:
                    if batch.number == 1:
                        pieces = batch.pieces(selection)
                    else:
                        pieces = yield from batch.cut(selection)
                except DamagedTableError:
                    self._fall_behind(batch.first, list(watchers))
                    continue
                present = list(watchers) if pieces else []
                while len(present) > _RUN:
                    self._serve(batch, selection, pieces, present[:_RUN])
                    del present[:_RUN]
                    yield
                self._serve(batch, selection, pieces, present)
                served += 1 + len(present)
            if served > _RUN:
                served = 0
                yield

    def _serve(
        self, batch: Batch, selection: Selection, pieces: list[Piece], watchers: list[Watcher]
    ) -> None:
        if len(watchers) > 1 and len(pieces) == 1 and len(pieces[0].events) <= _SHORT:
            watchers = self._serve_alike(batch, pieces[0], watchers)
        delivered = 0
        for watcher in watchers:
            wanted = pieces
            if watcher.next_revision > batch.first:
                wanted = batch.pieces(selection, watcher.next_revision)
            sink = watcher.sink
            for piece in wanted:
                if sink.congested:
                    self._fall_behind(batch.first, [watcher])
                    break
                sink.deliver(watcher, piece)
                delivered += piece.number
                watcher.next_revision = piece.revision + 1
                watcher.active = True
        self.delivered += delivered

    def _serve_alike(self, batch: Batch, piece: Piece, watchers: list[Watcher]) -> list[Watcher]:
        """Delivers a small chunk with one call per sink, and returns the watchers that it skipped.

        It skips a sink that has a single watcher, is congested, or has a watcher that has seen part
        of the batch.
        """
        left: list[Watcher] = []
        by_sink: defaultdict[Sink, list[Watcher]] = defaultdict(list)
        for watcher in watchers:
            by_sink[watcher.sink].append(watcher)
        first, following = batch.first, piece.revision + 1
        for sink, together in by_sink.items():
            if len(together) == 1 or sink.congested or max(map(_NEXT, together)) > first:
                left += together
                continue
            sink.deliver_alike(together, piece)
            for watcher in together:
                watcher.next_revision = following
                watcher.active = True
            self.delivered += piece.number * len(together)
        return left

    def _live(self) -> list[Watcher]:
        """Returns all synced watchers, including removed ones that are still in their groups."""
        return [
            watcher
            for group in self._groups.values()
            for watchers in group.watchers.values()
            for watcher in watchers
        ]

    def _fall_behind(self, revision: int, watchers: list[Watcher]) -> None:
        """Makes watchers unsynced from `revision` on, unless they have seen every batch."""
        for watcher in watchers:
            if watcher.next_revision <= self._taken:
                watcher.next_revision = max(watcher.next_revision, revision)
                self._leave_group(watcher)
                self._lag(watcher)

    def _touched(self, batch: Batch) -> Collection[_Group]:
        """Returns a superset of the groups whose range contains a key that the batch changed."""
        find = self._index.find
        if batch.number == 1:
            return find(batch.transactions[0][1][0][0])
        found: dict[_Group, None] = {}
        looked_at, most = 0, min(len(self._groups), _MOST_KEYS)
        for _, changes in batch.transactions:
            for key, _, _ in changes:
                groups = find(key)
                found.update(dict.fromkeys(groups))
                looked_at += 1 + len(groups)
                if looked_at > most:
                    # From here on it is cheaper to check every group incrementally.
                    return list(self._groups.values())
        return found

    def _make_live(self, watcher: Watcher) -> None:
        start, end = watcher.selection.start, watcher.selection.end
        group = self._groups.get((start, end))
        if group is None:
            group = self._groups[start, end] = _Group()
            self._index.add(start, end, group)
        group.watchers.setdefault(watcher.selection, {})[watcher] = None
        watcher.live = True

    def _leave_group(self, watcher: Watcher) -> None:
        selection = watcher.selection
        group = self._groups[selection.start, selection.end]
        watchers = group.watchers[selection]
        del watchers[watcher]
        watcher.live = False
        if not watchers:
            del group.watchers[selection]
            if not group.watchers:
                del self._groups[selection.start, selection.end]
                self._index.remove(selection.start, selection.end)

    # Unsynced watchers.

    def _lag(self, watcher: Watcher) -> None:
        sink = watcher.sink
        if sink not in self._lagging:
            self._lagging[sink] = OrderedDict()
        self._lagging[sink][watcher] = None
        if not sink.congested:
            self._ready[sink] = None
            self._soon(self._pump)

    def _pump(self) -> None:
        """Catches up unsynced watchers for one time slice, round-robin over sinks and watchers."""
        work, self._pumping = self._pumping or self._bring_forward(), None
        if not self._for_a_turn(work):
            self._pumping = work
            self._soon(self._pump)
        elif not self._lagging:
            self._past.free()

    def _bring_forward(self) -> Iterator[None]:
        while self._ready:
            sink, _ = self._ready.popitem(last=False)
            if sink not in self._lagging or sink.congested:
                continue
            watcher = next(iter(self._lagging[sink]))
            lags = yield from self._step(watcher)
            # The watcher may have been removed meanwhile, alone or with its whole sink.
            waiting = self._lagging.get(sink)
            if waiting is not None and watcher in waiting:
                del waiting[watcher]
                if lags:
                    waiting[watcher] = None
                elif not waiting:
                    del self._lagging[sink]
                    sink.caught_up()
            if sink in self._lagging:
                self._ready[sink] = None
            yield

    def _step(self, watcher: Watcher) -> Generator[None, None, bool]:
        """Delivers one batch to an unsynced watcher, and returns whether it is still unsynced."""
        keyspace = self._keyspace
        if watcher.next_revision < keyspace.compacted:
            self._forget(1)
            watcher.sink.compacted(watcher, keyspace.compacted)
            return False
        if watcher.next_revision <= self._taken:
            try:
                batch = yield from self._past.at(watcher.next_revision, self._taken)
                pieces = yield from batch.cut(watcher.selection, watcher.next_revision)
            except DamagedTableError as error:
                if watcher.next_revision != _NEVER:
                    keyspace.on_damage(error)
                    self._forget(1)
                    watcher.sink.damaged(watcher)
                return False
            if watcher.next_revision == _NEVER:
                return False
            for piece in pieces:
                if watcher.sink.congested:
                    return True
                # As in etcd, the header of a catch-up response has the revision being caught up to,
                # so header revisions never decrease. Clients resume after the last event.
                watcher.sink.deliver(watcher, piece._replace(revision=self._taken))
                self.delivered += piece.number
                watcher.next_revision = piece.revision + 1
                watcher.active = True
            watcher.next_revision = batch.last + 1
        if watcher.next_revision > self._taken:
            self._make_live(watcher)
            return False
        return True

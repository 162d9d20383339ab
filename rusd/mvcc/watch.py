"""Watchers: each one gets every event of its range once, in revision order.

Changes come as batches, the transactions of one applied entry. A watcher that has seen every batch
is *live*: it gets the events of a new batch right after it is applied. A watcher that starts in the
past, or whose stream takes no more for now, *lags*: it is brought forward, batch by batch, whenever
its stream has room.

A batch for many watchers is delivered in turns, with other work in between. Transactions that are
applied meanwhile wait, and together are the next batch. So when writes come faster than they can be
delivered one by one, each watcher gets fewer and larger messages.

A watcher costs memory for its own state only; events that it has not received wait in the tables.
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
"""Seconds of delivering before other work gets its turn."""
_RUN: Final = 256
"""Watchers that are served between two looks at the clock."""
_NEVER: Final = 1 << 64
"""The `next` revision of an ended watcher: a delivery that is under way skips the watcher."""
_MOST_KEYS: Final = 2000
"""Keys and groups that are looked at, at most, to find the groups that a batch concerns."""
_WAITING_BYTES: Final = 16 << 20
"""Bytes of changes that may wait for the batch before them. Above that, the batch is delivered
without a pause, and writes wait."""


_SHORT: Final = 1024
"""Bytes of events that up to `_RUN` watchers of a sink get without a look at its congestion."""
_NEXT: Final = attrgetter("next")


class Sink(Protocol):
    """Where watchers' events go: a client's stream. Several watchers may share one."""

    @property
    def congested(self) -> bool: ...
    def deliver(self, watcher: "Watcher", piece: Piece, /) -> None:
        """Delivers a piece. Its revision is the one to name in the response."""

    def deliver_alike(self, watchers: "list[Watcher]", piece: Piece, /) -> None:
        """Delivers a short piece to several watchers."""

    def compacted(self, watcher: "Watcher", revision: int, /) -> None: ...
    def damaged(self, watcher: "Watcher", /) -> None: ...
    def caught_up(self) -> None: ...


@dataclass(slots=True, eq=False)
class Watcher:
    id: int
    selection: Selection
    next: int
    """The first revision whose events it has yet to get; at first, the revision it starts at."""
    sink: Sink
    fragment: bool = False
    progress: bool = False
    live: bool = False
    active: bool = False
    """Whether the watcher was sent events since the last progress notification."""


@dataclass(slots=True, eq=False)
class _Group:
    """The live watchers of one range."""

    watchers: dict[Selection, dict[Watcher, None]] = field(default_factory=dict)


class Watchers:
    def __init__(self, keyspace: Keyspace, now: Callable[[], float] = monotonic) -> None:
        """`now` returns seconds: what has no end pauses after some."""
        self._keyspace, self._now = keyspace, now
        self._loop = asyncio.get_running_loop()
        self._count = 0
        self.delivered = 0
        """Events that were delivered; one that two watchers got counts twice."""
        self._groups: dict[tuple[bytes, bytes | None], _Group] = {}
        self._index: RangeIndex[_Group] = RangeIndex()
        self._past = Past(keyspace)

        self._round: Iterator[None] | None = None
        """The delivery of a batch to live watchers, while it is under way."""
        self._before_round = 0
        """The revision before that batch."""
        self._waiting: list[Transaction] = []
        """Transactions that were applied since that delivery began."""
        self._waiting_bytes = 0
        self._asking: dict[Sink, None] = {}
        """Sinks whose `caught_up` is called when that delivery ends."""

        self._lagging: dict[Sink, OrderedDict[Watcher, None]] = {}
        self._ready: OrderedDict[Sink, None] = OrderedDict()
        """Sinks with lagging watchers that had room when last looked at."""
        self._pumping: Iterator[None] | None = None
        """The work of bringing lagging watchers forward, if the last turn did not finish it."""

        self._ended: deque[Watcher] = deque()
        """Watchers that are to be taken out of their groups."""
        self._scheduled: set[Callable[[], None]] = set()
        """Functions that the event loop is about to call."""

    def __len__(self) -> int:
        return self._count

    @property
    def lagging(self) -> int:
        """Number of watchers that lag."""
        return sum(map(len, self._lagging.values()))

    def lags(self, sink: Sink) -> bool:
        return sink in self._lagging

    @property
    def delivering(self) -> bool:
        """Whether a batch is being delivered: some live watchers have it, others not yet."""
        return self._round is not None

    @property
    def settled(self) -> int:
        """The revision up to which every live watcher has got its events."""
        return self._taken if self._round is None else self._before_round

    @property
    def _taken(self) -> int:
        """The last revision whose delivery has begun: a watcher that has seen it can be live."""
        following = self._waiting or self._keyspace.transactions
        return following[0][0] - 1 if following else self._keyspace.revision

    def at(self, key: bytes) -> Iterator[Watcher]:
        """The live watchers whose ranges hold a key."""
        for group in self._index.find(key):
            yield from chain.from_iterable(group.watchers.values())

    def ask(self, sink: Sink) -> None:
        """Lets `caught_up` of the sink be called when the delivery under way has ended."""
        self._asking[sink] = None

    def add(self, watcher: Watcher) -> None:
        """Starts a watcher at its `next` revision."""
        self._count += 1
        self._keyspace.watched = True
        if watcher.next > self._taken:
            self._make_live(watcher)
        else:
            self._lag(watcher)

    def remove(self, watcher: Watcher) -> None:
        """Ends a watcher; nothing is delivered for it from now on."""
        watcher.next = _NEVER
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
        """Ends all watchers of a sink, which is gone."""
        self._lagging.pop(sink, None)
        self._ready.pop(sink, None)
        self._asking.pop(sink, None)
        for watcher in watchers:
            watcher.next = _NEVER
            if watcher.live:
                self._ended.append(watcher)
        self._forget(len(watchers))
        if self._clear_away not in self._scheduled:
            self._clear_away()

    def _clear_away(self) -> None:
        """Takes ended watchers out of their groups, for a turn."""
        if not self._for_a_turn(self._leave_groups()):
            self._soon(self._clear_away)

    def _leave_groups(self) -> Iterator[None]:
        while self._ended:
            self._leave_group(self._ended.popleft())
            yield

    def _for_a_turn(self, work: Iterator[None]) -> bool:
        """Does some work, step by step, until a turn is over. Returns whether the work is done."""
        deadline = self._now() + _TURN
        for _ in work:  # noqa: SIM110 - all() takes 0.4 us more for each event
            if self._now() > deadline:
                return False
        return True

    def _soon(self, work: Callable[[], None]) -> None:
        """Lets the event loop call `work` after everything else that is ready now."""
        if work not in self._scheduled:
            self._scheduled.add(work)
            self._loop.call_soon(self._run, work)

    def _run(self, work: Callable[[], None]) -> None:
        self._scheduled.discard(work)
        work()

    def _forget(self, number: int) -> None:
        """Lowers the number of watchers. When none is left, nothing is kept for them."""
        self._count -= number
        if not self._count:
            self._keyspace.watched = False
            self._keyspace.transactions.clear()
            self._waiting, self._waiting_bytes = [], 0
            self._past.forget()

    def writable(self, sink: Sink) -> None:
        """The sink was congested and has room again: its lagging watchers are brought forward."""
        if sink in self._lagging:
            self._ready[sink] = None
            self._soon(self._pump)

    def catch_up(self, seen: int) -> None:
        """To be called after the keyspace's content was exchanged. `seen` is its revision before
        that: watchers get later events from the new tables, or hear that they were compacted.
        """
        asking, self._asking = self._asking, {}
        while self._round is not None or self._waiting:
            # The new tables may not have these events any more.
            self._go_on(pausing=False)
            self._next_round()
        self._past.forget()
        if seen < self._keyspace.revision:
            self._fall_behind(seen + 1, self._live())
        self._asking = asking
        self._tell_asking()

    # Live.

    def notify(self) -> None:
        """Delivers the transactions since the last call. To be called after every entry."""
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
            if isinstance(changes, list):  # very large transactions are in the tables
                self._waiting_bytes += sum(OVERHEAD + len(event) for _, event, _ in changes)
        if self._waiting_bytes > _WAITING_BYTES:
            self._go_on(pausing=False)
            self._next_round()

    def _next_round(self) -> None:
        """Begins to deliver the transactions that had to wait."""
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
            # Until this batch is read back, lagging watchers find its events in the tables.
            self._past.forget()
            self._round = self._deliver_large(transactions)
        self._go_on()

    def _batch(self, transactions: list[Listed]) -> Batch:
        first, last = transactions[0][0], transactions[-1][0]
        batch = Batch(self._keyspace, first, last, transactions)
        self._past.add(batch)
        return batch

    def _go_on(self, pausing: bool = True) -> None:
        """Goes on with the round: for a turn, or to its end."""
        if self._round is None:
            return
        try:
            if not pausing:
                deque(self._round, maxlen=0)
            elif not self._for_a_turn(self._round):
                self._soon(self._go_on)
                return
        except Exception as error:
            # No event is lost: each watcher goes on alone from where it is.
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
        """Delivers a batch of which some changes are only in the tables."""
        batch = self._batch((yield from read_back(transactions)))
        yield from self._deliver(batch, self._touched(batch))

    def _deliver(self, batch: Batch, groups: Iterable[_Group]) -> Iterator[None]:
        """Delivers a batch to the live watchers that it is for, step by step."""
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
            if watcher.next > batch.first:
                wanted = batch.pieces(selection, watcher.next)
            sink = watcher.sink
            for piece in wanted:
                if sink.congested:
                    self._fall_behind(batch.first, [watcher])
                    break
                sink.deliver(watcher, piece)
                delivered += piece.number
                watcher.next = piece.revision + 1
                watcher.active = True
        self.delivered += delivered

    def _serve_alike(self, batch: Batch, piece: Piece, watchers: list[Watcher]) -> list[Watcher]:
        """Delivers a short piece to all watchers of a sink together. Returns the watchers that need
        a look of their own: their sink is congested, or they have seen a part of the batch.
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
                watcher.next = following
                watcher.active = True
            self.delivered += piece.number * len(together)
        return left

    def _live(self) -> list[Watcher]:
        """All live watchers, and some that have ended."""
        return [
            watcher
            for group in self._groups.values()
            for watchers in group.watchers.values()
            for watcher in watchers
        ]

    def _fall_behind(self, revision: int, watchers: list[Watcher]) -> None:
        """Makes watchers lag from `revision` on, unless they have seen all batches."""
        for watcher in watchers:
            if watcher.next <= self._taken:
                watcher.next = max(watcher.next, revision)
                self._leave_group(watcher)
                self._lag(watcher)

    def _touched(self, batch: Batch) -> Collection[_Group]:
        """The groups whose ranges hold a changed key of the batch, and maybe other groups."""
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
                    # From here on it is less work to look at each group, in turns.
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

    # Lagging.

    def _lag(self, watcher: Watcher) -> None:
        sink = watcher.sink
        if sink not in self._lagging:
            self._lagging[sink] = OrderedDict()
        self._lagging[sink][watcher] = None
        if not sink.congested:
            self._ready[sink] = None
            self._soon(self._pump)

    def _pump(self) -> None:
        """Brings lagging watchers forward for a turn, each sink's in rotation."""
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
        """Brings a watcher one batch forward. Returns whether it still lags."""
        keyspace = self._keyspace
        if watcher.next < keyspace.compacted:
            self._forget(1)
            watcher.sink.compacted(watcher, keyspace.compacted)
            return False
        if watcher.next <= self._taken:
            try:
                batch = yield from self._past.at(watcher.next, self._taken)
                pieces = yield from batch.cut(watcher.selection, watcher.next)
            except DamagedTableError as error:
                if watcher.next != _NEVER:
                    keyspace.on_damage(error)
                    self._forget(1)
                    watcher.sink.damaged(watcher)
                return False
            if watcher.next == _NEVER:
                return False
            for piece in pieces:
                if watcher.sink.congested:
                    return True
                # As in etcd, a response about the past names the revision that the watcher is being
                # brought to: revisions never seem to go back. Clients resume after the last event.
                watcher.sink.deliver(watcher, piece._replace(revision=self._taken))
                self.delivered += piece.number
                watcher.next = piece.revision + 1
                watcher.active = True
            watcher.next = batch.last + 1
        if watcher.next > self._taken:
            self._make_live(watcher)
            return False
        return True

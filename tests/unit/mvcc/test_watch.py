"""Watchers get every event in their range once, in order, and in whole transactions."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.mvcc import incremental_txn, watch, watch_events
from rusd.mvcc.bulk_delete import INCREMENTAL_THRESHOLD_KEYS
from rusd.mvcc.encoding import range_end
from rusd.mvcc.watch import Watcher, WatchHub
from rusd.mvcc.watch_events import EventBatch, EventChunk, WatchFilter
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, WatchResponse
from tests.unit.mvcc import requests
from tests.unit.mvcc.keyspace_harness import FEWER, Opened, fresh_directory
from tests.unit.mvcc.model import Model
from tests.unit.mvcc.requests import LEASES
from tests.unit.mvcc.test_keyspace import ask_model


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers all limits, so that short tests reach them."""
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_REVISIONS", 4)
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_BYTES", 500)
    monkeypatch.setattr(watch_events, "_MAX_LOADED_BATCHES", 2)
    monkeypatch.setattr(watch_events, "_MAX_RECENT_BYTES", 2000)
    monkeypatch.setattr(watch_events, "_MAX_CHUNK_BYTES", 60)
    monkeypatch.setattr(watch_events, "_MAX_LINEAR_SCAN_CHANGES", 2)
    monkeypatch.setattr(watch_events, "_MAX_FIRST_LINEAR_SCAN_CHANGES", 4)
    monkeypatch.setattr(incremental_txn, "INCREMENTAL_THRESHOLD_KEYS", 1)
    monkeypatch.setattr(watch, "_WATCHERS_PER_STEP", 1)
    monkeypatch.setattr(watch, "_TIME_SLICE_S", 0)  # each time slice ends after one step
    monkeypatch.setattr(watch, "_MAX_QUEUED_BYTES", 1000)


class Client:
    """A watch sink that accepts `capacity` chunks and is then congested."""

    def __init__(self) -> None:
        self.room = 1_000_000
        self.seen: dict[Watcher, list[tuple[int, Event]]] = {}
        self.ended: dict[Watcher, int] = {}

    @property
    def congested(self) -> bool:
        return self.room <= 0

    def deliver(self, watcher: Watcher, chunk: EventChunk, /) -> None:
        assert not self.congested
        assert watcher not in self.ended
        self.room -= 1
        events = WatchResponse.FromString(chunk.events).events
        assert events, "an empty chunk"
        seen = self.seen.setdefault(watcher, [])
        first, last = events[0].kv.mod_revision, events[-1].kv.mod_revision
        assert not seen or first > seen[-1][0], "a split transaction or a duplicate event"
        assert last <= chunk.revision
        seen += [(event.kv.mod_revision, event) for event in events]

    def multicast(self, watchers: list[Watcher], chunk: EventChunk, /) -> None:
        assert not self.congested
        room, self.room = self.room, len(watchers)
        for watcher in watchers:
            self.deliver(watcher, chunk)
        self.room = room - len(watchers)

    def on_corruption(self, watcher: Watcher, /) -> None:
        """Fails: none of these tests corrupts the backend."""
        raise AssertionError(f"{watcher} cannot be read")

    def on_compacted(self, watcher: Watcher, revision: int, /) -> None:
        self.ended[watcher] = revision

    def on_caught_up(self) -> None:
        pass


def expected(model: Model, watcher: Watcher, first: int) -> list[tuple[int, Event]]:
    """Returns the events that a watcher must receive if it started at revision `first`."""
    start, end, puts, deletes, _ = watcher.event_filter
    return [
        (change.revision, change.event)
        for change in model.changes
        if change.revision >= first
        and change.event.kv.key >= start
        and (end is None or change.event.kv.key < end)
        and (puts if change.event.type == Event.PUT else deletes)
    ]


selections = st.builds(
    lambda key, end, puts, deletes, previous: WatchFilter(
        key, range_end(end) if end else key + b"\x00", puts, deletes, previous
    ),
    requests.keys,
    requests.ends,
    st.booleans(),
    st.booleans(),
    st.booleans(),
).filter(lambda selection: selection.end is None or selection.end > selection.start)
changes = st.one_of(requests.plain_puts, requests.changes)
steps = st.one_of(
    st.lists(changes, min_size=1, max_size=5),
    st.lists(changes, min_size=1, max_size=5),
    st.lists(requests.delete_ranges, min_size=1, max_size=1),
    st.lists(requests.plain_puts, min_size=5, max_size=9),
    st.tuples(st.just("watch"), selections, st.integers(0, 3), st.integers(-12, 4)),
    st.tuples(st.just("watch"), selections, st.integers(0, 3), st.integers(-12, 4)),
    st.tuples(st.just("unwatch"), st.integers(0, 9)),
    st.tuples(st.just("disconnect"), st.integers(0, 3)),
    st.tuples(st.just("capacity"), st.integers(0, 3), st.sampled_from([0, 0, 1, 2, 5, 1000])),
    st.tuples(st.just("yield")),
    st.tuples(st.just("compact"), st.integers(0, 8), st.booleans()),
    st.tuples(
        st.just("snapshot"), st.lists(changes, max_size=5), st.sampled_from([None, None, 0, 3])
    ),
)


class Scene:
    """A keyspace, its model, and watching clients."""

    def __init__(self, opened: Opened) -> None:
        self.opened, self.model = opened, Model(set(LEASES))
        self.hub = WatchHub(opened.keyspace)
        self.clients = [Client() for _ in range(4)]
        self.first: dict[Watcher, int] = {}
        self.removed: dict[Watcher, int] = {}

    async def carry_out(self, step: Any) -> None:
        match step:
            case ("watch", selection, client, offset):
                first = max(1, self.model.revision + offset)
                watcher = Watcher(len(self.first), selection, first, self.clients[client])
                self.first[watcher] = first
                self.hub.add(watcher)
            case ("unwatch", number):
                present = [w for w in self.first if not self.is_over(w)]
                if present:
                    watcher = present[number % len(present)]
                    self.hub.remove(watcher)
                    self.note_removed(watcher)
            case ("disconnect", number):
                client = self.clients[number]
                present = [w for w in self.first if w.sink is client and not self.is_over(w)]
                self.hub.remove_all(client, present)
                for watcher in present:
                    self.note_removed(watcher)
            case ("capacity", client, room):
                self.clients[client].room = room
                self.hub.on_writable(self.clients[client])
            case ("yield",):
                await asyncio.sleep(0)
            case ("compact", back, swept):
                if self.model.compacted < self.model.revision - back:
                    self.model.compact(self.model.revision - back)
                    self.opened.compact(self.model.compacted)
                    if swept:
                        self.opened.sweep()
            case ("snapshot", requests, back):
                # The snapshot is from a member that has applied more, and may have compacted unseen
                # events.
                ahead = self.opened.copy()
                for request in requests:
                    ask_model(self.model, request)
                    ahead.ask(request)
                ahead.keyspace.write()
                if back is not None and self.model.compacted < self.model.revision - back:
                    self.model.compact(self.model.revision - back)
                    ahead.compact(self.model.compacted)
                    ahead.sweep()
                seen = self.opened.keyspace.revision
                self.opened.take(ahead)
                self.hub.on_snapshot_installed(seen)
            case _:
                for request in step:
                    ask_model(self.model, request)
                    self.opened.ask(request)
                self.opened.keyspace.write()
                self.hub.notify()

    def sink(self, watcher: Watcher) -> Client:
        assert isinstance(watcher.sink, Client)
        return watcher.sink

    def note_removed(self, watcher: Watcher) -> None:
        self.removed[watcher] = len(self.sink(watcher).seen.get(watcher, []))

    def is_over(self, watcher: Watcher) -> bool:
        return watcher in self.removed or watcher in self.sink(watcher).ended

    async def catch_up(self) -> None:
        for client in self.clients:
            client.room = 1_000_000
            self.hub.on_writable(client)
        while self.hub.unsynced_count or self.hub.synced_revision < self.opened.keyspace.revision:
            await asyncio.sleep(0)

    def check_settled(self) -> None:
        """Checks that each client without unsynced watchers has all events up to the synced
        revision.
        """
        settled = self.hub.synced_revision
        assert settled <= self.opened.keyspace.revision
        for watcher, first in self.first.items():
            if not self.is_over(watcher) and not self.hub.has_unsynced(self.sink(watcher)):
                wanted = [
                    each for each in expected(self.model, watcher, first) if each[0] <= settled
                ]
                assert len(self.sink(watcher).seen.get(watcher, [])) >= len(wanted)

    def check(self) -> None:
        for watcher, first in self.first.items():
            client = self.sink(watcher)
            seen = client.seen.get(watcher, [])
            wanted = expected(self.model, watcher, first)
            plain = [(revision, Event(type=event.type, kv=event.kv)) for revision, event in seen]
            if watcher in self.removed:
                assert len(seen) == self.removed[watcher], "delivered after the end"
            if self.is_over(watcher):
                assert plain == wanted[: len(seen)]
            else:
                assert plain == wanted
            self.check_previous(watcher, seen)
            if watcher in client.ended:
                compacted = client.ended[watcher]
                assert not seen or seen[-1][0] < compacted
                lacks = wanted[len(seen) :]
                assert first <= compacted or (lacks and lacks[0][0] < compacted)

    def check_previous(self, watcher: Watcher, seen: list[tuple[int, Event]]) -> None:
        """Checks that events have `prev_kv` if requested, unless compaction may have removed it."""
        previous = {
            (change.revision, change.event.kv.key, change.event.type): change.previous
            for change in self.model.changes
        }
        for revision, event in seen:
            if not watcher.event_filter.prev_kv:
                assert not event.HasField("prev_kv")
                continue
            was = previous[revision, event.kv.key, event.type]
            if event.HasField("prev_kv"):
                assert event.prev_kv == was
            else:
                assert was is None or revision <= self.model.compacted


@FEWER
@given(st.lists(steps, min_size=25, max_size=50))
def test_every_watcher_gets_its_events_once_and_in_order(script: list[Any]) -> None:
    async def test() -> None:
        with fresh_directory() as directory, closing(Opened(directory, LEASES)) as opened:
            scene = Scene(opened)
            for step in script:
                await scene.carry_out(step)
                scene.check_settled()
            await scene.catch_up()
            scene.check()
            assert len(scene.hub) == sum(not scene.is_over(watcher) for watcher in scene.first)
            for watcher in scene.first:
                if not scene.is_over(watcher):
                    scene.hub.remove(watcher)
            assert not opened.keyspace.has_watchers, "no changes are collected without watchers"
            while scene.hub._removed_watchers:  # on a busy machine, this takes several time slices
                await asyncio.sleep(0)
            assert not scene.hub._groups
            assert not kept(scene.hub)

    asyncio.run(test())


def put_many(opened: Opened, hub: WatchHub, count: int, value: bytes = b"v") -> None:
    """Puts `count` keys in one entry, and notifies the watchers."""
    for number in range(count):
        opened.ask(PutRequest(key=b"k%d" % (number % 7), value=value))
    opened.keyspace.write()
    hub.notify()


ALL = WatchFilter(b"\x00", None)


async def everything_delivered(hub: WatchHub, *clients: Client) -> None:
    """Waits until the synced watchers are up to date and the clients have no unsynced watcher."""
    while hub.synced_revision < hub._keyspace.revision or any(
        hub.has_unsynced(client) for client in clients
    ):
        await asyncio.sleep(0)


def kept(hub: WatchHub) -> list[EventBatch]:
    """Returns the event batches that are in memory."""
    past = hub._history
    newest = [past._make_batch(past._newest_txns)] if past._newest_txns else []
    if past._newest_batch is not None:
        newest.append(past._newest_batch)
    return [*past._recent_batches, *past._loaded_batches.values(), *newest]


async def test_a_client_that_does_not_read_costs_bounded_memory(tmp_path: Path) -> None:
    with closing(Opened(tmp_path)) as opened:
        hub = WatchHub(opened.keyspace)
        slow, quick = Client(), Client()
        slow.room = 0
        watcher = Watcher(0, ALL, opened.keyspace.revision + 1, slow)
        hub.add(watcher)
        # One client watches many ranges: chunks must not be cached for each of them.
        for number in range(50):
            hub.add(Watcher(number, WatchFilter(b"k", b"l%d" % number), 2, quick))
        for number in range(100):
            put_many(opened, hub, 3, b"v" * 100)
            assert sum(batch.size_bytes for batch in kept(hub)) < 10_000
            pieces_bytes = sum(
                len(piece.events)
                for batch in kept(hub)
                for pieces in batch._chunk_cache.values()
                for piece in pieces
            )
            assert pieces_bytes < 10_000
            assert len(hub._queued_txns) < 10, "slow delivery applies backpressure to writes"
            if number % 2:
                await asyncio.sleep(0)
        assert not slow.seen
        slow.room = 1_000_000
        hub.on_writable(slow)
        await everything_delivered(hub, slow, quick)
        assert len(slow.seen[watcher]) == 300
        assert [len(seen) for seen in quick.seen.values()] == [300] * 50


async def test_history_is_read_back_in_pieces_of_bounded_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However large the values, a batch ends with the transaction that takes it over the limit."""
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_REVISIONS", 32)
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_BYTES", 10_000)

    with closing(Opened(tmp_path)) as opened:
        hub, clients = WatchHub(opened.keyspace), [Client() for _ in range(3)]
        put_many(opened, hub, 100, b"v" * 5000)
        for number, client in enumerate(clients):
            hub.add(Watcher(0, ALL, 2 + number * 30, client))
        while any(hub.has_unsynced(client) for client in clients):
            assert all(chunk.size_bytes < 20_000 for chunk in hub._history._loaded_batches.values())
            await asyncio.sleep(0)
        counts = [len(seen) for client in clients for seen in client.seen.values()]
        assert counts == [100, 70, 40]


async def test_a_long_catch_up_does_not_keep_others_waiting(tmp_path: Path) -> None:
    with closing(Opened(tmp_path)) as opened:
        hub, long, short = WatchHub(opened.keyspace), Client(), Client()
        put_many(opened, hub, 400)
        hub.add(Watcher(0, ALL, 2, long))
        hub.add(Watcher(0, ALL, opened.keyspace.revision, short))
        await everything_delivered(hub, short)
        assert hub.has_unsynced(long)
        await everything_delivered(hub, long)


async def test_an_event_for_many_watchers_leaves_turns_to_others(tmp_path: Path) -> None:
    """Puts applied during the broadcast reach each watcher in one message, in order."""
    with closing(Opened(tmp_path)) as opened:
        hub, client, count = WatchHub(opened.keyspace), Client(), 100
        for number in range(count):
            hub.add(Watcher(number, WatchFilter(b"a%d" % number, None), 2, client))
        for _ in range(4):
            before = hub.events_delivered
            put_many(opened, hub, 1)
            await asyncio.sleep(0)
            assert hub.events_delivered - before <= 5
        await everything_delivered(hub, client)
        assert 1_000_000 - client.room == 2 * count
        assert all(
            [revision for revision, _ in seen] == [2, 3, 4, 5] for seen in client.seen.values()
        )
        assert len(client.seen) == count


async def test_a_delivery_that_fails_costs_other_watchers_no_event(tmp_path: Path) -> None:
    """After any error, each watcher resumes from its own position."""

    class Failing(Client):
        failed = False

        def deliver(self, watcher: Watcher, chunk: EventChunk, /) -> None:
            if not self.failed:
                self.failed = True
                raise ZeroDivisionError
            super().deliver(watcher, chunk)

    with closing(Opened(tmp_path)) as opened:
        hub, clients = WatchHub(opened.keyspace), [Client(), Failing(), Client()]
        for number, client in enumerate(clients):
            hub.add(Watcher(number, WatchFilter(b"a%d" % number, None), 2, client))
        put_many(opened, hub, 1)
        with pytest.raises(ZeroDivisionError):
            hub._continue_broadcast()
        put_many(opened, hub, 1)
        await everything_delivered(hub, *clients)
        for client in clients:
            assert [[each[0] for each in seen] for seen in client.seen.values()] == [[2, 3]]


@pytest.mark.parametrize(
    "count", [INCREMENTAL_THRESHOLD_KEYS // 2, INCREMENTAL_THRESHOLD_KEYS * 3 // 2]
)
async def test_a_deletion_of_many_keys_is_cut_in_turns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    """A response may have a million events with `prev_kv`. Those of a bulk delete are not in
    memory.
    """
    monkeypatch.setattr(incremental_txn, "INCREMENTAL_THRESHOLD_KEYS", INCREMENTAL_THRESHOLD_KEYS)

    with closing(Opened(tmp_path)) as opened:
        hub, live, late = WatchHub(opened.keyspace), Client(), Client()
        for number in range(count):
            opened.ask(PutRequest(key=b"k%04d" % number))
        everything = WatchFilter(b"\x00", None, prev_kv=True)
        first = opened.keyspace.revision + 1
        hub.add(Watcher(0, everything, first, live))
        opened.ask(DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
        opened.keyspace.write()
        ((_, changes),) = opened.keyspace.undelivered_txns
        assert isinstance(changes, list) == (count < INCREMENTAL_THRESHOLD_KEYS)
        hub.notify()
        hub.add(Watcher(0, everything, first, late))
        turns = 0
        while not live.seen or not late.seen:
            turns += 1
            await asyncio.sleep(0)
        assert turns > 2 * count // watch_events._CHANGES_PER_STEP
        for client in (live, late):
            (seen,) = client.seen.values()
            assert [event.kv.key for _, event in seen] == [b"k%04d" % n for n in range(count)]
            assert all(event.prev_kv.key == event.kv.key for _, event in seen)


@pytest.mark.parametrize("was_watched", [False, True])
async def test_no_event_is_missed_between_a_deletion_of_many_keys_and_the_next_watcher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_watched: bool
) -> None:
    """Either there is no watcher, or the last one is removed while the delete's events are
    loaded.
    """
    monkeypatch.setattr(incremental_txn, "INCREMENTAL_THRESHOLD_KEYS", INCREMENTAL_THRESHOLD_KEYS)
    monkeypatch.setattr(watch_events, "_MAX_RECENT_BYTES", 1 << 24)
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_BYTES", 1 << 20)
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_REVISIONS", 512)

    with closing(Opened(tmp_path)) as opened:
        hub, client = WatchHub(opened.keyspace), Client()
        for number in range(INCREMENTAL_THRESHOLD_KEYS + 1):
            opened.ask(PutRequest(key=b"k%04d" % number))
        first = opened.keyspace.revision + 1
        if was_watched:
            hub.add(Watcher(0, ALL, first, Client()))
        opened.ask(DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
        if was_watched:
            opened.keyspace.write()
            hub.notify()
            hub.remove(next(hub.watchers_of(b"k")))
            while hub.is_broadcasting:
                await asyncio.sleep(0)
        opened.ask(PutRequest(key=b"unwatched"))
        watcher = Watcher(1, ALL, first, client)
        hub.add(watcher)
        opened.ask(PutRequest(key=b"watched"))
        opened.keyspace.write()
        hub.notify()
        await everything_delivered(hub, client)
        revisions = [revision for revision, _ in client.seen[watcher]]
        assert revisions == [first] * (INCREMENTAL_THRESHOLD_KEYS + 1) + [first + 1, first + 2]

"""Watchers get every event in their range once, in order, and in whole transactions."""

import asyncio
from contextlib import closing
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd import is_compiled
from rusd.maintenance.compactor import Compactor
from rusd.mvcc.store.encoding import range_end
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.mvcc.watch import hub as watch
from rusd.mvcc.watch import watch_events
from rusd.mvcc.watch.hub import Watcher, WatchHub
from rusd.mvcc.watch.watch_events import EventBatch, EventChunk, WatchFilter
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, WatchResponse
from rusd.runtime.log import NULL_LOGGER
from rusd.runtime.replicated_rules import KeyCountRules
from tests.support.inprocess_member import ManualClock, until
from tests.support.mvcc import requests
from tests.support.mvcc.keyspace_harness import FEWER_EXAMPLES, KeyspaceHarness, fresh_directory
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.requests import LEASES
from tests.support.mvcc.slow_disk import SlowDisk
from tests.unit.mvcc.store.test_keyspace import execute_on_model

MAX_SMALL_REQUEST_KEYS = KeyCountRules().max_small_request_keys
_LIMITS = KeyspaceLimits(
    KeyCountRules(max_small_request_keys=1),
    watchers_per_step=1,
    max_queued_bytes=1000,
    max_chunk_bytes=60,
    max_recent_events_bytes=2000,
    history_batch_revisions=4,
)


def open_harness(directory: Path, leases: tuple[int, ...] = (), **limits: Any) -> KeyspaceHarness:
    return KeyspaceHarness(directory, leases, limits=replace(_LIMITS, **limits))


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers all limits, so that short tests reach them."""
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", 0.0)
    monkeypatch.setattr("rusd.runtime.steps.ITERATION_BUDGET_S", 0.0)
    if is_compiled():
        return  # that build inlines what follows, and is tested with the real sizes
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_BYTES", 500)
    monkeypatch.setattr(watch_events, "_MAX_LOADED_BATCHES", 2)


class RecordingSink:
    """A watch sink that accepts `capacity` chunks and is then congested."""

    def __init__(self) -> None:
        self.capacity = 1_000_000
        self.received: dict[Watcher, list[tuple[int, Event]]] = {}
        self.compacted_at: dict[Watcher, int] = {}

    @property
    def congested(self) -> bool:
        return self.capacity <= 0

    def deliver(self, watcher: Watcher, chunk: EventChunk, /) -> None:
        assert not self.congested
        assert watcher not in self.compacted_at
        self.capacity -= 1
        events = WatchResponse.FromString(chunk.events).events
        assert events, "an empty chunk"
        seen = self.received.setdefault(watcher, [])
        first = events[0].kv.mod_revision
        last = events[-1].kv.mod_revision
        assert not seen or first > seen[-1][0], "a split transaction or a duplicate event"
        assert last <= chunk.revision
        seen += [(event.kv.mod_revision, event) for event in events]

    def multicast(self, watchers: list[Watcher], chunk: EventChunk, /) -> None:
        assert not self.congested
        capacity = self.capacity
        self.capacity = len(watchers)
        for watcher in watchers:
            self.deliver(watcher, chunk)
        self.capacity = capacity - len(watchers)

    def on_read_error(self, watcher: Watcher, _error: Exception, /) -> None:
        """Fails: none of these tests corrupts the backend."""
        raise AssertionError(f"{watcher} cannot be read")

    def on_too_large(self, watcher: Watcher, /) -> None:
        raise AssertionError(f"{watcher} has too large events")

    def on_compacted(self, watcher: Watcher, revision: int, /) -> None:
        self.compacted_at[watcher] = revision

    def on_caught_up(self) -> None:
        pass


def expected_events(model: KeyspaceModel, watcher: Watcher, first: int) -> list[tuple[int, Event]]:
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


watch_filters = st.builds(
    lambda key, end, puts, deletes, previous: WatchFilter(
        key, range_end(end) if end else key + b"\x00", puts, deletes, previous
    ),
    requests.keys,
    requests.range_ends,
    st.booleans(),
    st.booleans(),
    st.booleans(),
).filter(lambda selection: selection.end is None or selection.end > selection.start)
changes = st.one_of(requests.plain_puts, requests.write_requests)
steps = st.one_of(
    st.lists(changes, min_size=1, max_size=5),
    st.lists(changes, min_size=1, max_size=5),
    st.lists(requests.delete_ranges, min_size=1, max_size=1),
    st.lists(requests.plain_puts, min_size=5, max_size=9),
    st.tuples(st.just("watch"), watch_filters, st.integers(0, 3), st.integers(-12, 4)),
    st.tuples(st.just("watch"), watch_filters, st.integers(0, 3), st.integers(-12, 4)),
    st.tuples(st.just("unwatch"), st.integers(0, 9)),
    st.tuples(st.just("disconnect"), st.integers(0, 3)),
    st.tuples(st.just("capacity"), st.integers(0, 3), st.sampled_from([0, 0, 1, 2, 5, 1000])),
    st.tuples(st.just("yield")),
    st.tuples(st.just("compact"), st.integers(0, 8), st.booleans()),
    st.tuples(
        st.just("snapshot"), st.lists(changes, max_size=5), st.sampled_from([None, None, 0, 3])
    ),
)


class WatchScenario:
    """A keyspace, its model, and watching clients."""

    def __init__(self, harness: KeyspaceHarness) -> None:
        self.harness = harness
        self.model = KeyspaceModel(set(LEASES))
        self.hub = WatchHub(harness.keyspace)
        self.clients = [RecordingSink() for _ in range(4)]
        self.start_revisions: dict[Watcher, int] = {}
        self.removed: dict[Watcher, int] = {}

    async def run_step(self, step: Any) -> None:
        match step:
            case ("watch", selection, client, offset):
                first = max(1, self.model.revision + offset)
                watcher = Watcher(len(self.start_revisions), selection, first, self.clients[client])
                self.start_revisions[watcher] = first
                self.hub.add(watcher)
            case ("unwatch", number):
                present = [w for w in self.start_revisions if not self.has_ended(w)]
                if present:
                    watcher = present[number % len(present)]
                    self.hub.remove(watcher)
                    self.record_removal(watcher)
            case ("disconnect", number):
                client = self.clients[number]
                present = [
                    w for w in self.start_revisions if w.sink is client and not self.has_ended(w)
                ]
                self.hub.remove_all(client, present)
                for watcher in present:
                    self.record_removal(watcher)
            case ("capacity", client, capacity):
                self.clients[client].capacity = capacity
                self.hub.on_writable(self.clients[client])
            case ("yield",):
                await asyncio.sleep(0)
            case ("compact", back, swept):
                if self.model.compacted < self.model.revision - back:
                    self.model.compact(self.model.revision - back)
                    self.harness.compact(self.model.compacted)
                    if swept:
                        self.harness.compact_physically()
            case ("snapshot", requests, back):
                # The snapshot is from a member that has applied more, and may have compacted unseen
                # events.
                ahead = self.harness.copy()
                for request in requests:
                    execute_on_model(self.model, request)
                    ahead.execute(request)
                ahead.keyspace.write()
                if back is not None and self.model.compacted < self.model.revision - back:
                    self.model.compact(self.model.revision - back)
                    ahead.compact(self.model.compacted)
                    ahead.compact_physically()
                seen = self.harness.keyspace.revision
                self.harness.install_snapshot(ahead)
                self.hub.on_snapshot_installed(seen)
            case _:
                for request in step:
                    execute_on_model(self.model, request)
                    self.harness.execute(request)
                self.harness.keyspace.write()
                self.hub.notify()

    def sink(self, watcher: Watcher) -> RecordingSink:
        assert isinstance(watcher.sink, RecordingSink)
        return watcher.sink

    def record_removal(self, watcher: Watcher) -> None:
        self.removed[watcher] = len(self.sink(watcher).received.get(watcher, []))

    def has_ended(self, watcher: Watcher) -> bool:
        return watcher in self.removed or watcher in self.sink(watcher).compacted_at

    async def catch_up(self) -> None:
        for client in self.clients:
            client.capacity = 1_000_000
            self.hub.on_writable(client)
        while self.hub.unsynced_count or self.hub.synced_revision < self.harness.keyspace.revision:
            await asyncio.sleep(0)

    def check_synced_revision(self) -> None:
        """Checks that each client without unsynced watchers has all events up to the synced
        revision.
        """
        settled = self.hub.synced_revision
        assert settled <= self.harness.keyspace.revision
        for watcher, first in self.start_revisions.items():
            if not self.has_ended(watcher) and not self.hub.has_unsynced(self.sink(watcher)):
                wanted = [
                    each
                    for each in expected_events(self.model, watcher, first)
                    if each[0] <= settled
                ]
                assert len(self.sink(watcher).received.get(watcher, [])) >= len(wanted)

    def check(self) -> None:
        for watcher, first in self.start_revisions.items():
            client = self.sink(watcher)
            seen = client.received.get(watcher, [])
            wanted = expected_events(self.model, watcher, first)
            plain = [(revision, Event(type=event.type, kv=event.kv)) for revision, event in seen]
            if watcher in self.removed:
                assert len(seen) == self.removed[watcher], "delivered after the end"
            if self.has_ended(watcher):
                assert plain == wanted[: len(seen)]
            else:
                assert plain == wanted
            self.check_prev_kv(watcher, seen)
            if watcher in client.compacted_at:
                compacted = client.compacted_at[watcher]
                assert not seen or seen[-1][0] < compacted
                lacks = wanted[len(seen) :]
                assert first <= compacted or (lacks and lacks[0][0] < compacted)

    def check_prev_kv(self, watcher: Watcher, seen: list[tuple[int, Event]]) -> None:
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


@FEWER_EXAMPLES
@given(st.lists(steps, min_size=25, max_size=50))
@pytest.mark.medium
def test_every_watcher_gets_its_events_once_and_in_order(script: list[Any]) -> None:
    async def test() -> None:
        with fresh_directory() as directory, closing(open_harness(directory, LEASES)) as harness:
            scenario = WatchScenario(harness)
            for step in script:
                await scenario.run_step(step)
                scenario.check_synced_revision()
            await scenario.catch_up()
            scenario.check()
            assert len(scenario.hub) == sum(
                not scenario.has_ended(watcher) for watcher in scenario.start_revisions
            )
            for watcher in scenario.start_revisions:
                if not scenario.has_ended(watcher):
                    scenario.hub.remove(watcher)
            assert not harness.keyspace.has_watchers, "no changes are collected without watchers"
            while (
                scenario.hub._removed_watchers
            ):  # on a busy machine, this takes several time slices
                await asyncio.sleep(0)
            assert not scenario.hub._groups
            assert not cached_batches(scenario.hub)

    asyncio.run(test())


def put_many(harness: KeyspaceHarness, hub: WatchHub, count: int, value: bytes = b"v") -> None:
    """Puts `count` keys in one entry, and notifies the watchers."""
    for number in range(count):
        harness.execute(PutRequest(key=b"k%d" % (number % 7), value=value))
    harness.keyspace.write()
    hub.notify()


WATCH_ALL_KEYS = WatchFilter(b"\x00", None)


async def wait_until_synced(hub: WatchHub, *clients: RecordingSink) -> None:
    """Waits until the synced watchers are up to date and the clients have no unsynced watcher."""
    while hub.synced_revision < hub._keyspace.revision or any(
        hub.has_unsynced(client) for client in clients
    ):
        await asyncio.sleep(0)


def cached_batches(hub: WatchHub) -> list[EventBatch]:
    """Returns the event batches that are in memory."""
    past = hub._event_history
    newest = [past._make_batch(past._newest_txns)] if past._newest_txns else []
    if past._newest_batch is not None:
        newest.append(past._newest_batch)
    return [*past._recent_batches, *past._loaded_batches, *newest]


@pytest.mark.medium
async def test_slow_watcher_uses_bounded_memory(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        slow = RecordingSink()
        quick = RecordingSink()
        slow.capacity = 0
        watcher = Watcher(0, WATCH_ALL_KEYS, harness.keyspace.revision + 1, slow)
        hub.add(watcher)
        # One client watches many ranges: chunks must not be cached for each of them.
        for number in range(50):
            hub.add(Watcher(number, WatchFilter(b"k", b"l%d" % number), 2, quick))
        for number in range(100):
            put_many(harness, hub, 3, b"v" * 100)
            assert sum(batch.size_bytes for batch in cached_batches(hub)) < 10_000
            chunk_bytes = sum(
                len(chunk.events)
                for batch in cached_batches(hub)
                for chunks in batch._chunk_cache.values()
                for chunk in chunks
            )
            assert chunk_bytes < 10_000
            assert len(hub._queued_txns) < 10, "events that wait for delivery are bounded"
            if number % 2:
                await asyncio.sleep(0)
        assert not slow.received
        slow.capacity = 1_000_000
        hub.on_writable(slow)
        await wait_until_synced(hub, slow, quick)
        assert len(slow.received[watcher]) == 300
        assert [len(seen) for seen in quick.received.values()] == [300] * 50


@pytest.mark.interpreted
async def test_event_history_is_loaded_in_bounded_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However large the values, a batch ends with the transaction that takes it over the limit."""
    monkeypatch.setattr(watch_events, "_HISTORY_BATCH_BYTES", 10_000)

    with closing(open_harness(tmp_path, history_batch_revisions=32)) as harness:
        hub = WatchHub(harness.keyspace)
        clients = [RecordingSink() for _ in range(3)]
        put_many(harness, hub, 100, b"v" * 5000)
        for number, client in enumerate(clients):
            hub.add(Watcher(0, WATCH_ALL_KEYS, 2 + number * 30, client))
        while any(hub.has_unsynced(client) for client in clients):
            assert all(chunk.size_bytes < 20_000 for chunk in hub._event_history._loaded_batches)
            await asyncio.sleep(0)
        counts = [len(seen) for client in clients for seen in client.received.values()]
        assert counts == [100, 70, 40]


async def test_long_catch_up_does_not_starve_other_watchers(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        long = RecordingSink()
        short = RecordingSink()
        put_many(harness, hub, 400)
        hub.add(Watcher(0, WATCH_ALL_KEYS, 2, long))
        hub.add(Watcher(0, WATCH_ALL_KEYS, harness.keyspace.revision, short))
        await wait_until_synced(hub, short)
        assert hub.has_unsynced(long)
        await wait_until_synced(hub, long)


async def test_broadcast_to_many_watchers_yields_to_event_loop(tmp_path: Path) -> None:
    """Puts applied during the broadcast reach each watcher in one message, in order."""
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        client = RecordingSink()
        count = 100
        for number in range(count):
            hub.add(Watcher(number, WatchFilter(b"a%d" % number, None), 2, client))
        for _ in range(4):
            before = hub.events_delivered
            put_many(harness, hub, 1)
            await asyncio.sleep(0)
            assert hub.events_delivered - before <= 5
        await wait_until_synced(hub, client)
        assert 1_000_000 - client.capacity == 2 * count
        assert all(
            [revision for revision, _ in seen] == [2, 3, 4, 5] for seen in client.received.values()
        )
        assert len(client.received) == count


async def test_failed_broadcast_loses_no_events(tmp_path: Path) -> None:
    """After any error, each watcher resumes from its own position."""

    class Failing(RecordingSink):
        failed = False

        def deliver(self, watcher: Watcher, chunk: EventChunk, /) -> None:
            if not self.failed:
                self.failed = True
                raise ZeroDivisionError
            super().deliver(watcher, chunk)

    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        clients = [RecordingSink(), Failing(), RecordingSink()]
        for number, client in enumerate(clients):
            hub.add(Watcher(number, WatchFilter(b"a%d" % number, None), 2, client))
        put_many(harness, hub, 1)
        with pytest.raises(ZeroDivisionError):
            list(hub._broadcast or ())
        put_many(harness, hub, 1)
        await wait_until_synced(hub, *clients)
        for client in clients:
            assert [[each[0] for each in seen] for seen in client.received.values()] == [[2, 3]]


@pytest.mark.parametrize("count", [MAX_SMALL_REQUEST_KEYS // 2, MAX_SMALL_REQUEST_KEYS * 3 // 2])
async def test_large_delete_is_delivered_incrementally(tmp_path: Path, count: int) -> None:
    """A response may have a million events with `prev_kv`. Those of a bulk delete are not in
    memory.
    """
    with closing(open_harness(tmp_path, rules=KeyCountRules())) as harness:
        hub = WatchHub(harness.keyspace)
        live = RecordingSink()
        late = RecordingSink()
        for number in range(count):
            harness.execute(PutRequest(key=b"k%04d" % number))
        everything = WatchFilter(b"\x00", None, prev_kv=True)
        first = harness.keyspace.revision + 1
        hub.add(Watcher(0, everything, first, live))
        harness.execute(DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
        harness.keyspace.write()
        ((_, changes),) = harness.keyspace.undelivered_txns
        assert isinstance(changes, list) == (count < MAX_SMALL_REQUEST_KEYS)
        hub.notify()
        hub.add(Watcher(0, everything, first, late))
        iterations = 0
        while not live.received or not late.received:
            iterations += 1
            await asyncio.sleep(0)
        assert iterations > 2 * count // watch_events._CHANGES_PER_STEP
        for client in (live, late):
            (seen,) = client.received.values()
            assert [event.kv.key for _, event in seen] == [b"k%04d" % n for n in range(count)]
            assert all(event.prev_kv.key == event.kv.key for _, event in seen)


@pytest.mark.parametrize("was_watched", [False, True])
async def test_new_watcher_misses_no_event_after_bulk_delete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_watched: bool
) -> None:
    """Either there is no watcher, or the last one is removed while the delete's events are
    loaded.
    """
    if not is_compiled():  # `small_limits` has lowered it
        monkeypatch.setattr(watch_events, "_HISTORY_BATCH_BYTES", 1 << 20)

    with closing(
        open_harness(
            tmp_path,
            rules=KeyCountRules(),
            max_recent_events_bytes=1 << 24,
            history_batch_revisions=512,
        )
    ) as harness:
        hub = WatchHub(harness.keyspace)
        client = RecordingSink()
        for number in range(MAX_SMALL_REQUEST_KEYS + 1):
            harness.execute(PutRequest(key=b"k%04d" % number))
        first = harness.keyspace.revision + 1
        if was_watched:
            hub.add(Watcher(0, WATCH_ALL_KEYS, first, RecordingSink()))
        harness.execute(DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
        if was_watched:
            harness.keyspace.write()
            hub.notify()
            hub.remove(next(iter(next(hub.watchers_of(b"k")))))
            while hub.is_broadcasting:
                await asyncio.sleep(0)
        harness.execute(PutRequest(key=b"unwatched"))
        watcher = Watcher(1, WATCH_ALL_KEYS, first, client)
        hub.add(watcher)
        harness.execute(PutRequest(key=b"watched"))
        harness.keyspace.write()
        hub.notify()
        await wait_until_synced(hub, client)
        revisions = [revision for revision, _ in client.received[watcher]]
        assert revisions == [first] * (MAX_SMALL_REQUEST_KEYS + 1) + [first + 1, first + 2]


async def test_watcher_that_waits_for_the_disk_does_not_block_writes(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        keyspace = harness.keyspace
        keys = [b"%02d" % number for number in range(20)]
        for key in keys:
            harness.execute(PutRequest(key=key, value=key))
        keyspace.write()
        harness.engine.flush()
        disk = SlowDisk(keyspace)
        hub = WatchHub(keyspace)
        sink = RecordingSink()
        watcher = Watcher(1, WatchFilter(b"", None, prev_kv=True), keyspace.revision + 1, sink)
        hub.add(watcher)
        for key in keys:
            harness.execute(PutRequest(key=key, value=bytes(1 << 20)))  # overflows the queue
            keyspace.write()
            hub.notify()
            await until(lambda: disk.held, "a thread reads the first previous value")
        assert not disk.has_blocked
        disk.release()
        await until(lambda: watcher.next_revision > keyspace.revision, "the watcher has caught up")
        assert [event.prev_kv.value for _, event in sink.received[watcher]] == keys


@pytest.mark.parametrize("capacity", [0, 1_000_000])
@pytest.mark.medium
async def test_overlapping_watchers_never_make_a_write_deliver_to_all(
    tmp_path: Path, capacity: int
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        heavy = RecordingSink()
        heavy.capacity = capacity
        for number in range(100):
            hub.add(Watcher(number, WatchFilter(b"k", b"l%d" % number), 2, heavy))
        for _ in range(20):
            before = hub.events_delivered, hub.unsynced_count
            put_many(harness, hub, 3, b"v" * 100)
            assert hub.events_delivered - before[0] < 10
            assert hub.unsynced_count - before[1] < 10
            await asyncio.sleep(0)
        heavy.capacity = 1_000_000
        hub.on_writable(heavy)
        await wait_until_synced(hub, heavy)
        assert [len(seen) for seen in heavy.received.values()] == [60] * 100


async def test_congested_stream_keeps_its_unaffected_watchers_synced(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        sink = RecordingSink()
        sink.capacity = 0
        affected = Watcher(0, WATCH_ALL_KEYS, 2, sink)
        idle = Watcher(1, WatchFilter(b"x", b"y"), 2, sink)
        hub.add(affected)
        hub.add(idle)
        put_many(harness, hub, 3, b"v")
        await until(lambda: not hub.is_broadcasting, "the broadcast ends")
        assert (affected.synced, idle.synced) == (False, True)


class CompactingHub:
    """A hub with a real compactor and a manual clock, and one synced watcher of 30 keys."""

    def __init__(self, harness: KeyspaceHarness, sink: RecordingSink) -> None:
        self.harness = harness
        self.keyspace = harness.keyspace
        self.clock = ManualClock()
        self.hub = WatchHub(self.keyspace, self.clock)
        self.compactor = Compactor(
            self.keyspace, self.hub, 0, NULL_LOGGER, lambda error: pytest.fail(repr(error))
        )
        for prefix, number in product((b"a", b"b"), range(15)):
            harness.execute(PutRequest(key=b"%b%d" % (prefix, number), value=b"v"))
        self.watcher = Watcher(1, WatchFilter(b"a", None, prev_kv=True), 32, sink)
        self.hub.add(self.watcher)

    def write_and_compact(self, *requests: Any) -> None:
        for request in (*requests, PutRequest(key=b"last")):
            self.harness.execute(request)
            self.keyspace.write()
            self.hub.notify()
        self.harness.compact(self.keyspace.revision)
        self.compactor.start()

    def is_compacted(self) -> bool:
        return self.keyspace.physically_compacted_revision == self.keyspace.revision


BULK_DELETES = (
    DeleteRangeRequest(key=b"a", range_end=b"b"),
    DeleteRangeRequest(key=b"b", range_end=b"c"),
)


@pytest.mark.parametrize("capacity", [1, 100], ids=["briefly congested", "writable"])
async def test_up_to_date_watcher_gets_bulk_deletes_across_a_compaction(
    tmp_path: Path, capacity: int
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        sink = RecordingSink()
        sink.capacity = capacity
        site = CompactingHub(harness, sink)
        site.write_and_compact(*BULK_DELETES)
        late = Watcher(2, site.watcher.event_filter, 32, sink)
        site.hub.add(late)
        await until(lambda: site.hub.synced_revision == 34, "the broadcasts")
        assert site.hub.needs_events_up_to(34) == sink.congested
        sink.capacity = 100
        site.hub.on_writable(sink)
        await until(lambda: site.is_compacted() and not site.hub.unsynced_count, "the compaction")
        previous = [event.prev_kv.value for _, event in sink.received[site.watcher]]
        assert previous == [b"v"] * 30 + [b""]
        assert sink.compacted_at == {late: 34}


@pytest.mark.parametrize("is_cached", [False, True])
async def test_slow_watcher_does_not_hold_back_a_compaction(
    tmp_path: Path, is_cached: bool
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        sink = RecordingSink()
        sink.capacity = 0
        site = CompactingHub(harness, sink)
        site.write_and_compact(*([DeleteRangeRequest(key=b"a1")] if is_cached else BULK_DELETES))
        await until(lambda: site.hub.unsynced_count, "the watcher falls behind")
        site.clock.now += watch._DRAIN_TIMEOUT_S
        await until(site.is_compacted, "the compaction")
        sink.capacity = 100
        site.hub.on_writable(sink)
        await until(lambda: not site.hub.unsynced_count, "the watcher is served")
        assert len(sink.received.get(site.watcher, ())) == (2 if is_cached else 0)
        assert bool(sink.compacted_at) != is_cached


async def test_snapshot_in_the_middle_of_an_entry_skips_no_event(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        sink = RecordingSink()
        site = CompactingHub(harness, sink)
        harness.execute(PutRequest(key=b"before"))
        leader = harness.copy()
        leader.execute(PutRequest(key=b"in the snapshot"))
        harness.install_snapshot(leader)
        site.hub.on_snapshot_installed(32)
        site.write_and_compact()
        await until(site.is_compacted, "the compaction")
        assert [revision for revision, _ in sink.received[site.watcher]] == [32, 33, 34]


@pytest.mark.parametrize("skipped", [0, 2])
async def test_watcher_starts_at_its_revision_after_the_last_one_left_during_a_bulk_delete(
    tmp_path: Path, skipped: int
) -> None:
    with closing(open_harness(tmp_path, max_recent_events_bytes=1 << 20)) as harness:
        sink = RecordingSink()
        site = CompactingHub(harness, sink)
        for number in range(1000):  # their deletion is loaded in several steps
            harness.keyspace.put(b"0/%d" % number, b"", 0)
        harness.keyspace.end_txn()
        harness.execute(DeleteRangeRequest(key=b"0", range_end=b"1"))
        harness.keyspace.write()
        site.hub.notify()
        assert site.hub.is_broadcasting
        site.hub.remove(site.watcher)
        await until(lambda: not site.hub.is_broadcasting, "the broadcast")
        first = harness.keyspace.revision + 1 + skipped
        for _ in range(5):
            harness.execute(PutRequest(key=b"k"))
        harness.keyspace.write()
        watcher = Watcher(2, site.watcher.event_filter, first, sink)
        site.hub.add(watcher)
        await until(lambda: watcher.synced, "the watcher catches up")
        revisions = [revision for revision, _ in sink.received[watcher]]
        assert revisions == list(range(first, harness.keyspace.revision + 1))


async def test_prev_kv_of_a_key_that_changes_twice_is_from_before_the_txn(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        sink = RecordingSink()
        site = CompactingHub(harness, sink)
        harness.keyspace.put(b"a1", b"temporary", 0)
        harness.keyspace.delete(b"a1")
        harness.keyspace.end_txn()
        harness.keyspace.write()
        site.hub.notify()
        await until(lambda: sink.received, "the events")
        assert [event.prev_kv.value for _, event in sink.received[site.watcher]] == [b"v", b"v"]

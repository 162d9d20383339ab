"""Watchers get every event in their range once, in order, and in whole transactions."""

import asyncio
import sys
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import chain, product
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd import is_compiled
from rusd.maintenance.compactor import Compactor
from rusd.mvcc.store.errors import BackendError, BackendIOError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.mvcc.store.state import KeyChange
from rusd.mvcc.watch import hub as watch
from rusd.mvcc.watch import watch_events
from rusd.mvcc.watch.hub import Watcher, WatchHub
from rusd.mvcc.watch.watch_events import EventBatch, EventChunk, WatchFilter
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, WatchResponse
from rusd.runtime.log import NULL_LOGGER
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.runtime.steps import run_to_completion
from tests.support.inprocess_member import ManualClock, until
from tests.support.mvcc.keyspace_harness import FEWER_EXAMPLES, KeyspaceHarness, fresh_directory
from tests.support.mvcc.requests import KEYS
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock

MAX_SMALL_REQUEST_KEYS = KeyCountRules().max_small_request_keys
_LIMITS = KeyspaceLimits(
    KeyCountRules(max_small_request_keys=1),
    watchers_per_step=1,
    max_queued_bytes=1000,
    max_chunk_bytes=60,
    max_recent_events_bytes=2000,
    history_batch_revisions=4,
)


def open_harness(directory: Path, **limits: Any) -> KeyspaceHarness:
    """Batches from the backend are as short as the recent ones."""
    revisions = limits.get("history_batch_revisions", _LIMITS.history_batch_revisions)
    return KeyspaceHarness(
        directory, limits=replace(_LIMITS, loaded_batch_revisions=revisions, **limits)
    )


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
        self.awaits_memory = False
        self.received: dict[Watcher, list[tuple[int, Event]]] = {}
        self.compacted_at: dict[Watcher, int] = {}

    @property
    def congested(self) -> bool:
        return self.capacity <= 0

    def accepts(self, _chunk: EventChunk, /) -> bool:
        return not (self.congested or self.awaits_memory)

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


class Change(NamedTuple):
    revision: int
    key: bytes
    kv: bytes | None
    """The encoded KeyValue, which is also a serialized put event. None for a delete."""
    previous: bytes | None
    """The same before the transaction."""


class CheckingStream:
    """A watch stream that compares each call with the changes that its watchers have yet to get."""

    def __init__(self, scenario: "WatchScenario") -> None:
        self.scenario = scenario
        self.capacity = 20
        self.awaits_memory = False
        self.missing: dict[Watcher, deque[Change]] = {}
        self.header_revisions: dict[Watcher, int] = {}
        self.event_revisions: dict[Watcher, int] = {}
        self.progress_revision = 0
        """The revision of an unanswered progress request."""

    @property
    def congested(self) -> bool:
        return self.capacity <= 0

    def accepts(self, _chunk: EventChunk, /) -> bool:
        return not self.congested

    def deliver(self, watcher: Watcher, chunk: EventChunk, /) -> None:
        assert not self.congested
        self._receive(watcher, chunk)

    def multicast(self, watchers: list[Watcher], chunk: EventChunk, /) -> None:
        assert not self.congested
        assert len(chunk.events) <= 1024, "backpressure is checked only once"
        for watcher in watchers:
            self._receive(watcher, chunk)

    def _receive(self, watcher: Watcher, chunk: EventChunk) -> None:
        keyspace = self.scenario.keyspace
        missing = self.missing[watcher]
        events = WatchResponse.FromString(chunk.events).events
        assert len(events) == chunk.event_count > 0
        last = events[-1].kv.mod_revision
        earlier_bytes = sum(each.ByteSize() for each in events if each.kv.mod_revision < last)
        assert earlier_bytes <= keyspace.limits.max_chunk_bytes
        for event in events:
            change = missing.popleft()
            if change.kv is None:
                expected = Event(
                    type="DELETE", kv={"key": change.key, "mod_revision": change.revision}
                )
            else:
                expected = Event.FromString(change.kv)
            may_lack_prev_kv = change.revision <= keyspace.physically_compacted_revision
            if watcher.event_filter.prev_kv and (event.HasField("prev_kv") or not may_lack_prev_kv):
                expected.MergeFromString(b"\x1a" + change.previous[1:] if change.previous else b"")
            assert event == expected
        assert not missing or missing[0].revision > last, "a split transaction"
        assert max(last, self.header_revisions.get(watcher, 0)) <= chunk.revision
        assert chunk.revision <= keyspace.revision
        self.header_revisions[watcher] = chunk.revision
        self.event_revisions[watcher] = last
        self.scenario.event_count += len(events)
        self.capacity -= 1

    def on_compacted(self, watcher: Watcher, revision: int, /) -> None:
        assert watcher in self.scenario.may_be_compacted
        assert watcher.next_revision < revision == self.scenario.keyspace.compacted_revision
        del self.missing[watcher]
        if self.scenario.random.random() < 0.2:
            self.close()

    def on_read_error(self, _watcher: Watcher, error: Exception, /) -> None:
        raise error

    def on_too_large(self, watcher: Watcher, /) -> None:
        raise AssertionError(f"{watcher} has too large events")

    def on_caught_up(self) -> None:
        """Responds to a progress request as the Watch service does."""
        hub = self.scenario.hub
        if self.progress_revision and not hub.has_unsynced(self):
            if hub.synced_revision < self.progress_revision or hub.is_broadcasting:
                hub.notify_after_broadcast(self)
            else:
                self.progress_revision = 0
                self.check()

    def close(self) -> None:
        watchers = list(self.missing)
        self.missing.clear()
        self.progress_revision = 0
        if watchers:
            self.scenario.hub.remove_all(self, watchers)

    def check(self) -> None:
        """Checks what progress notifications rely on."""
        hub = self.scenario.hub
        assert hub.has_unsynced(self) == any(not each.synced for each in self.missing)
        for watcher, missing in self.missing.items():
            assert watcher.sent_since_progress == (watcher in self.header_revisions)
            assert watcher.next_revision > self.event_revisions.get(watcher, 0)
            if missing:
                assert missing[0].revision >= watcher.next_revision
                assert missing[0].revision > hub.synced_revision or not watcher.synced


class WatchScenario:
    """Random writes and clients on a hub with tiny limits. A plain list has every change."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.random = Random(seed)
        choice = self.random.choice
        self.harness = open_harness(
            directory,
            watchers_per_step=choice((1, 2, 3)),
            max_queued_bytes=choice((1000, 1 << 24)),
            max_prev_kv_bytes=choice((100, 1 << 24)),
            max_recent_events_bytes=choice((3000, 200_000, 3 << 20)),
            history_batch_revisions=choice((2, 5, 50)),
        )
        self.keyspace = self.harness.keyspace
        self.changes: list[Change] = []
        self.live: dict[bytes, bytes | None] = {}
        self.hub = WatchHub(self.keyspace, TickingClock(0.01))  # each step ends a time slice
        self.streams = [CheckingStream(self) for _ in range(3)]
        self.filters = [self.new_filter() for _ in range(3)]
        self.start_revisions: dict[Watcher, int] = {}
        self.was_synced: set[Watcher] = set()
        self.may_be_compacted: set[Watcher] = set()
        self.event_count = 0
        self.errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, each: self.errors.append(each))

    def close(self) -> None:
        self.disconnect_all()
        self.harness.close()

    async def run(self, step_count: int) -> None:
        client_steps = {
            self.watch: 15,
            self.unwatch: 2,
            self.congest: 6,
            self.request_progress: 3,
            self.disconnect: 0.5,
            self.disconnect_all: 0.5,
        }
        steps: dict[Callable[[], Awaitable[None] | None], float] = {
            self.write: 25,
            self.write_in_bulk: 6,
            self.write_large_value: 0.5,
            self.iterate: 25,
            self.settle: 8,
            self.compact: 3,
            self.install_snapshot: 0.15,
        }
        steps.update(client_steps.items())
        # Half-done work is the most fragile. Each seed interrupts it in two ways of its own.
        interruptions = self.random.sample(list(client_steps), 2)
        for _ in range(step_count):
            (step,) = self.random.choices(list(steps), list(steps.values()))
            if self.hub.is_broadcasting and self.random.random() < 0.4:
                step = self.random.choice(interruptions)
            if (waiting := step()) is not None:
                await waiting
            self.check()
        self.watch()
        await self.settle()
        self.disconnect_all()
        await self.settle()
        assert not cached_batches(self.hub)

    @property
    def watchers(self) -> list[Watcher]:
        return [watcher for stream in self.streams for watcher in stream.missing]

    def check(self) -> None:
        assert not self.errors
        watchers = self.watchers
        synced = [each for each in watchers if each.synced]
        self.was_synced.update(synced)
        assert (len(self.hub), self.keyspace.has_watchers) == (len(watchers), bool(watchers))
        assert self.hub.unsynced_count == len(watchers) - len(synced)
        assert self.hub.events_delivered == self.event_count
        assert self.hub.synced_revision <= self.keyspace.revision
        if not self.hub.is_purging:
            assert self.hub.range_count == len({each.event_filter[:2] for each in synced})
        for stream in self.streams:
            stream.check()

    async def iterate(self) -> None:
        await asyncio.sleep(0)

    async def settle(self) -> None:
        """Checks that every watcher soon has all its events, if the clients keep reading."""
        hub = self.hub
        hub.notify()
        for _ in range(20_000):
            for stream in self.streams:
                if stream.congested:
                    stream.capacity = self.random.choice((1, 1, 2, 3, 10))
                    hub.on_writable(stream)
            if hub.synced_revision == self.keyspace.revision and not (
                hub.unsynced_count or hub.is_purging
            ):
                break
            await asyncio.sleep(0)
            assert not self.errors
        else:
            pytest.fail("the watchers do not catch up")
        self.check()
        for stream in self.streams:
            assert not any(stream.missing.values())
            assert not (stream.missing and stream.progress_revision), "no progress notification"
        key = self.random.choice(KEYS)
        assert {each for group in hub.watchers_of(key) for each in group} == {
            each
            for each in self.watchers
            if each.event_filter.start <= key
            and (each.event_filter.end is None or key < each.event_filter.end)
        }

    # Clients.

    def new_filter(self) -> WatchFilter:
        start, end = sorted(self.random.sample((*KEYS, b"m010", b"m020"), 2))
        puts, deletes, prev_kv = (self.random.random() < share for share in (0.85, 0.85, 0.5))
        ends = (end, end, None, start + b"\0")
        return WatchFilter(start, self.random.choice(ends), puts, deletes, prev_kv)

    def watch(self) -> None:
        """Adds a few watchers, which often share their stream, filter or start revision."""
        choice = self.random.choice
        stream = choice(self.streams)
        first = max(1, self.keyspace.revision + choice((-40, -9, -3, -1, 0, 1, 1, 1, 1, 2, 4)))
        shared = choice(self.filters)
        for _ in range(choice((1, 2, 4))):
            watcher = Watcher(0, choice((shared, shared, self.new_filter())), first, stream)
            self.start_revisions[watcher] = first
            stream.missing[watcher] = deque(self.select(watcher, self.changes))
            if first < self.keyspace.compacted_revision:
                self.may_be_compacted.add(watcher)
            self.hub.add(watcher)

    def select(self, watcher: Watcher, changes: list[Change]) -> list[Change]:
        start, end, puts, deletes, _ = watcher.event_filter
        first = bisect_left(changes, (self.start_revisions[watcher],))
        return [
            change
            for change in changes[first:]
            if start <= change.key
            and (end is None or change.key < end)
            and (deletes if change.kv is None else puts)
        ]

    def unwatch(self) -> None:
        stream = self.random.choice(self.streams)
        if stream.missing:
            watcher = self.random.choice(list(stream.missing))
            del stream.missing[watcher]
            self.hub.remove(watcher)

    def disconnect(self) -> None:
        self.random.choice(self.streams).close()

    def disconnect_all(self) -> None:
        for stream in self.streams:
            stream.close()

    def congest(self) -> None:
        stream = self.random.choice(self.streams)
        was_congested = stream.congested
        stream.capacity = self.random.choice((0, 0, 1, 2, 5, 1000))
        if was_congested and not stream.congested:
            self.hub.on_writable(stream)

    def request_progress(self) -> None:
        stream = self.random.choice(self.streams)
        if stream.missing:
            stream.progress_revision = self.keyspace.revision
            stream.on_caught_up()

    # The keyspace.

    def transact(self, keyspace: Keyspace, puts: dict[bytes, int], deletes: list[bytes]) -> None:
        """Puts values of the given sizes, and then deletes keys, sometimes in bulk."""
        revision = keyspace.revision + 1
        changes = []
        deletes = sorted(key for key in deletes if self.live.get(key) or key in puts)
        if deletes and not puts and (len(deletes) > 100 or self.random.random() < 0.3):
            keyspace.write()
            keyspace.bulk_delete(run_to_completion(keyspace.stage_delete(deletes)))
        else:
            for key, size in puts.items():
                keyspace.put(key, bytes(size), 0)
                changes.append(Change(revision, key, keyspace.get(key), self.live.get(key)))
            for key in deletes:
                keyspace.delete(key)
        keyspace.end_txn()
        keyspace.write()
        changes += [Change(revision, key, None, self.live.get(key)) for key in deletes]
        self.live.update((change.key, change.kv) for change in changes)
        self.changes += changes
        for stream in self.streams:
            for watcher, missing in stream.missing.items():
                missing += self.select(watcher, changes)
        if self.random.random() < 0.8:  # otherwise the log entry has more requests
            self.hub.notify()

    def write(self, keyspace: Keyspace | None = None) -> None:
        choice = self.random.choice
        for _ in range(choice((1, 1, 2, 6))):
            put_count, delete_count = choice(
                ((1, 0), (1, 0), (1, 0), (0, 1), (0, 4), (3, 0), (3, 3))
            )
            puts = {choice(KEYS): choice((0, 1, 130, 1100)) for _ in range(put_count)}
            self.transact(keyspace or self.keyspace, puts, self.random.sample(KEYS, delete_count))

    def write_in_bulk(self) -> None:
        """Puts or deletes so many keys that their events take several steps."""
        keys = [b"m%03d" % number for number in range(260)]
        if self.live.get(keys[0]):
            self.transact(self.keyspace, {}, keys)
        else:
            self.transact(self.keyspace, dict.fromkeys(keys, 1), [])

    def write_large_value(self) -> None:
        self.transact(self.keyspace, {b"b": self.random.choice((600_000, 1_100_000))}, [])

    def compact_to(self, harness: KeyspaceHarness, revision: int) -> None:
        """Skips a revision that puts and deletes one key: only the delete would remain of it."""
        keys = [change.key for change in self.changes if change.revision == revision]
        if len(set(keys)) == len(keys):
            harness.compact(revision)

    def compact(self) -> None:
        """Like the compactor, it deletes no event that an up-to-date watcher needs."""
        revision = self.keyspace.revision - self.random.choice((0, 1, 5, 30))
        if revision > max(1, self.keyspace.compacted_revision) and self.random.random() < 0.6:
            self.compact_to(self.harness, revision)
            self.may_be_compacted.update(set(self.watchers) - self.was_synced)
        if not self.hub.needs_events_up_to(self.keyspace.compacted_revision):
            self.harness.compact_physically()
            self.may_be_compacted.update(each for each in self.watchers if each.sink.congested)

    def install_snapshot(self) -> None:
        """The snapshot's member has applied more, and may have compacted unseen events."""
        revision = self.keyspace.revision
        ahead = self.harness.copy()
        if self.random.random() < 0.8:
            self.write(ahead.keyspace)
        if self.random.random() < 0.3:
            self.compact_to(ahead, ahead.keyspace.revision)
            ahead.compact_physically()
        self.may_be_compacted.update(self.watchers)
        self.harness.install_snapshot(ahead)
        self.hub.on_snapshot_installed(revision)


async def run_scenario(seed: int) -> None:
    with fresh_directory() as directory, closing(WatchScenario(directory, seed)) as scenario:
        await scenario.run(250)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(12))
async def test_every_watcher_gets_its_events_once_and_in_order(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.undo()  # the real sizes, so that a seed runs as in the compiled build
    await run_scenario(seed)


@pytest.mark.soak
@FEWER_EXAMPLES
@given(st.integers(0, 1 << 32))
def test_every_watcher_gets_its_events_with_fresh_seeds(seed: int) -> None:
    asyncio.run(run_scenario(seed))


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


@pytest.mark.parametrize("closes_stream", [False, True])
async def test_loaded_batches_are_dropped_with_the_last_unsynced_watcher(
    tmp_path: Path, closes_stream: bool
) -> None:
    with closing(open_harness(tmp_path, history_batch_revisions=4)) as harness:
        hub = WatchHub(harness.keyspace)
        put_many(harness, hub, 20)
        slow = RecordingSink()
        slow.capacity = 1
        watcher = Watcher(0, WATCH_ALL_KEYS, 2, slow)
        hub.add(Watcher(0, WATCH_ALL_KEYS, harness.keyspace.revision + 1, RecordingSink()))
        hub.add(watcher)
        while hub._is_catching_up:
            await asyncio.sleep(0)
        assert cached_batches(hub)
        if closes_stream:
            hub.remove_all(slow, [watcher])
        else:
            hub.remove(watcher)
        assert not cached_batches(hub)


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


@pytest.mark.medium
async def test_resumed_watcher_passes_a_stream_with_many_newer_ones(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace, TickingClock(1.0))
        put_many(harness, hub, 100)
        costly = RecordingSink()
        for number in range(200):
            hub.add(Watcher(number, WATCH_ALL_KEYS, 2 if number % 2 else 90, costly))
        sink = RecordingSink()
        hub.add(Watcher(0, WATCH_ALL_KEYS, 80, sink))
        await wait_until_synced(hub, sink)
        assert hub.unsynced_count == 200
        await wait_until_synced(hub, costly)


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


@pytest.mark.medium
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


@pytest.mark.medium
@pytest.mark.parametrize("puts", [True, False], ids=["all events", "only deletes"])
@pytest.mark.parametrize(
    ("range_counts", "synced_counts"),
    [
        pytest.param([4], [4], id="within the budget"),
        pytest.param([50], [4], id="one stream"),
        pytest.param([50, 50, 50], [4, 2, 1], id="equal shares"),
        pytest.param([1] * 7, [1, 1, 1, 1, 1, 0, 0], id="a stream for each range"),
    ],
)
async def test_overlapping_ranges_beyond_the_encoding_budget_catch_up_later(
    tmp_path: Path, range_counts: list[int], synced_counts: list[int], *, puts: bool
) -> None:
    # The ten changes in each of these ranges cost 2,000 to 2,250 bytes.
    ranges = (WatchFilter(b"a%d" % number, None, puts=puts) for number in range(sum(range_counts)))
    with closing(open_harness(tmp_path, max_queued_bytes=9500)) as harness:
        hub = WatchHub(harness.keyspace)
        streams = [RecordingSink() for _ in range_counts]
        by_stream = [
            [Watcher(number, next(ranges), 2, stream) for number in range(range_count)]
            for stream, range_count in zip(streams, range_counts, strict=True)
        ]
        cheap = Watcher(0, WatchFilter(b"k6", None), 2, RecordingSink())
        for watcher in chain(*by_stream, [cheap]):
            hub.add(watcher)
        put_many(harness, hub, 10)
        await wait_until_synced(hub, *streams)
        stayed_synced = [sum(each.unsynced_at is None for each in own) for own in by_stream]
        assert stayed_synced == synced_counts
        assert cheap.unsynced_at is None
        assert hub.events_delivered == 1 + (10 * sum(range_counts) if puts else 0)


async def test_watcher_stays_synced_if_a_costly_stream_shares_its_range(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path, max_queued_bytes=9500)) as harness:
        hub = WatchHub(harness.keyspace)
        costly = RecordingSink()
        for number in range(50):
            hub.add(Watcher(number, WatchFilter(b"a%d" % number, None), 2, costly))
        watcher = Watcher(0, WatchFilter(b"a49", None), 2, RecordingSink())
        hub.add(watcher)
        put_many(harness, hub, 10)
        await wait_until_synced(hub, costly)
        assert (watcher.unsynced_at, watcher.next_revision) == (None, 12)


@pytest.mark.parametrize(
    ("key_count", "change_count"), [(20, 20), (0, 100)], ids=["within the budget", "first range"]
)
async def test_large_range_stays_synced_among_disjoint_ones(
    tmp_path: Path, key_count: int, change_count: int
) -> None:
    with closing(open_harness(tmp_path, max_queued_bytes=9500)) as harness:
        hub = WatchHub(harness.keyspace)
        keys = [b"a%d" % number for number in range(key_count)]
        filters = [*(WatchFilter(key, key + b"\0") for key in keys), WatchFilter(b"k", None)]
        watchers = [Watcher(0, each, 2, RecordingSink()) for each in filters]
        for watcher in watchers:
            hub.add(watcher)
        for key in keys:
            harness.execute(PutRequest(key=key))
        put_many(harness, hub, change_count)
        await wait_until_synced(hub)
        assert all(each.unsynced_at is None for each in watchers)
        assert hub.events_delivered == key_count + change_count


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


@pytest.mark.parametrize("is_in_time", [True, False])
async def test_watcher_that_waits_for_the_member_delays_a_compaction_for_a_limited_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_in_time: bool
) -> None:
    monkeypatch.setattr(
        "rusd.maintenance.compactor._MAX_WATCHER_WAIT_S", 1000 if is_in_time else -1
    )
    with closing(open_harness(tmp_path)) as harness:
        sink = RecordingSink()
        sink.awaits_memory = True
        site = CompactingHub(harness, sink)
        site.write_and_compact(*BULK_DELETES)
        await until(lambda: site.hub.synced_revision == 34, "the broadcasts")
        site.clock.now += 60
        assert site.hub.needs_events_up_to(34)
        if not is_in_time:
            await until(site.is_compacted, "the compaction")
        sink.awaits_memory = False
        site.hub.on_writable(sink)
        await until(lambda: site.is_compacted() and not site.hub.unsynced_count, "it is served")
        assert len(sink.received.get(site.watcher, ())) == (31 if is_in_time else 0)
        assert sink.compacted_at == ({} if is_in_time else {site.watcher: 34})


@pytest.mark.parametrize("keeps_reading", [True, False])
async def test_time_spent_waiting_for_the_catch_up_does_not_make_a_watcher_slow(
    tmp_path: Path, *, keeps_reading: bool
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        site = CompactingHub(harness, RecordingSink())
        sink = RecordingSink()
        sink.capacity = 1
        deferred = Watcher(2, WatchFilter(b"", None), 32, sink)
        site.hub.add(deferred)
        site.write_and_compact(*BULK_DELETES)
        while deferred.synced:
            await asyncio.sleep(0)
        assert not sink.received
        site.clock.now += watch._DRAIN_TIMEOUT_S
        await until(lambda: sink.congested and not site.hub._is_catching_up, "a first response")
        assert site.hub.needs_events_up_to(34)
        site.clock.now += watch._DRAIN_TIMEOUT_S / 2
        sink.capacity = 100 if keeps_reading else 1
        site.hub.on_writable(sink)
        await until(lambda: len(sink.received[deferred]) > 15, "a second response")
        site.clock.now += watch._DRAIN_TIMEOUT_S / 2
        await until(site.is_compacted, "the compaction")
        assert len(sink.received[deferred]) == (31 if keeps_reading else 30)
        assert not sink.compacted_at


async def test_watcher_that_stops_reading_between_the_water_marks_does_not_block_compaction(
    tmp_path: Path,
) -> None:
    """Its stream is no longer congested, but never reports that it is writable."""
    with closing(open_harness(tmp_path)) as harness:
        sink = RecordingSink()
        sink.capacity = 0
        site = CompactingHub(harness, sink)
        site.write_and_compact(*BULK_DELETES)
        await until(lambda: site.hub.unsynced_count and not site.hub._is_catching_up, "it waits")
        sink.capacity = 100
        assert site.hub.needs_events_up_to(34)
        site.clock.now += watch._DRAIN_TIMEOUT_S
        await until(site.is_compacted, "the compaction")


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


class LoggingSink(RecordingSink):
    """Also records cancellations, multicasts and calls of `on_caught_up`."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[object] = []

    def revisions(self) -> dict[int, list[int]]:
        """Returns the revisions of the received events, by watcher ID."""
        return {key.id: [each for each, _ in seen] for key, seen in self.received.items()}

    def multicast(self, watchers: list[Watcher], chunk: EventChunk, /) -> None:
        self.calls.append(("multicast", len(watchers)))
        super().multicast(watchers, chunk)

    def on_read_error(self, watcher: Watcher, error: Exception, /) -> None:
        self.calls.append((watcher.id, error))

    def on_too_large(self, watcher: Watcher, /) -> None:
        self.calls.append((watcher.id, "too large"))

    def on_caught_up(self) -> None:
        self.calls.append("caught up")


async def run_iterations(count: int = 100) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


WITH_PREV_KV = WatchFilter(b"\x00", None, prev_kv=True)


@pytest.mark.parametrize(
    ("error", "is_live"),
    [(BackendIOError(), False), (BackendIOError(), True), (ZeroDivisionError(), False)],
)
async def test_read_error_cancels_only_the_watcher_that_needs_the_row(
    tmp_path: Path, error: Exception, is_live: bool
) -> None:
    def fail() -> None:
        raise error

    reported: list[BackendError] = []
    logged: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, it: logged.append(it["exception"]))
    with closing(open_harness(tmp_path, watchers_per_step=2)) as harness:
        harness.keyspace.subscribe_to_read_errors(reported.append)
        harness.keyspace.disk.start(ThreadPoolExecutor(1), delay_read=fail)
        hub = WatchHub(harness.keyspace)
        sink = LoggingSink()
        for _ in range(1 if is_live else 2):
            put_many(harness, hub, 1)
        hub.add(Watcher(0, WITH_PREV_KV, 3, sink))
        hub.add(Watcher(1, WATCH_ALL_KEYS, 3, sink))
        put_many(harness, hub, 1 if is_live else 0)
        await run_iterations()
        assert (sink.calls, sink.revisions(), len(hub)) == ([(0, error), "caught up"], {1: [3]}, 1)
        assert (reported, logged) == (
            ([error], []) if isinstance(error, OSError) else ([], [error])
        )


async def test_watcher_catches_up_if_a_large_transaction_cannot_be_loaded(tmp_path: Path) -> None:
    class UnreadableChanges:
        def __iter__(self) -> Iterator[KeyChange]:
            raise BackendIOError

    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        sink = LoggingSink()
        hub.add(Watcher(0, WatchFilter(b"a", b"b"), 2, sink))
        for key in b"z", b"a":
            hub.notify()
            harness.execute(PutRequest(key=key))
        harness.keyspace.write()
        harness.compact(3)
        harness.compact_physically()
        harness.keyspace.undelivered_txns = [(3, UnreadableChanges())]
        hub.notify()
        await run_iterations()
        assert (sink.calls, sink.revisions()) == (["caught up"], {0: [3]})


async def test_revision_with_too_large_previous_values_cancels_its_watcher(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        harness.keyspace.responses.max_txn_bytes = 100
        hub = WatchHub(harness.keyspace)
        sink = LoggingSink()
        put_many(harness, hub, 2, bytes(100))
        hub.add(Watcher(0, WITH_PREV_KV, 3, sink))
        hub.add(Watcher(1, WATCH_ALL_KEYS, 4, sink))
        await run_iterations()
        sink.calls.clear()
        harness.execute(DeleteRangeRequest(key=b"k", range_end=b"l"))
        put_many(harness, hub, 1)
        await run_iterations()
        assert sink.calls == [(0, "too large"), "caught up"]
        assert (sink.revisions(), len(hub)) == ({0: [3], 1: [4, 4, 5]}, 1)


async def test_watcher_may_be_removed_at_any_point_of_its_catch_up(tmp_path: Path) -> None:
    """It gets nothing afterwards, not even the cancellation that its last revision causes."""
    with closing(open_harness(tmp_path, watchers_per_step=3)) as harness:
        harness.keyspace.responses.max_txn_bytes = 100
        hub = WatchHub(harness.keyspace, TickingClock(1.0))
        put_many(harness, hub, 2, bytes(100))
        harness.execute(DeleteRangeRequest(key=b"k", range_end=b"l"))
        harness.keyspace.write()
        for iterations, position in product(range(25), range(2)):
            sink = LoggingSink()
            watchers = [Watcher(1, WATCH_ALL_KEYS, 2, sink)]
            watchers.insert(position, removed := Watcher(0, WITH_PREV_KV, 2, sink))
            for watcher in watchers:
                hub.add(watcher)
            await run_iterations(iterations)
            if (0, "too large") not in sink.calls:
                hub.remove(removed)
            before = sink.revisions().get(0), sink.calls.count((0, "too large"))
            await run_iterations(30)
            assert (sink.revisions().get(0), sink.calls.count((0, "too large"))) == before
            assert (sink.revisions()[1], sink.calls.count("caught up")) == ([2, 3, 4, 4], 1)
            assert len(hub) == 1
            hub.remove(watchers[1 - position])


async def test_small_events_are_multicast_to_a_bounded_number_of_watchers(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path, watchers_per_step=3)) as harness:
        hub = WatchHub(harness.keyspace, TickingClock(1.0))
        sink = LoggingSink()
        for number in range(8):
            hub.add(Watcher(number, WATCH_ALL_KEYS, 2, sink))
        for size in 1, 1, 2000:
            put_many(harness, hub, 1, bytes(size))
            assert hub.events_delivered % 8 == 3
            await run_iterations()
            positions = {each.next_revision for each in sink.received}
            assert positions == {harness.keyspace.revision + 1}
        assert sink.calls == [("multicast", 3), ("multicast", 3), ("multicast", 2)] * 2
        assert sink.revisions() == {number: [2, 3, 4] for number in range(8)}


@pytest.mark.parametrize(
    ("queued_bytes", "unsynced"), [(2000, []), (2001, [2]), (4000, [2]), (4001, [0, 1, 2])]
)
async def test_long_queue_cuts_a_broadcast_short_and_a_longer_one_is_dropped(
    tmp_path: Path, queued_bytes: int, unsynced: list[int]
) -> None:
    with closing(open_harness(tmp_path, max_chunk_bytes=10_000, max_queued_bytes=2000)) as harness:
        hub = WatchHub(harness.keyspace, TickingClock(1.0))
        sink = LoggingSink()
        watchers = [Watcher(n, WatchFilter(b"a%d" % n, None), 2, sink) for n in range(3)]
        for watcher in watchers:
            hub.add(watcher)
        for size in 2000, 2000, queued_bytes:
            delivered = hub.events_delivered
            put_many(harness, hub, 2)
            while hub.events_delivered < delivered + 4:
                await asyncio.sleep(0)
            put_many(harness, hub, 1, bytes(size - watch_events.CHANGE_OVERHEAD_BYTES - 18))
            await run_iterations()
        assert [each.id for each in watchers if each.unsynced_at is not None] == unsynced
        assert sink.revisions() == {number: list(range(2, 11)) for number in range(3)}


async def test_compaction_waits_only_for_the_revisions_that_up_to_date_watchers_lack(
    tmp_path: Path,
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        clock = ManualClock()
        hub = WatchHub(harness.keyspace, clock)
        sink = LoggingSink()
        sink.capacity = 0

        def needed() -> list[int]:
            return [revision for revision in (1, 2, 3) if hub.needs_events_up_to(revision)]

        put_many(harness, hub, 1)
        hub.add(Watcher(0, WATCH_ALL_KEYS, 2, sink))
        hub.add(Watcher(1, WATCH_ALL_KEYS, 3, sink))
        harness.execute(PutRequest(key=b"k"))
        assert needed() == [3], "it is not broadcast yet"
        put_many(harness, hub, 0)
        await run_iterations()
        assert needed() == [3], "the stream may be about to drain"
        clock.now += 60
        assert needed() == []
        sink.capacity = 100
        hub.on_writable(sink)
        assert needed() == [3]
        await run_iterations()
        assert needed() == []
        assert [each.first_revision for each in cached_batches(hub)] == [3, 3], "none is loaded"


@pytest.mark.parametrize("is_between_broadcasts", [False, True])
async def test_snapshot_finishes_the_queued_broadcasts_before_any_progress_notification(
    tmp_path: Path, is_between_broadcasts: bool
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace, TickingClock(1.0))
        sink, idle, closed = (LoggingSink() for _ in range(3))
        for number in range(5):
            hub.add(Watcher(number, WATCH_ALL_KEYS, 2, sink))
        hub.add(Watcher(0, WATCH_ALL_KEYS, 100, idle))
        hub.add(Watcher(5, WatchFilter(b"a", b"b"), 2, sink))
        for _ in range(2):
            put_many(harness, hub, 1)
        while is_between_broadcasts and hub.is_broadcasting:
            await asyncio.sleep(0)
        for waiter in idle, closed:
            hub.notify_after_broadcast(waiter)
        hub.remove_all(closed, [])
        seen: list[tuple[int, bool]] = []
        vars(idle)["on_caught_up"] = lambda: seen.append((hub.unsynced_count, hub.is_broadcasting))
        leader = harness.copy()
        leader.execute(PutRequest(key=b"k0"))
        leader.compact(4)
        leader.compact_physically()
        harness.install_snapshot(leader)
        hub.on_snapshot_installed(3)
        await run_iterations()
        put_many(harness, hub, 1)
        await run_iterations()
        assert (seen, closed.calls, sink.compacted_at) == ([(6, False)], [], {})
        assert sink.revisions() == {number: [2, 3, 4, 5] for number in range(5)}


async def test_waiting_stream_is_notified_once_by_the_next_batch_even_if_it_is_unwatched(
    tmp_path: Path,
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        for event_filter in WatchFilter(b"a", b"b"), WATCH_ALL_KEYS:
            sink = LoggingSink()
            hub.add(Watcher(0, event_filter, harness.keyspace.revision + 1, sink))
            hub.notify_after_broadcast(sink)
            for _ in range(2):
                put_many(harness, hub, 1)
                await run_iterations()
                assert sink.calls == ["caught up"]


async def test_hub_keeps_no_reference_to_a_removed_watcher(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        put_many(harness, hub, 1)
        sink = RecordingSink()
        sink.capacity = 0
        key = bytes(range(1, 9))
        references = sys.getrefcount(sink), sys.getrefcount(key)
        for first, is_closed in product((2, 3), (False, True)):
            watcher = Watcher(0, WatchFilter(key, b"z"), first, sink)
            hub.add(watcher)
            await run_iterations()
            if is_closed:
                hub.remove_all(sink, [watcher])
            else:
                hub.remove(watcher)
            del watcher
            await run_iterations()
            assert (sys.getrefcount(sink), sys.getrefcount(key)) == references


async def test_watcher_may_start_at_the_compacted_revision_but_not_before(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace)
        sink = LoggingSink()
        put_many(harness, hub, 3)
        harness.compact(3)
        for first in 2, 3:
            hub.add(Watcher(first, WATCH_ALL_KEYS, first, sink))
        await run_iterations()
        assert sink.revisions() == {3: [3, 4]}
        assert {key.id: revision for key, revision in sink.compacted_at.items()} == {2: 3}


async def test_events_that_the_last_watcher_left_undelivered_hide_no_later_ones(
    tmp_path: Path,
) -> None:
    with closing(open_harness(tmp_path)) as harness:
        hub = WatchHub(harness.keyspace, TickingClock(1.0))
        sink = LoggingSink()
        hub.add(watcher := Watcher(0, WATCH_ALL_KEYS, 2, sink))
        for _ in range(2):  # one is broadcast, and one queued
            put_many(harness, hub, 1)
        harness.execute(PutRequest(key=b"k"))
        hub.remove(watcher)
        harness.execute(PutRequest(key=b"z"))
        hub.add(Watcher(1, WatchFilter(b"z", None), 5, sink))
        put_many(harness, hub, 0)
        await run_iterations()
        assert sink.revisions() == {0: [2], 1: [5]}

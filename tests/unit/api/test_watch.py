"""The Watch service: requests, progress notifications and the end of a stream."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import rusd.api.watch
from rusd.api import errors
from rusd.api.watch import WatchStream
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.node.environment import Environment
from rusd.pb.kv_pb2 import Event
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Code
from rusd.wire.memory_budget import UNRESERVED_BYTES, Reservation
from rusd.wire.refusals import Limit
from tests.support.api.fakes import RecordedStream, only_stream
from tests.support.inprocess_member import CLUSTER_ID, MEMBER_ID, RunningMember, running, until
from tests.support.users import AuthUsers


class WatchServiceHarness:
    """A running member whose Watch service has one stream."""

    def __init__(self, member: RunningMember) -> None:
        self.member = member
        self.service = member.services.watch
        self.watchers = member.storage.watchers
        self.client = RecordedStream()
        method = only_stream(self.service.rpcs())
        handler = method.open(self.client.stream)
        assert isinstance(handler, WatchStream)
        self.stream = handler

    def create(self, **fields: Any) -> None:
        self.send(create_request=WatchCreateRequest(**fields))

    def request_progress(self) -> None:
        self.send(progress_request=WatchProgressRequest())

    def send(self, **fields: Any) -> None:
        self.stream.message(WatchRequest(**fields).SerializeToString())

    async def put(self, key: bytes, value: bytes = b"v") -> None:
        await self.member.propose(RequestKind.PUT, PutRequest(key=key, value=value))

    async def responses(self, count: int) -> list[WatchResponse]:
        """Waits for exactly `count` responses since the last call, and returns them."""
        sent = await self.client.messages(count)
        assert len(sent) == count
        found = [WatchResponse.FromString(message) for message in sent]
        sent.clear()
        for response in found:
            ids = (response.header.cluster_id, response.header.member_id)
            assert ids == (CLUSTER_ID, MEMBER_ID)
        return found

    async def response(self) -> WatchResponse:
        (response,) = await self.responses(1)
        return response


@asynccontextmanager
async def watch_service(
    directory: Path, *flags: str, **options: Any
) -> AsyncIterator[WatchServiceHarness]:
    async with running(directory, *flags, **options) as member:
        harness = WatchServiceHarness(member)
        yield harness
        harness.stream.closed()
        assert not len(harness.watchers)
        assert harness.service.watcher_bytes == 0


def summarize(response: WatchResponse) -> tuple[int, list[tuple[Any, bytes, int]]]:
    """Returns a response's watch ID, and the type, key and revision of each event."""
    events = [(event.type, event.kv.key, event.kv.mod_revision) for event in response.events]
    return response.watch_id, events


async def test_progress_response_waits_for_pending_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even during a broadcast, no revision is reported before its events are delivered."""
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", 0.0)
    monkeypatch.setattr("rusd.runtime.steps.ITERATION_BUDGET_S", 0.0)

    environment = Environment(keyspace_limits=KeyspaceLimits(watchers_per_step=1))
    async with watch_service(tmp_path, environment=environment) as harness:
        for number in range(50):
            harness.create(key=b"%02d" % number, range_end=b"\x00", progress_notify=True)
        await harness.responses(50)
        put = asyncio.create_task(harness.put(b"x"))
        await harness.client.messages(1)
        assert harness.watchers.synced_revision == 1
        harness.request_progress()
        harness.service._notify_progress()
        await put
        sent = [WatchResponse.FromString(m) for m in await harness.client.messages(51)]
        while sent[-1].watch_id != -1:
            sent = [WatchResponse.FromString(m) for m in harness.client.sent]
            await asyncio.sleep(0)
        events = 0
        for response in sent:
            events += len(response.events)
            if not response.events:
                assert response.header.revision == (2 if events == 50 else 1)
        assert (events, sent[-1].header.revision) == (50, 2)
        harness.client.sent.clear()


@asynccontextmanager
async def busy_watch_service(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[WatchServiceHarness]:
    """Another stream makes each broadcast of the key "busy" last several event loop iterations."""
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", 0.0)
    monkeypatch.setattr("rusd.runtime.steps.ITERATION_BUDGET_S", 0.0)
    environment = Environment(keyspace_limits=KeyspaceLimits(watchers_per_step=1))
    async with watch_service(directory, environment=environment) as harness:
        other = open_stream(harness.member, "other")
        for _ in range(10):
            other.create(key=b"busy")
        yield harness
        other.stream.closed()


def write_busy_key(harness: WatchServiceHarness) -> None:
    """Bypasses the log, so that a test can write in each event loop iteration."""
    keyspace = harness.member.keyspace
    keyspace.put(b"busy", b"v", 0)
    keyspace.end_txn()
    keyspace.write()
    harness.watchers.notify()


@pytest.mark.parametrize("creates_watchers", [False, True])
async def test_progress_under_constant_writes_neither_starves_nor_precedes_a_watch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, creates_watchers: bool
) -> None:
    async with busy_watch_service(tmp_path, monkeypatch) as harness:
        harness.create(key=b"quiet")
        positions: dict[int, int] = {}

        def read() -> None:
            for response in map(WatchResponse.FromString, harness.client.sent):
                for watch_id in positions if response.watch_id == -1 else [response.watch_id]:
                    assert response.header.revision >= positions.get(watch_id, 0)
                    positions[watch_id] = response.header.revision
            harness.client.sent.clear()

        for _ in range(200):
            write_busy_key(harness)
            harness.request_progress()
            if creates_watchers:
                harness.create(key=b"quiet")
            await asyncio.sleep(0)
            read()
        assert positions[0] > 100
        await until(lambda: harness.watchers.synced_revision == 201, "the last broadcast")
        last = WatchResponse.FromString(harness.client.sent[-1])
        assert (last.watch_id, last.header.revision) == (-1, 201)
        read()


async def test_progress_response_is_sent_when_the_last_watcher_leaves(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:
        harness.create(key=b"a")
        harness.member.keyspace.put(b"b", b"v", 0)
        harness.member.keyspace.end_txn()
        harness.request_progress()
        harness.send(cancel_request={"watch_id": 0})
        assert [each.watch_id for each in await harness.responses(3)] == [0, 0, -1]
        harness.member.keyspace.write()


async def test_lagging_watcher_is_canceled_before_progress_passes_it(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:
        await harness.put(b"a")
        harness.client.congested = True
        harness.create(key=b"a", start_revision=2)
        harness.request_progress()
        harness.send(cancel_request={"watch_id": 0})
        found = [(each.watch_id, each.canceled) for each in await harness.responses(3)]
        assert found == [(0, False), (0, True), (-1, False)]


@pytest.mark.interpreted
async def test_progress_notify_reaches_only_idle_watchers_that_requested_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The notifications are spread over several event loop iterations."""
    monkeypatch.setattr(rusd.api.watch, "_PROGRESS_BATCH_WATCHERS", 1)

    async with watch_service(tmp_path) as harness:
        harness.create(key=b"quiet", progress_notify=True)
        harness.create(key=b"busy", progress_notify=True)
        harness.create(key=b"other")
        await harness.responses(3)
        await harness.put(b"busy")
        await harness.response()
        harness.service._notify_progress()
        response = await harness.response()
        assert (response.watch_id, response.header.revision) == (0, 2)
        assert not response.events
        harness.service._notify_progress()
        assert [r.watch_id for r in await harness.responses(2)] == [0, 1]


async def test_revision_bump_cancels_watchers_after_their_earlier_events(tmp_path: Path) -> None:
    """One watcher waits for a revision that only the discarded history had."""
    async with watch_service(tmp_path) as harness:
        harness.create(key=b"a")
        harness.create(key=b"a", start_revision=50)
        await harness.responses(2)
        member = harness.member
        member.submit(RequestKind.PUT, PutRequest(key=b"a"))
        member.submit(RequestKind.RESOLUTION, Resolution(id=1, min_revision=100))
        await harness.put(b"a")
        event, *cancellations = await harness.responses(3)
        assert summarize(event) == (0, [(Event.PUT, b"a", 2)])
        found = {(each.watch_id, each.canceled, each.compact_revision) for each in cancellations}
        assert found == {(0, True, 100), (1, True, 100)}


async def test_progress_notifications_are_periodic(tmp_path: Path) -> None:
    async with watch_service(tmp_path, "--watch-progress-notify-interval=50ms") as harness:
        harness.create(key=b"a", progress_notify=True)
        sent = await harness.client.messages(4)
        notifications = [WatchResponse.FromString(message) for message in sent[1:4]]
        assert [(r.watch_id, len(r.events)) for r in notifications] == [(0, 0)] * 3


async def test_closed_watch_stream_releases_watchers_and_affects_no_other(tmp_path: Path) -> None:
    """A stream survives a half-close after the first request, which simple clients send."""
    async with watch_service(tmp_path) as harness:
        method = only_stream(harness.service.rpcs())
        malformed = RecordedStream()
        method.open(malformed.stream).message(b"\xff\xff")
        assert malformed.final_statuses == [errors.MALFORMED_REQUEST]
        harness.create(key=b"a")
        harness.stream.half_closed()
        assert (await harness.response()).created
        await harness.put(b"a")
        assert summarize(await harness.response()) == (0, [(Event.PUT, b"a", 2)])
        assert harness.client.final_statuses == []
        harness.stream.closed()
        await harness.put(b"a")
        assert harness.client.sent == []
        assert not harness.service.streams
        assert not harness.member.keyspace.has_watchers


async def test_shutdown_ends_watch_streams(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:
        harness.create(key=b"a")
        await harness.response()
        harness.service.stop()
        assert harness.client.final_statuses == [errors.STOPPED]
        assert not len(harness.watchers)


def limit_watcher_memory(member: RunningMember, size_bytes: int) -> None:
    pool = member.services.watch._pool
    pool.plan = replace(pool.plan, pool_bytes=size_bytes + 100_000, min_share_bytes=100_000)


def open_stream(member: RunningMember, remote: str) -> WatchServiceHarness:
    harness = WatchServiceHarness(member)
    harness.client.connection.remote = remote
    return harness


async def test_full_watcher_memory_ends_the_heaviest_connection_retryably(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        limit_watcher_memory(member, 1_000_000)
        heavy = open_stream(member, "heavy")
        light = open_stream(member, "light")
        for _ in range(9):
            heavy.create(key=b"k" * 50_000)
        assert not heavy.client.final_statuses
        light.create(key=b"l" * 50_000)
        assert heavy.client.final_statuses == [errors.TOO_MANY_WATCHERS]
        assert errors.TOO_MANY_WATCHERS.code == Code.UNAVAILABLE
        assert not any(each.canceled for each in await heavy.responses(9))
        assert not (await light.response()).canceled
        light.send(cancel_request={"watch_id": 0})
        assert (light.client.final_statuses, light.service.watcher_bytes) == ([], 0)


async def test_watchers_and_keys_take_memory_from_transfers_and_return_it(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:
        limit_watcher_memory(harness.member, 1_000_000)
        memory = harness.service.memory
        harness.create(key=b"k" * 200_000)
        assert 690_000 < memory.capacity_bytes < 700_000
        for number in range(75):  # 4,000 bytes each, with its entry in the index
            await harness.put(b"a%03819d" % number)
        assert 390_000 < memory.capacity_bytes < 400_000
        assert harness.member.keyspace.responses.max_range_bytes < memory.capacity_bytes
        await harness.put(b"b" * 400_000)
        assert harness.client.final_statuses == [errors.TOO_MANY_WATCHERS], "keys come first"
        await harness.member.request(DeleteRangeRequest(key=b"a", range_end=b"c"))
        assert memory.capacity_bytes == 1_100_000


async def wait_for_memory(harness: WatchServiceHarness) -> Reservation:
    """Exhausts the budget, and lets a large event of the watcher 0 wait. Returns the cause."""
    harness.create(key=b"large")
    harness.create(key=b"small")
    await harness.responses(2)
    hog = Reservation(harness.service.memory, ("", "hog"))
    hog.resize(harness.service.memory.capacity_bytes + 1)
    await harness.put(b"large", bytes(UNRESERVED_BYTES))
    await until(lambda: harness.service.memory.waiting_count, "the event waits")
    return hog


async def test_only_large_events_wait_while_memory_is_exhausted(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:
        hog = await wait_for_memory(harness)
        await harness.put(b"small", bytes(UNRESERVED_BYTES - 100))
        assert summarize(await harness.response()) == (1, [(Event.PUT, b"small", 3)])
        hog.release()
        assert summarize(await harness.response()) == (0, [(Event.PUT, b"large", 2)])
        assert not harness.service.memory.reserved_bytes


@pytest.mark.parametrize("is_json", [False, True])
async def test_event_waits_for_the_memory_of_its_encoding(tmp_path: Path, is_json: bool) -> None:
    async with watch_service(tmp_path) as harness:
        harness.client.head.is_json = is_json
        memory = harness.service.memory
        harness.create(key=b"k")
        await harness.response()
        memory.resize(4 << 20)  # too small for the event to use the headroom
        hog = Reservation(memory, ("", "hog"))
        hog.resize(memory.max_reservation_bytes - 1_200_000)
        await harness.put(b"k", bytes(1_000_000))
        await until(lambda: memory.waiting_count or harness.client.sent, "the event is handled")
        assert memory.waiting_count == is_json
        hog.release()
        assert summarize(await harness.response()) == (0, [(Event.PUT, b"k", 2)])


@pytest.mark.medium
@pytest.mark.parametrize("is_granted", [False, True])
@pytest.mark.parametrize("change", ["cancel", "close", "congest"])
async def test_event_that_is_no_longer_due_keeps_no_memory(
    tmp_path: Path, change: str, *, is_granted: bool
) -> None:
    async with watch_service(tmp_path) as harness:
        memory = harness.service.memory
        hog = await wait_for_memory(harness)
        hog.release()
        if is_granted:
            memory._recheck()
            assert memory.reserved_bytes
        if change == "cancel":
            harness.send(cancel_request={"watch_id": 0})
        elif change == "close":
            harness.stream.closed()
        else:
            harness.client.congested = True
        await until(lambda: not memory.waiting_count + memory.reserved_bytes, "it is released")


@pytest.mark.parametrize("is_one_revision", [False, True])
async def test_large_previous_values_are_split_or_cancel_the_watcher(
    tmp_path: Path, is_one_revision: bool
) -> None:
    async with watch_service(tmp_path) as harness:
        harness.member.keyspace.responses = ResponseBudget(3 << 20)
        keys = [b"k%d" % number for number in range(5)]
        for key in keys:
            await harness.put(key, bytes(600_000))
        harness.create(key=b"k", range_end=b"l", prev_kv=True)
        await harness.response()
        if is_one_revision:
            await harness.member.request(DeleteRangeRequest(key=b"k", range_end=b"l"))
            response = await harness.response()
            assert response.canceled
            assert "watch without prev_kv" in response.cancel_reason
            assert (harness.stream.watchers, harness.service.watcher_bytes) == ([], 0)
            assert harness.service.memory.refusals.counts[Limit.RESPONSE_SIZE] == 1
        else:
            await harness.member.request_all(*(DeleteRangeRequest(key=key) for key in keys))
            assert [each.events[0].prev_kv.key for each in await harness.responses(5)] == keys


async def test_watch_ids_skip_those_in_use_and_invalid_watchers_get_none(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:
        for watch_id in 1, 0, 0, 0:
            harness.create(key=b"a", watch_id=watch_id)
        assert [each.watch_id for each in await harness.responses(4)] == [1, 0, 2, 3]
        harness.create(key=b"a", watch_id=1)
        harness.create(key=b"a", range_end=b"a")
        harness.create(key=b"a", start_revision=-1)
        found = {(x.watch_id, x.created, x.canceled) for x in await harness.responses(3)}
        assert found == {(-1, True, True)}


async def test_progress_waits_for_watchers_that_are_ahead_or_behind(tmp_path: Path) -> None:
    async with watch_service(tmp_path) as harness:

        def progress() -> list[tuple[int, int]]:
            harness.client.sent.clear()
            list(harness.stream.notify_progress())
            harness.request_progress()
            responses = map(WatchResponse.FromString, harness.client.sent)
            return [(each.watch_id, each.header.revision) for each in responses]

        for revision in 2, 100:
            harness.create(key=b"a", start_revision=revision, progress_notify=True)
        assert progress() == []
        await harness.put(b"other")
        await until(lambda: harness.watchers.synced_revision == 2, "the broadcast")
        assert progress() == [(0, 2)]
        harness.send(cancel_request={"watch_id": 1})
        assert progress() == [(0, 2), (-1, 2)]

        harness.client.congested = True
        await harness.put(b"a")
        await until(lambda: harness.watchers.synced_revision == 3, "the broadcast")
        assert progress() == []
        harness.client.congested = False
        harness.stream.writable()
        found = [summarize(each) for each in await harness.responses(2)]
        assert found == [(0, [(Event.PUT, b"a", 3)]), (-1, [])]

        await harness.member.request(CompactionRequest(revision=3))
        harness.create(key=b"a", start_revision=1)
        _, compacted = await harness.responses(2)
        assert (compacted.compact_revision, compacted.header.revision) == (3, 0)
        harness.send(cancel_request={"watch_id": 0})
        assert (harness.stream.watchers, harness.service.watcher_bytes) == ([], 0)


async def test_full_watcher_memory_ends_a_connection_of_the_heaviest_user(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await AuthUsers(member).set_up()
        limit_watcher_memory(member, 1_000_000)
        clients: list[RecordedStream] = []
        for user, key_bytes in ("root", 220_000), ("both", 160_000), ("both", 140_000):
            harness = open_stream(member, f"port {len(clients)}")
            harness.client.connection.common_name = user
            harness.create(key=b"p" * key_bytes)
            clients.append(harness.client)
        assert [each.final_statuses for each in clients] == [[], [errors.TOO_MANY_WATCHERS], []]


async def test_watcher_memory_counts_streams_and_the_ranges_of_open_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        limit_watcher_memory(member, 100_000)
        idle = [open_stream(member, "idle") for _ in range(40)]
        member.services.watch.enforce_memory_limit()
        assert len(member.services.watch.streams) == 40, "they have no watchers"
        idle[0].create(key=b"k")
        assert not member.services.watch.streams

        monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)
        heavy = open_stream(member, "heavy")
        light = open_stream(member, "light")
        for number in range(60):
            heavy.create(key=b"%d" % number)
        assert not heavy.client.final_statuses
        light.create(key=b"k" * 15_000)
        assert heavy.client.final_statuses == [errors.TOO_MANY_WATCHERS]
        light.create(key=b"k" * 15_000)
        assert not light.client.final_statuses, "the other's ranges are about to be freed"

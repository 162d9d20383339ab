"""Admission control on a member that has no leader or is a learner."""

import asyncio
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.wire.service import ServerStream, StreamHandler, StreamMethod
from tests.support.api.fakes import RecordingStreamHandler
from tests.support.api.interceptor_harness import (
    ELECTION_TIMEOUT_S,
    HEALTH_WATCH,
    NO_METADATA,
    PUT,
    RANGE,
    SERVED,
    SNAPSHOT,
    STATUS,
    WATCH,
    InterceptorHarness,
)
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import running, until
from tests.support.users import AuthUsers

REQUIRE_LEADER = {b"hasleader": b"true"}
REQUIRE_LEADER_FALSE = {b"hasleader": b"false"}


def put(key: bytes = b"k") -> bytes:
    return PutRequest(key=key).SerializeToString()


async def test_only_require_leader_calls_are_rejected_without_leader(
    cluster: InProcessCluster,
) -> None:
    harness = InterceptorHarness(cluster[1])
    assert harness.dispatcher.gate is None, "with a leader, calls bypass the interceptor"
    assert await harness.call(PUT, put(), REQUIRE_LEADER) == [SERVED]
    await cluster.depose(1)
    assert await harness.call(
        PUT, put(), REQUIRE_LEADER, NO_METADATA, REQUIRE_LEADER_FALSE, REQUIRE_LEADER
    ) == [
        errors.NO_LEADER,
        SERVED,
        SERVED,
        errors.NO_LEADER,
    ]
    pending, _kept = harness.open(WATCH, REQUIRE_LEADER)
    await until(lambda: pending.final_statuses, "the wait for a leader ends")
    assert pending.final_statuses == [errors.NO_LEADER]
    rejected, handler = harness.open(WATCH, REQUIRE_LEADER)
    assert rejected.final_statuses == [errors.NO_LEADER]
    assert not harness.opened_handlers
    for callback in (handler.half_closed, handler.writable, handler.closed):
        callback()
    handler.message(b"too late")
    passed, _ = harness.open(WATCH, NO_METADATA)
    assert (passed.final_statuses, len(harness.opened_handlers)) == ([], 1)
    cluster.heal()
    await cluster.elect(2)
    assert harness.dispatcher.gate is None
    assert await harness.call(PUT, put(), REQUIRE_LEADER) == [SERVED]


async def test_require_leader_streams_end_after_three_election_timeouts(
    cluster: InProcessCluster,
) -> None:
    harness = InterceptorHarness(cluster[1])
    (wants, handler), (ended, kept), (does_not, _) = (
        harness.open(WATCH, metadata) for metadata in (REQUIRE_LEADER, REQUIRE_LEADER, NO_METADATA)
    )
    ended.finish(None)
    handler.message(b"passed on")
    # Timers fire in the order of their deadlines, however late the loop is.
    earlier: list[bool] = []
    asyncio.get_running_loop().call_later(
        2.9 * ELECTION_TIMEOUT_S, lambda: earlier.append(bool(wants.final_statuses))
    )
    await cluster.depose(1)
    await until(lambda: wants.final_statuses, "it ends")
    assert earlier == [False]
    assert wants.final_statuses == [errors.NO_LEADER]
    assert harness.opened_handlers[0].events == [b"passed on", "closed"]
    assert kept is not handler
    assert (ended.final_statuses, harness.opened_handlers[1].events) == ([None], [])
    assert (does_not.final_statuses, harness.opened_handlers[2].events) == ([], [])
    cluster[1].replica.notify_conf_change()
    late, _ = harness.open(WATCH, REQUIRE_LEADER)
    assert late.final_statuses == [errors.NO_LEADER], "streams are held only at the beginning"


async def test_require_leader_streams_survive_a_quick_election(cluster: InProcessCluster) -> None:
    harness = InterceptorHarness(cluster[1], election_timeout_s=60)
    client, _ = harness.open(WATCH, REQUIRE_LEADER)
    for _ in range(2):  # each leaderless period has its own timeout
        await cluster.depose(1)
        timer = harness.interceptor._no_leader_timer
        assert timer is not None
        assert not timer.cancelled()
        cluster.heal()
        await cluster.elect(2)
        assert timer.cancelled()
        await cluster.reset()
        assert harness.interceptor._no_leader_timer is None
        assert not client.final_statuses


async def test_stream_opened_during_election_waits_for_new_leader(
    cluster: InProcessCluster,
) -> None:
    harness = InterceptorHarness(cluster[1], election_timeout_s=60)
    await cluster.depose(1)
    (waits, handler), (gone, left), (greedy, floods) = (
        harness.open(WATCH, REQUIRE_LEADER) for _ in range(3)
    )
    handler.message(b"first")
    handler.message(b"second")
    handler.half_closed()
    gone.closed = True
    left.closed()
    for _ in range(4000):
        floods.message(b"")
    bulky, uploads = harness.open(WATCH, REQUIRE_LEADER)
    uploads.message(bytes(20_000))
    assert bulky.final_statuses == [errors.NO_LEADER]
    assert (waits.final_statuses, greedy.final_statuses, harness.opened_handlers) == (
        [],
        [errors.NO_LEADER],
        [],
    )
    cluster.heal()
    await cluster.elect(2)
    await until(lambda: harness.opened_handlers, "it is opened")
    handler.writable()
    handler.closed()
    assert [each.events for each in harness.opened_handlers] == [
        [b"first", b"second", "half closed", "writable", "closed"]
    ]
    assert not waits.final_statuses


async def test_streams_wait_for_first_leader_after_startup(cluster: InProcessCluster) -> None:
    await cluster.depose(1)
    harness = InterceptorHarness(cluster[1])
    waits, _handler = harness.open(WATCH, REQUIRE_LEADER)
    assert (waits.final_statuses, harness.opened_handlers) == ([], [])
    await until(lambda: waits.final_statuses, "the wait for a leader ends")
    assert waits.final_statuses == [errors.NO_LEADER]


async def test_shutdown_ends_streams_waiting_for_leader(cluster: InProcessCluster) -> None:
    harness = InterceptorHarness(cluster[1], election_timeout_s=60)
    await cluster.depose(1)
    waits, _handler = harness.open(WATCH, REQUIRE_LEADER)
    harness.interceptor.stop()
    assert waits.final_statuses == [errors.STOPPED]


async def test_learner_serves_only_serializable_reads_status_and_snapshot(
    cluster: InProcessCluster,
) -> None:
    member = cluster[3]
    row = member.applier.membership.members[3]
    harness = InterceptorHarness(member)
    row.isLearner = True
    member.replica.notify_conf_change()
    try:
        no = [errors.NOT_SUPPORTED_FOR_LEARNER]
        serializable = RangeRequest(key=b"k", serializable=True).SerializeToString()
        assert await harness.call(PUT, put(), NO_METADATA) == no
        assert await harness.call(RANGE, RangeRequest(key=b"k").SerializeToString(), {}) == no
        assert await harness.call(RANGE, serializable, NO_METADATA) == [SERVED]
        assert await harness.call(RANGE, b"\xff", NO_METADATA) == [SERVED], (
            "the service reports the parse error"
        )
        assert await harness.call(STATUS, b"", NO_METADATA) == [SERVED]
        assert await harness.call(STATUS, b"", REQUIRE_LEADER) == [SERVED]
        watch, _ = harness.open(WATCH, NO_METADATA)
        snapshot, _ = harness.open(SNAPSHOT, NO_METADATA)
        assert (watch.final_statuses, snapshot.final_statuses) == (no, [])
    finally:
        row.isLearner = False
    member.replica.notify_conf_change()
    assert harness.dispatcher.gate is None, "it was promoted"
    assert await harness.call(PUT, put(), NO_METADATA) == [SERVED]


@pytest.mark.parametrize("metadata", [REQUIRE_LEADER, NO_METADATA])
async def test_learner_without_leader_rejects_require_leader_calls(
    cluster: InProcessCluster, metadata: dict[bytes, bytes]
) -> None:
    member = await cluster.depose(1)
    row = member.applier.membership.members[1]
    harness = InterceptorHarness(member)
    row.isLearner = True
    try:
        serializable = RangeRequest(key=b"k", serializable=True).SerializeToString()
        expected = errors.NO_LEADER if metadata else SERVED
        assert await harness.call(RANGE, serializable, metadata) == [expected]
    finally:
        row.isLearner = False


async def test_all_waiting_streams_are_released_after_an_election(
    cluster: InProcessCluster,
) -> None:
    def broken(_stream: ServerStream) -> StreamHandler:
        raise ZeroDivisionError

    bugs: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
    harness = InterceptorHarness(await cluster.depose(1), election_timeout_s=60)
    (method,) = harness.interceptor.intercept_streams([StreamMethod(SNAPSHOT, broken)])
    assert isinstance(method, StreamMethod)
    harness.streams[SNAPSHOT] = method
    failing, _kept = harness.open(SNAPSHOT, REQUIRE_LEADER)
    (expired, _expired), (_, handler), _other = (
        harness.open(WATCH, REQUIRE_LEADER) for _ in range(3)
    )
    expired.finish(errors.TIMEOUT)
    handler.writable()
    harness.open(WATCH, NO_METADATA)
    assert len(harness.opened_handlers) == 1, "it needs no leader"
    cluster.heal()
    await cluster.elect(2)
    await until(lambda: bugs and len(harness.opened_handlers) >= 3, "all are released")
    await asyncio.sleep(0)  # the expired one may be the last
    assert [each.events for each in harness.opened_handlers] == [[], [], []]
    assert failing.final_statuses == [errors.INTERNAL]


@pytest.mark.medium
async def test_member_that_requires_auth_serves_only_its_health_until_then(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        harness = InterceptorHarness(member)
        harness.interceptor.require_auth(required=True)
        assert await harness.call(PUT, put(), NO_METADATA) == [errors.AUTH_NOT_READY]
        assert not harness.open(HEALTH_WATCH, NO_METADATA)[0].final_statuses
        await AuthUsers(member).set_up()
        assert await harness.call(PUT, put(), NO_METADATA) == [SERVED]
        harness.open(HEALTH_WATCH, {b"token": b"invalid"})
        assert len(harness.opened_handlers) == 2


@pytest.mark.parametrize("has_bug", [False, True])
@pytest.mark.medium
async def test_waiting_stream_buffers_16_kib_and_replays_until_it_ends(
    cluster: InProcessCluster, has_bug: bool
) -> None:
    class Failing(RecordingStreamHandler):
        def message(self, data: bytes) -> None:
            super().message(data)
            if has_bug:
                raise ZeroDivisionError
            client.finish(errors.INTERNAL)

    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    service = Failing()
    harness = InterceptorHarness(await cluster.depose(1), election_timeout_s=60)
    (method,) = harness.interceptor.intercept_streams([StreamMethod(WATCH, lambda _: service)])
    assert isinstance(method, StreamMethod)
    harness.streams[WATCH] = method
    for excess_bytes in 1, 0:
        client, handler = harness.open(WATCH, REQUIRE_LEADER)
        handler.message(b"")
        handler.message(bytes((16 << 10) - 10 + excess_bytes))  # each has a prefix of 5 bytes
        handler.half_closed()
        assert client.final_statuses == [errors.NO_LEADER] * excess_bytes
    cluster.heal()
    await cluster.elect(2)
    await until(lambda: client.final_statuses, "it ends")
    assert service.events == ([b"", "closed"] if has_bug else [b""])

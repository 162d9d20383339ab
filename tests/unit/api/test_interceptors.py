"""Admission control on a member that has no leader or is a learner."""

import asyncio

import pytest

from rusd.api import errors
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from tests.unit.api.interceptor_harness import (
    ELECTION_TIMEOUT,
    PUT,
    RANGE,
    SERVED,
    SNAPSHOT,
    STATUS,
    WATCH,
    WITHOUT,
    Gated,
)
from tests.unit.running import until
from tests.unit.trio import Trio

WITH, OTHER = {b"hasleader": b"true"}, {b"hasleader": b"false"}


def put(key: bytes = b"k") -> bytes:
    return PutRequest(key=key).SerializeToString()


async def test_without_a_leader_who_wants_one_is_refused_and_others_are_not(
    trio: Trio,
) -> None:
    gated = Gated(trio[1])
    assert gated.turn.gate is None, "with a leader, calls bypass the interceptor"
    assert await gated.call(PUT, put(), WITH) == [SERVED]
    await trio.depose(1)
    assert await gated.call(PUT, put(), WITH, WITHOUT, OTHER, WITH) == [
        errors.NO_LEADER,
        SERVED,
        SERVED,
        errors.NO_LEADER,
    ]
    held, _kept = gated.open(WATCH, WITH)
    await until(lambda: held.ended, "the wait for a leader ends")
    assert held.ended == [errors.NO_LEADER]
    refused, handler = gated.open(WATCH, WITH)
    assert refused.ended == [errors.NO_LEADER]
    assert not gated.opened
    for heard in (handler.half_closed, handler.writable, handler.closed):
        heard()
    handler.message(b"too late")
    passed, _ = gated.open(WATCH, WITHOUT)
    assert (passed.ended, len(gated.opened)) == ([], 1)
    trio.heal()
    await trio.elect(2)
    assert gated.turn.gate is None
    assert await gated.call(PUT, put(), WITH) == [SERVED]


async def test_streams_that_want_a_leader_end_when_there_was_none_for_three_election_timeouts(
    trio: Trio,
) -> None:
    gated = Gated(trio[1])
    (wants, handler), (ended, kept), (does_not, _) = (
        gated.open(WATCH, metadata) for metadata in (WITH, WITH, WITHOUT)
    )
    ended.finish(None)
    handler.message(b"passed on")
    # Timers fire in the order of their deadlines, however late the loop is.
    earlier: list[bool] = []
    asyncio.get_running_loop().call_later(
        2.9 * ELECTION_TIMEOUT, lambda: earlier.append(bool(wants.ended))
    )
    await trio.depose(1)
    await until(lambda: wants.ended, "it ends")
    assert earlier == [False]
    assert wants.ended == [errors.NO_LEADER]
    assert gated.opened[0].heard == [b"passed on", "closed"]
    assert kept is not handler
    assert (ended.ended, gated.opened[1].heard) == ([None], [])
    assert (does_not.ended, gated.opened[2].heard) == ([], [])
    trio[1].replica.notify_conf_change()
    late, _ = gated.open(WATCH, WITH)
    assert late.ended == [errors.NO_LEADER], "streams are held only at the beginning"


async def test_streams_go_on_when_there_is_a_leader_in_time(trio: Trio) -> None:
    gated = Gated(trio[1])
    gated.gate._no_leader_timeout_s = 60
    client, _ = gated.open(WATCH, WITH)
    for _ in range(2):  # each leaderless period has its own timeout
        await trio.depose(1)
        timer = gated.gate._no_leader_timer
        assert timer is not None
        assert not timer.cancelled()
        trio.heal()
        await trio.elect(2)
        assert timer.cancelled()
        await trio.reset()
        assert gated.gate._no_leader_timer is None
        assert not client.ended


async def test_a_stream_that_comes_between_two_leaders_waits_for_the_next(trio: Trio) -> None:
    gated = Gated(trio[1])
    gated.gate._no_leader_timeout_s = gated.gate._leader_grace_period_s = 60
    await trio.depose(1)
    (waits, handler), (gone, left), (greedy, floods) = (gated.open(WATCH, WITH) for _ in range(3))
    handler.message(b"first")
    handler.message(b"second")
    handler.half_closed()
    gone.closed = True
    left.closed()
    for _ in range(4000):
        floods.message(b"")
    assert (waits.ended, greedy.ended, gated.opened) == ([], [errors.NO_LEADER], [])
    trio.heal()
    await trio.elect(2)
    await until(lambda: gated.opened, "it is opened")
    handler.writable()
    handler.closed()
    assert [each.heard for each in gated.opened] == [
        [b"first", b"second", "half closed", "writable", "closed"]
    ]
    assert not waits.ended


async def test_a_member_that_begins_without_a_leader_lets_streams_wait_for_one(trio: Trio) -> None:
    await trio.depose(1)
    gated = Gated(trio[1])
    waits, _handler = gated.open(WATCH, WITH)
    assert (waits.ended, gated.opened) == ([], [])
    await until(lambda: waits.ended, "the wait for a leader ends")
    assert waits.ended == [errors.NO_LEADER]


async def test_a_member_that_stops_sends_away_who_waits_for_a_leader(trio: Trio) -> None:
    gated = Gated(trio[1])
    gated.gate._no_leader_timeout_s = gated.gate._leader_grace_period_s = 60
    await trio.depose(1)
    waits, _handler = gated.open(WATCH, WITH)
    gated.gate.stop()
    assert waits.ended == [errors.STOPPED]


async def test_a_learner_answers_serializable_ranges_and_its_status_alone(trio: Trio) -> None:
    member = trio[3]
    row = member.applier.membership.members[3]
    gated = Gated(member)
    row.isLearner = True
    member.replica.notify_conf_change()
    try:
        no = [errors.NOT_SUPPORTED_FOR_LEARNER]
        serializable = RangeRequest(key=b"k", serializable=True).SerializeToString()
        assert await gated.call(PUT, put(), WITHOUT) == no
        assert await gated.call(RANGE, RangeRequest(key=b"k").SerializeToString(), {}) == no
        assert await gated.call(RANGE, serializable, WITHOUT) == [SERVED]
        assert await gated.call(RANGE, b"\xff", WITHOUT) == [SERVED], (
            "the service reports the parse error"
        )
        assert await gated.call(STATUS, b"", WITHOUT) == [SERVED]
        watch, _ = gated.open(WATCH, WITHOUT)
        snapshot, _ = gated.open(SNAPSHOT, WITHOUT)
        assert (watch.ended, snapshot.ended) == (no, [])
    finally:
        row.isLearner = False
    member.replica.notify_conf_change()
    assert gated.turn.gate is None, "it was promoted"
    assert await gated.call(PUT, put(), WITHOUT) == [SERVED]


@pytest.mark.parametrize("metadata", [WITH, WITHOUT])
async def test_a_learner_that_has_no_leader_refuses_for_that_too(
    trio: Trio, metadata: dict[bytes, bytes]
) -> None:
    member = await trio.depose(1)
    row = member.applier.membership.members[1]
    gated = Gated(member)
    row.isLearner = True
    try:
        serializable = RangeRequest(key=b"k", serializable=True).SerializeToString()
        expected = errors.NO_LEADER if metadata else SERVED
        assert await gated.call(RANGE, serializable, metadata) == [expected]
    finally:
        row.isLearner = False

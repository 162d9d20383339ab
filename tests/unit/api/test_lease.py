"""The Lease service, on a member with a real Raft log."""

import asyncio
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.api.lease import KeepAliveStream
from rusd.node.proposer import ProposalLimits
from rusd.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
)
from rusd.statemachine.entry import RequestKind
from tests.unit.api.fakes import RecordedStream
from tests.unit.running import CLUSTER_ID, MEMBER_ID, Recorder, Running, running, until
from tests.unit.trio import Trio, three


def keep_alive(member: Running) -> tuple[RecordedStream, KeepAliveStream]:
    stream = RecordedStream()
    return stream, member.services.lease.open_keep_alive(stream.stream)


def ask(lease: int) -> bytes:
    """Returns a serialized keep-alive request."""
    return LeaseKeepAliveRequest(ID=lease).SerializeToString()


def told(message: bytes) -> tuple[int, int]:
    """Returns the lease ID and TTL in a keep-alive response."""
    response = LeaseKeepAliveResponse.FromString(message)
    assert response.header.member_id == MEMBER_ID
    assert response.header.cluster_id == CLUSTER_ID
    return response.ID, response.TTL


async def test_an_id_that_is_not_given_is_free_positive_and_the_same_after_a_restart(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        ids = {(await member.ask(LeaseGrantRequest(TTL=100))).ID for _ in range(20)}
        assert len(ids) == 20
        assert min(ids) > 0
    async with running(tmp_path) as member:
        assert {lease.ID for lease in (await member.ask(LeaseLeasesRequest())).leases} == ids


async def test_a_renewal_that_waits_for_the_log_is_told_what_became_of_the_lease(
    tmp_path: Path,
) -> None:
    """While the renewal waits, the lease may be revoked or the member may stop."""
    async with running(tmp_path) as member:
        for lease in (7, 8):
            await member.ask(LeaseGrantRequest(TTL=100, ID=lease))
        member.clock.now += 60
        member.lease_expirer.stop()  # checkpoints
        stream, handler = keep_alive(member)
        handler.message(ask(7))
        member.submit(RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7))
        assert [told(each) for each in await stream.messages(1)] == [(7, 0)]
        await member.proposer.stop()
        handler.message(ask(8))
        assert len(stream.sent) == 1
        assert stream.ended == [errors.STOPPED]


async def test_a_client_that_does_not_read_is_owed_one_answer_a_lease(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for lease in (7, 8):
            await member.ask(LeaseGrantRequest(TTL=100, ID=lease))
        stream, handler = keep_alive(member)
        stream.congested = True
        for _ in range(1000):
            handler.message(ask(7))
            handler.message(ask(8))
        assert not stream.sent
        handler.half_closed()
        assert not stream.ended
        stream.congested = False
        handler.writable()
        assert sorted(told(message) for message in stream.sent) == [(7, 100), (8, 100)]
        assert stream.ended == [None]

        stream, handler = keep_alive(member)
        stream.congested = True
        for lease in range(20_000):
            handler.message(ask(lease))
        assert stream.ended == [errors.REQUEST_TOO_MANY_REQUESTS]


async def test_a_follower_shows_all_that_was_acknowledged_and_what_the_leader_knows(
    trio: Trio,
) -> None:
    await trio.level()
    trio[2].hold_up()
    await trio[1].grant(3, 100)
    listed = asyncio.ensure_future(trio[2].ask(LeaseLeasesRequest()))
    await asyncio.sleep(0.05)
    assert not listed.done()
    trio[2].disk.go_on()
    assert [lease.ID for lease in (await listed).leases] == [3]

    keys = {b"%01000d" % number for number in range(1200)}  # more than fit in a call
    caller = Recorder()
    for tag, key in enumerate(keys):
        trio[1].submit(RequestKind.PUT, PutRequest(key=key, lease=3), caller, tag)
    await caller.answer(len(keys) - 1)
    trio[1].clock.now += 30
    trio[3].clock.now += 70
    shown = await trio[2].ask(LeaseTimeToLiveRequest(ID=3, keys=True))
    assert (shown.TTL, shown.grantedTTL, set(shown.keys)) == (70, 100, keys)
    assert list((await trio[2].ask(LeaseTimeToLiveRequest(ID=3))).keys) == []
    assert (await trio[2].ask(LeaseTimeToLiveRequest(ID=999))).TTL == -1


async def test_a_stream_of_a_member_that_finds_no_leader_ends_so(tmp_path: Path) -> None:
    async with three(tmp_path, ProposalLimits(request_timeout_s=0.2)) as trio:
        stream, handler = keep_alive(await trio.depose(1))
        handler.message(ask(1))
        await until(lambda: stream.ended, "the end")
        assert stream.ended == [errors.NO_LEADER]


async def test_renewals_that_wait_have_a_bound(trio: Trio, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.api.lease._MAX_PENDING_RENEWALS", 10)

    stream, handler = keep_alive(trio[2])
    for _ in range(10):
        handler.message(ask(1))
    assert stream.ended == []
    handler.message(ask(1))
    assert stream.ended == [errors.REQUEST_TOO_MANY_REQUESTS]


async def test_a_stream_to_a_follower_renews_with_the_leader(trio: Trio) -> None:
    await trio[2].grant(1, 100)
    await trio.level()
    stream, handler = keep_alive(trio[2])
    trio[1].clock.now += 60
    for lease in (1, 999, 1):
        handler.message(ask(lease))
    handler.half_closed()
    assert stream.ended == [], "responses are still pending"
    answers = map(LeaseKeepAliveResponse.FromString, await stream.messages(3))
    assert sorted((each.ID, each.TTL) for each in answers) == [(1, 100), (1, 100), (999, 0)]
    assert stream.ended == [None]
    assert trio[1].lessor.seconds_left(trio[1].lessor.get(1)) == 100

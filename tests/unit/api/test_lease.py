"""The Lease service, on a member with a real Raft log."""

import asyncio
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.api import errors
from rusd.api.lease import KeepAliveStream, _encode_keep_alive_response
from rusd.node.proposer import ProposalLimits
from rusd.node.write_backlog import estimate_cost_s
from rusd.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
)
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import PeerMethod
from rusd.statemachine.entry import RequestKind
from rusd.wire.memory_budget import Reservation
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_cluster import BlockableDisk, InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import (
    CLUSTER_ID,
    MEMBER_ID,
    ResponseRecorder,
    RunningMember,
    running,
    until,
)
from tests.support.users import AuthUsers, IdentifiedClient


def open_keep_alive(member: RunningMember) -> tuple[RecordedStream, KeepAliveStream]:
    stream = RecordedStream()
    return stream, member.services.lease.open_keep_alive(stream.stream)


def keep_alive_request(lease: int) -> bytes:
    """Returns a serialized keep-alive request."""
    return LeaseKeepAliveRequest(ID=lease).SerializeToString()


def parse_keep_alive_response(message: bytes) -> tuple[int, int]:
    """Returns the lease ID and TTL in a keep-alive response."""
    response = LeaseKeepAliveResponse.FromString(message)
    assert response.header.member_id == MEMBER_ID
    assert response.header.cluster_id == CLUSTER_ID
    return response.ID, response.TTL


async def test_generated_lease_ids_are_unique_positive_and_durable(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        ids = {(await member.request(LeaseGrantRequest(TTL=100))).ID for _ in range(20)}
        assert len(ids) == 20
        assert min(ids) > 0
    async with running(tmp_path) as member:
        assert {lease.ID for lease in (await member.request(LeaseLeasesRequest())).leases} == ids


async def test_renewal_waiting_for_checkpoint_reports_revocation_or_shutdown(
    tmp_path: Path,
) -> None:
    """While the renewal waits, the lease may be revoked or the member may stop."""
    async with running(tmp_path) as member:
        for lease in (7, 8):
            await member.request(LeaseGrantRequest(TTL=100, ID=lease))
        member.clock.now += 60
        member.consensus.lease_expirer.stop()  # checkpoints
        stream, handler = open_keep_alive(member)
        handler.message(keep_alive_request(7))
        member.submit(RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7))
        assert [parse_keep_alive_response(each) for each in await stream.messages(1)] == [(7, 0)]
        await member.proposer.stop()
        handler.message(keep_alive_request(8))
        await until(lambda: stream.final_statuses, "the stream ends")
        assert len(stream.sent) == 1
        assert stream.final_statuses == [errors.STOPPED]


async def test_renewals_of_checkpointed_leases_share_one_request(tmp_path: Path) -> None:
    """That includes the renewals that a client repeats while the log is slow."""
    leases = range(1, 101)
    async with running(tmp_path) as member:
        await member.request_all(*[LeaseGrantRequest(TTL=100, ID=lease) for lease in leases])
        member.clock.now += 60
        member.consensus.lease_expirer.checkpoint_before_transfer()
        await member.proposer.wait_idle()
        stream, handler = open_keep_alive(member)
        disk = BlockableDisk(member.wal)
        disk.block()
        for _ in range(3):
            for lease in leases:
                handler.message(keep_alive_request(lease))
            await until(disk.waiting.is_set, "the log is blocked")
            await asyncio.sleep(0)
        handler.half_closed()
        backlog = (member.proposer.in_flight, member.proposer.queued, len(stream.sent))
        disk.unblock()
        assert backlog == ((1, 1), (0, 0), 0)
        responses = map(parse_keep_alive_response, await stream.messages(300))
        assert sorted(responses) == sorted([(lease, 100) for lease in leases] * 3)
        assert (stream.final_statuses, member.services.lease.streams) == ([None], set())


@pytest.mark.medium
async def test_congested_keep_alive_stream_responds_to_every_renewal(tmp_path: Path) -> None:
    """It is the transport that stops delivering requests to a client that does not read."""
    async with running(tmp_path) as member:
        await member.request(LeaseGrantRequest(TTL=100, ID=7))
        stream, handler = open_keep_alive(member)
        stream.congested = True
        for lease in range(1, 20_001):
            handler.message(keep_alive_request(lease))
        handler.half_closed()
        assert parse_keep_alive_response(stream.sent[6]) == (7, 100)
        assert (len(stream.sent), stream.final_statuses) == (20_000, [None])


@pytest.mark.medium
async def test_follower_lists_acknowledged_leases_and_reports_leader_ttl(
    cluster: InProcessCluster,
) -> None:
    await cluster.wait_until_synced()
    cluster[2].stall_apply()
    await cluster[1].grant(3, 100)
    listed = asyncio.ensure_future(cluster[2].request(LeaseLeasesRequest()))
    await asyncio.sleep(0.05)
    assert not listed.done()
    cluster[2].resume_apply()
    assert [lease.ID for lease in (await listed).leases] == [3]

    keys = {b"%01000d" % number for number in range(1200)}  # more than fit in a call
    caller = ResponseRecorder()
    for tag, key in enumerate(keys):
        cluster[1].submit(RequestKind.PUT, PutRequest(key=key, lease=3), caller, tag)
    await caller.wait_response(len(keys) - 1)
    cluster[1].clock.now += 30
    cluster[3].clock.now += 70
    shown = await cluster[2].request(LeaseTimeToLiveRequest(ID=3, keys=True))
    assert (shown.TTL, shown.grantedTTL, set(shown.keys)) == (70, 100, keys)
    assert list((await cluster[2].request(LeaseTimeToLiveRequest(ID=3))).keys) == []
    assert (await cluster[2].request(LeaseTimeToLiveRequest(ID=999))).TTL == -1


@given(st.integers(-(2**63), 2**63 - 1), st.lists(st.integers(0, 2**34), max_size=4))
def test_cached_keep_alive_response_matches_protobuf(lease: int, ttls: list[int]) -> None:
    for ttl in ttls * 2:
        response = LeaseKeepAliveResponse.FromString(_encode_keep_alive_response(lease, ttl))
        assert response == LeaseKeepAliveResponse(ID=lease, TTL=ttl)


async def test_keep_alive_stream_fails_without_leader(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.2)) as cluster:
        stream, handler = open_keep_alive(await cluster.depose(1))
        handler.message(keep_alive_request(1))
        await until(lambda: stream.final_statuses, "the end")
        assert stream.final_statuses == [errors.NO_LEADER]


async def test_pending_renewals_are_bounded_by_the_memory(cluster: InProcessCluster) -> None:
    memory = cluster[2].services.pipeline.memory
    memory.resize(1 << 20)
    stream, handler = open_keep_alive(cluster[2])
    for _ in range(1500):
        handler.message(keep_alive_request(1))
    assert memory.reserved_bytes
    await stream.messages(1500)
    assert (stream.final_statuses, memory.reserved_bytes) == ([], 0)
    while not stream.final_statuses:
        handler.message(keep_alive_request(1))
    assert stream.final_statuses == [errors.TOO_MANY_RENEWALS]
    await until(lambda: not memory.reserved_bytes, "the memory is released")


@pytest.mark.medium
async def test_renewals_are_served_while_other_clients_fill_the_budget(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        memory = cluster[2].services.pipeline.memory
        Reservation(memory, ("", "stalled")).resize(memory.capacity_bytes)
        stream, handler = open_keep_alive(cluster[2])
        for _ in range(1500):
            handler.message(keep_alive_request(1))
        assert not stream.final_statuses
        await stream.messages(1500)
        assert memory.reserved_bytes == memory.capacity_bytes


async def test_follower_forwards_renewals_to_leader(cluster: InProcessCluster) -> None:
    await cluster[2].grant(1, 100)
    await cluster.wait_until_synced()
    stream, handler = open_keep_alive(cluster[2])
    cluster[1].clock.now += 60
    for lease in (1, 999, 1):
        handler.message(keep_alive_request(lease))
    handler.half_closed()
    assert stream.final_statuses == [], "responses are still pending"
    responses = map(LeaseKeepAliveResponse.FromString, await stream.messages(3))
    assert sorted((each.ID, each.TTL) for each in responses) == [(1, 100), (1, 100), (999, 0)]
    assert stream.final_statuses == [None]
    assert cluster[1].lessor.seconds_left(cluster[1].lessor.get(1)) == 100


async def test_shutdown_ends_only_open_keep_alive_streams(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stream, _ = open_keep_alive(member)
        gone, handler = open_keep_alive(member)
        handler.closed()
    assert (stream.final_statuses, gone.final_statuses) == ([errors.STOPPED], [])


async def test_renewals_that_wait_for_the_log_are_bounded_by_the_memory(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(LeaseGrantRequest(TTL=100, ID=7))
        member.clock.now += 60
        member.consensus.lease_expirer.checkpoint_before_transfer()
        await member.proposer.stop()
        memory = member.services.pipeline.memory
        memory.resize(200_000)
        stream, handler = open_keep_alive(member)
        for _ in range(600):
            handler.message(keep_alive_request(7))
        assert stream.final_statuses == [errors.TOO_MANY_RENEWALS]
        await until(lambda: not memory.reserved_bytes, "the failed renewals are released")


@pytest.mark.medium
async def test_revocations_of_many_keys_do_not_share_an_entry(tmp_path: Path) -> None:
    limits = ProposalLimits(max_batch_cost_s=estimate_cost_s(1, 0, 200))
    async with running(tmp_path, limits=limits) as member:
        await member.request_all(*[LeaseGrantRequest(TTL=100, ID=lease) for lease in (1, 2)])
        await member.request_all(*[PutRequest(key=b"%d" % n, lease=1 + n % 2) for n in range(600)])
        index = member.raw_node.last_index
        await member.request_all(LeaseRevokeRequest(ID=1), LeaseRevokeRequest(ID=2))
        assert member.raw_node.last_index >= index + 2


@pytest.mark.medium
async def test_long_lease_list_yields_and_may_have_leases_that_this_member_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A standby lists the leases of its primary."""
    ids = list(range(20_001))
    async with running(tmp_path) as member:
        users = AuthUsers(member)
        await users.set_up()
        monkeypatch.setattr(member.consensus.leases, "list_ids", lambda: asyncio.sleep(0, ids))
        monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)
        caller = IdentifiedClient(users.identity("nobody"))
        listing = asyncio.create_task(member.request(LeaseLeasesRequest(), caller))
        for _ in range(20):
            await asyncio.sleep(0)
        assert not listing.done()
        assert [lease.ID for lease in (await listing).leases] == ids


@pytest.mark.medium
async def test_flood_of_ttl_queries_delays_no_renewal_and_no_other_clients_query(
    tmp_path: Path,
) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        follower = cluster[2]
        await follower.grant(1, 1000)
        slots = PeerLimits().max_calls
        received = list[int]()
        may_respond = asyncio.Event()

        async def serve_query(_member: int, body: bytes) -> bytes:
            received.append(LeaseTimeToLiveRequest.FromString(body).ID)
            await may_respond.wait()
            return b""

        cluster[1].peers.register_rpc_handler(PeerMethod.TIME_TO_LIVE, serve_query)
        flood = [LeaseTimeToLiveRequest(ID=2)] * 4 * slots
        flooding = asyncio.create_task(follower.request_all(*flood))
        await until(lambda: len(received) == slots, "the flood has reached the leader")
        other = ResponseRecorder()
        other.remote = "other"
        querying = asyncio.create_task(follower.request(LeaseTimeToLiveRequest(ID=1), other))
        stream, handler = open_keep_alive(follower)
        handler.message(keep_alive_request(1))
        (renewed,) = await stream.messages(1)
        assert LeaseKeepAliveResponse.FromString(renewed).TTL == 1000
        may_respond.set()
        await asyncio.gather(flooding, querying)
        assert received.index(1) < 2 * slots

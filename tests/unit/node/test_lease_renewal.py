"""Tests that a lease lasts as long as its holder was told, across leader changes."""

import asyncio
import struct
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from rusd.api import errors
from rusd.node.errors import LeaderChangedError, NoLeaderError, ReadTimeoutError, TimedOutError
from rusd.node.lease_renewal import NOT_PRIMARY_TTL, LeaseRenewer, time_to_live
from rusd.node.proposer import ProposalLimits
from rusd.node.read_barrier import ReadScope
from rusd.pb.rpc_pb2 import LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.raft.message import MessageKind
from rusd.runtime.tasks import run_steps
from rusd.statemachine.alarms import FencedError
from tests.support.inprocess_cluster import ClusterMember, InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import CallbackHolder, ResponseRecorder, until
from tests.support.node.scripted import ScriptedLeases, ScriptedPeers
from tests.support.node.virtual_time import in_virtual_time

ELECTION_TIMEOUT_S = 1.0


def seconds_left(member: ClusterMember, lease: int) -> float:
    return member.lessor.seconds_left(member.lessor.get(lease))


async def test_renewal_through_follower_restarts_ttl_at_leader(cluster: InProcessCluster) -> None:
    await cluster[2].grant(1, 100)
    await cluster.wait_until_synced()
    cluster[1].clock.now += 20
    assert await cluster[2].renew(1) == 100
    assert seconds_left(cluster[1], 1) == 100
    assert await cluster[2].renew(999) == 0


async def test_only_a_renewal_on_the_leader_needs_a_read_index_round(
    cluster: InProcessCluster,
) -> None:
    await cluster[1].grant(7, 100)
    await cluster.wait_until_synced()
    batcher = cluster[1].consensus.read_index
    before = batcher._read_index_context
    assert await cluster[2].renew(7) == 100
    assert batcher._read_index_context == before
    assert await cluster[1].renew(7) == 100
    assert batcher._read_index_context == before + 1


async def forward_renewal(
    leader: ClusterMember, lease: int, sender: int, term: int
) -> asyncio.Future[bytes]:
    """Delivers a follower's renewal, and returns once the leader responds or waits for a round."""
    renewer = leader.consensus.lease_renewer
    renewal = asyncio.ensure_future(run_steps(renewer._serve_renew(sender, int64s(term, lease))))
    batcher = leader.consensus.read_index
    await until(lambda: renewal.done() or batcher.pending_count, "the leader handles it")
    return renewal


@pytest.mark.parametrize(("sender", "terms_ahead"), [(2, 1), (2, -1), (99, 0)])
async def test_renewal_from_another_term_or_a_non_voter_confirms_no_leader(
    cluster: InProcessCluster, sender: int, terms_ahead: int
) -> None:
    await cluster.wait_until_synced()
    cluster.isolate(1)
    renewal = await forward_renewal(cluster[1], 8, sender, cluster[1].raw_node.term + terms_ahead)
    assert not renewal.done()
    renewal.cancel()


async def test_forwarded_renewal_waits_for_a_committed_revocation(
    cluster: InProcessCluster,
) -> None:
    leader = cluster[1]
    await leader.grant(9, 100)
    await cluster.wait_until_synced()
    leader.stall_apply()
    await cluster[2].request(LeaseRevokeRequest(ID=9))
    renewal = await forward_renewal(leader, 9, 2, leader.raw_node.term)
    leader.resume_apply()
    assert await renewal == bytes(8)


async def test_forwarded_renewal_waits_until_a_new_leader_has_committed(
    cluster: InProcessCluster,
) -> None:
    """Its commit index may be below a revocation that the previous leader has acknowledged."""
    await cluster[1].grant(10, 100)
    await cluster.wait_until_synced()
    cluster.drop_messages(MessageKind.APPEND_REPLY, 2)
    cluster[1].raw_node.transfer_leader(2)
    cluster[1].replica.run()
    await until(lambda: cluster[2].replica.is_leader, "the follower is elected")
    renewal = await forward_renewal(cluster[2], 10, 3, cluster[2].raw_node.term)
    assert not renewal.done()
    renewal.cancel()


async def test_read_index_of_the_previous_leader_does_not_confirm_leadership(
    cluster: InProcessCluster,
) -> None:
    """The new leader's log may hold a revocation of the lease that it has not applied yet."""
    member = cluster[2]
    member.stall_apply()
    await cluster[1].write(b"unapplied")
    await until(lambda: member.raw_node.commit == cluster[1].raw_node.last_index, "it is committed")
    confirmation = asyncio.ensure_future(
        run_steps(member.consensus.lease_renewer._confirm_leadership())
    )
    await until(lambda: member.consensus.read_index._reads_awaiting_apply, "the read is confirmed")
    cluster.drop_messages(MessageKind.APPEND_REPLY, 2)
    cluster[1].raw_node.transfer_leader(2)
    cluster[1].replica.run()
    await until(lambda: member.replica.is_leader, "the follower is elected")
    member.resume_apply()
    with pytest.raises(LeaderChangedError):
        await confirmation


async def test_partitioned_leader_renews_no_lease(cluster: InProcessCluster) -> None:
    await cluster[1].grant(2, 100)
    await cluster.wait_until_synced()
    cluster.isolate(1)
    await cluster.elect(2)
    cluster[1].clock.now += 20
    renewal = asyncio.ensure_future(cluster[1].renew(2))
    for _ in range(3):
        cluster[1].tick()
        await cluster[2].write(b"elsewhere")
    assert not renewal.done()
    assert seconds_left(cluster[1], 2) == 80
    cluster[2].clock.now += 20
    cluster.heal()
    await cluster.wait_until_synced()
    assert await renewal == 100
    assert seconds_left(cluster[2], 2) == 100


async def test_new_leader_restarts_ttl_of_inherited_lease(cluster: InProcessCluster) -> None:
    await cluster[1].grant(3, 100)
    await cluster.wait_until_synced()
    cluster[2].clock.now += 1000  # by the follower's clock, the lease has run out
    assert await cluster[3].renew(3) == 100
    await cluster.elect(2)
    assert seconds_left(cluster[2], 3) == 100 + ELECTION_TIMEOUT_S


@pytest.mark.medium
async def test_deposed_leader_drops_its_queued_lease_expiries(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        deposed = cluster[1]
        deposed.consensus.lease_expirer.start()
        await deposed.grant(4, 100)
        await cluster.wait_until_synced()
        # The expiry queues behind a write that waits for the disk and for a quorum.
        cluster.isolate(1)
        deposed.disk.block()
        deposed.put(ResponseRecorder(), 1)
        await until(deposed.disk.waiting.is_set, "the log is busy")
        deposed.clock.now += 1000
        await until(lambda: deposed.proposer.queued[0], "the expiry is queued")
        await cluster.elect(2)
        assert await cluster[2].renew(4) == 100
        cluster.heal()
        await cluster.elect(2)
        deposed.disk.unblock()
        await cluster.wait_until_synced()
        await deposed.write(b"queued behind the expiry")
        assert 4 in deposed.lessor


@pytest.mark.medium
async def test_renewal_of_checkpointed_lease_survives_failover(tmp_path: Path) -> None:
    """The renewal is acknowledged only after the log has restored the full TTL."""
    async with inprocess_cluster(tmp_path) as cluster:
        cluster[1].consensus.lease_expirer.start()
        await cluster[1].grant(5, 400)
        cluster[1].clock.now += 360
        await until(lambda: cluster[1].lessor.get(5).remaining_ttl == 40, "the checkpoint")
        await cluster.wait_until_synced()
        cluster.drop_messages(MessageKind.APPEND, 2, 3)
        renewal = asyncio.ensure_future(cluster[1].renew(5))
        index = cluster[1].raw_node.last_index
        await until(
            lambda: renewal.done() or cluster[1].raw_node.last_index > index, "it is proposed"
        )
        assert not renewal.done()
        cluster.heal()
        for follower in (2, 3):
            cluster[1].replica.report_unreachable(follower)
        cluster[1].tick()
        assert await renewal == 400
        await cluster.wait_until_synced()
        await cluster.elect(3)
        assert seconds_left(cluster[3], 5) == 400 + ELECTION_TIMEOUT_S


@pytest.mark.medium
async def test_abandoned_lease_expires_despite_frequent_failovers(tmp_path: Path) -> None:
    """No leader stays for a whole TTL, or long enough for an ordinary checkpoint."""
    async with inprocess_cluster(tmp_path) as cluster:
        for member in cluster:
            member.consensus.lease_expirer.start()
        await cluster[1].grant(6, 5)
        for id_, remaining in ((2, 3), (3, 1)):
            await cluster.wait_until_synced()
            leader = await cluster.elect(id_)
            leader.clock.now += ELECTION_TIMEOUT_S + 2
            lease = leader.lessor.get(6)
            await until(lambda: lease.remaining_ttl == remaining, "the checkpoint")  # noqa: B023
        await cluster.wait_until_synced()
        leader = await cluster.elect(1)
        # Short of the full TTL, but too far past the expiry for a late tick to defer it.
        leader.clock.now += ELECTION_TIMEOUT_S + 4.5
        await until(lambda: 6 not in leader.lessor, "the lease expires")


@pytest.mark.medium
async def test_renewal_without_leader_fails_with_no_leader(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.2)) as cluster:
        await cluster.depose(1)
        assert isinstance(await cluster[1].renew(1), NoLeaderError)


class Renewals(ScriptedLeases):
    """Member 1's renewer, with the leases 7 and 8. Its read barrier and leader are scripted."""

    def __init__(self, leader: int = 1) -> None:
        super().__init__({7: 60, 8: 30}, voters=1, leader=leader)
        self.lessor.attach(7, b"key")
        self.barrier = AsyncMock(is_open=False)
        self.barrier.wait = Mock(side_effect=lambda _, done: done(None))
        self.forwarded = AsyncMock()
        self.peers = ScriptedPeers(self.forwarded)
        peers: Any = self.peers
        replica: Any = self.replica
        self.renewer = LeaseRenewer(
            replica, self.barrier, peers, self.lessor, self.expirer, self.role, 5
        )

    async def renew(self, *leases: int) -> list[int | type[Exception]]:
        """Returns the results within 10 s."""
        results: list[int | Exception] = []
        for lease in leases:
            self.renewer.renew(lease, CallbackHolder(results.append))
        await asyncio.sleep(10)
        return [each if isinstance(each, int) else type(each) for each in results]


async def never_respond(*_: object) -> None:
    await asyncio.Event().wait()


def int64s(*numbers: int) -> bytes:
    return struct.pack(f">{len(numbers)}q", *numbers)


@in_virtual_time
@pytest.mark.interpreted
async def test_follower_forwards_each_lease_once_per_call_and_retries() -> None:
    member = Renewals(leader=2)
    member.forwarded.side_effect = [PeerUnreachableError, int64s(30), PeerCallError, int64s(60, 0)]
    assert await member.renew(*[7] * 9999, -9, 8) == [30, *[60] * 9999, 0]
    bodies = [int64s(1, 7, -9), int64s(1, 8), int64s(1, 7, -9), int64s(1, 7, -9)]
    calls = [call.args for call in member.forwarded.call_args_list]
    assert calls == [(2, PeerMethod.KEEP_ALIVE, body) for body in bodies]
    member.forwarded.side_effect = never_respond
    assert await member.renew(7, 8) == [TimedOutError] * 2
    member.replica.elect(0)
    assert await member.renew(7) == [NoLeaderError]


@in_virtual_time
@pytest.mark.interpreted
async def test_renewal_of_a_holder_that_has_gone_ends_alone() -> None:
    member = Renewals(leader=0)
    results: list[int | Exception] = []
    gone = CallbackHolder(results.append)
    member.renewer.renew(7, gone)
    member.renewer.renew(8, CallbackHolder(results.append))
    gone.has_gone = True
    await asyncio.sleep(1)
    assert isinstance(results.pop(), TimedOutError)
    member.forwarded.return_value = int64s(60, 30)
    member.replica.elect(2)
    await asyncio.sleep(10)
    assert results == [30]


@in_virtual_time
@pytest.mark.interpreted
async def test_renewal_goes_to_the_router_unless_the_cluster_is_the_primary() -> None:
    member = Renewals(leader=2)
    member.renewer.register_router(lambda lease, holder: holder.on_renewed(lease, 99))
    member.forwarded.return_value = int64s(60, NOT_PRIMARY_TTL)
    assert await member.renew(7, 8) == [60, 99]
    member.role.is_writable = False
    assert await member.renew(7) == [99]


@pytest.mark.parametrize("is_open", [True, False])
@in_virtual_time
@pytest.mark.interpreted
async def test_leader_renews_leases_only_as_the_confirmed_primary(is_open: bool) -> None:
    member = Renewals()
    member.barrier.is_open = is_open
    assert await member.renew(7, 9, 8) == [60, 0, 30]
    scopes = [call.args[0] for call in member.barrier.wait.call_args_list]
    assert scopes == ([] if is_open else [ReadScope.LIVENESS])
    member.role.is_writable = False
    assert await member.renew(7, 8) == [FencedError] * 2
    keep_alive = member.peers.handlers[PeerMethod.KEEP_ALIVE]
    assert await keep_alive(2, int64s(1, 7)) == int64s(NOT_PRIMARY_TTL)
    assert member.lessor.renewed_count == 2


@pytest.mark.parametrize(
    ("is_delayed", "is_ready", "is_writable", "left_s"),
    [
        (True, True, True, 60),
        (False, True, True, 50),
        (True, False, True, 50),
        (True, True, False, 50),
    ],
)
@in_virtual_time
@pytest.mark.interpreted
async def test_unconfirmed_renewal_extends_the_lease_only_while_applying_is_delayed(
    is_delayed: bool, is_ready: bool, is_writable: bool, left_s: int
) -> None:
    member = Renewals()
    member.replica.is_apply_delayed = is_delayed
    member.replica.is_ready_leader = is_ready
    member.role.is_writable = is_writable
    member.barrier.wait.side_effect = ReadTimeoutError
    await asyncio.sleep(10)
    with pytest.raises(PeerCallError, match="ReadTimeoutError"):
        await member.peers.handlers[PeerMethod.KEEP_ALIVE](2, int64s(0, 9, 7))
    assert member.lessor.seconds_left(member.lessor.get(7)) == left_s


@pytest.mark.parametrize("is_applied", [True, False])
@in_virtual_time
@pytest.mark.interpreted
async def test_renewal_of_shortened_leases_waits_for_their_checkpoint(is_applied: bool) -> None:
    member = Renewals()
    for lease in 7, 8:
        member.lessor.checkpoint(lease, 5)
    keep_alive = member.peers.handlers[PeerMethod.KEEP_ALIVE]
    renewal = asyncio.ensure_future(keep_alive(2, int64s(1, 7, 8)))
    await asyncio.sleep(1)
    assert member.checkpoints() == [[(7, 0, 0), (8, 0, 0)]]
    _, _, proposal = member.proposals.pop()
    if is_applied:
        for lease in 7, 8:
            member.lessor.checkpoint(lease, 0)
        proposal.reply(0, b"")
        assert await renewal == int64s(60, 30)
    else:
        proposal.fail(0, errors.TIMEOUT)
        with pytest.raises(PeerCallError, match="LeaderChangedError"):
            await renewal
    member.barrier.wait.assert_not_called()


@in_virtual_time
@pytest.mark.interpreted
async def test_time_to_live_comes_from_the_confirmed_leader() -> None:
    member = Renewals()
    await asyncio.sleep(40.5)
    for request, expected in (
        (LeaseTimeToLiveRequest(ID=7), LeaseTimeToLiveResponse(ID=7, TTL=19, grantedTTL=60)),
        (
            LeaseTimeToLiveRequest(ID=7, keys=True),
            LeaseTimeToLiveResponse(ID=7, TTL=19, grantedTTL=60, keys=[b"key"]),
        ),
        (LeaseTimeToLiveRequest(ID=8), LeaseTimeToLiveResponse(ID=8, TTL=0, grantedTTL=30)),
        (LeaseTimeToLiveRequest(ID=9, keys=True), LeaseTimeToLiveResponse(ID=9, TTL=-1)),
    ):
        assert await member.renewer.time_to_live(request) == expected
        assert time_to_live(member.lessor, request) == expected
    member.barrier.wait.side_effect = ReadTimeoutError
    with pytest.raises(TimedOutError):
        await member.renewer.time_to_live(LeaseTimeToLiveRequest(ID=7))
    with pytest.raises(PeerCallError):
        await member.peers.handlers[PeerMethod.TIME_TO_LIVE](2, b"")


@in_virtual_time
@pytest.mark.interpreted
async def test_follower_adds_its_own_keys_after_the_read_barrier() -> None:
    member = Renewals(leader=2)

    async def query(leaders_ttl: int) -> LeaseTimeToLiveResponse:
        response = LeaseTimeToLiveResponse(ID=7, TTL=leaders_ttl)
        member.forwarded.return_value = response.SerializeToString()
        return await member.renewer.time_to_live(LeaseTimeToLiveRequest(ID=7, keys=True))

    assert await query(5) == LeaseTimeToLiveResponse(ID=7, TTL=5, keys=[b"key"])
    body = LeaseTimeToLiveRequest(ID=7).SerializeToString()
    member.forwarded.assert_called_once_with(2, PeerMethod.TIME_TO_LIVE, body)
    assert await query(-1) == LeaseTimeToLiveResponse(ID=7, TTL=-1)
    member.barrier.confirm.side_effect = lambda _: member.lessor.revoke(7)
    assert await query(5) == LeaseTimeToLiveResponse(ID=7, TTL=-1)
    member.barrier.confirm.side_effect = FencedError
    with pytest.raises(TimedOutError):
        await query(5)

"""Tests that a lease lasts as long as its holder was told, across leader changes."""

import asyncio
import struct
from pathlib import Path

import pytest

from rusd.node.errors import LeaderChangedError, NoLeaderError
from rusd.node.proposer import ProposalLimits
from rusd.pb.rpc_pb2 import LeaseRevokeRequest
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import ClusterMember, InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import ResponseRecorder, until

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
    renewal = asyncio.ensure_future(renewer._serve_renew(sender, struct.pack(">qq", term, lease)))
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
    confirmation = asyncio.ensure_future(member.consensus.lease_renewer._confirm_leadership())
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


async def test_renewal_without_leader_fails_with_no_leader(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.2)) as cluster:
        await cluster.depose(1)
        assert isinstance(await cluster[1].renew(1), NoLeaderError)

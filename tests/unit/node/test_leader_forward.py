"""Calls that wait for a silent leader end at the leader change, not at their timeout."""

import asyncio
from pathlib import Path

import pytest

from rusd.node.errors import LeaderLostError
from rusd.peers.protocol import PeerMethod
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import until


def swallow_calls(cluster: InProcessCluster, method: PeerMethod) -> list[bytes]:
    """Makes member 1 receive calls without ever responding. Returns the list of their bodies."""
    received: list[bytes] = []

    async def swallow(_member: int, body: bytes) -> bytes:
        received.append(body)
        return await asyncio.Future[bytes]()

    cluster[1].peers.register_rpc_handler(method, swallow)
    return received


@pytest.mark.parametrize("successor", [2, 3])
@pytest.mark.medium
async def test_pending_renewal_goes_to_new_leader(tmp_path: Path, successor: int) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        await cluster[2].grant(1, 100)
        await cluster.wait_until_synced()
        received = swallow_calls(cluster, PeerMethod.KEEP_ALIVE)
        renewal = asyncio.ensure_future(cluster[2].renew(1))
        await until(lambda: bool(received), "the renewal is forwarded")
        cluster.isolate(1)
        await cluster.elect(successor)
        assert await renewal == 100


async def test_repeated_promotion_succeeds_if_first_attempt_was_applied(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        for member in cluster:
            member.consensus.membership_changer._strict_reconfig_check = False
        received = swallow_calls(cluster, PeerMethod.PROMOTE)
        row = cluster[2].membership.members[3]
        row.isLearner = True  # as if member 2 had yet to apply the promotion
        promotion = asyncio.ensure_future(cluster[2].consensus.membership_changer.promote(3))
        await until(lambda: bool(received), "the promotion is forwarded")
        row.isLearner = False
        cluster.isolate(1)
        await cluster.elect(3)
        assert not any(each.isLearner for each in await promotion)


async def test_lost_membership_change_fails_at_leader_change(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        cluster.isolate(1)
        changer = cluster[2].consensus.membership_changer
        change = asyncio.ensure_future(changer.update(1, ["http://127.0.0.1:1"]))
        await cluster.wait_for_dropped(MessageKind.PROPOSE)
        await cluster.elect(3)
        with pytest.raises(LeaderLostError):
            await change

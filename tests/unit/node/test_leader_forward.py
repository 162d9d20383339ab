"""Calls that wait for a silent leader end at the leader change, not at their timeout."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rusd.node.errors import LeaderLostError, NoLeaderError, TimedOutError
from rusd.node.leader_forward import call_leader, run_on_leader
from rusd.peers.errors import PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import until
from tests.support.node.scripted import ScriptedPeers, ScriptedReplica
from tests.support.node.virtual_time import in_virtual_time, now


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


@pytest.mark.medium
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


@pytest.mark.medium
async def test_lost_membership_change_fails_at_leader_change(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        cluster.isolate(1)
        changer = cluster[2].consensus.membership_changer
        change = asyncio.ensure_future(changer.update(1, ["http://127.0.0.1:1"]))
        await cluster.wait_for_dropped(MessageKind.PROPOSE)
        await cluster.elect(3)
        with pytest.raises(LeaderLostError):
            await change


@pytest.mark.parametrize(
    ("leaders", "error", "failed_at"),
    [([2], TimeoutError, 5), ([3], PeerUnreachableError, 1), ([0, 3], PeerUnreachableError, 1)],
)
@in_virtual_time
async def test_call_to_silent_leader_fails_once_it_is_replaced(
    leaders: list[int], error: type[Exception], failed_at: int
) -> None:
    replica: Any = ScriptedReplica(leader=2)
    peers: Any = ScriptedPeers(lambda *_: asyncio.Future[bytes]())
    call = asyncio.create_task(call_leader(replica, peers, PeerMethod.PROMOTE, b"", 5))
    await asyncio.sleep(1)
    for leader in leaders:
        replica.elect(leader)
        await asyncio.sleep(0)
    with pytest.raises(error):
        await call
    assert (now(), replica.on_leader_change) == (failed_at, [])


@pytest.mark.parametrize(("leader", "error"), [(0, NoLeaderError), (2, TimedOutError)])
@in_virtual_time
async def test_operation_is_retried_until_the_deadline(leader: int, error: type[Exception]) -> None:
    replica: Any = ScriptedReplica(leader=leader)
    forward = AsyncMock(side_effect=PeerUnreachableError)
    await asyncio.sleep(1)
    with pytest.raises(TimedOutError) as raised:
        await run_on_leader(replica, 0.12, AsyncMock(), forward, (PeerUnreachableError,))
    assert raised.type is error
    seconds_left = [call.args[0] for call in forward.call_args_list]
    assert seconds_left == pytest.approx([0.12, 0.07, 0.02] if leader else [])


@in_virtual_time
async def test_operation_runs_where_the_leader_is_and_propagates_other_errors() -> None:
    replica: Any = ScriptedReplica()
    run = partial(
        run_on_leader, replica, 1, AsyncMock(return_value=7), AsyncMock(side_effect=KeyError), ()
    )
    assert await run() == 7
    replica.elect(2)
    with pytest.raises(KeyError):
        await run()

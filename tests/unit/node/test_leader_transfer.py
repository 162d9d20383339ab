"""Tests that a leader transfer either completes or raises the reason for its failure."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from rusd.node.errors import BadTransfereeError, NotLeaderError, TransferTimedOutError
from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.leadership import policy
from rusd.pb.rpc_pb2 import Member
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import InProcessCluster, put_revision
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder
from tests.support.node.scripted import ScriptedReplica
from tests.support.node.virtual_time import in_virtual_time


async def test_transfer_returns_once_target_is_leader(cluster: InProcessCluster) -> None:
    caller = ResponseRecorder()
    cluster[1].put(caller, 1, b"before")
    await cluster[1].consensus.leader_transfer.transfer_to(3)
    assert cluster[1].replica.leader == 3
    assert cluster[3].replica.is_leader
    assert cluster[3].consensus.election_log.recent[-1].reason == "was asked to by a client"
    put_revision(await caller.wait_response(1))
    await cluster[3].consensus.leader_transfer.transfer_to(3)
    assert cluster[3].replica.is_leader


async def test_transfer_requires_leader_and_voting_target(cluster: InProcessCluster) -> None:
    with pytest.raises(NotLeaderError):
        await cluster[2].consensus.leader_transfer.transfer_to(3)
    with pytest.raises(BadTransfereeError):
        await cluster[1].consensus.leader_transfer.transfer_to(99)
    learner = cluster[1].applier.membership.members[3]
    learner.isLearner = True
    try:
        with pytest.raises(BadTransfereeError):
            await cluster[1].consensus.leader_transfer.transfer_to(3)
    finally:
        learner.isLearner = False
    assert cluster[1].replica.is_leader


async def test_leader_keeps_serving_after_transfer_times_out(cluster: InProcessCluster) -> None:
    leader = cluster[1]
    caller = ResponseRecorder()
    short_transfer = LeaderTransfer(leader.replica, leader.applier.membership, 0.1)
    cluster.drop_messages(MessageKind.TIMEOUT_NOW, 2)
    with pytest.raises(TransferTimedOutError):
        await short_transfer.transfer_to(2)
    for _ in range(12):
        leader.tick()
        await asyncio.sleep(0.005)
    leader.put(caller, 1, b"after")
    put_revision(await caller.wait_response(1))
    assert leader.replica.is_leader
    assert len(leader.replica.on_leader_change) == len(cluster[2].replica.on_leader_change)


async def test_stopping_leader_transfers_to_most_up_to_date_voter(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy, "_SHUTDOWN_TRANSFER_TIMEOUT_S", WAIT_TIMEOUT_S)
    caller = ResponseRecorder()
    cluster.drop_messages(MessageKind.APPEND, 3)
    cluster[1].put(caller, 1, b"k")
    put_revision(await caller.wait_response(1))
    await cluster[1].consensus.leadership.transfer_before_shutdown()
    assert cluster[2].replica.is_leader
    election = cluster[2].consensus.election_log.recent[-1]
    assert (election.previous, election.is_transfer, election.reason) == (1, True, "is stopping")
    await cluster[3].consensus.leadership.transfer_before_shutdown()
    assert cluster[2].replica.is_leader, "a follower does not transfer leadership"


async def test_best_effort_transfer_returns_without_reachable_voter(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy, "_SHUTDOWN_TRANSFER_TIMEOUT_S", 0.1)

    leader = cluster[1]
    cluster.isolate(1)
    async with asyncio.timeout(leader.consensus.leader_transfer._timeout / 2):
        await leader.consensus.leadership.transfer_before_shutdown()
    monkeypatch.setattr(leader.peers, "active_since", lambda _: None)
    async with asyncio.timeout(0):  # expires at the first suspension
        await leader.consensus.leadership.transfer_before_shutdown()


@in_virtual_time
async def test_transfer_fails_if_another_voter_wins_and_is_skipped_for_the_leader() -> None:
    replica: Any = ScriptedReplica()
    membership: Any = SimpleNamespace(members={1: Member(), 2: Member()})
    transfer = LeaderTransfer(replica, membership, 5)
    await transfer.transfer_to(1)
    replica.loop.call_later(1, replica.elect, 3)
    with pytest.raises(TransferTimedOutError):
        await transfer.transfer_to(2, "why")
    assert (replica.handovers, replica.on_leader_change) == ([(0, "transfer", 2, "why")], [])

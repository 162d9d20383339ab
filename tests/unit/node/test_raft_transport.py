"""Tests of the connection history: timeout causes, and waiting for clients to reconnect."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.node.proposer import ProposalLimits
from rusd.raft.message import ConfState, MessageKind
from tests.support.inprocess_cluster import inprocess_cluster, stop_member
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder, until
from tests.support.node.scripted_member import START, ScriptedMember


@pytest.mark.medium
async def test_timeout_error_names_same_cause_as_etcd(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.4)) as cluster:
        caller = ResponseRecorder()
        follower = cluster[2]
        cluster.drop_messages(MessageKind.PROPOSE, 1, 3)
        follower.put(caller, 1, b"connected")
        assert await caller.wait_response(1) == errors.TIMEOUT
        limits = follower.proposer.limits
        follower.proposer.limits = limits._replace(
            request_timeout_s=WAIT_TIMEOUT_S
        )  # outlasts the election
        follower.put(caller, 2, b"the next leader")
        await until(lambda: follower.proposer._pending.batches, "it is sent to the leader")
        await cluster.elect(3)
        follower.proposer.limits = limits
        assert await caller.wait_response(2) == errors.TIMEOUT_DUE_TO_LEADER_FAIL
        await cluster[3].peers.stop()
        await until(
            lambda: not follower.consensus.raft_transport.is_reachable(3), "the leader is lost"
        )
        follower.put(caller, 3, b"not connected")
        assert await caller.wait_response(3) == errors.TIMEOUT_DUE_TO_CONNECTION_LOST
        cluster[3].put(caller, 4, b"no quorum")
        assert await caller.wait_response(4) == errors.TIMEOUT_DUE_TO_CONNECTION_LOST
        await cluster.depose(3)
        cluster[3].put(caller, 5, b"no leader")
        assert await caller.wait_response(5) == errors.TIMEOUT


@pytest.mark.medium
async def test_member_waits_for_clients_to_reconnect_to_restarted_peers(tmp_path: Path) -> None:
    """The last member of a rolling restart keeps serving until clients have found the others."""
    async with inprocess_cluster(tmp_path) as cluster:
        connections = cluster[1].consensus.raft_transport
        now = asyncio.get_running_loop().time
        # The wait counts from the return of the first member, however long the second one takes.
        started_at = now()
        for member in (2, 3):
            assert not connections.client_reconnect_wait_s, "another member stayed connected"
            await cluster.restart(member, tmp_path / str(member))
            await until(partial(connections.is_reachable, member), "it is back")
        assert 0 < connections.client_reconnect_wait_s < WAIT_TIMEOUT_S or now() - started_at > 1
        await cluster[1].step_down()
        assert now() - started_at > 1, "clients wait for a second at least"
        assert not connections.client_reconnect_wait_s


@pytest.mark.medium
async def test_member_that_started_first_does_not_wait_for_clients(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        for member in (2, 3):
            await stop_member(cluster[member])
        first = await cluster.restart(1, tmp_path / "1")
        connections = first.consensus.raft_transport
        first.replica.campaign()
        await until(lambda: len(connections._lost_at) == 2, "its vote requests are lost")
        for member in (2, 3):
            await cluster.start(member, tmp_path / str(member))
            await until(partial(connections.is_reachable, member), "it has connected")
        assert not connections.client_reconnect_wait_s


async def test_member_is_unreachable_since_its_first_loss(tmp_path: Path) -> None:
    with ScriptedMember(tmp_path) as member:
        transport = member.transport
        transport.record_lost(2)  # only a message is lost
        member.timers.now += 8
        del member.connected_at[2]
        assert not transport.is_unreachable_for(2, 0)
        for _ in range(2):
            transport.record_lost(2)
            member.timers.now += 1
        assert [transport.is_unreachable_for(2, seconds) for seconds in (1.5, 2)] == [True, False]
        member.connected_at[2] = member.timers.now
        assert not transport.is_unreachable_for(2, 0)


@pytest.mark.parametrize("has_had_leader", [True, False])
async def test_clients_reconnect_to_the_first_returned_voter_after_their_backoff(
    tmp_path: Path, has_had_leader: bool
) -> None:
    with ScriptedMember(tmp_path) as member:
        transport = member.transport
        if has_had_leader:
            await member.follow()
        transport.record_connected(2)
        member.connected_at.clear()
        member.connected_at[1] = START
        for peer in (2, 3):
            transport.record_lost(peer)
        waits = [transport.client_reconnect_wait_s]
        for peer, delay_s in ((2, 10), (3, 1)):
            member.timers.now += delay_s
            member.connected_at[peer] = member.timers.now
            transport.record_connected(peer)
            waits.append(transport.client_reconnect_wait_s)
        member.timers.now += 8
        waits.append(transport.client_reconnect_wait_s)
        assert waits == pytest.approx([0, 8.4, 7.4, 0] if has_had_leader else [0] * 4)


@pytest.mark.parametrize(
    ("role", "connected_at", "expected"),
    [
        ("without leader", {}, True),
        ("follower", {2: 5}, True),
        ("follower", {2: 6, 3: 5, 4: 5}, False),
        ("follower", {3: 5, 4: 5}, False),
        ("leader", {3: 5, 4: 4}, True),
        ("leader", {2: 6, 3: 5}, False),
    ],
)
async def test_follower_needs_its_leader_connected_and_a_leader_its_quorum(
    tmp_path: Path, role: str, connected_at: dict[int, float], expected: bool
) -> None:
    with ScriptedMember(tmp_path, conf_state=ConfState(voters=(1, 2, 3, 4))) as member:
        if role == "follower":
            await member.follow(2)
        elif role == "leader":
            await member.win_election()
            member.receive(MessageKind.VOTE_REPLY, 3)
        member.connected_at.clear()
        member.connected_at.update(connected_at)
        assert member.transport.is_connected_since(5) == expected

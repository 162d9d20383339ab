"""Tests of the connection history: timeout causes, and waiting for clients to reconnect."""

import asyncio
from functools import partial
from pathlib import Path

from rusd.api import errors
from rusd.node.proposer import ProposalLimits
from rusd.raft.message import MessageKind
from tests.unit.running import SECONDS, Recorder, until
from tests.unit.trio import three


async def test_a_time_out_tells_what_etcd_tells(tmp_path: Path) -> None:
    async with three(tmp_path, ProposalLimits(request_timeout_s=0.4)) as trio:
        caller, asked = Recorder(), trio[2]
        trio.lose(MessageKind.PROPOSE, 1, 3)
        asked.put(caller, 1, b"connected")
        assert await caller.answer(1) == errors.TIMEOUT
        limits = asked.proposer.limits
        asked.proposer.limits = limits._replace(request_timeout_s=SECONDS)  # outlasts the election
        asked.put(caller, 2, b"the next leader")
        await until(lambda: asked.proposer._pending.batches, "it is sent to the leader")
        await trio.elect(3)
        asked.proposer.limits = limits
        assert await caller.answer(2) == errors.TIMEOUT_DUE_TO_LEADER_FAIL
        await trio[3].peers.stop()
        await until(lambda: not asked.raft_transport.is_reachable(3), "the leader is lost")
        asked.put(caller, 3, b"not connected")
        assert await caller.answer(3) == errors.TIMEOUT_DUE_TO_CONNECTION_LOST
        trio[3].put(caller, 4, b"no quorum")
        assert await caller.answer(4) == errors.TIMEOUT_DUE_TO_CONNECTION_LOST
        await trio.depose(3)
        trio[3].put(caller, 5, b"no leader")
        assert await caller.answer(5) == errors.TIMEOUT


async def test_a_member_knows_when_clients_may_be_connected_to_it_alone(tmp_path: Path) -> None:
    """The last member of a rolling restart keeps serving until clients have found the others."""
    async with three(tmp_path) as trio:
        connections, now = trio[1].raft_transport, asyncio.get_running_loop().time
        # The wait counts from the return of the first member, however long the second one takes.
        begun = now()
        for member in (2, 3):
            assert not connections.client_reconnect_wait_s, "another member stayed connected"
            await trio.restart(member, tmp_path / str(member))
            await until(partial(connections.is_reachable, member), "it is back")
        assert 0 < connections.client_reconnect_wait_s < SECONDS or now() - begun > 1
        await trio[1].step_down()
        assert now() - begun > 1, "clients wait for a second at least"
        assert not connections.client_reconnect_wait_s

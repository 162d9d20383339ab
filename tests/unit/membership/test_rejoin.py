"""A member that has lost its data rejoins automatically."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest

from rusd.membership import reconfiguration
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE, AlarmRequest
from rusd.peers.bootstrap_client import call_as_non_member
from rusd.peers.protocol import PeerMethod
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import TooManyLearnersError
from tests.support.inprocess_cluster import (
    InProcessCluster,
    inprocess_cluster,
    stop_member,
    wait_until_member_ready,
)
from tests.support.inprocess_member import ResponseRecorder, until

if TYPE_CHECKING:
    from tests.support.scripted_peers import ScriptedTestbed


async def forged_rejoin_code(cluster: InProcessCluster, id_: int, **fields: Any) -> int:
    """Sends a rejoin request for a member's URLs with a wrong token, and returns the
    response code.
    """
    request = pb.RejoinRequest(
        token=b"a guess", peer_urls=cluster.member_rows[id_].peerURLs, **fields
    )
    body = await call_as_non_member(
        cluster.member_rows[2].peerURLs, PeerMethod.REJOIN, request.SerializeToString(), 10
    )
    return pb.RejoinResponse.FromString(body).code


@pytest.mark.medium
async def test_member_with_an_empty_disk_rejoins_automatically(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        caller = ResponseRecorder()
        leader.put(caller, 1, b"k")
        await caller.wait_response()
        leader.start()
        await wait_until_member_ready(leader, cluster[3])

        assert await forged_rejoin_code(cluster, 3) == pb.MEMBER_CONNECTED
        assert await forged_rejoin_code(cluster, 2) == pb.MEMBER_CONNECTED, "it responds itself"
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=3, alarm=CORRUPT)
        await leader.propose(RequestKind.AUTOMATIC_ALARM, alarm)
        await stop_member(cluster.members.pop(3))
        await until(
            lambda: not cluster[2].consensus.raft_transport.is_reachable(3), "its exit is noticed"
        )
        assert await forged_rejoin_code(cluster, 3) == pb.TOKEN_MISMATCH
        assert await forged_rejoin_code(cluster, 3, incarnation=b"another") == pb.TRY_AGAIN
        assert 3 in leader.membership.members

        back = await cluster.rejoin_empty(3, tmp_path / "empty")
        await wait_until_member_ready(leader, back)
        await until(lambda: leader.jobs.remediation_log.counts["promoted"], "it is promoted")
        assert back.has_key(b"k")
        assert set(leader.raw_node.conf_state.voters) == {1, 2, back.id}
        assert leader.membership.removed == {3}
        assert not leader.membership.awaiting_replacement
        assert not leader.applier.alarms.active()


@pytest.mark.medium
async def test_alarms_of_a_removed_member_are_cleared(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        by_operator = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=3, alarm=CORRUPT)
        await leader.propose(RequestKind.ALARM, by_operator)
        leader.proposer.raise_alarm(NOSPACE, 3)
        leader.proposer.raise_alarm(NOSPACE, 2)
        leader.start()
        await stop_member(cluster.members.pop(3))
        await until(
            lambda: not leader.consensus.raft_transport.is_reachable(3), "its exit is noticed"
        )
        await leader.consensus.membership_changer.remove(3)
        alarms = leader.applier.alarms
        await until(
            lambda: alarms.active() == [(3, CORRUPT), (2, NOSPACE)],
            "only the operator's alarm and a current member's remain",
        )


@pytest.mark.medium
async def test_member_without_a_quorum_grants_no_slot(tmp_path: Path) -> None:
    """Its member list may be outdated: here it takes a member for one that was never started."""
    async with inprocess_cluster(tmp_path) as cluster:
        await stop_member(cluster.members.pop(3))
        await until(
            lambda: not cluster[2].consensus.raft_transport.is_reachable(3), "its exit is noticed"
        )
        assert await forged_rejoin_code(cluster, 3) == pb.GRANTED
        cluster.isolate(1)
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(cluster[2].consensus.read_index, "_timeout", 0.01)
            assert await forged_rejoin_code(cluster, 3) == pb.NO_QUORUM


@pytest.mark.medium
async def test_dead_learner_gives_its_slot_to_a_joining_member(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        changes = cluster[1].consensus.membership_changer
        changes._strict_reconfig_check = False
        dead = [
            (await changes.add_joining_learner([f"http://127.0.0.1:{port}"]))[0].ID
            for port in (1, 2)
        ]
        with pytest.raises(TooManyLearnersError):
            await changes.add_joining_learner(["http://127.0.0.1:3"])
        with patch.object(reconfiguration, "_DEAD_LEARNER_TIMEOUT_S", 0.0):
            joined_, _ = await changes.add_joining_learner(["http://127.0.0.1:3"])
        learners = {each.ID for each in cluster[1].membership.learners}
        assert joined_.ID in learners
        assert len(learners & set(dead)) == 1


@pytest.mark.medium
def test_rejoin_needs_a_members_urls_and_the_token_from_there(bed: ScriptedTestbed) -> None:
    def rejoin(name: str, token: bytes = b"") -> pb.RejoinResponse:
        request = pb.RejoinRequest(token=token, peer_urls=[bed.peer_url(name)]).SerializeToString()
        return pb.RejoinResponse.FromString(
            bed.call(bed.peer_url(leader), PeerMethod.REJOIN, request)
        )

    leader, follower, lost = (each.name for each in bed.start_cluster(3))
    lost_id = bed.members[lost].opened.consensus.replica.id
    bed.crash(lost)
    bed.sleep(1)
    assert rejoin("m9").code == pb.NO_SUCH_MEMBER
    assert rejoin(lost).detail.endswith("no member is reachable")
    bed.network.responses[bed.peer_url(lost), PeerMethod.TOKEN] = (
        pb.ProcessState()
    )  # an empty token
    assert rejoin(lost, b"a guess").code == pb.TOKEN_MISMATCH
    assert rejoin(lost) == rejoin(lost), "a repeated request gets the same slot"
    assert len(bed.logged(f"with its peer URLs member-id={lost_id:x}")) == 1
    bed.crash(follower)
    bed.sleep(3)
    assert [rejoin(name).is_unstarted for name in (lost, follower, "m9")] == [True, False, False]

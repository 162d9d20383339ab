"""The leader replaces a corrupt member only if that is safe."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.environment import Environment
from rusd.node.limits import ReplicationLimits
from rusd.pb import membership_pb2 as pb
from rusd.peers.protocol import PeerMethod
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, stop_member
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until

if TYPE_CHECKING:
    from tests.sim.members import SimulatedMember
    from tests.support.scripted_peers import ScriptedTestbed

_NO_WAITING_PERIOD = Environment(replication_limits=ReplicationLimits(health_interval_s=0.0))


async def request_replacement(cluster: InProcessCluster, id_: int) -> str:
    """Returns why the leader does not replace a member; empty if it has."""
    body = await cluster[id_].peers.call(1, PeerMethod.REPLACE, b"", WAIT_TIMEOUT_S)
    return pb.RejoinResponse.FromString(body).detail


async def verify_leader(cluster: InProcessCluster) -> None:
    cluster[1].jobs.scrubber.request_urgent_pass()
    await until(
        lambda: cluster[1].jobs.scrubber.has_verified(0, WAIT_TIMEOUT_S),
        "the leader's data is verified",
    )


@pytest.mark.medium
async def test_corrupt_member_is_replaced_beside_a_healthy_quorum(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        await cluster.wait_until_synced()
        await cluster[1].jobs._repair._serve_replace(3, None)  # a removed member gets no response
        assert 3 in cluster[1].membership.removed


@pytest.mark.medium
async def test_corrupt_leader_replaces_no_member(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        cluster[1].storage.corruption_reporter.report(CorruptBackendError("Corruption"))
        assert "not verified" in await request_replacement(cluster, 3)
        assert 3 in cluster[1].membership.members


@pytest.mark.medium
async def test_corrupt_member_stays_while_the_quorum_needs_it(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        await stop_member(cluster.members.pop(2))
        await until(
            lambda: not cluster[1].consensus.raft_transport.is_reachable(2), "its exit is noticed"
        )
        assert "no quorum" in await request_replacement(cluster, 3)
        assert 3 in cluster[1].membership.members


@pytest.mark.medium
async def test_corrupt_members_are_replaced_one_at_a_time(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        await cluster[1].consensus.membership_changer.replace(cluster[1].membership.members[3])
        assert "another member is being replaced" in await request_replacement(cluster, 2)
        assert 2 in cluster[1].membership.members


def corrupt(process: SimulatedMember) -> None:
    report = process.opened.storage.corruption_reporter.report
    process.machine.post(report, CorruptBackendError("Corruption"))


@pytest.mark.medium
def test_corrupt_member_is_replaced_once_a_day_and_logs_each_obstacle(bed: ScriptedTestbed) -> None:
    leader, follower, _ = bed.start_cluster(3)
    counts = leader.opened.jobs.remediation_log.counts
    corrupt(follower)
    bed.sleep(5)
    assert not counts
    bed.wait_for(lambda: counts == {"replaced": 1, "promoted": 1}, "it is replaced")
    assert bed.logged("as a learner reason=") == ["Corruption"]
    corrupt(follower)
    bed.sleep(3)
    assert [re.split(";| lasted=", each)[0] for each in bed.logged("not replaced yet: ")] == [
        "the leader's own data is not verified",
        "waiting for the quorum to be stable",
        "data was quarantined here before",
    ]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("size", "auto", "reason"),
    [(1, True, "it is the leader"), (2, True, "is unreachable"), (2, False, "--auto-rejoin")],
)
def test_corrupt_member_logs_why_it_stays(
    bed: ScriptedTestbed, size: int, auto: bool, reason: str
) -> None:
    bed.start_alone(size, f"--auto-rejoin={auto}")
    corrupt(bed.members["m1"])
    assert reason in bed.wait_for(lambda: bed.logged("not replaced yet"), "a warning")[0]


@pytest.mark.medium
@pytest.mark.parametrize("auto", [True, False])
def test_replacement_needs_the_leader_and_consecutive_requests(
    bed: ScriptedTestbed, auto: bool
) -> None:
    def request(sender: SimulatedMember, receiver: SimulatedMember) -> str:
        id_ = receiver.opened.consensus.replica.id
        call = sender.opened.consensus.peers.call(id_, PeerMethod.REPLACE, b"", 5)
        response = pb.RejoinResponse.FromString(bed.complete(call, sender))
        assert response.code == pb.TRY_AGAIN
        return response.detail

    leader, follower = bed.start_cluster(2, f"--auto-rejoin={auto}")
    assert ("has changed" if auto else "--auto-rejoin=false") in request(leader, follower)
    for reason in ("not verified", "to be stable", "to be stable") if auto else ():
        assert reason in request(follower, leader)
        bed.sleep(6)

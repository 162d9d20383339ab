"""The leader replaces a corrupt member only if that is safe."""

from pathlib import Path

from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.environment import Environment
from rusd.node.limits import ReplicationLimits
from rusd.pb import membership_pb2 as pb
from rusd.peers.protocol import PeerMethod
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, stop_member
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until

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


async def test_corrupt_member_is_replaced_beside_a_healthy_quorum(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        await cluster.wait_until_synced()
        await cluster[1].jobs._repair._serve_replace(3, b"")  # a removed member gets no response
        assert 3 in cluster[1].membership.removed


async def test_corrupt_leader_replaces_no_member(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        cluster[1].storage.corruption_reporter.report(CorruptBackendError("Corruption"))
        assert "not verified" in await request_replacement(cluster, 3)
        assert 3 in cluster[1].membership.members


async def test_corrupt_member_stays_while_the_quorum_needs_it(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        await stop_member(cluster.members.pop(2))
        await until(
            lambda: not cluster[1].consensus.raft_transport.is_reachable(2), "its exit is noticed"
        )
        assert "no quorum" in await request_replacement(cluster, 3)
        assert 3 in cluster[1].membership.members


async def test_corrupt_members_are_replaced_one_at_a_time(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_NO_WAITING_PERIOD) as cluster:
        await verify_leader(cluster)
        await cluster[1].consensus.membership_changer.replace(cluster[1].membership.members[3])
        assert "another member is being replaced" in await request_replacement(cluster, 2)
        assert 2 in cluster[1].membership.members

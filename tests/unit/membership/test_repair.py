"""The leader replaces a corrupt member only if that is safe."""

from pathlib import Path

from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.environment import Environment
from rusd.node.limits import ReplicationLimits
from rusd.pb import membership_pb2 as pb
from rusd.peers.protocol import PeerMethod
from tests.support.inprocess_cluster import Trio, running_trio, stop_member
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until

_NO_WAITING_PERIOD = Environment(replication_limits=ReplicationLimits(health_interval_s=0.0))


async def request_replacement(trio: Trio, id_: int) -> str:
    """Returns why the leader does not replace a member; empty if it has."""
    body = await trio[id_].peers.call(1, PeerMethod.REPLACE, b"", WAIT_TIMEOUT_S)
    return pb.RejoinResponse.FromString(body).detail


async def verify_leader(trio: Trio) -> None:
    trio[1].jobs.scrubber.request_urgent_pass()
    await until(
        lambda: trio[1].jobs.scrubber.has_verified(0, WAIT_TIMEOUT_S),
        "the leader's data is verified",
    )


async def test_corrupt_leader_replaces_no_member(tmp_path: Path) -> None:
    async with running_trio(tmp_path, environment=_NO_WAITING_PERIOD) as trio:
        await verify_leader(trio)
        trio[1].storage.corruption_reporter.report(CorruptBackendError("Corruption"))
        assert "not verified" in await request_replacement(trio, 3)
        assert 3 in trio[1].membership.members


async def test_corrupt_member_stays_while_the_quorum_needs_it(tmp_path: Path) -> None:
    async with running_trio(tmp_path, environment=_NO_WAITING_PERIOD) as trio:
        await verify_leader(trio)
        await stop_member(trio.members.pop(2))
        await until(
            lambda: not trio[1].consensus.raft_transport.is_reachable(2), "its exit is noticed"
        )
        assert "no quorum" in await request_replacement(trio, 3)
        assert 3 in trio[1].membership.members


async def test_corrupt_members_are_replaced_one_at_a_time(tmp_path: Path) -> None:
    async with running_trio(tmp_path, environment=_NO_WAITING_PERIOD) as trio:
        await verify_leader(trio)
        await trio[1].consensus.membership_changer.replace(trio[1].membership.members[3])
        assert "another member is being replaced" in await request_replacement(trio, 2)
        assert 2 in trio[1].membership.members

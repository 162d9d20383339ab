"""Read replicas in simulated disasters. The scenario "read-replicas" covers ordinary faults."""

from collections.abc import Iterator
from typing import Any

import pytest

from rusd.pb.rpc_pb2 import MemberRemoveRequest, RangeRequest, RangeResponse
from tests.sim.testbed import ClusterTestbed, DiskImage, join_flag

_TIMEOUT_S = 60.0


@pytest.fixture
def testbed() -> Iterator[ClusterTestbed]:
    """The voter m1 and the read replicas m2 and m3, which have an acknowledged write."""
    testbed = ClusterTestbed(0)
    with testbed.running():
        testbed.add_cluster(1, is_grown=True)
        for name in ("m2", "m3"):
            testbed.add_machine(name, join_flag("m1"), "--read-replica")
        for name in testbed.members:
            testbed.start(name)
        wait_for_roles(testbed, voters=1, read_replicas=2)
        assert testbed.accepts_write("m2")
        testbed.world.run(testbed.world.now + 1)
        yield testbed


def wait_for_roles(testbed: ClusterTestbed, voters: int, read_replicas: int) -> None:
    """Waits until all three machines serve, and agree on the number of members in each role."""

    def agree() -> bool:
        return all(
            each.is_serving
            and each.member is not None
            and each.member.consensus.replica.leader
            and len(each.member.storage.membership.members) == len(testbed.members)
            and len(each.member.storage.membership.voters) == voters
            and len(each.member.storage.membership.read_replicas) == read_replicas
            for each in testbed.members.values()
        )

    assert testbed.world.run_until(agree, _TIMEOUT_S), testbed.describe()


def restart_without_flag(testbed: ClusterTestbed, name: str) -> None:
    testbed.crash(name)
    member = testbed.members[name]
    member.flags = [flag for flag in member.flags if flag != "--read-replica"]
    testbed.start(name)


def test_read_replica_recovers_a_lost_cluster_only_without_its_flag(
    testbed: ClusterTestbed,
) -> None:
    testbed.load_disk("m1", DiskImage({}))
    testbed.start("m1")
    testbed.world.run(testbed.world.now + 10)
    assert "restart it without --read-replica" in testbed.resolve("m2")

    for name in ("m2", "m3"):
        restart_without_flag(testbed, name)
    testbed.world.run(testbed.world.now + 10)
    assert not testbed.resolve("m2")
    # Both return in their former roles.
    wait_for_roles(testbed, voters=2, read_replicas=1)
    assert testbed.accepts_write("m3")
    member = testbed.members["m3"].member
    assert member is not None
    assert all(member.storage.keyspace.get(key) for key in testbed.acknowledged_keys)


def test_removed_read_replica_exits_while_another_is_down(testbed: ClusterTestbed) -> None:
    leader = testbed.members["m1"]
    removed = testbed.members["m2"]
    assert removed.member is not None
    request = MemberRemoveRequest(ID=removed.member.consensus.replica.id).SerializeToString()
    for name in ("m2", "m3"):
        testbed.crash(name)
    leader.call("/etcdserverpb.Cluster/MemberRemove", request, lambda _: None)
    assert testbed.accepts_write("m1")
    testbed.start("m2")
    assert testbed.world.run_until(lambda: removed.was_removed, _TIMEOUT_S), testbed.describe()


def test_sole_voter_reads_what_a_read_replica_acknowledged_first(testbed: ClusterTestbed) -> None:
    leader = testbed.members["m1"]
    replica = leader.opened.consensus.replica
    replica._next_slice_scheduled = True  # as between two slices of a long backlog
    key = testbed.write("m2")
    testbed.wait_for(lambda: key in testbed.acknowledged_keys, "the replica acknowledges a write")
    assert leader.opened.storage.keyspace.get(key) is None
    responses: list[Any] = []
    leader.call(
        "/etcdserverpb.KV/Range", RangeRequest(key=key).SerializeToString(), responses.append
    )
    replica.loop.call_later(0.1, replica._apply_next_slice)
    testbed.wait_for(lambda: responses, "the leader responds")
    assert RangeResponse.FromString(responses[0]).count == 1

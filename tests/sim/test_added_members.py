"""A new voter may complete the quorum. One that has run before and lost its disk may not."""

from collections.abc import Iterator

import pytest

from rusd.pb.rpc_pb2 import MemberAddRequest
from tests.sim.testbed import ClusterTestbed, DiskImage, initial_cluster, peer_url

_ALL = initial_cluster(("m1", "m2", "m3"))
_EXISTING = "--initial-cluster-state=existing"


@pytest.fixture
def testbed() -> Iterator[ClusterTestbed]:
    testbed = ClusterTestbed(0)
    with testbed.running():
        yield testbed


def start_all(testbed: ClusterTestbed) -> None:
    for name in testbed.members:
        testbed.start(name)
    assert testbed.world.run_until(testbed.is_healthy, 30), testbed.describe()


def add_third_voter(testbed: ClusterTestbed) -> None:
    testbed.add_cluster(2, False, "--strict-reconfig-check=false")
    start_all(testbed)
    request = MemberAddRequest(peerURLs=[peer_url("m3")]).SerializeToString()
    testbed.members["m1"].call("/etcdserverpb.Cluster/MemberAdd", request, lambda _: None)
    testbed.run_with_writes(4)
    testbed.add_machine("m3", _ALL, _EXISTING)


def test_added_voter_completes_the_quorum(testbed: ClusterTestbed) -> None:
    add_third_voter(testbed)
    testbed.crash("m2")
    testbed.start("m3")
    assert testbed.world.run_until(lambda: testbed.members["m3"].is_serving, 30)
    assert testbed.accepts_write("m3")
    start_all(testbed)


@pytest.mark.parametrize("has_sign", [True, False])
def test_added_voter_that_lost_its_disk_never_discards_the_only_copy(
    testbed: ClusterTestbed, has_sign: bool
) -> None:
    """Only m2 has a write. At most an unapplied entry tells m1 that m3 has run."""
    add_third_voter(testbed)
    if has_sign:
        start_all(testbed)
    testbed.crash("m1")
    testbed.start("m3")
    assert testbed.world.run_until(lambda: testbed.members["m3"].is_serving, 30)
    assert testbed.accepts_write("m2", 10)
    written = set(testbed.acknowledged_keys)
    assert testbed.accepts_write("m2")  # makes the commit index of the previous write durable
    testbed.crash("m2")
    testbed.load_disk("m3", DiskImage({}))
    testbed.start("m1")
    testbed.world.run(testbed.world.now + 1)
    lagging = testbed.members["m1"].member
    assert lagging is not None
    assert not all(each.clientURLs for each in lagging.storage.membership.voters)
    testbed.start("m3")
    testbed.run_with_writes(8)
    assert testbed.members["m3"].is_serving is not has_sign
    testbed.start("m2")
    assert testbed.run_with_writes(10, testbed.is_healthy) is has_sign
    testbed.checker.check_settled(list(testbed.members.values()))
    assert written <= set(testbed.checker.copies["m2"].applied)


@pytest.mark.parametrize("new", [("m1",), ("m1", "m2")])
def test_initial_members_with_state_existing_form_a_cluster(
    testbed: ClusterTestbed, new: tuple[str, ...]
) -> None:
    for name in ("m1", "m2", "m3"):
        testbed.add_machine(name, _ALL, *(() if name in new else (_EXISTING,)))
    for name in new:
        testbed.start(name)
    testbed.world.run(testbed.world.now + 12)
    start_all(testbed)

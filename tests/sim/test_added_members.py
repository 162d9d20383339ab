"""A voter without data votes only once the other voters have confirmed that it is new."""

from collections.abc import Iterator

import pytest

from rusd.pb.rpc_pb2 import MemberAddRequest
from rusd.raft.message import Message, MessageKind
from tests.sim.network import SimulatedPeerTransport
from tests.sim.testbed import ClusterTestbed, DiskImage, initial_cluster, join_flag, peer_url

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


def add_third_voter(testbed: ClusterTestbed, flags: tuple[str, ...] = (_ALL, _EXISTING)) -> None:
    testbed.add_cluster(2, False, "--strict-reconfig-check=false")
    start_all(testbed)
    request = MemberAddRequest(peerURLs=[peer_url("m3")]).SerializeToString()
    testbed.members["m1"].call("/etcdserverpb.Cluster/MemberAdd", request, lambda _: None)
    testbed.run_with_writes(4)
    testbed.add_machine("m3", *flags)


def test_added_voter_waits_for_the_voter_that_is_down(testbed: ClusterTestbed) -> None:
    add_third_voter(testbed)
    testbed.crash("m2")
    testbed.start("m3")
    testbed.run_with_writes(15)
    assert not testbed.members["m3"].is_serving
    assert "`rusd --force-new-cluster`" in str(testbed.members["m3"].startup_wait)
    (finding,) = testbed.members["m1"].opened.jobs.history_monitor.findings()
    assert "`rusd --force-new-cluster`" in finding.remedy
    start_all(testbed)


def test_operator_continues_without_the_voter_that_is_down(testbed: ClusterTestbed) -> None:
    add_third_voter(testbed)
    for name in ("m1", "m2"):
        testbed.crash(name)
    testbed.members["m1"].flags.append("--force-new-cluster")
    testbed.start("m1")
    testbed.add_machine("m4", join_flag("m1"))
    testbed.start("m4")
    assert testbed.world.run_until(lambda: testbed.members["m4"].is_serving, 30)
    assert testbed.accepts_write("m1")


@pytest.mark.parametrize("has_sign", [True, False])
@pytest.mark.parametrize("flags", [(_ALL, _EXISTING), (join_flag("m1", "m2"),)])
def test_added_voter_that_lost_its_disk_loses_no_acknowledged_write(
    testbed: ClusterTestbed, has_sign: bool, flags: tuple[str, ...]
) -> None:
    """Only m2 has a write. At most an unapplied entry tells m1 that m3 has run."""
    add_third_voter(testbed, flags)
    if has_sign:
        # The entry with m3's key would make m1 store that the one before it is committed.
        for name in "m1", "m2":
            testbed.members[name].opened.consensus._key_recorder.stop()
        start_all(testbed)
    else:
        testbed.start("m3")
        assert testbed.world.run_until(lambda: testbed.members["m3"].member is not None, 30)
    testbed.crash("m1")
    assert testbed.world.run_until(lambda: testbed.members["m3"].is_serving, 30)
    assert testbed.accepts_write("m2", 10)
    written = set(testbed.acknowledged_keys)
    testbed.crash("m2")
    testbed.load_disk("m3", DiskImage({}))
    testbed.start("m1")
    testbed.world.run(testbed.world.now + 1)
    assert not all(
        each.clientURLs for each in testbed.members["m1"].opened.storage.membership.voters
    )
    testbed.start("m3")
    testbed.run_with_writes(8)
    assert set(testbed.acknowledged_keys) == written
    testbed.start("m2")
    assert testbed.run_with_writes(20, testbed.is_healthy), testbed.describe()
    testbed.checker.check_settled(list(testbed.members.values()))
    assert all(written <= set(copy.applied) for copy in testbed.checker.copies.values())


@pytest.mark.parametrize("has_leader", [True, False])
def test_voter_that_acknowledged_writes_before_it_was_listed_as_started_loses_none(
    testbed: ClusterTestbed, has_leader: bool
) -> None:
    """m3's proposals are lost, so no member can tell that it has run. Only m2 has a write, and m2
    cannot replicate it to m1 when m3 returns without its disk.
    """
    add_third_voter(testbed)
    send = testbed.network.send
    m1 = testbed.members["m1"].opened.consensus.replica.id
    is_faulty = True
    is_wiped = False

    def lossy_send(sender: SimulatedPeerTransport, message: Message) -> None:
        # After the loss of the disk, m2's entries are lost, and its heartbeats reach only m1.
        lost = {MessageKind.PROPOSE}
        if is_wiped:
            lost |= {MessageKind.APPEND, *(() if message.to == m1 else (MessageKind.HEARTBEAT,))}
        if not is_faulty or message.kind not in lost:
            send(sender, message)

    testbed.network.send = lossy_send
    testbed.start("m3")
    testbed.wait_for(lambda: testbed.members["m3"].member, "m3 joins")
    testbed.crash("m1")
    testbed.sleep(10)
    assert testbed.accepts_write("m2", 10)
    written = set(testbed.acknowledged_keys)
    testbed.load_disk("m3", DiskImage({}))
    is_wiped = True
    if not has_leader:
        testbed.network.partitions.add(frozenset(("m1", "m2")))
    testbed.start("m1")
    testbed.sleep(6)
    testbed.start("m3")
    testbed.world.run_until(lambda: testbed.members["m3"].member is not None, 10)
    testbed.crash("m2")
    is_faulty = False
    testbed.run_with_writes(10)
    assert set(testbed.acknowledged_keys) == written
    testbed.network.partitions.clear()
    testbed.start("m2")
    assert testbed.run_with_writes(30, testbed.is_healthy), testbed.describe()
    assert all(written <= set(copy.applied) for copy in testbed.checker.copies.values())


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

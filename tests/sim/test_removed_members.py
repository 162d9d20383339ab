"""A member that was removed while it was down exits only when two peers report that."""

from rusd.pb.rpc_pb2 import MemberRemoveRequest
from tests.sim.testbed import ClusterTestbed


def test_one_peers_report_of_a_removal_does_not_stop_a_member() -> None:
    testbed = ClusterTestbed(0)
    with testbed.running():
        testbed.add_cluster(3, False, "--strict-reconfig-check=false")
        for name in testbed.members:
            testbed.start(name)
        assert testbed.world.run_until(testbed.is_healthy, 30), testbed.describe()
        removed = testbed.members["m3"]
        request = MemberRemoveRequest(ID=removed.opened.consensus.replica.id).SerializeToString()
        testbed.crash("m3")
        testbed.run_with_writes(4)
        testbed.members["m1"].call("/etcdserverpb.Cluster/MemberRemove", request, lambda _: None)
        testbed.run_with_writes(4)

        testbed.crash("m2")
        testbed.start("m3")
        assert not testbed.world.run_until(lambda: not removed.is_running, 15)
        testbed.start("m2")
        assert testbed.world.run_until(lambda: not removed.is_running, 30)

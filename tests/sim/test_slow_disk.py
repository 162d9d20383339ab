"""One slow disk out of three causes no errors, no lost leases and almost no extra latency."""

import pytest

from tests.sim.cluster import SimulatedCluster
from tests.sim.members import SimulatedMember

_BASELINE_P99_S = 0.006
"""The p99 latency without disk stalls."""


class SlowDiskCluster(SimulatedCluster):
    """A cluster in which one member's disk stalls repeatedly, for up to ten seconds."""

    def _stall_disk(self, _member: SimulatedMember, seconds: float) -> None:
        members = list(self.members.values())
        slow_member = members[self.seed % len(members)]
        super()._stall_disk(slow_member, min(seconds, 10.0))


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_one_stalled_disk_does_not_affect_clients(seed: int) -> None:
    cluster = SlowDiskCluster(
        seed,
        faults=("stall disk",),
        members=3,
        seconds=24.0,
        writers=6,
        client_pause_s=0.05,
        lease_clients=6,
        watchers=2,
        fault_interval_s=2.0,
        latency_s=0.0005,
        long_delay_rate=0.0,
        loss_rate=0.0,
        duplicate_rate=0.0,
        fsync_s=0.001,
        loop_interval_s=0.0,
        clock_drift=0.0,
        starts_on_previous_version=False,
        has_small_limits=False,
        snapshot_count=10_000,
        quota_bytes=0,
        auth_clients=0,
        read_replicas=0,
        has_standby=False,
        read_s=0.0,
        has_lasting_slowness=False,
    )
    counts = cluster.run().counts
    latencies = sorted(cluster.latencies_s)
    p99 = latencies[-len(latencies) // 100]
    print(f"{len(latencies)} calls, p99 {p99:.4f} s, longest {latencies[-1]:.3f} s")
    assert counts["stall disk"] > 3
    assert not counts["errors"]
    assert p99 < 2 * _BASELINE_P99_S
    assert latencies[-1] < 0.2

"""One slow disk of three costs nobody anything: no error, no lease, and hardly any time."""

import pytest

from rusd import is_compiled
from tests.sim.cluster import Cluster
from tests.sim.members import SimulatedMember

pytestmark = pytest.mark.skipif(is_compiled(), reason="its runs are the same in both forms")

_QUIET = 0.006
"""Seconds that one call of a hundred takes at least while no disk stands still."""


class OneSlowDisk(Cluster):
    """The disk of one member stands still again and again, for up to ten seconds."""

    def _disk_stands_still(self, _member: SimulatedMember, seconds: float) -> None:
        members = list(self.members.values())
        slow = members[self.seed % len(members)]
        super()._disk_stands_still(slow, min(seconds, 10.0))


@pytest.mark.parametrize("seed", range(3))
def test_a_disk_that_stands_still_is_not_noticed(seed: int) -> None:
    cluster = OneSlowDisk(
        seed,
        faults=("disk stands still",),
        members=3,
        seconds=16.0,
        writers=6,
        pause=0.05,
        holders=6,
        watchers=2,
        gap=2.0,
        delay=0.0005,
        late=0.0,
        lost=0.0,
        repeated=0.0,
        sync=0.001,
        turn=0.0,
        drift=0.0,
        is_old=False,
        is_small=False,
        snapshot_count=10_000,
        quota=0,
        guests=0,
    )
    counts = cluster.run().counts
    waits = sorted(cluster.waits)
    slow = waits[-len(waits) // 100]
    print(f"{len(waits)} calls, p99 {slow:.4f} s, longest {waits[-1]:.3f} s")
    assert counts["disk stands still"] > 3
    assert not counts["errors"]
    assert slow < 2 * _QUIET
    assert waits[-1] < 0.2

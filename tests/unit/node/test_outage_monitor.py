"""What whole members log during an outage, and how little, on virtual time."""

from itertools import combinations
from typing import TYPE_CHECKING

import pytest

from rusd.node.outage_monitor import explain_delay
from rusd.pb.rpc_pb2 import LeaseGrantRequest, RangeRequest
from tests.unit.maintenance.testbed import simulated_cluster

if TYPE_CHECKING:
    from tests.support.job_testbed import JobTestbed

pytestmark = pytest.mark.medium


def settled_line_count(bed: "JobTestbed") -> int:
    """Waits for the summaries of the first election, and returns the number of lines so far."""
    bed.sleep(11)
    return len(bed.logged(""))


@pytest.mark.soak
def test_healthy_cluster_under_load_logs_nothing() -> None:
    with simulated_cluster(3) as bed:
        start = settled_line_count(bed)
        bed.put(500)
        bed.sleep(30)
        assert bed.logged("")[start:] == []


@pytest.mark.soak
@pytest.mark.parametrize("flags", [(), ("--pre-vote=false",)])
def test_ten_minutes_without_a_quorum_add_few_lines(flags: tuple[str, ...]) -> None:
    with simulated_cluster(3, *flags) as bed:
        start = settled_line_count(bed)
        for follower in bed.followers:
            bed.crash(follower.name)
        for _ in range(120):
            bed.send(RangeRequest(key=b"a", range_end=b"z", count_only=True))
            bed.sleep(4.98)
        assert len(bed.logged("")[start:]) <= 70
        assert bed.logged("request stats")
        assert len(bed.logged("lost its quorum, with no response from")) == 1
        assert len(bed.logged("1 of 3 voters are reachable")) == 7


@pytest.mark.soak
def test_flapping_link_is_summarized() -> None:
    with simulated_cluster(3) as bed:
        start = settled_line_count(bed)
        link = frozenset((bed.leader.name, bed.followers[0].name))
        for _ in range(30):
            bed.network.partitions.add(link)
            bed.sleep(3)
            bed.network.partitions.clear()
            bed.sleep(2)
        assert bed.logged(f"receiving nothing from {bed.leader.name}")
        assert len(bed.logged("")[start:]) <= 80


def test_paused_member_blames_itself_and_not_its_peers() -> None:
    with simulated_cluster(3) as bed:
        settled_line_count(bed)
        paused, other = bed.followers
        paused.machine.paused_until = bed.world.now + 4
        bed.sleep(8)
        (line,) = bed.logged("event loop was")
        assert "was_leader=False" in line
        assert len(bed.logged(f"receiving nothing from {paused.name}")) == 2
        assert len(bed.logged(f"{paused.name} responds normally again")) == 2
        assert not bed.logged(f"receiving nothing from {bed.leader.name}")
        assert not bed.logged(f"receiving nothing from {other.name}")


@pytest.mark.parametrize(("one_way_s", "is_slow"), [(0.1, False), (0.2, True)])
def test_link_is_slow_from_a_quarter_of_the_election_timeout(
    one_way_s: float, is_slow: bool
) -> None:
    with simulated_cluster(3) as bed:
        name = bed.followers[0].name
        bed.network.slow_links_s[name] = one_way_s
        bed.sleep(10)
        assert bool(bed.logged(f"round trips to {name} are slow")) == is_slow


def test_full_partition_is_not_taken_for_a_one_way_partition() -> None:
    with simulated_cluster(3) as bed:
        bed.network.partitions |= set(map(frozenset, combinations(bed.members, 2)))
        bed.sleep(8)
        assert len(bed.logged("receiving nothing from")) == 6
        bed.network.partitions.clear()
        bed.sleep(8)
        assert len(bed.logged("responds normally again")) == 6
        assert not bed.logged("does not respond to probes")


def test_leases_that_expire_together_give_one_summary() -> None:
    with simulated_cluster(1) as bed:
        for lease in range(1, 101):
            bed.send(LeaseGrantRequest(ID=lease, TTL=5))
        bed.sleep(20)
        *first, summary = bed.logged("expired, because no renewal arrived")
        assert len(first) == 6
        assert summary.startswith("94 more like this")


@pytest.mark.parametrize(
    ("cpu_s", "queued_s", "expected"),
    [
        (0.9, 0.1, "busy"),
        (0.9, None, "busy"),
        (0.1, 0.9, "waited for a CPU (an overloaded"),
        (0.1, 0.1, "neither ran nor waited"),
        (0.1, None, "or a lack of CPU"),
    ],
)
def test_delay_is_explained_only_as_far_as_it_was_measured(
    cpu_s: float, queued_s: float | None, expected: str
) -> None:
    assert expected in explain_delay(1.0, cpu_s, queued_s)

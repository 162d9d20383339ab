"""Counts the round trips and messages of linearizable reads and of commits, in simulated time."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from rusd.raft.message import MessageKind
from tests.sim.members import MemberSettings, SimulatedMember
from tests.sim.runner import ignore_killed_coroutines
from tests.sim.testbed import ClusterTestbed, join_flag

_READ_REPLICA = "m9"


class ReadTestbed(ClusterTestbed):
    """A cluster with a read replica and no faults."""

    def member_settings(self) -> MemberSettings:
        return MemberSettings()

    def leader_and_follower(self) -> list[SimulatedMember]:
        members = self.members.values()
        return sorted(members, key=lambda each: not each.opened.consensus.replica.is_leader)[:2]

    def read(self, member: SimulatedMember, count: int, interval_s: float) -> list[float]:
        """Starts reads at a fixed rate. Returns the latencies of the successful ones in seconds."""
        world = self.world
        latencies_s = list[float]()
        batcher = member.opened.consensus.read_index

        def done(started_at: float, error: Exception | None) -> None:
            if error is None:
                latencies_s.append(world.now - started_at)

        for _ in range(count):
            member.machine.post(batcher.wait, partial(done, world.now))
            self.sleep(interval_s)
        self.wait_for(lambda: not batcher.pending_count, "all reads return")
        return latencies_s


@contextmanager
def running_cluster(voters: int, round_trip_s: float) -> Iterator[ReadTestbed]:
    testbed = ReadTestbed(0)
    with ignore_killed_coroutines(), testbed.running():
        testbed.add_cluster(voters, False, "--snapshot-count=10000")
        testbed.add_machine(_READ_REPLICA, join_flag("m1"), "--read-replica")
        for name in testbed.members:
            testbed.start(name)
        testbed.wait_for(lambda: all(x.is_serving for x in testbed.members.values()), "all serve")
        testbed.network.fixed_latency_s = round_trip_s / 2
        testbed.sleep(1.0)
        yield testbed


@pytest.mark.soak_except("3-0.1-round_trips1")
@pytest.mark.parametrize(
    ("voters", "round_trip_s", "round_trips"),
    [(3, 0.03, (1, 1, 2)), (3, 0.1, (1, 1, 2)), (5, 0.03, (1, 2, 2))],
)
def test_reads_beside_writes_take_the_minimum_of_round_trips(
    voters: int, round_trip_s: float, round_trips: tuple[int, ...]
) -> None:
    with running_cluster(voters, round_trip_s) as testbed:
        members = [*testbed.leader_and_follower(), testbed.members[_READ_REPLICA]]
        for member, minimum in zip(members, round_trips, strict=True):
            for number in range(20):
                testbed.world.call_later(number * 0.017, testbed.write, members[0].name)
            latencies_s = sorted(testbed.read(member, 250, 0.002))
            median, worst = (latencies_s[each] / round_trip_s for each in (125, 249))
            print(f"{member.name}: median {median:.2f}, worst {worst:.2f} round trips")
            assert 0.99 * minimum < median < 1.05 * minimum
            assert worst < 1.1 * minimum


def test_follower_applies_an_entry_half_a_round_trip_after_the_leader() -> None:
    """Its watchers wait for that, although it has proposed nothing."""
    round_trip_s = 0.002
    with running_cluster(3, round_trip_s) as testbed:
        leader, follower = testbed.leader_and_follower()
        applied_at: dict[str, list[float]] = {leader.name: [], follower.name: []}

        def record(name: str) -> None:
            applied_at[name].append(testbed.world.now)

        for member in (leader, follower):
            member.opened.consensus.replica.on_applied_index.append(partial(record, member.name))
        for _ in range(21):
            testbed.write(leader.name)
            testbed.sleep(0.2)
        delays_s = sorted(late - early for early, late in zip(*applied_at.values(), strict=True))
        assert delays_s[len(delays_s) // 2] < 0.6 * round_trip_s


@pytest.mark.parametrize(("round_trip_s", "max_rounds"), [(0.0005, 11), (0.1, 200)])
def test_rounds_do_not_grow_with_the_read_rate(round_trip_s: float, max_rounds: int) -> None:
    """The reads span ten round trips. On a fast network, rounds do not overlap at all."""
    with running_cluster(3, round_trip_s) as testbed:
        _, follower = testbed.leader_and_follower()
        batcher = follower.opened.consensus.read_index
        before = batcher._read_index_context
        assert len(testbed.read(follower, 1000, round_trip_s / 100)) == 1000
        assert batcher._read_index_context - before <= max_rounds


def test_rounds_back_off_while_none_is_confirmed() -> None:
    with running_cluster(3, 0.03) as testbed:
        _, follower = testbed.leader_and_follower()
        requests = testbed.network.withheld[MessageKind.READ_INDEX] = []
        testbed.world.call_later(3.0, testbed.network.withheld.clear)
        assert len(testbed.read(follower, 3000, 0.001)) == 3000
        assert len(requests) < 128
        assert follower.opened.consensus.read_index.retried_rounds


def test_pending_reads_are_redirected_as_soon_as_a_leader_is_known() -> None:
    with running_cluster(3, 0.03) as testbed:
        leader, follower = testbed.leader_and_follower()
        replica = follower.opened.consensus.replica
        testbed.crash(leader.name)
        assert len(testbed.read(follower, 5, 0.002)) == 5
        # The new leader needs one round trip to commit an entry, and at most one for the reads.
        assert replica.loop.time() - replica.leader_since < 2.5 * 0.03

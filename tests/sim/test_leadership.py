"""The leadership moves when that helps, stays when it does not, and always settles."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import permutations

import pytest

from rusd.diagnosis.findings import DoctorCheck
from rusd.extensions.archive.limits import ARCHIVE_LIMITS
from rusd.maintenance.diagnostics import run_checks
from rusd.node.leadership.ranking import TransferReason
from rusd.pb.rpc_pb2 import AlarmType, DeleteRangeRequest, LeaseGrantRequest, MoveLeaderRequest
from rusd.raft.message import MessageKind
from rusd.raft.progress import ProgressState
from tests.sim.gray_links import DELAYED, MTU_BLACK_HOLE, STUCK_CONNECTION, THROTTLED, GrayFault
from tests.sim.members import SimulatedMember
from tests.sim.slowness import Slowness
from tests.sim.testbed import ClusterTestbed


class LeadershipTestbed(ClusterTestbed):
    def __init__(self) -> None:
        super().__init__(0, print)
        self.leaders: list[str] = []
        """The winner of each election since `begin`."""

    def on_member_open(self, simulated: SimulatedMember) -> None:
        super().on_member_open(simulated)
        replica = simulated.opened.consensus.replica
        replica.on_leader_change.append(
            lambda: self.leaders.extend([simulated.name] if replica.is_leader else [])
        )

    def begin(self, *priorities: int) -> None:
        """Starts one member for each priority, or three. m1 wins the first election."""
        self.add_cluster(len(priorities) or 3, False, "--initial-election-tick-advance=false")
        for member, priority in zip(self.members.values(), priorities, strict=False):
            member.flags.append(f"--leader-priority={priority}")
        for name, member in self.members.items():
            if name != "m1":
                member.on_open.append(_abstain)
            self.start(name)
        assert self.world.run_until(self.is_healthy, 30)
        self.sleep(3)
        assert self.leaders == ["m1"]
        self.leaders.clear()

    def degrade(self, fault: GrayFault, links: str = "") -> None:
        """Sets the fault of all links, or of those listed: "12" is the link from m1 to m2."""
        pairs = [(f"m{each[0]}", f"m{each[1]}") for each in links.split()]
        for sender, receiver in pairs or permutations(self.members, 2):
            self.network.gray_faults[sender, receiver] = fault

    def load(self, name: str, seconds: int, size: int = 2000) -> None:
        """Proposes an entry of `size` bytes every second."""
        request = DeleteRangeRequest(key=bytes(size)).SerializeToString()
        for _ in range(seconds):
            self.members[name].call("/etcdserverpb.KV/DeleteRange", request, lambda _: None)
            self.sleep(1)

    def report(self, name: str, reason: TransferReason, is_present: Callable[[], bool]) -> None:
        hold_s = ARCHIVE_LIMITS.transfer_hold_s if reason is TransferReason.ARCHIVE_ERRORS else 0.0
        self.members[name].opened.consensus.leadership.register_problem(reason, is_present, hold_s)

    def is_leader(self, name: str) -> bool:
        return self.members[name].opened.consensus.replica.is_leader

    def reasons(self, name: str) -> set[str]:
        return set(self.members[name].opened.jobs.remediation_log.counts)

    def unready(self) -> set[str]:
        return {x for x, each in self.members.items() if each.opened.consensus.links.write_obstacle}

    def link_findings(self, name: str) -> str:
        found, _ = run_checks(self.members[name].opened.diagnostics)
        return "\n".join(each.message for each in found if each.check is DoctorCheck.LINKS)


def _abstain(member: SimulatedMember) -> None:
    member.opened.consensus.raw_node._core._abstention_ticks = 30


@pytest.fixture
def bed() -> Iterator[LeadershipTestbed]:
    bed = LeadershipTestbed()
    with bed.running():
        yield bed


# Gray failures.


@pytest.mark.soak_except("stuck-inbound")
@pytest.mark.parametrize("links", ["12 13", "21 31"], ids=["outbound", "inbound"])
@pytest.mark.parametrize(
    "fault", [MTU_BLACK_HOLE, STUCK_CONNECTION, THROTTLED], ids=["mtu", "stuck", "throttled"]
)
def test_leader_with_stalled_links_is_replaced_despite_its_priority(
    bed: LeadershipTestbed, fault: GrayFault, links: str
) -> None:
    bed.begin(1, 0, 0)
    bed.degrade(fault, links)
    bed.load("m2", 1)
    bed.load("m3", 7)
    assert bed.commits_large_entry("m2", 1)
    bed.load("m2", 50)
    assert bed.leaders in (["m2"], ["m3"])
    assert bed.reasons("m1") == {"leader-no-progress"}
    assert bed.unready() <= {"m1"}


def test_follower_with_longest_log_succeeds_leader_of_five(bed: LeadershipTestbed) -> None:
    bed.begin(0, 0, 0, 0, 0)
    bed.degrade(MTU_BLACK_HOLE, "12 13 15")
    bed.load("m2", 8)
    assert bed.leaders == ["m4"]
    assert bed.commits_large_entry("m2", 1)


def test_leader_without_commit_progress_steps_down_although_probes_pass(
    bed: LeadershipTestbed,
) -> None:
    bed.begin()
    bed.network.withheld[MessageKind.APPEND] = []
    key = bed.write("m2")
    assert bed.world.run_until(lambda: bool(bed.leaders), 6)
    bed.network.withheld.clear()
    assert bed.world.run_until(lambda: key in bed.acknowledged_keys, 1)


@pytest.mark.soak_except("proposals")
@pytest.mark.parametrize("link", ["12", "21"], ids=["appends", "proposals"])
def test_leadership_moves_to_voter_that_reaches_all(bed: LeadershipTestbed, link: str) -> None:
    bed.begin()
    bed.degrade(MTU_BLACK_HOLE, link)
    bed.load("m2", 13)
    assert all(bed.commits_large_entry(name, 1) for name in bed.members)
    bed.load("m2", 45)
    assert bed.leaders == ["m3"]


def test_trial_reveals_black_hole_on_idle_link_to_leader(bed: LeadershipTestbed) -> None:
    bed.begin()
    bed.degrade(MTU_BLACK_HOLE, "21 31")
    bed.load("m2", 13)
    assert bed.leaders in (["m2"], ["m3"])


def test_follower_that_cannot_forward_to_anyone_is_unready(bed: LeadershipTestbed) -> None:
    bed.begin()
    bed.degrade(MTU_BLACK_HOLE, "21 23")
    bed.load("m2", 1)
    bed.sleep(25)
    assert (bed.leaders, bed.unready()) == ([], {"m2"})
    assert "link to m1 is stalled" in bed.link_findings("m2")
    bed.network.gray_faults.clear()
    assert bed.world.run_until(lambda: not bed.unready(), 5)
    bed.sleep(10)
    assert not bed.link_findings("m2")


def test_links_check_is_incomplete_while_two_followers_are_disconnected(
    bed: LeadershipTestbed,
) -> None:
    def passes() -> bool:
        _, incomplete = run_checks(bed.members["m2"].opened.diagnostics)
        return DoctorCheck.LINKS not in incomplete and not bed.link_findings("m2")

    bed.begin()
    assert passes()
    bed.network.partitions.add(frozenset(("m2", "m3")))
    bed.sleep(10)
    assert not passes()
    bed.network.partitions.clear()
    bed.sleep(10)
    assert passes()


@pytest.mark.soak_except("throttled")
@pytest.mark.parametrize(
    "fault", [DELAYED, GrayFault(bytes_per_s=2500)], ids=["delayed", "throttled"]
)
def test_leader_with_slow_links_is_replaced(bed: LeadershipTestbed, fault: GrayFault) -> None:
    bed.begin()
    bed.degrade(fault, "12 13 21 31")
    bed.load("m1", 8)
    assert not bed.leaders
    assert "link to m2 is slow" in bed.link_findings("m1")
    bed.load("m1", 20)
    assert bed.leaders in (["m2"], ["m3"])


def test_leader_steps_down_if_its_slow_links_prevent_a_transfer(bed: LeadershipTestbed) -> None:
    bed.begin()
    bed.degrade(GrayFault(bytes_per_s=50_000), "12 13")
    bed.load("m1", 1, 125_000)
    bed.load("m1", 20, 49_000)
    assert bed.leaders in (["m2"], ["m3"])
    assert bed.reasons("m1") == {"leader-slow-links"}


# Situations that another leader would not improve.


@pytest.mark.soak_except("distant")
@pytest.mark.parametrize(
    ("fault", "member", "count", "size"),
    [
        pytest.param(DELAYED, "m1", 20, 100, id="distant"),
        pytest.param(GrayFault(bytes_per_s=100_000), "m1", 20, 150_000, id="saturated"),
        pytest.param(GrayFault(bytes_per_s=100_000), "m1", 1, 1_500_000, id="large-entry"),
        pytest.param(GrayFault(bytes_per_s=100_000), "m2", 1, 1_500_000, id="large-proposal"),
        pytest.param(MTU_BLACK_HOLE, "m1", 1, 2000, id="mtu"),
    ],
)
def test_leader_stays_if_all_links_are_alike(
    bed: LeadershipTestbed, fault: GrayFault, member: str, count: int, size: int
) -> None:
    bed.begin()
    bed.degrade(fault)
    bed.load(member, count, size)
    bed.sleep(50 - count)
    assert not bed.leaders


@pytest.mark.parametrize("names", ["m1", "m1 m2 m3"])
def test_busy_event_loops_move_no_leader(bed: LeadershipTestbed, names: str) -> None:
    bed.begin()
    for name in names.split():
        bed.members[name].machine.loop_interval_s = 0.13
    bed.load("m1", 30)
    assert (bed.leaders, bed.unready()) == ([], set())


def test_stalled_disks_of_followers_make_all_unready_but_move_no_leader(
    bed: LeadershipTestbed,
) -> None:
    bed.begin()
    for name in ("m2", "m3"):
        bed.members[name].machine.disk.stalled_until = bed.world.now + 11
    bed.load("m1", 10)
    assert bed.unready() == set(bed.members)
    bed.sleep(5)
    assert (bed.leaders, bed.unready()) == ([], set())


def test_leader_with_stalled_disk_stays_if_election_needs_its_vote(bed: LeadershipTestbed) -> None:
    bed.begin()
    bed.crash("m3")
    bed.members["m1"].machine.disk.stalled_until = bed.world.now + 10
    bed.load("m1", 8)
    assert bed.is_leader("m1")


@pytest.mark.soak_except("m1 m2 m3-outcomes2-0.0")
@pytest.mark.parametrize("round_trip_s", [0.0, 0.6])
@pytest.mark.parametrize(
    ("slow", "outcomes"), [("m1", [["m2"], ["m3"]]), ("m1 m2", [[], ["m3"]]), ("m1 m2 m3", [[]])]
)
def test_leader_with_slow_disk_yields_only_to_a_fast_one(
    bed: LeadershipTestbed, slow: str, outcomes: list[list[str]], round_trip_s: float
) -> None:
    """Between two writes, a slow disk is not stalled."""
    bed.begin()
    for name, member in bed.members.items():
        fsync_s = (1.5 if name == "m1" else 1.1) if name in slow else 0.0
        Slowness(fsync_s, round_trip_s).impose(member)
    for _ in range(10):
        bed.load("m1", 1)
        bed.sleep(3.3)
    assert bed.leaders in outcomes


def test_priority_waits_for_snapshot_in_progress(bed: LeadershipTestbed) -> None:
    bed.begin(0, 1, 0)
    bed.crash("m3")
    bed.sleep(1)  # the leader retains entries for a follower that seems connected
    assert all(bed.accepts_write("m1") for _ in range(50))
    bed.network.stream_latency_s = 6
    bed.start("m3")
    bed.sleep(15)  # well beyond the time for which a lower priority must hold
    assert not bed.leaders
    progress = bed.members["m1"].opened.consensus.raw_node.progress().values()
    assert any(each.state is ProgressState.SNAPSHOT for each in progress)
    bed.network.stream_latency_s = 0.001
    assert bed.world.run_until(lambda: bed.leaders == ["m2"], 60)


def test_priority_waits_for_catch_up_from_the_wal(bed: LeadershipTestbed) -> None:
    bed.begin(0, 1, 0)
    replica = bed.members["m1"].opened.consensus.replica
    bed.crash("m3")
    assert all(bed.accepts_write("m1") for _ in range(30))
    requests: list[tuple[int, int]] = []
    load = replica.on_load_request.pop()
    replica.on_load_request.append(lambda member, start: requests.append((member, start)))
    bed.start("m3")
    bed.sleep(30)
    assert not bed.leaders
    replica.on_load_request[:] = [load]
    bed.members["m1"].machine.post(load, *requests.pop())
    assert bed.world.run_until(lambda: bed.leaders == ["m2"], 60)


# Priorities and competing reasons.


def test_tie_breaker_leads_only_while_it_must(bed: LeadershipTestbed) -> None:
    bed.begin(0, 0, -1)
    for name in ("m1", "m2"):
        bed.report(name, TransferReason.ARCHIVE_ACCESS, lambda: True)
    bed.sleep(15)
    assert bed.leaders == ["m3"]
    bed.report("m2", TransferReason.ARCHIVE_ACCESS, lambda: False)
    bed.sleep(15)
    assert bed.leaders == ["m3", "m2"]
    assert bed.reasons("m3") == {"leader-priority"}


@pytest.mark.parametrize("is_busy", [False, True])
def test_priority_transfer_continues_the_countdown_of_leases(
    bed: LeadershipTestbed, is_busy: bool
) -> None:
    """While the WAL is written, the checkpoint waits in the proposer's queue."""
    bed.begin(0, 1, 0)
    leader = bed.members["m1"]
    request = LeaseGrantRequest(ID=1, TTL=60).SerializeToString()
    leader.call("/etcdserverpb.Lease/LeaseGrant", request, lambda _: None)
    consensus = leader.opened.consensus

    async def start_write() -> None:
        consensus.proposer.clear_alarm(AlarmType.NOSPACE, 1)
        consensus.proposer.flush()

    if is_busy:
        consensus.leadership.on_priority_transfer.insert(0, start_write)
    bed.sleep(20)
    assert bed.leaders == ["m2"]
    lessor = bed.members["m2"].opened.storage.lessor
    assert 40 <= lessor.seconds_left(lessor.get(1)) < 43


def test_priority_waits_for_lagging_voter(bed: LeadershipTestbed) -> None:
    bed.begin(0, 1, 0)
    bed.members["m2"].opened.consensus.replica._next_slice_scheduled = True
    bed.load("m1", 15)
    assert not bed.leaders


@pytest.mark.parametrize("loses_entries", [False, True])
def test_leader_with_urgent_problem_avoids_diverged_voter(
    bed: LeadershipTestbed, loses_entries: bool
) -> None:
    bed.begin()
    bed.report("m3", TransferReason.ARCHIVE_ACCESS, lambda: True)
    old_disk = bed.save_disk("m2")
    assert bed.accepts_write("m1")
    bed.sleep(1)
    if loses_entries:
        bed.load_disk("m2", old_disk)
        bed.members["m2"].flags.append("--auto-rejoin=false")
        bed.start("m2")
        raw = bed.members["m1"].opened.consensus.raw_node
        bed.wait_for(lambda: raw.divergences_by_member, "the leader learns of the loss")
        bed.sleep(3)
    bed.report("m1", TransferReason.ARCHIVE_ACCESS, lambda: True)
    bed.sleep(5)
    assert bed.leaders == ([] if loses_entries else ["m2"])
    # Even an attempt does harm: the leader holds back writes until the transfer times out.
    assert bed.reasons("m1") == (set() if loses_entries else {"leader-archive-access"})


@pytest.mark.parametrize("priorities", [(1, 0, -1), (1, -1, 0)])
def test_stopping_leader_avoids_tie_breaker(
    bed: LeadershipTestbed, priorities: tuple[int, ...]
) -> None:
    bed.begin(*priorities)
    leader = bed.members["m1"]
    leader.machine.post(leader.machine.loop.create_task, leader.opened.step_down())
    bed.sleep(6)
    assert bed.leaders == [f"m{priorities.index(0) + 1}"]


@pytest.mark.parametrize(("priority", "leaders"), [(0, ["m2"]), (1, ["m2", "m1"])])
def test_move_leader_is_undone_only_by_priority_after_cooldown(
    bed: LeadershipTestbed, priority: int, leaders: list[str]
) -> None:
    bed.begin(priority, 0, 0)
    request = MoveLeaderRequest(targetID=bed.members["m2"].opened.consensus.replica.id)
    path = "/etcdserverpb.Maintenance/MoveLeader"
    bed.members["m1"].call(path, request.SerializeToString(), lambda _: None)
    bed.sleep(35)
    assert bed.leaders == ["m2"]
    bed.sleep(10)
    assert bed.leaders == leaders


@pytest.mark.soak_except("50-1")
@pytest.mark.parametrize(
    ("reason", "returns"), [(TransferReason.ARCHIVE_ERRORS, 0), (TransferReason.DISK_STALL, 1)]
)
def test_preferred_member_that_fails_as_leader_returns_ever_more_rarely(
    bed: LeadershipTestbed, reason: TransferReason, returns: int
) -> None:
    bed.begin(1, 0, 0)
    bed.report("m1", reason, partial(bed.is_leader, "m1"))
    bed.sleep(100)
    assert bed.leaders.count("m1") == returns
    assert len(bed.leaders) == 1 + 2 * returns


def test_urgent_problem_of_every_leader_does_not_rotate_leadership(bed: LeadershipTestbed) -> None:
    bed.begin()
    for name in bed.members:
        bed.report(name, TransferReason.DISK_STALL, partial(bed.is_leader, name))
    bed.sleep(30)
    assert sorted(bed.leaders) == ["m2", "m3"]


@pytest.mark.soak
def test_leadership_stays_if_all_disks_are_equally_slow(bed: LeadershipTestbed) -> None:
    bed.begin()
    for member in bed.members.values():
        member.machine.disk.min_fsync_s = 1.2
    bed.run_with_writes(10)  # at first, a slow disk cannot be told from a stalled one
    bed.leaders.clear()
    bed.run_with_writes(90)
    assert not bed.leaders

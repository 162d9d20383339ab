"""When member 1 gives up the leadership and to whom, given the reports of scripted voters."""

import asyncio
from collections import Counter
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.leadership.links import MAX_TRIAL_BYTES, MIN_TRIAL_BYTES, LinkMonitor
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.leadership.ranking import TransferReason as Reason
from rusd.node.remediation_log import RemediationLog
from rusd.pb.peer_pb2 import FitnessReport, FitnessRequest
from rusd.pb.rpc_pb2 import Member
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.raft.message import ConfState
from rusd.raft.progress import ProgressState
from rusd.runtime.log import Logger
from tests.support.node.scripted import COMMIT, ScriptedPeers, ScriptedReplica
from tests.support.node.virtual_time import block_loop, in_virtual_time, now, sleep_until

Fields = dict[str, Any]
Handover = tuple[float, str, int]
"""The seconds since `ONSET_S`, the kind and the target of an attempt to give up the leadership."""

ONSET_S = 4
"""The time of the first poll after `healthy_leader` has returned. There is one poll per second."""
URGENT = Reason.CORRUPTION
NOT_URGENT = Reason.ARCHIVE_ERRORS


class Voter:
    """Member 1's policy, and what the other voters tell it."""

    def __init__(self, voters: int = 3, priority: int = 0) -> None:
        self.replica = ScriptedReplica(voters, leader=2)
        self.raw = self.replica.raw
        self.peers = ScriptedPeers(self._respond)
        self.reports: dict[int, Fields] = {member: {} for member in range(2, voters + 1)}
        """The fields in which each report differs from a healthy one."""
        self.trial_reports: dict[int, Fields] = {}
        self.probe_delays_s: dict[int, float] = {}
        self.report_delay_s = 0.0
        self.garbling: set[int] = set()
        self.requests: list[tuple[int, FitnessRequest]] = []
        self.problems: set[Reason] = set()
        replica: Any = self.replica
        peers: Any = self.peers
        membership: Any = SimpleNamespace(members={x: Member(ID=x) for x in self.reports})
        log = self.log = Mock(Logger)
        self.remediations = RemediationLog(log, now)
        links = LinkMonitor(replica, peers, 1.0, 7.0)
        transfer = LeaderTransfer(replica, membership, 60.0)
        self.policy = LeadershipPolicy(
            replica, peers, links, transfer, priority, self.remediations, log
        )
        for reason in set(Reason) - {Reason.STOPPING}:
            self.policy.register_problem(reason, partial(self.problems.__contains__, reason))

    async def _respond(self, member: int, method: int, body: bytes) -> bytes:
        if method == PeerMethod.LINK_PROBE:
            return await asyncio.sleep(self.probe_delays_s.get(member, 0), b"")
        request = FitnessRequest.FromString(body)
        self.requests.append((member, request))
        fields: Fields = {"round_trips_s": {x: 0 for x in self.raw.followers if x != member}}
        fields |= self.reports[member]
        if request.trial_bytes:
            fields |= self.trial_reports.get(member, {})
        report = FitnessReport(**fields)
        report.is_lagging &= request.commit_index > 0
        if self.report_delay_s:
            await asyncio.sleep(self.report_delay_s)
        return b"\xff" if member in self.garbling else report.SerializeToString()

    @property
    def trials(self) -> list[tuple[int, int]]:
        return [(member, each.trial_bytes) for member, each in self.requests if each.trial_bytes]

    async def handovers(self, until_s: float) -> list[Handover]:
        await sleep_until(ONSET_S + until_s + 0.5)
        return [(at - ONSET_S, kind, target) for at, kind, target, _ in self.replica.handovers]

    async def target(self) -> int | None:
        """Returns the target of the transfer that the next poll starts, if any."""
        return next((target for _, _, target in await self.handovers(0)), None)

    async def report(self, sender: int = 2, **request: int) -> FitnessReport:
        """Returns member 1's own report."""
        body = FitnessRequest(**request).SerializeToString()
        return FitnessReport.FromString(await self.peers.handlers[PeerMethod.FITNESS](sender, body))


async def healthy_leader(voters: int = 3) -> Voter:
    leader = Voter(voters)
    leader.replica.elect(1)
    leader.policy.start()
    await sleep_until(ONSET_S - 0.5)
    return leader


@pytest.mark.parametrize(
    ("problem", "hold_s", "expected_s", "kind", "explanation"),
    [
        (Reason.CORRUPTION, 0, 0, "leader-corruption", "has corrupt data"),
        (Reason.DISK_FULL, 0, 0, "leader-disk-full", "has a full disk"),
        (Reason.DISK_STALL, 2, 2, "leader-disk-stall", "has a stalled disk"),
        (Reason.STANDBY_SOURCE, 2, 5, "leader-standby-source", "cannot reach the other cluster"),
        (Reason.ARCHIVE_ACCESS, 0, 0, "leader-archive-access", "cannot write the archive"),
        (Reason.ARCHIVE_ERRORS, 0, 0, "leader-archive-errors", "cannot write the archive"),
    ],
)
@in_virtual_time
async def test_leader_transfers_once_its_problem_has_held(
    problem: Reason, hold_s: int, expected_s: int, kind: str, explanation: str
) -> None:
    leader = await healthy_leader()
    leader.policy.register_problem(problem, lambda: True, hold_s)
    leader.policy.on_priority_transfer.append(lambda: pytest.fail("the leader is not healthy"))
    await leader.handovers(expected_s + 3)
    assert leader.replica.handovers == [(ONSET_S + expected_s, "transfer", 2, explanation)]
    assert leader.trials == []
    assert leader.remediations.counts == Counter([kind])
    text = f"transferring leadership, because this member {explanation}"
    assert [each.text for each in leader.remediations.recent] == [text]


@pytest.mark.parametrize("meanwhile", [set(), {Reason.DISK_STALL}])
@in_virtual_time
async def test_interruption_restarts_the_hold_time(meanwhile: set[Reason]) -> None:
    leader = await healthy_leader()
    problems = leader.problems
    leader.policy.register_problem(Reason.DISK_STALL, lambda: Reason.DISK_STALL in problems, 60)
    problems.add(Reason.STANDBY_SOURCE)
    await leader.handovers(2)
    problems.clear()
    problems.update(meanwhile)
    await leader.handovers(3)
    problems.clear()
    problems.add(Reason.STANDBY_SOURCE)
    assert await leader.handovers(10) == [(9, "transfer", 2)]


@pytest.mark.parametrize(
    ("problem", "second", "third", "target"),
    [
        (URGENT, {}, {"priority": 1}, 3),
        (URGENT, {"round_trips_s": {1: 0.01, 3: 0.01}}, {}, 3),
        (URGENT, {"is_lagging": True, "priority": 1}, {}, 3),
        (URGENT, {"is_lagging": True}, {"is_lagging": True}, 2),
        (URGENT, {"is_in_cooldown": True}, {}, 2),
        (URGENT, {"yielded_for": URGENT}, {"yielded_for": URGENT}, None),
        (URGENT, {"yielded_for": Reason.DISK_FULL}, {}, 2),
        (URGENT, {"latent_problems": [URGENT]}, {"latent_problems": [Reason.DISK_FULL]}, 3),
        (URGENT, {"problems": [Reason.DISK_FULL]}, {}, 3),
        (URGENT, {"problems": [URGENT]}, {"problems": [Reason.STOPPING]}, None),
        (Reason.DISK_FULL, {"problems": [Reason.DISK_STALL]}, {}, None),
        (NOT_URGENT, {"is_in_cooldown": True}, {}, 3),
        (NOT_URGENT, {"is_lagging": True}, {"is_lagging": True}, None),
    ],
)
@in_virtual_time
async def test_target_depends_on_the_reports(
    problem: Reason, second: Fields, third: Fields, target: int | None
) -> None:
    leader = await healthy_leader()
    leader.problems.add(problem)
    leader.reports = {2: second, 3: third}
    assert await leader.target() == target


@pytest.mark.parametrize(("voters", "target"), [(4, None), (5, 3)])
@in_virtual_time
async def test_transfer_needs_a_quorum_of_working_disks(voters: int, target: int | None) -> None:
    leader = await healthy_leader(voters)
    leader.problems.add(Reason.DISK_FULL)
    leader.reports[2] = {"problems": [Reason.DISK_FULL]}
    assert await leader.target() == target


@pytest.mark.parametrize(
    ("problem", "progress", "is_connected", "target"),
    [
        (URGENT, {"match": COMMIT - 1}, True, 3),
        (NOT_URGENT, {"match": COMMIT - 1}, True, 2),
        (URGENT, {"state": ProgressState.SNAPSHOT}, True, 3),
        (NOT_URGENT, {"state": ProgressState.SNAPSHOT}, True, None),
        (NOT_URGENT, {"next": 2}, True, 2),
        (NOT_URGENT, {"next": 3}, True, None),
        (NOT_URGENT, {"next": 5}, True, None),
        (NOT_URGENT, {"next": 6}, True, 2),
        (NOT_URGENT, {"next": 3}, False, 2),
        (URGENT, {"next": 3}, True, 2),
    ],
)
@in_virtual_time
async def test_target_depends_on_the_replication_progress(
    problem: Reason, progress: Fields, is_connected: bool, target: int | None
) -> None:
    """The entries 3 to 5 are only in the WAL, so a follower that needs them is catching up."""
    leader = await healthy_leader()
    leader.raw.first_retained_index = 3
    leader.raw.first_index = 6
    leader.problems.add(problem)
    leader.peers.connected = {2, 3} if is_connected else {3}
    for name, value in progress.items():
        setattr(leader.raw.followers[2], name, value)
    assert await leader.target() == target


@pytest.mark.parametrize(
    ("state", "targets"),
    [
        ({}, [2]),
        ({"divergences_by_member": {2: object()}}, [3]),
        ({"conf_state": ConfState((1, 3, 4), (2,))}, [3]),
        ({"transferee": 3}, []),
        ({"leader": 0}, []),
    ],
)
@in_virtual_time
async def test_review_acts_between_polls_on_the_current_raft_state(
    state: Fields, targets: list[int]
) -> None:
    leader = await healthy_leader(4)
    leader.problems.add(URGENT)
    vars(leader.raw).update(state)
    leader.policy.review()
    await asyncio.sleep(0.25)
    assert [target for _, _, target, _ in leader.replica.handovers] == targets
    assert leader.remediations.counts.total() == len(targets)


@pytest.mark.parametrize("priority", [0, 1])
@in_virtual_time
async def test_leader_stays_unless_new_reports_confirm_the_same_reason(priority: int) -> None:
    leader = await healthy_leader()
    leader.problems.add(URGENT)
    leader.reports = {x: {"problems": [URGENT], "priority": priority} for x in (2, 3)}
    leader.policy.review()
    assert await leader.handovers(2) == []


@in_virtual_time
async def test_voter_that_missed_the_last_poll_can_be_the_target() -> None:
    leader = await healthy_leader()
    leader.garbling.add(3)
    await leader.handovers(0)
    leader.garbling.clear()
    leader.reports[3] = {"priority": 1}
    leader.problems.add(URGENT)
    leader.policy.review()
    assert await leader.handovers(1) == [(0.5, "transfer", 3)]


@pytest.mark.parametrize(
    ("problem", "times_s"), [(URGENT, [0, 4, 9, 16, 27, 38]), (NOT_URGENT, [0, 13, 36])]
)
@in_virtual_time
async def test_failed_transfers_back_off(problem: Reason, times_s: list[int]) -> None:
    """Each attempt takes 3 s to time out."""
    leader = await healthy_leader()
    leader.problems.add(problem)
    assert await leader.handovers(41) == [(at, "transfer", 2) for at in times_s]
    leader.replica.elect(3)
    assert not (await leader.report()).yielded_for, "no attempt caused that election"


@pytest.mark.parametrize(
    ("trial_reports", "handovers"),
    [
        ({}, [(10, "transfer", 3)]),
        ({2: {"round_trips_s": {3: 0}}}, [(10, "transfer", 3)]),
        ({3: {"round_trips_s": {2: 0}}}, []),
    ],
)
@in_virtual_time
async def test_voter_with_higher_priority_takes_over_if_its_links_pass_a_trial(
    trial_reports: dict[int, Fields], handovers: list[Handover]
) -> None:
    leader = await healthy_leader()
    leader.reports[3] = {"priority": 1}
    leader.trial_reports = trial_reports
    handovers_at_flush: list[int] = []

    async def propose() -> None:
        await asyncio.sleep(0)
        handovers_at_flush.append(len(leader.replica.handovers))

    leader.policy.on_priority_transfer.append(propose)
    assert await leader.handovers(14) == handovers
    assert leader.trials == [(2, MIN_TRIAL_BYTES), (3, MIN_TRIAL_BYTES)]
    assert handovers_at_flush == [0] * len(handovers)
    assert "lease checkpoint" not in str(leader.log.warn.call_args_list)


@in_virtual_time
async def test_priority_transfer_does_not_wait_for_its_last_entries_forever() -> None:
    leader = await healthy_leader()
    leader.reports[3] = {"priority": 1}
    leader.policy.on_priority_transfer.append(lambda: asyncio.sleep(1000))
    assert [each[1:3] for each in await leader.handovers(20)][:1] == [("transfer", 3)]
    assert "lease checkpoint did not commit" in str(leader.log.warn.call_args_list)


@in_virtual_time
async def test_trial_for_priority_does_not_confirm_lack_of_progress() -> None:
    leader = await healthy_leader()
    leader.reports[3] = {"priority": 1}
    leader.policy.register_problem(Reason.NO_PROGRESS, lambda: leader.trials)
    assert await leader.handovers(12) == [(12, "step down", 3)]


RELAPSED: Fields = {"yielded_for": Reason.NO_PROGRESS}
WITHOUT_LEADER: dict[int, Fields] = {2: {"round_trips_s": {3: 0}}, 3: {"round_trips_s": {2: 0}}}


@pytest.mark.parametrize(
    ("delays_s", "reports", "trial_reports", "handovers", "kind"),
    [
        ({2: inf, 3: inf}, {}, {}, [(4, "step down", 2)], "no-progress"),
        ({2: inf, 3: inf}, {2: RELAPSED}, {}, [(4, "step down", 3)], "no-progress"),
        ({2: inf, 3: inf}, {2: RELAPSED, 3: RELAPSED}, {}, [(13, "step down", 2)], "no-progress"),
        ({3: inf}, {}, {}, [(9, "transfer", 2)], "stalled-links"),
        ({3: inf}, {}, WITHOUT_LEADER, [(9, "step down", 2)], "no-progress"),
        (
            {2: 0.5, 3: 0.5},
            {},
            WITHOUT_LEADER,
            [(12, "transfer", 2), (15, "step down", 2)],
            "slow-links",
        ),
    ],
)
@in_virtual_time
async def test_leader_with_bad_links_yields_after_a_trial(
    delays_s: dict[int, float],
    reports: dict[int, Fields],
    trial_reports: dict[int, Fields],
    handovers: list[Handover],
    kind: str,
) -> None:
    """A link counts as stalled after 3 s."""
    leader = await healthy_leader()
    leader.probe_delays_s = delays_s
    leader.reports |= reports
    leader.trial_reports = trial_reports
    last_s, last_kind, _ = handovers[-1]
    assert await leader.handovers(last_s + (3 if last_kind == "transfer" else 0)) == handovers
    assert leader.trials == [(2, MIN_TRIAL_BYTES), (3, MIN_TRIAL_BYTES)]
    assert leader.remediations.counts == Counter([f"leader-{kind}"])


@in_virtual_time
async def test_successful_transfer_for_slow_links_is_not_followed_by_a_step_down() -> None:
    leader = await healthy_leader()
    leader.probe_delays_s = {2: 0.5, 3: 0.5}
    await leader.handovers(12)
    leader.replica.elect(2)
    assert await leader.handovers(16) == [(12, "transfer", 2)]


@in_virtual_time
async def test_busy_event_loop_is_not_taken_for_slow_links() -> None:
    leader = await healthy_leader()
    while now() < 25:
        block_loop(0.125)
        await asyncio.sleep(0)
    assert (leader.trials, leader.replica.handovers) == ([], [])


@pytest.mark.parametrize(
    ("progress", "report", "handovers"),
    [
        ({}, {}, [(4, "step down", 2)]),
        ({}, {"problems": [Reason.CORRUPTION]}, [(4, "step down", 3)]),
        ({}, {"problems": [Reason.DISK_STALL]}, []),
        ({"state": ProgressState.SNAPSHOT}, {}, []),
        ({"match": COMMIT + 1}, {}, []),
    ],
)
@in_virtual_time
async def test_leader_that_commits_nothing_blames_its_links_unless_a_follower_explains_it(
    progress: Fields, report: Fields, handovers: list[Handover]
) -> None:
    leader = await healthy_leader()
    leader.raw.last_index += 1
    leader.reports[2] = report
    for name, value in progress.items():
        setattr(leader.raw.followers[2], name, value)
    assert await leader.handovers(4) == handovers


@pytest.mark.parametrize(
    ("delays_s", "burst_at_s", "outbound", "inbound", "trial_bytes"),
    [
        ({3: inf}, 8, 50_000, 90_000, {50_000}),
        ({3: inf}, 2, 50_000, 90_000, {MIN_TRIAL_BYTES}),
        ({3: inf}, 8, MAX_TRIAL_BYTES, 0, {MAX_TRIAL_BYTES}),
        ({3: inf}, 8, MAX_TRIAL_BYTES + 1, 0, set()),
        ({2: 0.5, 3: 0.5}, 5, 50_000, 90_000, {90_000}),
    ],
)
@in_virtual_time
async def test_trial_is_as_large_as_the_recent_traffic(
    delays_s: dict[int, float], burst_at_s: int, outbound: int, inbound: int, trial_bytes: set[int]
) -> None:
    """The sample before the burst is late, which must not inflate the rate."""
    leader = await healthy_leader()
    leader.probe_delays_s = delays_s
    await leader.handovers(burst_at_s - 1)
    leader.report_delay_s = 0.25
    await leader.handovers(burst_at_s)
    leader.report_delay_s = 0
    leader.reports[3] = {"received_bytes": outbound}
    leader.peers.stats[3].received_bytes = inbound
    assert len(await leader.handovers(12)) == len(trial_bytes)
    assert {size for _, size in leader.trials} == trial_bytes


@in_virtual_time
async def test_only_a_running_leader_polls_with_the_commit_index_of_three_polls_ago() -> None:
    voter = Voter()
    voter.replica.elect(1)
    await asyncio.sleep(1)
    voter.replica.elect(2)
    voter.policy.start()
    voter.policy.review()
    await asyncio.sleep(1.5)
    assert voter.requests == []
    voter.replica.elect(1)
    for _ in range(4):
        voter.raw.commit += 1
        await asyncio.sleep(1)
    assert voter.requests == [
        (member, FitnessRequest(commit_index=index))
        for index in (0, 0, 0, COMMIT, COMMIT + 1)
        for member in (2, 3)
    ]


@in_virtual_time
async def test_removed_voter_is_forgotten() -> None:
    leader = await healthy_leader(4)
    leader.raw.conf_state = ConfState((1, 2, 3))
    leader.reports[3] = {"priority": 1}
    await leader.handovers(10)
    assert [member for member, _ in leader.trials] == [2, 3]


@in_virtual_time
async def test_stopped_policy_does_no_more_work() -> None:
    leader = await healthy_leader()
    leader.probe_delays_s = {2: inf}
    leader.report_delay_s = inf
    await leader.handovers(0)
    leader.report_delay_s = 0
    leader.policy.stop()
    leader.requests.clear()
    leader.policy.review()
    await asyncio.sleep(1)
    assert (leader.requests, asyncio.all_tasks()) == ([], {asyncio.current_task()})
    assert await leader.report() == FitnessReport(problems=[Reason.STOPPING])


@pytest.mark.parametrize(
    ("second", "matches", "garbling", "connected", "target"),
    [
        ({}, (COMMIT, COMMIT), set(), {2, 3}, 2),
        ({}, (COMMIT, COMMIT + 1), set(), {2, 3}, 3),
        ({"priority": 1}, (COMMIT, COMMIT + 1), set(), {2, 3}, 2),
        ({"priority": 1}, (COMMIT - 1, COMMIT), set(), {2, 3}, 3),
        ({"priority": -1}, (COMMIT, COMMIT), {3}, {2, 3}, 2),
        ({}, (COMMIT, COMMIT - 1), {2}, {2, 3}, 2),
        ({"priority": 1}, (COMMIT, COMMIT), set(), {3}, 3),
        ({}, (COMMIT, COMMIT), set(), set(), None),
    ],
)
@in_virtual_time
async def test_stopping_leader_tries_the_best_reachable_voter_for_one_second(
    second: Fields,
    matches: tuple[int, int],
    garbling: set[int],
    connected: set[int],
    target: int | None,
) -> None:
    leader = await healthy_leader()
    leader.reports[2] = second
    leader.garbling = garbling
    leader.peers.connected = connected
    leader.raw.followers[2].match, leader.raw.followers[3].match = matches
    await leader.handovers(0)
    started_at = now()
    await leader.policy.transfer_before_shutdown()
    expected = [(started_at, "transfer", target, "is stopping")] if target else []
    assert (leader.replica.handovers, now()) == (expected, started_at + len(expected))
    assert list((await leader.report()).problems) == [Reason.STOPPING]


@in_virtual_time
async def test_report_describes_this_member() -> None:
    voter = Voter(priority=-3)
    voter.policy.start()
    voter.problems.add(Reason.DISK_FULL)
    voter.policy.register_latent_problem(Reason.DISK_STALL, lambda: True)
    voter.policy.register_latent_problem(Reason.ARCHIVE_ACCESS, lambda: False)
    voter.replica.elect(3)
    expected = FitnessReport(
        priority=-3,
        problems=[Reason.DISK_FULL],
        latent_problems=[Reason.DISK_STALL],
        round_trips_s={2: 0, 3: 0},
    )
    assert await voter.report(commit_index=COMMIT) == expected
    voter.peers.stats[2].received_bytes = expected.received_bytes = 77
    expected.is_lagging = True
    assert await voter.report(commit_index=COMMIT + 1) == expected


@in_virtual_time
async def test_only_a_valid_request_of_the_leader_starts_a_trial() -> None:
    voter = Voter()
    voter.policy.start()
    voter.probe_delays_s = {3: 0.5}
    assert dict((await voter.report(2, trial_bytes=1)).round_trips_s) == {2: 0}
    with pytest.raises(PeerCallError, match="only the leader"):
        await voter.report(3, trial_bytes=1)
    with pytest.raises(PeerCallError, match="invalid"):
        await voter.peers.handlers[PeerMethod.FITNESS](2, b"\xff")


async def assert_cooldown(voter: Voter, seconds: int, yielded_for: int = 0) -> None:
    for wait_s, expected in (seconds - 1, (True, yielded_for)), (1, (False, 0)):
        await asyncio.sleep(wait_s)
        report = await voter.report()
        assert (report.is_in_cooldown, report.yielded_for) == expected


@in_virtual_time
async def test_cooldown_doubles_until_the_member_has_not_led_for_long() -> None:
    voter = Voter()
    for pause_s, cooldown_s in (0, 30), (0, 60), (960, 120), (961, 30):
        await asyncio.sleep(pause_s)
        voter.replica.elect(1)
        voter.replica.elect(2)
        await assert_cooldown(voter, cooldown_s)


@pytest.mark.parametrize(("problem", "cooldown_s"), [(URGENT, 30), (Reason.ARCHIVE_ERRORS, 3600)])
@in_virtual_time
async def test_former_leader_reports_why_it_yielded(problem: Reason, cooldown_s: int) -> None:
    leader = await healthy_leader()
    leader.problems.add(problem)
    assert await leader.target() == 2
    leader.replica.elect(2)
    leader.policy.stop()
    await assert_cooldown(leader, cooldown_s, problem)

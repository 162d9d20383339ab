"""The cluster checks of `rusd doctor`: a check passes only with evidence from every member."""

from collections.abc import Iterable

import pytest

from rusd.cli.ctl.views import with_diagnosis
from rusd.diagnosis.archive_status import latest_archive_status
from rusd.diagnosis.cluster_checks import add_diagnosis
from rusd.diagnosis.findings import CLUSTER_CHECKS, DoctorCheck, Finding, Severity
from rusd.diagnosis.problems import Problem
from rusd.diagnosis.report import CheckOutcome, Diagnosis, diagnose
from rusd.diagnosis.standby_status import add_other_members
from rusd.pb import overview_pb2 as pb
from rusd.pb import standby_pb2
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE, AlarmMember, HashKVResponse, Member
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.runtime.time_format import format_time_span

NOW = 1_800_000_000


def cluster_view(size: int = 3, *, down: tuple[int, ...] = (), own: int = 1) -> pb.MembersResponse:
    """Returns member `own`'s view of a healthy cluster whose leader is m1."""
    response = pb.MembersResponse()
    response.header.member_id = own
    for number in range(1, size + 1):
        state = response.members.add(member=Member(ID=number, name=f"m{number}"))
        if number in down:
            state.error = "timeout"
        else:
            state.status.leader = 1
            state.report.time = 1000 * NOW
            state.report.last_backup = NOW
            state.report.checks.extend(set(DoctorCheck) - CLUSTER_CHECKS)
    return response


def diagnose_views(*views: pb.MembersResponse | str, hashes=None, has_read=False) -> Diagnosis:
    """Diagnoses each view as its member does, and combines them as `rusd doctor` does."""
    for view in views:
        if not isinstance(view, str):
            add_diagnosis(view, has_read=has_read)
    return diagnose({f"e{number}": each for number, each in enumerate(views, 1)}, hashes or {})


def checks_and_members(diagnosis: Diagnosis) -> list[tuple[str, str]]:
    return [(each.check, each.member) for each in diagnosis.findings]


@pytest.mark.parametrize("size", [1, 3, 5])
def test_healthy_cluster_passes_all_checks(size: int) -> None:
    assert set(map(diagnose_views(cluster_view(size)).outcome, DoctorCheck)) == {CheckOutcome.OK}


def test_findings_are_ordered_by_severity() -> None:
    response = cluster_view(down=(3,))
    response.members[1].report.time -= 60_000
    response.members[1].report.findings.add(check="quota", severity="critical", member="m2")
    response.alarms.extend(AlarmMember(memberID=each, alarm=NOSPACE) for each in (1, 3))
    assert checks_and_members(diagnose_views(response)) == [
        *(("alarms", "m1"), ("alarms", "m3"), ("quota", "m2")),
        *(("members", "m3"), ("quorum", ""), ("clocks", "m2")),
    ]


def test_member_checks_do_not_pass_without_each_members_report() -> None:
    older = cluster_view()
    older.members[2].ClearField("report")
    for response, reason in (
        (older, "runs an older version"),
        (cluster_view(down=(3,)), "does not respond"),
    ):
        diagnosis = diagnose_views(response)
        for check in set(DoctorCheck) - CLUSTER_CHECKS:
            assert diagnosis.outcome(check) is CheckOutcome.UNKNOWN
            assert diagnosis.incomplete[check] == f"m3 {reason}"


def test_finding_of_a_newer_version_is_kept() -> None:
    response = cluster_view()
    response.members[1].report.findings.add(check="new", severity="new", message="text")
    assert [each.message for each in diagnose_views(response).findings] == ["text"]


def test_quorum_check_reports_quorum_loss_and_a_missing_leader() -> None:
    assert "quorum is lost" in diagnose_views(cluster_view(down=(2, 3))).findings[0].message
    response = cluster_view()
    for each in response.members:
        each.status.leader = 0
    (finding,) = diagnose_views(response).findings
    assert (finding.check, finding.severity) == (DoctorCheck.QUORUM, Severity.CRITICAL)


@pytest.mark.parametrize(("down", "has_quorum"), [((4,), True), ((3, 4), False)])
def test_remedies_need_a_quorum_only_if_there_is_one(
    down: tuple[int, ...], has_quorum: bool
) -> None:
    response = cluster_view(4, down=down)
    response.alarms.add(memberID=1, alarm=NOSPACE)
    response.members[0].report.findings.add(check="quota", remedy="Delete keys")
    remedies = " ".join(each.remedy for each in diagnose_views(response).findings)
    for write in ("member remove", "Add or remove", "Delete keys", "alarm disarm"):
        assert (write in remedies) == has_quorum
    assert ("disaster-recovery.md" in remedies) != has_quorum


def test_voter_check_reports_even_numbers_and_ignores_learners() -> None:
    assert diagnose_views(cluster_view(2)).outcome(DoctorCheck.VOTERS) is CheckOutcome.PROBLEM
    response = cluster_view(4)
    assert checks_and_members(diagnose_views(response)) == [("voters", "")]
    response.members[3].member.isLearner = True
    assert not diagnose_views(response).findings


def test_snapshot_with_the_present_cas_may_be_from_any_member() -> None:
    response = cluster_view(3)
    for each in response.members:
        each.report.last_backup = 0
    first, second, _ = (each.report for each in response.members)
    first.last_backup, first.is_backup_outdated = NOW - 60, True
    (finding,) = diagnose_views(response).findings
    assert "older than the cluster's CAs" in finding.message
    second.last_backup = NOW
    assert not diagnose_views(response).findings


def test_backup_check_needs_a_recent_snapshot_or_archive() -> None:
    response = cluster_view(1)
    report = response.members[0].report
    for report.last_backup, text in (0, "no backup"), (NOW - 48 * 3600, "48 hours old"):
        (finding,) = diagnose_views(response).findings
        assert text in finding.message
    report.archive.recovery_point_age_ms = 1000
    assert not diagnose_views(response).findings
    report.last_backup = NOW
    report.archive.failure = "access denied"
    (finding,) = diagnose_views(response).findings
    assert "access denied (the newest restorable point is 1 s old)" in finding.message


def test_upgrade_check_reports_the_next_step() -> None:
    response = cluster_view()
    response.next_step = "Restart m2."
    assert [(each.check, each.remedy) for each in diagnose_views(response).findings] == [
        (DoctorCheck.UPGRADE, "Restart m2")
    ]


def test_failed_endpoint_is_a_finding_beside_the_report_of_another() -> None:
    diagnosis = diagnose_views("waiting for m2", cluster_view())
    assert [each.message for each in diagnosis.findings] == [
        "the request to e1 failed: waiting for m2"
    ]
    assert diagnosis.outcome(DoctorCheck.HISTORY) is CheckOutcome.UNKNOWN
    assert diagnosis.outcome(DoctorCheck.QUORUM) is CheckOutcome.OK
    assert CheckOutcome.OK not in map(diagnose_views("waiting for m2").outcome, DoctorCheck)


def test_endpoints_of_different_clusters_are_a_history_conflict() -> None:
    foreign = cluster_view(own=2)
    foreign.header.cluster_id = 7
    assert not diagnose_views(cluster_view(), cluster_view(own=2)).findings
    for other in foreign, cluster_view(1):
        assert checks_and_members(diagnose_views(cluster_view(), other)) == [("history", "")]


def test_isolated_endpoint_contributes_its_findings_but_not_its_view_of_quorum() -> None:
    isolated = cluster_view(down=(1, 2), own=3)
    isolated.members[2].report.findings.add(check="quarantine", severity="warning", member="m3")
    diagnosis = diagnose_views(isolated, cluster_view(down=(3,)))
    assert checks_and_members(diagnosis) == [
        ("members", "m3"),
        ("quorum", ""),
        ("quarantine", "m3"),
    ]
    assert {each.severity for each in diagnosis.findings} == {Severity.WARNING}


@pytest.mark.parametrize("doubt", ["", "diverged", "older version", "no quorum of hashes"])
def test_corrupt_alarm_advises_an_empty_directory_only_without_doubt(doubt: str) -> None:
    response = cluster_view()
    response.alarms.add(memberID=0 if doubt == "no quorum of hashes" else 2, alarm=CORRUPT)
    if doubt == "diverged":
        conflict = Finding(DoctorCheck.HISTORY, Severity.CRITICAL, "", "")
        response.members[1].report.findings.append(conflict.to_proto("m2"))
    elif doubt == "older version":
        response.members[1].ClearField("report")
    (alarm,) = (
        each for each in diagnose_views(response).findings if each.check is DoctorCheck.ALARMS
    )
    assert ("empty data directory" in alarm.remedy) == (not doubt)


def test_hash_check_compares_only_equal_revision_ranges() -> None:
    def with_third(third: HashKVResponse | str) -> Diagnosis:
        same = HashKVResponse(hash=1)
        return diagnose_views(cluster_view(), hashes={1: same, 2: same, 3: third})

    assert with_third(HashKVResponse(hash=1)).outcome(DoctorCheck.HASHES) is CheckOutcome.OK
    assert checks_and_members(with_third(HashKVResponse(hash=2))) == [("hashes", "m3")]
    assert with_third("timeout").outcome(DoctorCheck.HASHES) is CheckOutcome.UNKNOWN
    compacted = HashKVResponse(hash=2, compact_revision=5)
    assert with_third(compacted).outcome(DoctorCheck.HASHES) is CheckOutcome.UNKNOWN


def test_no_remedy_disarms_a_fence_or_repairs_a_member_for_it() -> None:
    response = cluster_view()
    response.alarms.add(memberID=FENCE_PREFIX | 7, alarm=CORRUPT)
    response.alarms.add(memberID=1, alarm=NOSPACE)
    fence, no_space = diagnose_views(response).findings
    assert "fenced" in fence.message
    assert "empty data directory" not in fence.remedy
    assert "alarm disarm" not in fence.remedy + no_space.remedy


def test_standby_is_not_told_to_back_up_an_incomplete_copy() -> None:
    response = cluster_view()
    for each in response.members:
        each.report.last_backup = 0
        each.report.standby.state.phase = standby_pb2.SEEDING
    diagnosis = diagnose_views(response)
    assert not diagnosis.findings
    assert diagnosis.incomplete.keys() == {DoctorCheck.BACKUP, DoctorCheck.HASHES}


def test_standby_status_through_a_follower_has_the_leaders_current_problem() -> None:
    response = cluster_view(own=2)
    leader = response.members[0].report.standby
    leader.state.version = 1
    leader.problem = "seed: no space"
    for version, problem in ((1, "m1: seed: no space"), (2, "")):
        status = standby_pb2.StatusResponse(state=standby_pb2.State(version=version))
        add_other_members(status, response)
        assert status.problem == problem


def test_backup_that_is_dated_in_the_future_does_not_pass() -> None:
    view = cluster_view(1)
    view.members[0].report.last_backup = NOW + 3600
    assert diagnose_views(view).outcome(DoctorCheck.BACKUP) is CheckOutcome.PROBLEM


def messages(*views: pb.MembersResponse) -> list[str]:
    return [
        f"{each.severity}/{each.member}: {each.message}" for each in diagnose_views(*views).findings
    ]


def without_leader(view: pb.MembersResponse, members: Iterable[int]) -> pb.MembersResponse:
    for number in members:
        view.members[number - 1].status.leader = 0
    return view


M3_DOWN = "warning/m3: does not respond (timeout)"
AT_RISK = "warning/: one more failure loses quorum: 2 of 3 voters are available"


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (cluster_view(2), ["warning/: 2 voters tolerate no more failures than 1"]),
        (cluster_view(5, down=(3,)), [M3_DOWN]),
        (cluster_view(down=(3,)), [M3_DOWN, AT_RISK]),
        (without_leader(cluster_view(), [3]), ["warning/m3: has no leader", AT_RISK]),
        (
            without_leader(cluster_view(), [1, 2, 3]),
            ["critical/: there is no leader, so writes fail"],
        ),
    ],
)
def test_quorum_findings_count_the_voters_that_follow_the_leader(
    view: pb.MembersResponse, expected: list[str]
) -> None:
    assert messages(view) == expected


def test_diverged_voter_reduces_the_quorum_but_an_absent_read_replica_does_not() -> None:
    view = cluster_view(4, down=(4,))
    view.members[3].member.CopyFrom(Member(ID=0xAB, isLearner=True, isReadReplica=True))
    conflict = Finding(DoctorCheck.HISTORY, Severity.CRITICAL, "diverged", "", "m2")
    for reporter in view.members[:2]:
        reporter.report.findings.append(conflict.to_proto(reporter.member.name))
    assert messages(view) == [
        "critical/m2: diverged",
        "warning/m2: does not serve clients",
        "warning/ab: has not started yet; it is a read replica, so the quorum is not affected",
        AT_RISK,
    ]


def test_incomplete_checks_say_which_evidence_is_missing() -> None:
    assert diagnose_views(without_leader(cluster_view(1), [1])).incomplete == dict.fromkeys(
        ("history", "backup", "alarms"), "there is no leader"
    )
    removed = cluster_view(own=9)
    removed.next_step = "Restart m2."
    removed.members[1].report.incomplete_checks["links"] = "no connection"
    unknown = DoctorCheck.CLOCKS, DoctorCheck.BACKUP, DoctorCheck.UPGRADE
    reasons = dict.fromkeys(unknown, "the endpoint does not report its own state")
    assert diagnose_views(removed) == Diagnosis(
        [], {**reasons, DoctorCheck.LINKS: "m2: no connection"}
    )
    assert (
        diagnose_views(cluster_view(down=(3,))).incomplete[DoctorCheck.UPGRADE]
        == "m3 does not respond"
    )


@pytest.mark.parametrize(
    ("instances", "is_split"), [((5, 5), False), ((5, 0), False), ((0, 5), False), ((5, 6), True)]
)
def test_two_processes_with_one_member_id_are_two_clusters(
    instances: tuple[int, int], is_split: bool
) -> None:
    views = cluster_view(1), cluster_view(1)
    for view, instance in zip(views, instances, strict=True):
        view.members[0].report.instance_id = instance
    views[1].members[0].report.findings.add(check="quota", member="m1")
    diagnosis = diagnose_views(*views)
    assert checks_and_members(diagnosis) == [("history", ""), ("quota", "m1")] * is_split
    assert set(diagnosis.incomplete) == (set(DoctorCheck) - {"endpoints"} if is_split else set())


def test_alarm_findings_name_the_member_and_suit_the_state_of_the_cluster() -> None:
    view = cluster_view()
    for member, alarm in (0, NOSPACE), (0xAB, CORRUPT), (FENCE_PREFIX | 7, CORRUPT), (1, None):
        view.alarms.add(memberID=member, alarm=alarm)
    no_space, corrupt, fence = diagnose_views(view).findings
    assert (no_space.member, corrupt.member, fence.member) == ("", "ab", "")
    assert no_space.remedy.startswith("Delete keys and compact, raise")
    view.members[0].report.standby.state.phase = standby_pb2.SEEDING
    assert "compact on the source" in diagnose_views(view).findings[0].remedy
    _, corrupt, *_ = diagnose_views(without_leader(view, [2, 3])).findings
    assert corrupt.remedy.startswith("Do not delete any data directory")


def test_clock_and_backup_checks_tolerate_one_second_and_one_day() -> None:
    view = cluster_view()
    for each in view.members:
        each.report.last_backup = 0
    view.members[0].report.last_backup = NOW - 24 * 3600
    view.members[1].report.time -= 1000
    assert messages(view) == []
    view.members[0].report.time += 1
    assert messages(view) == [
        "warning/m2: its clock differs from that of m1 by 1 s",
        "warning/: the last backup is 24 hours old",
    ]


def test_archive_status_is_the_leaders_or_else_the_most_recent() -> None:
    view = cluster_view()
    leader, older, newer = (each.report.archive for each in view.members)
    leader.failure = "denied"
    older.recovery_point_age_ms = 2
    newer.recovery_point_age_ms = 1
    assert messages(view) == [
        "critical/: archiving is failing: denied (no restorable point is known)"
    ]
    assert latest_archive_status(without_leader(view, [1])) == newer


def test_time_span_uses_the_largest_unit_of_which_it_has_two() -> None:
    spans = map(format_time_span, (119, 120, 7199, 7200, 172_799, 172_800))
    assert list(spans) == ["119 s", "2 minutes", "120 minutes", "2 hours", "48 hours", "2 days"]


def test_standby_status_comes_from_the_newest_state_and_then_from_the_leader() -> None:
    view = cluster_view()
    leader, *followers = (each.report.standby for each in view.members)
    leader.activity = "seeding"
    for each in followers:
        each.activity = each.problem = "waiting"
    status = standby_pb2.StatusResponse()
    add_other_members(status, view)
    assert (status.activity, status.problem) == ("seeding", "m2: waiting")
    for phase in standby_pb2.SEEDING, standby_pb2.INSTALLING:
        followers[1].state.CopyFrom(standby_pb2.State(version=1, phase=phase, has_copy=True))
        assert bool(diagnose_views(view).incomplete) == (phase == standby_pb2.INSTALLING)


def test_absent_voters_and_read_replicas_make_no_quorum() -> None:
    view = without_leader(cluster_view(down=(2, 3)), [1])
    assert messages(view)[0].endswith("1 of 3 voters are available and 2 are required")
    view.members[2].member.isReadReplica = True
    hashes = {member: HashKVResponse(hash=member % 2) for member in (1, 2, 3)}
    assert checks_and_members(diagnose_views(view, hashes=hashes))[0] == ("hashes", "")


def test_members_that_report_a_conflict_count_as_stopped_only_if_their_problem_stops_them() -> None:
    view = cluster_view(down=(3,))
    for each in view.members[:2]:
        each.report.findings.add(check="history", severity="critical", member=each.member.name)
    assert messages(view)[2:] == [M3_DOWN, AT_RISK]
    assert "there is no leader" in messages(without_leader(view, [1, 2]))[2]
    view.members[1].report.findings[0].id = Problem.LOG_DIVERGED.id
    assert "quorum is lost" in messages(view)[2]


def test_successful_read_refutes_a_lost_quorum() -> None:
    diagnosis = diagnose_views(cluster_view(down=(2, 3)), has_read=True)
    assert diagnosis.outcome(DoctorCheck.QUORUM) is CheckOutcome.UNKNOWN


def test_alarm_of_a_full_disk_concerns_only_its_member() -> None:
    view = cluster_view()
    view.alarms.add(memberID=1, alarm=NOSPACE)
    assert messages(view) == ["critical/m1: writes are rejected (alarm NOSPACE)"]
    view.members[0].report.findings.add(check="disk-space", severity="critical", member="m1")
    assert "writes through this member are rejected" in messages(view)[0]


def test_endpoint_with_the_only_wrong_clock_is_the_one_reported() -> None:
    view = cluster_view()
    view.members[0].report.time += 600_000
    assert messages(view) == ["warning/m1: its clock differs from that of m2 by 600 s"]


def test_failed_endpoint_withdraws_the_members_advice_to_replace_data() -> None:
    view = cluster_view()
    view.alarms.add(memberID=2, alarm=CORRUPT)
    assert diagnose_views(view).findings[0].commands == (("ctl", "alarm", "disarm"),)
    _, alarm = diagnose_views(view, "timeout").findings
    assert alarm.remedy.startswith("Do not delete")
    assert not alarm.commands


def test_view_of_version_0_4_0_gets_a_diagnosis() -> None:
    view = with_diagnosis(without_leader(cluster_view(down=(2, 3)), [1]))
    assert view.findings[0].id == Problem.QUORUM_LOST.id
    assert [each.health for each in view.members] == ["unhealthy", "unreachable", "unreachable"]
    assert with_diagnosis(cluster_view()).checks["quota"] == "the endpoint runs an older version"


def test_remedy_fits_how_the_cluster_was_made() -> None:
    view = cluster_view(down=(2, 3))
    assert not diagnose_views(view).findings[0].commands
    view.members[0].report.extensions.append("pki")
    assert diagnose_views(view).findings[0].commands == (("recover",),)
    view.members[0].report.machine_dir = "/a b"
    finding = diagnose_views(view).findings[0].with_flags(["--context=c"])
    assert finding.commands == (("recover", "--dir=/a b"),)


def test_member_that_lags_is_reported() -> None:
    view = cluster_view()
    for each, applied in zip(view.members, (5001, 1, 0), strict=True):
        each.status.raftIndex = 5001
        each.status.raftAppliedIndex = applied
    assert messages(view) == ["warning/m3: lags by 5001 Raft entries"]
    assert [each.health for each in view.members] == ["ok", "ok", "warning"]

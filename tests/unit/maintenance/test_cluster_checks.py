"""The cluster checks of `rusd doctor`: a check passes only with evidence from every member."""

import pytest

from rusd.maintenance.cluster_checks import CheckOutcome, Diagnosis, diagnose
from rusd.maintenance.diagnostics import CLUSTER_CHECKS, DoctorCheck, Finding, Severity
from rusd.maintenance.standby_status import add_other_members
from rusd.pb import overview_pb2 as pb
from rusd.pb import standby_pb2
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE, AlarmMember, HashKVResponse, Member
from rusd.runtime.replicated_rules import FENCE_PREFIX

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


def diagnose_views(*views: pb.MembersResponse | str) -> Diagnosis:
    return diagnose({f"e{number}": each for number, each in enumerate(views, 1)}, {})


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
        return diagnose({"e": cluster_view()}, {1: same, 2: same, 3: third})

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

"""The checks that compare members: quorum, alarms, settings, clocks and backups. They work on
reports that were already collected, and do no I/O.

A check passes only if all the data that it needs is present. Otherwise it is reported as unknown.
"""

from collections.abc import Iterator
from math import inf
from typing import Final

from rusd.diagnosis.archive_status import (
    describe_recovery_point,
    latest_archive_status,
    recovery_point_age,
)
from rusd.diagnosis.findings import (
    CLUSTER_CHECKS,
    DoctorCheck,
    Finding,
    Severity,
    by_urgency,
    display_name,
)
from rusd.diagnosis.hashes import UNKNOWN_MEMBER_ID
from rusd.diagnosis.problems import KEEP_DATA_ADVICE, Problem
from rusd.diagnosis.standby_status import is_copy_incomplete, is_standby
from rusd.diagnosis.views import (
    NO_QUORUM_IDS,
    apply_lag,
    has_leader,
    responder_state,
    responding_members,
    snapshot_age_s,
)
from rusd.pb.overview_pb2 import MembersResponse, MemberState
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE, AlarmType
from rusd.raft.quorum import quorum_size
from rusd.runtime.fences import is_fence_alarm

_MAX_CLOCK_SKEW_S: Final = 1.0
_MAX_APPLY_LAG_ENTRIES: Final = 5000
_MAX_BACKUP_AGE_S: Final = 24 * 3600
_QUORUM_FIRST_ADVICE: Final = "Restore the quorum first"
_CHECKS_REMEDIED_BY_WRITES: Final = (DoctorCheck.VOTERS, DoctorCheck.QUOTA, DoctorCheck.UPGRADE)
_STOPPED_IDS: Final = (Problem.LOG_LOST.id, Problem.LOG_DIVERGED.id, Problem.LOST_HISTORY.id)


def add_diagnosis(view: MembersResponse, *, has_read: bool = False) -> None:
    """Sets the `findings` and the `checks` of a view, and the `health` of each member.

    `has_read` is whether a linearizable read has succeeded since, which proves a quorum.
    """
    incomplete = _incomplete_checks(view)
    # A member and its leader may both report its diverged log. Only the member knows its paths.
    reported = sorted(
        ((state, Finding.from_proto(x)) for state in view.members for x in state.report.findings),
        key=lambda pair: pair[1].member == display_name(pair[0].member),
    )
    findings = list({(each.key, each.message): each for _, each in reported}.values())
    is_one_history = DoctorCheck.HISTORY not in {*incomplete, *(each.check for each in findings)}
    stopped = _stopped_members(view)
    findings += _check_quorum(view, stopped)
    # Safety: the remedy for a lost quorum can discard writes. Members that are merely slow to
    # report must not lead an operator there.
    if has_read and any(each.id in NO_QUORUM_IDS for each in findings):
        findings = [each for each in findings if each.id not in NO_QUORUM_IDS]
        incomplete[DoctorCheck.QUORUM] = "the member has a leader, but no quorum reported in time"
    can_commit = (DoctorCheck.QUORUM, Severity.CRITICAL) not in {
        (each.check, each.severity) for each in findings
    }
    findings += _check_alarms(view, is_one_history=is_one_history, can_commit=can_commit)
    findings += _check_members(view, stopped, can_commit=can_commit)
    findings += _check_settings(view)
    if responder_state(view).report.time:
        findings += _check_clocks(view)
        if DoctorCheck.BACKUP not in incomplete:
            findings += _check_backup(view)
    if view.next_step and DoctorCheck.UPGRADE not in incomplete:
        findings.append(_describe_upgrade(view, findings))
    view.ClearField("findings")
    for each in sorted(findings, key=by_urgency):
        is_futile = not can_commit and each.check in _CHECKS_REMEDIED_BY_WRITES
        advised = each.with_advice(_QUORUM_FIRST_ADVICE) if is_futile else each
        view.findings.append(advised.to_proto())
    view.checks.update({each.value: incomplete.get(each, "") for each in DoctorCheck})
    for state in view.members:
        state.health = _health(state, findings)


def _health(state: MemberState, findings: list[Finding]) -> str:
    if not state.HasField("status"):
        return "unreachable"
    severities = {each.severity for each in findings if each.member == display_name(state.member)}
    if state.status.errors or not state.status.leader or Severity.CRITICAL in severities:
        return "unhealthy"
    return "warning" if severities else "ok"


def _machine(view: MembersResponse) -> str | None:
    """Returns the result of `machine_dir` for the member that has sent `view`."""
    report = responder_state(view).report
    return report.machine_dir if "pki" in report.extensions else None


def _stopped_members(view: MembersResponse) -> set[int]:
    """Returns the IDs of the members that have stopped because of their history.

    A member that serves also reports a conflict, under its own name. So a member counts only if
    another one names it, or if its problem is one that stops it.
    """
    names = {
        each.member
        for state in view.members
        for each in state.report.findings
        if each.id in _STOPPED_IDS
        or (each.check == DoctorCheck.HISTORY and each.member != display_name(state.member))
    }
    return {each.member.ID for each in view.members if display_name(each.member) in names}


def _incomplete_checks(view: MembersResponse) -> dict[DoctorCheck, str]:
    """Returns the `rusd doctor` checks that cannot be completed, each with the reason: a member
    does not respond, runs an older version or lacks evidence, or there is no leader.
    """
    missing: dict[DoctorCheck, str] = {}
    for check in set(DoctorCheck) - CLUSTER_CHECKS:
        reasons = [
            f"{display_name(each.member)} "
            + ("runs an older version" if each.HasField("status") else "does not respond")
            for each in view.members
            if check not in each.report.checks
        ]
        reasons += [
            f"{display_name(each.member)}: {each.report.incomplete_checks[check]}"
            for each in view.members
            if check in each.report.incomplete_checks
        ]
        if reasons:
            missing[check] = ", ".join(reasons)
    if silent := [
        display_name(each.member) for each in view.members if not each.HasField("status")
    ]:
        reason = ", ".join(f"{name} does not respond" for name in silent)
        for check in (DoctorCheck.CLOCKS, DoctorCheck.BACKUP, DoctorCheck.UPGRADE):
            missing.setdefault(check, reason)
    if not has_leader(view):
        # Without a leader, these checks are unreliable: some diverged logs are detected only
        # through a leader's messages, only a leader writes the archive, and a member's list of
        # alarms may be outdated.
        for check in (DoctorCheck.HISTORY, DoctorCheck.BACKUP, DoctorCheck.ALARMS):
            missing.setdefault(check, "there is no leader")
    if is_copy_incomplete(view):
        for check in (DoctorCheck.HASHES, DoctorCheck.BACKUP):
            missing.setdefault(check, "the standby is still copying its source")
    if not responder_state(view).report.time:
        for check in (DoctorCheck.CLOCKS, DoctorCheck.BACKUP, DoctorCheck.UPGRADE):
            missing.setdefault(check, "the endpoint does not report its own state")
    return missing


def _check_alarms(
    view: MembersResponse, *, is_one_history: bool, can_commit: bool
) -> Iterator[Finding]:
    """Yields a finding for each NOSPACE or CORRUPT alarm.

    `is_one_history` is true if divergent Raft logs are ruled out. `can_commit` is false without a
    quorum or a leader.
    """
    names = {each.member.ID: display_name(each.member) for each in view.members}
    fences = [each for each in view.alarms if is_fence_alarm(each.alarm, each.memberID, names)]
    own = responder_state(view)
    causes = {each.check for each in own.report.findings if each.severity == Severity.CRITICAL}
    for alarm in view.alarms:
        name = names.get(alarm.memberID, f"{alarm.memberID:x}" if alarm.memberID else "")
        is_space = alarm.alarm == NOSPACE
        cause = DoctorCheck.DISK_SPACE if is_space else DoctorCheck.HISTORY
        if alarm in fences:
            yield Problem.FENCED.found(
                "a standby or `rusd snapshot save --fence` has fenced this cluster, which serves "
                f"no writes or linearizable reads (alarm CORRUPT {name}); no data is corrupt",
                subject=name,
            )
        elif alarm.memberID == own.member.ID and cause in causes:
            # The member shows this alarm only to its own clients, and it stops no other member.
            problem = Problem.LOCAL_NOSPACE_ALARM if is_space else Problem.LOCAL_CORRUPT_ALARM
            kind = AlarmType.Name(alarm.alarm)
            yield problem.found(f"writes through this member are rejected (alarm {kind})", name)
        elif is_space:
            where = " on the source" if is_standby(view) else ""
            message = "writes are rejected (alarm NOSPACE)"
            finding = Problem.NOSPACE_ALARM.found(message, name, where=where)
            if not can_commit:
                yield finding.with_advice(f"Free disk space if it is low. {_QUORUM_FIRST_ADVICE}")
            elif fences:
                # `alarm disarm` would clear the fence too.
                advice = f"Delete keys and compact{where}, raise the quota, or free disk space"
                yield finding.with_advice(advice)
            else:
                yield finding
        elif alarm.alarm == CORRUPT:
            message = "writes are rejected because the members' data differs (alarm CORRUPT)"
            finding = Problem.CORRUPT_ALARM.found(message, name, name=name)
            # CORRUPT is also raised if the members' Raft logs have diverged, and the member that it
            # names may then have the only copy of some writes. So advise replacing its data only
            # if divergence is ruled out and a quorum agrees on the good copy.
            is_certain = is_one_history and can_commit and alarm.memberID != UNKNOWN_MEMBER_ID
            yield finding if is_certain else finding.with_advice(KEEP_DATA_ADVICE)


def _check_members(
    view: MembersResponse, stopped: set[int], *, can_commit: bool
) -> Iterator[Finding]:
    """Reports unavailable members, including the `_stopped_members`, and those that lag."""
    for each in view.members:
        member = each.member
        name = display_name(member)
        if not each.HasField("status"):
            problem = Problem.MEMBER_DOWN if member.name else Problem.MEMBER_UNSTARTED
            message = f"does not respond ({each.error})" if member.name else "has not started yet"
            how = f" at {', '.join(member.peerURLs)}"
            if member.isReadReplica:
                message += "; it is a read replica, so the quorum is not affected"
                how += " with --join and" if _machine(view) is None else " with"
                how += " --read-replica"
            finding = problem.found(
                message, name, id=f"{member.ID:x}", how=how, machine=_machine(view)
            )
            yield finding if can_commit else finding.with_advice("Start it and check its log")
        elif member.ID in stopped:
            yield Problem.MEMBER_STOPPED.found("does not serve clients", name)
        elif has_leader(view) and not each.status.leader:
            yield Problem.MEMBER_LEADERLESS.found("has no leader", name)
        elif (lag := apply_lag(view, each)) > _MAX_APPLY_LAG_ENTRIES:
            yield Problem.MEMBER_LAGGING.found(f"lags by {lag} Raft entries", name)


def _check_quorum(view: MembersResponse, stopped: set[int]) -> Iterator[Finding]:
    """Reports the quorum and the number of voters. A critical finding means that writes fail."""
    is_led = has_leader(view)
    voters = [each for each in view.members if not each.member.isLearner]
    available = sum(
        each.member.ID not in stopped and bool(each.status.leader or not is_led)
        for each in voters
        if each.HasField("status")
    )
    quorum = quorum_size(len(voters))
    count = f"{available} of {len(voters)} voters are available"
    if available < quorum:
        message = f"quorum is lost, so writes fail: {count} and {quorum} are required"
        name = display_name(responder_state(view).member)
        yield Problem.QUORUM_LOST.found(message, name=name, machine=_machine(view))
    elif not is_led:
        yield Problem.NO_LEADER.found("there is no leader, so writes fail")
    elif available == quorum < len(voters):
        yield Problem.QUORUM_AT_RISK.found(f"one more failure loses quorum: {count}")
    if len(voters) % 2 == 0:
        message = f"{len(voters)} voters tolerate no more failures than {len(voters) - 1}"
        yield Problem.EVEN_VOTERS.found(message)


def _check_settings(view: MembersResponse) -> Iterator[Finding]:
    """Reports each setting to which the members' own flags give different values."""
    values_by_name: dict[str, dict[str, str]] = {}
    for state in view.members:
        for setting in state.report.own_settings:
            values_by_name.setdefault(setting.name, {})[display_name(state.member)] = setting.value
    for name, values in values_by_name.items():
        if len(set(values.values())) > 1:
            listed = ", ".join(f"{each} has {values[each] or 'none'}" for each in sorted(values))
            message = f"the members differ in --{name}: {listed}"
            yield Problem.SETTINGS_DIFFER.found(message, subject=name, name=name)


def _check_clocks(view: MembersResponse) -> Iterator[Finding]:
    """Compares the clocks with the endpoint's, unless that agrees with no other and others do."""

    def skew_s(one: MemberState, other: MemberState) -> float:
        return abs(one.report.time - other.report.time) / 1000

    states = [each for each in responding_members(view) if each.report.time]
    reference = max(
        [responder_state(view), *states],
        key=lambda one: sum(skew_s(one, other) <= _MAX_CLOCK_SKEW_S for other in states) > 1,
    )
    for each in states:
        if (skew := skew_s(each, reference)) > _MAX_CLOCK_SKEW_S:
            name = display_name(reference.member)
            message = f"its clock differs from that of {name} by {skew:.0f} s"
            yield Problem.CLOCKS_DIFFER.found(message, display_name(each.member))


def _describe_upgrade(view: MembersResponse, findings: list[Finding]) -> Finding:
    is_ready = (
        len({each.rusd_version for each in view.members}) == 1
        and all(each.report.level > view.level for each in view.members)
        and all(each.check is not DoctorCheck.REJOIN for each in findings)
    )
    problem = Problem.UPGRADE_UNFINALIZED if is_ready else Problem.UPGRADE_UNFINISHED
    return problem.found("an upgrade is in progress", step=view.next_step.removesuffix("."))


def _check_backup(view: MembersResponse) -> Iterator[Finding]:
    if (archive := latest_archive_status(view)) is not None:
        if archive.failure:
            age = describe_recovery_point(recovery_point_age(archive))
            yield Problem.ARCHIVE_FAILS.found(f"archiving is failing: {archive.failure} ({age})")
    elif (age_s := snapshot_age_s(view)) == inf:
        yield Problem.NO_BACKUP.found(
            "no backup of this cluster is known to have left its machines"
        )
    elif age_s > _MAX_BACKUP_AGE_S:
        yield Problem.NO_BACKUP.found(f"the last backup is {age_s / 3600:.0f} hours old")
    elif all(x.report.is_backup_outdated for x in view.members if x.report.last_backup):
        yield Problem.NO_BACKUP.found(
            "the last snapshot is older than the cluster's CAs or its recovery key"
        )

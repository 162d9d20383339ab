"""The `rusd doctor` checks that compare members: quorum, alarms, hashes, clocks and backups. They
work on responses that were already collected, and do no I/O.

A check passes only if all the data that it needs is present. Otherwise it is reported as unknown.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import combinations, starmap
from typing import Final

from rusd.config.go_literals import format_name
from rusd.maintenance.archive_status import (
    describe_recovery_point,
    latest_archive_status,
    recovery_point_age,
)
from rusd.maintenance.corruption_check import UNKNOWN_MEMBER_ID, find_corrupt_members
from rusd.maintenance.diagnostics import (
    CLUSTER_CHECKS,
    DoctorCheck,
    Finding,
    Severity,
    display_name,
)
from rusd.maintenance.standby_status import is_copy_incomplete, is_standby
from rusd.pb.overview_pb2 import MembersResponse, MemberState
from rusd.pb.quota_pb2 import QuotaStatus
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE, AlarmType, HashKVResponse, Member
from rusd.raft.quorum import quorum_size
from rusd.statemachine.standby import is_fence_alarm

_MAX_CLOCK_SKEW_S: Final = 1.0
_NEAR_PREFIX_QUOTA_FRACTION: Final = 0.8
_MAX_BACKUP_AGE_S: Final = 24 * 3600
_DO_NOT_DELETE_DATA_ADVICE: Final = (
    "Do not delete any data directory: it may hold the only copy of some writes"
)
_FENCE_ADVICE: Final = (
    "Use the cluster that has taken over; on a standby, run `rusd standby status`. Do not disarm "
    "the alarm, which could leave two primaries: see docs/operations/runbooks.md#clusterfenced"
)
_QUORUM_ADVICE: Final = (
    "Start or reconnect the unavailable members. If they are permanently lost, or were added by "
    "mistake, run `rusd recover` on a machine from `rusd init` or `rusd join`; otherwise see "
    "docs/operations/disaster-recovery.md#permanent-quorum-loss"
)
_QUORUM_FIRST_ADVICE: Final = "Restore the quorum first, then run `rusd doctor` again"
_CHECKS_REMEDIED_BY_WRITES: Final = (DoctorCheck.VOTERS, DoctorCheck.QUOTA, DoctorCheck.UPGRADE)


class CheckOutcome(StrEnum):
    """The result of one `rusd doctor` check."""

    OK = "ok"
    PROBLEM = "problem"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The results of all `rusd doctor` checks."""

    findings: Sequence[Finding]
    """The problems found, the most urgent first."""
    incomplete: Mapping[DoctorCheck, str]
    """The checks that could not be completed, for example because a member did not respond, each
    with the reason.
    """

    def outcome(self, check: DoctorCheck) -> CheckOutcome:
        """Returns whether a `rusd doctor` check passed, found a problem, or could not be
        completed.
        """
        if any(each.check is check for each in self.findings):
            return CheckOutcome.PROBLEM
        return CheckOutcome.UNKNOWN if check in self.incomplete else CheckOutcome.OK

    @property
    def can_commit(self) -> bool:
        """Whether no finding says that all writes fail for lack of a quorum or a leader."""
        return _can_commit(self.findings)


def _can_commit(findings: Sequence[Finding]) -> bool:
    return not any(
        each.check is DoctorCheck.QUORUM and each.severity is Severity.CRITICAL for each in findings
    )


def most_complete_view(views: Sequence[MembersResponse]) -> MembersResponse:
    """Returns the most complete of several endpoints' cluster status responses. It prefers one that
    includes the leader's status, and then the one with the most responding members.
    """
    return max(views, key=lambda view: (_has_leader(view), len(_responding_members(view))))


def diagnose(
    responses: Mapping[str, MembersResponse | str],
    hashes: Mapping[int, HashKVResponse | str],
    *,
    has_read: bool = False,
) -> Diagnosis:
    """Runs all `rusd doctor` checks on the collected responses, and returns the problems found.

    Args:
        responses: by endpoint, its view of the cluster or the error with which it failed.
        hashes: by ID of each voter and responding read replica in the `most_complete_view`, its
        hash at a common revision or an error.
        has_read: whether a linearizable read has succeeded since, which proves a quorum.
    """
    findings = [
        Finding(
            DoctorCheck.ENDPOINTS,
            Severity.CRITICAL,
            f"the request to {endpoint} failed: {error}",
            "Check the endpoint, your credentials and that member's log. If it has no leader, "
            "check that a quorum of the members runs, and run `rusd doctor --data-dir DIR` on its "
            "machine, which needs no login",
        )
        for endpoint, error in responses.items()
        if isinstance(error, str)
    ]
    views = {endpoint: each for endpoint, each in responses.items() if not isinstance(each, str)}
    if not views:
        unchecked = (each for each in DoctorCheck if each is not DoctorCheck.ENDPOINTS)
        return Diagnosis(findings, dict.fromkeys(unchecked, "no endpoint returned a report"))
    view = most_complete_view(list(views.values()))
    states = _all_member_states(view, list(views.values()))
    incomplete = _incomplete_checks(view, states)
    if len(views) < len(responses):
        incomplete.setdefault(DoctorCheck.HISTORY, "not every endpoint returned a report")
    if split := list(_check_cluster_identity(views)):
        findings += split
        for check in set(DoctorCheck) - {DoctorCheck.ENDPOINTS}:
            incomplete.setdefault(check, "the endpoints are not one cluster")
    findings += [Finding.from_proto(each) for state in states for each in state.report.findings]
    has_conflict = any(each.check is DoctorCheck.HISTORY for each in findings)
    is_one_history = not has_conflict and DoctorCheck.HISTORY not in incomplete
    stopped = _stopped_members(view)
    quorum_findings = list(_check_quorum(view, stopped))
    if has_read and not _can_commit(quorum_findings):
        # Safety: the remedy for a lost quorum can discard writes. Members that are merely slow to
        # report must not lead an operator there.
        quorum_findings = [each for each in quorum_findings if each.check is not DoctorCheck.QUORUM]
        incomplete[DoctorCheck.QUORUM] = "a quorum serves reads, but did not report in time"
    findings += quorum_findings
    can_commit = _can_commit(findings)
    findings += _check_alarms(
        list(views.values()), is_one_history=is_one_history, can_commit=can_commit
    )
    findings += _check_members(view, stopped, can_commit=can_commit)
    if reason := _why_hashes_are_incomplete(view, hashes):
        incomplete[DoctorCheck.HASHES] = reason
    findings += _check_hashes(view, hashes)
    findings += _check_settings(states)
    if now_ms := responder_state(view).report.time:
        findings += _check_clocks(view)
        if DoctorCheck.BACKUP not in incomplete:
            findings += _check_backup(view, now_ms / 1000)
    if view.next_step and DoctorCheck.UPGRADE not in incomplete:
        step = view.next_step.removesuffix(".")
        findings.append(
            Finding(DoctorCheck.UPGRADE, Severity.WARNING, "an upgrade is in progress", step)
        )
    if not can_commit:
        findings = [
            replace(each, remedy=_QUORUM_FIRST_ADVICE)
            if each.check in _CHECKS_REMEDIED_BY_WRITES
            else each
            for each in findings
        ]
    # Remove duplicates, such as an alarm that several endpoints report, or a diverged log that both
    # its member and the leader report.
    ordered = sorted(
        dict.fromkeys(findings),
        key=lambda each: (list(Severity).index(each.severity), list(DoctorCheck).index(each.check)),
    )
    return Diagnosis(ordered, incomplete)


def _responding_members(view: MembersResponse) -> list[MemberState]:
    return [each for each in view.members if each.HasField("status")]


def _has_leader(view: MembersResponse) -> bool:
    return any(each.status.leader == each.member.ID for each in _responding_members(view))


def _stopped_members(view: MembersResponse) -> set[int]:
    """Returns the IDs of the members that have stopped because their Raft log has diverged.

    A member that serves also reports the conflict, under its own name. So a member counts only if
    another one names it, or if it has raised the alarm of a stopped member.
    """
    reported = {
        (each.member, state.member.ID)
        for state in view.members
        for each in state.report.findings
        if each.check == DoctorCheck.HISTORY
    }
    return {
        state.member.ID
        for state in view.members
        for name, reporter in reported
        if name == display_name(state.member)
        and (reporter != state.member.ID or _has_local_alarm(state, CORRUPT))
    }


def _has_local_alarm(state: MemberState, alarm: int) -> bool:
    """Returns whether a member has an alarm that it shows only to its own clients, and that stops
    no other member: NOSPACE for a full disk, or CORRUPT for a diverged log.
    """
    cause = DoctorCheck.DISK_SPACE if alarm == NOSPACE else DoctorCheck.HISTORY
    listed = f"memberID:{state.member.ID} alarm:{AlarmType.Name(alarm)} "
    return listed in state.status.errors and any(
        each.check == cause and each.severity == Severity.CRITICAL for each in state.report.findings
    )


def responder_state(view: MembersResponse) -> MemberState:
    """Returns the status of the member that sent the cluster status response `view`; an empty
    message if that member was removed from the cluster.
    """
    own = (each for each in view.members if view.header.member_id == each.member.ID)
    return next(own, MemberState())


def is_view_of(view: MembersResponse, member: Member) -> bool:
    """Returns whether the process at a member's peer URLs has sent `view`. A client URL can lead to
    another one, through a load balancer or as "localhost".
    """
    return responder_state(view).member.peerURLs == member.peerURLs


def _is_same_cluster(one: MembersResponse, other: MembersResponse) -> bool:
    """Returns whether two views have the same members. Separate clusters can have equal IDs, such
    as the defaults, so a member that has responded in both must also be the same process.
    """
    ours, theirs = (
        {each.member.ID: each.report.instance_id for each in view.members} for view in (one, other)
    )
    return (
        one.header.cluster_id == other.header.cluster_id
        and ours.keys() == theirs.keys()
        and all(ours[id_] == theirs[id_] for id_ in ours if ours[id_] and theirs[id_])
    )


def _all_member_states(
    best: MembersResponse, views: Sequence[MembersResponse]
) -> list[MemberState]:
    """Returns the status of every member that responded: those in `best`, the most complete cluster
    status response, plus that of each endpoint in `views` that `best` lacks or that reports another
    cluster.
    """
    states = _responding_members(best)
    covered = {each.member.ID for each in states}
    return states + [
        responder_state(view)
        for view in views
        if not _is_same_cluster(view, best) or view.header.member_id not in covered
    ]


def _incomplete_checks(
    view: MembersResponse, states: Sequence[MemberState]
) -> dict[DoctorCheck, str]:
    """Returns the `rusd doctor` checks that cannot be completed, each with the reason: a member
    does not respond, runs an older version or lacks evidence, or there is no leader.
    """
    reports = {each.member.ID: each.report for each in reversed(states)}
    missing: dict[DoctorCheck, str] = {}
    for check in set(DoctorCheck) - CLUSTER_CHECKS:
        reasons = [
            f"{display_name(each.member)} "
            + ("runs an older version" if each.member.ID in reports else "does not respond")
            for each in view.members
            if each.member.ID not in reports or check not in reports[each.member.ID].checks
        ]
        reasons += [
            f"{display_name(each.member)}: {each.report.incomplete_checks[check]}"
            for each in states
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
    if not _has_leader(view):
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


def _check_cluster_identity(views: Mapping[str, MembersResponse]) -> Iterator[Finding]:
    """Reports endpoints that do not belong to one cluster."""
    if all(starmap(_is_same_cluster, combinations(views.values(), 2))):
        return
    described = "; ".join(
        f"{endpoint} is in cluster {view.header.cluster_id:x} with "
        + ", ".join(
            f"{format_name(each.member.name)} ({each.member.ID:x})".lstrip()
            for each in view.members
        )
        for endpoint, view in views.items()
    )
    yield Finding(
        DoctorCheck.HISTORY,
        Severity.CRITICAL,
        "the endpoints report different cluster IDs or member lists, or different processes with "
        f"one member ID: {described}",
        "Check --endpoints, and repeat the command if the membership has just changed. Otherwise "
        "the cluster has split: stop client writes, and run `rusd conflict show`. "
        f"{_DO_NOT_DELETE_DATA_ADVICE}",
    )


def _check_alarms(
    views: Sequence[MembersResponse], *, is_one_history: bool, can_commit: bool
) -> Iterator[Finding]:
    """Yields a finding for each NOSPACE or CORRUPT alarm in any endpoint's response, since a member
    shows some alarms only to its own clients.

    `is_one_history` is true if divergent Raft logs are ruled out. Only then is it safe to advise
    replacing a member's data. `can_commit` is false without a quorum or a leader.
    """
    for view in views:
        names = {each.member.ID: display_name(each.member) for each in view.members}
        fences = [each for each in view.alarms if is_fence_alarm(each.alarm, each.memberID, names)]
        own = responder_state(view)
        for alarm in view.alarms:
            name = names.get(alarm.memberID, f"{alarm.memberID:x}" if alarm.memberID else "")
            if alarm in fences:
                message = (
                    "a standby or `rusd snapshot save --fence` has fenced this cluster, which "
                    f"serves no writes or linearizable reads (alarm CORRUPT {name}); no data is "
                    "corrupt"
                )
                name = ""
                remedy = _FENCE_ADVICE
            elif alarm.memberID == own.member.ID and _has_local_alarm(own, alarm.alarm):
                message = (
                    f"writes through this member are rejected (alarm {AlarmType.Name(alarm.alarm)})"
                )
                remedy = "Free disk space" if alarm.alarm == NOSPACE else _DO_NOT_DELETE_DATA_ADVICE
            elif alarm.alarm == NOSPACE:
                message = "writes are rejected (alarm NOSPACE)"
                where = " on the source" if is_standby(view) else ""
                remedy = (
                    f"Delete keys and compact{where}, raise --quota-backend-bytes, or free disk "
                    "space"
                )
                if not can_commit:
                    remedy = f"Free disk space if it is low. {_QUORUM_FIRST_ADVICE}"
                elif not fences:
                    # A fence is an alarm that stops this cluster's writes so that another can take
                    # over. `etcdctl alarm disarm` would clear it too, so advise that command only
                    # if there is no fence.
                    remedy += ". If the alarm remains, run `rusd ctl alarm disarm`"
            elif alarm.alarm == CORRUPT:
                message = "writes are rejected because the members' data differs (alarm CORRUPT)"
                # CORRUPT is also raised if the members' Raft logs have diverged, and the member
                # that it names may then have the only copy of some writes. So advise replacing its
                # data only if divergence is ruled out and a quorum agrees on the good copy.
                remedy = (
                    f"Save a snapshot of each member. Then move the data of {name} elsewhere, and "
                    "start it with an empty data directory. If the alarm remains, run `rusd ctl "
                    "alarm disarm`"
                    if is_one_history and can_commit and alarm.memberID != UNKNOWN_MEMBER_ID
                    else _DO_NOT_DELETE_DATA_ADVICE
                )
            else:
                continue
            yield Finding(DoctorCheck.ALARMS, Severity.CRITICAL, message, remedy, name)


def _check_members(
    view: MembersResponse, stopped: set[int], *, can_commit: bool
) -> Iterator[Finding]:
    """Reports unavailable members, including the `_stopped_members`."""
    has_leader = _has_leader(view)
    for each in view.members:
        name = display_name(each.member)
        if not each.HasField("status"):
            remedy = "Start it and check its log"
            if can_commit:
                remedy += f", or remove it with `rusd ctl member remove {each.member.ID:x}`"
            if "pki" in responder_state(view).report.extensions:
                remedy += ". If its keys are outdated, run `rusd invite`, and `rusd join` there"
            message = f"does not respond ({each.error})"
            if each.member.isReadReplica:
                message += "; it is a read replica, so the quorum is not affected"
            yield Finding(DoctorCheck.MEMBERS, Severity.WARNING, message, remedy, name)
        elif each.member.ID in stopped:
            remedy = "Resolve the history conflict"
            yield Finding(
                DoctorCheck.MEMBERS, Severity.WARNING, "does not serve clients", remedy, name
            )
        elif has_leader and not each.status.leader:
            remedy = "Check its log and its connection to the leader"
            yield Finding(DoctorCheck.MEMBERS, Severity.WARNING, "has no leader", remedy, name)


def _check_quorum(view: MembersResponse, stopped: set[int]) -> Iterator[Finding]:
    """Reports the quorum and the number of voters. A critical finding means that writes fail."""
    has_leader = _has_leader(view)
    voters = [each for each in view.members if not each.member.isLearner]
    available = sum(
        each.member.ID not in stopped and bool(each.status.leader or not has_leader)
        for each in voters
        if each.HasField("status")
    )
    quorum = quorum_size(len(voters))
    count = f"{available} of {len(voters)} voters are available"
    if available < quorum:
        message = f"quorum is lost, so writes fail: {count} and {quorum} are required"
        yield Finding(DoctorCheck.QUORUM, Severity.CRITICAL, message, _QUORUM_ADVICE)
    elif not has_leader:
        remedy = "If this lasts more than a few seconds, check the members' logs"
        yield Finding(
            DoctorCheck.QUORUM, Severity.CRITICAL, "there is no leader, so writes fail", remedy
        )
    elif available == quorum < len(voters):
        message = f"one more failure loses quorum: {count}"
        remedy = "Restart the unavailable members"
        yield Finding(DoctorCheck.QUORUM, Severity.WARNING, message, remedy)
    if len(voters) % 2 == 0:
        yield Finding(
            DoctorCheck.VOTERS,
            Severity.WARNING,
            f"{len(voters)} voters tolerate no more failures than {len(voters) - 1}",
            "Add or remove a member to get an odd number of voters",
        )


def _why_hashes_are_incomplete(
    view: MembersResponse, hashes: Mapping[int, HashKVResponse | str]
) -> str:
    """Returns why the key-value hashes (HashKV) of some members could not be compared; empty if all
    were.
    """
    errors = [
        f"{display_name(each.member)}: {error}"
        for each in view.members
        if isinstance(error := hashes.get(each.member.ID), str)
    ]
    if len({each.compact_revision for each in hashes.values() if not isinstance(each, str)}) > 1:
        errors.append("the members are compacted to different revisions")
    return "; ".join(errors)


def _check_hashes(
    view: MembersResponse, hashes: Mapping[int, HashKVResponse | str]
) -> Iterator[Finding]:
    """Reports members whose hash differs. Only hashes of the same revision range are comparable."""
    names = {each.member.ID: display_name(each.member) for each in view.members}
    replicas = hashes.keys() & {
        each.member.ID for each in view.members if each.member.isReadReplica
    }
    by_range: dict[int, dict[int, int]] = {}
    for member, each in hashes.items():
        if not isinstance(each, str):
            by_range.setdefault(each.compact_revision, {})[member] = each.hash
    for comparable in by_range.values():
        listed = ", ".join(f"{names[member]} {value}" for member, value in comparable.items())
        for member in find_corrupt_members(comparable, len(hashes), replicas):
            yield Finding(
                DoctorCheck.HASHES,
                Severity.CRITICAL,
                f"the members have different data at the same revision (hashes: {listed})",
                f"{_DO_NOT_DELETE_DATA_ADVICE}. Save a snapshot of each member, then compare their "
                "keys",
                names.get(member, ""),
            )


def _check_settings(states: Iterable[MemberState]) -> Iterator[Finding]:
    """Reports each setting to which the members' own flags give different values."""
    values_by_name: dict[str, dict[str, str]] = {}
    for state in states:
        for setting in state.report.own_settings:
            values_by_name.setdefault(setting.name, {})[display_name(state.member)] = setting.value
    for name, values in values_by_name.items():
        if len(set(values.values())) > 1:
            listed = ", ".join(
                f"{member} has {values[member] or 'none'}" for member in sorted(values)
            )
            yield Finding(
                DoctorCheck.SETTINGS,
                Severity.WARNING,
                f"the members differ in --{name}: {listed}",
                f"Run `rusd config set {name} VALUE`, or restart them with the same flag",
            )


def _check_clocks(view: MembersResponse) -> Iterator[Finding]:
    """Compares the clocks with the endpoint's, unless that agrees with no other and others do."""

    def skew_s(one: MemberState, other: MemberState) -> float:
        return abs(one.report.time - other.report.time) / 1000

    states = [each for each in _responding_members(view) if each.report.time]
    reference = max(
        [responder_state(view), *states],
        key=lambda one: sum(skew_s(one, other) <= _MAX_CLOCK_SKEW_S for other in states) > 1,
    )
    for each in states:
        if (skew := skew_s(each, reference)) > _MAX_CLOCK_SKEW_S:
            name = display_name(reference.member)
            message = f"its clock differs from that of {name} by {skew:.0f} s"
            remedy = "Synchronize the clocks with NTP"
            yield Finding(
                DoctorCheck.CLOCKS, Severity.WARNING, message, remedy, display_name(each.member)
            )


def check_prefix_quotas(statuses: Sequence[QuotaStatus]) -> Iterator[Finding]:
    """Reports each nearly full prefix. Only root may see these findings, which name keys."""
    for status in statuses:
        effect = "which only warns" if status.quota.warn_only else "and cannot grow beyond 100%"
        for usage in status.usage:
            if usage.fullness > _NEAR_PREFIX_QUOTA_FRACTION:
                prefix = format_name(usage.prefix) or '""'
                yield Finding(
                    DoctorCheck.QUOTA,
                    Severity.WARNING,
                    f"{prefix} uses {usage.fullness:.0%} of its prefix quota, {effect}",
                    "Delete keys there, or raise the limit with `rusd quota set`",
                )


def _check_backup(view: MembersResponse, now: float) -> Iterator[Finding]:
    if (archive := latest_archive_status(view)) is not None:
        if archive.failure:
            age = describe_recovery_point(recovery_point_age(archive))
            message = f"archiving is failing: {archive.failure} ({age})"
            remedy = "Run `rusd archive status`, and check the leader's log and the object store"
            yield Finding(DoctorCheck.BACKUP, Severity.CRITICAL, message, remedy)
        return
    # Ignore a backup time that is in its member's future. A wrong clock recorded it, so it says
    # nothing about the backup's age.
    reports = [each.report for each in view.members]
    latest = max((x.last_backup for x in reports if x.last_backup <= x.time / 1000), default=0)
    if latest >= now - _MAX_BACKUP_AGE_S:
        return
    if latest:
        message = f"the last backup is {(now - latest) / 3600:.0f} hours old"
    else:
        message = "no backup of this cluster is known to have left its machines"
    remedy = (
        "Set --archive-url for continuous backups, or run `rusd snapshot save FILE` hourly. Local "
        "backups do not count, because they are lost with the machines"
    )
    yield Finding(DoctorCheck.BACKUP, Severity.WARNING, message, remedy)

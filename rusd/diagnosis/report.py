"""Combines the endpoints' diagnoses for `rusd doctor`, and adds what no member can see: endpoints
that fail, that belong to different clusters, or that give a client different data.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import combinations, starmap

from rusd.config.go_literals import format_name
from rusd.diagnosis.findings import DoctorCheck, Finding, by_urgency, display_name
from rusd.diagnosis.hashes import find_corrupt_members
from rusd.diagnosis.problems import KEEP_DATA_ADVICE, Problem
from rusd.diagnosis.views import most_complete_view, responder_state, responding_members
from rusd.pb.overview_pb2 import MembersResponse
from rusd.pb.rpc_pb2 import HashKVResponse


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


def diagnose(
    responses: Mapping[str, MembersResponse | str], hashes: Mapping[int, HashKVResponse | str]
) -> Diagnosis:
    """Returns the diagnosis of the `most_complete_view`, with what only other endpoints show.

    Args:
        responses: by endpoint, its view of the cluster or the error with which it failed.
        hashes: by ID of each voter and responding read replica in that view, its hash at a common
        revision or an error.
    """
    findings = [
        Problem.ENDPOINT_FAILED.found(f"the request to {url} failed: {error}", subject=url)
        for url, error in responses.items()
        if isinstance(error, str)
    ]
    views = {endpoint: each for endpoint, each in responses.items() if not isinstance(each, str)}
    others: list[DoctorCheck] = [each for each in DoctorCheck if each is not DoctorCheck.ENDPOINTS]
    if not views:
        return Diagnosis(findings, dict.fromkeys(others, "no endpoint returned a report"))
    best = most_complete_view(list(views.values()))
    older = f"{display_name(responder_state(best).member)} runs an older version"
    incomplete = {each: why for each in others if (why := best.checks.get(each, older))}
    if len(views) < len(responses):
        incomplete.setdefault(DoctorCheck.HISTORY, "not every endpoint returned a report")
    if split := list(_check_cluster_identity(views)):
        incomplete = dict.fromkeys(others, "the endpoints are not one cluster") | incomplete
    if reason := _why_hashes_are_incomplete(best, hashes):
        incomplete[DoctorCheck.HASHES] = reason
    findings += [*split, *_check_hashes(best, hashes), *map(Finding.from_proto, best.findings)]
    covered = {each.member.ID for each in responding_members(best)}
    for view in views.values():
        # A member shows some alarms only to its own clients, and `best` may lack its report.
        sent = [each for each in view.findings if each.check == DoctorCheck.ALARMS]
        if view.header.member_id not in covered or not _is_same_cluster(view, best):
            sent += responder_state(view).report.findings
        known = {each.key for each in findings}
        findings += [each for each in map(Finding.from_proto, sent) if each.key not in known]
    # Safety: another endpoint may have a conflicting history, of which `best` knows nothing. The
    # member that a CORRUPT alarm names may then have the only copy of some writes.
    if DoctorCheck.HISTORY in {*incomplete, *(each.check for each in findings)}:
        findings = [
            each.with_advice(KEEP_DATA_ADVICE) if each.id == Problem.CORRUPT_ALARM.id else each
            for each in findings
        ]
    return Diagnosis(sorted(findings, key=by_urgency), incomplete)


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
    yield Problem.ENDPOINTS_DIFFER.found(
        "the endpoints report different cluster IDs or member lists, or different processes with "
        f"one member ID: {described}",
        data_dir="DIR",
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
            message = f"the members have different data at the same revision (hashes: {listed})"
            yield Problem.HASHES_DIFFER.found(message, names.get(member, ""))

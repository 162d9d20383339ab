"""Plans rolling upgrades and rollbacks: checks a target version and lists the remaining steps."""

import re
from collections.abc import Iterator, Sequence

from rusd.diagnosis.findings import DoctorCheck
from rusd.pb.overview_pb2 import MemberState
from rusd.runtime.feature_levels import RELEASE_BY_LEVEL
from rusd.runtime.time_format import format_time_span


class UnsafeVersionError(Exception):
    """A rolling restart cannot reach the target version. The message says why, and what to do."""


def newest_version(versions: Sequence[str]) -> str:
    """Returns the highest version in numeric order, so "0.10.0" is above "0.9.1"."""
    return max(versions, key=_parse_version)


def check_target_version(members: Sequence[MemberState], feature_level: int, target: str) -> None:
    """Raises UnsafeVersionError unless a rolling restart can move the members to the version
    `target`, such as "0.2.0".

    `feature_level` is the cluster's finalized feature level, which determines the oldest release
    that can open its data. A release interoperates with the previous and the next minor release
    only.
    """
    series = _major_minor(target)
    if series < _major_minor(RELEASE_BY_LEVEL[1]):
        raise UnsafeVersionError(
            f"there is no rusd {target}: the first release is {RELEASE_BY_LEVEL[1]}"
        )
    # A rollback must not go below the release that introduced the cluster's feature level. If that
    # level is newer than this program, `RELEASE_BY_LEVEL` lacks it. The oldest version that a
    # member runs is then the only known limit.
    reported = [member.rusd_version for member in members if member.HasField("status")]
    oldest = RELEASE_BY_LEVEL.get(feature_level) or min(reported, key=_parse_version)
    if series < _major_minor(oldest):
        raise UnsafeVersionError(
            f"cannot roll back to rusd {target}: the cluster is finalized at rusd {oldest}, so"
            f" {target} cannot open the data and no member would start. To run {target}, restore"
            " a snapshot into a new cluster"
        )
    for member in members:
        responds = member.HasField("status")
        version = member.rusd_version if responds else oldest
        major, minor = _major_minor(version)
        if series[0] != major or abs(series[1] - minor) > 1:
            runs = "runs" if responds else "does not respond and may run"
            between = minor + 1 if series > (major, minor) else minor - 1
            raise UnsafeVersionError(
                f"rusd {target} skips a release: {_name_of(member)} {runs} rusd {version}, which"
                " interoperates only with the previous and the next minor release. Move all"
                f" members to rusd {major}.{between} first"
            )


def upgrade_steps(
    members: Sequence[MemberState], feature_level: int, release: str
) -> Iterator[str]:
    """Yields instructions for the operator: the steps that remain until all members run the version
    `release` and the upgrade is finalized.

    `feature_level` is the cluster's current feature level, which finalization raises.
    """
    finalizes_in_s = max((member.report.finalizes_in for member in members), default=0)
    needs_finalization = feature_level not in RELEASE_BY_LEVEL or _major_minor(
        release
    ) > _major_minor(RELEASE_BY_LEVEL[feature_level])
    if finalizes_in_s and not needs_finalization:
        yield (
            f"Begin the rollback within {format_time_span(finalizes_in_s)}. Then the upgrade is "
            "finalized automatically, and a rollback is no longer possible."
        )
    responding = [member for member in members if member.HasField("status")]
    for member in members:
        if not member.HasField("status"):
            alternative = ", or remove this read replica" if member.member.isReadReplica else ""
            yield f"Start {_name_of(member)}, which does not respond ({member.error}){alternative}."
    outdated = [member for member in responding if member.rusd_version != release]
    # Restart the leader last, so that leadership is transferred only once.
    for member in sorted(outdated, key=lambda member: member.status.leader == member.member.ID):
        name = _name_of(member)
        version = member.rusd_version
        yield f"Restart {name}, which runs rusd {version}, with rusd {release}."
    supported_level = min((member.report.level for member in members), default=1)
    if not needs_finalization or (not outdated and supported_level <= feature_level):
        return
    yield from rejoin_steps(members)
    when = (
        f"in {format_time_span(finalizes_in_s)}"
        if finalizes_in_s and not outdated
        else "once all members have run the new release for the time in --upgrade-finalize "
        "(1h by default; 0 disables this)"
    )
    yield (
        "Once the cluster is healthy, run `rusd upgrade finalize`. Otherwise the upgrade is "
        f"finalized automatically {when}. A rollback is possible only until it is finalized."
    )


def rejoin_steps(members: Sequence[MemberState]) -> Iterator[str]:
    """Yields an instruction for each member that lacks the credentials to rejoin."""
    for member in members:
        for finding in member.report.findings:
            if finding.check == DoctorCheck.REJOIN:
                yield f"Give {_name_of(member)} credentials: {finding.message}. {finding.remedy}."


def _parse_version(version: str) -> list[int]:
    return [int(part) for part in re.findall(r"[0-9]+", version)]


def _major_minor(version: str) -> tuple[int, int]:
    """Returns the major and minor version. Patch releases of one series share their formats."""
    major, minor, *_ = _parse_version(version)
    return major, minor


def _name_of(member: MemberState) -> str:
    return member.member.name or f"{member.member.ID:x}"

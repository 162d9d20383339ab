"""Summarizes the members' status reports on continuous backup (the archive), for `rusd doctor` and
`rusd archive status`.
"""

from math import inf

from rusd.pb.overview_pb2 import Archive, MembersResponse
from rusd.runtime.time_format import format_time_span


def latest_archive_status(view: MembersResponse) -> Archive | None:
    """Returns the most recent status of continuous backup (the archive) among the members' reports
    in `view`; None if no member has an archive.

    That is the leader's report, which followers copy. Without a leader, it is the report with the
    newest restorable point.
    """
    members = [each for each in view.members if each.report.HasField("archive")]
    best = min(
        members,
        key=lambda each: (
            each.status.leader != each.member.ID,
            recovery_point_age(each.report.archive),
        ),
        default=None,
    )
    return None if best is None else best.report.archive


def recovery_point_age(archive: Archive) -> float:
    """Returns the age in seconds of the newest point in time that can be restored from the backup
    archive; inf if none is known.
    """
    return (
        archive.recovery_point_age_ms / 1000 if archive.HasField("recovery_point_age_ms") else inf
    )


def describe_recovery_point(age_s: float) -> str:
    """Describes the age of the newest restorable point, for messages. `age_s` may be inf."""
    if age_s == inf:
        return "no restorable point is known"
    return f"the newest restorable point is {format_time_span(age_s)} old"

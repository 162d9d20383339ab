"""Summarizes what members report about the archive, for `rusd doctor` and `rusd archive status`."""

from math import inf

from rusd.pb.overview_pb2 import Archive, MembersResponse


def cluster_archive(view: MembersResponse) -> Archive | None:
    """Returns the most recent report; None if no member has an archive.

    That is the leader's, which followers copy. Without it, it is the one with the newest point.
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
    """Returns the age of the newest restorable point in seconds; inf if none is known."""
    return (
        archive.recovery_point_age_ms / 1000 if archive.HasField("recovery_point_age_ms") else inf
    )


def describe_recovery_point(age_s: float) -> str:
    """Returns the recovery point objective for messages."""
    if age_s == inf:
        return "no restorable point is known"
    return f"the newest restorable point is {format_span(age_s)} old"


def format_span(seconds: float) -> str:
    """Returns a duration in its largest fitting unit."""
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"

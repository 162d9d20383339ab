"""Derives a cluster's standby status from the reports of its members."""

from rusd.pb import standby_pb2 as pb
from rusd.pb.overview_pb2 import MembersResponse, MemberState


def _reporters(view: MembersResponse) -> list[MemberState]:
    """Returns the members that report a standby status: those with the newest state first, and
    among them the leader, which runs the jobs.
    """
    return sorted(
        (each for each in view.members if each.report.HasField("standby")),
        key=lambda each: (each.report.standby.state.version, each.status.leader == each.member.ID),
        reverse=True,
    )


def latest_standby_status(view: MembersResponse) -> pb.StatusResponse:
    """Returns the most current standby status; an empty one, which means primary, if the cluster
    is not fenced and has never had another role.
    """
    return next((each.report.standby for each in _reporters(view)), pb.StatusResponse())


def is_standby(view: MembersResponse) -> bool:
    """Returns whether the cluster is a standby."""
    return latest_standby_status(view).state.phase != pb.PRIMARY


def is_copy_incomplete(view: MembersResponse) -> bool:
    """Returns whether the cluster is a standby that cannot be read, hashed or backed up yet."""
    state = latest_standby_status(view).state
    return is_standby(view) and (not state.has_copy or state.phase == pb.INSTALLING)


def add_other_members(status: pb.StatusResponse, view: MembersResponse) -> None:
    """Adds to one member's `status` the problem and the activity of another, if it has none.

    Only the leader seeds, follows and verifies, so only it knows why one of those fails.
    """
    for each in _reporters(view):
        other = each.report.standby
        if other.state.version >= status.state.version:
            if other.problem and not status.problem:
                status.problem = f"{each.member.name}: {other.problem}"
            status.activity = status.activity or other.activity

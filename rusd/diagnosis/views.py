"""Reads the members' views of their cluster, which are responses of `Overview.Members`."""

from collections.abc import Sequence
from math import inf

from rusd.pb.overview_pb2 import MembersResponse, MemberState
from rusd.pb.rpc_pb2 import Member

NO_QUORUM_IDS = ("quorum-lost", "no-leader")
"""The problems that a member which is cut off also reports while the others serve."""


def sees_quorum(view: MembersResponse) -> bool:
    """Returns whether the member that has sent a diagnosed view knows of a quorum and a leader."""
    return not any(each.id in NO_QUORUM_IDS for each in view.findings)


def most_complete_view(views: Sequence[MembersResponse]) -> MembersResponse:
    """Returns the view with a quorum, with the leader's status, and with the most responses."""
    return max(views, key=lambda x: (sees_quorum(x), has_leader(x), len(responding_members(x))))


def responding_members(view: MembersResponse) -> list[MemberState]:
    """Returns the members whose status is in `view`."""
    return [each for each in view.members if each.HasField("status")]


def has_leader(view: MembersResponse) -> bool:
    """Returns whether a leader's status is in `view`."""
    return any(each.status.leader == each.member.ID for each in responding_members(view))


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


def apply_lag(view: MembersResponse, state: MemberState) -> int:
    """Returns how many committed log entries a responding member has yet to apply."""
    commit = max(each.status.raftIndex for each in view.members)
    return max(0, commit - state.status.raftAppliedIndex)


def snapshot_age_s(view: MembersResponse) -> float:
    """Returns the age of the newest saved snapshot, by its member's clock; inf without one."""
    reports = [each.report for each in view.members]
    ages = [each.time / 1000 - each.last_backup for each in reports if each.last_backup]
    # A wrong clock has recorded a time in the future, which says nothing about the age.
    return min((each for each in ages if each >= 0), default=inf)

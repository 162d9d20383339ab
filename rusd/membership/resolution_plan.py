"""Plans `rusd conflict resolve`: which members give up their data, so that one history remains.

`conflicts.py` describes the model, and `resolution.py` carries out a confirmed plan.
"""

from dataclasses import dataclass
from typing import Final

from rusd.membership.conflicts import (
    ClusterView,
    compatible_peers,
    find_conflicting_peers,
    has_live_quorum,
    has_quorum_without,
    peers_without_data,
)
from rusd.membership.probe import (
    HistoryComparison,
    ProbeResult,
    sorted_peer_urls,
)
from rusd.pb import membership_pb2 as pb
from rusd.statemachine.revision_bump import BUMP_NOTICE

_FIXED_BUMP_STEP: Final = (
    "The revision is bumped by {} and the history is compacted, so that clients reload."
)
_KEPT_REVISION_STEP: Final = (
    "You restart the clients that watch or cache keys, because the revision is not bumped."
)
_NO_BUMP_STEP: Final = (
    "You restart the clients that watch or cache keys: the revision cannot be bumped, because the "
    "upgrade of this cluster is not finalized."
)


@dataclass(frozen=True, slots=True)
class ResolutionPlan:
    """What `rusd conflict resolve` would do to keep the local member's data and replace that of the
    members whose Raft logs diverge from it.
    """

    obstacle: str = ""
    """Why the conflict cannot be resolved on this member; empty if it can."""
    force_new_cluster: bool = False
    bumps_revision: bool = False
    fixed_bump: int = 0
    """The amount of that bump; 0 if the clock decides."""
    superseded: tuple[pb.Superseded, ...] = ()
    steps: tuple[str, ...] = ()
    """A description of what `rusd conflict resolve` will do to each affected member, one sentence
    each, for the operator to confirm.
    """


def plan_resolution(view: ClusterView, fixed_bump: int | None = None) -> ResolutionPlan:
    """Plans `rusd conflict resolve` on the local member: which peers must give up their data and
    rejoin, and whether the local member must force a new cluster. If that is not possible, the
    plan's `obstacle` says why. `fixed_bump` is the command's --bump-revision.
    """
    own = view.own_state
    conflicting = find_conflicting_peers(view)
    dataless = peers_without_data(view)
    # A peer in `dataless` may still have a stale, corrupt or foreign data directory, with entries
    # that the local log lacks. Only an operator may discard those, so the plan treats such a peer
    # as conflicting.
    conflicting += [
        reply
        for reply in dataless
        if reply.state.HasField("position")
        and (reply.is_running or reply.comparison is not HistoryComparison.BEHIND)
        and reply not in conflicting
    ]
    force = not has_quorum_without(view, [*conflicting, *dataless])
    is_blocking_peer = bool(dataless) and not has_live_quorum(view)
    if not (conflicting or force or own.is_stopped or is_blocking_peer):
        return ResolutionPlan("no member has a conflicting history, so there is nothing to resolve")
    if not own.last_index:
        return ResolutionPlan(
            "this member has not received any data yet: run the command on another member"
        )
    if own.is_corrupt:
        return ResolutionPlan(
            "this member's data is corrupt, and cannot be copied to the others. Run the command on "
            "another member; if every copy is corrupt, see "
            "docs/operations/disaster-recovery.md#data-corruption"
        )
    if not force and not has_live_quorum(view):
        return ResolutionPlan(
            "a quorum for this history is possible, but too few of its members are running. Start "
            "them; if they are permanently lost, restart this member once with --force-new-cluster"
        )
    ahead = [
        each
        for each in compatible_peers(view)
        if has_longer_log(each.state, own) and not each.state.is_corrupt
    ]
    if force and ahead:
        newest = max(ahead, key=lambda reply: (reply.state.last_term, reply.state.last_index))
        return ResolutionPlan(
            f"{newest.display_name} has a longer copy of this history: run the command there"
        )
    members = {sorted_peer_urls(each.peerURLs) for each in own.members}
    affected = [
        each
        for each in view.probe_results
        if each in conflicting or (force and each.urls in members)
    ]
    steps = [f"{own.name} restarts as the only voter, keeping its data."] if force else []
    if own.is_stopped and not force:
        steps.append(f"{own.name} serves again.")
    steps += map(_describe_resolution_step, affected)
    # A restored member that is still waiting has served no client, and a standby has no revisions
    # of its own.
    loses_writes = not view.is_standby and (
        force or any(each.phase != pb.RESTORED for each in affected)
    )
    bumps = loses_writes and (force or view.can_bump_revision) and fixed_bump != 0
    if bumps:
        steps.append(_FIXED_BUMP_STEP.format(fixed_bump) if fixed_bump else BUMP_NOTICE)
    elif loses_writes:
        steps.append(_KEPT_REVISION_STEP if fixed_bump == 0 else _NO_BUMP_STEP)
    return ResolutionPlan(
        force_new_cluster=force,
        bumps_revision=bumps,
        fixed_bump=fixed_bump or 0,
        superseded=tuple(_superseded_entry(own, each) for each in affected),
        steps=tuple(steps),
    )


def has_longer_log(one: pb.ProcessState, other: pb.ProcessState) -> bool:
    """Returns whether member `one` may have acknowledged entries that member `other` lacks. The two
    Raft logs must not have diverged.

    The commit index on disk lags, so the ends of the logs are compared, as in an election.
    """
    if other.position.index > one.last_index:
        return False
    is_later = (one.last_term, one.last_index) > (other.last_term, other.last_index)
    return is_later or one.position.index > other.last_index


def _superseded_entry(own: pb.ProcessState, reply: ProbeResult) -> pb.Superseded:
    earlier = (entry.member for entry in own.superseded)
    rows = (*own.members, *earlier, *reply.state.members)
    row = next((each for each in rows if sorted_peer_urls(each.peerURLs) == reply.urls), None)
    entry = pb.Superseded(peer_urls=reply.urls, member=row)
    entry.member.name = reply.state.name or entry.member.name
    if reply.state.HasField("position"):
        entry.member_id = reply.state.member_id
        entry.position.CopyFrom(reply.state.position)
    return entry


def _describe_resolution_step(reply: ProbeResult) -> str:
    if reply.state.HasField("position") and not reply.is_trusted:
        return (
            f"{reply.display_name} has not proved that it is a member. Stop it, move its data "
            "directory away, and start it with the root password."
        )
    if reply.state.HasField("position"):
        return f"{reply.display_name} moves its data to quarantine and rejoins."
    if reply.phase in (pb.EMPTY, pb.RETIRED):
        return f"{reply.display_name} has no usable data, and rejoins."
    return f"{reply.display_name} is removed. Its data could not be inspected and may be newer."

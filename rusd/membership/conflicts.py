"""Pure functions that decide what happens when members have divergent Raft logs (a history
conflict): which side stops serving, and when it may resume.

The problem. A second bootstrap, a restore or `--force-new-cluster` can leave the members of one
cluster with different committed entries at the same log index. Raft cannot merge such logs, and
either side may have acknowledged writes. If both sides kept serving, a client would see different
data depending on the member that it reaches. But if every member stopped, a single member with the
wrong disk would take down a healthy cluster.

The model. The sides cannot vote together, so each member decides for itself, from a `ClusterView`:
its own state, and the state that each peer reported when it was probed. A *rival* is a peer whose
committed log diverges from the local one.

1. `assess_conflict` stops the member if its voters are no quorum without the rivals, or if it must
   yield to a rival. Mainly, it yields to a side that has a leader and more voters.
2. A stopped member keeps its data. `may_resume` lets it serve again once a quorum of running voters
   shares its history, and no rival makes it stop.
3. No rule here discards data. Only an operator's `rusd conflict resolve` or `rusd recover` makes
   the other side give up its data. `resolution_plan.py` computes the steps of the former.

Example. The voters m1, m2 and m3 have committed the log up to index 500. An operator restarts m3
with `--force-new-cluster`, although m1 and m2 are still running. Both sides then commit
different entries from index 501 on.

* For m1, the only rival is m3. The other 2 of its 3 voters are a quorum, and m3's cluster has only
  1 voter. The verdict is PEER_CONFLICTS: m1 reports the conflict and keeps serving, as does m2.
* m3 is a quorum of its own cluster. But its rival m1 has a leader, still lists m3 as a member, and
  has 3 voters against 1. The verdict is STOP.
* `rusd conflict resolve` on m1 needs no forced new cluster, because m1 and m2 are a quorum. Its
  plan is that m3 moves its data to quarantine and rejoins, and that the revision is bumped.
"""

from collections.abc import Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from rusd.membership.probe import (
    HistoryComparison,
    PeerUrls,
    ProbeOutcome,
    ProbeResult,
    is_later_recovery,
    is_replaced_by_recovery,
    overrides,
    sorted_peer_urls,
)
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member
from rusd.raft.message import Divergence
from rusd.raft.quorum import is_majority

MEMBERSHIP_LAG_S: Final = 5.0
"""Seconds for which a member must be without a leader before a mismatch between its member list and
its peers' counts as a problem. Until then it may just be lagging.
"""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The input for detecting divergent Raft logs: a running member's own state, and the state that
    each peer reported when it was probed.
    """

    own_state: pb.ProcessState
    peer_urls: PeerUrls
    """This member's peer URLs: `--initial-advertise-peer-urls` if it is set, and otherwise those in
    its stored member list.
    """
    client_urls: PeerUrls
    connected_ids: frozenset[int]
    """IDs of the other members to which this member has an established peer connection."""
    probe_results: Sequence[ProbeResult]
    """The probe results of all other members, and of processes that have contacted this one."""
    leaderless_s: float = 0.0
    """Seconds for which this member has had no leader."""
    can_bump_revision: bool = True
    """Whether the cluster's feature level lets all its members bump the revision."""
    is_standby: bool = False

    @property
    def has_other_members_data(self) -> bool:
        """Whether the data directory belongs to a member with other peer URLs than this process
        advertises, as when a disk is attached to the wrong machine.
        """
        return not _is_registered_at(self.own_state, self.peer_urls)


class ConflictVerdict(Enum):
    """The conclusion that a member draws from comparing its Raft log and member list with its
    peers': whether it may keep serving and, if not, why.
    """

    NO_CONFLICT = auto()
    PEER_CONFLICTS = auto()
    """A peer's committed Raft log diverges from this member's, but this member may keep serving."""
    QUORUM_LOST = auto()
    """Too many voters have no usable data. No leader can be elected without an operator."""
    UNLISTED = auto()
    """The cluster has a leader, but this member is not in its member list, so the cluster will
    never contact it.
    """
    MISPLACED = auto()
    """The data directory belongs to a member with other peer URLs, so the cluster does not reach
    this process.
    """
    PEER_BLOCKED = auto()
    """There is no leader, and another member has stopped, needs an operator, or is waiting to start
    while the running voters are not a quorum.
    """
    STOP = auto()
    """This member must stop serving: its Raft log diverges from its peers', and its side has no
    quorum or must yield to the other side.
    """


class Reaction(Enum):
    """What a running member does after a round of probes."""

    NONE = auto()
    REJOIN_AS_SUCCESSOR = auto()
    """The cluster has removed this member, and added a replacement at its peer URLs."""
    GIVE_UP_DATA = auto()
    """An operator has chosen another member's history."""
    RESUME = auto()
    """This member has stopped, and a quorum has its history again."""
    REJOIN_WITHOUT_ENTRIES = auto()
    """This member has lost entries that it had acknowledged."""
    REJOIN_WITHOUT_KEY = auto()
    """The cluster knows this member by a key that it no longer has."""
    STOP = auto()
    AWAIT_OPERATOR = auto()
    """There is a problem, so the member responds to `rusd conflict`."""


def choose_reaction(
    view: ClusterView,
    verdict: ConflictVerdict,
    divergence: Divergence | None,
    public_key: bytes,
    *,
    is_superseded: bool,
    may_rejoin: bool,
    has_successor: bool,
) -> Reaction:
    """Decides what the local member does about a `verdict`. `divergence` is why it has stopped, if
    it has. `may_rejoin` says whether its flags and its log allow an automatic rejoin.
    """
    # The data may be replaced only if a serving member provably has all that it has committed.
    may_replace_data = may_rejoin and any(
        reply.comparison is HistoryComparison.COVERS and reply.state.has_leader
        for reply in view.probe_results
    )
    # A member that missed its own removal normally learns of it when two peers reject its
    # connections. After a scale-down, fewer than two of the peers that it knows may be left. So it
    # also rejoins if the probes show that the cluster has removed and replaced it.
    is_removed = verdict is ConflictVerdict.UNLISTED and confirms_removal(view)
    if is_removed and may_replace_data and has_successor:
        return Reaction.REJOIN_AS_SUCCESSOR
    if is_superseded:
        return Reaction.GIVE_UP_DATA
    if divergence is not None and not divergence.is_loss and may_resume(view):
        return Reaction.RESUME
    if divergence is not None and divergence.is_loss and may_replace_data:
        return Reaction.REJOIN_WITHOUT_ENTRIES
    is_in_order = verdict is ConflictVerdict.NO_CONFLICT
    if is_in_order and is_locked_out(view, public_key) and may_replace_data:
        return Reaction.REJOIN_WITHOUT_KEY
    if verdict is ConflictVerdict.STOP and divergence is None:
        return Reaction.STOP
    has_retired_peer = any(reply.phase == pb.RETIRED for reply in view.probe_results)
    if not is_in_order or divergence is not None or has_retired_peer:
        return Reaction.AWAIT_OPERATOR
    return Reaction.NONE


def assess_conflict(view: ClusterView) -> ConflictVerdict:
    """Decides whether the local member may keep serving, given which peers have a divergent Raft
    log or no data. A single peer with the wrong disk never stops an intact quorum.
    """
    conflicting = find_conflicting_peers(view)
    # Safety: anybody can claim a conflict, so only a rival that has proved its key stops a member.
    undecided = [each for each in conflicting if each.is_trusted and not _is_superseded(view, each)]
    # A joining member with an empty log (`last_index` is 0) still awaits its first snapshot, and is
    # never stopped. It has no history to protect, and it could never resume, because `may_resume`
    # requires a committed history.
    if view.own_state.last_index and (
        not has_quorum_without(view, undecided)
        or any(_must_yield_to(view, each) for each in undecided)
    ):
        return ConflictVerdict.STOP
    is_isolated = view.leaderless_s > MEMBERSHIP_LAG_S
    # A machine that has moved and was then removed has no place, whichever disk it gets.
    is_unexpected = any(
        _serves_without_local_member(view, reply) and not _lists_local_member(view, reply)
        for reply in view.probe_results
    )
    if is_isolated and view.has_other_members_data and not is_unexpected:
        return ConflictVerdict.MISPLACED
    if not view.own_state.has_leader and not has_quorum_without(
        view, [*conflicting, *peers_without_data(view)]
    ):
        return ConflictVerdict.QUORUM_LOST
    if is_isolated and any(
        _serves_without_local_member(view, reply) for reply in view.probe_results
    ):
        return ConflictVerdict.UNLISTED
    # A quorum of running voters can elect a leader without a waiting peer. If they do not, the
    # cause is their links or disks, and blaming the peer would send the operator the wrong way.
    is_peer_waiting = not has_live_quorum(view) and any(
        reply.phase not in (None, pb.RUNNING) and not _is_unstarted(view, reply, only_learners=True)
        for reply in view.probe_results
    )
    if is_isolated and (
        is_peer_waiting
        or any(
            each.state.awaits_operator or each.state.is_stopped for each in compatible_peers(view)
        )
    ):
        return ConflictVerdict.PEER_BLOCKED
    return ConflictVerdict.PEER_CONFLICTS if conflicting else ConflictVerdict.NO_CONFLICT


def may_be_transient(view: ClusterView, verdict: ConflictVerdict) -> bool:
    """Returns whether an ordinary start could cause `verdict`. A peer that restarts waits briefly,
    a voter that was just added has no data until it has joined, and a peer that returns after
    `rusd recover` is about to give up its data.
    """
    if verdict is ConflictVerdict.PEER_CONFLICTS:
        return all(is_later_recovery(view.own_state, x.state) for x in find_conflicting_peers(view))
    new = [reply for reply in view.probe_results if _is_unstarted(view, reply)]
    lost = [each for each in peers_without_data(view) if each not in new]
    return verdict is ConflictVerdict.PEER_BLOCKED or (
        verdict is ConflictVerdict.QUORUM_LOST
        and has_quorum_without(view, [*find_conflicting_peers(view), *lost])
    )


def may_resume(view: ClusterView) -> bool:
    """Returns whether a member that stopped because its Raft log diverged from its peers' may serve
    again without an operator.

    A quorum of running voters must have a log that is compatible with its own. Silence from the
    other side proves nothing, so a member that is the only voter waits for the operator.
    """
    voters = {voter.ID for voter in _voters(view.own_state)} - {view.own_state.member_id}
    is_led = any(
        each.state.has_leader and each.state.member_id in voters for each in compatible_peers(view)
    )
    return (
        bool(view.own_state.position.epoch)
        # Safety: a sole voter is always its own quorum, so the quorum check below would let it
        # resume while the conflict lasts. Require a second voter, or, on a learner, a voter that
        # shares its history and has a leader.
        and (len(_voters(view.own_state)) > 1 or is_led)
        and has_live_quorum(view)
        and assess_conflict(view) is not ConflictVerdict.STOP
    )


def find_conflicting_peers(view: ClusterView) -> list[ProbeResult]:
    """Returns the probe results of the peers whose committed Raft log diverges from the local one.
    Members of unrelated clusters are left out.
    """
    members = {sorted_peer_urls(each.peerURLs) for each in view.own_state.members}
    return [
        reply
        for reply in view.probe_results
        if reply.comparison is HistoryComparison.CONFLICTS
        and (
            reply.urls in members
            # A process that is still starting does not report its stored member list, so it cannot
            # be shown to be unrelated, and its conflict counts.
            or not reply.is_running
            or reply.state.cluster_id == view.own_state.cluster_id
            or _lists_local_member(view, reply)
        )
    ]


def _serves_without_local_member(view: ClusterView, reply: ProbeResult) -> bool:
    """Returns whether a peer has a leader and all of the local member's committed entries, but does
    not have the local member in its member list.
    """
    is_listed = _lists_member_id(reply.state, view.own_state.member_id)
    return reply.state.has_leader and reply.comparison is HistoryComparison.COVERS and not is_listed


def _is_unstarted(view: ClusterView, reply: ProbeResult, *, only_learners: bool = False) -> bool:
    """Returns whether a peer is an empty process at the URLs of a member that has never started.
    Such a learner waits because there is no leader, and is not the reason for that.
    """
    return reply.phase == pb.EMPTY and any(
        not each.clientURLs and sorted_peer_urls(each.peerURLs) == reply.urls
        for each in view.own_state.members
        if each.isLearner or not only_learners
    )


def _lists_member_id(state: pb.ProcessState, member_id: int) -> bool:
    return any(member_id == member.ID for member in state.members)


def _is_registered_at(state: pb.ProcessState, urls: PeerUrls) -> bool:
    """Returns whether the process that reported `state` is registered with one of `urls` in its own
    member list. Also True if that list does not contain the process.
    """
    rows = (each for each in state.members if state.member_id == each.ID)
    return all(not set(urls).isdisjoint(sorted_peer_urls(row.peerURLs)) for row in rows)


def _is_superseded(view: ClusterView, reply: ProbeResult) -> bool:
    """Returns whether `rusd conflict resolve` or `rusd recover` has kept the local history, to
    replace the data of the peer in `reply`. A stopped or lagging member learns that from its peers.
    """
    other = reply.state
    states = (view.own_state, *(each.state for each in compatible_peers(view)))
    return any(is_later_recovery(state, other) for state in states) or any(
        (entry.member_id, sorted_peer_urls(entry.peer_urls)) == (other.member_id, reply.urls)
        and entry.position.incarnation in (b"", other.position.incarnation)
        and overrides(entry, other.superseded)
        for state in states
        for entry in state.superseded
    )


def find_recovered_peer(view: ClusterView) -> ProbeResult | None:
    """Returns a peer whose history `rusd recover` has put in place of the local one."""
    own = copy(view.own_state)
    # A member that has joined recently does not know when the earlier writes were made.
    for reply in compatible_peers(view):
        own.aged_write_time = max(own.aged_write_time, reply.state.aged_write_time)
    replies = view.probe_results
    return next((x for x in replies if is_replaced_by_recovery(own, view.peer_urls, x)), None)


def confirms_removal(view: ClusterView) -> bool:
    """Returns whether the probes confirm a report that the local member was removed. The reporter
    may have another history, and may have crashed since.
    """
    if find_recovered_peer(view) is not None:
        return False
    return not any(each.is_trusted for each in find_conflicting_peers(view)) and any(
        reply.is_running
        and reply.comparison is HistoryComparison.COVERS
        and not _lists_member_id(reply.state, view.own_state.member_id)
        for reply in view.probe_results
    )


def is_locked_out(view: ClusterView, public_key: bytes) -> bool:
    """Returns whether the cluster rejects the local member because it has recorded another key than
    `public_key` for it, as after the loss of its key file.
    """
    return (
        view.leaderless_s > MEMBERSHIP_LAG_S
        # A member with a peer certificate is admitted, and the leader then records its new key.
        and not view.connected_ids
        and any(
            key.member_id == view.own_state.member_id and key.public_key != public_key
            for reply in view.probe_results
            if reply.state.has_leader and reply.comparison is HistoryComparison.COVERS
            for key in reply.state.member_keys
        )
    )


def _voters(state: pb.ProcessState) -> list[Member]:
    return [member for member in state.members if not member.isLearner]


def has_quorum_without(view: ClusterView, excluded: Iterable[ProbeResult]) -> bool:
    """Returns whether the voters other than the `excluded` peers are a quorum, running or not."""
    voters = _voters(view.own_state)
    urls = {reply.urls for reply in excluded}
    left = sum(sorted_peer_urls(voter.peerURLs) not in urls for voter in voters)
    return is_majority(left, of=len(voters)) or not voters


def compatible_peers(view: ClusterView) -> list[ProbeResult]:
    """Returns the running peers whose committed Raft log is a prefix or an extension of the local
    one, except those that serve without listing the local member.
    """
    return [
        reply
        for reply in view.probe_results
        if reply.is_running
        and reply.comparison in (HistoryComparison.COVERS, HistoryComparison.BEHIND)
        and not _serves_without_local_member(view, reply)
    ]


def has_live_quorum(view: ClusterView) -> bool:
    """Returns whether a quorum of voters is running with a log that does not diverge from ours."""
    live = {view.own_state.member_id, *(reply.state.member_id for reply in compatible_peers(view))}
    # A member that is connected but did not respond to its probe is running, although this member
    # cannot dial it. Count it as live.
    probed = {
        reply.state.member_id
        for reply in view.probe_results
        if reply.outcome is ProbeOutcome.RESPONDED
    }
    live |= view.connected_ids - probed
    voters = _voters(view.own_state)
    return is_majority(sum(voter.ID in live for voter in voters), of=len(voters))


def peers_without_data(view: ClusterView) -> list[ProbeResult]:
    """Returns the peers that respond at a member's URLs but do not have that member's data.

    Such a peer is waiting to be replaced, has stopped because its log has lost entries, or runs
    under another member ID from an old or a foreign disk.
    """
    members = {sorted_peer_urls(each.peerURLs): each for each in view.own_state.members}

    def lacks_data(reply: ProbeResult) -> bool:
        state = reply.state
        member = members[reply.urls]
        if reply.phase != pb.RUNNING:
            # A member without client URLs has never started, so an empty process at its peer URLs
            # may just be about to join. Count that as lost data only once this member has had no
            # leader for a while.
            is_lost = bool(member.clientURLs) or view.leaderless_s > MEMBERSHIP_LAG_S
            return reply.phase == pb.RETIRED or (reply.phase == pb.EMPTY and is_lost)
        # A running peer lacks the data if its member ID is not the one that the local member list
        # has for its URLs. But if it has a leader or a longer committed log, it may be a legitimate
        # replacement that the list does not show yet, so it does not count as lacking data.
        is_ahead = state.has_leader or state.position.index > view.own_state.position.index
        return state.has_lost_entries or (state.member_id != member.ID and not is_ahead)

    return [reply for reply in view.probe_results if reply.urls in members and lacks_data(reply)]


def _lists_local_member(view: ClusterView, reply: ProbeResult) -> bool:
    """Returns whether the peer's cluster takes the local process for one of its members.

    An unrelated cluster may still list a peer URL that was reused. Clients can confuse the two only
    if the client URL is the same as well.
    """
    is_same_cluster = reply.state.cluster_id == view.own_state.cluster_id
    return any(
        (is_same_cluster and view.own_state.member_id == member.ID)
        or (
            sorted_peer_urls(member.peerURLs) == view.peer_urls
            and (is_same_cluster or not set(member.clientURLs).isdisjoint(view.client_urls))
        )
        for member in (*reply.state.members, *reply.unverified_members)
    )


def _must_yield_to(view: ClusterView, rival: ProbeResult) -> bool:
    """Returns whether the local member must stop serving in favour of `rival`, a peer with a
    divergent Raft log. That is mainly so when the rival's cluster has a leader and more voters, or
    when the local side has no live quorum.
    """
    own = view.own_state
    other = rival.state
    ours = len(_voters(own))
    theirs = len(_voters(other))
    is_same_cluster = other.cluster_id == own.cluster_id
    if not _lists_local_member(view, rival):
        # The rival (a peer with a divergent log) does not have this member in its member list, as
        # after `--force-new-cluster` on one of this cluster's members. That alone must not stop
        # this cluster, so yield only once the rival's cluster has at least two voters, and at least
        # as many as this one. The rival must also have a leader, with one exception: if this member
        # has already stopped, it is enough that the rival is running and has not stopped too.
        # Otherwise this member could resume whenever the rival's cluster is briefly leaderless
        # during an election.
        return (
            is_same_cluster
            and (other.has_leader or (own.is_stopped and rival.is_running and not other.is_stopped))
            and theirs >= max(ours, 2)
            and _lists_member_id(own, other.member_id)
            and _is_registered_at(other, rival.urls)
        )
    # Safety: do not yield to a rival (a peer with a divergent log) that has no leader. The rival's
    # cluster is not serving, so stopping this one would leave clients with neither.
    if not other.has_leader:
        return False
    if theirs == 1:
        # A rival (a peer with a divergent log) that is its cluster's only voter may be an old copy
        # of a disk that has elected itself, so having a leader proves little. Only another
        # single-voter cluster yields to such a rival.
        return ours == 1 and is_same_cluster and not _lists_member_id(own, other.member_id)
    return theirs > ours or view.has_other_members_data or not has_live_quorum(view)

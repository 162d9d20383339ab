"""How a process without usable data obtains its slot, which is the row in the cluster's member list
that has its peer URLs.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from rusd.config.url import find_same_urls
from rusd.diagnosis.problems import LOST_VOTER_ADVICE
from rusd.membership.local import (
    DataDirState,
)
from rusd.membership.probe import (
    PeerUrls,
    ProbeResult,
    sorted_peer_urls,
)
from rusd.membership.rules.actions import Join, Refuse, Rejoin, StartupAction, Wait
from rusd.membership.rules.facts import RECOVERY_DOC_HINT, Facts, own_peer_urls
from rusd.node.identity import MemberIdentity
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member, MemberListResponse
from rusd.raft.quorum import is_majority
from rusd.statemachine.ids import learner_origin_from_id

RECOVER_ADVICE: Final = "If a quorum is permanently lost, run `rusd recover` on a machine with data"
"""Replaces `LOST_VOTER_ADVICE` on a machine from `rusd init` or `rusd join`."""


def take_slot(facts: Facts, running: Sequence[ProbeResult], listing: ProbeResult) -> StartupAction:
    """Returns the next step of a process without data that the peer `listing` has as a member."""
    if not facts.config.auto_rejoin:
        return join_as_listed_member(listing)
    return (
        next_rejoin_action(facts, running)
        or join_to_complete_quorum(facts, listing)
        or wait_for_replacement(facts)
    )


def is_only_other_voter(reply: ProbeResult) -> bool:
    """Returns whether a peer lists only itself and this process, apart from read replicas.

    Safety: a read replica's list proves nothing, because the cluster can grow without it.
    """
    slot = reply.listed_local_member
    others = [each for each in reply.state.members if not each.isReadReplica and each != slot]
    is_replica = any(
        each.isReadReplica and reply.state.member_id == each.ID for each in reply.state.members
    )
    return slot is not None and len(others) == 1 and not is_replica


def join_to_complete_quorum(facts: Facts, listing: ProbeResult) -> StartupAction | None:
    """Returns `Join` for a voter that was never started, if the cluster has no quorum to confirm
    that, but every other voter does. Returns `Wait` if that fails only because voters are
    unreachable, and otherwise None. `listing` is a peer that lists this process.
    """
    slot = listing.listed_local_member
    if slot is None or slot.isLearner or not is_unstarted_configured_member(slot):
        return None
    # Safety: only a process with an empty data directory may take this member ID. One whose data
    # was quarantined may have voted, and must not vote again.
    if facts.local.data_state is not DataDirState.EMPTY:
        return None
    # Safety: `slot` is this member's entry in one peer's member list, and shows it as never
    # started. A peer with a different entry may have seen it run and vote, so do not join.
    if any(
        each.is_running and each.listed_local_member not in (None, slot) for each in facts.replies
    ):
        return None
    responses = filter(
        None, (each.rejoin_response for each in facts.replies if each.listed_local_member)
    )
    if any(each.code == pb.NO_QUORUM and not each.is_unstarted for each in responses):
        # A peer cannot confirm that this member has never run, so the member may have voted, and
        # must not join under the same ID. Any peer can object, even a learner, although only the
        # voters' confirmations are counted below.
        return None
    by_urls = {reply.urls: reply for reply in facts.replies if reply.phase is not None}
    others = [each for each in listing.state.members if not each.isLearner and each != slot]
    urls = [sorted_peer_urls(voter.peerURLs) for voter in others]
    witnesses = [
        _is_witness(voter, by_urls[each])
        for voter, each in zip(others, urls, strict=True)
        if each in by_urls
    ]
    if not witnesses or not all(witnesses):
        return None
    # Safety: a witness is a voter that confirms that this member has never run. Every other voter
    # must be one, because an absent voter may be the only one that saw this member run. The two may
    # then have acknowledged writes that the witnesses lack, and this member would help to elect a
    # leader without them.
    if absent := [",".join(each) for each in urls if each not in by_urls]:
        advice = LOST_VOTER_ADVICE if facts.local.machine is None else RECOVER_ADVICE
        return Wait(
            f"this member has no data, and does not vote until {' and '.join(absent)} confirms "
            "that it is new: it may have acknowledged writes and then lost its disk. Start the "
            f"other members. {advice}; {RECOVERY_DOC_HINT}",
            needs_attention=True,
        )
    # Safety: this member may have acknowledged writes just before it could publish its client URLs,
    # which no witness would show. So it must not decide an election between running voters. If they
    # are no quorum without it, each of them took part in every commit, and has those writes.
    if is_majority(sum(by_urls[each].is_running for each in urls), of=len(others) + 1):
        return Wait("waiting for the running voters, which are a quorum, to elect a leader")
    return join_as_listed_member(listing)


def _is_witness(voter: Member, reply: ProbeResult) -> bool:
    """Returns whether the process at a voter's URLs is that voter, and has no sign that the local
    member ever ran.
    """
    if reply.phase == pb.EMPTY:
        return not voter.clientURLs
    # Safety: a corrupt voter cannot confirm that the local member has never run, because it may
    # have lost the log entry that shows otherwise.
    if reply.state.is_corrupt:
        return False
    response = reply.rejoin_response
    return reply.state.member_id == voter.ID and response is not None and response.is_unstarted


def is_unstarted_configured_member(member: Member) -> bool:
    """Returns whether an entry of the member list was created by a bootstrap or by an operator's
    `member add`, and its member has never started.
    """
    return not member.clientURLs and not is_auto_added(member)


def is_auto_added(member: Member) -> bool:
    """Returns whether a member was added automatically, to replace one that lost its data or for
    `--join`, and not by a bootstrap or an operator.
    """
    return learner_origin_from_id(member.ID, member.peerURLs) is not None


def join_as_listed_member(reply: ProbeResult) -> StartupAction:
    slot = reply.listed_local_member
    assert slot is not None
    if slot.clientURLs:
        # A member with client URLs has run before, and this process lacks its log. With
        # --initial-cluster-state=existing, etcd lets such a member start, and it then panics at the
        # first heartbeat.
        return Refuse(f"member {slot.ID:x} has already been bootstrapped")
    return Join(_joining_identity(reply.state.cluster_id, slot, reply.state.members))


def next_rejoin_action(facts: Facts, targets: Sequence[ProbeResult]) -> StartupAction | None:
    """Returns the next step in obtaining a new member ID: `Join` if a peer has granted one, or else
    `Rejoin` to ask one of `targets` that was not asked yet. Returns None if all have declined.
    """
    for reply in facts.replies:
        if reply.rejoin_response is not None and reply.rejoin_response.code == pb.GRANTED:
            identity = identity_from_member_list(
                reply.rejoin_response.members, own_peer_urls(facts.local, facts.config)
            )
            if identity is not None:
                return Join(identity)
    pending = [reply for reply in targets if reply.rejoin_response is None]
    return Rejoin(max(pending, key=lambda reply: reply.state.has_leader)) if pending else None


def wait_for_replacement(facts: Facts) -> Wait:
    if facts.local.machine is not None:
        return Wait(
            "this member has no data, and the cluster cannot replace it yet. Start the other "
            f"members. {RECOVER_ADVICE}; {RECOVERY_DOC_HINT}",
            needs_attention=True,
        )
    return Wait(
        "this member has no data, and the cluster cannot replace it yet. Start the other members. "
        "If a quorum has lost its data, run `rusd conflict resolve` on a member that still has "
        f"it. {LOST_VOTER_ADVICE}. To start a new, empty cluster instead, stop every member that "
        f"has data, and then restart the others; {RECOVERY_DOC_HINT}",
        needs_attention=True,
    )


def has_rejoin_code(replies: Iterable[ProbeResult], code: int) -> bool:
    return any(
        reply.rejoin_response is not None and reply.rejoin_response.code == code
        for reply in replies
    )


def find_member_by_peer_urls(members: Sequence[Member], urls: PeerUrls) -> Member | None:
    """Returns the member whose peer URLs are `urls`; None if there is none. URLs that differ as
    text are compared after resolving their host names. Raises LookupFailedError.
    """
    index = find_same_urls(urls, [each.peerURLs for each in members])
    return None if index is None else members[index]


def identity_from_member_list(listing: MemberListResponse, urls: PeerUrls) -> MemberIdentity | None:
    """Returns the identity (cluster ID, member and peers) with which a process joins as the member
    that `listing` has at the peer URLs `urls`; None if there is no such member.
    """
    slot = find_member_by_peer_urls(listing.members, urls)
    return (
        None
        if slot is None
        else _joining_identity(listing.header.cluster_id, slot, listing.members)
    )


def _joining_identity(cluster_id: int, slot: Member, members: Iterable[Member]) -> MemberIdentity:
    others = tuple(member for member in members if member.ID != slot.ID)
    return MemberIdentity(cluster_id, slot, others, is_joining=True)

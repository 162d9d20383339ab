"""The rules for a process whose data directory has no data."""

from collections.abc import Sequence
from typing import Final

from rusd.config import Config
from rusd.config.flags import DEFAULTS
from rusd.config.url import find_same_urls, same_urls
from rusd.membership.local import (
    DataDirState,
    LocalState,
)
from rusd.membership.probe import (
    HistoryComparison,
    PeerUrls,
    ProbeOutcome,
    ProbeResult,
)
from rusd.membership.rules.actions import AddMember, Bootstrap, Refuse, StartupAction, Wait
from rusd.membership.rules.facts import (
    RECOVERY_DOC_HINT,
    Facts,
    format_peer_names,
    initial_peers,
    own_peer_urls,
)
from rusd.membership.rules.slots import (
    has_rejoin_code,
    is_only_other_voter,
    is_unstarted_configured_member,
    join_as_listed_member,
    join_to_complete_quorum,
    next_rejoin_action,
    take_slot,
    wait_for_replacement,
)
from rusd.node.identity import bootstrap_identity
from rusd.pb import membership_pb2 as pb
from rusd.raft.quorum import is_majority
from rusd.runtime.shell import quote_word
from rusd.statemachine.ids import member_id

_MEMBER_ADD_LAG_S: Final = 3.0
"""Seconds for which a process with `--initial-cluster-state=existing` waits to appear in its peers'
member lists. They may not have applied its `member add` yet.
"""
_EXISTING_CLUSTER_TIMEOUT_S: Final = 10.0
"""How long `--initial-cluster-state=existing` waits for a peer that times out, as in etcd."""
_MAX_WAIT_FOR_EXISTING_CLUSTER_S: Final = 5.0
"""Upper limit, in seconds, on how long a process waits to be contacted by an existing cluster
before it bootstraps a single-member cluster.
"""


def find_invitation(local: LocalState, config: Config, reply: ProbeResult) -> pb.Superseded | None:
    """Returns the decision of `rusd conflict resolve` by which a peer expects this process."""
    urls = own_peer_urls(local, config)
    for entry in () if reply.state.is_stopped else reply.state.superseded:
        if entry.member.name in ("", config.name) and same_urls(urls, entry.peer_urls):
            return entry
    return None


def follow_invitation(facts: Facts) -> StartupAction | None:
    """If the side that an operator has kept with `rusd conflict resolve` expects this process, asks
    only that side's peers to let it rejoin, because the rejected side might admit it too.
    """
    inviting = [each for each in facts.replies if find_invitation(facts.local, facts.config, each)]
    return (
        (next_rejoin_action(facts, inviting) or wait_for_replacement(facts)) if inviting else None
    )


def decide_join(facts: Facts) -> StartupAction | None:
    if not facts.config.join:
        return None
    running = _own_cluster(facts)
    if not running:
        return Wait("cannot join yet: no member of the cluster is reachable")
    listing = next((reply for reply in running if reply.listed_local_member is not None), None)
    if listing is None or has_rejoin_code(running, pb.NO_SUCH_MEMBER):
        return AddMember(max(running, key=lambda reply: reply.state.has_leader))
    return take_slot(facts, running, listing)


def wait_beside_data(facts: Facts) -> Wait | None:
    # Safety: do not bootstrap an empty cluster while a peer is waiting to start with restored,
    # stale or corrupt data. Clients would see an empty keyspace although the data still exists.
    holders = [reply for reply in facts.replies if reply.phase in (pb.RESTORED, pb.RETIRED)]
    if holders:
        return Wait(
            f"this member has no data, and will not bootstrap a new cluster because "
            f"{format_peer_names(holders)} has data. If that was restored from a snapshot, "
            f"restore this member from the same one; {RECOVERY_DOC_HINT}",
            needs_attention=True,
        )
    if facts.local.data_state is DataDirState.QUARANTINED:
        return Wait(
            "this member's data was quarantined, so it will not bootstrap a new cluster, and no "
            "member of its cluster is reachable; if the flags name none, start it with --join. "
            "To start a new, empty cluster instead, move "
            f"{facts.config.data_dir}/quarantine-* away",
            needs_attention=True,
        )
    return None


def wait_for_existing_cluster(facts: Facts) -> StartupAction | None:
    # Safety: with --initial-cluster-state=existing, this process is meant to join a cluster. None
    # is reachable, so wait or exit: bootstrapping would create a second cluster.
    if facts.is_new:
        return None
    initial = initial_peers(facts.config)
    timed_out = any(reply.outcome is ProbeOutcome.TIMED_OUT for reply in facts.replies)
    if timed_out and facts.elapsed_s < _EXISTING_CLUSTER_TIMEOUT_S:
        return Wait("waiting for a member of the existing cluster")
    if any(reply.ever_listed_local_member for reply in facts.replies if reply.urls in initial):
        # An initial member has listed this process, and may be unable to bootstrap unless its
        # probes show that this process has no data. So keep responding to probes instead of
        # exiting.
        return Wait("waiting for the other initial members to start the cluster")
    return Refuse(
        "cannot fetch cluster info from peer urls: "
        "could not retrieve cluster information from the given URLs"
    )


def wait_if_listed(facts: Facts) -> Wait | None:
    initial = initial_peers(facts.config)
    for reply in facts.replies:
        has_same_id = reply.state.cluster_id == bootstrap_identity(facts.config).cluster_id
        # Safety: if a running cluster lists this process's peer URLs, the process may be a member
        # of it that has lost its disk. Wait, because bootstrapping would create a second cluster.
        # But addresses get reused, so do not wait if the flags clearly describe a different
        # cluster: they produce another cluster ID, and `--initial-cluster` names other members,
        # none of which is the peer that sent `reply`.
        may_be_own = has_same_id or not initial or reply.urls in initial
        if reply.is_running and _has_listed(reply) and may_be_own:
            return Wait(
                f"{reply.display_name} belongs to cluster {reply.state.cluster_id:x}, which has a "
                "member with this peer URL, but another name or --initial-cluster-token. To start "
                "a new cluster, use another peer URL, or run `rusd ctl member remove` there and "
                "restart this process. To replace that member, start with --join",
                needs_attention=True,
            )
    return None


def bootstrap(facts: Facts) -> StartupAction:
    # Safety: only peers that report having no data count towards bootstrapping a new cluster. An
    # unreachable peer may hold an existing cluster's data.
    empty = [reply for reply in facts.replies if reply.phase == pb.EMPTY]
    wait = wait_for_initial_members(facts, initial_peers(facts.config), empty, "to start")
    return wait or Bootstrap(bootstrap_identity(facts.config))


def _own_cluster(facts: Facts) -> list[ProbeResult]:
    """Returns the running peers of the cluster that this process, which has no data, is meant to be
    a member of. Being listed is not enough, because addresses are reused.
    """
    running = facts.running
    flags = [(url.text,) for url in facts.config.join] or initial_peers(facts.config)
    named = [
        each for each in running if each.urls in flags and _is_own_named_peer(facts.config, each)
    ]
    cluster_ids = {reply.state.cluster_id for reply in named}
    is_serving = any(each.state.has_leader or each.outcome is ProbeOutcome.LISTED for each in named)
    return [
        reply
        for reply in running
        if reply in named
        or (reply.state.cluster_id in cluster_ids and (facts.config.join or _has_listed(reply)))
        or (not is_serving and _is_own_contact(facts.config, reply))
    ]


def _is_own_named_peer(config: Config, reply: ProbeResult) -> bool:
    """Returns whether to join the cluster of a running peer that the flags name."""
    if config.join or config.initial_cluster_state != "new":
        return True
    if reply.state.cluster_id == bootstrap_identity(config).cluster_id:
        return True
    if _has_listed(reply):
        # The peer has listed this process's peer URLs, but its cluster ID is not the one that the
        # flags produce. A restore may have changed the ID, so join unless the listed member has
        # another name than this process.
        return not _lists_another_name(config, reply)
    # The flags ask for a new cluster, but this peer already runs in a cluster that has another ID
    # and does not list this process. With --initial-cluster-bootstrap=quorum, ignore that cluster,
    # as etcd does. With "all", treat it as the cluster to join, so that this process does not
    # bootstrap a second cluster beside the one in which a peer from its flags is running.
    return config.initial_cluster_bootstrap == "all"


def _is_own_contact(config: Config, reply: ProbeResult) -> bool:
    """Returns whether to join the cluster of a running peer that the flags do not name."""
    if not _has_listed(reply) or _lists_another_name(config, reply):
        return False
    if config.join or config.initial_cluster_state != "new":
        return True
    if reply.state.cluster_id == bootstrap_identity(config).cluster_id:
        return True
    # The peer lists this process, but has another cluster ID than the flags produce. If
    # `--initial-cluster` names other members, it describes another cluster, so do not join.
    # Otherwise join if one of the peer's member IDs derives from this process's cluster token.
    return not initial_peers(config) and any(
        member_id(each.peerURLs, config.initial_cluster_token) == each.ID
        for each in reply.state.members
    )


def _has_listed(reply: ProbeResult) -> bool:
    return reply.listed_local_member is not None or reply.ever_listed_local_member


def _lists_another_name(config: Config, reply: ProbeResult) -> bool:
    slot = reply.listed_local_member
    return slot is not None and slot.name not in ("", config.name)


def wait_for_initial_members(
    facts: Facts, initial: Sequence[PeerUrls], ready: Sequence[ProbeResult], awaited_event: str
) -> Wait | None:
    """Returns a `Wait` if a new cluster cannot be bootstrapped yet because peers are missing, and
    otherwise None.

    `initial` has the peer URLs of the other initial members. `ready` are the peers with the same
    initial data as this process. A member that does not respond may have the only copy of an
    existing cluster's data.
    """
    silent = [each for each in facts.replies if each.phase is None and each.urls not in initial]
    if silent:
        return Wait(
            f"not starting a new cluster: {format_peer_names(silent)} belongs to an existing "
            "cluster that has contacted this member, and is now unreachable. To keep its data, "
            "start it again. To start a new cluster instead, leave it stopped, and restart this "
            "member and the other initial members",
            needs_attention=True,
        )
    missing = [urls for urls in initial if urls not in {reply.urls for reply in ready}]
    names = ", ".join(",".join(urls) for urls in missing)
    holders = [
        each
        for each in facts.replies
        if each.is_running and _has_listed(each) and each not in ready
    ]
    if missing and holders:
        return Wait(
            f"not starting a new cluster: {format_peer_names(holders)} has the data of a cluster "
            "with a member at this peer URL. To keep that data, restart this member with "
            f"--join={quote_word(holders[0].urls[0])}. To start a new, empty cluster instead, "
            f"start the other initial members; missing: {names}",
            needs_attention=True,
        )
    if facts.config.initial_cluster_bootstrap == "quorum":
        # Safety: require more than half of the initial members, counting this one. Otherwise two
        # halves could each bootstrap a cluster.
        if is_majority(1 + len(initial) - len(missing), of=1 + len(initial)):
            return None
        return Wait(f"waiting for a quorum of the initial members {awaited_event}")
    if missing:
        return Wait(
            f"waiting for every initial member {awaited_event}; missing: {names}. "
            "Only if no other member has data to keep: with --initial-cluster-bootstrap=quorum, a "
            "quorum is enough, as in etcd"
        )
    # Before bootstrapping a single-member cluster, give an existing cluster time to contact this
    # process. No other machine can reach the default peer URL, so `rusd` without flags skips the
    # wait.
    is_reachable = facts.config.initial_advertise_peer_urls != DEFAULTS.initial_advertise_peer_urls
    window = min(facts.config.election_timeout, _MAX_WAIT_FOR_EXISTING_CLUSTER_S)
    if not initial and is_reachable and facts.elapsed_s < window:
        return Wait("waiting one election timeout in case an existing cluster has this member")
    return None


def decide_with_running_peers(facts: Facts) -> StartupAction | None:
    """Returns the startup action for a process that has no data, when at least one of its peers is
    already a running member of the cluster.
    """
    if not (running := _own_cluster(facts)):
        return None
    slots = [each.listed_local_member for each in running if each.listed_local_member is not None]
    best = next((reply for reply in running if reply.listed_local_member is not None), running[0])
    if not slots and not facts.is_new and facts.elapsed_s < _MEMBER_ADD_LAG_S:
        return Wait("waiting for the existing cluster to list this member")
    is_awaited = bool(slots) and all(map(is_unstarted_configured_member, slots))
    # Check `--initial-cluster` against the cluster's member list, as etcd does. With --auto-rejoin,
    # one peer that the flag names is enough to identify the cluster, even if the flag's other
    # members are outdated.
    if (
        is_awaited
        and not facts.is_new
        and not (facts.config.auto_rejoin and best.urls in initial_peers(facts.config))
        and (mismatch := _initial_cluster_mismatch(facts.config, best)) is not None
    ):
        return Refuse(mismatch)
    if is_awaited and facts.is_new and (action := _decide_late_initial_member(facts, running)):
        return action
    # This member is listed as never started, in a cluster of two members (not counting read
    # replicas). If it is one of two voters, the running one is no quorum, and so cannot confirm
    # that this member has never run. Joining without that confirmation loses nothing: a commit
    # needs both voters, so the running one has every committed entry. If this member is the learner
    # of a sole voter, that voter likewise has every committed entry.
    if is_awaited and (partner := next(filter(is_only_other_voter, running), None)):
        return join_as_listed_member(partner)
    if facts.config.auto_rejoin:
        if action := next_rejoin_action(facts, running):
            return action
        if not facts.is_new and (action := join_to_complete_quorum(facts, best)) is not None:
            return action
        is_final = all(has_rejoin_code([reply], pb.DISABLED) for reply in running) or (
            not slots and has_rejoin_code(running, pb.NO_SUCH_MEMBER)
        )
        if not is_final:
            return wait_for_replacement(facts)
    # No member will grant this process a new member ID, so etcd's rules apply: the process can only
    # start as a listed member that has never run.
    mismatch = None if facts.is_new else _initial_cluster_mismatch(facts.config, best)
    if not slots:
        return Refuse(
            f"{best.display_name} belongs to a cluster that has no member at "
            f"{', '.join(own_peer_urls(facts.local, facts.config))}. If this member was removed, "
            "leave it stopped. Otherwise run `rusd ctl member add` first, or start it with --join, "
            f"or with the peer URL that `rusd ctl member list` shows"
            + (f"; {mismatch}" if mismatch else "")
        )
    if mismatch is not None:
        return Refuse(mismatch)
    started = (e for e in running if e.listed_local_member and e.listed_local_member.clientURLs)
    return join_as_listed_member(next(started, best))


def _decide_late_initial_member(
    facts: Facts, running: Sequence[ProbeResult]
) -> StartupAction | None:
    """Returns the startup action for a member of `--initial-cluster` that starts after the others
    have bootstrapped the cluster.

    Returns None if only a quorum can tell whether this member was started before and has lost its
    data.
    """
    identity = bootstrap_identity(facts.config)
    if not all(
        reply.comparison is HistoryComparison.COVERS
        and reply.listed_local_member is not None
        and (reply.state.cluster_id, reply.listed_local_member.ID)
        == (identity.cluster_id, identity.member.ID)
        for reply in running
    ):
        return None
    ready = [*running, *(reply for reply in facts.replies if reply.phase == pb.EMPTY)]
    initial = initial_peers(facts.config)
    # Safety: this member may have acknowledged writes just before it could publish its client URLs.
    # If keys were written, and the running members are a quorum, let them admit this one.
    is_quorum = is_majority(len(running), of=len(initial) + 1)
    if is_quorum and any(reply.state.revision > 1 for reply in running):
        return None
    # Safety: bootstrap at once only if every other initial member has responded. This member may
    # have voted and then lost its disk, and an absent member may be the only one that knows.
    if {reply.urls for reply in ready}.issuperset(initial):
        return Bootstrap(identity)
    if any(each.clientURLs for reply in running for each in reply.state.members):
        return None
    return wait_for_initial_members(facts, initial, ready, "to start") or Bootstrap(identity)


def _initial_cluster_mismatch(config: Config, reply: ProbeResult) -> str | None:
    """Returns etcd's error if `--initial-cluster` is not the running cluster's member list."""
    members = reply.state.members
    shown = " ".join(
        f"&{{ID:{member.ID:x} RaftAttributes:{{PeerURLs:[{' '.join(member.peerURLs)}] "
        f"IsLearner:{str(member.isLearner).lower()}}} Attributes:{{Name:{member.name} "
        f"ClientURLs:[{' '.join(member.clientURLs)}]}}}}"
        for member in members
    )
    prefix = (
        f"error validating peerURLs {{ClusterID:{reply.state.cluster_id:x} "
        f"Members:[{shown}] RemovedMemberIDs:[]}}"
    )
    unmatched = [[url.text for url in each.peer_urls] for each in config.initial_cluster]
    if len(members) != len(unmatched):
        return f"{prefix}: member count is unequal"
    for member in members:
        matched = find_same_urls(member.peerURLs, unmatched)
        if matched is None:
            return (
                f"{prefix}: PeerURLs: no match found for existing member "
                f"({member.ID:x}, [{' '.join(member.peerURLs)}]), last resolver error "
                f'(resolved urls: "{",".join(member.peerURLs)}" != "{",".join(unmatched[-1])}")'
            )
        del unmatched[matched]
    return None

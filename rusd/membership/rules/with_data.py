"""The rules for a member whose data directory has data."""

from dataclasses import replace
from pathlib import Path
from typing import Final

from rusd.config import Config
from rusd.membership.local import (
    DataDirState,
    Force,
    LocalState,
    fixed_bump,
)
from rusd.membership.probe import (
    HistoryComparison,
    ProbeResult,
    find_superseding_peer,
    is_replaced_by_recovery,
)
from rusd.membership.rules.actions import (
    Probe,
    Reclassify,
    Refuse,
    Reinspect,
    Resume,
    StartupAction,
    Wait,
)
from rusd.membership.rules.facts import RECOVERY_DOC_HINT, Facts, format_peer_names, own_peer_urls
from rusd.membership.rules.machine import decide_unlisted_machine
from rusd.membership.rules.slots import RECOVER_ADVICE, has_rejoin_code, next_rejoin_action
from rusd.membership.rules.without_data import wait_for_initial_members
from rusd.node.recovery import FORCE_AFTER_REMOVAL, FORCE_WITHOUT_DATA
from rusd.pb import membership_pb2 as pb
from rusd.runtime.shell import quote_word
from rusd.storage.datadir import MemberFile

_LATE_VOTER_S: Final = 15.0
"""How long a repeated `--force-new-cluster` waits for another voter before it reports that."""
_CORRUPTION_DOC_HINT: Final = (
    "the data was left in place; replace this member: see "
    "docs/operations/disaster-recovery.md#data-corruption"
)


def must_verify_join_target(local: LocalState, config: Config) -> bool:
    """Returns whether startup must check that the existing data belongs to the cluster of `--join`.
    That is needed if `--join` names other processes, and none of its URLs belongs to a peer in the
    stored member list.
    """
    summary = local.summary
    given = {url.text for url in config.join}
    own = {*summary.own_urls, *(url.text for url in config.advertise_client_urls)}
    known = {*summary.client_urls, *(url for urls in summary.peers for url in urls)}
    return bool(summary.cluster_id and given - own) and given.isdisjoint(known)


def force_again_advice(config: Config) -> str:
    """Returns how an operator confirms a `--force-new-cluster` that was applied before."""
    marker = quote_word(str(MemberFile.FORCED.path(Path(config.data_dir))))
    return f"To force a new cluster again, run `rm {marker}`"


def follow_resolution(facts: Facts) -> Reclassify | None:
    """Gives up the data if a peer reports that an operator has rejected it."""
    summary = facts.local.summary
    found = find_superseding_peer(facts.replies, summary.member_id, summary.compare)
    # Safety: a restore by hand may be later than any recovery, although it records none.
    if found is None and facts.local.data_state is not DataDirState.RESTORED:
        urls = own_peer_urls(facts.local, facts.config)
        found = next(((x, urls) for x in facts.replies if _is_recovered_peer(facts, x)), None)
    if found is None:
        return None
    chosen, own = found
    summary = replace(summary, own_urls=own, peers=(chosen.urls,))
    return Reclassify(
        replace(facts.local, data_state=DataDirState.SUPERSEDED, summary=summary, error="")
    )


def _is_recovered_peer(facts: Facts, reply: ProbeResult) -> bool:
    summary = facts.local.summary
    own = pb.ProcessState(
        cluster_id=summary.cluster_id,
        member_id=summary.member_id,
        recovery_time_us=summary.recovery_time_us,
    )
    return is_replaced_by_recovery(own, own_peer_urls(facts.local, facts.config), reply)


def _is_chosen_peer(facts: Facts, reply: ProbeResult) -> bool:
    """Returns whether an operator has chosen a peer's history instead of the local one."""
    return reply.supersedes(facts.local.summary.member_id) or _is_recovered_peer(facts, reply)


def keep_data_if_resolution_has_ended(facts: Facts) -> Reinspect | None:
    summary = facts.local.summary
    peers = [reply for reply in facts.replies if reply.urls in summary.peers]
    if (
        any(reply.phase is not None for reply in peers)
        and not any(_is_chosen_peer(facts, reply) for reply in facts.replies)
        # The decisions of a member that is not recognized are unknown, and not withdrawn.
        and not any(reply.is_running and not reply.is_trusted for reply in peers)
    ):
        return Reinspect("the operator's decision no longer applies; keeping this member's data")
    return None


def refuse_impossible_force(facts: Facts) -> Refuse | None:
    summary = facts.local.summary
    if facts.local.force is not Force.REQUESTED:
        return None
    if not summary.position.index:
        return Refuse(FORCE_WITHOUT_DATA)
    return None if summary.own_urls else Refuse(FORCE_AFTER_REMOVAL)


def wait_for_clock(facts: Facts) -> Wait | None:
    """Safety: a bump by a wrong clock may reuse revisions, and cannot be undone."""
    local = facts.local
    uses_clock = fixed_bump(facts.config, local.resolution) is None
    if not (local.force is Force.REQUESTED and uses_clock and facts.clock_problem):
        return None
    remedy = "" if local.resolution.force_new_cluster else ", or pass --bump-revision=N"
    return Wait(f"{facts.clock_problem}. Set the clock{remedy}", needs_attention=True)


def check_forced_copy(facts: Facts) -> Refuse | None:
    """Safety: the flag on a copy may ask for a new cluster, or may have moved with a unit file.
    Ignoring it would reuse revisions or impersonate a member, and obeying it could split a cluster.
    """
    if facts.local.force is not Force.COPIED:
        return None
    return Refuse(
        f"--force-new-cluster was already applied to the data of which {facts.config.data_dir} is "
        f"a copy. {force_again_advice(facts.config)}. To resume the member instead, remove the flag"
    )


def decide_repeated_force(facts: Facts) -> Wait | None:
    """Decides whether a spent `--force-new-cluster` has stayed in a unit file or is needed again.
    While no other voter responds, the member could not serve without it.
    """
    local = facts.local
    voters = [reply for reply in facts.replies if reply.urls in local.other_voters]
    if not local.other_voters or any(reply.phase is not None for reply in voters):
        return None
    # A voter that has contacted this process is alive, even if this process cannot dial it.
    if any(
        urls in local.other_voters or urls not in local.summary.peers for urls in facts.contacts
    ):
        return None
    # A voter that is only slow to boot must not be removed, so only an operator decides.
    return Wait(
        "waiting for another voter, because --force-new-cluster was already applied. "
        f"{force_again_advice(facts.config)}, but only if the others are permanently lost",
        needs_attention=facts.elapsed_s >= _LATE_VOTER_S,
    )


def check_join_target(facts: Facts) -> StartupAction | None:
    if not must_verify_join_target(facts.local, facts.config):
        return None
    if not facts.has_probed:
        return Probe()
    summary = facts.local.summary
    running = facts.running
    # Decide for each running peer whether it may belong to another cluster. If this member ever had
    # peers, an equal cluster ID is enough to trust the peer: even if that is wrong, this member
    # needs other voters to serve (unless it is the only one left), and the peer handshake compares
    # the Raft logs. A member that was always alone would serve at once, without that check. So it
    # trusts a peer only if their Raft logs are compatible, which is checked below.
    is_other = [
        reply.state.cluster_id != summary.cluster_id or not summary.ever_had_peers
        for reply in running
    ]
    if (
        is_other
        # Safety: refuse only if all running peers belong to another cluster. A single foreign peer
        # must not keep this member from starting in its own cluster.
        and all(is_other)
        and not any(each.comparison in _COMPATIBLE_HISTORIES for each in running)
    ):
        return Refuse(
            f"--join: {facts.config.data_dir} contains the data of another cluster (ID "
            f"{summary.cluster_id:x}, revision {summary.revision}), which was left untouched. To "
            "join, move that directory away; to serve its data, start without --join"
        )
    if running or summary.ever_had_peers:
        return None
    return Wait(
        f"{facts.config.data_dir} contains a single-member cluster, and the cluster of --join "
        "cannot be reached to check whether it is the same one; to serve this data, start without "
        "--join",
        needs_attention=True,
    )


_COMPATIBLE_HISTORIES: Final = (HistoryComparison.COVERS, HistoryComparison.BEHIND)


def wait_if_restored_alone(facts: Facts) -> Wait | None:
    config = facts.config
    flags = {
        "--initial-cluster": len(config.initial_cluster) > 1,
        "--join": must_verify_join_target(facts.local, config),
        "--discovery-srv": config.discovery_srv,
        "--discovery-token": config.discovery_token,
    }
    flag = next((flag for flag, names_others in flags.items() if names_others), "")
    if flag and not facts.local.summary.peers:
        return Wait(
            f"{facts.config.data_dir} was restored as a cluster of one, but {flag} names other "
            "members, beside which it would serve as a separate cluster. Stop all members, move "
            "their data directories away, and restore each with --name, --initial-cluster and "
            "--initial-advertise-peer-urls. Or, to run this member alone, name only it in the "
            "flags. If the other members still have the cluster's data, restore nothing: start "
            "this one with an empty data directory; see docs/operations/backup.md",
            needs_attention=True,
        )
    return None


def decide_with_restored_data(facts: Facts) -> StartupAction:
    same = [reply for reply in facts.replies if reply.comparison is HistoryComparison.COVERS]
    if any(
        # Safety: restored data must not enter a cluster that has already run with this member,
        # because the member would have forgotten its votes and acknowledged entries.
        reply.is_running and not _lists_local_member_as_unstarted(facts.local, reply)
        for reply in same
    ):
        # The cluster has removed this member, or has already run with it. In the second case, the
        # data was restored again, and lacks whatever the member acknowledged in between.
        return Reclassify(replace(facts.local, data_state=DataDirState.STALE))
    if any(reply.state.has_leader for reply in same):
        return Resume()
    others = [reply for reply in facts.replies if reply.phase is not None and reply not in same]
    # Safety: wait while any peer has data that does not come from the same snapshot. Starting the
    # restored members would create a second cluster whose history conflicts with that peer's.
    holders = [reply for reply in others if reply.phase != pb.EMPTY]
    if holders:
        return Wait(
            f"this member was restored from a snapshot, but {format_peer_names(holders)} has "
            "other data. Restore every member from the same snapshot, or keep the other data by "
            f"running `rusd conflict resolve` there; {RECOVERY_DOC_HINT}",
            needs_attention=True,
        )
    awaited_event = "to be restored from the same snapshot and started"
    return (
        wait_for_initial_members(facts, facts.local.summary.peers, same, awaited_event) or Resume()
    )


def _lists_local_member_as_unstarted(local: LocalState, reply: ProbeResult) -> bool:
    """Returns whether the peer in `reply` lists the local member as unstarted, that is, without
    client URLs.
    """
    own = local.summary.member_id
    return any(own == each.ID and not each.clientURLs for each in reply.state.members)


def decide_replacement(facts: Facts) -> StartupAction:
    """Returns the startup action for a member whose data is stale, corrupt, or was rejected by an
    operator: rejoin with a new member ID, wait, or exit.

    Invariant: no good copy is discarded. Unless an operator has decided, a running peer must have a
    verified copy of every entry that is committed locally.
    """
    problem = facts.local.error or "this member's data is an old copy"
    targets = facts.running
    if facts.local.data_state is DataDirState.SUPERSEDED:
        problem = "an operator has chosen another history"
        # Safety: an operator has rejected this member's data. Rejoin only through peers that report
        # that choice, or the data could be given up for a history that the operator did not choose.
        targets = [reply for reply in targets if _is_chosen_peer(facts, reply)]
    elif (obstacle := _replacement_obstacle(facts.local, facts.config)) is not None:
        if facts.local.force is Force.SPENT:
            obstacle += f". It was forced before. {force_again_advice(facts.config)}"
        return Refuse(f"{problem}; {obstacle}")
    else:
        targets = [
            reply
            for reply in targets
            # Safety: local data is given up only if the peer has every entry that is committed
            # locally, and has verified the checksums of its own copy.
            if reply.comparison is HistoryComparison.COVERS and reply.state.is_verified
        ]
    if action := next_rejoin_action(facts, targets):
        return action
    if has_rejoin_code(targets, pb.NO_SUCH_MEMBER):
        # Safety: the recovered machine may never have heard of this one, so it is not retired.
        if any(_is_recovered_peer(facts, each) for each in targets):
            return Refuse(
                "the cluster was recovered, and this machine is not one of its members. Its data "
                "was left in place. To add it, run `rusd reset` and `rusd join`"
            )
        if facts.local.machine is not None:
            return decide_unlisted_machine(facts, facts.local.machine)
        return Refuse(f"{problem}; the member was removed from the cluster, its data left in place")
    advice = "" if facts.local.machine is None else f". {RECOVER_ADVICE}"
    return Wait(
        f"{problem}. The data stays in place until the other members have a quorum and a verified "
        f"copy of everything that this member has committed{advice}; {RECOVERY_DOC_HINT}",
        needs_attention=True,
    )


def _replacement_obstacle(local: LocalState, config: Config) -> str | None:
    summary = local.summary
    if not config.auto_rejoin:
        return f"--auto-rejoin is false, so {_CORRUPTION_DOC_HINT}"
    if not summary.has_comparable_log:
        return f"its history has no identity (too little is readable), so {_CORRUPTION_DOC_HINT}"
    if not summary.peers and local.machine is not None:
        return (
            "no other member has a copy. If a disk is not mounted, mount it. Or run `rusd recover`"
        )
    if not summary.peers:
        return (
            "no other member has a copy. If a disk is not mounted, mount it. If only the WAL is "
            f"lost, start once with --force-new-cluster. Otherwise {_CORRUPTION_DOC_HINT}"
        )
    if local.previous_quarantine_dir is not None:
        return (
            "data was quarantined here before, so check the disk. Then move "
            f"{local.previous_quarantine_dir} away and start the member: it gets the others' data"
        )
    return None

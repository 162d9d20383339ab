"""The startup decision: a pure function from disk, flags and peers' replies to an action.

`_RULES`, at the end of this module, lists every guard in order. The first row that applies to the
state of the data directory and returns an action decides. Each row of `_REVIEWS` may then replace
that action. A new guard is a function and a row.

A member that lost data never resumes its old member ID: it may have voted, or acknowledged
entries, and would no longer know. Data is quarantined only after the cluster has granted a slot.

A slot is the row in the cluster's member list that has this process's peer URLs.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from rusd.config import Config
from rusd.config.flags import DEFAULTS
from rusd.config.machine import forget_cluster_command
from rusd.config.url import find_same_urls, same_urls
from rusd.membership.local import (
    UNUSABLE,
    USABLE,
    WITHOUT_DATA,
    DataDirState,
    Force,
    LocalState,
    fixed_bump,
)
from rusd.membership.probe import (
    HistoryComparison,
    PeerUrls,
    ProbeOutcome,
    ProbeResult,
    find_superseding_peer,
    sorted_peer_urls,
)
from rusd.node.identity import MemberIdentity, bootstrap_identity
from rusd.node.recovery import FORCE_AFTER_REMOVAL, FORCE_WITHOUT_DATA
from rusd.pb import membership_pb2 as pb
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member, MemberListResponse
from rusd.raft.quorum import is_majority
from rusd.runtime.shell import format_command, quote_word
from rusd.statemachine.ids import learner_origin_from_id, member_id
from rusd.storage.datadir import MemberFile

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
_LOST_VOTER_TIMEOUT_S: Final = 15.0
"""How long a repeated `--force-new-cluster` waits for another voter before it counts as lost."""

NAME_TIMEOUT_S: Final = 30.0
"""How long a starting member waits for a name to resolve, as in etcd."""

_RECOVERY_DOC_HINT: Final = "see docs/operations/disaster-recovery.md"
LOST_VOTER_ADVICE: Final = (
    "If a voter that the quorum needs is permanently lost, accept the loss of any writes that only "
    "it has: restart the member with the highest revision once with `rusd --force-new-cluster`, "
    "and the others with --join and empty data directories"
)
"""How an operator ends the wait of a cluster that needs a voter which does not respond."""
_CORRUPTION_DOC_HINT: Final = (
    "the data was left in place; replace this member: see "
    "docs/operations/disaster-recovery.md#data-corruption"
)


@dataclass(frozen=True, slots=True)
class Resume:
    """Startup action: open the data directory and continue as the member that it describes."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Startup action: start as an initial member of a new cluster."""

    identity: MemberIdentity


@dataclass(frozen=True, slots=True)
class Join:
    """Startup action: join a running cluster as the member that was added for this process's peer
    URLs, and wait for a snapshot. Any existing data is first moved to a quarantine directory.
    """

    identity: MemberIdentity


@dataclass(frozen=True, slots=True)
class Rejoin:
    """Startup action for a process whose data is lost or unusable: ask the running member `target`
    to replace the process's old member ID with a new one. The response determines the next startup
    action.
    """

    target: ProbeResult


@dataclass(frozen=True, slots=True)
class AddMember:
    """Startup action: call MemberAdd to add this process as a learner to the cluster of the probed
    peer `via`.
    """

    via: ProbeResult


@dataclass(frozen=True, slots=True)
class Reclassify:
    """Startup action: repeat the decision with what the peers have revealed about the data."""

    local: LocalState


@dataclass(frozen=True, slots=True)
class Reinspect:
    """Startup action: read the data directory again, and begin anew."""

    reason: str


@dataclass(frozen=True, slots=True)
class Probe:
    """Startup action: probe the peers at once, because the decision needs their replies."""


@dataclass(frozen=True, slots=True)
class CheckBootstrap:
    """Startup action: ask the extensions whether they object to a new cluster."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Startup action: wait, then probe the peers again."""

    reason: str
    needs_attention: bool = False
    """Whether the wait may need an operator, because data is at risk. If so, the client port opens
    and reports `reason` to clients and health checks.
    """


@dataclass(frozen=True, slots=True)
class Refuse:
    """Startup action: exit with an error, and leave the data directory unchanged."""

    reason: str


@dataclass(frozen=True, slots=True)
class Retire:
    """Startup action: record that this machine's member is removed, and exit. The data directory
    stays unchanged.
    """

    reason: str = (
        "this machine is retired: its member was removed from the cluster. To erase its data and "
        "its keys, run `rusd reset`; it can then join again"
    )


StartupAction = (Resume | Bootstrap | Join | Refuse | Retire | Reinspect) | (
    Rejoin | AddMember | Reclassify | Probe | CheckBootstrap | Wait
)
"""The actions of the first line end the decision."""


@dataclass(frozen=True, slots=True)
class Facts:
    """All that the startup decision depends on."""

    local: LocalState
    config: Config
    replies: Sequence[ProbeResult] = ()
    """One entry for each peer that the flags or the data name, that another reply lists, or that
    has contacted this process.
    """
    elapsed_s: float = 0.0
    """The time for which the process had been listening when it sent the probes."""
    clock_problem: str = ""
    """Why the wall clock must not choose the revision after a recovery, if so."""
    contacts: frozenset[PeerUrls] = frozenset()
    """The peer URLs of the members that have contacted this process."""
    has_probed: bool = True
    """Whether `replies` is complete. It is not before the first probes, nor after a new contact."""
    bootstrap_objection: str | None = ""
    """Why an extension objects to a new cluster; empty if none does, and None if none was asked."""

    @property
    def running(self) -> list[ProbeResult]:
        """The replies of members with an open data directory."""
        return [reply for reply in self.replies if reply.is_running]

    @property
    def is_new(self) -> bool:
        """Whether `--initial-cluster-state` allows a new cluster."""
        return self.config.initial_cluster_state == "new"


def decide_startup_action(facts: Facts) -> StartupAction:
    """Returns what a starting process does next. Raises LookupFailedError."""
    actions = (rule(facts) for states, rule in _RULES if facts.local.data_state in states)
    action = next(action for action in actions if action is not None)
    for review in _REVIEWS:
        action = review(facts, action) or action
    return action


def own_peer_urls(local: LocalState, config: Config) -> PeerUrls:
    """Returns the peer URLs under which the cluster knows, or will know, this member."""
    named = [each.peer_urls for each in config.initial_cluster if each.name == config.name]
    flags = named[0] if named and not config.join else config.initial_advertise_peer_urls
    # A machine's address is its own, even if its data is from before a move.
    stored = local.summary.own_urls if local.machine is None else ()
    return stored or sorted_peer_urls(url.text for url in flags)


def initial_peers(config: Config) -> list[PeerUrls]:
    """Returns the peer URLs of the other members in `--initial-cluster`."""
    others = (each for each in config.initial_cluster if each.name != config.name)
    return [sorted_peer_urls(url.text for url in each.peer_urls) for each in others]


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


def role_mismatch(config: Config, *, is_standby: bool, has_own_data: bool) -> str:
    """Returns why the flags do not fit the cluster's role; empty if they do."""
    if is_standby and "standby" not in config.extensions:
        return (
            "by this member's data, the cluster is a standby or is finishing its promotion, but the"
            " standby extension is off. Add standby to --extensions, and start the member again"
        )
    # Safety: a cluster that has data and was never a standby must not become one through
    # --standby-of, because a standby holds only what it has copied from its source. The same goes
    # for data restored from any backup, because a backup cannot show whether primary and standby
    # swapped roles after it was taken.
    if config.standby_of and has_own_data:
        return (
            "--standby-of: this cluster already has data, its own or from a restore, which was left"
            " unchanged. A standby must start with empty data directories. To run this data as the"
            " primary, make sure that the source is stopped or fenced, and remove --standby-of"
            " (ETCD_STANDBY_OF)"
        )
    return ""


def force_again_advice(config: Config) -> str:
    """Returns how an operator confirms a `--force-new-cluster` that was applied before."""
    marker = quote_word(str(MemberFile.FORCED.path(Path(config.data_dir))))
    return f"To force a new cluster again, run `rm {marker}`"


def _refuse_other_role(facts: Facts) -> Refuse | None:
    local = facts.local
    config = facts.config
    if local.data_state in USABLE:
        own = local.summary
        id_ = own.member_id if own.own_urls and not own.is_read_replica else 0
    else:
        slots = filter(None, (reply.listed_local_member for reply in facts.running))
        id_ = next((slot.ID for slot in slots if not slot.isReadReplica), 0)
    if config.read_replica and id_:
        return Refuse(
            f"--read-replica: this is member {id_:x}, a voter or an ordinary learner, and a "
            "member's role cannot change. Start it without --read-replica; or run `rusd ctl member "
            f"remove {id_:x}`, move {config.data_dir} away, and start it again"
        )
    problem = role_mismatch(config, is_standby=local.is_standby, has_own_data=local.has_own_data)
    return Refuse(problem) if problem else None


def _refuse_if_rejected(facts: Facts) -> Refuse | None:
    rejections = (each for each in facts.replies if each.outcome is ProbeOutcome.REJECTED)
    return next((Refuse(each.error) for each in rejections), None)


# The rules for a machine from `rusd init` or `rusd join`.


def _refuse_unless_in_cluster(facts: Facts) -> Refuse | Retire | None:
    machine = facts.local.machine
    if machine is None or machine.state in (MachineRecord.JOINING, MachineRecord.MEMBER):
        return None
    if machine.state == MachineRecord.RETIRED:
        return Retire()
    return Refuse("this machine has not joined a cluster: run `rusd join` with a token")


def _check_data_of_machine(facts: Facts) -> Refuse | Reclassify | None:
    """Safety: foreign or old data in which this member is the only voter would serve at once,
    beside the machine's cluster.
    """
    local = facts.local
    if local.machine is None or local.force is Force.REQUESTED:
        return None
    forget = forget_cluster_command(facts.config.pki_dir)
    if local.machine.cluster_id not in (0, local.summary.cluster_id):
        return Refuse(
            f"{facts.config.data_dir} contains the data of another cluster (ID "
            f"{local.summary.cluster_id:x}) than this machine's ({local.machine.cluster_id:x}), "
            "and was left untouched. Move it away, and start the member again. To serve it "
            f"instead, run `{forget}`"
        )
    if not local.predates_machine:
        return None
    error = (
        "this member's data is an old copy, from before the cluster's last change of members (if "
        f"all others are lost for good, `{forget}` lets it serve that data)"
    )
    summary = replace(local.summary, peers=local.machine_peers)
    return Reclassify(replace(local, data_state=DataDirState.STALE, summary=summary, error=error))


def _wait_if_machine_has_peers(facts: Facts) -> Wait | None:
    """Safety: data that was restored as a cluster of one would serve beside the other members."""
    local = facts.local
    if local.summary.peers or not local.machine_peers:
        return None
    return Wait(
        f"{facts.config.data_dir} was restored as a cluster of one, but this machine's cluster has "
        "other members. If they still have the cluster's data, move that directory away, and this "
        "member rejoins. Otherwise stop them for good, and run "
        f"`{forget_cluster_command(facts.config.pki_dir)}`; see docs/operations/backup.md",
        needs_attention=True,
    )


def _decide_for_machine(facts: Facts) -> StartupAction | None:
    """Decides for a machine without data. It never adds itself to the cluster, because only a token
    admits a machine. Every peer that passes the TLS handshake belongs to its cluster.
    """
    machine = facts.local.machine
    if machine is None:
        return None
    # Safety: a machine that has been a member would serve an empty keyspace, and reuse revisions.
    if machine.state == MachineRecord.JOINING and not machine.others:
        return Bootstrap(bootstrap_identity(facts.config))
    running = facts.running
    if listing := next((each for each in running if each.listed_local_member is not None), None):
        return _take_slot(facts, running, listing)
    if _has_rejoin_code(running, pb.NO_SUCH_MEMBER):
        return _decide_unlisted_machine(facts, machine)
    if running:
        return _next_rejoin_action(facts, running) or _wait_for_replacement()
    if machine.state == MachineRecord.JOINING:
        return Wait("cannot join yet: no member of the cluster is reachable")
    others = (
        "and no other member that has some is reachable. Start the others"
        if machine.others
        else "and it was the cluster's only member. If a disk is not mounted, mount it"
    )
    return Wait(
        f"{facts.config.data_dir} has no data, although this machine has been a member, {others}. "
        "If all data is lost, restore a backup, or start over with `rusd reset` and `rusd init`; "
        "see docs/operations/backup.md",
        needs_attention=True,
    )


def _decide_unlisted_machine(facts: Facts, machine: MachineRecord) -> Retire | Wait:
    """Decides for a machine at whose peer URLs a quorum has confirmed that there is no member."""
    for reply in facts.running:
        # Safety: a machine that has lost its data in the middle of a move was not removed.
        if any(machine.own.ID == each.ID for each in reply.state.members):
            flags = {"peer-urls": ",".join(own_peer_urls(facts.local, facts.config))}
            update = format_command("rusd ctl member update", f"{machine.own.ID:x}", flags=flags)
            return Wait(
                f"the cluster has this machine's member at another address. Unless it runs there, "
                f"run `{update}`",
                needs_attention=True,
            )
    return Retire()


# The rules for a member whose data directory has data.


def _follow_resolution(facts: Facts) -> Reclassify | None:
    """Gives up the data if a peer reports that `rusd conflict resolve` has rejected it."""
    summary = facts.local.summary
    found = find_superseding_peer(facts.replies, summary.member_id, summary.compare)
    if found is None:
        return None
    chosen, own = found
    summary = replace(summary, own_urls=own, peers=(chosen.urls,))
    return Reclassify(
        replace(facts.local, data_state=DataDirState.SUPERSEDED, summary=summary, error="")
    )


def _keep_data_if_resolution_has_ended(facts: Facts) -> Reinspect | None:
    summary = facts.local.summary
    peers = [reply for reply in facts.replies if reply.urls in summary.peers]
    if (
        any(reply.phase is not None for reply in peers)
        and not any(reply.supersedes(summary.member_id) for reply in facts.replies)
        # The decisions of a member that is not recognized are unknown, and not withdrawn.
        and not any(reply.is_running and not reply.is_trusted for reply in peers)
    ):
        return Reinspect("the operator's decision no longer applies; keeping this member's data")
    return None


def _refuse_impossible_force(facts: Facts) -> Refuse | None:
    summary = facts.local.summary
    if facts.local.force is not Force.REQUESTED:
        return None
    if not summary.position.index:
        return Refuse(FORCE_WITHOUT_DATA)
    return None if summary.own_urls else Refuse(FORCE_AFTER_REMOVAL)


def _wait_for_clock(facts: Facts) -> Wait | None:
    """Safety: a bump by a wrong clock may reuse revisions, and cannot be undone."""
    local = facts.local
    uses_clock = fixed_bump(facts.config, local.resolution) is None
    if not (local.force is Force.REQUESTED and uses_clock and facts.clock_problem):
        return None
    remedy = "" if local.resolution.force_new_cluster else ", or pass --bump-revision=N"
    return Wait(f"{facts.clock_problem}. Set the clock{remedy}", needs_attention=True)


def _check_forced_copy(facts: Facts) -> Refuse | None:
    """Safety: the flag on a copy may ask for a new cluster, or may have moved with a unit file.
    Ignoring it would reuse revisions or impersonate a member, and obeying it could split a cluster.
    """
    if facts.local.force is not Force.COPIED:
        return None
    return Refuse(
        f"--force-new-cluster was already applied to the data of which {facts.config.data_dir} is "
        f"a copy. {force_again_advice(facts.config)}. To resume the member instead, remove the flag"
    )


def _decide_repeated_force(facts: Facts) -> StartupAction | None:
    """Decides whether a spent `--force-new-cluster` has stayed in a unit file or is needed again.
    While no other voter responds, the member could not serve without it.
    """
    local = facts.local
    voters = [reply for reply in facts.replies if reply.urls in local.other_voters]
    # Safety: both of two voters may have the flag, and must not each become a cluster. At most one
    # of them was forced, because that removes all other members.
    is_pair = local.was_forced and local.is_voter and len(local.other_voters) == 1
    lost = (None, pb.EMPTY) if is_pair else (None,)
    if not local.other_voters or any(reply.phase not in lost for reply in voters):
        return None
    # A voter that has contacted this process is alive, even if this process cannot dial it.
    if any(
        urls in local.other_voters or urls not in local.summary.peers for urls in facts.contacts
    ):
        return None
    is_overdue = facts.elapsed_s >= _LOST_VOTER_TIMEOUT_S
    # Safety: one of two voters has every committed entry, and the other cannot serve alone. In a
    # larger cluster, the others may be serving behind a partition, so only an operator can decide.
    if is_pair and is_overdue:
        return Reclassify(replace(local, force=Force.REQUESTED, other_voters=()))
    outcome = (
        f"It is applied again after {_LOST_VOTER_TIMEOUT_S:g} s"
        if is_pair
        else f"{force_again_advice(facts.config)}, but only if the others are permanently lost"
    )
    return Wait(
        f"waiting for another voter, because --force-new-cluster was already applied. {outcome}",
        needs_attention=is_overdue,
    )


def _check_join_target(facts: Facts) -> StartupAction | None:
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


def _wait_if_restored_alone(facts: Facts) -> Wait | None:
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


def _decide_with_restored_data(facts: Facts) -> StartupAction:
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
            f"this member was restored from a snapshot, but {_format_peer_names(holders)} has "
            "other data. Restore every member from the same snapshot, or keep the other data by "
            f"running `rusd conflict resolve` there; {_RECOVERY_DOC_HINT}",
            needs_attention=True,
        )
    awaited_event = "to be restored from the same snapshot and started"
    return (
        _wait_for_initial_members(facts, facts.local.summary.peers, same, awaited_event) or Resume()
    )


def _lists_local_member_as_unstarted(local: LocalState, reply: ProbeResult) -> bool:
    """Returns whether the peer in `reply` lists the local member as unstarted, that is, without
    client URLs.
    """
    own = local.summary.member_id
    return any(own == each.ID and not each.clientURLs for each in reply.state.members)


def _decide_replacement(facts: Facts) -> StartupAction:
    """Returns the startup action for a member whose data is stale, corrupt, or was rejected by an
    operator: rejoin with a new member ID, wait, or exit.

    Invariant: no good copy is discarded. Unless an operator has decided, a running peer must have a
    verified copy of every entry that is committed locally.
    """
    problem = facts.local.error or "this member's data is an old copy"
    targets = facts.running
    if facts.local.data_state is DataDirState.SUPERSEDED:
        problem = "an operator has chosen another history"
        # Safety: `rusd conflict resolve` has rejected this member's data. Rejoin only through peers
        # that report that choice, or the data could be given up for a history that the operator did
        # not choose.
        targets = [reply for reply in targets if reply.supersedes(facts.local.summary.member_id)]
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
    if action := _next_rejoin_action(facts, targets):
        return action
    if _has_rejoin_code(targets, pb.NO_SUCH_MEMBER):
        if facts.local.machine is not None:
            return _decide_unlisted_machine(facts, facts.local.machine)
        return Refuse(f"{problem}; the member was removed from the cluster, its data left in place")
    return Wait(
        f"{problem}. The data stays in place until the other members have a quorum and a verified "
        f"copy of everything that this member has committed; {_RECOVERY_DOC_HINT}",
        needs_attention=True,
    )


def _replacement_obstacle(local: LocalState, config: Config) -> str | None:
    summary = local.summary
    if not config.auto_rejoin:
        return f"--auto-rejoin is false, so {_CORRUPTION_DOC_HINT}"
    if not summary.has_comparable_log:
        return f"its history has no identity (too little is readable), so {_CORRUPTION_DOC_HINT}"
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


# The rules for a process whose data directory has no data.


def find_invitation(local: LocalState, config: Config, reply: ProbeResult) -> pb.Superseded | None:
    """Returns the decision of `rusd conflict resolve` by which a peer expects this process."""
    urls = own_peer_urls(local, config)
    for entry in () if reply.state.is_stopped else reply.state.superseded:
        if entry.member.name in ("", config.name) and same_urls(urls, entry.peer_urls):
            return entry
    return None


def _follow_invitation(facts: Facts) -> StartupAction | None:
    """If the side that an operator has kept with `rusd conflict resolve` expects this process, asks
    only that side's peers to let it rejoin, because the rejected side might admit it too.
    """
    inviting = [each for each in facts.replies if find_invitation(facts.local, facts.config, each)]
    return (_next_rejoin_action(facts, inviting) or _wait_for_replacement()) if inviting else None


def _decide_join(facts: Facts) -> StartupAction | None:
    if not facts.config.join:
        return None
    running = _own_cluster(facts)
    if not running:
        return Wait("cannot join yet: no member of the cluster is reachable")
    listing = next((reply for reply in running if reply.listed_local_member is not None), None)
    if listing is None or _has_rejoin_code(running, pb.NO_SUCH_MEMBER):
        return AddMember(max(running, key=lambda reply: reply.state.has_leader))
    return _take_slot(facts, running, listing)


def _take_slot(facts: Facts, running: Sequence[ProbeResult], listing: ProbeResult) -> StartupAction:
    """Returns the next step of a process without data that the peer `listing` has as a member."""
    if not facts.config.auto_rejoin:
        return _join_as_listed_member(listing)
    return (
        _next_rejoin_action(facts, running)
        or _join_to_complete_quorum(facts, listing)
        or _wait_for_replacement()
    )


def _wait_beside_data(facts: Facts) -> Wait | None:
    # Safety: do not bootstrap an empty cluster while a peer is waiting to start with restored,
    # stale or corrupt data. Clients would see an empty keyspace although the data still exists.
    holders = [reply for reply in facts.replies if reply.phase in (pb.RESTORED, pb.RETIRED)]
    if holders:
        return Wait(
            f"this member has no data, and will not bootstrap a new cluster because "
            f"{_format_peer_names(holders)} has data. If that was restored from a snapshot, "
            f"restore this member from the same one; {_RECOVERY_DOC_HINT}",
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


def _wait_for_existing_cluster(facts: Facts) -> StartupAction | None:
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


def _wait_if_listed(facts: Facts) -> Wait | None:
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


def _bootstrap(facts: Facts) -> StartupAction:
    # Safety: only peers that report having no data count towards bootstrapping a new cluster. An
    # unreachable peer may hold an existing cluster's data.
    empty = [reply for reply in facts.replies if reply.phase == pb.EMPTY]
    wait = _wait_for_initial_members(facts, initial_peers(facts.config), empty, "to start")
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


def _wait_for_initial_members(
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
            f"not starting a new cluster: {_format_peer_names(silent)} belongs to an existing "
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
            f"not starting a new cluster: {_format_peer_names(holders)} has the data of a cluster "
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


def _decide_with_running_peers(facts: Facts) -> StartupAction | None:
    """Returns the startup action for a process that has no data, when at least one of its peers is
    already a running member of the cluster.
    """
    if not (running := _own_cluster(facts)):
        return None
    slots = [each.listed_local_member for each in running if each.listed_local_member is not None]
    best = next((reply for reply in running if reply.listed_local_member is not None), running[0])
    if not slots and not facts.is_new and facts.elapsed_s < _MEMBER_ADD_LAG_S:
        return Wait("waiting for the existing cluster to list this member")
    is_awaited = bool(slots) and all(map(_is_unstarted_configured_member, slots))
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
    if is_awaited and (partner := next(filter(_is_only_other_voter, running), None)):
        return _join_as_listed_member(partner)
    if facts.config.auto_rejoin:
        if action := _next_rejoin_action(facts, running):
            return action
        if not facts.is_new and (action := _join_to_complete_quorum(facts, best)) is not None:
            return action
        is_final = all(_has_rejoin_code([reply], pb.DISABLED) for reply in running) or (
            not slots and _has_rejoin_code(running, pb.NO_SUCH_MEMBER)
        )
        if not is_final:
            return _wait_for_replacement()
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
    return _join_as_listed_member(next(started, best))


def _is_only_other_voter(reply: ProbeResult) -> bool:
    """Returns whether a peer lists only itself and this process, apart from read replicas.

    Safety: a read replica's list proves nothing, because the cluster can grow without it.
    """
    slot = reply.listed_local_member
    others = [each for each in reply.state.members if not each.isReadReplica and each != slot]
    is_replica = any(
        each.isReadReplica and reply.state.member_id == each.ID for each in reply.state.members
    )
    return slot is not None and len(others) == 1 and not is_replica


def _join_to_complete_quorum(facts: Facts, listing: ProbeResult) -> StartupAction | None:
    """Returns `Join` for a voter that was never started, if the cluster has no quorum to confirm
    that, but every other voter does. Returns `Wait` if that fails only because voters are
    unreachable, and otherwise None. `listing` is a peer that lists this process.
    """
    slot = listing.listed_local_member
    if slot is None or slot.isLearner or not _is_unstarted_configured_member(slot):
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
        return Wait(
            f"this member has no data, and does not vote until {' and '.join(absent)} confirms "
            "that it is new: it may have acknowledged writes and then lost its disk. Start the "
            f"other members. {LOST_VOTER_ADVICE}; {_RECOVERY_DOC_HINT}",
            needs_attention=True,
        )
    # Safety: this member may have acknowledged writes just before it could publish its client URLs,
    # which no witness would show. So it must not decide an election between running voters. If they
    # are no quorum without it, each of them took part in every commit, and has those writes.
    if is_majority(sum(by_urls[each].is_running for each in urls), of=len(others) + 1):
        return Wait("waiting for the running voters, which are a quorum, to elect a leader")
    return _join_as_listed_member(listing)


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
    return _wait_for_initial_members(facts, initial, ready, "to start") or Bootstrap(identity)


def _is_unstarted_configured_member(member: Member) -> bool:
    """Returns whether an entry of the member list was created by a bootstrap or by an operator's
    `member add`, and its member has never started.
    """
    return not member.clientURLs and not is_auto_added(member)


def is_auto_added(member: Member) -> bool:
    """Returns whether a member was added automatically, to replace one that lost its data or for
    `--join`, and not by a bootstrap or an operator.
    """
    return learner_origin_from_id(member.ID, member.peerURLs) is not None


def _join_as_listed_member(reply: ProbeResult) -> StartupAction:
    slot = reply.listed_local_member
    assert slot is not None
    if slot.clientURLs:
        # A member with client URLs has run before, and this process lacks its log. With
        # --initial-cluster-state=existing, etcd lets such a member start, and it then panics at the
        # first heartbeat.
        return Refuse(f"member {slot.ID:x} has already been bootstrapped")
    return Join(_joining_identity(reply.state.cluster_id, slot, reply.state.members))


def _next_rejoin_action(facts: Facts, targets: Sequence[ProbeResult]) -> StartupAction | None:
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


def _wait_for_replacement() -> Wait:
    return Wait(
        "this member has no data, and the cluster cannot replace it yet. Start the other members. "
        "If a quorum has lost its data, run `rusd conflict resolve` on a member that still has "
        f"it. {LOST_VOTER_ADVICE}. To start a new, empty cluster instead, stop every member that "
        f"has data, and then restart the others; {_RECOVERY_DOC_HINT}",
        needs_attention=True,
    )


def _has_rejoin_code(replies: Iterable[ProbeResult], code: int) -> bool:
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


def _format_peer_names(replies: Iterable[ProbeResult]) -> str:
    return " and ".join(reply.display_name for reply in replies)


# The reviews of the action that the rules have chosen.


def _explain_missing_credentials(facts: Facts, action: StartupAction) -> Wait | None:
    """Returns what the operator must do if a peer has rejected this process's credentials, or if it
    has none with which to recognize the side that the operator has chosen.
    """
    if not isinstance(action, Wait):
        return None
    config = facts.config
    replies = facts.replies
    is_unrecognized = facts.local.data_state is DataDirState.SUPERSEDED and not any(
        reply.is_running and reply.is_trusted for reply in replies
    )
    for reply in replies:
        response = reply.rejoin_response
        if (is_unrecognized and reply.is_running) or (
            response and response.code == pb.CREDENTIALS_REQUIRED
        ):
            slot = reply.listed_local_member
            commands = (
                [] if slot is None else [format_command("rusd ctl member remove", f"{slot.ID:x}")]
            )
            if config.read_replica:
                addition = "start it with --join and --join-credentials-file"
            else:
                flags = {"peer-urls": ",".join(own_peer_urls(facts.local, config))}
                commands.append(format_command("rusd ctl member add", config.name, flags=flags))
                addition = "start it again"
            return Wait(
                "this member has lost its key, and authentication is on. Restart it with the "
                "current root password in --root-password-file or ETCD_ROOT_PASSWORD. Or stop it, "
                f"move {config.data_dir} away, "
                f"{''.join(f'run `{each}` as root, ' for each in commands)}and {addition}"
                "; see docs/operations/membership.md",
                needs_attention=True,
            )
    return None


def _wait_for_names(facts: Facts, action: StartupAction) -> Wait | None:
    """Waits if a failed DNS lookup may have led to the wrong action.

    The name of a dead member may never resolve again. So only a bootstrap, which would serve an
    empty keyspace beside the real cluster, and a retirement wait without a limit.
    """
    failure = next((each.lookup_error for each in facts.replies if each.lookup_error), "")
    if not failure or isinstance(action, (Resume, Wait, Reinspect)):
        return None
    is_final = isinstance(action, (Bootstrap, Retire))
    return Wait(failure) if is_final or facts.elapsed_s < NAME_TIMEOUT_S else None


def _confirm_bootstrap(facts: Facts, action: StartupAction) -> StartupAction | None:
    """Safety: an extension, or a peer that has just made contact, may know of existing data."""
    if not isinstance(action, Bootstrap):
        return None
    if all(each.state.cluster_id != action.identity.cluster_id for each in facts.running):
        if facts.bootstrap_objection is None:
            return CheckBootstrap()
        if facts.bootstrap_objection:
            return Wait(facts.bootstrap_objection, needs_attention=True)
    return Probe() if facts.contacts and not facts.has_probed else None


_ACTIVE: Final = frozenset((DataDirState.ACTIVE,))
_RESTORED: Final = frozenset((DataDirState.RESTORED,))
_SUPERSEDED: Final = frozenset((DataDirState.SUPERSEDED,))
_ANY: Final = frozenset(DataDirState)
_RULES: Final[Sequence[tuple[frozenset[DataDirState], Callable[[Facts], StartupAction | None]]]] = (
    (_ANY, _refuse_unless_in_cluster),
    (_SUPERSEDED, _keep_data_if_resolution_has_ended),
    (_RESTORED | UNUSABLE - _SUPERSEDED, _follow_resolution),
    (_ANY, _refuse_other_role),
    (_ANY - WITHOUT_DATA, _check_forced_copy),
    (_ACTIVE, _refuse_impossible_force),
    (_ACTIVE, _check_data_of_machine),
    (_ACTIVE, _check_join_target),
    (_ACTIVE, _decide_repeated_force),
    (_ACTIVE, _wait_for_clock),
    (_ACTIVE, lambda _: Resume()),
    (_ANY, _refuse_if_rejected),
    (_RESTORED, _wait_if_machine_has_peers),
    (_RESTORED, _wait_if_restored_alone),
    (_RESTORED, _decide_with_restored_data),
    (UNUSABLE, _decide_replacement),
    (WITHOUT_DATA, _follow_invitation),
    (WITHOUT_DATA, _decide_for_machine),
    (WITHOUT_DATA, _decide_join),
    (WITHOUT_DATA, _decide_with_running_peers),
    (WITHOUT_DATA, _wait_beside_data),
    (WITHOUT_DATA, _wait_for_existing_cluster),
    (WITHOUT_DATA, _wait_if_listed),
    (WITHOUT_DATA, _bootstrap),
)
"""The states of the data directory to which each rule applies. A state's last rule always acts."""
_REVIEWS: Final = (_explain_missing_credentials, _wait_for_names, _confirm_bootstrap)

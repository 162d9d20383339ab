"""Recovers a member's state from its backend and its WAL at startup."""

from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from typing import Final, NamedTuple

from rusd.mvcc.store.backend import get, scan_prefix
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.mvcc.store.metadata import REVISION_ROW, ConsistentIndex
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.error_reporter import InternalErrorReporter
from rusd.node.errors import BootstrapError, CorruptDataDirError
from rusd.node.identity import MemberIdentity, initial_membership
from rusd.node.limits import REPLICATION_LIMITS, ReplicationLimits
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.rpc_pb2 import Member
from rusd.raft.confchange import ConfChange, apply_change
from rusd.raft.history import Epoch
from rusd.raft.message import NO_MEMBER, Entry, EntryKind, HardState, InitialState, Snapshot
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.files import list_directory
from rusd.runtime.log import Logger
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.epochs import EMPTY_CLUSTER_EPOCH, epoch_row, load_epochs
from rusd.statemachine.feature_level import feature_level_row
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.statemachine.membership import MemberAction, MemberChange, Membership, MembershipError
from rusd.statemachine.revision_bump import (
    BUMP_NOTICE,
    choose_revision,
    new_epoch_id,
    read_pending_bump,
)
from rusd.storage.datadir import remove_file
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal

BOOTSTRAP_SNAPSHOT: Final = Snapshot(1, 1)
"""The log position at which a new cluster starts. No log contains entry 1, so every member that
joins later must receive a real snapshot.
"""
FORCE_WITHOUT_DATA: Final = (
    "--force-new-cluster: this member has not received the cluster's data yet, so the new "
    "cluster would be empty. Start it without the flag, and force a member that has data"
)
FORCE_AFTER_REMOVAL: Final = "the member has been permanently removed from the cluster"


class RecoveredState(NamedTuple):
    """The state machine and Raft state with which a member starts."""

    applier: Applier
    raft_state: InitialState
    """The initial Raft state. Its committed entries after the snapshot index are not
    applied yet.
    """


def recover(
    engine: Engine,
    wal: Wal,
    lessor: Lessor,
    identity: MemberIdentity | None,
    log: Logger,
    now: Callable[[], float] = REAL_ENVIRONMENT.now,
    *,
    force_new_cluster: bool = False,
    fixed_bump: int | None = None,
    min_revision: int = 0,
    recovery: Resolution | None = None,
    time: Callable[[], float] = REAL_ENVIRONMENT.time,
    level: int = MAX_FEATURE_LEVEL,
    random: Random = REAL_ENVIRONMENT.random,
    keyspace_limits: KeyspaceLimits = KEYSPACE_LIMITS,
    replication_limits: ReplicationLimits = REPLICATION_LIMITS,
) -> RecoveredState:
    """Loads a member's state from its backend and WAL, initializing both on the first start.

    `identity` and the feature level `level` are used only on the first start. A forced new cluster
    bumps its revision by the clock or by `fixed_bump`, and to no less than `min_revision`. It logs
    the decision `recovery` of `rusd recover`. Raises CorruptDataDirError if the backend and WAL are
    inconsistent, and BootstrapError if `force_new_cluster` is impossible.
    """
    if wal.torn_tail is not None:
        log.warn(
            "dropped a torn record at the end of the WAL. After a crash this loses no "
            "acknowledged write; if the file was truncated, the last writes may be lost",
            path=str(wal.torn_tail.path),
            offset=wal.torn_tail.offset,
            size=wal.torn_tail.size,
        )
    state = engine.tables.state
    lessor.load(scan_prefix(state, ROW_PREFIX))
    keyspace = Keyspace(engine.tables, lessor, now=now, limits=keyspace_limits)
    # Safety: RocksDB's checksums do not reveal missing rows. Compare the loaded keys and leases
    # with the totals that were stored with them, or the member would serve incomplete data.
    keyspace.verify_totals()
    membership = Membership.load(state)
    if membership is None:
        membership = _initialize_member(engine, wal, keyspace, identity, level)
    # Safety: if the database has lost its revision or a member's record, fail. The missing row
    # would otherwise read as a default value, as if that state had never existed.
    _check_state_rows(keyspace, membership)
    wal.finish_interrupted_reset(keyspace.consistent_index.log_index)
    if _reset_lagging_wal(wal, keyspace):
        engine.flush()
    try:
        _check_wal_covers(wal, keyspace.consistent_index.log_index)
        _check_same_history(wal, keyspace)
    except CorruptDataDirError as error:
        if not force_new_cluster:
            if not wal.last_index:
                # The WAL is empty, usually because it was missing and opening it created a new one.
                # Delete it, so that the operator can put the original WAL back.
                for path in list_directory(wal.directory, "*.log"):
                    # The deletion is fsynced. If a power loss brought this segment back next to the
                    # original ones, the directory would mix segments of two WALs.
                    remove_file(path)
            raise
        log.warn("continuing without the WAL; the latest writes may be lost", error=error)
        _discard_wal(wal, keyspace, engine)
    # Safety: a large delete writes its delete events in advance, under the next revision, and a
    # crash may have interrupted it. Remove those events: if the delete's log entry was lost, they
    # would become part of an unrelated write. If not, applying the entry writes them again.
    keyspace.discard_staged_deletes()
    _restore_applied_term(wal, keyspace.consistent_index.term)
    applier = Applier(keyspace, lessor, membership, InternalErrorReporter(log, now).report)
    if force_new_cluster:
        unix_time = time()
        resolution = Resolution(id=random.getrandbits(64) or 1)
        if recovery is not None:
            resolution.recovery_time_us = recovery.recovery_time_us
            resolution.superseded.extend(recovery.superseded)
        chosen = 0
        if fixed_bump is None:
            log.warn(BUMP_NOTICE)
            resolution.min_revision = max(
                min_revision, choose_revision(keyspace.revision, unix_time)
            )
        else:
            chosen = max(min_revision, keyspace.revision + fixed_bump)
            # If this epoch is the first after a restore, it makes the bump itself.
            is_first = read_pending_bump(state) and wal.last_index == BOOTSTRAP_SNAPSHOT.index
            if fixed_bump and not is_first:
                resolution.MergeFrom(Resolution(min_revision=chosen, fixed_bump=fixed_bump))
        incarnation = new_epoch_id(state, random, unix_time, chosen)
        _force_new_cluster(wal, applier, incarnation, resolution, log)
    raft_state = _load_raft_state(wal, applier, replication_limits)
    lessor.restart_all_ttls(0)
    _log_recovery(applier, raft_state, log)
    return RecoveredState(applier, raft_state)


def initialize_wal(wal: Wal) -> None:
    """Starts the WAL of a new or restored cluster at `BOOTSTRAP_SNAPSHOT`. It is safe to repeat."""
    # Write the initial term only into a WAL that has none, because a term must never decrease.
    if not wal.hard_state.term:
        wal.append((), HardState(term=BOOTSTRAP_SNAPSHOT.term))
    wal.record_snapshot(BOOTSTRAP_SNAPSHOT.index, BOOTSTRAP_SNAPSHOT.term)


def _initialize_member(
    engine: Engine, wal: Wal, keyspace: Keyspace, identity: MemberIdentity | None, level: int
) -> Membership:
    """Writes a new member's identity to its backend and WAL. It is safe to repeat after a crash."""
    if identity is None:
        raise CorruptDataDirError("the data directory does not contain a member identity")
    membership = initial_membership(identity)
    if not identity.is_joining:
        keyspace.set_consistent_index(
            ConsistentIndex(BOOTSTRAP_SNAPSHOT.term, BOOTSTRAP_SNAPSHOT.index)
        )
        initialize_wal(wal)
        keyspace.set_state_row(*feature_level_row(level))
        keyspace.set_state_row(*epoch_row(EMPTY_CLUSTER_EPOCH))
    for name, row in membership.rows():
        keyspace.set_state_row(name, row)
    keyspace.write()
    engine.flush()
    return membership


def _check_state_rows(keyspace: Keyspace, membership: Membership) -> None:
    """Raises CorruptDataDirError if a row is lost that would otherwise read as its default."""
    if get(keyspace.backend.state, REVISION_ROW) is None:
        raise CorruptDataDirError("the database has lost its revision")
    configured = {*membership.conf_state.voters, *membership.conf_state.learners}
    # A joining member has no Raft configuration until its first snapshot, so skip the check then.
    if configured and configured != membership.members.keys():
        raise CorruptDataDirError("the database's members differ from its Raft configuration")


def _reset_lagging_wal(wal: Wal, keyspace: Keyspace) -> bool:
    """Restarts the WAL at the backend's applied index, if the member crashed after applying entries
    that it had not yet fsynced. Returns whether it did.

    Those entries are durable on a quorum, so the backend is as good as a snapshot.
    """
    extent = keyspace.consistent_index
    logged = keyspace.durable_log_position
    if logged is None or logged.last_index > wal.last_index:
        return False
    last = extent.log_index + (1 if extent.requests else 0)
    if wal.first_index > last:
        return False
    entry = next(wal.entries(last - 1), None) if wal.last_index >= last else None
    if entry is not None and entry.term == logged.term:
        return False
    wal.reset(extent.log_index, extent.term)
    # The backend's durable log position records that the member has applied entries that were not
    # yet fsynced to the WAL. The WAL now starts at the applied index, so clear that record.
    # Otherwise the next start could conclude again that the WAL lacks an applied entry, and reset
    # it a second time, which would discard the entries appended since this reset.
    keyspace.set_durable_log_position(None)
    keyspace.write()
    return True


def _restore_applied_term(wal: Wal, applied_term: int) -> None:
    """Raises the WAL's term to that of the last applied entry, if a crash has lost the WAL write
    with that term.

    Otherwise the member would follow leaders, and `--force-new-cluster` would append entries, of a
    term below its log's. The member has sent no vote in the restored term, because votes wait for
    the fsync.
    """
    # Safety: a member can apply an entry before it has fsynced that entry's term. After a crash it
    # must not return to an earlier term, in which it could vote for or follow an outdated leader.
    if wal.hard_state.term < applied_term:
        wal.append((), HardState(applied_term, NO_MEMBER, wal.hard_state.commit))


def _check_wal_covers(wal: Wal, applied: int) -> None:
    """Raises CorruptDataDirError if the WAL ends before the backend's applied index, or starts
    after it with a gap.
    """
    if wal.last_index and wal.first_index > applied + 1:
        raise CorruptDataDirError(
            f"the keyspace has entries up to {applied}, the log begins at {wal.first_index}: "
            "entries between them are missing"
        )
    if applied > wal.last_index:
        raise CorruptDataDirError(
            f"the keyspace has entries up to {applied}, the log ends at {wal.last_index}: "
            "the end of the log is missing"
        )


def _check_same_history(wal: Wal, keyspace: Keyspace) -> None:
    """Raises CorruptDataDirError if the WAL has other entries than those that the backend has
    applied, as when the two come from copies of one member that have both run.
    """
    term, applied, _ = keyspace.consistent_index
    last = _entry_at(wal, applied)
    # Safety: the WAL must agree with the backend on the last applied entry's term, and on the
    # random ID in the latest leader's first entry (its epoch). Otherwise the WAL's later entries
    # would be applied to the state of a different history.
    if (last is not None and last.term != term) or any(
        (first := _entry_at(wal, epoch.index)) is not None and first.data != epoch.encode()
        for epoch in load_epochs(keyspace.backend.state)[-1:]
    ):
        raise CorruptDataDirError(
            "the keyspace and the log come from different copies of this member's data: put back "
            "the data directory and --wal-dir of the same copy"
        )


def _entry_at(wal: Wal, index: int) -> Entry | None:
    entry = next(wal.entries(index - 1), None)
    return entry if entry is not None and entry.index == index else None


def _discard_wal(wal: Wal, keyspace: Keyspace, engine: Engine) -> None:
    """Starts an empty WAL at the backend's position, for --force-new-cluster with a broken WAL."""
    term, index, requests = keyspace.consistent_index
    if requests:
        # The backend has applied only some requests of the next entry. The rest are lost with the
        # WAL, so count that entry as fully applied.
        index += 1
        keyspace.set_consistent_index(ConsistentIndex(term, index))
        keyspace.write()
        engine.flush()
    wal.write((), HardState(max(wal.hard_state.term, term), wal.hard_state.vote, index))
    wal.reset(index, term)


def _load_raft_state(wal: Wal, applier: Applier, limits: ReplicationLimits) -> InitialState:
    """Builds the Raft core's initial state from the WAL and the backend."""
    term, index, requests = applier.keyspace.consistent_index
    state = wal.hard_state
    if state.commit > wal.last_index:
        raise CorruptDataDirError(
            f"entries up to {state.commit} are committed, the log ends at {wal.last_index}: "
            "the end of the log is missing"
        )
    # A nonzero `requests` means that the entry after `index` is partly applied. That entry was
    # therefore committed, even if the stored commit index is older.
    following = next(wal.entries(index), None) if requests else None
    # Safety: `following` is not always the partly applied entry. An earlier crash may have lost
    # that entry from the WAL, and a deposed leader may then have filled its index with the first
    # entry of that leader's term, which is of kind EPOCH. An EPOCH entry has no requests, so it
    # cannot be partly applied, and must not be marked as committed.
    is_partly_applied = following is not None and following.kind != EntryKind.EPOCH
    commit = max(state.commit, index + (1 if is_partly_applied else 0))
    return InitialState(
        Snapshot(
            index,
            term,
            applier.membership.conf_state,
            load_epochs(applier.keyspace.backend.state),
        ),
        HardState(state.term, state.vote, commit),
        tuple(_load_entries(wal, index, applier.membership.is_single_member, limits)),
    )


def _load_entries(
    wal: Wal, applied: int, is_single_member: bool, limits: ReplicationLimits
) -> Iterable[Entry]:
    """Returns the WAL's entries after the index `applied`. Unless this is the only member, up to
    `catch_up_entry_bytes` of earlier entries precede them, for lagging followers.
    """
    entries: deque[Entry] = deque()
    earlier_bytes = 0
    for entry in wal.entries(applied if is_single_member else wal.first_index - 1):
        entries.append(entry)
        if entry.index <= applied:
            earlier_bytes += len(entry.data)
            while earlier_bytes > limits.catch_up_entry_bytes:
                earlier_bytes -= len(entries.popleft().data)
    return entries


def _force_new_cluster(
    wal: Wal, applier: Applier, incarnation: bytes, resolution: Resolution, log: Logger
) -> None:
    """Implements --force-new-cluster: appends committed entries to the WAL that remove all other
    members.

    An EPOCH entry with the random ID `incarnation` comes first, to distinguish the new cluster's
    log from the old one's. The whole log counts as committed, because its last entries may have
    been acknowledged. The removed members may have had later writes, so `resolution` follows, which
    bumps the revision.
    """
    if not wal.last_index:
        raise BootstrapError(FORCE_WITHOUT_DATA)
    membership = applier.membership
    local = membership.local_id
    final_membership = Membership(
        membership.cluster_id,
        local,
        dict(membership.members),
        set(membership.removed),
        membership.conf_state,
    )
    applied = applier.keyspace.consistent_index.log_index
    for entry in wal.entries(applied):
        if entry.kind == EntryKind.CONF_CHANGE:
            _simulate_conf_change(final_membership, ConfChange.decode(entry.data))
    if local not in final_membership.members:
        raise BootstrapError(FORCE_AFTER_REMOVAL)
    changes = []
    if final_membership.is_read_replica:
        changes.append(_forced_change(MemberAction.PROMOTE_READ_REPLICA, local))
    elif final_membership.is_learner:
        changes.append(_forced_change(MemberAction.PROMOTE, local))
    changes += [
        _forced_change(MemberAction.REMOVE, other)
        for other in sorted(final_membership.members)
        if other != local
    ]
    term = max(wal.hard_state.term, BOOTSTRAP_SNAPSHOT.term)
    index = wal.last_index
    added = [(Epoch(index + 1, incarnation, is_root=True).encode(), EntryKind.EPOCH)]
    bump = EntryRequest(RequestKind.RESOLUTION, resolution.SerializeToString())
    added.append((encode([bump], NO_MEMBER, 0), EntryKind.NORMAL))
    added += [(change.encode(), EntryKind.CONF_CHANGE) for change in changes]
    entries = [Entry(term, index + number, *each) for number, each in enumerate(added, 1)]
    wal.append(entries, HardState(term, wal.hard_state.vote, index + len(entries)))
    log.warn(
        "forced a new cluster with this member as its only member",
        **{
            "removed-members": [
                f"{id_:x}" for id_ in sorted(final_membership.members) if id_ != local
            ]
        },
    )


def _simulate_conf_change(membership: Membership, change: ConfChange) -> None:
    """Applies a configuration change to `membership` in memory only, skipping an invalid one."""
    decoded = MemberChange.from_conf_change(change)
    if decoded is not None:
        try:
            membership.apply(decoded[2])
        except MembershipError:
            return
    membership.conf_state = apply_change(membership.conf_state, change)


def _forced_change(action: MemberAction, member: int) -> ConfChange:
    return MemberChange(action, Member(ID=member)).to_conf_change(0, 0)


def _log_recovery(applier: Applier, raft_state: InitialState, log: Logger) -> None:
    keyspace = applier.keyspace
    membership = applier.membership
    log.info(
        "recovered the keyspace",
        **{
            "cluster-id": f"{membership.cluster_id:x}",
            "local-member-id": f"{membership.local_id:x}",
            "members": len(membership.members),
            "current-revision": keyspace.revision,
            "compact-revision": keyspace.compacted_revision,
            "keys": keyspace.key_count,
            "leases": len(applier.lessor),
            "applied-index": raft_state.snapshot.index,
            "committed-index": raft_state.hard_state.commit,
            "entries-in-log": len(raft_state.entries),
        },
    )

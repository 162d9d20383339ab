"""Reads the data directory at startup, without changing it, into the facts from which the start is
decided. Also maintains the identity file, which says whose data this is when the database is
unreadable.
"""

import asyncio
import json
import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from rusd.auth.store import AUTH_ENABLED_ROW, AUTH_REVISION_ROW
from rusd.config import Config
from rusd.config.machine import read_machine
from rusd.membership.member_keys import trusted_keys
from rusd.membership.probe import PeerUrls, sorted_peer_urls
from rusd.membership.resolution import read_pending_resolution
from rusd.mvcc.store.backend import get, scan_prefix
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.metadata import read_store_metadata
from rusd.node.error_reporter import is_corruption
from rusd.node.recovery import BOOTSTRAP_SNAPSHOT
from rusd.pb import standby_pb2
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.peer_pb2 import TrustedKeys
from rusd.peers.keys import PRIVATE_KEY_BYTES
from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.history import Epoch, History, Position, Relation, decode_epoch
from rusd.raft.message import Entry, EntryKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.files import atomic_output_file
from rusd.runtime.log import Logger
from rusd.statemachine import lessor, standby
from rusd.statemachine.epochs import EMPTY_CLUSTER_EPOCH, load_epochs
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.membership import MemberChange, Membership
from rusd.statemachine.revision_bump import read_pending_bump
from rusd.storage import quarantine
from rusd.storage.datadir import (
    MemberFile,
    current_database,
    has_database_directory,
    replace_file,
    wal_directory,
)
from rusd.storage.engine import has_database, open_state_table
from rusd.storage.errors import CorruptWalError, IncompleteDatabaseError
from rusd.storage.format_version import check_format
from rusd.storage.restore_staging import reject_interrupted_restore
from rusd.storage.wal_dir import reject_mixture, reject_unmoved_wal
from rusd.storage.wal_inspection import check_continuity, read_intact_frames, read_wal_ids


class DataDirState(Enum):
    """The state of the data directory at startup."""

    EMPTY = auto()
    QUARANTINED = auto()
    """The directory has no current data, but earlier data was moved to a quarantine directory in
    it. Such a member never bootstraps a new cluster.
    """
    RESTORED = auto()
    """Restored from a snapshot, and never started."""
    ACTIVE = auto()
    """The directory holds a member's data, with no known problem."""
    STALE = auto()
    """The data is an outdated copy: it lacks entries that the member acknowledged, or the cluster
    has replaced the member.
    """
    CORRUPT = auto()
    """The database or the WAL is corrupt or missing."""
    SUPERSEDED = auto()
    """The data must be replaced: its Raft log diverged from a peer's, and an operator chose to keep
    the peer's with `rusd conflict resolve` or `rusd recover`.
    """


WITHOUT_DATA: Final = frozenset((DataDirState.EMPTY, DataDirState.QUARANTINED))
USABLE: Final = frozenset((DataDirState.ACTIVE, DataDirState.RESTORED))
UNUSABLE: Final = frozenset((DataDirState.STALE, DataDirState.CORRUPT, DataDirState.SUPERSEDED))
"""The states of data that is quarantined once the cluster has granted a new member ID."""


class Force(Enum):
    """Whether a start forces a new cluster."""

    NO = auto()
    REQUESTED = auto()
    """It does, because of `--force-new-cluster`, `rusd conflict resolve` or `rusd recover`."""
    SPENT = auto()
    """The flag is set, but an earlier start has applied it. It may have stayed in a unit file."""
    COPIED = auto()
    """Like SPENT, but that start had the data directory of which this one is a copy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataSummary:
    """A summary of a member's data directory: its cluster and member IDs, its last committed Raft
    log position, and its peers' URLs.
    """

    cluster_id: int = 0
    member_id: int = 0
    position: Position = field(default_factory=Position)
    own_urls: PeerUrls = ()
    peers: tuple[PeerUrls, ...] = ()
    """The peer URLs of each other member."""
    client_urls: tuple[str, ...] = ()
    """The client URLs of the other members."""
    ever_had_peers: bool = False
    revision: int = 0
    is_read_replica: bool = False
    trusted_keys: bytes = b""
    """A serialized `TrustedKeys`, with which a member that cannot open verifies its peers."""
    recovery_time_us: int = 0
    """When `rusd recover` has last chosen this history; 0 if it never has."""

    @property
    def has_comparable_log(self) -> bool:
        """Whether a peer can prove that its Raft log contains all of this data. That needs an epoch
        ID (a random ID that each leader logs), or a known cluster and an empty log.
        """
        return bool(self.position.epoch or (self.cluster_id and not self.position.index))

    def compare(self, other: Position) -> Relation:
        """Returns whether this data's committed Raft log contains a peer's log position `other` or
        conflicts with it. The summary holds only the last position, so the result is UNKNOWN more
        often than that of `History.compare`.
        """
        own = self.position
        if own.incarnation and other.incarnation and own.incarnation != other.incarnation:
            return Relation.CONFLICTS
        if other.index <= own.index and other.epoch == own.epoch:
            return Relation.CONTAINS
        return Relation.CONFLICTS if other.index == own.index else Relation.UNKNOWN


@dataclass(frozen=True, slots=True)
class LocalState:
    """The state of the local data directory, as input to the startup decision."""

    data_state: DataDirState
    summary: DataSummary = field(default_factory=DataSummary)
    error: str = ""
    """The error that shows the corruption, if the data is corrupt."""
    previous_quarantine_dir: Path | None = None
    """The directory to which this member's data was moved on an earlier occasion, if it prevents
    replacing corrupt data automatically again. The operator must check the disk and move it away.
    """
    force: Force = Force.NO
    other_voters: tuple[PeerUrls, ...] = ()
    """With `Force.SPENT`, the other members that are or may have become voters."""
    is_standby: bool = False
    """Whether the cluster is a standby, or is finishing its promotion."""
    has_own_data: bool = False
    """Whether the cluster was written to, and has never been a standby."""
    saved_at: int = 0
    """The Unix time of the backup, if a restore has yet to bump the revision; 0 if unknown."""
    resolution: Resolution = field(default_factory=Resolution)
    """The pending decision of `rusd conflict resolve` or `rusd recover`."""
    ends_divergence: bool = False
    """Whether a member that has stopped because of a conflict is to serve again."""
    machine: MachineRecord | None = None
    """What the machine knows of its cluster, if `rusd init` or `rusd join` has set it up."""
    predates_machine: bool = False
    """Whether this member is the only voter by its data, although the machine knows of a later
    change of the members.
    """

    @property
    def machine_peers(self) -> tuple[PeerUrls, ...]:
        """The peer URLs of each other member that the machine knows or expects."""
        others = () if self.machine is None else (*self.machine.others, *self.machine.expected)
        return tuple(sorted_peer_urls(each.peerURLs) for each in others)


@dataclass(frozen=True, slots=True)
class RestartRequest:
    """A request to close a member and open it again within the same process, with the reason."""

    data_state: DataDirState | None = None
    """The state (stale, corrupt or superseded) in which the member found its data before the
    restart; None to inspect the data directory again.
    """
    summary: DataSummary | None = None
    """The summary of the member's data; None if the member could not be opened."""
    error: str = ""
    resume: bool = False
    """Whether to serve again after having stopped because of a divergent Raft log. It is set when
    the conflict is over.
    """


class RestartError(Exception):
    """Raised when a starting member must inspect its data directory again, because a volume was
    mounted or an operator's conflict resolution no longer applies.
    """


def restart_request_for(error: Exception, summary: DataSummary | None) -> RestartRequest | None:
    """Returns the in-process restart that handles `error`, which has stopped the member:
    corruption, or a newly mounted volume. Returns None for any other error, and the process then
    exits.
    """
    if isinstance(error, RestartError):
        return RestartRequest()
    return (
        # Safety: restarting as CORRUPT lets the member give up its data and fetch a peer's copy.
        # Any other error does not show that the data is bad, so it returns None.
        RestartRequest(DataDirState.CORRUPT, summary, str(error)) if is_corruption(error) else None
    )


def summarize_data(membership: Membership, position: Position, revision: int) -> DataSummary:
    """Builds a `DataSummary` from the member list, the committed Raft log position and the
    key-value revision.
    """
    own = membership.members.get(membership.local_id)
    others = [each for each in membership.members.values() if each is not own]
    return DataSummary(
        cluster_id=membership.cluster_id,
        member_id=membership.local_id,
        position=position,
        own_urls=() if own is None else sorted_peer_urls(own.peerURLs),
        peers=tuple(sorted_peer_urls(each.peerURLs) for each in others),
        client_urls=tuple(url for each in others for url in each.clientURLs),
        ever_had_peers=bool(others or membership.removed),
        revision=revision,
        is_read_replica=membership.is_read_replica,
        recovery_time_us=membership.resolution.recovery_time_us,
    )


def inspect_data_dir(
    config: Config, restart: RestartRequest, now: float, level: int = MAX_FEATURE_LEVEL
) -> LocalState:
    """Determines the state of the data directory without changing it.

    `now` is in Unix seconds, and `level` is this version's highest feature level. The caller holds
    the directory's lock. Raises OSError for files that this version must not open, such as a
    mixture of two data directories.
    """
    data_dir = Path(config.data_dir)
    machine = read_machine(Path(config.pki_dir)) if config.pki_dir else None
    if machine is not None and machine.state == MachineRecord.RETIRED:
        # Its data no longer matters, and `rusd reset` may have erased half of it.
        return LocalState(DataDirState.EMPTY, machine=machine)
    reject_interrupted_restore(data_dir)
    check_format(data_dir, level)
    resolution = read_pending_resolution(data_dir, now)
    force = _read_force(config, resolution)
    if quarantine.find_interrupted_quarantine(data_dir, config.wal_dir):
        return LocalState(DataDirState.QUARANTINED, machine=machine)
    reject_mixture(data_dir, wal_directory(data_dir, config.wal_dir))
    if restart.data_state is None:
        local = _classify_data_dir(config, force, machine)
    else:
        local = LocalState(restart.data_state, restart.summary or DataSummary(), restart.error)
    if local.data_state is DataDirState.CORRUPT:
        local = replace(local, summary=restart.summary or summarize_stored_data(config))
        # Corrupt data is normally moved aside into a quarantine directory. A recent quarantine
        # directory, or too many of them, blocks that move, so that a failing disk gets noticed.
        # Nothing blocks the move if the database directory is gone, and only the WAL is left.
        if has_database_directory(data_dir / "member"):
            blocking = quarantine.blocking_quarantine_dir(data_dir, now)
            local = replace(local, previous_quarantine_dir=blocking)
    ends_divergence = force is Force.REQUESTED or restart.resume or resolution.resume
    if local.data_state in USABLE and not ends_divergence:
        # A corrupt mark must stop the start before anything has changed.
        quarantine.read_divergence(data_dir)
    local = replace(local, force=force, machine=machine)
    return replace(local, resolution=resolution, ends_divergence=ends_divergence)


def _read_force(config: Config, resolution: Resolution) -> Force:
    if resolution.force_new_cluster:
        return Force.REQUESTED
    if not config.force_new_cluster:
        return Force.NO
    data_dir = Path(config.data_dir)
    marker = MemberFile.FORCED.read(data_dir, str.strip)
    if marker is None:
        return Force.REQUESTED
    # Versions before 0.4.0 left the file empty, and 0.4.0 added a second word.
    inode = marker.partition(" ")[0]
    is_own = inode in ("", str(MemberFile.FORCED.path(data_dir).stat().st_ino))
    return Force.SPENT if is_own else Force.COPIED


def fixed_bump(config: Config, resolution: Resolution) -> int | None:
    """Returns the --bump-revision of the command that forces a new cluster; None for the clock."""
    if not resolution.force_new_cluster:
        return config.bump_revision
    return resolution.fixed_bump or (None if resolution.min_revision else 0)


def record_force(data_dir: Path) -> None:
    """Durably records that `--force-new-cluster` is spent in this directory. Raises OSError."""
    with atomic_output_file(MemberFile.FORCED.path(data_dir)) as file:
        file.write(b"%d\n" % os.fstat(file.fileno()).st_ino)


def read_private_key(data_dir: Path) -> bytes | None:
    """Returns the key in a data or quarantine directory, if it has a valid one. Raises OSError."""
    key = MemberFile.KEY.read(data_dir, bytes.fromhex)
    return key if key is not None and len(key) == PRIVATE_KEY_BYTES else None


def _classify_data_dir(config: Config, force: Force, machine: MachineRecord | None) -> LocalState:
    data_dir = Path(config.data_dir)
    log = wal_directory(data_dir, config.wal_dir)
    is_forced = force is Force.REQUESTED
    if not is_forced and (reason := quarantine.read_corruption_mark(data_dir)) is not None:
        return LocalState(DataDirState.CORRUPT, error=reason)
    try:
        local = _read_database(data_dir, log, force, machine)
        # Check now, before RocksDB opens the database for writing, that the WAL continues from the
        # database's applied index. If the directory mixes files from two copies of the data,
        # opening it for writing would delete the files of one copy.
        check_continuity(log, None if local is None or is_forced else local.summary.position.index)
        reject_unmoved_wal(data_dir, config.wal_dir)
    except (CorruptBackendError, CorruptWalError) as error:
        return LocalState(DataDirState.CORRUPT, error=str(error))
    if local is None:
        # Safety: a WAL with votes or entries but no database means that the database is lost, as
        # when the data disk is missing. Report corruption, because as a new member this process
        # could bootstrap an empty cluster.
        if _has_voted_or_logged(log):
            problem = f"there is a log in {log}, and no database in {data_dir}"
            return LocalState(DataDirState.CORRUPT, error=problem)
        was_quarantined = quarantine.quarantine_dirs(data_dir)
        # Safety: a member that has quarantined its data must not be taken for a new one, which
        # could bootstrap an empty cluster.
        return LocalState(DataDirState.QUARANTINED if was_quarantined else DataDirState.EMPTY)
    position = local.summary.position
    if is_forced:
        return local
    if position.index and not read_wal_ids(log):
        problem = f"the keyspace has entries up to {position.index}, and {log} has none"
        return LocalState(DataDirState.CORRUPT, error=f"{problem}: the end of the log is missing")
    is_initial = position.index == BOOTSTRAP_SNAPSHOT.index and position.epoch not in (
        b"",
        EMPTY_CLUSTER_EPOCH.id,
    )
    is_restored = is_initial and not _has_voted_or_logged(log)
    return replace(local, data_state=DataDirState.RESTORED) if is_restored else local


def _read_database(
    data_dir: Path, log: Path, force: Force = Force.NO, machine: MachineRecord | None = None
) -> LocalState | None:
    """Returns the facts in the database, or None if there is no initialized one. `log` is the WAL's
    directory. Raises CorruptBackendError and OSError.
    """
    directory = current_database(data_dir / "member")
    if not has_database(directory):
        return None
    try:
        with open_state_table(directory) as state:
            membership = Membership.load(state)
            metadata = read_store_metadata(state)
            epochs = load_epochs(state)
            level = FeatureLevel(get(state, FeatureLevel.ROW)).number
            is_auth_enabled = get(state, AUTH_ENABLED_ROW) is not None
            role = standby_pb2.State.FromString(get(state, standby.STATE_ROW) or b"")
            auth_revision = int.from_bytes(get(state, AUTH_REVISION_ROW) or b"")
            pending_bump = read_pending_bump(state)
            is_written = max(metadata.revision, auth_revision) > 1 or any(
                scan_prefix(state, lessor.ROW_PREFIX)
            )
    except IncompleteDatabaseError:
        return None
    if membership is None:
        return None
    position = History(epochs).position(metadata.consistent_index.log_index)
    trusted = trusted_keys(membership, level, is_auth_enabled=is_auth_enabled)
    summary = summarize_data(membership, position, metadata.revision)
    return LocalState(
        DataDirState.ACTIVE,
        replace(summary, trusted_keys=trusted.SerializeToString()),
        other_voters=_other_voters(membership, position.index, log) if force is Force.SPENT else (),
        is_standby=standby.needs_extension(role),
        saved_at=0 if pending_bump is None else pending_bump.saved_at,
        has_own_data=is_written and not role.version,
        predates_machine=machine is not None
        and _predates(machine, membership, position.index, log),
    )


def _predates(machine: MachineRecord, membership: Membership, applied: int, log: Path) -> bool:
    """Returns `LocalState.predates_machine`, given the database's members.

    A sole voter fsyncs each change of the members before it applies and records it. So its own
    data always has that change, in the database or in the WAL.
    """
    if membership.conf_state.voters != (membership.local_id,):
        return False
    known = {each.ID for each in machine.others} - membership.removed
    # The members of `join-urls` have the ID 0, which stands for any other member.
    if membership.removed or not membership.is_single_member:
        known.discard(0)
    voters = {each.ID for each in machine.others if not each.isLearner}
    missing = {id_ for id_ in known if id_ in voters or id_ not in membership.members}
    for entry in _read_log(log, applied, EntryKind.CONF_CHANGE)[0] if missing else ():
        change = ConfChange.decode(entry.data)
        if change.kind is ConfChangeKind.ADD_VOTER:
            return False
        missing.discard(0)
        if decoded := MemberChange.from_conf_change(change):
            id_ = decoded[2].member.ID
            if change.kind is ConfChangeKind.REMOVE or id_ not in voters:
                missing.discard(id_)
    return bool(missing)


def _other_voters(membership: Membership, applied: int, log: Path) -> tuple[PeerUrls, ...]:
    """Returns the other voters, given the database's members and the WAL's later entries."""
    urls = {id_: each.peerURLs for id_, each in membership.members.items()}
    voters = set(membership.conf_state.voters)
    entries, commit = _read_log(log, applied, EntryKind.CONF_CHANGE)
    for entry in entries:
        change = ConfChange.decode(entry.data)
        if decoded := MemberChange.from_conf_change(change):
            member = decoded[2].member
            urls[member.ID] = member.peerURLs or urls.get(member.ID, member.peerURLs)
            if change.kind is ConfChangeKind.ADD_VOTER:
                voters.add(member.ID)
            # Safety: a voter still counts while its removal is not known to be committed.
            elif change.kind is ConfChangeKind.REMOVE and entry.index <= commit:
                voters.discard(member.ID)
    return tuple(sorted_peer_urls(urls[id_]) for id_ in sorted(voters - {membership.local_id}))


def _read_log(log: Path, after: int, kind: EntryKind) -> tuple[list[Entry], int]:
    """Returns the WAL's readable entries of one kind after an index, and its commit index."""
    found: list[Entry] = []
    commit = after
    for entries, state in read_intact_frames(log):
        commit = max(commit, state.commit)
        for entry in entries:
            # Raft overwrites uncommitted entries by appending new ones with the same indexes to the
            # WAL. So forget what earlier records have said about this index and later ones.
            while found and found[-1].index >= entry.index:
                found.pop()
            if entry.kind == kind and entry.index > after:
                found.append(entry)
    return found, commit


def read_log_end(log: Path, applied: Sequence[Epoch], index: int) -> tuple[History, int, int]:
    """Returns the epochs, the last term and the last index of a log, including the entries that may
    not be committed. The database has the epochs `applied`, and the entries up to `index`.
    """
    end = 0, 0
    for entries, _ in read_intact_frames(log):
        end = (entries[-1].term, entries[-1].index) if entries else end
    later = [decode_epoch(x.index, x.data) for x in _read_log(log, index, EntryKind.EPOCH)[0]]
    return History([*applied, *later]), end[0], max(end[1], index)


def _has_voted_or_logged(log: Path) -> bool:
    """Returns whether the WAL contains more than a bootstrap or a restore writes."""
    return any(
        entries or state.term > BOOTSTRAP_SNAPSHOT.term
        for entries, state in read_intact_frames(log)
    )


def summarize_stored_data(config: Config) -> DataSummary:
    """Summarizes a data directory, even a corrupt one, from what is readable of the identity file,
    the database and the WAL. The summary has the highest committed log position that any of them
    shows. Raises OSError.
    """
    data_dir = Path(config.data_dir)
    log = wal_directory(data_dir, config.wal_dir)
    summaries = [each for path in _identity_files(config) if (each := _read_identity(path))]
    with suppress(CorruptBackendError):
        if (local := _read_database(data_dir, log)) is not None:
            summaries.append(local.summary)
    summary = max(summaries, key=lambda each: each.position.index, default=DataSummary())
    known = summary.position
    # Take the highest commit index in the WAL. The corrupt data is replaced automatically
    # only by a peer's copy that reaches this index, so a lower one could lose committed writes.
    epochs, commit = _read_log(log, known.index, EntryKind.EPOCH)
    later = History([decode_epoch(each.index, each.data) for each in epochs]).position(commit)
    position = Position(commit, later.epoch or known.epoch, later.incarnation or known.incarnation)
    return replace(summary, position=position)


def _identity_files(config: Config) -> list[Path]:
    path = MemberFile.IDENTITY.path(Path(config.data_dir))
    return [path, Path(config.wal_dir, path.name)] if config.wal_dir else [path]


class IdentityFile:
    """A JSON file with the member's IDs, peers and committed log position, which identifies the
    data when the database is unreadable.

    With `--wal-dir` there is a copy on each disk. An outdated file is safe: it can only make the
    replacement of corrupt data wait for the operator.
    """

    def __init__(
        self, config: Config, summary: Callable[[], DataSummary], thread: Executor, log: Logger
    ) -> None:
        """`summary` returns the current `DataSummary` to store. `thread` is the executor that
        writes the file; it must have one worker, so that the writes keep their order.
        """
        self._paths = _identity_files(config)
        self._summary = summary
        self._thread = thread
        self._log = log

    def update(self) -> None:
        """Rewrites the identity file in the background, with the member's current IDs, peers and
        log position.
        """
        self._thread.submit(self._write, self._summary())

    async def close(self) -> None:
        """Waits for the pending writes, which must finish before the directory is unlocked."""
        await asyncio.get_running_loop().run_in_executor(self._thread, lambda: None)
        self._thread.shutdown(wait=False)

    def _write(self, summary: DataSummary) -> None:
        if not summary.position.epoch:
            return
        text = json.dumps(asdict(summary), default=bytes.hex) + "\n"
        try:
            for path in self._paths:
                replace_file(path, text)
        except OSError as error:
            self._log.warn("failed to write the identity file", error=error)


def _read_identity(path: Path) -> DataSummary | None:
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        index, epoch, incarnation = (stored["position"][name] for name in _POSITION_FIELDS)
        trusted = TrustedKeys.FromString(bytes.fromhex(stored.get("trusted_keys", "")))
        return DataSummary(
            cluster_id=int(stored["cluster_id"]),
            member_id=int(stored["member_id"]),
            position=Position(int(index), bytes.fromhex(epoch), bytes.fromhex(incarnation)),
            own_urls=_parse_urls(stored["own_urls"]),
            peers=tuple(map(_parse_urls, stored["peers"])),
            revision=int(stored["revision"]),
            is_read_replica=bool(stored.get("is_read_replica")),
            trusted_keys=trusted.SerializeToString(),
            recovery_time_us=int(stored.get("recovery_time_us", 0)),
        )
    except (FileNotFoundError, ValueError, KeyError, TypeError, DecodeError):
        return None


_POSITION_FIELDS: Final = ("index", "epoch", "incarnation")


def _parse_urls(values: Iterable[object]) -> PeerUrls:
    return sorted_peer_urls(map(str, values))

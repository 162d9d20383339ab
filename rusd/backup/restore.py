"""Creates the data directory of one member of a new cluster from a snapshot file.

The caller specifies the new membership. All members restored from the same file have the same data.
"""

import secrets
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from rusd.auth.store import AUTH_ENABLED_ROW, AUTH_REVISION_ROW, ROLE_PREFIX, USER_PREFIX
from rusd.backup import schema
from rusd.backup.reader import BackupReader, ProgressCallback
from rusd.backup.schema import SchemaError
from rusd.backup.sst_builder import LoadCompaction, SstBuilder
from rusd.mvcc.store.backend import KEY_TABLES, new_batch
from rusd.mvcc.store.bulk_load import totals_row
from rusd.mvcc.store.encoding import U64
from rusd.mvcc.store.metadata import (
    IMPORTED_REVISION_ROW,
    SETTING_ROW_PREFIX,
    ConsistentIndex,
    StoreMetadata,
)
from rusd.node.identity import MemberIdentity, initial_membership
from rusd.node.recovery import BOOTSTRAP_SNAPSHOT, initialize_wal
from rusd.pb.peer_pb2 import MemberKey
from rusd.pb.rpc_pb2 import AlarmResponse
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.syscalls import private_files
from rusd.statemachine.alarms import AlarmStore
from rusd.statemachine.epochs import epoch_row, initial_epoch
from rusd.statemachine.feature_level import feature_level_row
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import Membership, RowChanges
from rusd.statemachine.revision_bump import PENDING_BUMP_ROW, PendingBump, bumped_revision
from rusd.storage import datadir
from rusd.storage.engine import Engine
from rusd.storage.format_version import ensure_format
from rusd.storage.restore_staging import StagedRestore, staged_restore
from rusd.storage.wal import Wal, WalLimits
from rusd.storage.wal_dir import pair_wal


class RevisionBump(NamedTuple):
    """How far a restore raises the revision, so that clients notice that their caches are stale.

    See etcdutl's --bump-revision and --mark-compacted.
    """

    revisions: int = 0
    mark_compacted: bool = False
    """Whether the restored store is marked as compacted at its new revision, like etcdutl's
    --mark-compacted.
    """
    min_revision: int = 0
    """The lowest revision that the restored store may have. A lower revision is raised to it."""
    highest_seen: int | None = None
    """If set, the new cluster's first leader bumps the revision above this one, and above those of
    all earlier recoveries (`rusd.statemachine.revision_bump`).
    """
    saved_at: int = 0
    """A Unix time at which the restored data existed, if the snapshot file does not record it."""

    @classmethod
    def from_flag(cls, amount: int | None, highest_seen: int = 0) -> "RevisionBump":
        """Returns the bump for a value of --bump-revision, which is None if the flag is not given.
        `highest_seen` is the highest revision that clients are known to have seen.
        """
        if amount is None:
            return cls(mark_compacted=True, highest_seen=highest_seen)
        return cls(amount, mark_compacted=bool(amount))

    @classmethod
    def for_etcdutl(cls, backup: BackupReader) -> "RevisionBump":
        """Returns the bump for a database that is restored with `etcdutl`, which cannot be told to
        keep the revisions. A snapshot of etcd is a migration, and one of rusd is a recovery.
        """
        if not backup.is_from_rusd():
            return cls()
        return cls(mark_compacted=True) if backup.is_bumped_by_etcdutl() else cls.from_flag(None)


def restore(
    backup: BackupReader,
    identity: MemberIdentity,
    data: Path,
    wal: str,
    bump: RevisionBump,
    advance: ProgressCallback,
) -> StoreMetadata:
    """Creates the data directory `data` from a snapshot, and returns the restored store's metadata.

    The data appears completely or not at all (`rusd.storage.restore_staging`).

    Args:
        backup: The snapshot file.
        identity: The IDs and the membership of the new cluster.
        data: The data directory, which must be missing or empty.
        wal: The value of --wal-dir, or "".
        bump: How far to raise the revision.
        advance: The progress callback.

    Raises:
        RestoreError: `data` or `wal` is not empty.
        BboltError, SchemaError: The snapshot is corrupt.
        OSError: A file could not be read or written.
    """
    with staged_restore(data, wal) as staged:
        return restore_staged(backup, identity, staged, bump, advance)


@private_files()
def restore_staged(
    backup: BackupReader,
    identity: MemberIdentity,
    staged: StagedRestore,
    bump: RevisionBump,
    advance: ProgressCallback,
    kept_rows: Sequence[tuple[bytes, bytes | None]] = (),
) -> StoreMetadata:
    """Like `restore`, for a caller that has its own staging directory, to download files first.

    `kept_rows` are state rows that replace the snapshot's, or with None delete them. Only a cluster
    of one can have them, because the first epoch's digest does not cover them.
    """
    ensure_format(staged.directory)
    member = staged.directory / "member"
    return populate_member_dir(member, staged.wal_dir, backup, identity, bump, advance, kept_rows)


def populate_member_dir(
    member: Path,
    wal_dir: Path,
    backup: BackupReader,
    identity: MemberIdentity,
    bump: RevisionBump,
    advance: ProgressCallback,
    kept_rows: Sequence[tuple[bytes, bytes | None]] = (),
) -> StoreMetadata:
    """Creates a database from a snapshot in the directory `member`, and a new WAL in `wal_dir`.

    `wal_dir` must not contain a WAL of rusd. Returns the restored store's metadata. Raises
    BboltError, SchemaError and OSError.
    """
    directory = member / f"{datadir.KEYSPACE_DIR_PREFIX}-{secrets.token_hex(4)}"
    lessor = _restored_lessor(backup)
    sst_dir = directory.with_name(f"{directory.name}-sorted")
    datadir.make_directory(sst_dir)
    compaction = _plan_compaction(backup, bump)
    builder = SstBuilder(sst_dir, lessor, compaction)
    last_revision = builder.load(backup, advance)
    # Open RocksDB only now: loading forks, which is unsafe once RocksDB has started threads.
    engine = Engine(member, directory)
    try:
        for table in KEY_TABLES:
            for path in builder.files(table):
                engine.ingest(table, path)
        sst_dir.rmdir()
        metadata = _restored_metadata(backup, last_revision, bump)
        is_bumped_now = bump.mark_compacted and bump.highest_seen is None
        batch = new_batch()
        content = (
            *metadata.rows(),
            *_lease_rows(lessor),
            *_alarm_rows(backup),
            *_auth_rows(backup, metadata.revision if is_bumped_now else 0),
            *backup.prefix_quota_rows(),
            *_setting_rows(backup),
        )
        state = sorted((name, row) for name, row in content if row is not None)
        # Members must agree on whether a bump is pending, so that is part of the first epoch's
        # digest. They need not agree on the row's value, which is written afterwards.
        pending_bump = None
        if bump.highest_seen is not None:
            state.append((PENDING_BUMP_ROW, b""))
            pending_bump = PendingBump(
                max(bump.highest_seen, metadata.revision), max(bump.saved_at, backup.saved_at())
            ).encode()
        # Safety: the digest has the snapshot's own compaction progress, as in feature level 2.
        # Otherwise members that restore one file with different versions would disagree.
        if compaction is not None:
            metadata = metadata._replace(physically_compacted_revision=metadata.compacted_revision)
        for name, row in (
            *_restored_membership(backup, identity).rows(),
            feature_level_row(MAX_FEATURE_LEVEL),
            *state,
            *metadata.rows(),
            (PENDING_BUMP_ROW, pending_bump),
            totals_row(engine.tables, len(lessor)),
            (IMPORTED_REVISION_ROW, U64.pack(last_revision)),
            epoch_row(initial_epoch([*state, (b"records", builder.digest())])),
        ):
            if row is not None:
                batch.put(name, row)
        for name, row in (*kept_rows, *backup.extra_state_rows()):
            batch.delete(name) if row is None else batch.put(name, row)
        engine.tables.write(batch)
        engine.flush()
    finally:
        engine.close()
    datadir.set_current_database(directory)
    wal_id = pair_wal(member, wal_dir, is_new=True)
    # A tiny first segment is enough here. When the member opens the WAL, it extends that segment to
    # the normal segment size.
    with closing(Wal(wal_dir, limits=WalLimits(segment_bytes=4096), wal_id=wal_id)) as wal:
        initialize_wal(wal)
    return metadata


def _plan_compaction(backup: BackupReader, bump: RevisionBump) -> LoadCompaction | None:
    """Returns the compaction that the restore does as it loads, or None if it loads everything."""
    finished = _restored_metadata(backup, 0, bump).physically_compacted_revision
    if not bump.mark_compacted or (history := backup.preview_records(finished)) is None:
        return None
    compaction = LoadCompaction(history, finished)
    target = _restored_metadata(backup, compaction.last_revision, bump).compacted_revision
    compaction.keeps_last_tombstones = target == compaction.last_revision
    return compaction


def _restored_metadata(
    backup: BackupReader, last_revision: int, bump: RevisionBump
) -> StoreMetadata:
    meta = backup.meta()
    finished, scheduled = (
        schema.unpack_revision(stored).main if (stored := meta.get(name)) is not None else -1
        for name in (schema.FINISHED_COMPACTION, schema.SCHEDULED_COMPACTION)
    )
    compacted = max(finished, scheduled)
    # Compaction may have removed all records of the store's last revision, so the compacted
    # revision can be higher than that of the last record.
    revision = max(max(last_revision, compacted, 1) + bump.revisions, bump.min_revision)
    if bump.mark_compacted:
        compacted = revision
    return StoreMetadata(
        revision,
        compacted,
        finished,
        ConsistentIndex(BOOTSTRAP_SNAPSHOT.term, BOOTSTRAP_SNAPSHOT.index),
    )


def _restored_membership(backup: BackupReader, identity: MemberIdentity) -> Membership:
    """Returns the new members, with the keys of the snapshot's former ones.

    Safety: those may still serve, with another root password by now. A restored member believes
    them about the conflict only if it knows their keys (`rusd.peers.keys`).
    """
    membership = initial_membership(identity)
    for id_, public_key in backup.member_keys().items():
        if id_ not in membership.members:
            membership.keys[id_] = MemberKey(member_id=id_, public_key=public_key)
    return membership


def _restored_lessor(backup: BackupReader) -> Lessor:
    lessor = Lessor(lambda: 0.0)
    for lease in backup.leases():
        lessor.grant(lease.ID, lease.TTL, BOOTSTRAP_SNAPSHOT.index)
        lessor.checkpoint(lease.ID, lease.RemainingTTL)
    return lessor


def _lease_rows(lessor: Lessor) -> Iterator[tuple[bytes, bytes | None]]:
    return ((lessor.row_name(lease), lessor.row(lease)) for lease in lessor.ids())


def _setting_rows(backup: BackupReader) -> RowChanges:
    # Safety: a restored copy must not write into the archive of the original, which may still run.
    archive = SETTING_ROW_PREFIX + b"archive-"
    return [(name, row) for name, row in backup.setting_rows() if not name.startswith(archive)]


def _alarm_rows(backup: BackupReader) -> RowChanges:
    alarms = list(backup.alarms())
    if not alarms:
        return []
    return [(AlarmStore.ROW, AlarmResponse(alarms=alarms).SerializeToString())]


def _auth_rows(backup: BackupReader, bumped_to: int) -> RowChanges:
    """`bumped_to` is the revision to which this restore has bumped the store, or 0."""
    auth = backup.auth()
    auth_rows: RowChanges = [(USER_PREFIX + name, user) for name, user in backup.users()]
    has_users = bool(auth_rows)
    auth_rows += [(ROLE_PREFIX + name, role) for name, role in backup.roles()]
    if auth.get(schema.AUTH_ENABLED) == b"\x01":
        auth_rows.append((AUTH_ENABLED_ROW, b"\x01"))
    if revision := auth.get(schema.AUTH_REVISION):
        if len(revision) != U64.size:
            raise SchemaError(f"bucket auth: the revision is {revision.hex()}")
        # Safety: a JWT from the discarded history has a later auth revision than the snapshot, and
        # would outlive the next changes of its password.
        if bumped_to and has_users:
            revision = U64.pack(bumped_revision(U64.unpack(revision)[0], bumped_to))
        auth_rows.append((AUTH_REVISION_ROW, revision))
    return auth_rows

"""Helpers that create members' data and snapshot files, for the backup tests."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rusd.backup import schema
from rusd.backup.reader import BackupReader
from rusd.backup.restore import RevisionBump, restore
from rusd.backup.writer import export
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.hashing import hash_history
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.metadata import StoreMetadata
from rusd.node.identity import MemberIdentity
from rusd.node.recovery import recover
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    Member,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from rusd.runtime.log import Logger
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.lessor import Lessor
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal
from tests.support.backup.bbolt.files import write_bbolt
from tests.support.limits import SMALL_WAL
from tests.support.mvcc.keyspace_harness import final_result
from tests.support.mvcc.release import release_backend
from tests.support.node.snapshot.transferring import SnapshotPeer

BucketContents = dict[bytes, bytes]
IDENTITY = MemberIdentity(77, Member(ID=7, name="new", peerURLs=["http://n:2380"]))


def apply_random_requests(site: SnapshotPeer, rng: random.Random, steps: int = 150) -> None:
    """Applies random puts, deletes, transactions, lease grants and compactions, and an alarm.

    Only some of the compactions are carried out physically.
    """
    keys = [b"key%d" % number for number in range(15)] + [b"\0", b"\xff\xff"]
    keyspace = site.applier.keyspace

    def put() -> PutRequest:
        lease = rng.choice((0, *site.applier.lessor.ids()))
        value = bytes(rng.choice((0, 5, 300, 5000)))
        return PutRequest(key=rng.choice(keys), value=value, lease=lease)

    for step in range(steps):
        match rng.randrange(8):
            case 0:
                request = DeleteRangeRequest(key=rng.choice(keys))
                site.apply((RequestKind.DELETE_RANGE, request.SerializeToString()))
            case 1:
                puts = {each.key: each for each in (put() for _ in range(4))}
                ops = [RequestOp(request_put=each) for each in puts.values()]
                site.apply((RequestKind.TXN, TxnRequest(success=ops).SerializeToString()))
            case 2 if step < 60:
                site.grant(rng.randrange(-(1 << 63), 1 << 63), rng.randrange(1, 9000))
            case 3 if (
                rng.randrange(10) == 0 and keyspace.revision > keyspace.compacted_revision + 1
            ):
                revision = rng.randrange(
                    max(1, keyspace.compacted_revision + 1), keyspace.revision + 1
                )
                compaction = CompactionRequest(revision=revision)
                site.apply((RequestKind.COMPACT, compaction.SerializeToString()))
                if rng.randrange(2):
                    finish_compaction(keyspace)
            case _:
                site.apply((RequestKind.PUT, put().SerializeToString()))
    for lease in site.applier.lessor.ids()[:2]:
        grant_index = site.applier.lessor.get(lease).grant_index
        checkpoint = LeaseCheckpoint(ID=lease, remaining_TTL=1, grant_index=grant_index)
        checkpoint_request = LeaseCheckpointRequest(checkpoints=[checkpoint])
        site.apply((RequestKind.LEASE_CHECKPOINT, checkpoint_request.SerializeToString()))
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=9, alarm=NOSPACE)
    site.apply((RequestKind.ALARM, alarm.SerializeToString()))


def finish_compaction(keyspace: Keyspace) -> None:
    """Runs the pending physical compaction, if there is one."""
    if keyspace.physically_compacted_revision < keyspace.compacted_revision:
        for _ in compact_physically(keyspace):
            pass


def export_snapshot(site: SnapshotPeer, target: Path) -> Path:
    """Exports a member's database to `target`, without a checksum, and returns that path."""
    checkpoint = target.with_name(target.name + ".checkpoint")
    site.engine.flush()
    site.engine.checkpoint(checkpoint)
    with target.open("xb") as file:
        export(checkpoint, file, int)
    return target


def restore_snapshot(
    backup: Path, data: Path, bump: RevisionBump | None = None, wal: str = ""
) -> StoreMetadata:
    """Restores a snapshot file into the data directory `data`."""
    with BackupReader(backup) as opened:
        return restore(opened, IDENTITY, data, wal, bump or RevisionBump(), lambda _: None)


@contextmanager
def recovered_applier(data: Path, wal: str = "") -> Iterator[Applier]:
    """Recovers the state machine from a data directory, as a starting member does."""
    engine = Engine(data / "member")
    log = Wal(Path(wal) if wal else data / "member" / "wal", limits=SMALL_WAL)
    lessor = Lessor(lambda: 0.0)
    applier, _ = recover(engine, log, lessor, None, Logger(outputs=()))
    try:
        yield applier
    finally:
        log.close()
        release_backend(applier.keyspace)
        engine.close()


def observable_state(applier: Applier) -> tuple[object, ...]:
    """Returns a member's keys at every readable revision, and its leases, alarms and
    history hash.
    """
    keyspace = applier.keyspace
    ranges = [
        run_to_completion(
            read_range(keyspace, RangeRequest(key=b"\0", range_end=b"\0", revision=revision))
        )
        for revision in range(max(1, keyspace.compacted_revision), keyspace.revision + 1)
    ]
    leases = {
        lease.id: (lease.ttl, lease.remaining_ttl, sorted(lease.keys)) for lease in applier.lessor
    }
    revisions = (
        keyspace.revision,
        keyspace.compacted_revision,
        keyspace.physically_compacted_revision,
    )
    return ranges, leases, applier.alarms.row(), revisions, final_result(hash_history(keyspace, 0))


def write_snapshot(path: Path, records: BucketContents, **buckets: BucketContents) -> Path:
    """Writes a snapshot file with arbitrary bucket contents, and returns its path."""
    named = {name.encode(): items for name, items in buckets.items()}
    return write_bbolt(path, {schema.KEY: records, **named}, 4096)


def put_record(main: int, key: bytes = b"k", sub: int = 0, lease: int = 0) -> tuple[bytes, bytes]:
    """Returns the key and the value of one put in the `key` bucket."""
    kv = KeyValue(key=key, create_revision=main, mod_revision=main, version=1, lease=lease)
    return schema.pack_revision(main, sub), kv.SerializeToString()

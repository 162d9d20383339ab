"""Tests that a restored member has all the data of the member that was backed up."""

import random
from pathlib import Path

import pytest

from rusd.auth.store import AuthStore
from rusd.backup import reader, schema, sst_builder
from rusd.backup.reader import BackupReader, DigestError
from rusd.backup.restore import RevisionBump
from rusd.backup.schema import SchemaError
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.encoding import encode_field
from rusd.pb.auth_pb2 import Role, User
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.lease_pb2 import Lease
from rusd.pb.rpc_pb2 import AlarmMember, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import RequestKind
from rusd.storage.format_version import ensure_format
from rusd.storage.restore_staging import RestoreError
from tests.support.backup.files import (
    apply_random_requests,
    export_snapshot,
    finish_compaction,
    observable_state,
    put_record,
    recovered_applier,
    restore_snapshot,
    write_snapshot,
)
from tests.support.mvcc.model import KeyspaceModel
from tests.support.node.snapshot.transferring import SENDER, snapshot_peer


@pytest.mark.parametrize("round_", [0, pytest.param(1, marks=pytest.mark.interpreted)])
@pytest.mark.medium
async def test_restored_member_equals_original(
    round_: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compares the history, leases, alarms, and finished and pending compactions.

    The records are converted in one run in the first round, and in many runs in the second.
    """
    if round_ % 2:
        monkeypatch.setattr(reader, "_PAGES_PER_BATCH", 1)
        monkeypatch.setattr(sst_builder, "_RUN_BYTES", 5000)
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}, round {round_}")
    async with snapshot_peer(tmp_path / "before", SENDER) as before:
        apply_random_requests(before, random.Random(seed))
        backup = export_snapshot(before, tmp_path / "backup")
        with BackupReader(backup) as opened:
            opened.verify(lambda _: None)
        restore_snapshot(backup, tmp_path / "after")
        keyspace = before.applier.keyspace
        for lease in before.applier.lessor:
            lease.remaining_ttl = lease.ttl  # a snapshot has no checkpoints
        with recovered_applier(tmp_path / "after") as after:
            assert observable_state(after) == observable_state(before.applier)
            for each in (keyspace, after.keyspace):
                finish_compaction(each)
            assert observable_state(after) == observable_state(before.applier)
            assert after.membership.members[7].name == "new"
            assert after.membership.conf_state.voters == (7,)


def stored_rows(applier: Applier) -> list[list[tuple[bytes, bytes]]]:
    backend = applier.keyspace.backend
    tables = backend.events, backend.latest, backend.history
    return [list(scan(table, b"", None)) for table in tables]


@pytest.mark.soak_except("0-1000")
@pytest.mark.parametrize("revisions", [0, 1000])
@pytest.mark.parametrize("round_", [0, pytest.param(1, marks=pytest.mark.interpreted)])
@pytest.mark.medium
async def test_compacting_restore_equals_a_full_restore_and_a_compaction(
    revisions: int, round_: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The history ends with a delete, whose tombstone stays if the revision is not raised."""
    if round_:
        monkeypatch.setattr(reader, "_PAGES_PER_BATCH", 1)
        monkeypatch.setattr(sst_builder, "_RUN_BYTES", 5000)
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    async with snapshot_peer(tmp_path / "before", SENDER) as before:
        apply_random_requests(before, random.Random(seed))
        before.apply((RequestKind.PUT, PutRequest(key=b"last").SerializeToString()))
        delete = DeleteRangeRequest(key=b"last")
        before.apply((RequestKind.DELETE_RANGE, delete.SerializeToString()))
        backup = export_snapshot(before, tmp_path / "backup")
    restore_snapshot(backup, tmp_path / "full", RevisionBump(revisions))
    restore_snapshot(backup, tmp_path / "live", RevisionBump(revisions, mark_compacted=True))
    with recovered_applier(tmp_path / "full") as full, recovered_applier(tmp_path / "live") as live:
        assert stored_rows(live) != stored_rows(full)
        full.keyspace.compact(full.keyspace.revision)
        finish_compaction(full.keyspace)
        assert stored_rows(live) == stored_rows(full)
        assert observable_state(live) == observable_state(full)


@pytest.mark.parametrize(
    ("replaced", "match"),
    [
        (put_record(7)[1], "2/0 has mod_revision 7"),
        (put_record(2)[1] + b"\xff", "2/0 is not a valid KeyValue"),
        (put_record(2)[1] + b"\x0a\x01x", "2/0 has two keys"),
    ],
)
def test_compacting_restore_rejects_a_corrupt_record_that_it_would_drop(
    replaced: bytes, match: str, tmp_path: Path
) -> None:
    records = dict([(schema.pack_revision(2), replaced), put_record(3)])
    backup = write_snapshot(tmp_path / "backup", records)
    with pytest.raises(SchemaError, match=match):
        restore_snapshot(backup, tmp_path / "data", RevisionBump.from_flag(None))


async def test_restore_bumps_revision_and_marks_it_compacted(tmp_path: Path) -> None:
    """Live keys are kept, and the next write gets the revision after the bumped one."""
    async with snapshot_peer(tmp_path / "before", SENDER) as before:
        apply_random_requests(before, random.Random(1))
        backup = export_snapshot(before, tmp_path / "backup")
        keyspace = before.applier.keyspace
        expected = before.content()
        revision = keyspace.revision + 1000
    metadata = restore_snapshot(backup, tmp_path / "after", RevisionBump(1000, True))
    assert (metadata.revision, metadata.compacted_revision) == (revision, revision)
    with recovered_applier(tmp_path / "after") as after:
        finish_compaction(after.keyspace)
        live = after.keyspace.live_keys(b"", None)
        assert {key: after.keyspace.get(key) for key in live} == expected
        after.keyspace.put(b"next", b"", 0)
        assert after.keyspace.end_txn() == revision + 1


def test_restore_accepts_unusual_record_encodings(tmp_path: Path) -> None:
    """Covers a long key, reordered protobuf fields, a missing lease, and --wal-dir.

    As in etcd, a key whose lease is missing is kept.
    """
    row, plain = put_record(2, lease=5)
    other, long = put_record(3, b"k" * 200)
    key = plain[:3]
    rest = plain[3:]
    assert key == b"\x0a\x01k"
    backup = write_snapshot(tmp_path / "backup", {row: rest + key, other: long})
    wal = str(tmp_path / "log")
    restore_snapshot(backup, tmp_path / "data", wal=wal)
    assert not (tmp_path / "data" / "member" / "wal").exists()
    with recovered_applier(tmp_path / "data", wal) as after:
        assert after.keyspace.get(b"k") == b"\x12" + bytes((len(plain),)) + plain
        assert after.keyspace.get(b"k" * 200) == encode_field(b"\x12", long)
        after.keyspace.put(b"k", b"new", 0)
        after.keyspace.end_txn()


@pytest.mark.medium
def test_restore_keeps_auth_state_and_auth_revision(tmp_path: Path) -> None:
    user = User(name=b"ann", password=b"hash", roles=["r"]).SerializeToString()
    role = Role(name=b"r").SerializeToString()
    for enabled in (b"\x00", b"\x01"):
        directory = tmp_path / enabled.hex()
        directory.mkdir()
        backup = write_snapshot(
            directory / "backup",
            {},
            auth={b"authEnabled": enabled, b"authRevision": (9).to_bytes(8, "big")},
            authUsers={b"ann": user, b"bob": User(name=b"bob").SerializeToString()},
            authRoles={b"r": role, b"s": Role(name=b"s").SerializeToString()},
        )
        restore_snapshot(backup, directory / "data")
        with recovered_applier(directory / "data") as after:
            store = AuthStore.load(after.keyspace.backend.state)
            assert (store.enabled, store.revision) == (enabled == b"\x01", 9)
            assert (list(store.users()), list(store.roles())) == (["ann", "bob"], ["r", "s"])


def test_restore_accepts_empty_snapshot(tmp_path: Path) -> None:
    """A new etcd cluster has revision 1 and no records."""
    restore_snapshot(write_snapshot(tmp_path / "backup", {}), tmp_path / "data")
    ensure_format(tmp_path / "data")  # it has a supported format
    with recovered_applier(tmp_path / "data") as after:
        assert (after.keyspace.revision, after.keyspace.compacted_revision) == (1, -1)


def test_restore_uses_compacted_revision_above_last_record(tmp_path: Path) -> None:
    """Older versions of etcd also remove the tombstone at the compacted revision."""
    compacted = {schema.FINISHED_COMPACTION: schema.pack_revision(9)}
    backup = write_snapshot(tmp_path / "backup", dict([put_record(3)]), meta=compacted)
    assert restore_snapshot(backup, tmp_path / "data")[:3] == (9, 9, 9)
    write_snapshot(backup, {}, meta={schema.SCHEDULED_COMPACTION: schema.pack_revision(9)})
    assert restore_snapshot(backup, tmp_path / "pending")[:3] == (9, 9, -1)


def test_old_range_omits_a_version_that_the_snapshot_lacks(tmp_path: Path) -> None:
    """A tool may have removed the record. That is no corruption of the member's disk."""
    later = KeyValue(key=b"edited", create_revision=2, mod_revision=4, version=2)
    records = dict([put_record(3), (schema.pack_revision(4), later.SerializeToString())])
    restore_snapshot(write_snapshot(tmp_path / "backup", records), tmp_path / "data")
    with recovered_applier(tmp_path / "data") as applier:
        request = RangeRequest(key=b"\0", range_end=b"\0", revision=3)
        response = run_to_completion(read_range(applier.keyspace, request))
    assert [kv.key for kv in RangeResponse.FromString(response).kvs] == [b"k"]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.medium
def test_old_ranges_and_counts_of_an_edited_snapshot_follow_its_records(
    tmp_path: Path, seed: int
) -> None:
    """A third of the puts and tombstones are missing. etcd builds its index from the rest."""
    rng = random.Random(seed)
    model = KeyspaceModel()
    keys = [b"k%d" % number for number in range(6)]
    for key in rng.choices(keys, k=80):
        if rng.random() < 0.3:
            model.delete_range(DeleteRangeRequest(key=key))
        else:
            model.put(PutRequest(key=key))
    kept = [change for change in model.changes if rng.random() < 0.67]
    records = {
        schema.pack_revision(each.revision)
        + b"t" * each.event.type: each.event.kv.SerializeToString()
        for each in kept
    }
    restore_snapshot(write_snapshot(tmp_path / "backup", records), tmp_path / "data")
    with recovered_applier(tmp_path / "data") as applier:
        for revision in range(1, kept[-1].revision + 1):
            last = {each.event.kv.key: each.event for each in kept if each.revision <= revision}
            live = [event.kv for _, event in sorted(last.items()) if not event.type]
            for key, end in ((b"k", b"l"), *((key, b"") for key in keys)):
                request = RangeRequest(key=key, range_end=end, revision=revision)
                response = run_to_completion(read_range(applier.keyspace, request))
                kvs = [kv for kv in live if end or kv.key == key]
                assert RangeResponse.FromString(response) == RangeResponse(kvs=kvs, count=len(kvs))


@pytest.mark.parametrize("occupied", ["data", "log"])
def test_restore_rejects_non_empty_target_directory(occupied: str, tmp_path: Path) -> None:
    """The data directory and the WAL directory may exist, but must be empty."""
    backup = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    (tmp_path / "data").mkdir()
    (tmp_path / "log").mkdir()
    (tmp_path / occupied / "mine").touch()
    with pytest.raises(RestoreError, match=f'{occupied}" not empty'):
        restore_snapshot(backup, tmp_path / "data", wal=str(tmp_path / "log"))
    (tmp_path / occupied / "mine").unlink()
    restore_snapshot(backup, tmp_path / "data", wal=str(tmp_path / "log"))


_LEASE = Lease(ID=6, TTL=1).SerializeToString()
_ALARM = AlarmMember(memberID=1).SerializeToString() + b"\xff"


@pytest.mark.parametrize(
    ("buckets", "match"),
    [
        ({"key": {b"short": b""}}, "not a valid revision"),
        ({"key": {schema.pack_revision(2) + b"x": b""}}, "not a valid revision"),
        ({"key": {schema.pack_revision(2): b"\xff\xff"}}, "2/0 is not a valid KeyValue"),
        ({"key": {schema.pack_revision(5): put_record(4)[1]}}, "5/0 has mod_revision 4"),
        ({"key": {schema.pack_revision(5): b"\x0a"}}, "5/0 is not a valid KeyValue"),
        ({"key": {schema.pack_revision(5): b"\x0a\x04k\x18\x05"}}, "5/0 is not a valid KeyValue"),
        ({"key": {schema.pack_revision(1 << 63): b""}}, "not a valid revision"),
        ({"key": {schema.pack_revision(5, 1 << 32): b""}}, "5 has too many changes"),
        ({"key": {}, "lease": {(5).to_bytes(8, "big"): _LEASE}}, "has lease 6"),
        ({"key": {schema.pack_revision(2)[:16]: b""}}, "not a valid revision"),
        ({"key": {schema.pack_revision(2): b"", b"\1" + bytes(16): b""}}, "not a valid revision"),
        ({"key": {}, "rusdQuotas": {b"quota/a": b""}}, "holds the prefix b''"),
        ({"key": {}, "alarm": {_ALARM: b""}}, "bucket alarm"),
        ({"key": {}, "authUsers": {b"ann": b""}}, "bucket authUsers"),
        ({"key": {}, "authRoles": {b"\xff": Role(name=b"\xff").SerializeToString()}}, "UTF-8"),
        ({"key": {}, "meta": {schema.FINISHED_COMPACTION: b"?"}}, "not a valid revision"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_verify_and_restore_reject_schema_violations(
    buckets: dict[str, dict[bytes, bytes]], match: str, tmp_path: Path
) -> None:
    """Both errors name the invalid content, and the failed restore leaves no files."""
    backup = write_snapshot(tmp_path / "backup", buckets.pop("key"), **buckets)
    with BackupReader(backup) as opened, pytest.raises(SchemaError, match=match):
        opened.verify(lambda _: None)
    with pytest.raises(SchemaError, match=match):
        restore_snapshot(backup, tmp_path / "data")
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


def test_verify_rejects_database_without_key_bucket(tmp_path: Path) -> None:
    path = tmp_path / "other"
    write_snapshot(path, {})
    path.write_bytes(path.read_bytes().replace(b"key", b"kex"))
    with BackupReader(path) as opened, pytest.raises(SchemaError, match="not an etcd database"):
        opened.verify(lambda _: None)
    with BackupReader(path) as opened, pytest.raises(SchemaError, match="not an etcd database"):
        opened.status(lambda _: None)
    with pytest.raises(SchemaError, match="not an etcd database"):
        restore_snapshot(path, tmp_path / "data")


def test_check_digest_rejects_missing_or_wrong_checksum(tmp_path: Path) -> None:
    path = write_snapshot(tmp_path / "backup", dict([put_record(2)]))
    with BackupReader(path) as opened, pytest.raises(DigestError, match="no checksum"):
        opened.check_digest(lambda _: None)
    path.write_bytes(path.read_bytes() + bytes(32))
    with BackupReader(path) as opened, pytest.raises(DigestError, match="SHA-256"):
        opened.check_digest(lambda _: None)


@pytest.mark.parametrize(
    ("suffix", "auth", "match"),
    [(b"\x0a\x01x", {}, "2/0 has two keys"), (b"", {b"authRevision": b"\x09"}, "revision is 09")],
)
def test_restore_rejects_an_ambiguous_key_and_a_short_auth_revision(
    suffix: bytes, auth: dict[bytes, bytes], match: str, tmp_path: Path
) -> None:
    row, value = put_record(2)
    backup = write_snapshot(tmp_path / "backup", {row: value + suffix}, auth=auth)
    with pytest.raises(SchemaError, match=match):
        restore_snapshot(backup, tmp_path / "data")


@pytest.mark.medium
def test_restore_keeps_a_lease_checkpoint_and_drops_unknown_fields(tmp_path: Path) -> None:
    row, value = put_record(2, lease=-5)
    lease = Lease(ID=-5, TTL=60, RemainingTTL=9).SerializeToString()
    records = {row: value + b"\x78\x01", schema.pack_revision(9): b""}
    leases = {(-5).to_bytes(8, "big", signed=True): lease}
    restore_snapshot(write_snapshot(tmp_path / "backup", records, lease=leases), tmp_path / "data")
    assert len(list(tmp_path.glob("data/member/keyspace*"))) == 1
    with recovered_applier(tmp_path / "data") as after:
        assert (after.keyspace.revision, after.keyspace.key_count) == (9, 1)
        assert after.keyspace.get(b"k") == encode_field(b"\x12", value)
        assert [(each.remaining_ttl, list(each.keys)) for each in after.lessor] == [(9, [b"k"])]

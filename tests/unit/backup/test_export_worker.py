"""Tests of the export worker process and of the snapshot that it writes."""

import random
from contextlib import closing
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from rusd.backup import schema
from rusd.backup.bbolt.reader import BboltDatabase
from rusd.backup.export_worker import SIZE_PREFIX, main
from rusd.backup.producer import BackupError, OpenBackup
from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.consistency import are_events_linked
from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, Member
from rusd.raft.message import ConfState
from rusd.runtime.version_guard import worker_command
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import Membership
from rusd.storage.engine import Engine
from tests.support.backup.files import apply_random_requests, export_snapshot
from tests.support.node.snapshot.transferring import SENDER, snapshot_peer


async def test_export_worker_exits_with_its_parent(tmp_path: Path) -> None:
    """The worker must exit even while it is blocked on a full pipe."""
    async with snapshot_peer(tmp_path / "member", SENDER) as member:
        apply_random_requests(member, random.Random(1))
        export_snapshot(member, tmp_path / "backup")
    checkpoint = tmp_path / "backup.checkpoint"
    command = worker_command("rusd.backup.export_worker", str(checkpoint))
    # Unbuffered, because Python 3.14's buffer would take most of the snapshot out of the pipe.
    with Popen(
        ["sh", "-c", '"$@"; true', "sh", *command], bufsize=0, stdout=PIPE, stderr=PIPE
    ) as parent:
        assert parent.stdout is not None
        assert parent.stderr is not None
        (size,) = SIZE_PREFIX.unpack(parent.stdout.read(SIZE_PREFIX.size))
        parent.kill()
        assert parent.stderr.read() == b"", "both have exited"
        assert len(parent.stdout.read()) < size


async def test_export_includes_cluster_version_and_auth_revision(tmp_path: Path) -> None:
    """`etcdutl snapshot status` counts these rows, so a member without users needs them too."""
    async with snapshot_peer(tmp_path / "member", SENDER) as member:
        apply_random_requests(member, random.Random(1))
        with BboltDatabase(export_snapshot(member, tmp_path / "backup")) as backup:
            version, auth = (list(backup.items(each)) for each in (schema.CLUSTER, schema.AUTH))
    assert version == [(b"clusterVersion", b"3.7.0")]
    assert auth == [(b"authRevision", (1).to_bytes(8, "big"))]


async def test_export_fails_while_a_row_that_decides_a_key_or_lease_is_lost(tmp_path: Path) -> None:
    async with snapshot_peer(tmp_path / "member", SENDER) as member:
        member.grant(7, 60)
        for key in (b"a", b"a", b"b", b"c"):
            member.put(key, b"v")
        member.apply((RequestKind.DELETE_RANGE, DeleteRangeRequest(key=b"c").SerializeToString()))
        tables = member.engine.tables
        for lost, table, start in (
            ("overwrite", tables.events, REVISION_STRUCT.pack(3, 0)),
            ("creation", tables.events, REVISION_STRUCT.pack(4, 0)),
            ("deletion", tables.events, REVISION_STRUCT.pack(6, 0)),
            ("key", tables.latest, b"b"),
            ("lease", tables.state, b"lease/"),
        ):
            name, row = next(scan(table, start, None))
            table.delete(name)
            with pytest.raises(CorruptBackendError, match="the database is corrupt"):
                export_snapshot(member, tmp_path / lost)
            assert (tmp_path / lost).read_bytes() == b"", "it must fail before the first byte"
            table.put(name, row)
        tables.events.delete(REVISION_STRUCT.pack(2, 0))  # only an old version
        export_snapshot(member, tmp_path / "backup")


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
async def test_events_are_linked_at_each_step_of_a_compaction(tmp_path: Path, seed: int) -> None:
    """Otherwise a backup would need memory for all keys, and a salvage would drop the history."""
    async with snapshot_peer(tmp_path, SENDER) as member:
        keyspace = member.applier.keyspace
        apply_random_requests(member, random.Random(seed))
        assert are_events_linked(keyspace.backend)
        compaction = CompactionRequest(revision=keyspace.revision)
        member.apply((RequestKind.COMPACT, compaction.SerializeToString()))
        assert all(are_events_linked(keyspace.backend) for _ in compact_physically(keyspace, 5))
        assert are_events_linked(keyspace.backend)


def test_export_in_either_process_says_why_it_failed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    reason = "the checkpoint has no cluster membership"
    with closing(Engine(tmp_path / "member")) as engine, closing(OpenBackup(engine)) as backup:
        engine.checkpoint(tmp_path / "checkpoint")
        with pytest.raises(BackupError, match=f"could not be converted: {reason}"):
            backup.start()
        backup.stop()
        backup.start()  # a cancelled backup does not try
    assert main([str(tmp_path / "checkpoint")]) == 1
    assert capfd.readouterr() == ("", f"{reason}\n")


async def test_export_describes_the_members_as_etcd_does(tmp_path: Path) -> None:
    members = {
        10: Member(ID=10, name="a", peerURLs=["p"], clientURLs=["c"]),
        11: Member(ID=11, peerURLs=["q"], isLearner=True),
    }
    async with snapshot_peer(tmp_path / "member", SENDER) as member:
        for name, row in Membership(1, 10, members, {12}, ConfState((10,), (11,))).rows():
            member.engine.tables.state.put(name, row)
        with BboltDatabase(export_snapshot(member, tmp_path / "backup")) as backup:
            buckets = {name: dict(backup.items(name)) for name in backup.buckets}
    assert buckets[b"members"][b"a"] == b'{"id":10,"peerURLs":["p"],"name":"a","clientURLs":["c"]}'
    assert buckets[b"members"][b"b"] == b'{"id":11,"peerURLs":["q"],"isLearner":true}'
    assert buckets[b"members_removed"] == {b"c": b"removed"}
    assert buckets[b"meta"][b"confState"] == b'{"voters":[10],"learners":[11],"auto_leave":false}'
    assert schema.QUOTAS not in buckets


async def test_export_keeps_a_compaction_at_revision_zero(tmp_path: Path) -> None:
    async with snapshot_peer(tmp_path / "member", SENDER) as member:
        member.apply((RequestKind.COMPACT, CompactionRequest(revision=0).SerializeToString()))
        list(compact_physically(member.applier.keyspace))
        with BboltDatabase(export_snapshot(member, tmp_path / "backup")) as backup:
            meta = dict(backup.items(schema.META))
    assert meta[b"scheduledCompactRev"] == meta[b"finishedCompactRev"] == schema.pack_revision(0)
    assert b"learners" not in meta[b"confState"]

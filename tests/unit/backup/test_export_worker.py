"""Tests of the export worker process and of the snapshot that it writes."""

import random
import sys
from pathlib import Path
from subprocess import PIPE, Popen

from rusd.backup import schema
from rusd.backup.bbolt.reader import BboltDatabase
from rusd.backup.export_worker import SIZE_PREFIX
from tests.unit.backup.files import exported, fill
from tests.unit.node.snapshot.transferring import SENDER, site


async def test_the_program_ends_with_the_member_that_started_it(tmp_path: Path) -> None:
    """The worker must exit even while it is blocked on a full pipe."""
    async with site(tmp_path / "member", SENDER) as member:
        fill(member, random.Random(1))
        exported(member, tmp_path / "backup")
    run = """"$0" -P -m rusd.backup.export_worker "$1"; true"""
    checkpoint = tmp_path / "backup.checkpoint"
    with Popen(["sh", "-c", run, sys.executable, checkpoint], stdout=PIPE, stderr=PIPE) as parent:
        assert parent.stdout is not None
        assert parent.stderr is not None
        (size,) = SIZE_PREFIX.unpack(parent.stdout.read(SIZE_PREFIX.size))
        parent.kill()
        assert parent.stderr.read() == b"", "both have exited"
        assert len(parent.stdout.read()) < size


async def test_a_backup_has_the_rows_that_each_etcd_writes(tmp_path: Path) -> None:
    """`etcdutl snapshot status` counts these rows, so a member without users needs them too."""
    async with site(tmp_path / "member", SENDER) as member:
        fill(member, random.Random(1))
        with BboltDatabase(exported(member, tmp_path / "backup")) as backup:
            version, auth = (list(backup.items(each)) for each in (schema.CLUSTER, schema.AUTH))
    assert version == [(b"clusterVersion", b"3.7.0")]
    assert auth == [(b"authRevision", (1).to_bytes(8, "big"))]

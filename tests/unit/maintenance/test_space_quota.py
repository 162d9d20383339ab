"""What counts against the space quota."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from rusd.maintenance.space_quota import exempt_staged_snapshots
from rusd.mvcc.store.backend import new_batch
from rusd.pb.rpc_pb2 import NOSPACE, PutRequest, RequestOp, TxnRequest
from rusd.storage.engine import Engine
from tests.support.inprocess_member import running, until

MIB = 1 << 20


@pytest.mark.medium
async def test_quota_counts_a_small_value_once(tmp_path: Path) -> None:
    async with running(tmp_path, f"--quota-backend-bytes={MIB}") as member:
        count = 0
        while NOSPACE not in member.applier.alarms and count < 3000:
            puts = [PutRequest(key=b"%d" % (count + n), value=os.urandom(600)) for n in range(50)]
            await member.request(TxnRequest(success=[RequestOp(request_put=x) for x in puts]))
            count += len(puts)
        assert MIB // 4096 * 5 < count < 2000, "etcd has five such values in a page"
        assert member.engine.disk_size() > 1.8 * member.engine.size()


async def test_state_table_counts_again_once_the_staged_snapshot_is_dropped(tmp_path: Path) -> None:
    role = SimpleNamespace(has_complete_copy=False, on_change=[])
    with closing(Engine(tmp_path / "member")) as engine, ThreadPoolExecutor(1) as executor:
        exempt_staged_snapshots(engine, role, executor)
        batch = new_batch()
        for row in (b"chunk", b"leases"):
            batch.put(row, os.urandom(MIB))
        engine.tables.write(batch)
        engine.flush()
        assert engine.live_size() < MIB / 2
        batch = new_batch()
        batch.delete(b"chunk")
        batch.put(b"revision", b"")
        engine.tables.write(batch)
        role.has_complete_copy = True
        role.on_change[0]()
        await until(lambda: engine.live_size() > MIB / 2, "the state table counts")
        assert engine.live_size() < 1.5 * MIB

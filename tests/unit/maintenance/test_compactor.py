"""Failure handling of physical compaction, on a real keyspace."""

from pathlib import Path
from typing import Any

import pytest

from rusd.mvcc.store.backend import Backend
from rusd.pb.rpc_pb2 import CompactionRequest, PutRequest
from rusd.statemachine.entry import RequestKind
from tests.support.inprocess_member import running, until


@pytest.mark.interpreted
async def test_compactor_stops_the_member_when_it_cannot_write(
    tmp_path: Path, monkeypatch: Any
) -> None:
    async with running(tmp_path) as member:
        member.applier.on_compact.clear()
        for _ in range(3):
            await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        await member.propose(RequestKind.COMPACT, CompactionRequest(revision=3))
        failure = OSError("no space left on device")

        def fail(*_: object) -> None:
            raise failure

        with monkeypatch.context() as patched:
            patched.setattr(Backend, "write", fail)
            member.jobs.compactor.start()
            await until(lambda: member.failures, "the failure")
        assert member.failures == [failure]
        assert member.keyspace.physically_compacted_revision < 3, "the next start sweeps again"
        member.failures.clear()

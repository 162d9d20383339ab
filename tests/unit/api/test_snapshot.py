"""The Maintenance.Snapshot RPC, as a client sees it."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, Future
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from rusd.api import errors, snapshot
from rusd.api.snapshot import SnapshotService
from rusd.backup.producer import BackupProducer
from rusd.pb.rpc_pb2 import PutRequest, SnapshotRequest, SnapshotResponse
from rusd.runtime.log import Logger
from rusd.wire.grpc import Code, Status
from rusd.wire.refusals import Limit
from rusd.wire.service import StreamHandler
from tests.support.api.fakes import RecordedStream, only_stream
from tests.support.inprocess_member import until
from tests.support.node.snapshot.transferring import SENDER, snapshot_peer
from tests.support.node.virtual_time import in_virtual_time
from tests.unit.api.test_concurrency import lock_service


async def is_current() -> None:
    """Stands in for the read barrier of a member that has every write."""


@asynccontextmanager
async def snapshot_service(directory: Path, keys: int = 1500) -> AsyncIterator[SnapshotService]:
    """Yields the snapshot service of a member with a few megabytes of data."""
    async with snapshot_peer(directory, SENDER) as member:
        member.fill(keys)
        backup = SnapshotService(
            BackupProducer(member.engine), is_current, directory / "last-backup", Logger(outputs=())
        )
        try:
            yield backup
        finally:
            await backup.stop()


def start_snapshot(backup: SnapshotService, stream: RecordedStream) -> StreamHandler:
    """Starts a Snapshot call on `stream`, and returns its handler."""
    method = only_stream(backup.rpcs())
    handler = method.open(stream.stream)
    handler.message(SnapshotRequest().SerializeToString())
    handler.half_closed()
    return handler


@pytest.mark.medium
async def test_snapshot_reports_remaining_bytes_and_ends_with_checksum(tmp_path: Path) -> None:
    """Each message is far below the 4 MiB that gRPC clients accept."""
    async with snapshot_service(tmp_path) as backup:
        stream = RecordedStream()
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        start_snapshot(backup, stream)
        await until(lambda: stream.final_statuses, "the end")
        assert stream.final_statuses == [None]
        assert backup.last_backup_time == int((tmp_path / "last-backup").read_text()) > 0
        durations = backup.backup_durations
        assert (sum(durations.counts), durations.bounds[-1]) == (1, 655.36)
        assert 0 <= durations.total <= loop.time() - started_at
        *blocks, last = map(SnapshotResponse.FromString, stream.sent)
        data = b"".join(block.blob for block in blocks)
        assert len(data) > 2 << 20
        left = len(data)
        for block in blocks:
            assert 0 < len(block.blob) <= 256 << 10
            left -= len(block.blob)
            assert (block.remaining_bytes, block.version) == (left, "3.6.0")
        assert last.blob == sha256(data).digest()
        assert (left, last.remaining_bytes) == (0, 0)


@pytest.mark.medium
async def test_snapshot_respects_backpressure(tmp_path: Path) -> None:
    """The data sent to it meanwhile is bounded."""
    async with snapshot_service(tmp_path) as backup:
        stream = RecordedStream()
        stream.congested = True
        handler = start_snapshot(backup, stream)
        await until(lambda: stream.sent, "the first chunk")
        sent = len(stream.sent)
        for _ in range(3):
            handler.writable()
            await asyncio.sleep(0.01)
        assert len(stream.sent) == sent == 4
        stream.congested = False
        handler.writable()
        await until(lambda: stream.final_statuses, "the end")
        assert stream.final_statuses == [None]


@pytest.mark.medium
async def test_idle_clients_do_not_block_other_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each open snapshot holds a file as large as the database, so only four may be open."""
    monkeypatch.setattr(snapshot, "_IDLE_POLL_INTERVAL_S", 0.002)
    monkeypatch.setattr(snapshot, "_CONTENDED_IDLE_TIMEOUT_S", 0.05)
    async with snapshot_service(tmp_path, keys=10) as backup:
        idle = [RecordedStream() for _ in range(30)]
        for stream in idle[:4]:
            stream.congested = True
            start_snapshot(backup, stream)
            await until(lambda stream=stream: stream.sent, "a block")
        await asyncio.sleep(0.1)
        assert not any(stream.final_statuses for stream in idle), "no other client waits yet"
        for stream in idle[4:]:
            stream.congested = True
            start_snapshot(backup, stream)
        honest = RecordedStream()
        start_snapshot(backup, honest)
        await until(lambda: honest.final_statuses, "the end")
        assert honest.final_statuses == [None]
        assert {status and status.limit for status in idle[0].final_statuses} == {Limit.SLOW_CLIENT}


@pytest.mark.medium
async def test_snapshot_for_slow_client_continues_while_it_reads(tmp_path: Path) -> None:
    async with snapshot_service(tmp_path) as backup:
        slow = RecordedStream()
        slow.congested = True
        handler = start_snapshot(backup, slow)
        await until(lambda: slow.sent, "the first chunk")
        slow.congested = False
        handler.writable()
        await until(lambda: slow.final_statuses, "the end")
        assert slow.final_statuses == [None]
        await until(lambda: not backup.streams, "the end of its work")


@pytest.mark.medium
async def test_snapshot_stops_when_client_disconnects(tmp_path: Path) -> None:
    """The client disconnects before the first message, and between two messages."""
    async with snapshot_service(tmp_path) as backup:
        for first in (True, False):
            stream = RecordedStream()
            stream.congested = True
            handler = start_snapshot(backup, stream)
            if not first:
                await until(lambda stream=stream: stream.sent, "a block")
            await asyncio.sleep(0)
            handler.closed()
            await until(lambda: not backup.streams, "the end of it")
            assert stream.final_statuses == []


@pytest.mark.medium
async def test_snapshot_that_fails_on_a_second_request_is_no_backup(tmp_path: Path) -> None:
    async with snapshot_service(tmp_path, keys=1) as backup:
        start_snapshot(backup, stream := RecordedStream()).message(b"\xff")
        await until(lambda: not backup.streams, "the end")
        assert (stream.final_statuses, backup.last_backup_time) == ([errors.MALFORMED_REQUEST], 0)


@pytest.mark.medium
async def test_shutdown_ends_snapshot_call(tmp_path: Path) -> None:
    """The status makes the client try another member."""
    stream = RecordedStream()
    stream.congested = True
    async with snapshot_service(tmp_path) as backup:
        start_snapshot(backup, stream)
        await until(lambda: stream.sent, "a block")
    assert stream.final_statuses == [errors.STOPPED]
    assert (backup.streams, backup.last_backup_time) == (set(), 0)
    with pytest.raises(RuntimeError, match="after shutdown"):
        await backup.producer.run(int)


async def test_internal_error_fails_snapshot_call(tmp_path: Path) -> None:
    async with snapshot_service(tmp_path) as backup:
        stream = RecordedStream()
        with patch.object(BackupProducer, "run", side_effect=AttributeError("a bug")):
            start_snapshot(backup, stream)
            await until(lambda: stream.final_statuses, "the end")
        assert stream.final_statuses == [errors.INTERNAL]


async def test_last_backup_time_survives_a_restart_unless_invalid(tmp_path: Path) -> None:
    async with snapshot_service(tmp_path, keys=1) as backup:

        def load(text: str) -> int:
            (tmp_path / "time").write_text(text)
            return SnapshotService(
                backup.producer, is_current, tmp_path / "time", backup.log
            ).last_backup_time

        assert (load("1234\n"), load("")) == (1234, 0)
        assert int(time.time()) <= load("9" * 12) <= time.time()


async def test_backup_stays_current_or_outdated_through_a_restart(tmp_path: Path) -> None:
    async with snapshot_service(tmp_path, keys=1) as backup:
        backup.record_backup("1:1")
        restarted = SnapshotService(
            backup.producer, is_current, tmp_path / "last-backup", backup.log
        )
        assert restarted.last_backup_time == backup.last_backup_time
        backup.producer.credentials.trust_id = lambda: "1:1"
        assert not restarted.is_backup_outdated
        backup.producer.credentials.trust_id = lambda: "1:2"
        assert restarted.is_backup_outdated


@pytest.mark.medium
async def test_snapshot_through_the_gateway_has_etcds_block_size(tmp_path: Path) -> None:
    async with lock_service(tmp_path) as harness:
        await harness.member.request(PutRequest(key=b"k", value=bytes(100_000)))
        client, _ = harness.call("/etcdserverpb.Maintenance/Snapshot", SnapshotRequest())
        await until(lambda: client.final_statuses, "the end")
        assert len(SnapshotResponse.FromString(client.responses[0]).blob) == 32 << 10


class InlineExecutor(Executor):
    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()
        future.set_result(fn(*args, **kwargs))
        return future


@pytest.mark.medium
async def test_idle_timeout_of_a_snapshot_shrinks_with_the_queue(tmp_path: Path) -> None:
    @in_virtual_time
    async def check(queued: int, timeout_s: int) -> None:
        producer = BackupProducer(member.engine, InlineExecutor())
        producer.waiting_requests = queued
        stream = RecordedStream()
        stream.congested = True
        backup = SnapshotService(producer, is_current, tmp_path / "time", Logger(outputs=()))
        handler = start_snapshot(backup, stream)
        handler.message(b"")  # starts no second download
        await asyncio.sleep(timeout_s - 0.5)
        handler.writable()  # restarts the timeout
        await asyncio.sleep(timeout_s - 0.5)
        assert (len(stream.sent), stream.final_statuses) == (1, [])
        await asyncio.sleep(1)
        text = f"rusd: snapshot failed: the client has read nothing for {timeout_s} s"
        assert stream.final_statuses == [Status(Code.UNKNOWN, text, Limit.SLOW_CLIENT)]

    async with snapshot_peer(tmp_path, SENDER) as member:
        member.fill(1)
        for queued, timeout_s in (0, 600), (1, 10), (8, 5):
            await asyncio.to_thread(check, queued, timeout_s)

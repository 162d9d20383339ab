"""The Maintenance.Snapshot RPC, as a client sees it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path
from unittest.mock import patch

import pytest

from rusd.api import errors, snapshot
from rusd.api.snapshot import SnapshotService
from rusd.backup.producer import BackupProducer
from rusd.pb.rpc_pb2 import SnapshotRequest, SnapshotResponse
from rusd.runtime.log import Logger
from rusd.wire.service import StreamHandler
from tests.unit.api.fakes import RecordedStream
from tests.unit.node.snapshot.transferring import SENDER, site
from tests.unit.running import until


@asynccontextmanager
async def service(directory: Path, keys: int = 1500) -> AsyncIterator[SnapshotService]:
    """Yields the snapshot service of a member with a few megabytes of data."""
    async with site(directory, SENDER) as member:
        member.fill(keys)
        backup = SnapshotService(
            BackupProducer(member.engine), directory / "last-backup", Logger(outputs=())
        )
        try:
            yield backup
        finally:
            await backup.stop()


def called(backup: SnapshotService, stream: RecordedStream) -> StreamHandler:
    """Starts a Snapshot call on `stream`, and returns its handler."""
    (method,) = backup.methods()
    handler = method.open(stream.stream)
    handler.message(SnapshotRequest().SerializeToString())
    handler.half_closed()
    return handler


async def test_blocks_say_what_is_left_and_end_with_a_checksum(tmp_path: Path) -> None:
    """Each message is far below the 4 MiB that gRPC clients accept."""
    async with service(tmp_path) as backup:
        stream = RecordedStream()
        called(backup, stream)
        await until(lambda: stream.ended, "the end")
        assert stream.ended == [None]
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


async def test_a_client_that_does_not_read_is_waited_for(tmp_path: Path) -> None:
    """The data sent to it meanwhile is bounded."""
    async with service(tmp_path) as backup:
        stream = RecordedStream()
        stream.congested = True
        handler = called(backup, stream)
        await until(lambda: stream.sent, "the first chunk")
        sent = len(stream.sent)
        for _ in range(3):
            handler.writable()
            await asyncio.sleep(0.01)
        assert len(stream.sent) == sent == 4
        stream.congested = False
        handler.writable()
        await until(lambda: stream.ended, "the end")
        assert stream.ended == [None]


async def test_clients_that_read_nothing_keep_nobody_from_a_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each open snapshot holds a file as large as the database, so only four may be open."""
    monkeypatch.setattr(snapshot, "_IDLE_POLL_INTERVAL_S", 0.002)
    monkeypatch.setattr(snapshot, "_CONTENDED_IDLE_TIMEOUT_S", 0.05)
    async with service(tmp_path, keys=10) as backup:
        idle = [RecordedStream() for _ in range(30)]
        for stream in idle[:4]:
            stream.congested = True
            called(backup, stream)
            await until(lambda stream=stream: stream.sent, "a block")
        await asyncio.sleep(0.1)
        assert not any(stream.ended for stream in idle), "no other client waits yet"
        for stream in idle[4:]:
            stream.congested = True
            called(backup, stream)
        honest = RecordedStream()
        called(backup, honest)
        await until(lambda: honest.ended, "the end")
        assert honest.ended == [None]


async def test_a_client_that_reads_too_slowly_is_told_and_frees_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "_IDLE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(snapshot, "_MIN_RATE_BYTES_PER_S", 1 << 40)
    async with service(tmp_path) as backup:
        slow = RecordedStream()
        slow.congested = True
        handler = called(backup, slow)
        await until(lambda: slow.sent, "the first chunk")
        await asyncio.sleep(
            0.06
        )  # past the transfer deadline, but shorter than the idle poll interval
        slow.congested = False
        handler.writable()
        await until(lambda: slow.ended, "the end")
        (status,) = slow.ended
        assert status is not None
        assert "the client has read only 1048576 of " in status.message
        await until(lambda: not backup.streams, "the end of its work")


async def test_a_client_that_goes_away_stops_the_work(tmp_path: Path) -> None:
    """The client disconnects before the first message, and between two messages."""
    async with service(tmp_path) as backup:
        for first in (True, False):
            stream = RecordedStream()
            stream.congested = True
            handler = called(backup, stream)
            if not first:
                await until(lambda stream=stream: stream.sent, "a block")
            await asyncio.sleep(0)
            handler.closed()
            await until(lambda: not backup.streams, "the end of it")
            assert stream.ended == []


async def test_a_member_that_stops_ends_the_call(tmp_path: Path) -> None:
    """The status makes the client try another member."""
    stream = RecordedStream()
    stream.congested = True
    async with service(tmp_path) as backup:
        called(backup, stream)
        await until(lambda: stream.sent, "a block")
    assert stream.ended == [errors.STOPPED]


async def test_a_defect_ends_the_call(tmp_path: Path) -> None:
    async with service(tmp_path) as backup:
        stream = RecordedStream()
        with patch.object(BackupProducer, "run", side_effect=AttributeError("a bug")):
            called(backup, stream)
            await until(lambda: stream.ended, "the end")
        assert stream.ended == [errors.INTERNAL]

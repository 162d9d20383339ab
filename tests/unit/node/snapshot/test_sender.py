"""What a snapshot's sender sends, reports and leaves behind, with the test as its receiver."""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from zlib import crc32

import pytest

from rusd.node.snapshot import protocol
from rusd.node.snapshot.limits import SnapshotLimits
from rusd.node.snapshot.protocol import CHUNK_BYTES, SnapshotFrame
from rusd.node.snapshot.sender import SnapshotSender, StreamPair
from rusd.runtime.log import Logger
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ManualClock, until
from tests.support.node.snapshot.scripted import ObservedEnvironment, RemoteEnd, connect
from tests.support.node.snapshot.transferring import RECEIVER, SENDER, SnapshotPeer, snapshot_peer

LIMITS = SnapshotLimits(
    busy_bytes_per_s=8 * CHUNK_BYTES,
    max_concurrent_sends=1,
    retry_delay_s=3600,
    stall_timeout_s=3600,
)
EXTRA_FILE = "OPTIONS-0"
"""A file whose content RocksDB ignores."""


class Sending:
    """A sender of a real member's checkpoints, whose connections go to the test."""

    def __init__(self, peer: SnapshotPeer, limits: SnapshotLimits) -> None:
        self.peer = peer
        self.extra_data = b"extra"
        self.checkpoints: list[Path] = []
        self.after_checkpoint: Callable[[Path], object] = lambda _: None
        self.after_sleep: Callable[[], object] = lambda: None
        self.sleeps_s: list[float] = []
        self.connections: list[RemoteEnd] = []
        self.clock = ManualClock()
        self.environment = ObservedEnvironment(now=self.clock, sleep=self._sleep)
        engine: Any = SimpleNamespace(path=peer.engine.path, checkpoint=self._checkpoint)
        self.sender = SnapshotSender(
            keyspace=peer.applier.keyspace,
            engine=engine,
            open_stream=self._open_stream,
            is_wanted=lambda _: True,
            report_result=lambda member, ok: peer.reports.append((member, ok)),
            log=Logger(outputs=()),
            limits=limits,
            environment=self.environment,
        )
        self.sender.on_corrupt.append(lambda: pytest.fail("the data is intact"))
        self.message = peer.message()
        self.tasks: list[asyncio.Task[Any]] = []

    def send(self, term: int = 3) -> None:
        others = asyncio.all_tasks()
        self.sender.send(replace(self.message, term=term))
        self.tasks += asyncio.all_tasks() - others

    def _checkpoint(self, path: Path) -> None:
        self.peer.engine.checkpoint(path)
        (path / EXTRA_FILE).write_bytes(self.extra_data)
        self.checkpoints.append(path)
        self.after_checkpoint(path)

    def _sleep(self, seconds: float) -> None:
        self.sleeps_s.append(seconds)
        self.after_sleep()

    async def _open_stream(self, _member: int) -> StreamPair:
        self._streams, remote = await connect()  # kept, so that only the sender can close them
        self.connections.append(remote)
        return self._streams

    async def accept(self) -> tuple[RemoteEnd, protocol.SnapshotManifest]:
        await until(lambda: self.connections, "the sender connects")
        remote = self.connections.pop(0)
        kind, payload = await remote.receive()
        assert kind == SnapshotFrame.OFFER
        return remote, protocol.decode_manifest(payload)

    @property
    def stats(self) -> tuple[int, int, int]:
        """The transfers that are in flight, have succeeded, and have failed."""
        stats = self.sender.transfers[RECEIVER]
        assert sum(stats.durations.counts) == stats.succeeded
        return stats.in_flight, stats.succeeded, stats.failed


@asynccontextmanager
async def sending(directory: Path, limits: SnapshotLimits = LIMITS) -> AsyncIterator[Sending]:
    """Checks at the end that no checkpoint, connection, report or thread pool is left."""
    async with snapshot_peer(directory, SENDER) as peer:
        peer.fill(1)
        member = Sending(peer, limits)
        try:
            yield member
        finally:
            await asyncio.wait_for(member.sender.stop(), WAIT_TIMEOUT_S)
        assert (member.connections, peer.reports, member.environment.open_pools) == ([], [], [])
        assert [task for task in member.tasks if not task.cancelled() and task.exception()] == []
        await until(lambda: peer.directory_names() == {"keyspace"}, "no checkpoint is left")


async def test_sender_sends_only_the_files_that_the_receiver_lacks(tmp_path: Path) -> None:
    async with sending(tmp_path) as member:
        member.extra_data = b"x" * (CHUNK_BYTES + 1)
        member.after_checkpoint = lambda path: (path / "999999.sst").write_bytes(b"unlisted")
        sent: list[int] = []
        member.sender.on_sent.append(sent.append)
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        member.send()
        remote, manifest = await member.accept()
        assert member.stats == (1, 0, 0)
        assert "999999.sst" not in dict(manifest.files)
        contents = [(member.checkpoints[0] / name).read_bytes() for name, _ in manifest.files]
        checksums = list(enumerate(map(crc32, contents)))
        wrong = 1, checksums[1][1] ^ 1
        remote.send(SnapshotFrame.HAVE, protocol.encode_checksums([wrong, *checksums[2:]]))
        assert [await remote.receive() for _ in range(3)] == [
            *[
                (SnapshotFrame.PIECE, protocol.encode_chunk_header(x, 0) + contents[x])
                for x in (0, 1)
            ],
            (SnapshotFrame.CHECKSUMS, protocol.encode_checksums(checksums)),
        ]
        await until(lambda: sent, "all data is sent")
        assert (sent, member.peer.reports) == ([RECEIVER], [])
        remote.send(SnapshotFrame.WORKING)
        remote.send(SnapshotFrame.DONE)
        assert await member.peer.wait_for_report()
        assert await remote.receive_rest() == []
        assert member.stats == (0, 1, 0)
        assert member.sender.transfers[RECEIVER].durations.total <= loop.time() - started_at


async def test_any_kind_of_client_request_throttles_the_transfer(tmp_path: Path) -> None:
    """The transfer ends after six chunks of a longer file, because it is no longer wanted."""
    async with sending(tmp_path) as member:
        member.extra_data = bytes(7 * CHUNK_BYTES + 1)
        kinds = ["puts", "deletes", "ranges", "txns"]

        def serve_clients() -> None:
            member.clock.now += 0.25
            if kinds:
                setattr(member.peer.applier.keyspace.counters, kinds.pop(), 200)

        member.after_sleep = serve_clients
        member.sender.is_wanted = lambda _: len(member.sleeps_s) < 6
        member.send()
        remote, _ = await member.accept()
        remote.send(SnapshotFrame.HAVE)
        frames = await remote.receive_rest()
        assert {kind for kind, _ in frames} == {SnapshotFrame.PIECE}
        assert [protocol.decode_chunk(x)[1] / CHUNK_BYTES for _, x in frames[-7:]] == [*range(7)]
        assert member.sleeps_s == pytest.approx([0.115] * 5 + [0])
        assert not await member.peer.wait_for_report()
        assert member.stats == (0, 0, 0)


async def test_transfer_ends_if_a_file_is_shorter_than_announced(tmp_path: Path) -> None:
    async with sending(tmp_path) as member:
        member.send()
        remote, _ = await member.accept()
        (member.checkpoints[0] / EXTRA_FILE).write_bytes(b"")
        remote.send(SnapshotFrame.HAVE)
        assert {kind for kind, _ in await remote.receive_rest()} == {SnapshotFrame.PIECE}
        assert not await member.peer.wait_for_report()


async def test_broken_connection_is_retried_while_the_snapshot_is_wanted(tmp_path: Path) -> None:
    async with sending(tmp_path, LIMITS._replace(retry_delay_s=0, max_attempts=2)) as member:

        async def break_connection(is_still_wanted: bool) -> None:
            remote, _ = await member.accept()
            member.sender.is_wanted = lambda _: is_still_wanted
            remote.send(SnapshotFrame.PIECE)
            assert await remote.receive_rest() == []

        for attempts, is_wanted in (2, True), (1, False), (0, False):
            member.send()
            for _ in range(attempts):
                await break_connection(is_wanted)
            assert not await member.peer.wait_for_report()
            assert (member.stats, member.connections) == ((0, 0, 1), [])
        assert len(member.checkpoints) == 2


async def test_later_term_replaces_the_transfer_and_stop_cancels_it(tmp_path: Path) -> None:
    """Neither is reported: the core would take the first report for that of the second transfer."""
    async with sending(tmp_path) as member:
        member.send(term=3)
        first, _ = await member.accept()
        member.send(term=4)
        assert await first.receive_rest() == []
        second, manifest = await member.accept()
        assert (manifest.message.term, member.stats) == (4, (1, 0, 0))
    member.send(term=5)
    assert await second.receive_rest() == []
    assert ([task.cancelled() for task in member.tasks], member.stats) == ([True] * 2, (0, 0, 0))


async def test_stop_interrupts_the_delay_before_a_retry(tmp_path: Path) -> None:
    async with sending(tmp_path) as member:
        member.send()
        remote, _ = await member.accept()
        member.sender.is_wanted = is_wanted = Mock()
        remote.send(SnapshotFrame.PIECE)
        await remote.receive_rest()
    is_wanted.assert_not_called()


@pytest.mark.parametrize("is_readable", [True, False])
async def test_checkpoint_that_is_created_after_stop_is_removed(
    tmp_path: Path, is_readable: bool
) -> None:
    stopped = threading.Event()
    async with sending(tmp_path) as member:

        def finish_late(path: Path) -> None:
            stopped.wait(WAIT_TIMEOUT_S)
            if not is_readable:
                shutil.rmtree(path)

        member.after_checkpoint = finish_late
        member.send()
        await until(lambda: member.checkpoints, "the checkpoint is being created")
        asyncio.get_running_loop().call_soon(stopped.set)


async def test_member_that_stays_within_an_entry_fails_the_transfer(tmp_path: Path) -> None:
    async with sending(tmp_path) as member:
        member.peer.applier.set_partial_progress(member.peer.applied_index + 1, 2)
        member.peer.applier.keyspace.write()
        member.send()
        assert not await member.peer.wait_for_report()
        assert member.stats == (0, 0, 1)

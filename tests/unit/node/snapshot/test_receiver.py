"""What a snapshot's receiver accepts, responds and leaves behind, with the test as its sender."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from zlib import crc32

import pytest

from rusd.node.snapshot import protocol
from rusd.node.snapshot.limits import SnapshotLimits
from rusd.node.snapshot.protocol import FileInfo, SnapshotFrame, SnapshotManifest
from rusd.node.snapshot.receiver import SnapshotReceiver
from rusd.raft.message import Message, MessageKind, Snapshot
from rusd.runtime.log import Logger
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until
from tests.support.node.snapshot.scripted import ObservedEnvironment, RemoteEnd, connect
from tests.support.node.snapshot.transferring import SENDER, SnapshotPeer, snapshot_peer

DONE = [(SnapshotFrame.DONE, b"")]


def refusal(text: str) -> list[tuple[int, bytes]]:
    return [(SnapshotFrame.REFUSED, text.encode())]


class Receiving:
    """A receiver, to which the test offers a checkpoint of that member's own database."""

    def __init__(self, peer: SnapshotPeer, stall_timeout_s: float) -> None:
        self.peer = peer
        checkpoint = peer.directory / "keyspace-leftover"
        peer.engine.checkpoint(checkpoint)
        paths = [each for each in checkpoint.iterdir() if protocol.is_database_file(each.name)]
        self.contents = [path.read_bytes() for path in paths]
        self.files = [FileInfo(path.name, path.stat().st_size) for path in paths]
        self.checksums = list(enumerate(map(crc32, self.contents)))
        self.environment = ObservedEnvironment()
        self.tasks: list[asyncio.Task[None]] = []
        self.is_stopped = False
        self.receiver = SnapshotReceiver(
            applier=peer.applier,
            keyspace=peer.applier.keyspace,
            membership=peer.applier.membership,
            engine=peer.engine,
            is_wanted=lambda _: True,
            on_received=lambda message, staged: peer.arrived.append((message, staged)),
            log=Logger(outputs=()),
            limits=SnapshotLimits(stall_timeout_s=stall_timeout_s),
            environment=self.environment,
        )
        assert not checkpoint.exists()

    async def offer(self, message: Message, kind: SnapshotFrame = SnapshotFrame.OFFER) -> RemoteEnd:
        (reader, writer), remote = await connect()
        self.tasks.append(asyncio.create_task(self.receiver.receive(SENDER, reader, writer)))
        self.tasks[-1].add_done_callback(lambda _: writer.close())
        remote.send(kind, protocol.encode_manifest(SnapshotManifest(message, self.files)))
        return remote

    async def begin(self, message: Message, kept: int = 0) -> RemoteEnd:
        """Offers the snapshot, and expects the receiver to have its first `kept` files."""
        remote = await self.offer(message)
        have = protocol.encode_checksums(self.checksums[:kept])
        assert await remote.receive() == (SnapshotFrame.HAVE, have)
        assert await remote.receive() == (SnapshotFrame.WORKING, b"")
        return remote

    async def finish(self, remote: RemoteEnd, kept: int = 0) -> list[tuple[int, bytes]]:
        """Sends the other files, and returns the response."""
        for number, content in list(enumerate(self.contents))[kept:]:
            remote.send(SnapshotFrame.PIECE, protocol.encode_chunk_header(number, 0) + content)
        remote.send(SnapshotFrame.CHECKSUMS, protocol.encode_checksums(self.checksums))
        return await remote.receive_rest()

    async def stop(self) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            await asyncio.wait_for(self.receiver.stop(), WAIT_TIMEOUT_S)

    def interrupt_verification(self) -> None:
        def cancel(work: str) -> None:
            if work == "prepare":
                self.tasks[-1].cancel()

        self.environment.on_submit.append(cancel)

    @property
    def stats(self) -> tuple[int, int, int]:
        """The transfers that are in flight, have succeeded, and have failed."""
        stats = self.receiver.transfers[SENDER]
        assert sum(stats.durations.counts) == stats.succeeded
        return stats.in_flight, stats.succeeded, stats.failed


@asynccontextmanager
async def receiving(directory: Path, stall_timeout_s: float = 3600) -> AsyncIterator[Receiving]:
    """Checks at the end that no task or thread pool is left."""
    async with snapshot_peer(directory, SENDER) as peer:
        peer.fill(1)
        member = Receiving(peer, stall_timeout_s)
        try:
            yield member
        finally:
            await member.stop()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert set(member.environment.open_pools) <= {"snapshot-sync"}


async def test_invalid_offer_is_refused(tmp_path: Path) -> None:
    async with receiving(tmp_path) as member:
        valid = member.peer.message()
        remote = await member.offer(valid, SnapshotFrame.PIECE)
        assert await remote.receive_rest() == refusal("unexpected snapshot frame of kind 3")
        expected = refusal("snapshot manifest lacks a valid SNAPSHOT message")
        for invalid in replace(valid, kind=MessageKind.APPEND), replace(valid, sender=9):
            remote = await member.offer(invalid)
            assert [await remote.receive(), *await remote.receive_rest()] == expected
        assert member.stats == (0, 0, 3)

        submitted: list[str] = []
        member.environment.on_submit.append(submitted.append)
        with member.environment.start_lock:
            remote = await member.offer(valid)
            await until(lambda: submitted == ["decode_manifest"], "the offer is being decoded")
            await member.stop()
        assert await remote.receive_rest() == refusal("the receiver does not need the snapshot")


async def test_offer_after_stop_is_refused(tmp_path: Path) -> None:
    async with receiving(tmp_path) as member:
        await member.stop()
        frames = await (await member.offer(member.peer.message())).receive_rest()
        await member.tasks[0]
        assert frames == refusal("the receiver is stopping")


async def test_silent_connection_times_out(tmp_path: Path) -> None:
    async with receiving(tmp_path, stall_timeout_s=0.001) as member:
        (reader, writer), remote = await connect()
        await asyncio.wait_for(member.receiver.receive(SENDER, reader, writer), WAIT_TIMEOUT_S / 2)
        writer.close()
        assert (await remote.receive_rest(), member.stats) == (refusal(""), (0, 0, 1))


async def test_failed_transfer_resumes_with_the_files_that_are_intact(tmp_path: Path) -> None:
    async with receiving(tmp_path) as member:
        message = member.peer.message()
        remote = await member.begin(message)
        remote.send(SnapshotFrame.PIECE, protocol.encode_chunk_header(0, 0) + member.contents[0])
        remote.send(SnapshotFrame.DONE)
        assert await remote.receive_rest() == refusal("unexpected snapshot frame of kind 6")
        remote = await member.begin(message, kept=1)
        assert await member.finish(remote, kept=len(member.files) - 1) == refusal(
            f"{member.files[1].name} is incomplete or has a checksum mismatch"
        )
        member.files.insert(1, member.files.pop())
        member.contents.insert(1, member.contents.pop())
        member.checksums = list(enumerate(map(crc32, member.contents)))
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        assert await member.finish(await member.begin(message, kept=2), kept=2) == DONE
        assert (member.stats, len(member.peer.arrived)) == ((0, 1, 2), 1)
        assert member.receiver.transfers[SENDER].durations.total <= loop.time() - started_at
        await member.begin(message, kept=0)


async def test_newest_connection_of_the_highest_term_wins_until_stop(tmp_path: Path) -> None:
    async with receiving(tmp_path) as member:
        del member.peer.applier.membership.members[SENDER]
        first = await member.begin(member.peer.message(term=3))
        stale = await member.offer(member.peer.message(term=2))
        assert await stale.receive_rest() == refusal("a snapshot of a later term is being received")
        second = await member.begin(member.peer.message(term=3))
        assert await first.receive_rest() == []
        assert member.stats == (1, 0, 1)
        await member.stop()
        assert await second.receive_rest() == []
        assert [task.cancelled() for task in member.tasks] == [True, False, True]


@pytest.mark.parametrize("index_error", [0, 1], ids=["valid", "invalid"])
async def test_snapshot_that_is_cancelled_during_verification_is_removed(
    tmp_path: Path, index_error: int
) -> None:
    async with receiving(tmp_path) as member:
        member.interrupt_verification()
        index = member.peer.applied_index + index_error
        remote = await member.begin(replace(member.peer.message(), snapshot=Snapshot(index, 1)))
        assert await member.finish(remote) == []
        assert (member.tasks[0].cancelled(), member.peer.arrived) == (True, [])
        await until(lambda: member.peer.directory_names() == {"keyspace"}, "it is removed")


async def test_removal_of_a_database_with_a_reader_is_retried_until_stop(tmp_path: Path) -> None:
    async with receiving(tmp_path) as member:
        assert await member.finish(await member.begin(member.peer.message())) == DONE
        _, staged = member.peer.arrived.pop()
        reader = member.peer.engine.tables.state.iter()
        submitted: list[str] = []
        member.environment.on_submit.append(submitted.append)
        staged.install(member.peer.wal)
        staged.swap()
        await until(lambda: submitted.count("remove_database") > 1, "it is retried")
        await member.stop()
        assert "keyspace" in member.peer.directory_names()
        del reader

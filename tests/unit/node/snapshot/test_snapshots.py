"""Tests of snapshot transfer between two members, with real databases, WALs and sockets."""

import asyncio
import os
import shutil
import socket
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rusd.node.recovery import recover
from rusd.node.snapshot import channel, protocol
from rusd.node.snapshot.channel import SnapshotChannel
from rusd.node.snapshot.limits import SnapshotLimits, SnapshotRateLimiter
from rusd.node.snapshot.protocol import SnapshotFrame, encode_frame_header
from rusd.node.snapshot.staging import StagedSnapshot, StagingDir
from rusd.pb.rpc_pb2 import NOSPACE, AlarmRequest
from rusd.raft.message import Entry, Snapshot
from rusd.runtime import syscalls
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.lessor import Lessor
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal
from tests.files import copy_at_one_moment
from tests.unit.crash_injection import crashes
from tests.unit.gc_cycles import uncollected
from tests.unit.node.snapshot.transferring import SENDER, Site, pair, site
from tests.unit.running import SECONDS, until


async def transferred(sender: Site, receiver: Site) -> StagedSnapshot:
    """Sends a snapshot, and returns it as staged at the receiver."""
    sender.sending.send(sender.message())
    assert await sender.reported()
    message, staged = receiver.arrived.pop()
    assert message.snapshot == staged.snapshot
    return staged


async def installed(sender: Site, receiver: Site) -> None:
    staged = await transferred(sender, receiver)
    staged.install(receiver.wal)
    staged.swap()


async def test_what_arrived_whole_is_not_sent_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "CHUNK_BYTES", 1 << 14)
    receivers: list[Site] = []
    written: list[tuple[int, int]] = []
    write = StagingDir.write
    cut = False

    def recorded(staging: StagingDir, number: int, offset: int, data: memoryview) -> None:
        nonlocal cut
        if len(written) == 12 and not cut:
            cut, connection = True, receivers[0].connections[-1].get_extra_info("socket")
            with socket.socket(fileno=os.dup(connection.fileno())) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
        written.append((number, offset))
        write(staging, number, offset, data)

    async with pair(tmp_path) as (sender, receiver):
        receivers.append(receiver)
        for part in range(6):
            sender.fill(30, first=30 * part)
            sender.engine.flush()
        monkeypatch.setattr(StagingDir, "write", recorded)
        staged = await transferred(sender, receiver)
        assert cut
        assert len(receiver.connections) == 2
        once = {number for number, offset in written if written.count((number, offset)) == 1}
        again = {number for number, offset in written if written.count((number, offset)) > 1}
        assert once - again, "files"
        assert len(again) <= 2, "only the files in flight are resent"
        staged.install(receiver.wal)
        staged.swap()
        assert receiver.content() == sender.content()


async def test_what_was_kept_is_checked_against_the_sender(tmp_path: Path) -> None:
    """Files from another sender may have the same names and sizes."""
    async with pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        staging = StagingDir(receiver.directory, 3)
        receiver.receiving._staging = staging
        content = sender.sending._create_checkpoint()
        staging.begin(content.files)
        for number, file in enumerate(content.files):
            staging.write(number, 0, memoryview(os.urandom(file.size)))
        await installed(sender, receiver)
        assert receiver.content() == sender.content()
        shutil.rmtree(content.path)


@pytest.mark.parametrize(
    "kind", [SnapshotFrame.OFFER, SnapshotFrame.PIECE, SnapshotFrame.CHECKSUMS]
)
async def test_a_flipped_bit_on_the_way_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: SnapshotFrame
) -> None:
    flips = 0

    def flipping(given: int, *parts: bytes | memoryview) -> bytes:
        nonlocal flips
        checked = encode_frame_header(given, *parts)
        if given == kind and not flips:
            flips += 1
            checked = checked[:4] + bytes((checked[4] ^ 1,)) + checked[5:]
        return checked

    async with pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        sender.sending.limits = sender.sending.limits._replace(max_attempts=1)
        monkeypatch.setattr(channel, "encode_frame_header", flipping)
        sender.sending.send(sender.message())
        assert not await sender.reported()
        assert flips == 1
        assert not receiver.arrived
        await installed(sender, receiver)
        assert receiver.content() == sender.content()


async def test_content_that_is_not_what_it_is_called_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with pair(tmp_path) as (sender, receiver):
        sender.fill(10)
        checkpoint = sender.sending._create_checkpoint

        def lying() -> Any:
            content = checkpoint()
            snapshot = replace(content.snapshot, index=content.snapshot.index + 1)
            return content._replace(snapshot=snapshot)

        monkeypatch.setattr(sender.sending, "_create_checkpoint", lying)
        sender.sending.send(sender.message())
        assert not await sender.reported()
        assert not receiver.arrived
        await until(lambda: receiver.folders() == {"keyspace"}, "nothing of it is left")


async def test_a_snapshot_that_cannot_be_sent_leaves_nothing(tmp_path: Path) -> None:
    """It leaves no reference cycles either, because the garbage collector rarely runs."""
    async with pair(tmp_path) as (sender, receiver):
        for refusing in (None, receiver.receiving, sender.sending):
            port, receiver.port = receiver.port, receiver.port if refusing else 1
            if refusing is not None:
                refusing.is_wanted = lambda _: False
            with uncollected() as found:
                sender.sending.send(sender.message())
                assert not await sender.reported()
                await asyncio.sleep(0)
            assert found == {}
            receiver.port = port
            for each in (sender, receiver):
                await until(lambda each=each: each.folders() == {"keyspace"}, "no files are left")
        assert len(receiver.connections) == 1, (
            "the sender does not connect for an unneeded snapshot"
        )


async def test_without_space_for_it_a_snapshot_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with pair(tmp_path) as (sender, receiver):
        sender.fill(10)
        disk = SimpleNamespace(f_bavail=64, f_blocks=1000, f_frsize=1 << 20)
        monkeypatch.setattr(os, "statvfs", lambda _: disk)
        sender.sending.send(sender.message())
        assert not await sender.reported()
        monkeypatch.undo()
        await installed(sender, receiver)


async def test_a_receiver_that_says_nothing_is_given_up(tmp_path: Path) -> None:
    async with pair(tmp_path) as (sender, receiver):
        sender.sending.limits = sender.sending.limits._replace(stall_timeout_s=0.1, max_attempts=2)

        given_up = asyncio.Event()

        async def silent(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await given_up.wait()
            writer.close()

        server = await asyncio.start_server(silent, "127.0.0.1", 0)
        receiver.port = server.sockets[0].getsockname()[1]
        sender.sending.send(sender.message())
        assert not await sender.reported()
        given_up.set()
        server.close()
        await server.wait_closed()


async def test_a_later_connection_takes_the_place_of_an_earlier_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The earlier connection may be hanging without either side having noticed."""
    async with pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        send, hanging, over = SnapshotChannel.send, threading.Event(), threading.Event()

        def hang(channel: SnapshotChannel, kind: int, *parts: bytes | memoryview) -> None:
            if kind == SnapshotFrame.PIECE and not hanging.is_set():
                hanging.set()
                over.wait(SECONDS)
            send(channel, kind, *parts)

        monkeypatch.setattr(SnapshotChannel, "send", hang)
        sender.sending.send(sender.message(term=3))
        await until(hanging.is_set, "the connection")
        async with site(tmp_path / "other", SENDER, receiver) as other:
            other.fill(20)
            other.sending.send(other.message(term=2))
            assert not await other.reported(), "a leader of an earlier term is rejected"
            other.sending.send(other.message(term=4))
            assert await other.reported()
            assert len(receiver.arrived) == 1
            receiver.arrived.pop()[1].discard()
        receiver.receiving.is_wanted = lambda _: False  # the other one tries again
        over.set()
        assert not await sender.reported()


async def test_a_checkpoint_never_stands_for_half_an_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with pair(tmp_path) as (sender, receiver):
        sender.fill(5)
        whole, applier = sender.position, sender.applier
        applier.set_partial_progress(whole + 1, 2)
        applier.keyspace.write()
        checkpoint, made = Engine.checkpoint, 0

        def and_on(engine: Engine, path: Path) -> None:
            nonlocal made
            checkpoint(engine, path)
            made += 1
            if made == 2:
                applier.finish_entry(1, whole + 1)

        monkeypatch.setattr(Engine, "checkpoint", and_on)
        staged = await transferred(sender, receiver)
        assert made == 3
        assert staged.snapshot.index == whole + 1
        staged.discard()
        await until(lambda: sender.folders() == {"keyspace"}, "no checkpoint is left")


def test_a_busy_member_sends_slowly() -> None:
    now, served = 0.0, 0
    pace = SnapshotRateLimiter(
        SnapshotLimits(bytes_per_s=1 << 30, busy_bytes_per_s=400_000, busy_requests_per_s=500),
        lambda: served,
        lambda: now,
    )

    def took(size: int) -> float:
        nonlocal now
        start = now
        for _ in range(size // 8000):
            now += pace.delay_after(8000)
        return now - start

    assert took(160_000) > 0.2, "the member counts as busy until the first sample"
    assert took(16_000_000) < 0.02
    now += 0.3  # the load is sampled again
    served += 10_000
    assert took(96_000) > 0.2
    now += 0.2
    served += 10
    assert took(16_000_000) < 0.02
    now += 1.0
    assert took(96_000) > 0.2, "the member counts as busy after a pause"


Content = tuple[dict[bytes, bytes | None], int, int, int]
"""A member's keys and values, its applied index, and the first and last index of its WAL."""


def opened_after_a_crash(directory: Path) -> Content:
    """Recovers a member from `directory`, and returns its state."""
    engine, wal, log = Engine(directory), Wal(directory / "wal"), Logger(outputs=())
    applier, persisted = recover(engine, wal, Lessor(lambda: 0.0), None, log)
    keyspace = applier.keyspace
    content = {key: keyspace.get(key) for key in keyspace.live_keys(b"", None)}
    found = content, keyspace.consistent_index.position, wal.first_index, wal.last_index
    assert persisted.snapshot.index == keyspace.consistent_index.position
    assert all(entry.index > persisted.snapshot.index for entry in persisted.entries)
    wal.close()
    engine.close()
    vars(keyspace).clear()
    vars(engine).clear()
    return found


@pytest.mark.parametrize("behind", [True, False])
async def test_a_crash_at_any_point_leaves_the_old_or_the_new_state_whole(
    tmp_path: Path, behind: bool
) -> None:
    """This holds even if the replaced log extends beyond the snapshot's index."""
    steps = [
        (syscalls, "sync"),
        (os, "pwritev"),
        (os, "pwrite"),
        (os, "ftruncate"),
        (syscalls, "allocate"),
        (Path, "open"),
        (Path, "rename"),
        (Path, "unlink"),
    ]

    async def received() -> tuple[Snapshot, str, Content, Content]:
        """A receiver's directory with a snapshot that has arrived, and its content before and after
        the installation.
        """
        async with pair(tmp_path) as (sender, receiver):
            sender.fill(8)
            await installed(sender, receiver)
            await until(lambda: len(receiver.folders()) == 2, "the old keyspace is deleted")
            receiver.engine.flush()
            # Give it unapplied entries from an earlier leader.
            since, more = receiver.position + 1, 2 if behind else 9
            receiver.wal.append([Entry(1, since + number, b"") for number in range(more)])
            before = (receiver.content(), since - 1, since, since + more - 1)
            sender.term = 2
            sender.fill(4, first=8)
            staged = await transferred(sender, receiver)
            copy_at_one_moment(receiver.directory, tmp_path / "base")
            index = staged.snapshot.index
            after = (sender.content(), index, index + 1, index)
            staged.discard()
            return staged.snapshot, staged._directory.name, before, after

    snapshot, name, before, after = await received()
    outcomes: list[bool] = []
    finished_ = False
    while not finished_:
        crash = shutil.copytree(tmp_path / "base", tmp_path / "crash")
        wal = Wal(crash / "wal")
        install = StagedSnapshot(snapshot, crash / name, lambda: None, lambda: None).install
        finished_ = not crashes(partial(install, wal), len(outcomes), steps)
        found = opened_after_a_crash(crash)
        outcomes.append(found == after)
        assert found in (before, after)
        shutil.rmtree(crash)
    assert outcomes == sorted(outcomes), "once new, always new"
    assert outcomes.count(False) > 3
    assert outcomes.count(True) > 5, "the pointer is not the last step"


async def test_the_applier_does_as_the_alarms_of_the_snapshot_say(tmp_path: Path) -> None:
    """Alarms from before the snapshot no longer reject requests."""
    async with pair(tmp_path) as (sender, receiver):
        raised = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=SENDER, alarm=NOSPACE)
        receiver.apply((RequestKind.ALARM, raised.SerializeToString()))
        handler = receiver.applier.handlers[RequestKind.PUT]
        sender.fill(3)
        await installed(sender, receiver)
        assert receiver.applier.handlers[RequestKind.PUT] is not handler
        receiver.fill(1, first=3)
        assert len(receiver.applier.keyspace.content) == 4


async def test_snapshot_install_keeps_remaining_time_of_known_lease(tmp_path: Path) -> None:
    async with pair(tmp_path) as (sender, receiver):
        sender.grant(7, 100)
        await installed(sender, receiver)
        lessor = receiver.applier.lessor
        lessor.restart_all(50)
        receiver.clock.now += 20
        sender.grant(8, 10)
        await installed(sender, receiver)
        assert [lessor.seconds_left(lessor.get(lease)) for lease in (7, 8)] == [130, 10]
        await until(lambda: len(receiver.folders()) == 2, "the old keyspaces are deleted")


async def test_discarded_snapshot_leaves_no_files(tmp_path: Path) -> None:
    async with pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        (await transferred(sender, receiver)).discard()
        await until(lambda: receiver.folders() == {"keyspace"}, "its files are deleted")
        assert receiver.position == 0

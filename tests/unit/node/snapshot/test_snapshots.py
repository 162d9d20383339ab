"""Tests of snapshot transfer between two members, with real databases, WALs and sockets."""

import asyncio
import json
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

from rusd.mvcc.store.backend import get
from rusd.mvcc.store.metadata import DURABLE_LOG_POSITION_ROW, TOTALS_ROW
from rusd.node.recovery import recover
from rusd.node.snapshot import channel, protocol
from rusd.node.snapshot.channel import SnapshotChannel
from rusd.node.snapshot.limits import SnapshotLimits, SnapshotRateLimiter
from rusd.node.snapshot.protocol import SnapshotFrame, encode_frame_header
from rusd.node.snapshot.staging import UNCONFIRMED_FILE, StagedSnapshot, StagingDir
from rusd.pb.rpc_pb2 import NOSPACE, AlarmRequest
from rusd.raft.history import EPOCH_ID_BYTES, Epoch
from rusd.raft.message import Entry, Snapshot
from rusd.runtime import frequent_syscalls, syscalls
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.epochs import epoch_row
from rusd.statemachine.feature_level import feature_level_row
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import Membership
from rusd.storage.datadir import current_database
from rusd.storage.engine import Engine, open_state_table
from rusd.storage.wal import Wal
from tests.support.crash_injection import run_until_crash
from tests.support.files import copy_consistently
from tests.support.gc_cycles import find_cyclic_garbage
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until
from tests.support.limits import SMALL_WAL
from tests.support.mvcc.release import release_backend
from tests.support.node.snapshot.transferring import (
    RECEIVER,
    SENDER,
    SnapshotPeer,
    snapshot_pair,
    snapshot_peer,
)


async def transfer_snapshot(sender: SnapshotPeer, receiver: SnapshotPeer) -> StagedSnapshot:
    """Sends a snapshot, and returns it as staged at the receiver."""
    sender.sender.send(sender.message())
    assert await sender.wait_for_report()
    message, staged = receiver.arrived.pop()
    assert message.snapshot == staged.snapshot
    return staged


async def install_snapshot(sender: SnapshotPeer, receiver: SnapshotPeer) -> None:
    staged = await transfer_snapshot(sender, receiver)
    staged.install(receiver.wal)
    staged.swap()


async def test_retry_does_not_resend_complete_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "CHUNK_BYTES", 1 << 14)
    receivers: list[SnapshotPeer] = []
    written: list[tuple[int, int]] = []
    write = StagingDir.write
    cut = False

    def recorded(staging: StagingDir, number: int, offset: int, data: memoryview) -> None:
        nonlocal cut
        if len(written) == 12 and not cut:
            connection = receivers[0].connections[-1].get_extra_info("socket")
            cut = True
            with socket.socket(fileno=os.dup(connection.fileno())) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
        written.append((number, offset))
        write(staging, number, offset, data)

    async with snapshot_pair(tmp_path) as (sender, receiver):
        receivers.append(receiver)
        for part in range(6):
            sender.fill(30, first=30 * part)
            sender.engine.flush()
        monkeypatch.setattr(StagingDir, "write", recorded)
        staged = await transfer_snapshot(sender, receiver)
        assert cut
        assert len(receiver.connections) == 2
        once = {number for number, offset in written if written.count((number, offset)) == 1}
        resent = {number for number, offset in written if written.count((number, offset)) > 1}
        assert once - resent, "files"
        assert len(resent) <= 2, "only the files in flight are resent"
        staged.install(receiver.wal)
        staged.swap()
        assert receiver.content() == sender.content()


async def test_kept_files_are_verified_against_sender_checksums(tmp_path: Path) -> None:
    """Files from another sender may have the same names and sizes."""
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        staging = StagingDir(receiver.directory, 3)
        receiver.receiver._staging = staging
        content = sender.sender._create_checkpoint()
        staging.begin(content.files)
        for number, file in enumerate(content.files):
            staging.write(number, 0, memoryview(os.urandom(file.size)))
        await install_snapshot(sender, receiver)
        assert receiver.content() == sender.content()
        shutil.rmtree(content.path)


@pytest.mark.medium
@pytest.mark.parametrize(
    "kind", [SnapshotFrame.OFFER, SnapshotFrame.PIECE, SnapshotFrame.CHECKSUMS]
)
async def test_bit_flip_in_transit_fails_transfer(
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

    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        sender.sender.limits = sender.sender.limits._replace(max_attempts=1)
        monkeypatch.setattr(channel, "encode_frame_header", flipping)
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        assert flips == 1
        assert not receiver.arrived
        await install_snapshot(sender, receiver)
        assert receiver.content() == sender.content()


async def test_snapshot_with_wrong_index_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(10)
        checkpoint = sender.sender._create_checkpoint

        def lying() -> Any:
            content = checkpoint()
            snapshot = replace(content.snapshot, index=content.snapshot.index + 1)
            return content._replace(snapshot=snapshot)

        monkeypatch.setattr(sender.sender, "_create_checkpoint", lying)
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        assert not receiver.arrived
        await until(lambda: receiver.directory_names() == {"keyspace"}, "nothing of it is left")


async def test_snapshot_of_an_unsupported_feature_level_is_rejected(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.applier.keyspace.set_state_row(*feature_level_row(MAX_FEATURE_LEVEL + 1))
        sender.fill(1)
        corruptions: list[None] = []
        sender.sender.on_corrupt.append(lambda: corruptions.append(None))
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        assert (receiver.arrived, corruptions) == ([], [])
        await until(lambda: receiver.directory_names() == {"keyspace"}, "nothing of it is left")


@pytest.mark.parametrize("is_member", [True, False])
async def test_receiver_keeps_statistics_only_for_members(tmp_path: Path, is_member: bool) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        if not is_member:
            del receiver.applier.membership.members[SENDER]
        await transfer_snapshot(sender, receiver)
        transfers = receiver.receiver.transfers
        await until(lambda: not any(each.in_flight for each in transfers.values()), "it has ended")
        assert list(transfers) == ([SENDER] if is_member else [])


async def test_failed_transfer_leaves_no_files(tmp_path: Path) -> None:
    """It leaves no reference cycles either, because the garbage collector rarely runs."""
    async with snapshot_pair(tmp_path) as (sender, receiver):
        for rejecting in (None, receiver.receiver, sender.sender):
            port = receiver.port
            receiver.port = receiver.port if rejecting else 1
            if rejecting is not None:
                rejecting.is_wanted = lambda _: False
            with find_cyclic_garbage() as found:
                sender.sender.send(sender.message())
                assert not await sender.wait_for_report()
                await asyncio.sleep(0)
            assert found == {}
            receiver.port = port
            for each in (sender, receiver):
                await until(
                    lambda each=each: each.directory_names() == {"keyspace"}, "no files are left"
                )
        assert len(receiver.connections) == 1, (
            "the sender does not connect for an unneeded snapshot"
        )


async def test_snapshot_is_rejected_without_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(10)
        disk = SimpleNamespace(f_bavail=64, f_bfree=64, f_blocks=1000, f_frsize=1 << 20)
        monkeypatch.setattr(os, "statvfs", lambda _: disk)
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        monkeypatch.undo()
        await install_snapshot(sender, receiver)


async def test_repeated_snapshot_failures_are_summarized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Logger(outputs=[str(tmp_path / "log")])
    async with snapshot_pair(tmp_path, log=log) as (sender, _):
        sender.fill(10)
        disk = SimpleNamespace(f_bavail=64, f_bfree=64, f_blocks=1000, f_frsize=1 << 20)
        monkeypatch.setattr(os, "statvfs", lambda _: disk)
        for _attempt in range(20):
            sender.sender.send(sender.message())
            assert not await sender.wait_for_report()
    log.close()
    lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    for message in ("failed to send a snapshot", "failed to receive a snapshot"):
        errors = [line["error"] for line in lines if line["msg"] == message]
        assert 1 <= len(errors) <= 6
        assert "not enough disk space" in errors[0]
    assert 1 <= sum(line["msg"] == "sending a snapshot" for line in lines) <= 6


async def test_transfer_to_silent_receiver_times_out(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.sender.limits = sender.sender.limits._replace(stall_timeout_s=0.1, max_attempts=2)

        given_up = asyncio.Event()

        async def silent(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await given_up.wait()
            writer.close()

        server = await asyncio.start_server(silent, "127.0.0.1", 0)
        receiver.port = server.sockets[0].getsockname()[1]
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        given_up.set()
        server.close()
        await server.wait_closed()


async def test_newer_transfer_preempts_older_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The earlier connection may be hanging without either side having noticed."""
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        send = SnapshotChannel.send
        hanging = threading.Event()
        over = threading.Event()

        def hang(channel: SnapshotChannel, kind: int, *parts: bytes | memoryview) -> None:
            if kind == SnapshotFrame.PIECE and not hanging.is_set():
                hanging.set()
                over.wait(WAIT_TIMEOUT_S)
            send(channel, kind, *parts)

        monkeypatch.setattr(SnapshotChannel, "send", hang)
        sender.sender.send(sender.message(term=3))
        await until(hanging.is_set, "the connection")
        async with snapshot_peer(tmp_path / "other", SENDER, receiver) as other:
            other.fill(20)
            other.sender.send(other.message(term=2))
            assert not await other.wait_for_report(), "a leader of an earlier term is rejected"
            other.sender.send(other.message(term=4))
            assert await other.wait_for_report()
            assert len(receiver.arrived) == 1
            receiver.arrived.pop()[1].discard()
        receiver.receiver.is_wanted = lambda _: False  # the other one tries again
        over.set()
        assert not await sender.wait_for_report()


async def test_checkpoint_in_middle_of_entry_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(5)
        whole = sender.applied_index
        applier = sender.applier
        applier.set_partial_progress(whole + 1, 2)
        applier.keyspace.write()
        checkpoint = Engine.checkpoint
        made = 0

        def and_on(engine: Engine, path: Path) -> None:
            nonlocal made
            checkpoint(engine, path)
            made += 1
            if made == 2:
                applier.finish_entry(1, whole + 1)

        monkeypatch.setattr(Engine, "checkpoint", and_on)
        staged = await transfer_snapshot(sender, receiver)
        assert made == 3
        assert staged.snapshot.index == whole + 1
        staged.discard()
        await until(lambda: sender.directory_names() == {"keyspace"}, "no checkpoint is left")


def test_rate_limiter_throttles_while_member_is_busy() -> None:
    now = 0.0
    served = 0
    limiter = SnapshotRateLimiter(
        SnapshotLimits(
            bytes_per_s=1 << 30, busy_bytes_per_s=400_000, busy_threshold_requests_per_s=500
        ),
        lambda: served,
        lambda: now,
    )

    def took(size: int) -> float:
        nonlocal now
        start = now
        for _ in range(size // 8000):
            now += limiter.delay_after(8000)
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


RecoveredContent = tuple[dict[bytes, bytes | None], int, int, int]
"""A member's keys and values, its applied index, and the first and last index of its WAL."""


def recover_content(directory: Path) -> RecoveredContent:
    """Recovers a member from `directory`, and returns its state."""
    engine = Engine(directory)
    wal = Wal(directory / "wal", limits=SMALL_WAL)
    log = Logger(outputs=())
    applier, persisted = recover(engine, wal, Lessor(lambda: 0.0), None, log)
    keyspace = applier.keyspace
    content = {key: keyspace.get(key) for key in keyspace.live_keys(b"", None)}
    found = content, keyspace.consistent_index.log_index, wal.first_index, wal.last_index
    assert persisted.snapshot.index == keyspace.consistent_index.log_index
    assert all(entry.index > persisted.snapshot.index for entry in persisted.entries)
    wal.close()
    engine.close()
    release_backend(keyspace)
    vars(engine).clear()
    return found


@pytest.mark.parametrize("behind", [True, False])
@pytest.mark.medium
@pytest.mark.interpreted
async def test_snapshot_install_is_atomic_across_crashes(tmp_path: Path, behind: bool) -> None:
    """This holds even if the replaced log extends beyond the snapshot's index."""
    steps = [
        (syscalls, "sync"),
        (frequent_syscalls, "sync_data"),
        (os, "pwrite"),
        (os, "ftruncate"),
        (syscalls, "allocate"),
        (Path, "open"),
        (Path, "rename"),
        (Path, "unlink"),
    ]

    async def received() -> tuple[Snapshot, str, RecoveredContent, RecoveredContent]:
        """A receiver's directory with a snapshot that has arrived, and its content before and after
        the installation.
        """
        async with snapshot_pair(tmp_path) as (sender, receiver):
            sender.fill(8)
            await install_snapshot(sender, receiver)
            await until(lambda: len(receiver.directory_names()) == 2, "the old keyspace is deleted")
            receiver.engine.flush()
            # Give it unapplied entries from an earlier leader.
            since = receiver.applied_index + 1
            more = 2 if behind else 9
            receiver.wal.append([Entry(1, since + number, b"") for number in range(more)])
            before = (receiver.content(), since - 1, since, since + more - 1)
            sender.term = 2
            sender.fill(4, first=8)
            staged = await transfer_snapshot(sender, receiver)
            copy_consistently(receiver.directory, tmp_path / "base")
            index = staged.snapshot.index
            after = (sender.content(), index, index + 1, index)
            staged.discard()
            return staged.snapshot, staged._directory.name, before, after

    snapshot, name, before, after = await received()
    outcomes: list[bool] = []
    finished_ = False
    while not finished_:
        crash = shutil.copytree(tmp_path / "base", tmp_path / "crash")
        wal = Wal(crash / "wal", limits=SMALL_WAL)
        install = StagedSnapshot(snapshot, crash / name, lambda: None, lambda: None).install
        finished_ = not run_until_crash(partial(install, wal), len(outcomes), steps)
        found = recover_content(crash)
        outcomes.append(found == after)
        assert found in (before, after)
        shutil.rmtree(crash)
    assert outcomes == sorted(outcomes), "once new, always new"
    assert outcomes.count(False) > 3
    assert outcomes.count(True) > 5, "the pointer is not the last step"


async def test_snapshot_replaces_active_alarms(tmp_path: Path) -> None:
    """Alarms from before the snapshot no longer reject requests."""
    async with snapshot_pair(tmp_path) as (sender, receiver):
        raised = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=SENDER, alarm=NOSPACE)
        receiver.apply((RequestKind.ALARM, raised.SerializeToString()))
        handler = receiver.applier.handlers[RequestKind.PUT]
        sender.fill(3)
        await install_snapshot(sender, receiver)
        assert receiver.applier.handlers[RequestKind.PUT] is not handler
        receiver.fill(1, first=3)
        assert len(receiver.applier.keyspace.state) == 4


async def test_snapshot_install_keeps_remaining_time_of_known_lease(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.grant(7, 100)
        await install_snapshot(sender, receiver)
        lessor = receiver.applier.lessor
        lessor.restart_all_ttls(50)
        receiver.clock.now += 20
        sender.grant(8, 10)
        await install_snapshot(sender, receiver)
        assert [lessor.seconds_left(lessor.get(lease)) for lease in (7, 8)] == [130, 10]
        await until(lambda: len(receiver.directory_names()) == 2, "the old keyspaces are deleted")


async def test_discarded_snapshot_leaves_no_files(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        sender.fill(50)
        (await transfer_snapshot(sender, receiver)).discard()
        await until(lambda: receiver.directory_names() == {"keyspace"}, "its files are deleted")
        assert receiver.applied_index == 0


async def test_received_database_becomes_the_receivers_own(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        epoch = Epoch(1, b"e" * EPOCH_ID_BYTES)
        keyspace = sender.applier.keyspace
        keyspace.set_state_row(*epoch_row(epoch))
        keyspace.set_state_row(DURABLE_LOG_POSITION_ROW, bytes(16))
        sender.fill(3)
        receiver.fill(1)
        previous_revisions: list[int] = []
        receiver.receiver.on_swap.append(previous_revisions.append)
        sender.sender.send(sender.message())
        assert await sender.wait_for_report()
        message, staged = receiver.arrived.pop()
        assert (message.epoch, staged.snapshot.epochs) == (epoch.id, (epoch,))
        assert (tmp_path / "member/FORMAT").exists()
        (name,) = receiver.directory_names() - {"keyspace"}
        assert (receiver.directory / name / UNCONFIRMED_FILE).exists()
        with open_state_table(receiver.directory / name) as state:  # what a crash would leave
            membership = Membership.load(state)
            assert get(state, DURABLE_LOG_POSITION_ROW) is None
        assert membership is not None
        assert membership.local_id == RECEIVER
        staged.install(receiver.wal)
        assert (current_database(receiver.directory).name, receiver.wal.first_index) == (
            name,
            sender.applied_index + 1,
        )
        staged.swap()
        assert (previous_revisions, receiver.engine.path.name) == ([2], name)


async def test_snapshot_whose_totals_do_not_match_is_rejected_as_corrupt(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (sender, receiver):
        reports: list[None] = []
        sender.sender.on_corrupt.append(lambda: reports.append(None))
        sender.fill(1)
        sender.engine.tables.state[TOTALS_ROW] = bytes(24)
        sender.sender.send(sender.message())
        assert not await sender.wait_for_report()
        assert len(reports) == 1
        await until(lambda: receiver.directory_names() == {"keyspace"}, "nothing of it is left")

"""Tests of a running member's backups: they are complete, limited in number, and cleaned up."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from rusd.backup import producer
from rusd.backup.producer import BackupError, BackupProducer
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until
from tests.support.node.snapshot.transferring import SENDER, SnapshotPeer, snapshot_peer


@asynccontextmanager
async def member_with_producer(
    directory: Path,
) -> AsyncIterator[tuple[SnapshotPeer, BackupProducer]]:
    """Yields a member with data and its backup producer. Checks that no checkpoint is left."""
    async with snapshot_peer(directory / "member", SENDER) as member:
        member.fill(100)
        backups = BackupProducer(member.engine)
        kept = member.directory_names()
        try:
            yield member, backups
        finally:
            backups.stop()
        assert member.directory_names() == kept


@pytest.mark.medium
async def test_only_large_backup_starts_worker_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting a process costs 0.2 s of CPU time. Both ways produce the same snapshot."""
    async with member_with_producer(tmp_path) as (_, backups):

        async def content() -> bytes:
            async with backups.open() as backup:
                return backup.read(backup.size)

        made_elsewhere = await content()
        monkeypatch.setattr(sys, "executable", "/bin/false")
        monkeypatch.setattr(producer, "_MAX_IN_PROCESS_BYTES", 1 << 20)
        assert await content() == made_elsewhere


@pytest.mark.medium
async def test_cancelled_backup_kills_worker_and_cleans_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker is killed, its checkpoint is deleted, and the next backup can start."""
    endless = tmp_path / "endless"
    started = tmp_path / "started"
    endless.write_text(f"#!/bin/sh\n: >{started}\nexec sleep 1000\n")
    endless.chmod(0o700)

    async with member_with_producer(tmp_path) as (member, backups):

        async def wait() -> None:
            async with backups.open():
                raise AssertionError("it was to be cancelled")

        def has_begun() -> bool:
            return any(name.startswith("checkpoint") for name in member.directory_names())

        with monkeypatch.context() as patch:
            patch.setattr(sys, "executable", str(endless))
            for begun, what in ((has_begun, "a checkpoint"), (started.exists, "the process")):
                started.unlink(missing_ok=True)
                task = asyncio.create_task(wait())
                await until(begun, what)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await asyncio.wait_for(task, WAIT_TIMEOUT_S)
                assert not has_begun()
        async with backups.open() as backup:
            assert backup.size


async def test_backup_error_includes_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers a failure of the worker process and a failure of the checkpoint."""
    async with member_with_producer(tmp_path) as (member, backups):

        async def expect(reason: str) -> None:
            with pytest.raises(BackupError, match=reason):
                async with backups.open():
                    pass

        def refuse(_: Path) -> None:
            raise OSError("no space")

        with monkeypatch.context() as patch:
            patch.setattr(sys, "executable", "/bin/false")
            await expect("could not be converted: exit status 1")
        with monkeypatch.context() as patch:
            patch.setattr(member.engine, "checkpoint", refuse)
            await expect("no space")


async def test_backup_fails_if_worker_exits_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker has announced the size, so a shorter output must not pass as a backup."""
    program = tmp_path / "program"
    program.write_text(
        "#!/bin/sh\nprintf '\\0\\0\\0\\0\\0\\0\\0\\011half'\necho it is corrupt >&2\nexit 1\n"
    )
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))

    async with member_with_producer(tmp_path) as (_, backups), backups.open() as backup:
        assert backup.size == 9
        assert backup.read(2) == b"ha"
        with pytest.raises(BackupError, match="it is corrupt"):
            backup.read(7)


@pytest.mark.medium
async def test_producer_limits_open_and_waiting_backups(tmp_path: Path) -> None:
    """A request is rejected when the queue is full. Closing a backup admits the next request."""
    async with member_with_producer(tmp_path) as (_, backups):
        count = 0

        async def hold(until_: asyncio.Event) -> None:
            nonlocal count
            async with backups.open():
                count += 1
                await until_.wait()

        done = asyncio.Event()
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(backups.open())
            tasks = [asyncio.create_task(hold(done)) for _ in range(3 + 1000)]
            await until(lambda: count == 3, "three more")
            assert (count, backups.waiting_requests) == (3, 1000)
        await until(lambda: count == 4, "the next in line")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

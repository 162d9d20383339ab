"""Tests of the WAL writer: group commit, failures and a full disk."""

import asyncio
import errno
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any, cast
from unittest.mock import Mock

import pytest

from rusd.node import wal_writer
from rusd.node.wal_writer import WalWriter
from rusd.raft.message import Entry
from rusd.storage.errors import WalDiskFullError
from rusd.storage.wal import Wal
from tests.support.inprocess_cluster import BlockableDisk
from tests.support.inprocess_member import until
from tests.support.limits import SMALL_WAL
from tests.support.node.scripted_member import NonblockingQueue, ThreadlessEnvironment, settle


class GatedWal:
    """A WAL with a writer, on a disk that the test controls."""

    def __init__(self, directory: Path) -> None:
        self.wal = Wal(directory, limits=SMALL_WAL)
        self.disk = BlockableDisk(self.wal)
        self.failures: list[Exception] = []
        self.done: list[int] = []
        self.writer = WalWriter(self.wal, asyncio.get_running_loop(), self.failures.append)
        self._last = 0

    def append(self, count: int = 1) -> None:
        """Submits `count` appends of one entry each. `done` records their indexes on completion."""
        for _ in range(count):
            self._last += 1
            self.submit(self._write(self._last), self._last)

    def submit(self, job: Callable[[Wal], None], number: int) -> None:
        self.writer.submit(job, lambda: self.done.append(number))

    @staticmethod
    def _write(index: int) -> Callable[[Wal], None]:
        return lambda wal: wal.write((Entry(1, index, b"data"),))


@asynccontextmanager
async def opened(directory: Path) -> AsyncIterator[GatedWal]:
    log = GatedWal(directory)
    log.append()
    await until(lambda: log.done == [1], "the first entry")
    yield log
    log.disk.unblock()
    await asyncio.get_running_loop().run_in_executor(None, log.writer.close)
    log.wal.close()


async def test_queued_appends_share_fsync_and_complete_in_order(tmp_path: Path) -> None:
    async with opened(tmp_path) as log:
        log.disk.block()
        log.append(21)
        await asyncio.sleep(0.05)
        assert log.done == [1]
        log.disk.unblock()
        await until(lambda: len(log.done) == 22, "all are done")
        assert log.done == list(range(1, 23))
        assert log.disk.write_count <= 3
        assert [entry.index for entry in log.wal.entries(0)] == log.done


@pytest.mark.parametrize("fails", ["sync", "job"])
async def test_no_job_runs_or_completes_after_failure(tmp_path: Path, fails: str) -> None:
    error = OSError(5, "Input/output error")

    def fail(_: Wal) -> None:
        raise error

    async with opened(tmp_path) as log:
        if fails == "job":
            log.submit(fail, 100)
        else:
            log.disk.failure = error
        log.append(3)
        await until(lambda: log.failures, "the failure is reported")
        log.disk.failure = None
        log.append()
        await asyncio.sleep(0.05)
        assert (log.failures, log.done, log.wal.last_index) == ([error], [1], 1)


async def test_close_waits_for_submitted_jobs(tmp_path: Path) -> None:
    async with opened(tmp_path) as log:
        log.append(100)
        log.writer.close()
        assert log.wal.last_index == 101
        await until(lambda: len(log.done) == 101, "all callbacks have run")


@pytest.mark.interpreted
async def test_jobs_wait_for_disk_space_and_complete_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other jobs still run, because they may free space."""
    monkeypatch.setattr(wal_writer, "_DISK_FULL_RETRY_S", 0.02)

    async with opened(tmp_path) as log:
        notifications: list[WalDiskFullError | None] = []
        log.writer._on_disk_full = notifications.append
        sync = log.wal.sync
        log.wal.sync = cast(Any, sync_on_full_disk)
        log.append()
        log.append()
        ran = threading.Event()
        log.submit(lambda _: ran.set(), 4)
        await until(ran.is_set, "a job that needs no room")
        await until(lambda: len(notifications) == 1, "why it waits")
        assert isinstance(notifications[0], WalDiskFullError)
        assert log.done == [1]
        log.wal.sync = sync
        await until(lambda: log.done == [1, 2, 3, 4], "all of it")
        assert notifications[1:] == [None]
        assert log.failures == []
    wal = Wal(tmp_path, limits=SMALL_WAL)
    assert [entry.index for entry in wal.entries(0)] == [1, 2, 3]
    wal.close()


@pytest.mark.interpreted
async def test_close_on_full_disk_reports_failure(tmp_path: Path) -> None:
    async with opened(tmp_path) as log:
        log.wal.sync = cast(Any, sync_on_full_disk)
        log.append()
    await until(lambda: len(log.failures) == 1, "the failure")
    assert isinstance(log.failures[0], WalDiskFullError)
    assert log.done == [1]


def sync_on_full_disk() -> None:
    """Replaces `Wal.sync` to simulate a full disk."""
    raise WalDiskFullError(errno.ENOSPC, "No space left on device")


async def test_only_an_urgent_job_for_an_idle_writer_waits_for_the_thread(tmp_path: Path) -> None:
    """A busy thread would not take the job, and the event loop would wait in vain."""
    put_and_yield = Mock(side_effect=SimpleQueue.put)
    environment = ThreadlessEnvironment(create_queue=NonblockingQueue, put_and_yield=put_and_yield)
    done = Mock()
    waits = []
    with closing(Wal(tmp_path, limits=SMALL_WAL)) as wal:
        writer = WalWriter(wal, asyncio.get_running_loop(), Mock(), environment=environment)
        for urgencies in ([True, True], [False, True], [True]):
            for is_urgent in urgencies:
                writer.submit(lambda _: None, done, is_urgent=is_urgent)
                waits.append(put_and_yield.call_count)
            environment.threads[0]()
            await settle()
    assert (waits, done.call_count) == ([1, 1, 1, 1, 2], 5)


async def test_failed_check_on_the_thread_keeps_a_write_from_completing(tmp_path: Path) -> None:
    error = OSError("the directory is gone")
    threads = []

    def check() -> None:
        threads.append(threading.current_thread())
        if len(threads) > 1:
            raise error

    async with opened(tmp_path) as log:
        log.writer.checks.append(check)
        log.append()
        await until(lambda: log.done == [1, 2], "the write that passes the check")
        log.append()
        await until(lambda: log.failures == [error], "the failure")
        assert log.done == [1, 2]
        assert threading.current_thread() not in threads

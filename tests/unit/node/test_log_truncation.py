"""Tests that log truncation bounds the log, and keeps the entries that followers may need."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from unittest.mock import patch

import pytest

from rusd.node import log_truncation as truncation
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.log_truncation import LogTruncator
from rusd.node.recovery import BOOTSTRAP_SNAPSHOT
from rusd.raft.message import MessageKind
from rusd.storage.wal import Wal
from tests.unit.running import SECONDS, Recorder, Running, running, until
from tests.unit.trio import revision, three

MARK, KEPT, KEPT_AT_MOST = 5, 4, 20


@pytest.fixture(autouse=True)
def short(monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses small WAL segments and a mark every 5 entries. 4 marks are kept, or 20 during a
    snapshot.
    """
    monkeypatch.setattr("rusd.storage.wal.SEGMENT_BYTES", 4096)
    monkeypatch.setattr(truncation, "_MARK_INTERVAL_ENTRIES", MARK)
    monkeypatch.setattr(truncation, "_RETAINED_MARKS", KEPT)
    monkeypatch.setattr(truncation, "_RETAINED_MARKS_DURING_SNAPSHOT", KEPT_AT_MOST)


class Truncated:
    """A member with a `LogTruncator` that the test configures."""

    def __init__(
        self,
        member: Running,
        entries: int = 10**9,
        size: int = 1 << 40,
        needed: Callable[[], int | None] = lambda: None,
    ) -> None:
        self.member, self.raw = member, member.replica.raw
        self.flush_error: Exception | None = None
        self.executor = ThreadPoolExecutor(1)
        truncation = LogTruncator(
            member.replica,
            member.keyspace,
            member.membership,
            self._flush,
            self.executor,
            member.log,
            entries,
            needed,
            size,
        )
        member.entry_applier.after_entry.unsubscribe(member.log_truncator.check)
        member.entry_applier.after_entry.subscribe(AfterEntryPhase.MAINTAIN, truncation.check)

    def _flush(self) -> None:
        if self.flush_error is not None:
            raise self.flush_error
        self.member.engine.flush()

    @property
    def length(self) -> int:
        """The number of entries in the in-memory log."""
        return self.raw.last_index - self.raw.first_index + 1

    async def put(self, count: int, size: int = 1) -> None:
        """Writes `count` values of `size` bytes, each in its own entry."""
        caller = Recorder()
        for tag in range(count):
            self.member.put(caller, tag, value=b"v" * size)
            revision(await caller.answer(tag))


async def test_the_log_in_memory_is_bounded_by_entries_and_by_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(truncation, "_MARK_INTERVAL_BYTES", 1000)
    monkeypatch.setattr(truncation, "CATCH_UP_ENTRY_BYTES", 20_000)

    async with three(tmp_path) as trio:
        log = Truncated(trio[1])
        await log.put(100)
        assert KEPT * MARK <= log.length <= (KEPT + 2) * MARK
        monkeypatch.setattr(truncation, "_RETAINED_MARKS", 10**6)
        await log.put(60, 1000)
        assert 20 <= log.length <= 24


async def test_more_is_kept_for_who_is_being_sent_a_snapshot_but_not_all(tmp_path: Path) -> None:
    async with three(tmp_path) as trio:
        needed: list[int] = []
        log = Truncated(trio[1], needed=lambda: min(needed, default=None))
        await log.put(50)
        needed.append(log.raw.applied)
        await log.put(KEPT_AT_MOST * MARK - 2 * MARK)
        assert log.raw.first_index <= needed[0] + 1
        await log.put(100)
        assert log.length <= (KEPT_AT_MOST + 2) * MARK
        needed.clear()
        await log.put(2 * MARK)
        assert log.length <= (KEPT + 2) * MARK


async def segments_go(log: Truncated, wal: Wal) -> None:
    """Writes until a WAL segment has been deleted."""
    before = wal.first_index
    async with asyncio.timeout(SECONDS):
        while wal.first_index == before:
            await log.put(10, 300)


async def test_a_member_alone_keeps_next_to_nothing_but_all_that_is_not_flushed(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        log, wal = Truncated(member, entries=20), member.wal
        log.flush_error = OSError(28, "No space left on device")
        await log.put(60, 500)
        assert log.length <= 2 * MARK
        assert (wal.first_index, member.failures) == (BOOTSTRAP_SNAPSHOT.index + 1, [])
        log.flush_error = None
        await segments_go(log, wal)


async def test_truncation_keeps_the_entries_applied_during_a_flush(tmp_path: Path) -> None:
    async with running(tmp_path / "data") as member:
        log, wal = Truncated(member, entries=20), member.wal
        flush, flushed, may_return = member.engine.flush, Event(), Event()

        def slow_flush() -> None:
            flush()
            flushed.set()
            may_return.wait(SECONDS)

        with patch.object(member.engine, "flush", slow_flush):
            await log.put(20, 500)
            await until(flushed.is_set, "the keyspace is flushed")
            await log.put(40, 500)
            before = wal.first_index
            may_return.set()
            await until(lambda: wal.first_index > before, "the log is truncated")
        crashed = member.crash_copy(tmp_path / "crashed")
    async with running(crashed) as member:
        assert member.keyspace.revision == 61


async def test_what_is_in_memory_for_followers_stays_on_disk_too(tmp_path: Path) -> None:
    async with three(tmp_path) as trio:
        log = Truncated(trio[1], entries=20)
        for _ in range(3):
            await segments_go(log, trio[1].wal)
            assert trio[1].wal.first_index <= log.raw.first_index


async def test_slightly_lagging_follower_catches_up_without_snapshot(tmp_path: Path) -> None:
    async with three(tmp_path) as trio:
        log = Truncated(trio[1])
        await log.put(50)
        await trio.level()
        trio.lose(MessageKind.APPEND, 3)
        await log.put((KEPT - 1) * MARK)
        assert 2 < log.raw.first_index <= trio[3].raw_node.last_index + 1

"""Tests of the exact points at which the log is truncated, and a lagging follower is given up."""

import asyncio
import sys
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock

import pytest

from rusd.mvcc.store.metadata import ConsistentIndex
from rusd.node.limits import ReplicationLimits
from rusd.node.log_truncation import LogTruncator
from rusd.raft.progress import Inflights, Progress, ProgressState
from tests.support.node.scripted_member import settle

FOLLOWER = 2


@dataclass
class LogIndexes:
    """The part of a `RawNode` that truncation uses."""

    applied: int = 10
    first_index: int = 11
    first_retained_index: int = 11
    followers: dict[int, Progress] = field(default_factory=dict)
    divergences_by_member: set[int] = field(default_factory=set)

    def compact(self, index: int) -> None:
        assert index <= self.applied
        self.first_index = max(self.first_index, index + 1)

    def release(self, index: int) -> None:
        self.first_retained_index = max(self.first_retained_index, min(index + 1, self.first_index))

    def progress(self) -> dict[int, Progress]:
        return self.followers


class TruncatedLog:
    """A leader's log that starts after index 10. By default it can be truncated at every second
    entry, and the last four to six entries stay in memory.
    """

    def __init__(
        self, *, is_single: bool = False, flush_entries: int = 1000, **limits: Any
    ) -> None:
        self.raw = LogIndexes()
        self.wal_starts: list[int] = []
        """The first index to keep, for each truncation of the WAL."""
        self.flushes: list[Future[None]] = []
        self.reachable = {FOLLOWER}
        self.spare_disk_bytes = 1 << 40
        self.database_bytes = 1 << 40
        self.log = Mock()
        wal = Mock(drop_before=self.wal_starts.append)
        wal.disk_space = lambda: (5000 + self.spare_disk_bytes, 5000)
        self.replica = Mock(raw=self.raw, applied_bytes=0, loop=asyncio.get_running_loop())
        self.replica.configure_mock(disk_full_error=None, on_disk_full_change=[])
        self.replica.submit_wal_job = lambda job, _: job(wal)
        self._keyspace = Mock(consistent_index=ConsistentIndex(1, 10))
        defaults: dict[str, Any] = {"truncation_step_entries": 2, "points_in_memory": 2}
        self._truncator = LogTruncator(
            replica=self.replica,
            keyspace=self._keyspace,
            membership=Mock(is_single_member=is_single),
            engine=Mock(size=lambda: self.database_bytes),
            wal=wal,
            is_reachable=self.reachable.__contains__,
            executor=Mock(submit=self._start_flush),
            log=self.log,
            flush_interval_entries=flush_entries,
            limits=ReplicationLimits(**defaults | limits),
        )

    def _start_flush(self, _flush: object) -> Future[None]:
        self.flushes.append(Future())
        return self.flushes[-1]

    def apply_to(self, last: int, entry_bytes: int = 100) -> None:
        """Applies entries. As in `Replica`, the core learns of them only afterwards."""
        for index in range(self.raw.applied + 1, last + 1):
            self._keyspace.consistent_index = ConsistentIndex(1, index)
            self.replica.applied_bytes += entry_bytes
            self._truncator.truncate_if_due()
        self.raw.applied = last

    def set_follower(self, match: int, next_index: int, state: str = "REPLICATE") -> None:
        progress = Progress(Inflights(1, 1), next_index, match, state=ProgressState[state])
        self.raw.followers[FOLLOWER] = progress

    def apply_until_released(self, index: int) -> int | None:
        """Returns the applied index at which the entry `index` is given up, if that is soon."""
        while self.raw.first_retained_index <= index and self.raw.applied < 50:
            self.apply_to(self.raw.applied + 1)
        return self.raw.applied if self.raw.applied < 50 else None


@pytest.mark.parametrize(
    ("settings", "entry_bytes", "first_indexes"),
    [
        ({}, 100, [11, 11, 11, 13, 13, 15]),
        ({"is_single": True}, 100, [11, 13, 13, 15, 15, 17]),
        ({"points_in_memory": 9, "catch_up_entry_bytes": 200}, 100, [11, 11, 11, 13, 13, 15]),
        ({"points_in_memory": 9, "catch_up_entry_bytes": 201}, 100, [11, 11, 11, 11, 11, 13]),
        ({"points_in_memory": 9, "catch_up_entry_bytes": 0}, 100, [11, 13, 13, 15, 15, 17]),
        ({"truncation_step_entries": 9}, 1 << 19, [11, 11, 11, 13, 13, 15]),
    ],
)
@pytest.mark.interpreted
async def test_memory_keeps_the_latest_entries_within_its_limits(
    settings: dict[str, Any], entry_bytes: int, first_indexes: list[int]
) -> None:
    log = TruncatedLog(**settings)
    log.apply_to(12, entry_bytes)
    for index, first in enumerate(first_indexes, 13):
        log.apply_to(index, entry_bytes)
        assert (log.raw.first_index, log.raw.first_retained_index) == (first, first)
    assert (log.flushes, log.wal_starts) == ([], [])


@pytest.mark.interpreted
async def test_memory_keeps_entries_that_the_core_does_not_know_as_applied() -> None:
    log = TruncatedLog()
    log.apply_to(11)
    log.apply_to(20)
    assert log.raw.first_index == 12


@pytest.mark.parametrize(("entries", "entry_bytes"), [(4, 100), (1000, 16 << 20)])
@pytest.mark.interpreted
async def test_wal_is_truncated_up_to_each_successful_flush(entries: int, entry_bytes: int) -> None:
    log = TruncatedLog(flush_entries=entries)
    counts = []
    for index, outcome in ((13, ""), (14, ""), (22, "ok"), (23, "error"), (26, ""), (27, "ok")):
        while log.raw.applied < index:
            log.apply_to(log.raw.applied + 1, entry_bytes)
        counts.append(len(log.flushes))
        if outcome == "ok":
            log.flushes[-1].set_result(None)
        elif outcome == "error":
            log.flushes[-1].set_exception(OSError())
        await settle()
    assert counts == [0, 1, 1, 2, 2, 3]
    assert log.wal_starts == [15, log.raw.first_retained_index]


@pytest.mark.parametrize(
    ("match", "next_index", "state", "problem", "first_retained"),
    [
        (12, 21, "REPLICATE", "", 13),
        (15, 21, "REPLICATE", "", 16),
        (20, 21, "REPLICATE", "", 17),
        (0, 13, "PROBE", "", 13),
        (0, 11, "PROBE", "", 11),
        (0, 10, "PROBE", "", 17),
        (12, 21, "REPLICATE", "unreachable", 17),
        (12, 21, "REPLICATE", "diverged", 17),
    ],
)
@pytest.mark.interpreted
async def test_entries_are_retained_for_a_follower_that_can_use_them(
    match: int, next_index: int, state: str, problem: str, first_retained: int
) -> None:
    log = TruncatedLog()
    log.set_follower(match, next_index, state)
    if problem == "unreachable":
        log.reachable.clear()
    elif problem == "diverged":
        log.raw.divergences_by_member.add(FOLLOWER)
    for index in range(11, 21):
        log.apply_to(index)
    assert (log.raw.first_index, log.raw.first_retained_index) == (17, first_retained)
    assert not log.log.warn.called


@pytest.mark.parametrize(
    ("match", "spare_bytes", "given_up_at"),
    [(12, 799, 20), (12, 800, 22), (13, 799, 20), (13, 800, 22), (14, 800, 24), (0, 800, 20)],
)
@pytest.mark.interpreted
async def test_follower_is_given_up_when_its_entries_exceed_the_spare_disk_space(
    match: int, spare_bytes: int, given_up_at: int
) -> None:
    log = TruncatedLog()
    log.spare_disk_bytes = spare_bytes
    next_index = max(match, 10) + 1
    log.set_follower(match, next_index)
    assert log.apply_until_released(next_index) == given_up_at
    log.apply_to(30)
    assert ["disk space" in each.kwargs["reason"] for each in log.log.warn.mock_calls] == [True]


@pytest.mark.parametrize(
    ("catch_up_bytes", "database_bytes", "given_up_at"),
    [(399, 0, 22), (400, 0, 24), (200, 399, 22), (200, 400, 24)],
)
@pytest.mark.interpreted
async def test_follower_is_given_up_when_it_loses_more_ground_than_a_snapshot_has(
    catch_up_bytes: int, database_bytes: int, given_up_at: int
) -> None:
    """It first needs the WAL at index 18."""
    log = TruncatedLog(catch_up_entry_bytes=catch_up_bytes)
    log.database_bytes = database_bytes
    log.set_follower(12, 13)
    assert log.apply_until_released(13) == given_up_at


@pytest.mark.parametrize(
    ("event", "index", "given_up_at"),
    [("none", 13, None), ("disconnects", 13, 32), ("accepts", 13, 32), ("gains", 21, 32)],
)
@pytest.mark.interpreted
async def test_follower_loses_no_ground_while_it_installs_a_snapshot(
    event: str, index: int, given_up_at: int | None
) -> None:
    log = TruncatedLog(catch_up_entry_bytes=400)
    log.database_bytes = 0
    log.set_follower(0, 13, "SNAPSHOT")
    for applied in range(11, 27):
        if applied == 25 and event == "gains":
            log.set_follower(20, 21)
        log.apply_to(applied)
    if event == "disconnects":
        log.reachable.clear()
    elif event == "accepts":
        log.set_follower(12, 13)
    assert log.apply_until_released(index) == given_up_at


@pytest.mark.parametrize("event", ["follower catches up", "disk is full"])
@pytest.mark.interpreted
async def test_wal_is_truncated_without_another_flush_once_entries_are_released(event: str) -> None:
    log = TruncatedLog(flush_entries=10)
    if event == "follower catches up":
        log.set_follower(12, 13)
    for index in range(11, 21):
        log.apply_to(index)
    log.flushes[0].set_result(None)
    await settle()
    log.wal_starts.clear()
    if event == "follower catches up":
        log.set_follower(30, 31)
        log.apply_to(24)
        assert log.wal_starts == [19]
    else:
        log.replica.disk_full_error = OSError()
        log.replica.on_disk_full_change[0]()
        assert log.wal_starts == [17]


@pytest.mark.interpreted
async def test_truncation_points_do_not_accumulate() -> None:
    log = TruncatedLog(truncation_step_entries=1, flush_entries=10**6)
    before = sys.getallocatedblocks()
    for index in range(11, 2000):
        log.apply_to(index)
    assert sys.getallocatedblocks() - before < 2000

"""Tests that log truncation bounds the log, and keeps the entries that followers may need."""

import asyncio
from dataclasses import replace
from pathlib import Path
from threading import Event
from unittest.mock import patch

import pytest

from rusd.node import log_truncation as truncation
from rusd.node.environment import Environment
from rusd.node.limits import ReplicationLimits
from rusd.node.recovery import BOOTSTRAP_SNAPSHOT
from rusd.raft.message import MessageKind
from rusd.storage.wal import Wal, WalLimits
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, put_revision
from tests.support.inprocess_member import (
    WAIT_TIMEOUT_S,
    ResponseRecorder,
    RunningMember,
    running,
    until,
)

MARK_ENTRIES = 5
RETAINED_MARKS = 4
_LIMITS = ReplicationLimits(truncation_step_entries=MARK_ENTRIES, points_in_memory=RETAINED_MARKS)
_ENVIRONMENT = Environment(wal_limits=WalLimits(segment_bytes=4096), replication_limits=_LIMITS)


class TruncatedMember:
    """A member with a `LogTruncator` that the test configures."""

    def __init__(self, member: RunningMember, entries: int = 10**9) -> None:
        self.member = member
        self.raw = member.replica.raw
        member.jobs.log_truncator._flush_interval_entries = entries

    def change_limits(self, **limits: int) -> None:
        self.member.jobs.log_truncator._limits = replace(_LIMITS, **limits)

    @property
    def length(self) -> int:
        """The number of entries in the in-memory log."""
        return self.raw.last_index - self.raw.first_index + 1

    async def put(self, count: int, size: int = 1) -> None:
        """Writes `count` values of `size` bytes, each in its own entry."""
        caller = ResponseRecorder()
        for tag in range(count):
            self.member.put(caller, tag, value=b"v" * size)
            put_revision(await caller.wait_response(tag))
            # The followers may commit without this WAL, but only durable entries are discarded.
            if self.member.replica.is_wal_writing:
                durable = asyncio.Event()
                self.member.replica.submit_wal_job(lambda _: None, durable.set)
                await asyncio.wait_for(durable.wait(), WAIT_TIMEOUT_S)


@pytest.mark.medium
@pytest.mark.interpreted
async def test_the_log_in_memory_is_bounded_by_entries_and_by_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(truncation, "_TRUNCATION_STEP_BYTES", 1000)

    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        log = TruncatedMember(cluster[1])
        await log.put(100)
        assert RETAINED_MARKS * MARK_ENTRIES <= log.length <= (RETAINED_MARKS + 2) * MARK_ENTRIES
        log.change_limits(catch_up_entry_bytes=20_000, points_in_memory=10**6)
        await log.put(60, 1000)
        assert 20 <= log.length <= 24


async def _lag_behind_memory(cluster: InProcessCluster) -> TruncatedMember:
    """Withholds entries from member 3 until only the leader's WAL has them."""
    log = TruncatedMember(cluster[1], entries=10)
    await cluster.wait_until_synced()
    cluster.drop_messages(MessageKind.APPEND, 3)
    await log.put(80, 300)
    assert log.length <= (RETAINED_MARKS + 2) * MARK_ENTRIES
    assert log.raw.first_retained_index <= cluster[3].raw_node.last_index + 1
    return log


async def _count_snapshots_to_catch_up(cluster: InProcessCluster) -> int:
    cluster.heal()
    await cluster.wait_until_synced()
    assert cluster[3].keyspace.revision == cluster[1].keyspace.revision
    return len(cluster[1].consensus.snapshot_sender.transfers)


@pytest.mark.medium
async def test_follower_catches_up_from_the_wal_which_is_then_truncated(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        log = await _lag_behind_memory(cluster)
        assert await _count_snapshots_to_catch_up(cluster) == 0
        await put_until_wal_is_truncated(log, cluster[1].wal)


@pytest.mark.medium
@pytest.mark.interpreted
async def test_retained_entries_do_not_fill_the_disk(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        log = await _lag_behind_memory(cluster)
        with patch.object(cluster[1].wal, "disk_space", return_value=(10**12 + 20_000, 10**12)):
            await put_until_wal_is_truncated(log, cluster[1].wal)
        assert await _count_snapshots_to_catch_up(cluster) == 1


@pytest.mark.medium
@pytest.mark.interpreted
async def test_full_disk_releases_retained_entries_without_another_write(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        await _lag_behind_memory(cluster)
        wal = cluster[1].wal
        before = wal.first_index
        cluster.drop_messages(MessageKind.APPEND, 2)
        with patch.object(wal, "disk_space", return_value=(0, 100_000)):
            cluster[1].put(ResponseRecorder(), 0, value=bytes(5000))
            await until(lambda: wal.first_index > before, "the WAL is truncated")


@pytest.mark.medium
async def test_follower_that_keeps_losing_ground_gets_a_snapshot(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        log = await _lag_behind_memory(cluster)
        log.change_limits(catch_up_entry_bytes=10_000)
        with patch.object(cluster[1].engine, "size", return_value=30_000):
            await put_until_wal_is_truncated(log, cluster[1].wal)
        assert await _count_snapshots_to_catch_up(cluster) == 1


@pytest.mark.medium
async def test_follower_gets_a_snapshot_instead_of_corrupt_entries(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        await _lag_behind_memory(cluster)
        path = sorted(cluster[1].wal.directory.glob("*.log"))[2]
        path.write_bytes(path.read_bytes().replace(b"vvv", b"vxv", 1))
        assert await _count_snapshots_to_catch_up(cluster) == 1


async def put_until_wal_is_truncated(log: TruncatedMember, wal: Wal) -> None:
    """Writes until a WAL segment has been deleted."""
    before = wal.first_index
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while wal.first_index == before:
            await log.put(10, 300)


async def test_single_member_keeps_few_entries_but_all_unflushed_ones(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, environment=_ENVIRONMENT) as member:
        log = TruncatedMember(member, entries=20)
        wal = member.wal
        with patch.object(member.engine, "flush", side_effect=OSError(28, "No space left")):
            await log.put(60, 500)
        assert log.length <= 2 * MARK_ENTRIES
        assert (wal.first_index, member.failures) == (BOOTSTRAP_SNAPSHOT.index + 1, [])
        await put_until_wal_is_truncated(log, wal)


async def test_truncation_keeps_the_entries_applied_during_a_flush(tmp_path: Path) -> None:
    async with running(tmp_path / "data", environment=_ENVIRONMENT) as member:
        log = TruncatedMember(member, entries=20)
        wal = member.wal
        flush = member.engine.flush
        flushed = Event()
        may_return = Event()

        def slow_flush() -> None:
            flush()
            flushed.set()
            may_return.wait(WAIT_TIMEOUT_S)

        with patch.object(member.engine, "flush", slow_flush):
            await log.put(20, 500)
            await until(flushed.is_set, "the keyspace is flushed")
            await log.put(40, 500)
            before = wal.first_index
            may_return.set()
            await until(lambda: wal.first_index > before, "the log is truncated")
        crashed = member.crash_copy(tmp_path / "crashed")
    async with running(crashed, environment=_ENVIRONMENT) as member:
        assert member.keyspace.revision == 61


@pytest.mark.medium
async def test_wal_keeps_entries_retained_in_memory(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        log = TruncatedMember(cluster[1], entries=20)
        for _ in range(3):
            await put_until_wal_is_truncated(log, cluster[1].wal)
            assert cluster[1].wal.first_index <= log.raw.first_index


@pytest.mark.medium
async def test_slightly_lagging_follower_catches_up_without_snapshot(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, environment=_ENVIRONMENT) as cluster:
        log = TruncatedMember(cluster[1])
        await log.put(50)
        await cluster.wait_until_synced()
        cluster.drop_messages(MessageKind.APPEND, 3)
        await log.put((RETAINED_MARKS - 1) * MARK_ENTRIES)
        assert 2 < log.raw.first_index <= cluster[3].raw_node.last_index + 1

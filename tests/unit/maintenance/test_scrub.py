"""The background scrub, on real databases."""

import asyncio
import errno
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest

from rusd.maintenance.scrub import Scrubber
from rusd.mvcc.store.backend import EVENTS_TABLE
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.error_reporter import CorruptionReporter
from rusd.raft.message import Message, MessageKind
from rusd.runtime.log import Logger
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import WAIT_TIMEOUT_S, until
from tests.support.node.snapshot.transferring import SnapshotPeer, snapshot_pair
from tests.support.storage.corruption import flip_bit, largest_file
from tests.unit.maintenance.testbed import RARE_TICKS, simulated_cluster

HOUR_S = 3600


@asynccontextmanager
async def running_scrubber(
    site: SnapshotPeer, interval_s: float = 0, environment: Environment = REAL_ENVIRONMENT
) -> AsyncIterator[tuple[Scrubber, CorruptionReporter]]:
    log = Logger(outputs=())
    reporter = CorruptionReporter(log)
    scrubber = Scrubber(
        site.engine, lambda: site.applied_index, reporter, interval_s, log, environment
    )
    scrubber.start()
    try:
        yield scrubber, reporter
    finally:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await scrubber.close()


@pytest.mark.medium
async def test_scrub_covers_only_recent_verified_entries_without_corruption(tmp_path: Path) -> None:
    async with snapshot_pair(tmp_path) as (site, _):
        site.fill(10)
        async with running_scrubber(site, 0, replace(REAL_ENVIRONMENT, now=site.clock)) as (
            scrubber,
            reporter,
        ):
            assert not scrubber.has_verified(0, HOUR_S)
            scrubber.request_urgent_pass()
            await until(lambda: scrubber.has_verified(site.applied_index, HOUR_S), "a pass")
            assert scrubber.last_success_at
            assert not scrubber.has_verified(site.applied_index + 1, HOUR_S)
            assert not scrubber.has_verified(site.applied_index, -1)
            reporter.report(CorruptBackendError("Corruption"))
            assert not scrubber.has_verified(site.applied_index, HOUR_S)
            reporter.found = False
            assert not scrubber.has_verified(site.applied_index, HOUR_S)
        assert site.directory_names() == {"keyspace"}


async def test_scrub_releases_each_file_once_it_is_verified(tmp_path: Path) -> None:
    link_counts: list[int] = []

    def count_links() -> float:
        member_dir = site.engine.path.parent
        link_counts.append(sum(x.parent != site.engine.path for x in member_dir.glob("*/*.sst")))
        return 0.0

    environment = replace(REAL_ENVIRONMENT, thread_time=count_links)
    async with (
        snapshot_pair(tmp_path) as (site, _),
        running_scrubber(site, 0, environment) as (scrubber, _),
    ):
        site.fill(10)
        scrubber.request_urgent_pass()
        await until(lambda: scrubber.has_verified(site.applied_index, HOUR_S), "a pass")
        assert len(list(site.engine.path.glob("*.sst"))) == link_counts[0] > link_counts[-1] == 1


async def test_periodic_scrub_finds_corruption_behind_the_block_cache(tmp_path: Path) -> None:
    async with (
        snapshot_pair(tmp_path) as (site, _),
        running_scrubber(site, 0.01) as (scrubber, reporter),
    ):
        site.fill(10)
        await until(lambda: scrubber.has_verified(site.applied_index, HOUR_S), "a pass")
        assert all(site.engine.tables.events.values())
        file = largest_file(site.engine.path, EVENTS_TABLE)
        flip_bit(file, 100)
        await until(lambda: reporter.found, "the report")
        assert str(file) in reporter.last_error
        assert reporter.count == 1


@pytest.mark.medium
async def test_scrub_starts_again_on_the_database_of_a_snapshot(tmp_path: Path) -> None:
    paused = threading.Event()
    resume = threading.Event()

    def sleep(_: float) -> None:
        paused.set()
        resume.wait(WAIT_TIMEOUT_S)

    slow = replace(REAL_ENVIRONMENT, thread_time=count().__next__, sleep=sleep)
    async with (
        snapshot_pair(tmp_path) as (sender, site),
        running_scrubber(site, 0, slow) as (scrubber, reporter),
    ):

        async def install_snapshot() -> None:
            sender.fill(3)
            sender.sender.send(sender.message())
            assert await sender.wait_for_report()
            _, staged = site.arrived.pop()
            staged.install(site.wal)
            staged.swap()

        scrubber.request_urgent_pass()
        await until(paused.is_set, "the pause")
        await install_snapshot()
        resume.set()
        await until(lambda: scrubber.has_verified(sender.applied_index, HOUR_S), "a second pass")
        await install_snapshot()
        assert not scrubber.has_verified(0, HOUR_S)
        assert not reporter.found


async def test_closing_cancels_a_paused_scrub(tmp_path: Path) -> None:
    slow = replace(REAL_ENVIRONMENT, thread_time=count(step=HOUR_S).__next__)
    async with snapshot_pair(tmp_path) as (site, _):
        async with running_scrubber(site, 0, slow) as (scrubber, _):
            scrubber.request_urgent_pass()
            await until(lambda: len(site.directory_names()) > 1, "the checkpoint")
        assert not scrubber.last_success_at
        assert site.directory_names() == {"keyspace"}


async def test_member_with_corrupt_data_sends_no_snapshots(cluster: InProcessCluster) -> None:
    leader = cluster.members[1]
    message = Message(MessageKind.SNAPSHOT, 2, 1, leader.raw_node.term)
    assert leader.consensus.snapshot_sender.is_wanted(message)
    leader.storage.corruption_reporter.found = True
    try:
        assert not leader.consensus.snapshot_sender.is_wanted(message)
    finally:
        leader.storage.corruption_reporter.found = False


@pytest.mark.parametrize("is_lasting", [False, True])
async def test_unreadable_sector_is_corruption_only_if_it_lasts(
    tmp_path: Path, is_lasting: bool
) -> None:
    async with snapshot_pair(tmp_path) as (site, _):
        site.fill(10)
        environment = replace(REAL_ENVIRONMENT, now=site.clock)
        async with running_scrubber(site, 0, environment) as (scrubber, reporter):
            for is_unreadable in (True, True, is_lasting, True):
                assert not reporter.found
                failure = patch("os.pread", side_effect=OSError(errno.EIO, "Input/output error"))
                with failure if is_unreadable else nullcontext():
                    scrubber.request_urgent_pass()
                    await until(lambda: scrubber._running_pass is None, "a pass")
                site.clock.now += 25
            assert reporter.found == is_lasting


@pytest.mark.parametrize(
    ("interval", "duration_s", "finished_at"),
    [("1h", 1, [11, 72, 133]), ("1h", 4, [14, 98]), ("50s", 4, [14, 68, 122]), ("0", 1, [11])],
)
@pytest.mark.medium
def test_scrubs_are_a_minute_or_twenty_durations_apart_within_the_configured_interval(
    interval: str, duration_s: int, finished_at: list[int]
) -> None:
    with simulated_cluster(1, f"--scrub-interval={interval}", *RARE_TICKS) as bed:
        scrubber = bed.member.jobs.scrubber
        bed.engine.operation_s = duration_s
        bed.world.run(10)
        for _ in range(2):
            bed.leader.machine.post(scrubber.request_urgent_pass)
        seen = set()
        while bed.world.now < 140:
            bed.sleep(5)
            seen.add(round(scrubber.last_success_at - bed.start_unix_time))
        assert sorted(seen) == finished_at
        assert scrubber.has_verified(1, 145 - finished_at[-1])
        assert not scrubber.has_verified(1, 135 - finished_at[-1])


@pytest.mark.parametrize(("is_urgent", "ratio"), [(False, 30), (True, 1)])
@pytest.mark.medium
async def test_scrub_pauses_in_proportion_to_its_cpu_time(
    tmp_path: Path, is_urgent: bool, ratio: int
) -> None:
    steps: list[list[float]] = []  # the sleeps after each reading of the CPU clock

    def thread_time() -> float:
        steps.append([])
        return 100 + len(steps) / 128

    environment = replace(
        REAL_ENVIRONMENT, thread_time=thread_time, sleep=lambda seconds: steps[-1].append(seconds)
    )
    async with snapshot_pair(tmp_path) as (site, _):
        site.fill(10)
        async with running_scrubber(site, 0 if is_urgent else 0.01, environment) as (scrubber, _):
            if is_urgent:
                scrubber.request_urgent_pass()
                scrubber.request_urgent_pass()
            await until(lambda: scrubber.last_success_at, "a pass")
    first, second, *_ = filter(None, steps)
    assert sum(first) == sum(second) == pytest.approx(ratio / 128, rel=0.1)
    assert max(first) <= 0.05, "it must soon notice a cancellation"

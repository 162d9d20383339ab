"""The background scrub, on real databases."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path

from rusd.maintenance.scrub import Scrubber
from rusd.mvcc.backend import EVENTS_TABLE, CorruptBackendError
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.error_reporter import CorruptionReporter
from rusd.raft.message import Message, MessageKind
from rusd.runtime.log import Logger
from tests.unit.node.snapshot.transferring import Site, pair
from tests.unit.running import SECONDS, until
from tests.unit.storage.corruption import flip, largest_file
from tests.unit.trio import Trio

HOUR_S = 3600


@asynccontextmanager
async def scrubbing(
    site: Site, interval_s: float = 0, environment: Environment = REAL_ENVIRONMENT
) -> AsyncIterator[tuple[Scrubber, CorruptionReporter]]:
    log = Logger(outputs=())
    damage = CorruptionReporter(log)
    scrubber = Scrubber(site.engine, lambda: site.position, damage, interval_s, log, environment)
    scrubber.start()
    try:
        yield scrubber, damage
    finally:
        async with asyncio.timeout(SECONDS):
            await scrubber.close()


async def test_scrub_covers_only_recent_verified_entries_without_corruption(tmp_path: Path) -> None:
    async with pair(tmp_path) as (site, _):
        site.fill(10)
        async with scrubbing(site, 0, replace(REAL_ENVIRONMENT, now=site.clock)) as (
            scrubber,
            damage,
        ):
            assert not scrubber.has_verified(0, HOUR_S)
            scrubber.request_urgent_pass()
            await until(lambda: scrubber.has_verified(site.position, HOUR_S), "a pass")
            assert scrubber.completed_at
            assert not scrubber.has_verified(site.position + 1, HOUR_S)
            assert not scrubber.has_verified(site.position, -1)
            damage.report(CorruptBackendError("Corruption"))
            assert not scrubber.has_verified(site.position, HOUR_S)
            damage.found = False
            assert not scrubber.has_verified(site.position, HOUR_S)
        assert site.folders() == {"keyspace"}


async def test_periodic_scrub_finds_corruption_behind_the_block_cache(tmp_path: Path) -> None:
    async with pair(tmp_path) as (site, _), scrubbing(site, 0.01) as (scrubber, damage):
        site.fill(10)
        await until(lambda: scrubber.has_verified(site.position, HOUR_S), "a pass")
        assert all(site.engine.tables.events.values())
        file = largest_file(site.engine.path, EVENTS_TABLE)
        flip(file, 100)
        await until(lambda: damage.found, "the report")
        assert str(file) in damage.last_error
        assert damage.count == 1


async def test_scrub_starts_again_on_the_database_of_a_snapshot(tmp_path: Path) -> None:
    paused, resume = threading.Event(), threading.Event()

    def sleep(_: float) -> None:
        paused.set()
        resume.wait(SECONDS)

    slow = replace(REAL_ENVIRONMENT, thread_time=count().__next__, sleep=sleep)
    async with pair(tmp_path) as (sender, site), scrubbing(site, 0, slow) as (scrubber, damage):

        async def install_snapshot() -> None:
            sender.fill(3)
            sender.sending.send(sender.message())
            assert await sender.reported()
            _, staged = site.arrived.pop()
            staged.install(site.wal)
            staged.swap()

        scrubber.request_urgent_pass()
        await until(paused.is_set, "the pause")
        await install_snapshot()
        resume.set()
        await until(lambda: scrubber.has_verified(sender.position, HOUR_S), "a second pass")
        await install_snapshot()
        assert not scrubber.has_verified(0, HOUR_S)
        assert not damage.found


async def test_closing_cancels_a_paused_scrub(tmp_path: Path) -> None:
    slow = replace(REAL_ENVIRONMENT, thread_time=count(step=HOUR_S).__next__)
    async with pair(tmp_path) as (site, _):
        async with scrubbing(site, 0, slow) as (scrubber, _):
            scrubber.request_urgent_pass()
            await until(lambda: len(site.folders()) > 1, "the checkpoint")
        assert not scrubber.completed_at
        assert site.folders() == {"keyspace"}


async def test_member_with_corrupt_data_sends_no_snapshots(trio: Trio) -> None:
    leader = trio.members[1]
    message = Message(MessageKind.SNAPSHOT, 2, 1, leader.raw_node.term)
    assert leader.snapshot_sender.is_wanted(message)
    leader.corruption_reporter.found = True
    try:
        assert not leader.snapshot_sender.is_wanted(message)
    finally:
        leader.corruption_reporter.found = False

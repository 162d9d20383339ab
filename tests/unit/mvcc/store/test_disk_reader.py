"""A slow disk is detected, scans yield after a slow read, and threads read ahead of them."""

import asyncio
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Options, Rdict

from rusd.mvcc.execution.prefetch import load_values
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.execution.txn import read_prev_kvs
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.disk_reader import READ_THREADS, DiskReader
from rusd.mvcc.store.hashing import hash_history, hash_keys
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.watch.watch_events import EventHistory, WatchFilter
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.runtime.steps import Steps, run_to_completion
from rusd.runtime.tasks import run_steps
from tests.support.inprocess_member import until
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, sending_to
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock

KEYS = [b"k%02d" % number for number in range(40)]
LOADED_REVISION = 1 + len(KEYS)
Scan = Callable[[Keyspace], Generator[Any, None, Any]]


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[KeyspaceHarness]:
    """A keyspace with two uncached versions of each of `KEYS`."""
    harness = KeyspaceHarness(tmp_path)
    for value in (b"1", b"2"):
        for key in KEYS:
            harness.execute(PutRequest(key=key, value=value * 4000))
    harness.keyspace.write()
    harness.engine.flush()
    harness.keyspace.state.young_cache.clear()
    yield harness
    harness.close()


def listing(read: Any = read_range, **options: Any) -> Scan:
    return lambda keyspace: read(keyspace, RangeRequest(key=b"k", range_end=b"l", **options))


def catch_up(keyspace: Keyspace) -> Steps[Any]:
    batch = yield from EventHistory(keyspace).batch_at(LOADED_REVISION + 1, keyspace.revision)
    return (yield from batch.chunks_incrementally(WatchFilter(b"", None, prev_kv=True)))


FETCHING_SCANS: dict[str, Scan] = {
    "list": listing(),
    "sorted": listing(sort_order=RangeRequest.DESCEND),
    "historical": listing(revision=LOADED_REVISION),
    "historical-keys": listing(revision=LOADED_REVISION, keys_only=True),
    "stream": listing(partial(read_range, send=sending_to([]))),
    "watch": catch_up,
    "delete": lambda keyspace: read_prev_kvs(keyspace, KEYS, 1 << 20),
}


@pytest.mark.parametrize("does_sleep", [False, True], ids=["busy CPU", "slow disk"])
def test_only_reads_that_sleep_make_the_disk_slow(
    harness: KeyspaceHarness, does_sleep: bool
) -> None:
    disk = harness.keyspace.disk
    disk.start(ThreadPoolExecutor(2), count(step=int(does_sleep)).__next__)
    disk.now = TickingClock(0.01)
    verdicts = set()
    for key in KEYS:
        harness.keyspace.get(key)
        verdicts.add(disk.is_slow)
    assert (True in verdicts) == does_sleep


async def test_disk_is_slow_for_a_while_after_repeated_delays(harness: KeyspaceHarness) -> None:
    keyspace = harness.keyspace
    disk = harness.keyspace.disk
    disk.start(ThreadPoolExecutor(2))
    disk.now = clock = TickingClock(0.01)
    keyspace.get(KEYS[0])
    verdicts = [disk.is_slow]
    await run_steps(load_values(keyspace, KEYS))
    assert all(map(keyspace.state.is_cached, KEYS))
    assert disk.total_s == pytest.approx(0.03), "the threads read all but three"
    verdicts.append(disk.is_slow)
    clock.now += 10
    assert [*verdicts, disk.is_slow] == [False, True, False]
    disk.stop()


@pytest.mark.medium
@pytest.mark.parametrize("name", FETCHING_SCANS)
def test_scan_waits_for_threads_on_a_slow_disk(harness: KeyspaceHarness, name: str) -> None:
    keyspace = harness.keyspace
    disk = SlowDisk(harness.keyspace)
    keyspace.now = TickingClock(0.002)
    steps = FETCHING_SCANS[name](keyspace)
    while not disk.held:
        next(steps)
    disk.release()
    result = run_to_completion(steps)
    keyspace.disk.stop()
    assert result == run_to_completion(FETCHING_SCANS[name](keyspace))


async def test_concurrent_fetches_share_jobs_and_outlive_a_cancelled_one(
    harness: KeyspaceHarness,
) -> None:
    disk = SlowDisk(harness.keyspace)
    cancelled, *others = [
        asyncio.create_task(run_steps(load_values(harness.keyspace, [key]))) for key in KEYS * 8
    ]
    await until(lambda: disk.held, "the threads read")
    assert len(disk.held) <= READ_THREADS < len(others)
    cancelled.cancel()
    disk.release()
    await asyncio.gather(*others)
    assert all(map(harness.keyspace.state.is_cached, KEYS))


def test_scans_yield_after_each_slow_read(harness: KeyspaceHarness) -> None:
    keyspace = harness.keyspace
    keyspace.now = TickingClock(0.002)
    keyspace.compact(LOADED_REVISION)
    for steps in (
        listing()(keyspace),
        catch_up(keyspace),
        hash_keys(keyspace, 0),
        hash_history(keyspace, 0),
        compact_physically(keyspace),
    ):
        assert len(list(steps)) >= len(KEYS) - 1, steps


def test_prefetch_leaves_an_installed_snapshot_alone(harness: KeyspaceHarness) -> None:
    newer = harness.copy()
    newer.execute(PutRequest(key=KEYS[0], value=b"newer"))
    disk = SlowDisk(harness.keyspace)
    steps = load_values(harness.keyspace, KEYS)
    while not disk.held:
        next(steps)
    harness.install_snapshot(newer)
    disk.release()
    run_to_completion(steps)
    assert harness.execute(RangeRequest(key=KEYS[0])).kvs[0].value == b"newer"


@pytest.fixture
def table(tmp_path: Path) -> Iterator[Rdict]:
    """A table in which each of `KEYS` is its own value."""
    table = Rdict(str(tmp_path), Options(raw_mode=True))
    for key in KEYS:
        table.put(key, key)
    yield table
    table.close()


class ManualPool(Executor):
    """A pool whose jobs the test runs. It cannot start more than `max_jobs`."""

    def __init__(self, max_jobs: int = 1000) -> None:
        self.jobs: list[tuple[Future[Any], Callable[[], Any]]] = []
        self.is_shut_down = False
        self._max_jobs = max_jobs

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if len(self.jobs) == self._max_jobs:
            raise RuntimeError("can't start new thread")
        self.jobs.append((Future(), partial(fn, *args, **kwargs)))
        return self.jobs[-1][0]

    def run(self, number: int) -> None:
        future, job = self.jobs.pop(number)
        future.set_result(job())

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: ARG002
        self.is_shut_down = True


def started_reader(pool: Executor, delay_read: Callable[[], None] | None = None) -> DiskReader:
    disk = DiskReader(lambda: 0.0)
    disk.start(pool, delay_read=delay_read)
    return disk


def test_slow_period_follows_the_recent_reads(table: Rdict) -> None:
    clock = TickingClock(0.0)

    def slow_period_s(durations_s: list[float], sleeps: Callable[[], int] | None = None) -> int:
        remaining = iter(durations_s)

        def delay_read() -> None:
            clock.now += next(remaining)

        disk = DiskReader(clock)
        disk.start(ManualPool(), sleeps, delay_read)
        for _ in durations_s[1:]:
            assert disk.get(table, KEYS[0]) == KEYS[0]
        assert disk.require(table.snapshot(), KEYS[1]) == KEYS[1]
        assert disk.total_s == pytest.approx(sum(durations_s))
        period_s = 0
        while disk.is_slow:
            clock.now += 1.001
            period_s += 1
        return period_s

    assert slow_period_s([0.01] * 3) == 2
    assert slow_period_s([5.0] * 3) == 10, "the period is limited"
    assert slow_period_s([5.0] * 2) == 0, "the CPU scheduler may cause a few delays"
    assert slow_period_s([0.00005] * 200) == 0
    assert slow_period_s([0.0] * 99 + [0.01] * 3) == 2, "fast reads earn no credit"
    assert slow_period_s([0.005] * 9 + [0.0] * 30 + [0.04]) == 1, "the last delay is a single one"
    assert slow_period_s([0.01] * 3, count().__next__) == 2
    assert slow_period_s([0.01] * 9, lambda: 0) == 0


def test_stopped_reader_is_never_slow_and_fetches_nothing(table: Rdict) -> None:
    disk = started_reader(pool := ManualPool())
    disk.now = TickingClock(0.01)
    verdicts = []
    for _ in range(2):
        for key in KEYS:
            disk.get(table, key)
        verdicts.append(disk.is_slow)
        disk.stop()
        verdicts.append(disk.is_slow)
    assert (verdicts, pool.is_shut_down) == ([True, False, False, False], True)
    assert not list(disk.fetch(table, KEYS, {}))


def test_fetch_skips_cached_rows_unless_their_values_are_wanted(table: Rdict) -> None:
    pool = ManualPool()
    disk = started_reader(pool)
    assert not list(disk.fetch(table, KEYS))
    assert not list(disk.fetch(table, [], {}))
    delays: list[None] = []
    delayed = started_reader(pool, lambda: delays.append(None))
    values: dict[bytes, bytes] = {}
    for steps in disk.fetch(table, [*KEYS[:15], b"none"], values), delayed.fetch(table, KEYS[:17]):
        assert [next(steps) is None for _ in range(2)] == [True, False]
        assert READ_THREADS // 2 < len(pool.jobs) <= READ_THREADS
        while pool.jobs:
            pool.run(0)
    assert values == {key: key for key in KEYS[:15]}
    assert delays


@pytest.mark.parametrize("job", [0, -1], ids=["in order", "in reverse"])
async def test_fetches_resume_once_when_all_their_jobs_are_done(table: Rdict, job: int) -> None:
    disk = started_reader(pool := ManualPool())
    fetches = [disk.fetch(table, [key], {}) for key in KEYS[:3]]
    assert [next(each) for each in fetches] == [None] * 3
    resumed: list[int] = []
    for number, steps in enumerate(fetches):
        wait = next(steps)
        assert wait is not None
        wait(partial(resumed.append, number))
    while pool.jobs:
        assert not resumed
        pool.run(job)
        for _ in range(3):
            await asyncio.sleep(0)
    assert resumed == [0, 1, 2]
    assert [list(each) for each in fetches] == [[None]] * 3


def test_jobs_are_cancelled_with_the_last_fetch_of_their_batch(table: Rdict) -> None:
    disk = started_reader(pool := ManualPool())
    fetches = [disk.fetch(table, [key], {}) for key in KEYS[:2]]
    for steps in fetches * 2:
        next(steps)
    for steps, are_cancelled in zip(fetches, (False, True), strict=True):
        steps.close()
        assert [future.cancelled() for future, _ in pool.jobs] == [are_cancelled] * 2
    later = disk.fetch(table, KEYS[:1], {})
    next(later)
    disk.stop()
    assert (list(later), len(pool.jobs)) == ([], 2)


def test_fetch_gives_up_on_threads_that_cannot_be_started(table: Rdict) -> None:
    disk = started_reader(pool := ManualPool(max_jobs=1))
    assert list(disk.fetch(table, KEYS, {})) == [None]
    assert pool.is_shut_down


def test_job_may_end_after_the_event_loop(table: Rdict, caplog: pytest.LogCaptureFixture) -> None:
    steps = started_reader(pool := ManualPool()).fetch(table, KEYS[:1], {})

    async def wait_once() -> None:
        next(steps)
        wait = next(steps)
        assert wait is not None
        wait(lambda: None)

    asyncio.run(wait_once())
    pool.run(0)
    assert not [record for record in caplog.records if record.exc_info]

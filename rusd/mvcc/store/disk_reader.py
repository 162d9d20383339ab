"""Keeps the event loop from waiting for a slow disk (decision 0022).

A read from the kernel's page cache is cheaper than a thread switch, so reads run on the event loop
and are timed. While they are slow, threads fetch rows into a cache before they are needed. That is
only a hint: each request still reads on the event loop, and sees its errors there.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from itertools import groupby
from operator import itemgetter
from typing import Final, TypeAlias

from rocksdict import Rdict, Snapshot

from rusd.mvcc.store.backend import get, get_many, is_in_memory, require_from_snapshot
from rusd.mvcc.store.errors import BackendError
from rusd.runtime.steps import Steps, batched

READ_THREADS: Final = 16
MAX_FETCHED_ROWS: Final = 128
MAX_FETCHED_BYTES: Final = 1 << 20
"""With `MAX_FETCHED_ROWS`, about how much a caller of `DiskReader.fetch` may request at once."""

_FAST_READ_S: Final = 0.00006
"""The longest read that counts as fast.

A read from the page cache takes 10 to 30 us, and one from a local SSD about 100 us.
"""
_MAX_EXCESS_S: Final = 0.004
"""The disk is slow once recent reads have taken this much longer than fast ones would."""
_MAX_EXCESS_PER_READ_S: Final = _MAX_EXCESS_S * 0.4
"""The most that one read adds to that excess, so that it takes three slow reads to exceed it."""
_SLOW_PERIOD_RATIO: Final = 200
"""The disk counts as slow for this many times the duration of the last slow read.

After that period, which is at most `_MAX_SLOW_PERIOD_S`, rows are no longer prefetched, so the
event loop's reads show whether the disk is still slow.
"""
_MAX_SLOW_PERIOD_S: Final = 10.0

_RowRead: TypeAlias = tuple[Rdict, bytes, dict[bytes, bytes] | None]
"""A table, a row key, and where to put the value."""


class DiskReader:
    """Times the event loop's backend reads, and runs reads on threads."""

    def __init__(self, now: Callable[[], float]) -> None:
        """`now` is a monotonic clock in seconds."""
        self.now = now
        self.total_s = 0.0
        """The time that the event loop has spent in `get` and `require`."""
        self._excess_s = self._slow_until = 0.0
        self._threads: Executor | None = None
        self._count_sleeps: Callable[[], int] | None = None
        self._delay_read: Callable[[], None] | None = None
        self._sleeps_before: int | None = None
        self._next_batch = _Batch()

    def start(
        self,
        threads: Executor,
        count_sleeps: Callable[[], int] | None = None,
        delay_read: Callable[[], None] | None = None,
    ) -> None:
        """Takes over a pool of `READ_THREADS` threads. Without one, the disk is never slow.

        `count_sleeps` tells how often the calling thread has slept in the kernel. With it, a read
        that only waited for a busy CPU does not count as slow. For `delay_read`, see `Environment`.
        """
        self._delay_read = delay_read
        self._count_sleeps = count_sleeps
        self._threads = threads

    def stop(self) -> None:
        """Waits for the threads to finish. Call it before the backend is closed."""
        threads = self._threads
        self._threads = None
        self._slow_until = 0.0
        if threads is not None:
            threads.shutdown()

    @property
    def is_slow(self) -> bool:
        """Whether uncached rows should be fetched before they are read."""
        if self._slow_until and self.now() >= self._slow_until:
            self._slow_until = 0.0
        return self._slow_until != 0.0

    def _begin(self) -> float:
        """Returns the time at which a read begins. Sleeps are counted only after a slow read."""
        count_sleeps = self._count_sleeps
        self._sleeps_before = count_sleeps() if count_sleeps and self._excess_s else None
        return self.now()

    def _record(self, started_at: float) -> None:
        """Records that the event loop has been reading one row since `started_at`."""
        if self._delay_read is not None:
            self._delay_read()
        duration_s = self.now() - started_at
        self.total_s += duration_s
        count_sleeps = None if self._sleeps_before is None else self._count_sleeps
        if count_sleeps and duration_s > _FAST_READ_S and count_sleeps() == self._sleeps_before:
            duration_s = 0.0
        # Cap what one read adds, so that a single delay cannot mark the disk as slow: the CPU
        # scheduler may have caused it.
        excess_s = self._excess_s + min(duration_s - _FAST_READ_S, _MAX_EXCESS_PER_READ_S)
        self._excess_s = max(0.0, min(excess_s, _MAX_EXCESS_S))
        if excess_s > _MAX_EXCESS_S and self._threads is not None:
            self._slow_until = self.now() + min(duration_s * _SLOW_PERIOD_RATIO, _MAX_SLOW_PERIOD_S)

    def get(self, table: Rdict, row: bytes) -> bytes | None:
        """Reads a row now, and returns None if it is missing. Raises `BackendError`."""
        started_at = self._begin()
        value = get(table, row)
        self._record(started_at)
        return value

    def require(self, snapshot: Snapshot, row: bytes) -> bytes:
        """Reads a row that must exist in a snapshot. Raises `BackendError`."""
        started_at = self._begin()
        value = require_from_snapshot(snapshot, row)
        self._record(started_at)
        return value

    def fetch(
        self, table: Rdict, rows: list[bytes], values: dict[bytes, bytes] | None = None
    ) -> Steps[None]:
        """Reads `rows` into RocksDB's block cache on the threads, and waits until they are done.

        The rows that could be read are also added to `values`. It pauses once before it starts,
        so that the fetches of one event loop iteration form a batch.
        """
        if values is None and self._delay_read is None:
            rows = [row for row in rows if not is_in_memory(table, row)]
        if self._threads is None or not rows:
            return
        batch = self._next_batch
        ticket = object()
        # Sort the rows, because neighbouring rows often share a RocksDB block.
        batch.reads[ticket] = [(table, row, values) for row in sorted(set(rows))]
        try:
            yield None
            if batch is self._next_batch:
                self._next_batch = _Batch()
                self._submit(batch)
            if batch.is_running():
                yield batch.call_when_done
                # The callback resumes this task directly, bypassing the scheduler that shares the
                # event loop's time among clients. Yield once more, so that the caller's remaining
                # work waits for its turn.
                yield None
        finally:
            batch.leave(ticket)

    def _submit(self, batch: "_Batch") -> None:
        reads = [read for each in batch.reads.values() for read in each]
        try:
            for share in batched(reads, (len(reads) + READ_THREADS - 1) // READ_THREADS):
                if self._threads is not None:
                    batch.jobs.append(self._threads.submit(_read_rows, share, self._delay_read))
        except RuntimeError:
            # No thread could be started, so stop prefetching for good: each retry would leave
            # another job in the pool's queue. Do not raise, because if the caller is applying a
            # write, that write could fail on this member alone, whose data would then diverge.
            batch.jobs.clear()
            self.stop()


class _Batch:
    """Fetches that share their thread pool jobs.

    A job and a wake-up for every single fetch would keep the event loop busy.
    """

    def __init__(self) -> None:
        self.reads: dict[object, list[_RowRead]] = {}
        """The reads of each unfinished fetch."""
        self.jobs: list[Future[None]] = []
        self._waiters: list[Callable[[], None]] = []

    def is_running(self) -> bool:
        while self.jobs and self.jobs[-1].done():
            self.jobs.pop()
        return bool(self.jobs)

    def call_when_done(self, resume: Callable[[], None]) -> None:
        self._waiters.append(resume)
        if len(self._waiters) == 1:
            self._wait_for_jobs()

    def _wait_for_jobs(self) -> None:
        loop = asyncio.get_running_loop()
        if self.is_running():
            self.jobs[-1].add_done_callback(
                lambda _: loop.is_closed() or loop.call_soon_threadsafe(self._wait_for_jobs)
            )
            return
        for resume in self._waiters:
            loop.call_soon(resume)
        self._waiters.clear()

    def leave(self, ticket: object) -> None:
        del self.reads[ticket]
        if not self.reads:
            for job in self.jobs:
                # No fetch waits for this job any more. If it still ran, the jobs of cancelled
                # requests could fill the pool's queue.
                job.cancel()


def _read_rows(reads: list[_RowRead], delay_read: Callable[[], None] | None) -> None:
    # `get_many` is rocksdict's only read that releases the GIL. One call reads all rows, because
    # regaining the GIL can take a whole event loop iteration.
    for table, group in groupby(reads, itemgetter(0)):
        wanted = list(group)
        # A failed prefetch is harmless: each request reads its rows again, and gets the error then.
        with suppress(BackendError):
            found = get_many(table, [row for _, row, _ in wanted])
            if delay_read is not None:
                delay_read()
            for (_, row, values), value in zip(wanted, found, strict=True):
                if value is not None and values is not None:
                    values[row] = value

"""Verifies the member's database in the background, to find corruption before a request does."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rusd.diagnosis.findings import DoctorCheck, Finding
from rusd.maintenance.diagnostics import IncompleteCheckError
from rusd.maintenance.job import Job
from rusd.mvcc.store.errors import BackendError, BackendIOError, CorruptBackendError
from rusd.node.environment import Environment
from rusd.node.error_reporter import CorruptionReporter
from rusd.runtime.log import Logger
from rusd.runtime.metric_family import MetricFamily, counter, gauge
from rusd.storage.datadir import temporary_checkpoint_dir
from rusd.storage.engine import Engine
from rusd.storage.verification import verify_database

MAX_VERIFICATION_AGE_S: Final = 300.0
"""A member's data may replace another member's only if a scrub has verified its checksums within
this many seconds.
"""
_MIN_INTERVAL_S: Final = 60.0
"""Seconds before the first scrub of the database, and the minimum between two periodic scrubs,
unless `--scrub-interval` is shorter. A sector that stays unreadable for this long is corrupt.
"""
_INTERVAL_TO_DURATION_RATIO: Final = 20
"""The interval between two periodic scrubs of the database, as a multiple of how long the last
scrub took.
"""
_CPU_SLICE_S: Final = 0.001
"""CPU time that the scrub thread uses between two pauses."""
_PAUSE_TO_WORK_RATIO: Final = 30
"""How long a periodic scrub sleeps, as a multiple of the CPU time that it has used. This limits it
to about 3 % of a core.
"""
_URGENT_PAUSE_TO_WORK_RATIO: Final = 1
"""How long an urgent scrub sleeps, as a multiple of the CPU time that it has used. This limits it
to half a core.
"""
_MAX_SLEEP_S: Final = 0.05
"""The longest single sleep of the scrub thread, in seconds, so that it soon notices when the scrub
is cancelled or becomes urgent.
"""


class _CancelledPassError(Exception):
    """A scrub pass was cancelled because the member is stopping or a snapshot has replaced the
    database.
    """


@dataclass(frozen=True, slots=True)
class _ScrubPass:
    """The state of the member at the start of a scrub pass."""

    database: Path
    applied_index: int
    """The Raft index that was applied when the scrub started. The RocksDB checkpoint to verify is
    made afterwards, so it contains at least this entry.
    """
    corruption_count: int
    started_at: float


class Scrubber(Job):
    """Verifies the whole database in the background to detect corruption (a scrub). Each pass reads
    a RocksDB checkpoint on a throttled thread, and only one runs at a time.
    """

    def __init__(
        self,
        engine: Engine,
        applied_index: Callable[[], int],
        corruption_reporter: CorruptionReporter,
        max_interval_s: float,
        log: Logger,
        environment: Environment,
    ) -> None:
        """`applied_index` returns the last applied Raft index. `max_interval_s` is
        `--scrub-interval`, the longest time between two scrubs of the database; 0 disables periodic
        scrubs.
        """
        super().__init__()
        self._engine = engine
        self._applied_index = applied_index
        self._corruption_reporter = corruption_reporter
        self._max_interval_s = max_interval_s
        self._log = log
        self._environment = environment
        self._thread = environment.create_executor(1, "scrub")
        self._timer: asyncio.TimerHandle | None = None
        self._running_pass: asyncio.Future[Exception | None] | None = None
        self._is_urgent = self._is_stopped = False
        self._slice_started_at = 0.0
        self._last_clean_pass: tuple[_ScrubPass, float] | None = None
        """The last pass that found no corruption, and the monotonic time at which it finished."""
        self._unreadable_since: tuple[str, float] = "", 0.0
        """The unreadable sector at which the latest passes have failed, and when the first did."""
        self.last_error = ""
        """Why the latest pass has failed, or "" if it has not."""
        self.last_success_at = 0.0
        """When the last scrub that found no corruption finished, in Unix seconds; 0 if there was
        none.
        """

    def start(self) -> None:
        """Schedules the first periodic scrub of the database."""
        if self._running_pass is None:
            self._schedule_next_pass(0)

    def stop(self) -> None:
        """Cancels the scrub in progress, and starts no other."""
        self._is_stopped = True
        self._cancel_timer()

    async def close(self) -> None:
        """Stops scrubbing, and waits until the scrub thread no longer uses the database."""
        self.stop()
        if self._running_pass is not None:
            await asyncio.wait((self._running_pass,))
        self._thread.shutdown(wait=False)

    def findings(self) -> list[Finding]:
        """Leaves the check of the checksums incomplete while scrubs fail."""
        if self.last_error and not self._corruption_reporter.found:
            reason = f"the last scrub failed: {self.last_error}"
            raise IncompleteCheckError(DoctorCheck.CHECKSUMS, reason)
        return []

    def metrics(self) -> list[MetricFamily]:
        return [
            counter(
                "rusd_checksum_failures_total",
                "Reads, compactions and scrubs that found corrupt data in the member's database.",
                lambda: self._corruption_reporter.count,
            ),
            gauge(
                "rusd_scrub_last_success_timestamp_seconds",
                "Unix time at which a scrub last verified the whole database; 0 if none has.",
                lambda: self.last_success_at,
            ),
        ]

    def request_urgent_pass(self) -> None:
        """Starts a scrub of the database now, with less throttling than a periodic one, or speeds
        up the scrub in progress.

        Does nothing if corruption has already been found.
        """
        # The thread of a new pass reads the flag at once.
        self._is_urgent = True
        if self._running_pass is None:
            self._start_pass()
        self._is_urgent = self._running_pass is not None

    def has_verified(self, index: int, max_age_s: float) -> bool:
        """Returns whether the current database was verified up to log index `index`.

        The pass must have finished at most `max_age_s` ago, with no corruption found since.
        """
        if self._last_clean_pass is None or self._corruption_reporter.found:
            return False
        clean, finished_at = self._last_clean_pass
        return (
            clean.database == self._engine.path
            and clean.applied_index >= index
            and clean.corruption_count == self._corruption_reporter.count
            and self._environment.now() - finished_at <= max_age_s
        )

    def _schedule_next_pass(self, last_duration_s: float) -> None:
        self._cancel_timer()
        if self._max_interval_s > 0 and not self._is_stopped:
            delay = max(_MIN_INTERVAL_S, _INTERVAL_TO_DURATION_RATIO * last_duration_s)
            self._timer = self._loop.call_later(min(delay, self._max_interval_s), self._start_pass)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_pass(self) -> None:
        # Never scrub data that is known to be corrupt. Each pass creates a RocksDB checkpoint,
        # which flushes the memtables, and enough flushes start a RocksDB compaction. If that
        # compaction reads a corrupt block, the database rejects all further writes.
        if self._is_stopped or self._corruption_reporter.found:
            self._schedule_next_pass(0)
            return
        self._cancel_timer()
        now = self._environment.now()
        current = _ScrubPass(
            self._engine.path, self._applied_index(), self._corruption_reporter.count, now
        )
        running = self._loop.run_in_executor(self._thread, self._verify, current.database)
        running.add_done_callback(lambda done: self._finish_pass(current, done.result()))
        self._running_pass = running

    def _finish_pass(self, finished: _ScrubPass, error: Exception | None) -> None:
        now = self._environment.now()
        self._running_pass = None
        if self._is_cancelled(finished.database):
            # The member is stopping, or a snapshot has replaced the database. Discard the result.
            # Unless the member is stopping, scrub the new database.
            self._start_pass()
            return
        self._is_urgent = False
        self._schedule_next_pass(now - finished.started_at)
        sector = str(error) if isinstance(error, BackendIOError) else ""
        previous_sector, since = self._unreadable_since
        if sector != previous_sector:
            self._unreadable_since = sector, now
        # Safety: a sector counts as corrupt only once it has stayed unreadable for a while. A
        # transient read error must not get the member replaced.
        elif sector and now - since >= _MIN_INTERVAL_S:
            error = CorruptBackendError(f"Corruption: {sector}")
        self.last_error = "" if error is None else str(error)
        if error is None:
            last_success_at = self._environment.time()
            self._last_clean_pass = (finished, now)
            self.last_success_at = last_success_at
        elif isinstance(error, CorruptBackendError):
            self._corruption_reporter.report(error)
        else:
            self._log.warn("scrub failed; the data was not verified", error=str(error))

    def _is_cancelled(self, database: Path) -> bool:
        return self._is_stopped or self._engine.path != database

    # The methods below run on the scrub thread.

    def _verify(self, database: Path) -> Exception | None:
        """Creates a temporary checkpoint of the database and verifies it, on the scrub thread.
        Returns None on success, and otherwise the error, without its traceback, which would keep
        files open.
        """
        with temporary_checkpoint_dir(database.parent) as checkpoint:
            try:
                self._engine.checkpoint(checkpoint)
            except Exception as error:
                # Return OSError, which does not count as corruption. Creating the checkpoint can
                # fail with intact data, as when installing a snapshot has closed the database.
                return OSError(str(error))
            try:
                self._slice_started_at = self._environment.thread_time()
                # The checkpoint's hard links keep RocksDB from freeing the disk space of obsolete
                # files, and a pass takes minutes. So each link is removed as soon as its file is
                # verified.
                verify_database(checkpoint, lambda: self._throttle(database), Path.unlink)
            except BackendError as error:
                # Name the database's own file in the error. The checkpoint's hard links are gone by
                # the time an operator reads the message.
                return type(error)(str(error).replace(str(checkpoint), str(database)))
            except Exception as error:
                # Return any other error too, so that `_finish_pass` runs and schedules the next
                # pass.
                return OSError(str(error))
        return None

    def _throttle(self, database: Path) -> None:
        """Sleeps to limit the scrub thread's CPU usage. Raises _CancelledPassError if the scrub of
        `database` was cancelled.

        The pause depends on the CPU time used, not on the bytes read, because file sizes differ
        between two simulations with the same seed.
        """
        environment = self._environment
        worked_s = environment.thread_time() - self._slice_started_at
        paused_s = 0.0
        while not self._is_cancelled(database):
            if worked_s < _CPU_SLICE_S:
                return
            factor = _URGENT_PAUSE_TO_WORK_RATIO if self._is_urgent else _PAUSE_TO_WORK_RATIO
            if paused_s >= factor * worked_s:
                self._slice_started_at = environment.thread_time()
                return
            pause_s = min(_MAX_SLEEP_S, factor * worked_s)
            environment.sleep(pause_s)
            paused_s += pause_s
        raise _CancelledPassError

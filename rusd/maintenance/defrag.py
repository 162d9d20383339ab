"""Online defragmentation: rewrites the database without its deleted data while the member keeps
serving.
"""

import asyncio
from concurrent.futures import Executor

from rusd.node.error_reporter import CorruptionReporter
from rusd.runtime.histogram import LONG_OPERATION_BUCKETS_S, Histogram
from rusd.runtime.log import Logger
from rusd.storage.engine import SMALL_DATABASE_BYTES, Engine


class Defragmenter:
    """Runs at most one defragmentation (a full RocksDB compaction) at a time. Concurrent requests
    share it.
    """

    def __init__(
        self,
        engine: Engine,
        corruption_reporter: CorruptionReporter,
        executor: Executor,
        log: Logger,
    ) -> None:
        self._engine = engine
        self._executor = executor
        self._log = log
        self._corruption_reporter = corruption_reporter
        self._running_defrag: asyncio.Future[None] | None = None
        self.is_stopped = False
        self.durations = Histogram(LONG_OPERATION_BUCKETS_S)
        """Durations of successful defragmentations, in seconds."""

    @property
    def is_running(self) -> bool:
        """Whether a defragmentation is in progress."""
        return self._running_defrag is not None

    @property
    def is_cheap(self) -> bool:
        """Whether the database is small enough to be defragmented after every compaction."""
        return self._engine.disk_size() < SMALL_DATABASE_BYTES

    def stop(self) -> None:
        """Aborts the defragmentation in progress. Call it only after all writes are flushed."""
        self.is_stopped = True
        if self._running_defrag is not None:
            self._engine.cancel_background_work()

    def start(self) -> "asyncio.Future[None]":
        """Starts a defragmentation unless one is in progress, and returns its future.

        On data that is known to be corrupt, the future fails immediately with an OSError: after
        RocksDB has read a corrupt block in a compaction, it rejects all writes.
        """
        if self._running_defrag is None and self._corruption_reporter.found:
            rejected: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            rejected.set_exception(
                OSError(f"cannot defragment corrupt data: {self._corruption_reporter.last_error}")
            )
            return rejected
        if self._running_defrag is None:
            self._running_defrag = self._start_compaction()
        return self._running_defrag

    def _start_compaction(self) -> "asyncio.Future[None]":
        loop = asyncio.get_running_loop()
        size_before = self._engine.size()
        started_at = loop.time()
        self._log.info("starting defragment", **{"current-db-size-bytes": size_before})
        future = loop.run_in_executor(self._executor, self._engine.compact)

        def finish(done: "asyncio.Future[None]") -> None:
            error = done.exception()
            self._running_defrag = None
            if self.is_stopped:
                return
            if error is not None:
                self._log.warn("failed to defragment", error=str(error))
                return
            self.durations.observe(loop.time() - started_at)
            self._log.info(
                "finished defragmenting directory",
                **{
                    "current-db-size-bytes-diff": self._engine.size() - size_before,
                    "took": loop.time() - started_at,
                },
            )

        future.add_done_callback(finish)
        return future

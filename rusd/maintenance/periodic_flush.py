"""Flushes the backend every few seconds, so that only the latest writes depend on the WAL.

A lost WAL then costs at most these writes. A WAL that was cut before them ends before the backend's
applied index, which recovery rejects (decision 0003).
"""

import asyncio
from concurrent.futures import Executor
from typing import Final

from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.environment import Environment
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.storage.engine import Engine

_FLUSH_INTERVAL_S: Final = 3.0
_FLUSHES_PER_MERGE: Final = 64
_MIN_FREE_BYTES: Final = 32 << 20
"""With less free disk space, no flush is started: RocksDB rejects writes after one has failed."""


class PeriodicFlusher:
    """Flushes the backend if entries were applied, and merges the small files that this creates."""

    def __init__(
        self,
        engine: Engine,
        keyspace: Keyspace,
        executor: Executor,
        environment: Environment,
        log: Logger,
    ) -> None:
        self._engine = engine
        self._keyspace = keyspace
        self._executor = executor
        self._environment = environment
        self._log = log
        self._periodic = PeriodicTask(_FLUSH_INTERVAL_S, self._flush_if_changed)
        self._flush_count = 0
        self.flushed_index = keyspace.consistent_index.log_index
        """The applied index up to which this job has made the backend durable."""

    def start(self) -> None:
        """Starts the timer."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops the timer. A running flush finishes on its thread."""
        self._periodic.stop()

    async def _flush_if_changed(self) -> None:
        applied = self._keyspace.consistent_index.log_index
        if applied != self.flushed_index:
            try:
                await asyncio.get_running_loop().run_in_executor(
                    self._executor, self._flush, applied
                )
            except OSError as error:
                self._log.warn("failed to flush the keyspace", error=error)

    def _flush(self, applied: int) -> None:
        free, _ = self._environment.disk_space(self._engine.path.parent)
        if free < _MIN_FREE_BYTES:
            return
        self._engine.flush()
        self._flush_count += 1
        if self._flush_count % _FLUSHES_PER_MERGE == 0:
            self._engine.merge_small_files()
        self.flushed_index = applied

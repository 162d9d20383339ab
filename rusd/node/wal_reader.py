"""Reads entries back from the WAL, for followers that lag behind the log in memory."""

import asyncio
from functools import partial

from rusd.node.environment import Environment
from rusd.node.replica import Replica
from rusd.raft.message import Entry
from rusd.runtime.log import Logger
from rusd.storage.errors import CorruptWalError
from rusd.storage.wal import Wal


class WalReader:
    """Serves the leader's requests for retained entries on a thread (decision 0013)."""

    def __init__(self, replica: Replica, wal: Wal, environment: Environment, log: Logger) -> None:
        self._replica = replica
        self._wal = wal
        self._log = log
        self._thread = environment.create_executor(1, "log-reader")
        replica.on_load_request.append(self._read)

    def _read(self, member: int, start: int) -> None:
        raw = self._replica.raw
        read = partial(self._wal.read_committed, start, raw.first_index - 1)
        reading = self._replica.loop.run_in_executor(self._thread, read)
        reading.add_done_callback(partial(self._on_read, member, start))

    def _on_read(self, member: int, start: int, reading: "asyncio.Future[list[Entry]]") -> None:
        raw = self._replica.raw
        entries: list[Entry] = []
        try:
            entries = reading.result()
        except (CorruptWalError, OSError) as error:
            if start >= raw.first_retained_index:  # otherwise the segment was rightly deleted
                self._log.warn("failed to read the WAL; followers get a snapshot", error=error)
                raw.release(raw.first_index - 1)
        raw.report_loaded(member, entries)
        self._replica.run()

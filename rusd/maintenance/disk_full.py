"""Keeps a member running while the disk of its WAL is full.

The WAL writer waits for free space, and new writes are rejected. No acknowledged write is lost,
because a write is acknowledged only when it is in the WAL. Applied data can still be read. Until
there is space, the member reports a NOSPACE alarm to its own clients.
"""

import asyncio
from typing import Final

from rusd.node.leader_transfer import Transfer
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import DiskFullError

_AGAIN: Final = 1.0
"""Interval between attempts to transfer leadership."""


class DiskSpace:
    """Rejects writes while the WAL's disk is full. On the leader it also transfers leadership, so
    that the members with free space keep serving.
    """

    def __init__(
        self, pipeline: Proposer, replica: Replica, transfer: Transfer, log: Logger
    ) -> None:
        self._pipeline, self._replica, self._transfer, self._log = pipeline, replica, transfer, log
        self._leaving: asyncio.Task[None] | None = None
        replica.on_room.append(self._changed)

    def stop(self) -> None:
        """Cancels any attempt to transfer leadership."""
        if self._leaving is not None:
            self._leaving.cancel()

    def _changed(self) -> None:
        self.stop()
        missing = self._replica.no_room
        if missing is None:
            self._log.warn("the WAL's disk has free space again; accepting writes")
            self._pipeline.accept()
            return
        self._log.error(
            "the WAL's disk is full; pending writes wait and new writes are rejected",
            error=missing,
            advice="free disk space; the member recovers automatically",
        )
        self._pipeline.refuse(DiskFullError)
        self._leaving = asyncio.get_running_loop().create_task(self._leave())

    async def _leave(self) -> None:
        """Transfers leadership whenever this member has it, until the task is cancelled.

        The target can catch up first, because a leader replicates entries without writing them to
        its own disk.
        """
        while True:
            if self._replica.is_leader and not self._replica.is_only_voter:
                await self._transfer.away()
            await asyncio.sleep(_AGAIN)

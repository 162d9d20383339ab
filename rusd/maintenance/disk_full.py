"""Keeps a member alive while its disk has no room for the log.

The log waits for room, and new writes are refused. No acknowledged write is lost, since a write is
acknowledged only when it is in the log. Reads of applied data go on. Until there is room, the
member shows the alarm NOSPACE to its own clients.
"""

import asyncio
from typing import Final

from rusd.node.leader_transfer import Transfer
from rusd.node.proposer import Pipeline
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import DiskFullError

_AGAIN: Final = 1.0
"""Seconds until a leader that found no successor tries again."""


class DiskSpace:
    """Refuses writes while the log waits for room. A leader hands the lead to another member, so
    that the members with room go on.
    """

    def __init__(
        self, pipeline: Pipeline, replica: Replica, transfer: Transfer, log: Logger
    ) -> None:
        self._pipeline, self._replica, self._transfer, self._log = pipeline, replica, transfer, log
        self._leaving: asyncio.Task[None] | None = None
        replica.on_room.append(self._changed)

    def stop(self) -> None:
        if self._leaving is not None:
            self._leaving.cancel()

    def _changed(self) -> None:
        self.stop()
        missing = self._replica.no_room
        if missing is None:
            self._log.warn("the disk has room for the log again: writes go on")
            self._pipeline.accept()
            return
        self._log.error(
            "the disk has no room for the log: writes wait for it, new ones are refused",
            error=missing,
            advice="make room on the disk; the member goes on by itself",
        )
        self._pipeline.refuse(DiskFullError)
        self._leaving = asyncio.get_running_loop().create_task(self._leave())

    async def _leave(self) -> None:
        """Hands the lead to another member, which can write. Its log can be completed first: a
        leader's entries reach the others without the leader's own disk.
        """
        while True:
            if self._replica.is_leader and not self._replica.is_only_voter:
                await self._transfer.away()
            await asyncio.sleep(_AGAIN)

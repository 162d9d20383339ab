"""Keeps a member running while the disk of its WAL is full.

The WAL writer waits for free space, and new writes are rejected. No acknowledged write is lost,
because a write is acknowledged only when it is in the WAL. Applied data can still be read. Until
there is space, the member reports a NOSPACE alarm to its own clients.
"""

import asyncio
from typing import Final

from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import DiskFullError

_TRANSFER_RETRY_S: Final = 1.0
"""Interval between attempts to transfer leadership."""


class DiskFullHandler:
    """Rejects writes while the WAL's disk is full. On the leader it also transfers leadership, so
    that the members with free space keep serving.
    """

    def __init__(
        self, proposer: Proposer, replica: Replica, leader_transfer: LeaderTransfer, log: Logger
    ) -> None:
        self._proposer, self._replica, self._leader_transfer, self._log = (
            proposer,
            replica,
            leader_transfer,
            log,
        )
        self._transfer_task: asyncio.Task[None] | None = None
        replica.on_disk_full_change.append(self._on_disk_space_change)

    def stop(self) -> None:
        """Cancels any attempt to transfer leadership."""
        if self._transfer_task is not None:
            self._transfer_task.cancel()

    def _on_disk_space_change(self) -> None:
        self.stop()
        disk_full_error = self._replica.disk_full_error
        if disk_full_error is None:
            self._log.warn("the WAL's disk has free space again; accepting writes")
            self._proposer.resume_requests()
            return
        self._log.error(
            "the WAL's disk is full; pending writes wait and new writes are rejected",
            error=disk_full_error,
            advice="free disk space; the member recovers automatically",
        )
        self._proposer.reject_requests(DiskFullError)
        self._transfer_task = asyncio.get_running_loop().create_task(
            self._keep_transferring_leadership()
        )

    async def _keep_transferring_leadership(self) -> None:
        """Transfers leadership whenever this member has it, until the task is cancelled.

        The target can catch up first, because a leader replicates entries without writing them to
        its own disk.
        """
        while True:
            if self._replica.is_leader and not self._replica.is_only_voter:
                await self._leader_transfer.transfer_to_best_voter()
            await asyncio.sleep(_TRANSFER_RETRY_S)

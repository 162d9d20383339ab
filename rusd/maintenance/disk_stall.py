"""Transfers leadership away from a member whose WAL writes have stalled.

Committing needs the disks of a quorum, which need not include the leader's. But while the leader's
disk is stalled, each entry needs the disks of all other members, so one more slow disk would stop
the cluster.
"""

import asyncio
from typing import Final

from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask

_POLL_INTERVAL_S: Final = 0.2
"""Interval between checks of the WAL write in progress."""


class DiskStallMonitor:
    """Detects a stalled WAL write, and transfers leadership if this member is the leader."""

    def __init__(
        self,
        replica: Replica,
        leader_transfer: LeaderTransfer,
        stall_timeout_s: float,
        remediation_log: RemediationLog,
        log: Logger,
    ) -> None:
        """A WAL write counts as stalled after `stall_timeout_s` seconds."""
        self._replica, self._leader_transfer, self._stall_timeout_s = (
            replica,
            leader_transfer,
            stall_timeout_s,
        )
        self._remediation_log, self._log = remediation_log, log
        self._loop = asyncio.get_running_loop()
        self._periodic = PeriodicTask(_POLL_INTERVAL_S, self._poll)
        self._transfer_task: asyncio.Task[None] | None = None
        self._is_stalled = False

    def start(self) -> None:
        """Starts polling the WAL writer."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops polling, and cancels a leader transfer in progress."""
        self._periodic.stop()
        if self._transfer_task is not None:
            self._transfer_task.cancel()

    def _poll(self) -> None:
        replica = self._replica
        is_stalled = (
            replica.is_write_slower_than(self._stall_timeout_s) and replica.disk_full_error is None
        )
        if is_stalled != self._is_stalled:
            self._is_stalled = is_stalled
            if is_stalled:
                self._remediation_log.record(
                    "stalled",
                    "WAL writes are stalled; the other members continue without this disk",
                )
            else:
                self._log.info("WAL writes are no longer stalled")
        if (
            is_stalled
            and replica.is_leader
            and not replica.is_only_voter
            and (self._transfer_task is None or self._transfer_task.done())
        ):
            self._transfer_task = self._loop.create_task(
                self._leader_transfer.transfer_to_best_voter()
            )

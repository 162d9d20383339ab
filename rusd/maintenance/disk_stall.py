"""Transfers leadership away from a member whose WAL writes have stalled.

Committing needs the disks of a quorum, which need not include the leader's. But while the leader's
disk is stalled, each entry needs the disks of all other members, so one more slow disk would stop
the cluster.
"""

import asyncio
from typing import Final

from rusd.node.leader_transfer import Transfer
from rusd.node.remediation_log import Acts
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask

_LOOK: Final = 0.2
"""Interval between checks of the WAL write in progress."""


class SlowDisk:
    """Detects a stalled WAL write, and transfers leadership if this member is the leader."""

    def __init__(
        self, replica: Replica, transfer: Transfer, patience: float, acts: Acts, log: Logger
    ) -> None:
        """A WAL write counts as stalled after `stall_timeout_s` seconds."""
        self._replica, self._transfer, self._patience = replica, transfer, patience
        self._acts, self._log = acts, log
        self._loop = asyncio.get_running_loop()
        self._periodic = PeriodicTask(_LOOK, self._look)
        self._leaving: asyncio.Task[None] | None = None
        self._is_slow = False

    def start(self) -> None:
        """Starts polling the WAL writer."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops polling, and cancels a leader transfer in progress."""
        self._periodic.stop()
        if self._leaving is not None:
            self._leaving.cancel()

    def _look(self) -> None:
        replica = self._replica
        is_slow = replica.writes_since(self._patience) and replica.no_room is None
        if is_slow != self._is_slow:
            self._is_slow = is_slow
            if is_slow:
                self._acts.note(
                    "stalled",
                    "WAL writes are stalled; the other members continue without this disk",
                )
            else:
                self._log.info("WAL writes are no longer stalled")
        if (
            is_slow
            and replica.is_leader
            and not replica.is_only_voter
            and (self._leaving is None or self._leaving.done())
        ):
            self._leaving = self._loop.create_task(self._transfer.away())

"""Hands the lead over while this member's disk stands still.

The cluster needs a majority of disks, and not the leader's. But while that one stands still, each
entry needs the disks of all others: one more slow disk would stop the cluster.
"""

import asyncio
from typing import Final

from rusd.node.leader_transfer import Transfer
from rusd.node.remediation_log import Acts
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask

_LOOK: Final = 0.2
"""Seconds between two looks at the log's write."""


class SlowDisk:
    """Looks at the write of the log that is under way, from `start` to `stop`."""

    def __init__(
        self, replica: Replica, transfer: Transfer, patience: float, acts: Acts, log: Logger
    ) -> None:
        """`patience` is in seconds."""
        self._replica, self._transfer, self._patience = replica, transfer, patience
        self._acts, self._log = acts, log
        self._loop = asyncio.get_running_loop()
        self._periodic = PeriodicTask(_LOOK, self._look)
        self._leaving: asyncio.Task[None] | None = None
        self._is_slow = False

    def start(self) -> None:
        self._periodic.start()

    def stop(self) -> None:
        self._periodic.stop()
        if self._leaving is not None:
            self._leaving.cancel()

    def _look(self) -> None:
        replica = self._replica
        is_slow = replica.writes_since(self._patience) and replica.no_room is None
        if is_slow != self._is_slow:
            self._is_slow = is_slow
            if is_slow:
                self._acts.note("stalled", "the disk stands still: the others go on without it")
            else:
                self._log.info("the log's disk works again")
        if (
            is_slow
            and replica.is_leader
            and not replica.is_only_voter
            and (self._leaving is None or self._leaving.done())
        ):
            self._leaving = self._loop.create_task(self._transfer.away())

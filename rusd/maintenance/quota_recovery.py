"""Reclaims space near the quota and clears the NOSPACE alarm, without an operator.

A compaction is followed by an online defragmentation if the database is small or near its quota.
Near the quota, the member also compacts as far as the auto-compaction retention permits. It never
removes a live key, or history that the retention keeps.

Each member clears its own alarm. The alarm of a member that is down would keep blocking all writes,
although they do not reach that member, so the leader clears it. A member that comes back over its
quota raises the alarm again.
"""

import asyncio
from functools import partial
from typing import Final

from rusd.maintenance.auto_compaction import AutoCompaction
from rusd.maintenance.defrag import Defragmentation
from rusd.maintenance.quota import NEAR, Quota
from rusd.node.proposer import Proposer
from rusd.node.raft_transport import Connections
from rusd.node.remediation_log import Acts
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import NOSPACE
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.alarms import Alarms
from rusd.storage.engine import SMALL

_LOOK: Final = 0.5
"""Interval between checks of the NOSPACE alarms."""
_PATIENCE: Final = 5.0
"""How long a member must be unreachable before the leader clears its alarm."""


class Reclaiming:
    """Compacts and defragments when the database nears its quota, then clears the NOSPACE alarm."""

    def __init__(
        self,
        quota: Quota,
        pipeline: Proposer,
        replica: Replica,
        alarms: Alarms,
        connections: Connections,
        defragmentation: Defragmentation,
        rule: AutoCompaction | None,
        acts: Acts,
        log: Logger,
    ) -> None:
        """`auto_compactor` decides which history may be removed; None if auto-compaction is off."""
        self._quota, self._pipeline, self._replica = quota, pipeline, replica
        self._alarms, self._connections = alarms, connections
        self._defragmentation = defragmentation
        self._rule, self._acts, self._log = rule, acts, log
        self._advised = self._waits = False
        self._owes = True
        """Whether the files may still hold compacted data. Initially true, because the previous
        process may have exited before it defragmented.
        """
        self._periodic = PeriodicTask(_LOOK, self._look, run_at_start=True)
        self._ending: asyncio.Future[object] | None = None
        """The last proposal to clear an alarm. It is done once it is applied."""
        quota.on_near.append(self._compact)

    def start(self) -> None:
        """Starts polling the alarms.

        Call it once the member has applied everything that was committed before it started. An
        alarm that it has at that point is attributed to its quota.
        """
        self._quota.raised |= self._has_alarm()
        self._periodic.start()

    def stop(self) -> None:
        """Stops polling the alarms."""
        self._periodic.stop()

    def swept(self) -> None:
        """Defragments if the database is small or near its quota. Call it after each physical
        compaction.
        """
        size, defragmentation = self._quota.size(), self._defragmentation
        self._owes = True
        if self._waits or not (size < SMALL or size > NEAR * self._quota.most):
            return
        self._owes = False
        # A running defragmentation may have passed the data just removed, so another follows it.
        self._waits = defragmentation.is_under_way
        after = self._go_on if self._waits else partial(self._tell, size)
        defragmentation.start().add_done_callback(after)

    def _go_on(self, _: "asyncio.Future[None]") -> None:
        self._waits = False
        if not self._defragmentation.is_stopped:
            self.swept()

    def _tell(self, before: int, done: "asyncio.Future[None]") -> None:
        """Logs how much space a defragmentation reclaimed, and how much must still be freed."""
        if self._defragmentation.is_stopped or done.exception() is not None:
            return
        size, most = self._quota.size(), self._quota.most
        if before > NEAR * most and size < 0.99 * before:
            freed = _mib(before - size)
            self._acts.note(
                "reclaimed", f"reclaimed {freed} by defragmenting near the quota", size=size
            )
        excess = self._quota.excess()
        if excess:
            self._log.warn(
                f"the NOSPACE alarm remains until {_mib(excess)} more are freed",
                size=size,
                quota=most,
                advice="delete keys and compact, or restart with a larger --quota-backend-bytes",
            )

    def _look(self) -> None:
        """While there is a NOSPACE alarm, reclaims space. Once enough is free, clears one alarm at
        a time.
        """
        if NOSPACE not in self._alarms:
            return
        self._compact()
        if self._quota.excess():
            if self._owes:
                self.swept()
        elif self._ending is None or self._ending.done():
            self._end_alarms()

    def _end_alarms(self) -> None:
        if self._quota.raised and self._has_alarm():
            self._end_alarm(self._replica.id, "the database is below its quota again")
            return
        for member, alarm in self._alarms.raised():
            is_lost = self._connections.has_lost(member, _PATIENCE)
            if alarm == NOSPACE and is_lost and self._replica.in_charge:
                self._end_alarm(member, "that member is down, and the leader is below its quota")
                return

    def _end_alarm(self, member: int, reason: str) -> None:
        def tell(ended: "asyncio.Future[object]") -> None:
            if not ended.cancelled() and ended.result() is None:
                text = f"cleared the NOSPACE alarm: {reason}"
                self._acts.note("disarmed", text, **{"member-id": f"{member:x}"})

        self._ending = self._pipeline.end_alarm(NOSPACE, member)
        self._ending.add_done_callback(tell)

    def _has_alarm(self) -> bool:
        return (self._replica.id, NOSPACE) in self._alarms.raised()

    def _compact(self) -> None:
        """Compacts as far as the retention permits, or warns once that auto-compaction is off."""
        if self._rule is not None:
            self._rule.urge()
        elif not self._advised:
            self._advised = True
            self._log.warn(
                "the database is near its quota, and auto-compaction is off",
                advice="set --auto-compaction-retention=1h to keep one hour of history and reclaim "
                "space automatically; `rusd ctl du` shows what uses the space",
                size=self._quota.size(),
                quota=self._quota.most,
            )


def _mib(size: int) -> str:
    return f"{size / (1 << 20):.1f} MiB"

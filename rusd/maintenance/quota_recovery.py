"""Makes room when the quota is near, and ends the quota's alarm, so that nobody has to.

What a compaction has removed is given back at once where the database is small or the quota near: a
defragmentation goes on beside normal work. When the quota is near, the history goes that the rule
for automatic compactions lets go. No live key, and no history that a rule keeps, is ever removed.

Each member ends its own alarm. When a member is down, its alarm would go on to refuse all writes,
although they do not reach it: the leader ends that alarm. A member that comes back over its quota
raises the alarm again.
"""

import asyncio
from functools import partial
from typing import Final

from rusd.maintenance.auto_compaction import AutoCompaction
from rusd.maintenance.defrag import Defragmentation
from rusd.maintenance.quota import NEAR, Quota
from rusd.node.proposer import Pipeline
from rusd.node.raft_transport import Connections
from rusd.node.remediation_log import Acts
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import NOSPACE
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.alarms import Alarms
from rusd.storage.engine import SMALL

_LOOK: Final = 0.5
"""Seconds between two looks at the alarms."""
_PATIENCE: Final = 5.0
"""Seconds after which a member that cannot be reached counts as down."""


class Reclaiming:
    """Follows the quota and the compactions of one member."""

    def __init__(
        self,
        quota: Quota,
        pipeline: Pipeline,
        replica: Replica,
        alarms: Alarms,
        connections: Connections,
        defragmentation: Defragmentation,
        rule: AutoCompaction | None,
        acts: Acts,
        log: Logger,
    ) -> None:
        """`rule` says which history may go; None if the user has chosen none."""
        self._quota, self._pipeline, self._replica = quota, pipeline, replica
        self._alarms, self._connections = alarms, connections
        self._defragmentation = defragmentation
        self._rule, self._acts, self._log = rule, acts, log
        self._advised = self._waits = False
        self._owes = True
        """Whether files may still hold what a compaction has removed. True at the start: the last
        process may have ended too early to give the space back."""
        self._periodic = PeriodicTask(_LOOK, self._look, run_at_start=True)
        self._ending: asyncio.Future[object] | None = None
        """The proposal to end an alarm, until it is applied."""
        quota.on_near.append(self._compact)

    def start(self) -> None:
        """Begins to look at the alarms. To be called when all is applied that was committed before
        the member's start: if it has an alarm then, its quota has raised it.
        """
        self._quota.raised |= self._has_alarm()
        self._periodic.start()

    def stop(self) -> None:
        self._periodic.stop()

    def swept(self) -> None:
        """To be called when a compaction has removed the old history from the tables."""
        size, defragmentation = self._quota.size(), self._defragmentation
        self._owes = True
        if self._waits or not (size < SMALL or size > NEAR * self._quota.most):
            return
        self._owes = False
        # One that is under way may have passed what was removed just now: another one follows it.
        self._waits = defragmentation.is_under_way
        after = self._go_on if self._waits else partial(self._tell, size)
        defragmentation.start().add_done_callback(after)

    def _go_on(self, _: "asyncio.Future[None]") -> None:
        self._waits = False
        if not self._defragmentation.is_stopped:
            self.swept()

    def _tell(self, before: int, done: "asyncio.Future[None]") -> None:
        """Says how much space a defragmentation gave back, and what is still missing."""
        if self._defragmentation.is_stopped or done.exception() is not None:
            return
        size, most = self._quota.size(), self._quota.most
        if before > NEAR * most and size < 0.99 * before:
            freed = _mib(before - size)
            self._acts.note("reclaimed", f"gave back {freed}: the quota was near", size=size)
        excess = self._quota.excess()
        if excess:
            self._log.warn(
                f"the quota's alarm stays until {_mib(excess)} more are free",
                size=size,
                quota=most,
                advice="delete what is not needed, and compact; or start with a larger quota",
            )

    def _look(self) -> None:
        """Ends alarms when there is room, one at a time."""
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
            self._end_alarm(self._replica.id, "there is room again")
            return
        for member, alarm in self._alarms.raised():
            is_lost = self._connections.has_lost(member, _PATIENCE)
            if alarm == NOSPACE and is_lost and self._replica.in_charge:
                self._end_alarm(member, "that member is down, and the others have room")
                return

    def _end_alarm(self, member: int, reason: str) -> None:
        def tell(ended: "asyncio.Future[object]") -> None:
            if not ended.cancelled() and ended.result() is None:
                text = f"ended the quota's alarm: {reason}"
                self._acts.note("disarmed", text, **{"member-id": f"{member:x}"})

        self._ending = self._pipeline.end_alarm(NOSPACE, member)
        self._ending.add_done_callback(tell)

    def _has_alarm(self) -> bool:
        return (self._replica.id, NOSPACE) in self._alarms.raised()

    def _compact(self) -> None:
        """The quota is near, or exceeded."""
        if self._rule is not None:
            self._rule.urge()
        elif not self._advised:
            self._advised = True
            self._log.warn(
                "the quota is near, and no rule says which history may go",
                advice="--auto-compaction-retention=1h keeps an hour of it, and the member makes "
                "room by itself; `rusd ctl du` shows what takes the space",
                size=self._quota.size(),
                quota=self._quota.most,
            )


def _mib(size: int) -> str:
    return f"{size / (1 << 20):.1f} MiB"

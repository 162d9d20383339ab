"""The space quota: raises the NOSPACE alarm when the data grows over it."""

import sys
from collections.abc import Callable
from typing import Final

from rusd.mvcc.keyspace import Keyspace
from rusd.node.proposer import Pipeline
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import NOSPACE
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import Alarms

DEFAULT: Final = 2 << 30
NEAR: Final = 0.8
"""Part of the quota from which on the member makes room."""
_ROOM: Final = 0.9
"""Part of the quota below which the alarm ends."""
_STRIDE: Final = 1 << 20
"""Bytes of log after which the size is looked at again, at the latest."""
_LEAST_STRIDE: Final = 4 << 10
_SHARE: Final = 4
"""Near the quota, the size is looked at again when 1/_SHARE of the space left may be used up."""


class Quota:
    """Watches the size of the data against a bound in bytes."""

    def __init__(
        self,
        pipeline: Pipeline,
        replica: Replica,
        keyspace: Keyspace,
        alarms: Alarms,
        size: Callable[[], int],
        most: int,
        log: Logger,
    ) -> None:
        """`most` is --quota-backend-bytes: 0 for the default, negative for no quota."""
        self._pipeline, self._replica, self.size, self._log = pipeline, replica, size, log
        self._alarms, self._counters = alarms, keyspace.counters
        self.most = sys.maxsize if most < 0 else most or DEFAULT
        self.raised = False
        """Whether this member's alarm is the quota's, and not one that a client has raised."""
        self.on_near: list[Callable[[], None]] = []
        """Called when the size is found to be near the quota, or over it."""
        self._next = 0
        """Bytes of log at which the size is looked at next; 0: at the next put."""
        self._puts = self._counters.puts

    def check(self) -> None:
        """To be called after each entry; usually one comparison. The data grows by about two bytes
        for each byte of log, so the alarm comes a few puts late at most.
        """
        if NOSPACE in self._alarms:
            # After the alarm is cleared, the next put can raise it again; a compaction, which makes
            # room, cannot.
            self._next, self._puts = 0, self._counters.puts
        elif self._replica.applied_bytes >= self._next and (
            self._next or self._counters.puts != self._puts
        ):
            size = self.size()
            stride = min(_STRIDE, max(_LEAST_STRIDE, (self.most - size) // _SHARE))
            self._next = self._replica.applied_bytes + stride
            if size > NEAR * self.most:
                for follow_up in self.on_near:
                    follow_up()
            if size > self.most:
                self._raise_alarm(size)

    def excess(self) -> int:
        """Bytes that must go before the alarm ends; 0 while there is none."""
        return max(0, self.size() - int(_ROOM * self.most)) if NOSPACE in self._alarms else 0

    def _raise_alarm(self, size: int) -> None:
        self._log.warn(
            "raising an alarm: the quota is exceeded",
            size=size,
            quota=self.most,
            advice="delete what is not needed, and compact: then the member gives the space back, "
            "and ends the alarm. Or start with a larger quota",
        )
        self.raised = True
        self._pipeline.raise_alarm(NOSPACE, self._replica.id)

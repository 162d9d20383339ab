"""The space quota (`--quota-backend-bytes`): raises the NOSPACE alarm when the database
exceeds it.
"""

import sys
from collections.abc import Callable
from typing import Final

from rusd.mvcc.keyspace import Keyspace
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import NOSPACE
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import Alarms

DEFAULT: Final = 2 << 30
"""etcd's default for `--quota-backend-bytes`."""
NEAR: Final = 0.8
"""Fraction of the quota above which the member starts to reclaim space."""
_ROOM: Final = 0.9
"""Fraction of the quota below which the alarm is cleared."""
_STRIDE: Final = 1 << 20
"""Maximum bytes of applied log entries between two checks of the database size."""
_LEAST_STRIDE: Final = 4 << 10
_SHARE: Final = 4
"""Near the quota, the size is checked after log entries of the remaining space divided by this."""


class Quota:
    """Checks the database size as entries are applied, and raises the NOSPACE alarm when it exceeds
    the quota.
    """

    def __init__(
        self,
        pipeline: Proposer,
        replica: Replica,
        keyspace: Keyspace,
        alarms: Alarms,
        size: Callable[[], int],
        most: int,
        log: Logger,
    ) -> None:
        """`db_size` returns bytes. `quota_bytes` is `--quota-backend-bytes`: 0 for the default,
        negative for no quota.
        """
        self._pipeline, self._replica, self.size, self._log = pipeline, replica, size, log
        self._alarms, self._counters = alarms, keyspace.counters
        self.most = sys.maxsize if most < 0 else most or DEFAULT
        self.raised = False
        """Whether the quota, and not a client, raised this member's NOSPACE alarm."""
        self.on_near: list[Callable[[], None]] = []
        """Called whenever a check finds the database near or over the quota."""
        self._next = 0
        """The value of `Replica.applied_bytes` at which to check next; 0 means after the
        next put.
        """
        self._puts = self._counters.puts

    def check(self) -> None:
        """Checks the database size if that is due. Call it after each applied entry.

        It usually costs one comparison. The database grows by about two bytes per byte of log, so
        the alarm is at most a few puts late.
        """
        if NOSPACE in self._alarms:
            # After the alarm is cleared, the next put can raise it again. A compaction, which frees
            # space, cannot.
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
        """Returns the bytes to free before the NOSPACE alarm can be cleared; 0 without an alarm."""
        return max(0, self.size() - int(_ROOM * self.most)) if NOSPACE in self._alarms else 0

    def _raise_alarm(self, size: int) -> None:
        self._log.warn(
            "database space exceeded; raising the NOSPACE alarm",
            size=size,
            quota=self.most,
            advice="delete keys and compact; the member then defragments and clears the alarm. "
            "Or restart with a larger --quota-backend-bytes",
        )
        self.raised = True
        self._pipeline.raise_alarm(NOSPACE, self._replica.id)

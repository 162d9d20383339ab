"""Automatic compaction (`--auto-compaction-mode`): retains the history of a period, or a number of
revisions.
"""

import asyncio
from collections import deque
from functools import partial
from typing import Final, Protocol

from rusd.mvcc.keyspace import Keyspace
from rusd.node.proposal import Proposal
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import CompactionRequest
from rusd.runtime.log import Logger
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.entry import Kind

_HOUR: Final = 3600.0
_REVISION_INTERVAL: Final = 300.0


class Policy(Protocol):
    """Decides when to compact automatically, and at which revision. Times are in seconds."""

    interval: float
    """Seconds between two calls of `due_revision`."""

    def due(self, now: float, revision: int, /) -> int:
        """Returns the revision to compact at now, or 0. `revision` is the current revision."""

    def allowed(self, now: float, revision: int, /) -> int:
        """Returns the highest revision that the retention permits compacting at, even if no
        compaction is due yet; 0 if there is none.
        """

    def compacted(self, now: float, revision: int, /) -> None:
        """Records that a compaction at `revision` has succeeded."""


class Periodic:
    """Retains the history of the last period (`--auto-compaction-mode=periodic`).

    The first compaction is one period after the start. After that it compacts once per period, or
    once per hour if the period is longer.
    """

    def __init__(self, period: float, now: float) -> None:
        """`period` and `now`, the event loop's time, are in seconds."""
        self.interval = min(period, _HOUR) / 10
        self._period, self._pause = period, min(period, _HOUR)
        self._samples: deque[tuple[float, int]] = deque()
        self._compacted_at, self._compacted = now, 0

    def due(self, now: float, revision: int) -> int:
        samples = self._samples
        samples.append((now, revision))
        while len(samples) > 1 and samples[1][0] <= now - self._period:
            samples.popleft()
        sampled_at, target = samples[0]
        if (
            sampled_at > now - self._period
            or now - self._compacted_at < self._pause
            or target == self._compacted
        ):
            return 0
        return target

    def allowed(self, now: float, _revision: int) -> int:
        older = [revision for at, revision in self._samples if at <= now - self._period]
        return older[-1] if older else 0

    def compacted(self, now: float, revision: int) -> None:
        self._compacted_at, self._compacted = now, revision


class Revisions:
    """Retains the last `retention` revisions (`--auto-compaction-mode=revision`), and compacts
    every five minutes.
    """

    interval = _REVISION_INTERVAL

    def __init__(self, retention: int) -> None:
        self._retention, self._compacted = retention, 0

    def due(self, _now: float, revision: int, /) -> int:
        target = self.allowed(_now, revision)
        return target if target > self._compacted else 0

    def allowed(self, _now: float, revision: int, /) -> int:
        return max(0, revision - self._retention)

    def compacted(self, _now: float, revision: int, /) -> None:
        self._compacted = revision


class AutoCompaction:
    """Proposes the compactions that a `CompactionPolicy` calls for, while this member is the
    leader.
    """

    def __init__(
        self, policy: Policy, pipeline: Proposer, replica: Replica, keyspace: Keyspace, log: Logger
    ) -> None:
        self._policy, self._pipeline, self._log = policy, pipeline, log
        self._replica, self._keyspace = replica, keyspace
        self._loop = asyncio.get_running_loop()
        self._is_under_way = False
        self._periodic = PeriodicTask(
            policy.interval, lambda: self.check(self._loop.time()), run_at_start=True
        )

    def start(self) -> None:
        """Starts polling the policy."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops polling. A compaction that was already proposed is not withdrawn."""
        self._periodic.stop()

    def check(self, now: float) -> None:
        """Proposes a compaction if one is due at loop time `now` and this member is the leader."""
        keyspace = self._keyspace
        target = self._policy.due(now, keyspace.revision)
        if not target:
            return
        if target <= keyspace.compacted:
            self._policy.compacted(now, target)
            return
        self._propose(now, target)

    def urge(self) -> None:
        """Compacts ahead of schedule, as far as the retention permits. Used near the
        space quota.
        """
        now, keyspace = self._loop.time(), self._keyspace
        target = self._policy.allowed(now, keyspace.revision)
        if target > keyspace.compacted and not self._is_under_way:
            self._propose(now, target)

    def _propose(self, now: float, target: int) -> None:
        if not self._replica.is_leader:
            return
        self._is_under_way = True
        self._log.info("starting auto compaction", revision=target)
        request = CompactionRequest(revision=target)
        proposal = Proposal()
        proposal.failure.add_done_callback(partial(self._ended, now, target))
        self._pipeline.propose(Kind.COMPACT, request.SerializeToString(), request, proposal, 0)

    def _ended(self, now: float, revision: int, failure: "asyncio.Future[object]") -> None:
        self._is_under_way = False
        reason = failure.result()
        if reason is None:
            self._policy.compacted(now, revision)
            self._log.info("completed auto compaction", revision=revision)
        else:
            text = "failed auto compaction; will retry"
            self._log.warn(text, revision=revision, error=str(reason))

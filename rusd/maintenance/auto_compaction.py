"""Automatic compaction (`--auto-compaction-mode`): retains the history of a period, or a number of
revisions.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from rusd.config import Config
from rusd.maintenance.job import MemberJob, Parts
from rusd.node.proposal import ProposalWaiter
from rusd.pb.rpc_pb2 import CompactionRequest
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.entry import RequestKind

_HOUR_S: Final = 3600.0
_REVISION_MODE_INTERVAL_S: Final = 300.0


class CompactionPolicy(Protocol):
    """Decides when to compact automatically, and at which revision. Times are in seconds."""

    interval: float
    """Seconds between two calls of `due_revision`."""

    def due_revision(self, now: float, revision: int, /) -> int:
        """Returns the revision to compact at now, or 0. `revision` is the current revision."""

    def max_compactable_revision(self, now: float, revision: int, /) -> int:
        """Returns the highest revision that the retention permits compacting at, even if no
        compaction is due yet; 0 if there is none.
        """

    def record_compaction(self, now: float, revision: int, /) -> None:
        """Records that a compaction at `revision` has succeeded."""


class _RevisionSample(NamedTuple):
    at: float
    revision: int


class PeriodicPolicy:
    """Retains the history of the last period (`--auto-compaction-mode=periodic`).

    The first compaction is one period after the start. After that it compacts once per period, or
    once per hour if the period is longer.
    """

    def __init__(self, period: float, now: float, previous: object = None) -> None:
        """`period` is how long old revisions are retained, in seconds. `now` is the event loop's
        current time. If `previous` is a policy of this class, its samples are kept, so that a
        changed retention takes effect without another full period of waiting.
        """
        self.interval = min(period, _HOUR_S) / 10
        self._period_s = period
        self._min_gap_s = min(period, _HOUR_S)
        self._revision_samples: deque[_RevisionSample] = deque()
        self._compacted_at = now
        self._compacted_revision = 0
        if isinstance(previous, PeriodicPolicy):
            self._revision_samples = previous._revision_samples
            self._compacted_at = previous._compacted_at

    def due_revision(self, now: float, revision: int) -> int:
        samples = self._revision_samples
        samples.append(_RevisionSample(now, revision))
        while len(samples) > 1 and samples[1].at <= now - self._period_s:
            samples.popleft()
        sampled_at, target = samples[0]
        if (
            sampled_at > now - self._period_s
            or now - self._compacted_at < self._min_gap_s
            or target == self._compacted_revision
        ):
            return 0
        return target

    def max_compactable_revision(self, now: float, _revision: int) -> int:
        # Safety: return only a revision that was already current one retention period ago, because
        # clients rely on the history within that period.
        older = [revision for at, revision in self._revision_samples if at <= now - self._period_s]
        return older[-1] if older else 0

    def record_compaction(self, now: float, revision: int) -> None:
        self._compacted_at = now
        self._compacted_revision = revision


class RevisionPolicy:
    """Retains the last `retention` revisions (`--auto-compaction-mode=revision`), and compacts
    every five minutes.
    """

    interval = _REVISION_MODE_INTERVAL_S

    def __init__(self, retention: int) -> None:
        self._retention = retention
        self._compacted_revision = 0

    def due_revision(self, _now: float, revision: int, /) -> int:
        target = self.max_compactable_revision(_now, revision)
        return target if target > self._compacted_revision else 0

    def max_compactable_revision(self, _now: float, revision: int, /) -> int:
        return max(0, revision - self._retention)

    def record_compaction(self, _now: float, revision: int, /) -> None:
        self._compacted_revision = revision


class AutoCompactor(MemberJob):
    """Proposes the compactions that a `CompactionPolicy` calls for, while this member is the
    leader.
    """

    def __init__(
        self,
        parts: Parts,
        policy: CompactionPolicy | None = None,
        may_compact: Callable[[], bool] = lambda: True,
    ) -> None:
        """Without a `policy`, auto-compaction is off until `configure` turns it on. `may_compact`
        returns whether the retention is known to be the cluster's.
        """
        super().__init__(parts)
        self._policy = policy
        self._may_compact = may_compact
        self._retention = (0.0, 0)
        self._is_proposal_in_flight = False
        self._is_started = False
        self._timer: PeriodicTask | None = None

    @property
    def is_enabled(self) -> bool:
        """Whether auto-compaction is on."""
        return self._policy is not None

    def configure(self, config: Config) -> None:
        """Switches to the retention in `config`."""
        seconds = config.auto_compaction_period
        revisions = config.auto_compaction_revisions
        if (seconds, revisions) == self._retention:
            return
        self._retention = seconds, revisions
        if seconds:
            self._policy = PeriodicPolicy(seconds, self._loop.time(), self._policy)
        else:
            self._policy = RevisionPolicy(revisions) if revisions else None
        if self._is_started:
            # This runs while an entry is applied, and the first step may propose another one.
            self._loop.call_soon(self._restart_timer)

    def start(self) -> None:
        self._is_started = True
        self._restart_timer()

    def stop(self) -> None:
        self._is_started = False
        self._restart_timer()

    def _restart_timer(self) -> None:
        if self._timer is not None:
            self._timer.stop()
        if self._is_started and self._policy is not None:
            self._timer = PeriodicTask(
                self._policy.interval,
                lambda: self.compact_if_due(self._loop.time()),
                run_at_start=True,
            )
            self._timer.start()

    def compact_if_due(self, now: float) -> None:
        """Proposes a compaction if one is due at loop time `now` and this member is the leader."""
        if self._policy is None:
            return
        keyspace = self._keyspace
        target = self._policy.due_revision(now, keyspace.revision)
        if not target:
            return
        if target <= keyspace.compacted_revision:
            self._policy.record_compaction(now, target)
            return
        self._propose(now, target)

    def compact_early(self) -> None:
        """Compacts ahead of schedule, as far as the retention permits. Used near the
        space quota.
        """
        if self._policy is None:
            return
        now = self._loop.time()
        keyspace = self._keyspace
        # Even if the database is near or over its space quota, the compaction must keep the history
        # that the configured retention promises to clients.
        target = self._policy.max_compactable_revision(now, keyspace.revision)
        if target > keyspace.compacted_revision and not self._is_proposal_in_flight:
            self._propose(now, target)

    def _propose(self, now: float, target: int) -> None:
        # Only the leader of a writable cluster proposes compactions. A standby copies those of its
        # source instead. A leader that is not ready may not have applied the latest retention.
        if not (self._replica.is_ready_leader and self._role.is_writable):
            return
        # Safety: this member's own retention may be shorter than the cluster's.
        if not self._may_compact():
            self._throttle.event(
                "warn",
                "retention-unknown",
                "postponing auto compaction until all voters run this release and have reported "
                "their retention",
            )
            return
        self._is_proposal_in_flight = True
        self._log.info("starting auto compaction", revision=target)
        request = CompactionRequest(revision=target)
        proposal = ProposalWaiter()
        proposal.failure.add_done_callback(partial(self._on_proposal_done, now, target))
        self._proposer.propose(
            RequestKind.COMPACT, request.SerializeToString(), request, proposal, 0
        )

    def _on_proposal_done(
        self, now: float, revision: int, failure: "asyncio.Future[object]"
    ) -> None:
        self._is_proposal_in_flight = False
        reason = failure.result()
        if reason is None:
            if self._policy is not None:
                self._policy.record_compaction(now, revision)
            self._log.info("completed auto compaction", revision=revision)
        else:
            text = "failed auto compaction; will retry"
            self._log.warn(text, revision=revision, error=str(reason))

"""The hooks of a background job, and the parts of the member that it works on.

A job has the form of an extension (`rusd.server.extension`), but belongs to the core.
`rusd.server.jobs` lists all jobs.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path

from rusd.config import Config
from rusd.diagnosis.findings import Finding
from rusd.maintenance.diagnostics import FindingSource
from rusd.node.environment import Environment
from rusd.node.error_reporter import CorruptionReporter
from rusd.node.leadership.links import LinkMonitor
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.proposer import Proposer
from rusd.node.raft_transport import RaftTransport
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.peers.keys import KeyRing
from rusd.peers.transport import PeerTransport
from rusd.runtime.log import Logger
from rusd.runtime.log.throttle import LogThrottle
from rusd.runtime.metric_family import MetricFamily
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.apply import Applier
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal


class Job:
    """Background work of a member. A job overrides the hooks that it needs."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._schedule: list[PeriodicTask] = []

    def _every(
        self,
        interval_s: float,
        step: Callable[[], Awaitable[None] | None],
        *,
        run_at_start: bool = False,
    ) -> PeriodicTask:
        """Schedules `step` to repeat between `start` and `stop`. See `PeriodicTask`."""
        self._schedule.append(task := PeriodicTask(interval_s, step, run_at_start=run_at_start))
        return task

    async def check_before_serving(self) -> None:
        """Raises an error to keep a member that has caught up from serving."""

    def start(self) -> None:
        """Starts the job's periodic steps."""
        for task in self._schedule:
            task.start()

    def findings(self) -> Iterable[Finding]:
        """Returns the problems that the job knows of, for `rusd doctor` and the log."""
        return ()

    def finding_sources(self) -> Sequence[FindingSource]:
        """Returns the job's checks, if they are several or read a disk."""
        return [self.findings]

    def metrics(self) -> Sequence[MetricFamily]:
        """Returns the job's metrics. Called once."""
        return ()

    def stop(self) -> None:
        """Cancels the job's periodic steps, including one that is in progress."""
        for task in self._schedule:
            task.stop()

    async def close(self) -> None:
        """Waits until the job's threads no longer use the data directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The parts of a member that are finished before its jobs are created."""

    config: Config
    environment: Environment
    log: Logger
    throttle: LogThrottle
    remediation_log: RemediationLog
    engine: Engine
    wal: Wal
    applier: Applier
    corruption_reporter: CorruptionReporter
    executor: Executor
    replica: Replica
    proposer: Proposer
    reads: ReadIndexBatcher
    peers: PeerTransport
    raft_transport: RaftTransport
    keys: KeyRing
    links: LinkMonitor
    leadership: LeadershipPolicy


class MemberJob(Job):
    """A job that has all the `Parts` of its member as attributes."""

    def __init__(self, parts: Parts) -> None:
        super().__init__()
        self._config = parts.config
        self._data_dir = Path(parts.config.data_dir)
        self._environment = parts.environment
        self._log = parts.log
        self._throttle = parts.throttle
        self._remediation_log = parts.remediation_log
        self._engine = parts.engine
        self._wal = parts.wal
        self._applier = parts.applier
        self._keyspace = parts.applier.keyspace
        self._membership = parts.applier.membership
        self._alarms = parts.applier.alarms
        self._auth = parts.applier.authorizer.store
        self._role = parts.applier.role
        self._feature_level = parts.applier.feature_level
        self._corruption_reporter = parts.corruption_reporter
        self._executor = parts.executor
        self._replica = parts.replica
        self._proposer = parts.proposer
        self._reads = parts.reads
        self._peers = parts.peers
        self._raft_transport = parts.raft_transport
        self._keys = parts.keys
        self._links = parts.links
        self._leadership = parts.leadership

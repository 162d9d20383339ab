"""The part of a member that holds its data. It knows nothing of Raft's progress or of peers."""

import asyncio
from collections.abc import Callable
from typing import Any

from rusd.auth.store import AuthIdentity
from rusd.mvcc.store.disk_reader import READ_THREADS
from rusd.mvcc.watch.hub import WatchHub
from rusd.node.environment import Environment
from rusd.node.error_reporter import CorruptionReporter
from rusd.runtime.log import Logger
from rusd.server.change_log import log_administrative_changes
from rusd.statemachine.apply import Applier, LeaseDeletion
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal


class Storage:
    """A member's WAL and database, and the state machine that was recovered from them.

    Installing a snapshot replaces the contents of these objects, never the objects themselves, so
    components may keep references to them.
    """

    def __init__(
        self, engine: Engine, wal: Wal, applier: Applier, environment: Environment, log: Logger
    ) -> None:
        """The caller closes `engine` and `wal`, after `stop_threads`."""
        self.engine = engine
        self.wal = wal
        self.applier = applier
        self.keyspace = applier.keyspace
        self.lessor = applier.lessor
        self.membership = applier.membership
        self.role = applier.role
        self.alarms = applier.alarms
        self.feature_level = applier.feature_level
        self.auth_applier = applier.auth_applier
        self.auth_store = applier.authorizer.store
        self.archive = applier.archive
        self.settings = applier.settings
        self.authorizer = applier.authorizer
        log_administrative_changes(applier, log)
        self.watchers = WatchHub(self.keyspace, environment.watch_clock)
        self.corruption_reporter = CorruptionReporter(log, environment.now)
        self.keyspace.subscribe_to_read_errors(self.corruption_reporter.report)
        self.executor = environment.create_executor(2, "background")
        """The threads for blocking work on the data directory, such as flushes."""
        self.keyspace.disk.start(
            environment.create_executor(READ_THREADS, "read"),
            environment.count_sleeps,
            environment.delay_read,
        )

    def check_permission(self, kind: int, identity: AuthIdentity | None, request: Any) -> None:
        """See `ReplicatedState.check_permission`."""
        self.applier.permission_checks[kind](identity, request)

    def observe_lease_deletions(self, observe: Callable[[LeaseDeletion], None]) -> None:
        """See `ReplicatedState.observe_lease_deletions`."""
        self.applier.on_lease_deletion.append(observe)

    def stop_threads(self) -> None:
        """Waits until no thread uses the database."""
        self.keyspace.disk.stop()
        self.executor.shutdown()

    async def flush(self) -> None:
        """Makes the changes of all applied entries durable in the database."""
        await asyncio.get_running_loop().run_in_executor(self.executor, self.engine.flush)

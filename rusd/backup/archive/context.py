"""The member's components that the archive depends on, and the member's object store client."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from rusd.auth.store import AuthStore
from rusd.backup.archive.clock import CommitTimes
from rusd.backup.archive.errors import ArchiveError
from rusd.mvcc.keyspace import Keyspace
from rusd.node.environment import Environment
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.runtime.log import Logger
from rusd.statemachine.archive import ArchiveRows, ArchiveUpdate
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import Membership
from rusd.storage.engine import Engine
from rusd.storage.objectstore.interface import ObjectStore, StoreError

T = TypeVar("T")

_STORE_RETRY_TIMEOUT_S: Final = 5.0
"""For how long the store's client retries a request before the member reports a failure."""


@dataclass(slots=True)
class ArchiveCounters:
    """The archive's metrics, since the member started."""

    spooled_bytes: int = 0
    """The size of the segments that are waiting for upload."""
    written_bytes: int = 0
    failures: int = 0


@dataclass(frozen=True, slots=True)
class ArchiveContext:
    """The parts of a member that the archive uses."""

    keyspace: Keyspace
    lessor: Lessor
    membership: Membership
    auth_store: AuthStore
    level: FeatureLevel
    rows: ArchiveRows
    """The archive's replicated state."""
    engine: Engine
    pipeline: Proposer
    replica: Replica
    reads: ReadIndexBatcher
    times: CommitTimes
    environment: Environment
    threads: Executor
    """A thread pool reserved for the archive, because the store may block its threads."""
    directory: Path
    """A directory for temporary files. It is emptied whenever this member starts to write."""
    spool_limit_bytes: int
    """The limit on the size of segments that wait for upload, in bytes."""
    key_file: str
    counters: ArchiveCounters
    events: RemediationLog
    log: Logger

    def run(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        """Runs blocking work on a thread."""
        return asyncio.get_running_loop().run_in_executor(self.threads, work)

    async def update_row(self, update: ArchiveUpdate) -> None:
        """Commits a change of the archive's replicated state. Raises ArchiveError."""
        proposal = ProposalWaiter()
        self.pipeline.propose(RequestKind.ARCHIVE, update.encode(), update, proposal, 0)
        await proposal.failure
        if self.rows.values[update.name] != update.value:
            raise ArchiveError("the cluster did not commit the archive's settings")


class StoreClient:
    """Runs requests to one object store on threads."""

    def __init__(self, context: ArchiveContext, url: str, may_create: bool) -> None:
        """`may_create` says whether to create the directory of a `file://` URL."""
        self._context, self.url, self._may_create = context, url, may_create
        self._store: ObjectStore | None = None
        self._opening = asyncio.Lock()

    async def run(self, work: Callable[[ObjectStore], T]) -> T:
        """Calls `work` with the store on a thread. Raises StoreError, and what `work` raises."""
        context = self._context
        try:
            async with self._opening:
                if self._store is None:
                    self._store = await context.run(self._open)
            return await context.run(partial(work, self._store))
        except StoreError:
            context.counters.failures += 1
            raise

    def _open(self) -> ObjectStore:
        return self._context.environment.open_object_store(
            self.url, _STORE_RETRY_TIMEOUT_S, self._may_create
        )

    def close(self) -> None:
        """Aborts the requests in progress."""
        if self._store is not None:
            self._store.close()

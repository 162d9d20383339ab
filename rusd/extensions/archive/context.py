"""The member's components that the archive depends on, and the member's object store client."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from rusd.auth.store import AuthStore
from rusd.extensions.archive.clock import CommitTimes
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.limits import ArchiveLimits
from rusd.extensions.archive.objectstore.interface import ObjectStore, StoreError
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.credential_hooks import CredentialHooks
from rusd.node.environment import Environment
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.node.role import ClusterRole
from rusd.pb.archive_pb2 import Settings, Timeline
from rusd.peers.transport import PeerTransport
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import AlarmStore
from rusd.statemachine.archive import SETTINGS_ROW, TIMELINE_ROW, ArchiveRows, ArchiveUpdate
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import Membership
from rusd.storage.engine import Engine

T = TypeVar("T")
StoreOpener = Callable[[str, float, bool], ObjectStore]
"""Opens the object store of an archive. See `open_store` for the arguments."""

_HISTORY_HOLD_LEVEL: Final = 3
_STORE_RETRY_TIMEOUT_S: Final = 5.0
"""How long a failing object store request is retried before the member reports an archive
failure.
"""


@dataclass(slots=True)
class ArchiveCounters:
    """The archive's metrics, since the member started."""

    spooled_bytes: int = 0
    """The total size of the archive segments that are queued for upload to the object store."""
    written_bytes: int = 0
    failures: int = 0


@dataclass(frozen=True, slots=True)
class ArchiveContext:
    """The parts of a member that the archive uses."""

    keyspace: Keyspace
    lessor: Lessor
    membership: Membership
    alarms: AlarmStore
    auth_store: AuthStore
    role: ClusterRole
    replicated_state: ArchiveRows
    """The archive's Raft-replicated state: the cluster's archive settings and the current
    timeline.
    """
    cluster_settings: ClusterSettings
    credentials: CredentialHooks
    feature_level: FeatureLevel
    engine: Engine
    peers: PeerTransport
    proposer: Proposer
    replica: Replica
    reads: ReadIndexBatcher
    commit_times: CommitTimes
    environment: Environment
    open_store: StoreOpener
    limits: ArchiveLimits
    threads: Executor
    """A thread pool reserved for the archive, because a slow object store can block its threads for
    a long time.
    """
    temporary_dir: Path
    """The directory for the archive's temporary files. It is emptied each time this member starts
    writing the archive.
    """
    spool_limit_bytes: int
    """The limit on the size of segments that wait for upload, in bytes."""
    key_file: str
    counters: ArchiveCounters
    remediation_log: RemediationLog
    log: Logger
    uploads: set[asyncio.Future[None]] = field(default_factory=set)
    """The segment uploads in progress. They outlive the session that has started them."""

    @property
    def settings(self) -> Settings:
        """The cluster's archive settings; empty if it has no archive."""
        return Settings.FromString(self.replicated_state.values[SETTINGS_ROW])

    @property
    def timeline(self) -> Timeline:
        """The timeline that the cluster writes to; without a name if there is none yet."""
        return Timeline.FromString(self.replicated_state.values[TIMELINE_ROW])

    @property
    def other_members(self) -> list[int]:
        """The IDs of all members but this one."""
        return sorted(self.membership.members.keys() - {self.replica.id})

    @property
    def can_hold_history(self) -> bool:
        """Whether every member records how far its physical compaction has come. Only then can
        compacted events be archived.
        """
        return self.feature_level.number >= _HISTORY_HOLD_LEVEL

    def run_in_thread(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        """Runs the blocking function `work` on the archive's thread pool, and returns a future for
        its result.
        """
        return asyncio.get_running_loop().run_in_executor(self.threads, work)

    async def update_row(self, update: ArchiveUpdate) -> None:
        """Proposes `update`, a compare-and-swap of the archive settings or the current timeline,
        through Raft, and waits for the result. Raises ArchiveError if it did not take effect.
        """
        proposal = ProposalWaiter()
        self.proposer.propose(RequestKind.ARCHIVE, update.encode(), update, proposal, 0)
        await proposal.failure
        if self.replicated_state.values[update.name] != update.value:
            raise ArchiveError("the cluster did not commit the archive's settings")


class StoreClient:
    """An asyncio wrapper for an object store: it opens the store on first use, and runs its
    blocking requests on threads.
    """

    def __init__(self, context: ArchiveContext, url: str, may_create: bool) -> None:
        """Creates a client for the object store at `url`, without connecting yet. If `may_create`
        is true, the missing directory of a `file://` URL is created.
        """
        self._context = context
        self.url = url
        self._may_create = may_create
        self._store: ObjectStore | None = None
        self._open_lock = asyncio.Lock()

    async def run(self, work: Callable[[ObjectStore], T]) -> T:
        """Calls `work` with the store on a thread. Raises StoreError, and what `work` raises."""
        context = self._context
        try:
            async with self._open_lock:
                if self._store is None:
                    self._store = await context.run_in_thread(self._open)
            return await context.run_in_thread(partial(work, self._store))
        except StoreError:
            context.counters.failures += 1
            raise

    def _open(self) -> ObjectStore:
        return self._context.open_store(self.url, _STORE_RETRY_TIMEOUT_S, self._may_create)

    def close(self) -> None:
        """Closes the object store connection, which aborts the requests in progress."""
        if self._store is not None:
            self._store.close()

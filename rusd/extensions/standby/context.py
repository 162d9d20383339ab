"""The parts of a member that the standby's jobs use, and how they change the replicated state."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, TypeVar

from google.protobuf.empty_pb2 import Empty

from rusd.config import Config
from rusd.extensions.standby.circuit_breaker import CircuitBreaker
from rusd.extensions.standby.errors import (
    HistoryConflictError,
    NoQuorumError,
    StaleStateError,
    StandbyError,
)
from rusd.maintenance.space_quota import configured_space_quota
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.credential_hooks import CredentialHooks
from rusd.node.environment import Environment
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS, ReadIndexBatcher
from rusd.node.proposal import InternalCaller
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb import standby_pb2 as pb
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.peers.typed_rpc import PeerRpc
from rusd.runtime.feature_levels import FEATURE_MIN_LEVELS
from rusd.runtime.log import Logger
from rusd.runtime.tasks import wait_until
from rusd.server.extension import ReplicatedState
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.standby import StandbyState
from rusd.wire.grpc import Status

T = TypeVar("T")

STATUS_RPC: Final = PeerRpc(PeerMethod.STANDBY_STATUS, Empty, pb.StatusResponse)
_COMPLETE_FORCED_PROMOTION_LEVEL: Final = FEATURE_MIN_LEVELS["field rusdstandby.State.must_fence"]

AuthVersion = tuple[int, bool]
"""An auth revision, and whether auth is enabled. Every auth change makes the pair greater."""


class _UpdateWaiter(InternalCaller):
    """The `caller` of a proposed update, which keeps the response."""

    def __init__(self) -> None:
        self.outcome: asyncio.Future[bytes | Status] = asyncio.get_running_loop().create_future()

    def reply(self, _tag: int, outcome: bytes | Status, /) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    fail = reply


@dataclass(frozen=True, slots=True)
class SeedLimits:
    """The limits of staging the source's snapshot. Only tests change them."""

    max_chunk_items: int = 1000
    """The most records or leases in a chunk. Merging that many blocks the event loop for about 10
    ms.
    """


SEED_LIMITS: Final = SeedLimits()


@dataclass
class StandbyContext:
    """A member's components, and the state that the standby's jobs share."""

    config: Config
    applied: ReplicatedState
    proposer: Proposer
    replica: Replica
    reads: ReadIndexBatcher
    peers: PeerTransport
    leadership: LeadershipPolicy
    credentials: CredentialHooks
    environment: Environment
    seed_limits: SeedLimits
    log: Logger
    activity: str = ""
    """The long-running work that this member is doing, for `rusd standby status`."""
    records_digest: bytes = b""
    """The `ListResponse.digest` of the source's certificates that this member has last copied."""
    source_without_ca: object = None
    """The last connection to the source that has turned out to have no certificates to copy."""
    _on_wake: list[Callable[[], None]] = field(default_factory=list)

    @property
    def role(self) -> StandbyState:
        return self.applied.role

    @property
    def keyspace(self) -> Keyspace:
        return self.applied.keyspace

    @property
    def auth_version(self) -> AuthVersion:
        """The version of this cluster's users and roles."""
        store = self.applied.auth_store
        return store.revision, store.enabled

    @property
    def incarnation(self) -> bytes:
        """The random ID of this cluster's history; empty until it has had a leader."""
        return self.replica.raw.position_at(self.replica.raw.commit).incarnation

    @property
    def can_complete_forced_promotion(self) -> bool:
        """Whether the feature level lets a forced promotion end JWTs and fence the source."""
        return self.applied.feature_level.number >= _COMPLETE_FORCED_PROMOTION_LEVEL

    def limits(self) -> pb.Limits:
        """Returns this member's size and limits."""
        return pb.Limits(
            size=self.applied.engine.live_size(),
            quota=configured_space_quota(self.config.quota_backend_bytes),
            max_request_bytes=self.config.max_request_bytes,
            max_txn_ops=self.config.max_txn_ops,
        )

    async def peer_statuses(self, timeout_s: float) -> dict[int, pb.StatusResponse]:
        """Returns the standby status of each other member by ID; empty without a response."""
        others = sorted(self.applied.membership.members.keys() - {self.replica.id})
        found = await STATUS_RPC.ask_all(self.peers, others, Empty(), timeout_s)
        return {member: found.get(member, pb.StatusResponse()) for member in others}

    @cached_property
    def threads(self) -> Executor:
        """The thread for blocking work on snapshot files, which runs in order."""
        return self.environment.create_executor(1, "standby")

    @cached_property
    def snapshot_breaker(self) -> CircuitBreaker:
        """Paces the downloads of all jobs and sessions after a failure."""
        return CircuitBreaker(self.environment.now, first_s=2, max_s=900, pause_per_busy_s=2)

    def run_in_thread(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        """Runs blocking work off the event loop."""
        return asyncio.get_running_loop().run_in_executor(self.threads, work)

    def state(self) -> pb.State:
        """Returns a copy of the replicated state, on which updates can be made conditional."""
        return pb.State.FromString(self.role.state.SerializeToString())

    async def current_state(self) -> pb.State:
        """Like `state`, but first confirms with a quorum that it is current. Raises
        StandbyError.
        """
        try:
            await self.reads.confirm()
        except UNCONFIRMED_READ_ERRORS:
            raise NoQuorumError("this member has no quorum; run `rusd doctor`") from None
        return self.state()

    async def update(self, state: pb.State, **operation: Any) -> None:
        """Commits and applies one operation of `pb.Update`, if the cluster is still in `state`.

        Raises StaleStateError if it is not, HistoryConflictError for events that do not continue
        the keyspace, and StandbyError if the outcome is unknown.
        """
        update = pb.Update(version=state.version, session=state.session, **operation)
        waiter = _UpdateWaiter()
        self.proposer.propose(RequestKind.STANDBY, update.SerializeToString(), update, waiter, 0)
        outcome = await waiter.outcome
        if isinstance(outcome, Status):
            raise NoQuorumError(f"this cluster could not commit a change: {outcome.message}")
        result = pb.UpdateResult.FromString(outcome)
        if result.is_stale:
            raise StaleStateError
        if result.conflict:
            raise HistoryConflictError(f"the source's history differs: {result.conflict}")

    async def transition(
        self, state: pb.State, phase: pb.Phase, *, revision: int = 0, bump: int = 0, **fields: Any
    ) -> None:
        """Moves the cluster from `state` to `phase`, and replaces the state's `fields`.

        See `pb.Transition` for `revision` and `bump`, and `update` for the errors.
        """
        new = pb.State()
        new.CopyFrom(state)
        for name in ("reason", "phase", *fields):
            new.ClearField(name)
        new.MergeFrom(pb.State(phase=phase, **fields))
        transition = pb.Transition(state=new, revision=revision, bump=bump)
        transition.bumps_auth_revision = bump > 0 and self.can_complete_forced_promotion
        await self.update(state, transition=transition)

    async def wait_until(self, predicate: Callable[[], object], timeout_s: float) -> bool:
        """Waits up to `timeout_s` for `predicate` to be true, and returns its last value.

        It is evaluated after entries are applied, and at each `wake`.
        """
        if predicate():
            return True
        await wait_until(
            predicate, self.replica.on_applied_index, self._on_wake, timeout_s=timeout_s
        )
        return bool(predicate())

    def wake(self) -> None:
        """Evaluates the predicates of `wait_until`."""
        for callback in self._on_wake:
            callback()

    async def wait_while_copying(self, predicate: Callable[[], object], timeout_s: float) -> bool:
        """Like `wait_until`, but gives up only after `timeout_s` without a new revision."""
        revision = None
        while revision != self.keyspace.revision:
            revision = self.keyspace.revision
            if await self.wait_until(predicate, timeout_s):
                return True
        return False

    async def wait_for_revision(self, revision: int, timeout_s: float) -> None:
        """Waits until this member has copied the source's `revision`. Raises StandbyError after
        `timeout_s` without progress.
        """
        role = self.role
        keyspace = self.keyspace
        if not await self.wait_while_copying(
            lambda: keyspace.revision >= revision and role.has_complete_copy, timeout_s
        ):
            raise StandbyError(
                f"this cluster has stalled at revision {keyspace.revision}, before the source's"
                f" revision {revision}; see `rusd standby status`"
            )

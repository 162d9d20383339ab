"""Each member's view of the other cluster: its connection, the lag, and the checks of its
history.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial
from typing import Final, NamedTuple

from rusd.client import methods
from rusd.client.errors import StatusError, is_transient
from rusd.config import Config
from rusd.extensions.standby.context import AuthVersion, StandbyContext
from rusd.extensions.standby.errors import (
    EXPECTED_ERRORS,
    MORE_OPEN_THAN_SOURCE,
    ROOT_PASSWORD_UNUSED,
    CredentialsRejectedError,
    HistoryConflictError,
    StandbyError,
)
from rusd.extensions.standby.remote import Observation, RemoteCluster, RemoteMember, explain
from rusd.maintenance.space_quota import configured_space_quota
from rusd.node.environment import Environment
from rusd.node.errors import BootstrapError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.runtime.fences import is_fence
from rusd.runtime.shell import format_command
from rusd.wire.grpc import Status

POLL_INTERVAL_S: Final = 1.0
MAX_STREAM_MESSAGE_BYTES: Final = 128 << 20
"""The largest watch response that a standby accepts."""
_MAX_LAG_SAMPLES: Final = 1000
"""The most unreached source revisions whose times are kept. Later ones are dropped."""


def check_history(state: pb.State, revision: int, source: Observation) -> None:
    """Raises HistoryConflictError if the source was replaced or restored.

    `state` and this cluster's `revision` must be from before the observation began.
    """
    remote = state.remote
    difference = ""
    if remote.cluster_id and remote.cluster_id != source.cluster_id:
        difference = f"its cluster ID is {source.cluster_id:x}, and was {remote.cluster_id:x}"
    elif remote.incarnation and remote.incarnation != source.incarnation:
        difference = "it has been restored, forced or bootstrapped again"
    elif source.revision < revision:
        difference = f"it is at revision {source.revision}, and this copy at {revision}"
    elif source.raft_index < state.verification.raft_index:
        difference = (
            f"its Raft index is {source.raft_index}, and was {state.verification.raft_index}"
        )
    if difference:
        raise HistoryConflictError(
            f"the source at {source.member.endpoint} was restored or replaced: {difference}"
        )


def why_not_primary(state: pb.State, source: Observation) -> str:
    """Returns why the source's data may be outdated or corrupt, or "" if it is the primary.

    A fence of this cluster's own, according to `state`, is no such reason.
    """
    if source.is_standby:
        assert source.state is not None
        follow = format_command("rusd standby follow", ",".join(source.state.remote.endpoints))
        return f"the source is itself a standby; to follow the primary, run `{follow}`"
    own = {state.fence if state.phase == pb.PROMOTING else None, *state.aborted_fences}
    for member in source.corrupt_alarms:
        if member not in own and is_fence(member):
            return (
                f"the source is fenced (CORRUPT alarm {member:x}): another standby has been"
                " promoted, or is being promoted; follow that cluster instead"
            )
        if member not in own:
            return f"the source has a CORRUPT alarm for member {member:x}; repair it first"
    return ""


def check_seedable(config: Config, state: pb.State, source: Observation) -> None:
    """Raises StandbyError if a snapshot of the source must not, or cannot, be copied."""
    if reason := why_not_primary(state, source):
        raise StandbyError(reason)
    quota = configured_space_quota(config.quota_backend_bytes)
    if 0 < quota < source.size:
        raise StandbyError(
            f"the source has {source.size} bytes of data, more than this cluster's"
            f" --quota-backend-bytes of {quota}"
        )


def auth_requirement(config: Config) -> Status | None:
    """Returns why a standby with these flags must not serve while auth is disabled, if so."""
    if config.root_password:
        return ROOT_PASSWORD_UNUSED
    urls = *config.listen_client_urls, *config.listen_client_http_urls
    verifies_clients = config.client_cert_auth or config.trusted_ca_file
    if config.standby_cert and not (verifies_clients and all(url.is_secure for url in urls)):
        return MORE_OPEN_THAN_SOURCE
    return None


async def check_source_before_bootstrap(config: Config, environment: Environment) -> None:
    """Raises BootstrapError unless the cluster in --standby-of can be followed. Only reads."""
    cluster = RemoteCluster([url.text for url in config.standby_of], config, environment)
    try:
        source = await cluster.observe()
        check_seedable(config, pb.State(), source)
        is_auth_enabled = source.auth_version is not None and source.auth_version[1]
        if not is_auth_enabled and (rejection := auth_requirement(config)):
            raise StandbyError(rejection.message.removeprefix("rusd: "))
        # Listing users needs the root role, so this call tests the standby's credentials.
        await source.member.call(methods.USER_LIST, rpc.AuthUserListRequest())
    except EXPECTED_ERRORS as error:
        raise BootstrapError(f"--standby-of: {explain(error)}") from None
    finally:
        cluster.close()


class _LagSample(NamedTuple):
    revision: int
    seen_at: float


class RemoteMonitor:
    """Observes the cluster that the replicated state names, and remembers the results."""

    def __init__(self, context: StandbyContext) -> None:
        self._context = context
        self._now = context.environment.now
        self.on_observed: list[Callable[[], None]] = []
        """Callbacks that run after each observation that may have changed `is_auth_outdated`."""
        self.on_closed: list[Callable[[], None]] = []
        """Callbacks that run when the observations are forgotten."""
        self._rejection_count = 0
        self._remote = pb.Remote()
        self._cluster = RemoteCluster((), context.config, context.environment)
        self._reset()

    def _reset(self) -> None:
        self.latest: Observation | None = None
        """The latest successful observation."""
        self.auth_version: AuthVersion = (0, False)
        """The newest version of the source's users and roles that this member has seen."""
        self.is_rejected = False
        """Whether the source has rejected this member's credentials since it last accepted them."""
        self._responded_at = self._now()
        self._is_failing = False
        self._unreached: deque[_LagSample] = deque()
        """Observed revisions that this member lacks, each with the time when it was first seen."""
        self._primary_revisions: deque[_LagSample] = deque(maxlen=_MAX_LAG_SAMPLES)
        """Recent revisions that the source reported while it was the primary, each with the time at
        which that observation began.
        """

    def close(self) -> None:
        """Closes the connection, and forgets the observations."""
        self._cluster.close()
        self._reset()
        for callback in self.on_closed:
            callback()

    @property
    def member(self) -> RemoteMember | None:
        """The connection that passed the latest observation; None if that failed."""
        return self._current_cluster().member

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client URLs at which this member looks for the other cluster."""
        return self._current_cluster().endpoints

    def _current_cluster(self) -> RemoteCluster:
        context = self._context
        remote = context.role.state.remote
        if remote != self._remote:
            self.close()
            self._remote.CopyFrom(remote)
            flag = [url.text for url in context.config.standby_of if remote.is_from_flag]
            self._cluster = RemoteCluster(
                flag or remote.endpoints, context.config, context.environment
            )
        return self._cluster

    async def observe(self, with_auth: bool = True) -> Observation:
        """Reads the other cluster's state. Raises StandbyError if it is unreachable, and
        HistoryConflictError if it is a source that was restored or replaced.
        """
        context = self._context
        cluster = self._current_cluster()
        copied = context.keyspace.revision if context.role.is_standby else 0
        started_at = self._now()
        earlier_rejections = self._rejection_count
        try:
            source = await cluster.observe(
                with_auth, partial(check_history, context.state(), copied)
            )
        except StandbyError as error:
            self._is_failing = True
            if isinstance(error, CredentialsRejectedError) and cluster is self._current_cluster():
                self.is_rejected = True
                self._rejection_count += 1
                self._notify()
            raise
        if cluster is not self._current_cluster():
            cluster.close()
            raise StandbyError("the source's endpoints have changed")
        self.latest = source
        if context.role.is_standby and not why_not_primary(context.role.state, source):
            self._primary_revisions.append(_LagSample(source.revision, started_at))
        self._responded_at = self._now()
        self._is_failing = False
        # Safety: `is_rejected` records that the source has rejected this member's credentials.
        # Clear it only if no rejection has arrived since this call began, because a slow successful
        # response may be older than that rejection.
        if self._rejection_count == earlier_rejections:
            self.is_rejected = False
        self.auth_version = max(self.auth_version, source.auth_version or self.auth_version)
        self._drop_reached()
        unreached = self._unreached
        newest = unreached[-1].revision if unreached else context.keyspace.revision
        if source.revision > newest and len(unreached) < _MAX_LAG_SAMPLES:
            unreached.append(_LagSample(source.revision, self._responded_at))
        self._notify()
        return source

    @contextmanager
    def writing_to(self, member: RemoteMember) -> Iterator[None]:
        """Moves on to the next endpoint if the block fails with a transient StatusError.

        A member whose proposals do not reach its leader may still pass every observation.
        """
        try:
            yield
        except StatusError as error:
            if is_transient(error) and member is self.member and len(self.endpoints) > 1:
                self._cluster.close()
                self._context.wake()
            raise

    @asynccontextmanager
    async def stream_connection(self, endpoint: str) -> AsyncIterator[Observation]:
        """Observes the source over a new connection, for a watch or a snapshot.

        On the shared connection, their data would delay forwarded calls, and one late poll would
        cancel the transfer. Raises HistoryConflictError and the other `EXPECTED_ERRORS`.
        """
        context = self._context
        state = context.state()
        copied = context.keyspace.revision
        member = await RemoteMember.dial(
            endpoint, context.config, context.environment, MAX_STREAM_MESSAGE_BYTES
        )
        with closing(member):
            source = await member.observe(with_auth=True)
            check_history(state, copied, source)
            yield source

    def _notify(self) -> None:
        for callback in self.on_observed:
            callback()
        self._context.wake()

    def copied_until(self) -> float | None:
        """See `RoleAvailability.copied_until`."""
        own = self._context.keyspace.revision
        samples = reversed(self._primary_revisions)
        return next((each.seen_at for each in samples if each.revision <= own), None)

    def _drop_reached(self) -> None:
        while self._unreached and self._unreached[0].revision <= self._context.keyspace.revision:
            self._unreached.popleft()

    @property
    def is_auth_outdated(self) -> bool:
        """Whether this is a standby whose source has users or roles that it has not copied yet.

        That is also assumed if the source rejects this member's credentials, unless the copy has
        auth enabled: then it stays readable by its users, as it does while the source is down.
        """
        own = self._context.auth_version
        # Safety: a standby must not serve with permissions that the primary has revoked. An auth
        # version is (auth revision, is enabled). If the source rejects this member's credentials
        # while auth is disabled here, assume that the source has enabled it.
        is_newer = self.auth_version > own or (self.is_rejected and not own[1])
        return self._context.role.is_standby and is_newer

    @property
    def are_passwords_outdated(self) -> bool:
        """Whether the source may have other passwords than this standby."""
        return self.is_auth_outdated or bool(self._context.role.state.outdated_passwords_revision)

    @property
    def unreachable_s(self) -> float:
        """The seconds since the other cluster last responded; 0 unless observations fail."""
        return self._now() - self._responded_at if self._is_failing else 0.0

    @property
    def has_unobserved_login(self) -> bool:
        """Whether this member has logged in to a source that it has not yet seen enable auth."""
        member = self.member
        return member is not None and member.is_logged_in and not self.auth_version[1]

    @property
    def lag_revisions(self) -> int:
        """How many revisions the standby lacks, as far as is known."""
        if self.latest is None or self._context.role.state.phase == pb.PRIMARY:
            return 0
        return max(0, self.latest.revision - self._context.keyspace.revision)

    @property
    def lag_s(self) -> float:
        """The seconds since a standby was last known to have all revisions of its source."""
        if not self._context.role.is_standby:
            return 0.0
        self._drop_reached()
        if self._unreached:
            return self._now() - self._unreached[0].seen_at
        return self.unreachable_s

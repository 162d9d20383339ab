"""The hooks that an extension implements, and the parts of a member that it may use.

The core never imports an extension. It gets them from `rusd.extensions`, through its caller.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from rusd.api.authenticator import Authenticator
from rusd.api.pipeline import Pipeline
from rusd.api.rpc import Rpc
from rusd.api.watch import WatchService
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.backup.local_backup_job import LocalBackupJob
from rusd.config import Config
from rusd.diagnosis.findings import Finding
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.maintenance.conditions import Condition
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.membership.reconfiguration import MembershipChanger
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.credential_hooks import CredentialHooks
from rusd.node.entry_applier import EntryApplier
from rusd.node.environment import Environment
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.lease_renewal import LeaseRenewer
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.proposer import Proposer
from rusd.node.read_barrier import ReadBarrier
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.node.role import PrimaryLeases, RoleAvailability
from rusd.pb.overview_pb2 import Report
from rusd.peers.transport import PeerTransport
from rusd.runtime.log import Logger
from rusd.runtime.metric_family import MetricFamily
from rusd.statemachine.alarms import AlarmStore
from rusd.statemachine.apply import LeaseDeletion
from rusd.statemachine.archive import ArchiveRows
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import Membership
from rusd.statemachine.settings import SettingRows
from rusd.statemachine.standby import StandbyState
from rusd.storage.engine import Engine
from rusd.tls.listeners import TlsEndpoints
from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.http import HttpHandler


class ReplicatedState(Protocol):
    """What this member has applied. An extension reads it, and changes it only by proposals."""

    keyspace: Keyspace
    lessor: Lessor
    membership: Membership
    alarms: AlarmStore
    auth_store: AuthStore
    role: StandbyState
    feature_level: FeatureLevel
    archive: ArchiveRows
    settings: SettingRows
    engine: Engine

    def check_permission(self, kind: int, identity: AuthIdentity | None, request: Any) -> None:
        """Raises AuthError unless a user may make a parsed request of a `RequestKind`."""

    def observe_lease_deletions(self, observe: Callable[[LeaseDeletion], None]) -> None:
        """Calls `observe` with the keys of each lease that is revoked or expires.

        `observe` must not raise.
        """


class Node(Protocol):
    """This member's part in the cluster: its leadership, proposals, reads and peers."""

    replica: Replica
    proposer: Proposer
    entry_applier: EntryApplier
    read_index: ReadIndexBatcher
    read_barrier: ReadBarrier
    lease_renewer: LeaseRenewer
    headers: ResponseHeaderEncoder
    peers: PeerTransport
    leadership: LeadershipPolicy
    membership_changer: MembershipChanger
    remediation_log: RemediationLog
    settings: ClusterSettings
    credentials: CredentialHooks

    def register_standby(self, availability: RoleAvailability, leases: PrimaryLeases) -> None:
        """Lets the member serve clients while another cluster is the primary."""


class ClientApi(Protocol):
    """The components through which a client's call passes on this member."""

    dispatcher: BatchDispatcher
    authenticator: Authenticator
    pipeline: Pipeline
    watch: WatchService
    revision_times: RevisionTimeIndex
    local_backups: LocalBackupJob

    @property
    def rpcs(self) -> Mapping[str, Rpc]:
        """The member's RPCs by path. It is complete before the first call arrives."""


class Extension:
    """An optional feature of a member. It overrides the hooks that it needs.

    The member calls them on its event loop, in the order below. A member that restarts within its
    process gets new instances.
    """

    def __init__(self, config: Config, log: Logger) -> None:
        """Runs before the data directory is opened. Raises ConfigError for unusable flags."""
        self.config = config
        self.log = log

    def observe_tls(self, _tls: TlsEndpoints, /) -> None:
        """Shows the extension the member's TLS connections, before any port accepts one."""

    async def check_bootstrap(self, _environment: Environment, /) -> str:
        """Returns why this member must wait instead of bootstrapping a new cluster; empty if it
        need not. It is called again until then. Raises BootstrapError to refuse the start.
        """
        return ""

    def attach(self, state: ReplicatedState, node: Node, environment: Environment, /) -> None:
        """Creates the extension's components, once the member has recovered its data."""

    def conditions(self) -> Sequence[Condition]:
        """Returns the extension's rows for the member's table of conditions. Called once."""
        return ()

    def serve(self, _api: ClientApi, /) -> Sequence[Rpc]:
        """Connects the extension to client calls, and returns the extension's own RPCs.

        Each RPC must have `Access.ANY_USER` or `Access.ROOT`, so that only authenticated calls
        reach it.
        """
        return ()

    def metrics(self) -> Sequence[MetricFamily]:
        """Returns the extension's metrics. Called once."""
        return ()

    def pages(self, _metrics: Sequence[MetricFamily], /) -> Mapping[str, HttpHandler]:
        """Returns the extension's unauthenticated HTTP pages by path.

        It is called once, with all of the member's metrics.
        """
        return {}

    def start(self) -> None:
        """Starts the extension's background work. The member may have no leader yet."""

    async def wait_until_ready(self) -> None:
        """Waits until the extension is ready.

        It is called after the member has applied the committed log. The client listeners stay
        closed until it returns, unless the member needs an operator.
        """

    def findings(self) -> Iterable[Finding]:
        """Returns the extension's current problems on this member, for `rusd doctor`."""
        return ()

    def report(self, into: Report) -> None:
        """Adds the extension's status to this member's part of `Overview.Members`."""

    def end_calls(self) -> None:
        """Fails the extension's long-running calls, which would delay the member's shutdown."""

    async def drain(self) -> None:
        """Finishes the extension's work after the last proposal. Skipped if the member failed."""

    async def stop(self) -> None:
        """Cancels the extension's background work, before the peer connections are closed."""

    def close(self) -> None:
        """Releases the extension's resources. Also called if the member could not be opened."""

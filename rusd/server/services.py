"""Creates the gRPC services of the client port from a member's components."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from rusd.api.auth import AuthService
from rusd.api.authenticator import Authenticator
from rusd.api.bug_report import diagnostics_rpc
from rusd.api.cluster import ClusterService
from rusd.api.cluster_settings import ConfigService
from rusd.api.election import ElectionService
from rusd.api.grpc_health import HealthService
from rusd.api.http.health import HealthChecks
from rusd.api.interceptors import AdmissionInterceptor
from rusd.api.kv import KVService
from rusd.api.lease import LeaseService
from rusd.api.lock import LockService
from rusd.api.maintenance import MaintenanceService
from rusd.api.memory_pool import MemoryPool
from rusd.api.method_permissions import Access
from rusd.api.overview import ClusterStatusService
from rusd.api.pipeline import Pipeline
from rusd.api.prefix_quotas import PrefixQuotaService
from rusd.api.rpc import Rpc
from rusd.api.snapshot import SnapshotService
from rusd.api.watch import WatchService
from rusd.auth.password_hasher import (
    DEFAULT_BCRYPT_COST,
    MAX_BCRYPT_COST,
    MIN_BCRYPT_COST,
    PasswordHasher,
)
from rusd.backup.producer import MAX_OPEN_BACKUPS, BackupProducer
from rusd.config import Config
from rusd.diagnosis.problems import machine_dir
from rusd.maintenance.lost_history import describe_lost_history
from rusd.maintenance.space_quota import configured_space_quota
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.errors import DivergedError
from rusd.node.read_barrier import ReadScope
from rusd.pb.overview_pb2 import Report
from rusd.raft.message import Divergence
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import standard_logger
from rusd.runtime.memory_plan import plan_memory, replan_memory
from rusd.runtime.tasks import BackgroundTasks
from rusd.server.consensus import Consensus
from rusd.server.member import Member
from rusd.server.root_password import enable_auth
from rusd.server.storage import Storage
from rusd.wire.dispatcher import BatchDispatcher, CallTracer
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.latency import LatencyRecorder
from rusd.wire.limits import GRPC_OVERHEAD_BYTES
from rusd.wire.memory_budget import Reservation
from rusd.wire.service import StreamMethod, UnaryMethod

_JOIN_METHOD: Final = "/rusdpki.Pki/Join"


class Services:
    """A member's gRPC services and health checks, with the dispatcher that they share."""

    def __init__(
        self, member: Member, config: Config, log: Logger, tracer: CallTracer | None = None
    ) -> None:
        """Creates the gRPC services from the components of `member`. `tracer` traces unary calls;
        it is None without distributed tracing.
        """
        self._member = member
        self._replica = member.consensus.replica
        self._config = config
        self._log = log
        timer = LatencyRecorder() if config.metrics == "extensive" else None
        dispatcher = BatchDispatcher(
            (), standard_logger(log, "rusd.wire"), tracer, timer, member.environment.now
        )
        self.dispatcher = dispatcher
        self.revision_times = member.jobs.revision_times
        self.local_backups = member.jobs.local_backups
        self.local_channel = InProcessChannel(dispatcher, {})
        """The channel for calls to these services from within the process. Pass it to the `Server`,
        which registers the methods with it.
        """
        storage = member.storage
        consensus = member.consensus
        self._connect_dispatcher(storage, consensus, dispatcher)
        self._create_data_services(storage, consensus, dispatcher)
        self._create_maintenance_services(storage, consensus)
        self.password_hasher = PasswordHasher(_bcrypt_cost(config, log))
        self._locks = LockService(self.local_channel, self.authenticator)
        self._elections = ElectionService(self.local_channel, self.authenticator)
        self._health = HealthService()
        probe = member.jobs.service_probe
        self.health_checks = HealthChecks(
            member.conditions, storage.keyspace, consensus.read_barrier, probe
        )
        probe.on_outcome.append(self._end_stale_watches)
        self._create_admission(storage, consensus, dispatcher)
        self._create_cluster_status(storage, consensus)
        self.prefix_quotas = PrefixQuotaService(self.pipeline)
        self.settings = consensus.settings
        self.settings.follow(self._apply_settings)
        self._replica.on_divergence.append(self._on_divergence)
        self._tasks = BackgroundTasks()
        self._was_standby = storage.role.is_standby
        storage.role.on_change.append(self._protect_after_promotion)
        self.rpcs = {rpc.path: rpc for rpc in self._core_rpcs(storage, consensus)}
        """All RPCs by path: etcd's, the gRPC health service's, rusd's own and the extensions'."""
        for extension in member.extensions:
            self._add_extension_rpcs(extension.serve(self))
        self.authenticator.register({path: rpc.access for path, rpc in self.rpcs.items()})
        self.methods = [rpc.bind(self.pipeline) for rpc in self.rpcs.values()]

    def _apply_settings(self, config: Config) -> None:
        self.kv.set_limits(config.max_request_bytes, config.max_txn_ops)
        self.watch.max_response_bytes = config.max_request_bytes + GRPC_OVERHEAD_BYTES
        self.maintenance.quota_bytes = configured_space_quota(config.quota_backend_bytes)

    def _add_extension_rpcs(self, rpcs: Sequence[Rpc]) -> None:
        for rpc in rpcs:
            # The one exception is for a machine that joins. It has an invitation instead of a user.
            if rpc.access not in (Access.ANY_USER, Access.ROOT) and rpc.path != _JOIN_METHOD:
                raise ValueError(f"{rpc.path}: an extension's RPC must require a user")
            if rpc.path in self.rpcs:
                raise ValueError(f"{rpc.path} is declared twice")
            self.rpcs[rpc.path] = rpc

    def _connect_dispatcher(
        self, storage: Storage, consensus: Consensus, dispatcher: BatchDispatcher
    ) -> None:
        consensus.entry_applier.after_entry.subscribe(AfterEntryPhase.FLUSH, dispatcher.flush)
        consensus.read_index.on_released.append(dispatcher.flush)
        self.authenticator = Authenticator(
            storage.authorizer,
            storage.auth_applier,
            self._replica,
            consensus.read_barrier,
            consensus.availability,
            dispatcher.requeue,
            self._member.environment.now,
        )
        consensus.proposer.register_overflow(Reservation(dispatcher.memory, ("", "")))
        dispatcher.user_of = self.authenticator.user_of

    def _create_data_services(
        self, storage: Storage, consensus: Consensus, dispatcher: BatchDispatcher
    ) -> None:
        self.pipeline = Pipeline(
            proposer=consensus.proposer,
            keyspace=storage.keyspace,
            barrier=consensus.read_barrier,
            headers=consensus.headers,
            authenticator=self.authenticator,
            memory=dispatcher.memory,
            slow_request_s=self._config.warning_unary_request_duration,
            log=self._log,
            throttle=consensus.throttle,
            has_leader=lambda: bool(consensus.replica.leader),
        )
        self.kv = KVService(
            self.pipeline,
            consensus.proposer,
            self._member.jobs.compactor,
            self._config.max_request_bytes,
            self._config.max_txn_ops,
        )
        self._memory_pool = MemoryPool(
            plan_memory(),
            storage.applier.stored_memory_bytes,
            dispatcher.memory,
            storage.keyspace.responses,
        )
        self.watch = WatchService(
            storage.keyspace,
            storage.watchers,
            consensus.headers,
            self._config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            self._config.watch_progress_notify_interval,
            self.authenticator,
            self._memory_pool,
            consensus.throttle,
        )
        self.watch.enforce_memory_limit()
        consensus.entry_applier.after_entry.subscribe(
            AfterEntryPhase.MAINTAIN, self.watch.enforce_memory_limit
        )
        self.lease = LeaseService(
            consensus.proposer,
            consensus.lease_renewer,
            consensus.leases,
            storage.lessor,
            consensus.lease_expirer,
            consensus.min_lease_ttl,
            self.pipeline,
        )

    def _create_maintenance_services(self, storage: Storage, consensus: Consensus) -> None:
        self.maintenance = MaintenanceService(
            pipeline=self.pipeline,
            proposer=consensus.proposer,
            replica=self._replica,
            membership=storage.membership,
            alarms=storage.alarms,
            conditions=self._member.conditions,
            engine=storage.engine,
            compactor=self._member.jobs.compactor,
            defragmentation=self._member.jobs.defragmenter,
            transfer=consensus.leader_transfer,
            quota=self._config.quota_backend_bytes,
        )
        backup_threads = self._member.environment.create_executor(MAX_OPEN_BACKUPS, "backup")
        self.snapshot = SnapshotService(
            BackupProducer(storage.engine, backup_threads, consensus.credentials),
            # Unlike a read of keys, this scope works on a fenced cluster, which is being migrated.
            partial(consensus.read_barrier.confirm, ReadScope.METADATA),
            Path(self._config.data_dir, "member", "last-backup"),
            self._log,
        )

    def _create_admission(
        self, storage: Storage, consensus: Consensus, dispatcher: BatchDispatcher
    ) -> None:
        self._admission = AdmissionInterceptor(
            self._replica,
            consensus.read_barrier,
            storage.membership,
            self.authenticator,
            consensus.availability,
            dispatcher,
            self._config.election_timeout,
        )
        # Safety: if a root password is configured, reject most calls until auth is enabled. A
        # member that needs an operator's help to start opens its client listeners before it has
        # enabled auth, and would otherwise be open to every client. A standby cannot enable auth,
        # so once it is ready, its `RoleAvailability` keeps it closed instead.
        self._admission.require_auth(required=self._config.enables_auth)

        def follow_archive() -> None:
            lost = describe_lost_history(storage.archive, self._replica)
            self._admission.set_lost_history(is_lost=bool(lost))

        storage.archive.on_change.append(follow_archive)
        # A forced recovery ends the condition once its first entry is committed.
        self._replica.on_ready_leader.append(follow_archive)
        follow_archive()

    def _create_cluster_status(self, storage: Storage, consensus: Consensus) -> None:
        self.cluster_status = ClusterStatusService(
            maintenance=self.maintenance,
            membership=storage.membership,
            peers=consensus.peers,
            headers=consensus.headers,
            finalizer=self._member.jobs.upgrade_finalizer,
            feature_level=storage.feature_level,
            remediations=self._member.jobs.remediation_log,
            elections=consensus.election_log,
            diagnostics=self._member.diagnostics,
            snapshot_service=self.snapshot,
            report_extensions=self._report_extensions,
            confirm_read=consensus.read_index.confirm,
        )

    def _core_rpcs(self, storage: Storage, consensus: Consensus) -> list[Rpc]:
        return [
            *self.kv.rpcs(),
            *self.watch.rpcs(),
            *self.lease.rpcs(),
            *self.maintenance.rpcs(),
            *self.snapshot.rpcs(),
            *self.cluster_status.rpcs(),
            diagnostics_rpc(self._config, self._log, self.pipeline),
            *ClusterService(consensus.membership_changer, self.pipeline).rpcs(),
            *AuthService(
                consensus.proposer,
                self.pipeline,
                consensus.availability,
                storage.auth_applier,
                self.password_hasher,
                storage.feature_level,
                self._member.environment.time,
                self._log,
            ).rpcs(),
            *self.prefix_quotas.rpcs(),
            *ConfigService(consensus.settings, consensus.headers).rpcs(),
            *self._locks.rpcs(),
            *self._elections.rpcs(),
            *self._health.rpcs(),
        ]

    def _report_extensions(self, into: Report) -> None:
        into.extensions.extend(self._config.extensions)
        into.machine_dir = machine_dir(self._config.pki_dir) or ""
        into.own_settings.extend(self.settings.own_values())
        for extension in self._member.extensions:
            extension.report(into)

    def intercepted_methods(self) -> Sequence[UnaryMethod | StreamMethod]:
        """Returns all gRPC methods for the client port, with the streaming ones wrapped in
        `AdmissionInterceptor`, which can reject a stream before its service sees it.
        """
        return self._admission.intercept_streams(self.methods)

    async def wait_until_ready(self) -> None:
        """Waits until the member can serve and, with a root password or `--pki-dir`, until
        auth is enabled.

        Raises the errors of `Member.wait_until_ready`.
        """
        await self._member.wait_until_ready()
        if not self._config.enables_auth:
            return
        storage = self._member.storage
        if storage.role.is_writable or storage.auth_store.enabled:
            await enable_auth(
                self._member, self.password_hasher, self._config.root_password, self._log
            )
        elif not storage.role.is_standby:
            self._log.warn(
                "serving no clients: a fenced cluster cannot enable authentication",
                remedy="restart this member without the root password",
            )
            return
        self._admission.require_auth(required=False)

    def _protect_after_promotion(self) -> None:
        """Enables auth in a former standby whose source had none, before it admits another call."""
        storage = self._member.storage
        self._was_standby |= storage.role.is_standby
        if not (self._was_standby and storage.role.is_writable):
            return
        self._was_standby = False

        async def protect() -> None:
            with suppress(DivergedError):
                await enable_auth(self._member, self.password_hasher, "", self._log)
                self._admission.require_auth(required=False)

        if self._config.pki_dir and not storage.auth_store.enabled:
            self._admission.require_auth(required=True)
            self._tasks.start(protect())

    def follow_memory_limit(self) -> None:
        """Resizes the memory pool and the value cache if the cgroups' limits have changed."""
        try:
            plan = replan_memory()
        except OSError as error:
            self._log.warn("failed to read the memory limit; keeping the previous one", error=error)
            return
        if plan != self._memory_pool.plan:
            self._log.info("the memory limit has changed", **{"memory-bytes": plan.total_bytes})
            self._memory_pool.plan = plan
            self._member.jobs.space_quota_monitor.max_memory_bytes = plan.max_share_bytes
            self._member.storage.keyspace.resize_cache(plan.value_cache_bytes)
            self.watch.enforce_memory_limit()

    def _end_stale_watches(self) -> None:
        if (status := self._member.conditions.watch_failure()) is not None:
            self.watch.end_streams(status)

    def _on_divergence(self, divergence: Divergence) -> None:
        if divergence.member == self._replica.id:
            self._health.set_not_serving()
            self._end_streams()

    def _end_streams(self) -> None:
        self._locks.tasks.stop()
        self._elections.tasks.stop()
        self.watch.stop()
        self.lease.stop()

    async def stop(self) -> None:
        """Ends all streams, so that their clients reconnect to another member or retry later."""
        self._health.stop()
        for task in self._tasks:
            task.cancel()
        self._admission.stop()
        for extension in self._member.extensions:
            extension.end_calls()
        self._end_streams()
        await self.snapshot.stop()

    def close(self) -> None:
        """Fails the unfinished calls, and stops the workers for password hashing."""
        self.pipeline.close()
        self.password_hasher.stop()


def _bcrypt_cost(config: Config, log: Logger) -> int:
    if MIN_BCRYPT_COST <= config.bcrypt_cost <= MAX_BCRYPT_COST:
        return config.bcrypt_cost
    log.warn(
        "use default bcrypt cost instead of the invalid given cost",
        **{
            "min-cost": MIN_BCRYPT_COST,
            "max-cost": MAX_BCRYPT_COST,
            "default-cost": DEFAULT_BCRYPT_COST,
            "given-cost": config.bcrypt_cost,
        },
    )
    return DEFAULT_BCRYPT_COST

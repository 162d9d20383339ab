"""The part of a member that replicates its storage: Raft, the peers, writes, reads and leases."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from rusd.config import Config
from rusd.diagnosis.problems import Problem, machine_dir
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.membership.member_keys import KeyRecorder, trusted_keys
from rusd.membership.publish import publish_member_attributes
from rusd.membership.reconfiguration import MembershipChanger
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.credential_hooks import CredentialHooks
from rusd.node.divergence import report_divergence
from rusd.node.election_log import ElectionLog
from rusd.node.entry_applier import EntryApplier
from rusd.node.environment import Environment
from rusd.node.errors import DivergedError
from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.leadership.links import LinkMonitor
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.lease_expiry import LeaseExpirer
from rusd.node.lease_renewal import LeaseRenewer
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.outage_monitor import OutageMonitor
from rusd.node.pending import PendingProposals
from rusd.node.primary import LocalLeases, PrimaryAvailability
from rusd.node.proposer import ProposalLimits, Proposer
from rusd.node.raft_event_log import RaftEventLog
from rusd.node.raft_transport import RaftTransport
from rusd.node.read_barrier import ReadBarrier
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.node.role import PrimaryLeases, RoleAvailability
from rusd.node.snapshot.receiver import SnapshotReceiver
from rusd.node.snapshot.sender import SnapshotSender
from rusd.node.wal_reader import WalReader
from rusd.peers.handshake import CommittedHistory
from rusd.peers.keys import KeyRing
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import ConnectionType
from rusd.raft.message import InitialState, Message, RaftConfig
from rusd.raft.raw_node import RawNode
from rusd.runtime.log import Logger
from rusd.runtime.log.throttle import LogThrottle
from rusd.runtime.memory_plan import plan_memory
from rusd.server.storage import Storage
from rusd.statemachine.revision_bump import new_epoch_id, pending_bump_problem
from rusd.storage import quarantine
from rusd.wire.grpc import Status

_MAX_SHUTDOWN_DELAY_S: Final = 5.0
"""Maximum seconds for which a graceful shutdown waits for clients to reconnect to other members. It
is short because Docker kills a container ten seconds after asking it to stop.
"""
_SHUTDOWN_POLL_INTERVAL_S: Final = 0.1
_TICKS_LEFT_AFTER_ADVANCE: Final = 2
"""The ticks of the election timeout that --initial-election-tick-advance does not skip.

They give an existing leader's heartbeat time to arrive before this member starts an election.
"""


class Consensus:
    """A member's Raft node, and the components through which requests reach it.

    It needs no background job. Jobs subscribe to its components' callbacks.
    """

    def __init__(
        self,
        *,
        config: Config,
        storage: Storage,
        persisted: InitialState,
        keys: KeyRing,
        limits: ProposalLimits,
        status_of: Callable[[Exception], Status],
        on_failure: Callable[[Exception], None],
        environment: Environment,
        log: Logger,
    ) -> None:
        """`persisted` is the Raft state that was recovered with `storage`. `status_of` maps a
        request's error to its gRPC status. `on_failure` is called once if the member must stop.
        """
        self._config = config
        self.clock_finding = Problem.CLOCK_DELAYS_BUMP.found(
            "cannot lead the restored cluster: {}", machine=machine_dir(config.pki_dir)
        )
        """The finding while there is a `clock_problem`, for which `{}` stands."""
        self._storage = storage
        self.keys = keys
        self.on_keys_change: list[Callable[[], None]] = []
        """Called when `keys` trusts other keys, or begins or ceases to require them."""
        self._environment = environment
        self._keyspace = storage.keyspace
        self._log = log.with_member_names(storage.membership.name_of)
        self.throttle = LogThrottle(self._log, environment.now)
        """For the member's repeated events and lasting conditions. `outage_monitor` flushes it."""
        self._loop = asyncio.get_running_loop()
        self.on_rejected_as_removed: list[Callable[[int], None]] = []
        """Called with the ID of a peer that has rejected a connection because this member was
        removed from the cluster.
        """
        self.on_peer_connected: list[Callable[[int], None]] = []
        """Called with the ID of a member that has become reachable."""
        self.credentials = CredentialHooks()
        self.availability: RoleAvailability = PrimaryAvailability(storage.role)
        timeout_s = limits.request_timeout_s
        # The order of these calls matters: components subscribe to events when they are created,
        # and subscribers are called in the order in which they subscribed.
        self._create_replica(config, storage, persisted, on_failure)
        self._create_peer_transport(config, storage)
        self._create_replication(storage)
        self._create_write_path(storage, limits, status_of)
        self._create_read_path(storage, timeout_s)
        self.settings = ClusterSettings(
            config=config,
            applier=storage.applier,
            replica=self.replica,
            proposer=self.proposer,
            reads=self.read_index,
            peers=self.peers,
            environment=environment,
            log=self._log,
        )
        self._create_leadership(config, storage, timeout_s)
        self._create_outage_monitor(config, storage)
        self._create_membership_changer(config, storage, timeout_s)
        self._create_lease_handlers(config, storage, timeout_s)
        self._connect_components(config, storage)

    def clock_problem(self) -> str:
        """Returns why this restored member's clock keeps it from campaigning, or ""."""
        environment = self._environment
        state = self._keyspace.backend.state
        return pending_bump_problem(state, environment.time(), environment.release_time)

    def _may_campaign(self) -> bool:
        if problem := self.clock_problem():
            self.throttle.condition("bump-clock", f"{problem}. {self.clock_finding.remedy}")
        return not problem

    def _create_replica(
        self,
        config: Config,
        storage: Storage,
        persisted: InitialState,
        on_failure: Callable[[Exception], None],
    ) -> None:
        raft_config = RaftConfig(
            storage.membership.local_id,
            new_epoch_id=lambda: new_epoch_id(
                storage.keyspace.backend.state, self._environment.random, self._environment.time()
            ),
            may_campaign=self._may_campaign,
            election_ticks=_election_ticks(config),
            pre_vote=config.pre_vote,
            may_lose_entries=config.unsafe_no_fsync,
            forgets_silent_leader=storage.membership.is_read_replica,
            random_ticks=self._environment.random.randrange,
            max_inflight_bytes=self._environment.replication_limits.max_inflight_bytes,
        )
        persisted = replace(persisted, divergence=quarantine.read_divergence(Path(config.data_dir)))
        self.raw_node = RawNode(raft_config, persisted)
        tick = config.heartbeat_interval if self._environment.has_tick_timer else 0
        self.replica = Replica(self.raw_node, storage.wal, tick, on_failure, self._environment)

    def _create_peer_transport(self, config: Config, storage: Storage) -> None:
        # The annotation makes mypy check that `RawNode` is a `CommittedHistory`. The arguments of
        # `create_peer_transport` are not type-checked.
        history: CommittedHistory = self.raw_node
        # Some of these callbacks use components that do not exist yet. That is safe because the
        # transport has no peers, and so calls nothing, until `_connect_components`.
        self.peers = self._environment.create_peer_transport(
            storage.membership.cluster_id,
            storage.membership.local_id,
            self.replica.receive,
            self._on_peer_unreachable,
            self._log,
            on_removed=self._on_rejected_as_removed,
            on_connect=self._on_peer_connected,
            on_end=self.replica.report_member_exited,
            peer_urls=[url.text for url in config.initial_advertise_peer_urls],
            source=config.peer_source_address,
            level=self._environment.max_feature_level,
            history=history,
            keys=self.keys,
            limits=PeerLimits(
                read_timeout=config.raft_read_timeout, write_timeout=config.raft_write_timeout
            ).for_memory(plan_memory().total_bytes),
        )

    def _create_replication(self, storage: Storage) -> None:
        corruption = storage.corruption_reporter
        self.snapshot_vetoes: list[Callable[[], bool]] = []
        """While one of these returns true, this member neither sends nor receives a snapshot."""
        self.snapshot_sender = SnapshotSender(
            keyspace=storage.keyspace,
            engine=storage.engine,
            open_stream=partial(self.peers.open_stream, purpose=ConnectionType.SNAPSHOT),
            is_wanted=lambda message: not corruption.found and self._wants_snapshot(message),
            report_result=self.replica.report_snapshot,
            log=self._log,
            environment=self._environment,
        )
        self.snapshot_receiver = SnapshotReceiver(
            applier=storage.applier,
            keyspace=storage.keyspace,
            membership=storage.membership,
            engine=storage.engine,
            is_wanted=self._wants_snapshot,
            on_received=self.replica.receive_snapshot,
            log=self._log,
            environment=self._environment,
        )
        self.raft_transport = RaftTransport(self.replica, self.peers, self.snapshot_sender)
        self._wal_reader = WalReader(self.replica, storage.wal, self._environment, self._log)

    def _wants_snapshot(self, message: Message) -> bool:
        is_vetoed = any(veto() for veto in self.snapshot_vetoes)
        # Safety: neither send nor accept a snapshot while `is_vetoed`, because it could overwrite
        # correct data with wrong data. `is_vetoed` means that a connected voter's data differs from
        # this member's. If this member was removed, disconnected voters count too.
        return not is_vetoed and self.replica.wants_snapshot(message)

    def _create_write_path(
        self, storage: Storage, limits: ProposalLimits, status_of: Callable[[Exception], Status]
    ) -> None:
        self.headers = ResponseHeaderEncoder(
            storage.membership.cluster_id, storage.membership.local_id, self.raw_node.term
        )
        self.replica.on_leader_change.append(lambda: self.headers.set_term(self.raw_node.term))
        pending = PendingProposals()
        self.proposer = Proposer(
            replica=self.replica,
            pending=pending,
            connections=self.raft_transport,
            auth=storage.authorizer.store,
            level=storage.feature_level,
            role=storage.role,
            membership=storage.membership,
            applied_term=storage.keyspace.consistent_index.term,
            status_of=status_of,
            log=self._log,
            limits=limits,
            random=self._environment.random,
        )
        self.entry_applier = EntryApplier(
            applier=storage.applier,
            raw=self.raw_node,
            pending=pending,
            on_conf_change=self.replica.notify_conf_change,
            divert=self.proposer.divert,
            on_batch_applied=self.proposer.on_batch_applied,
            headers=self.headers,
            status_of=status_of,
            log=self._log,
            limits=limits,
            environment=self._environment,
        )

    def _create_read_path(self, storage: Storage, timeout_s: float) -> None:
        self.read_index = ReadIndexBatcher(self.replica, timeout_s, self._environment)
        """Linearizable reads for background jobs, which confirm this cluster's own state.

        Client services use `read_barrier` instead.
        """
        self.read_barrier = ReadBarrier(self.replica, self.read_index, storage.role)

    def _create_leadership(self, config: Config, storage: Storage, timeout_s: float) -> None:
        self.leader_transfer = LeaderTransfer(self.replica, storage.membership, timeout_s)
        """Carries out the leader transfers that an operator requests.

        Automatic transfers go through `leadership`, which decides whether to make them.
        """
        self.remediation_log = RemediationLog(self._log, self._environment.time)
        self.election_log = ElectionLog(self.replica, self.peers, self._environment.time)
        self.links = LinkMonitor(self.replica, self.peers, config.election_timeout, timeout_s)
        self.leadership = LeadershipPolicy(
            self.replica,
            self.peers,
            self.links,
            self.leader_transfer,
            config.leader_priority,
            self.remediation_log,
            self._log,
        )

    def _create_outage_monitor(self, config: Config, storage: Storage) -> None:
        raft_event_log = RaftEventLog(
            self.replica,
            storage.membership,
            config.heartbeat_interval,
            self._environment.now,
            self._log,
        )
        self.outage_monitor = OutageMonitor(
            replica=self.replica,
            membership=storage.membership,
            peers=self.peers,
            links=self.links,
            election_timeout_s=config.election_timeout,
            environment=self._environment,
            throttle=self.throttle,
            other_throttles=[
                raft_event_log.throttle,
                self.snapshot_sender.throttle,
                self.snapshot_receiver.throttle,
            ],
        )

    def _create_membership_changer(
        self, config: Config, storage: Storage, timeout_s: float
    ) -> None:
        self.membership_changer = MembershipChanger(
            proposer=self.proposer,
            replica=self.replica,
            membership=storage.membership,
            peers=self.peers,
            timeout=timeout_s,
            keys=self.keys,
            strict=config.strict_reconfig_check,
            max_learners=config.max_learners,
            feature_level=lambda: storage.feature_level.number,
            time=self._environment.time,
            random=self._environment.random,
            limits=self._environment.replication_limits,
        )
        self._key_recorder = KeyRecorder(
            self.keys,
            self.proposer,
            self.replica,
            storage.membership,
            storage.feature_level,
            self.peers,
        )

    def _create_lease_handlers(self, config: Config, storage: Storage, timeout_s: float) -> None:
        self.lease_expirer = LeaseExpirer(
            self.proposer,
            self.replica,
            storage.membership,
            storage.lessor,
            storage.role,
            config.election_timeout,
            self._environment.now,
            self.throttle,
        )
        self.lease_renewer = LeaseRenewer(
            self.replica,
            self.read_barrier,
            self.peers,
            storage.lessor,
            self.lease_expirer,
            storage.role,
            timeout_s,
        )
        self.leases: PrimaryLeases = LocalLeases(
            storage.lessor, self.lease_renewer, self.read_barrier
        )

    def register_standby(self, availability: RoleAvailability, leases: PrimaryLeases) -> None:
        """Replaces a primary's availability and lease handling with those of the standby extension.

        Call it before the services are created, because they keep references to both objects.
        """
        self.availability = availability
        self.leases = leases

    def _connect_components(self, config: Config, storage: Storage) -> None:
        """Connects the components' callbacks and starts the replica. All components must exist."""
        self.peers.register_stream_handler(ConnectionType.SNAPSHOT, self.snapshot_receiver.receive)
        self.leadership.on_priority_transfer.append(self.lease_expirer.prepare_transfer)
        self.snapshot_sender.on_sent.append(self.raw_node.report_snapshot_sent)
        self.snapshot_receiver.on_swap.append(storage.watchers.on_snapshot_installed)
        # To watchers, a bump is like a snapshot whose events have all been compacted.
        storage.applier.on_revision_bump.append(storage.watchers.on_snapshot_installed)
        after_entry = self.entry_applier.after_entry
        after_entry.subscribe(AfterEntryPhase.NOTIFY_WATCHERS, storage.watchers.notify)
        self.replica.on_divergence.append(
            partial(
                report_divergence,
                self.proposer,
                self.read_index,
                self.raw_node.id,
                Path(config.data_dir),
                self._log,
            )
        )
        self.replica.on_load_request.append(self._wal_reader.start_read)
        self.replica.on_conf_change.append(self._update_peers)
        storage.feature_level.on_change.append(self._on_feature_level_change)
        for callbacks in (
            self.replica.on_conf_change,
            storage.feature_level.on_change,
            storage.auth_store.on_change,
            storage.membership.on_key_recorded,
        ):
            callbacks.append(self._update_keys)
        self._update_keys()
        self.replica.start(self.proposer, self.entry_applier, self.raft_transport)
        self._update_peers()
        self._on_feature_level_change()

    @property
    def min_lease_ttl(self) -> int:
        """The minimum lease TTL in seconds: 1.5 election timeouts, so that a lease survives a
        failover.
        """
        return math.ceil(1.5 * self._config.election_timeout)

    # Startup and shutdown.

    async def wait_until_ready(self) -> None:
        """Waits until the member has a leader, has published its client URLs, and has applied the
        committed log. Raises DivergedError if its log conflicts with the other members'.
        """
        config = self._config
        replica = self.replica
        membership = self._storage.membership
        if replica.divergence is not None:
            raise DivergedError
        if replica.raw.conf_state.voters == (replica.id,):
            await replica.lead_if_only_voter()
        elif config.initial_election_tick_advance:
            replica.advance_ticks(_election_ticks(config) - _TICKS_LEFT_AFTER_ADVANCE)
        replica.run()
        urls = [url.text for url in config.advertise_client_urls]
        await publish_member_attributes(self.proposer, replica, membership, config.name, urls)
        await self.read_index.catch_up()

    async def step_down(self) -> None:
        """Begins a graceful shutdown: waits until clients have another member to use, then
        transfers leadership.

        From then on, pending requests fail as soon as there is no leader, instead of waiting for
        one.
        """
        if self.replica.divergence is None:
            await self._wait_for_client_failover()
        await self.leadership.transfer_before_shutdown()
        self.replica.on_leader_change.append(self._fail_requests_without_leader)
        self._fail_requests_without_leader()

    async def _wait_for_client_failover(self) -> None:
        """Delays a shutdown, by up to `_MAX_SHUTDOWN_DELAY_S`, until clients have had time to
        reconnect to recently restarted members.

        In a rolling restart, clients may still be in backoff from the previous member's restart,
        and would have no live member to use.
        """
        deadline = self._loop.time() + _MAX_SHUTDOWN_DELAY_S
        if self.raft_transport.client_reconnect_wait_s:
            self._log.info("delaying shutdown until clients can reconnect to restarted members")
        while self.raft_transport.client_reconnect_wait_s and self._loop.time() < deadline:
            await asyncio.sleep(_SHUTDOWN_POLL_INTERVAL_S)

    def _fail_requests_without_leader(self) -> None:
        if not self.replica.leader:
            self.proposer.fail_all()
            self.read_index.fail_all()

    async def disconnect(self) -> None:
        """Cancels snapshot transfers, and closes all peer connections."""
        self._key_recorder.stop()
        await asyncio.gather(self.snapshot_sender.stop(), self.snapshot_receiver.stop())
        await self.peers.stop()

    # Peers.

    def _on_peer_unreachable(self, member: int) -> None:
        self.raft_transport.record_lost(member)
        self.replica.report_unreachable(member)

    def _on_peer_connected(self, member: int) -> None:
        self.raft_transport.record_connected(member)
        self.replica.report_member_connected(member)
        self.links.probe_now(member)
        self._key_recorder.check_soon()
        for callback in self.on_peer_connected:
            callback(member)

    def _on_rejected_as_removed(self, member: int) -> None:
        for callback in self.on_rejected_as_removed:
            callback(member)

    def _update_peers(self) -> None:
        """Updates the peer connections to the current member list."""
        membership = self._storage.membership
        others = {
            member.ID: list(member.peerURLs)
            for member in membership.members.values()
            if membership.local_id != member.ID
        }
        self.peers.update_members(others, membership.removed)
        for transfers in self.snapshot_sender.transfers, self.snapshot_receiver.transfers:
            for removed in transfers.keys() & membership.removed:
                del transfers[removed]

    def _update_keys(self) -> None:
        """Updates the key ring, and disconnects the peers that it no longer admits."""
        storage = self._storage
        membership = storage.membership
        trusted = trusted_keys(
            membership, storage.feature_level.number, is_auth_enabled=storage.auth_store.enabled
        )
        has_changed = trusted != self.keys.trusted
        self.keys.update(membership.local_id, trusted)
        if has_changed:
            self.peers.disconnect_untrusted()
            for callback in self.on_keys_change:
                callback()

    def _on_feature_level_change(self) -> None:
        """Requires peers to support the cluster's feature level."""
        self.peers.set_cluster_level(self._storage.feature_level.number)


def _election_ticks(config: Config) -> int:
    return round(config.election_timeout / config.heartbeat_interval)

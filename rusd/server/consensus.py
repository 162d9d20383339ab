"""The part of a member that replicates its storage: Raft, the peers, writes, reads and leases."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from rusd.config import Config
from rusd.membership.publish import publish_member_attributes
from rusd.membership.reconfiguration import MembershipChanger
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.divergence import report_divergence
from rusd.node.entry_applier import EntryApplier
from rusd.node.environment import Environment
from rusd.node.errors import DivergedError
from rusd.node.leader_transfer import LeaderTransfer
from rusd.node.leadership.links import LinkMonitor
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.lease_expiry import LeaseExpirer
from rusd.node.lease_renewal import LeaseRenewer
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.pending import PendingProposals
from rusd.node.proposer import ProposalLimits, Proposer
from rusd.node.raft_transport import RaftTransport
from rusd.node.read_barrier import ReadBarrier
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.node.response_header import ResponseHeaderCache
from rusd.node.snapshot.receiver import SnapshotReceiver
from rusd.node.snapshot.sender import SnapshotSender
from rusd.node.wal_reader import WalReader
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import CommittedHistory, ConnectionType
from rusd.raft.history import EPOCH_ID_BYTES
from rusd.raft.message import InitialState
from rusd.raft.message import RaftConfig as RaftConfig
from rusd.raft.raw_node import RawNode
from rusd.runtime import syscalls
from rusd.runtime.log import Logger
from rusd.server.storage import Storage
from rusd.storage import quarantine
from rusd.wire.grpc import Status

_MAX_SHUTDOWN_DELAY_S: Final = 5.0
"""Maximum seconds for which a graceful shutdown waits for clients to reconnect to other members. It
is short because Docker kills a container ten seconds after asking it to stop.
"""
_SHUTDOWN_POLL_INTERVAL_S: Final = 0.1


class Consensus:
    """A member's Raft node, and the components through which requests reach it.

    It needs no background job. Jobs subscribe to its components' callbacks.
    """

    def __init__(
        self,
        config: Config,
        storage: Storage,
        persisted: InitialState,
        limits: ProposalLimits,
        status_of: Callable[[Exception], Status],
        on_failure: Callable[[Exception], None],
        environment: Environment,
        log: Logger,
    ) -> None:
        """`persisted` is the Raft state that was recovered with `storage`. `status_of` maps a
        request's error to its gRPC status. `on_failure` is called once if the member must stop.
        """
        self._config, self._storage, self._log = config, storage, log
        self._loop = asyncio.get_running_loop()
        self.on_rejected_as_removed: list[Callable[[int], None]] = []
        """Called with the ID of a peer that has rejected a connection because this member was
        removed from the cluster.
        """
        keyspace, membership, role = storage.keyspace, storage.membership, storage.role
        data_dir, timeout = Path(config.data_dir), limits.request_timeout_s

        # Raft and the peer connections.
        raft_config = RaftConfig(
            membership.local_id,
            new_epoch_id=partial(environment.random.randbytes, EPOCH_ID_BYTES),
            election_ticks=_election_ticks(config),
            pre_vote=config.pre_vote,
            may_lose_entries=config.unsafe_no_fsync,
            forgets_silent_leader=membership.is_read_replica,
            random_ticks=environment.random.randrange,
        )
        persisted = replace(persisted, divergence=quarantine.read_divergence(data_dir))
        self.raw_node = raw = RawNode(raft_config, persisted)
        tick = config.heartbeat_interval if environment.has_tick_timer else 0
        self.replica = replica = Replica(raw, storage.wal, log, tick, on_failure, environment)
        history: CommittedHistory = raw  # the factory's arguments are not type-checked
        # The transport has no peers, and so calls nothing, until the end of this constructor.
        self.peers = peers = environment.create_peer_transport(
            membership.cluster_id,
            membership.local_id,
            replica.receive,
            self._on_peer_unreachable,
            log,
            on_removed=self._on_rejected_as_removed,
            on_connect=self._on_peer_connected,
            on_end=replica.report_member_exited,
            peer_urls=[url.text for url in config.initial_advertise_peer_urls],
            source=config.peer_source_address,
            level=environment.max_feature_level,
            history=history,
            limits=PeerLimits(
                read_timeout=config.raft_read_timeout, write_timeout=config.raft_write_timeout
            ).for_memory(syscalls.memory_limit_bytes()),
        )
        corruption = storage.corruption_reporter
        self.snapshot_sender = SnapshotSender(
            keyspace,
            storage.engine,
            partial(peers.open_stream, purpose=ConnectionType.SNAPSHOT),
            lambda message: not corruption.found and replica.wants_snapshot(message),
            replica.report_snapshot,
            log,
            environment=environment,
        )
        self.snapshot_receiver = SnapshotReceiver(
            storage.applier,
            keyspace,
            membership,
            storage.engine,
            replica.wants_snapshot,
            replica.receive_snapshot,
            log,
            environment=environment,
        )
        self.raft_transport = transport = RaftTransport(replica, peers, self.snapshot_sender)
        WalReader(replica, storage.wal, environment, log)

        # Requests.
        self.headers = headers = ResponseHeaderCache(
            membership.cluster_id, membership.local_id, raw.term
        )
        replica.on_leader_change.append(lambda: headers.set_term(raw.term))
        pending = PendingProposals()
        self.proposer = proposer = Proposer(
            replica,
            pending,
            transport,
            storage.authorizer.store,
            storage.feature_level,
            role,
            membership,
            keyspace.consistent_index.term,
            status_of,
            log,
            limits,
            environment.random,
        )
        self.entry_applier = EntryApplier(
            storage.applier,
            raw,
            pending,
            replica.notify_conf_change,
            proposer.divert,
            proposer.on_batch_applied,
            headers,
            status_of,
            log,
            limits,
            environment.now,
            environment.thread_time,
        )
        self.read_index = ReadIndexBatcher(replica, timeout, environment)
        """For jobs that confirm this cluster's own state. Services use `read_barrier`."""
        self.read_barrier = ReadBarrier(replica, self.read_index, role)
        self.leader_transfer = LeaderTransfer(replica, membership, timeout)
        """For the operator's transfers. `leadership` decides all others."""
        self.remediation_log = RemediationLog(log, environment.time)
        self.links = LinkMonitor(replica, peers, config.election_timeout)
        self.leadership = LeadershipPolicy(
            replica,
            peers,
            self.links,
            self.leader_transfer,
            config.leader_priority,
            self.remediation_log,
            log,
        )
        self.membership_changer = MembershipChanger(
            proposer,
            replica,
            membership,
            peers,
            timeout,
            config.strict_reconfig_check,
            config.max_learners,
            environment.time,
            environment.random,
        )
        self.lease_expirer = LeaseExpirer(
            proposer,
            replica,
            membership,
            storage.lessor,
            role,
            config.election_timeout,
            environment.now,
        )
        self.lease_renewer = LeaseRenewer(
            replica, self.read_barrier, peers, storage.lessor, self.lease_expirer, role, timeout
        )

        # Every component exists now, so events may flow.
        peers.register_stream_handler(ConnectionType.SNAPSHOT, self.snapshot_receiver.receive)
        self.snapshot_sender.on_sent.append(raw.report_snapshot_sent)
        self.snapshot_receiver.on_swap.append(storage.watchers.on_snapshot_installed)
        after_entry = self.entry_applier.after_entry
        after_entry.subscribe(AfterEntryPhase.NOTIFY_WATCHERS, storage.watchers.notify)
        replica.on_divergence.append(
            partial(report_divergence, proposer, self.read_index, raw.id, data_dir, log)
        )
        replica.on_conf_change.append(self._update_peers)
        storage.feature_level.on_change.append(self._on_feature_level_change)
        replica.start(proposer, self.entry_applier, transport)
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
        config, replica, membership = self._config, self.replica, self._storage.membership
        if replica.divergence is not None:
            raise DivergedError
        if replica.raw.conf_state.voters == (replica.id,):
            await replica.lead_if_only_voter()
        elif config.initial_election_tick_advance:
            replica.advance_ticks(_election_ticks(config) - 2)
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

    def _on_feature_level_change(self) -> None:
        """Requires peers to support the cluster's feature level."""
        self.peers.set_cluster_level(self._storage.feature_level.number)


def _election_ticks(config: Config) -> int:
    return round(config.election_timeout / config.heartbeat_interval)

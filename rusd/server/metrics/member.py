"""Metrics of the member's Raft state: leadership, proposals, linearizable reads and alarms."""

from typing import Final

import rusd
from rusd.config import Config
from rusd.config.feature_gates import IMPLEMENTED_GATES
from rusd.maintenance.space_quota import configured_space_quota
from rusd.node.entry_applier import EntryApplier
from rusd.node.linearizable_read import ReadIndexBatcher
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.node.role import ClusterRole
from rusd.pb.rpc_pb2 import AlarmType
from rusd.runtime.metric_family import MetricFamily, counter, gauge, histogram
from rusd.server.member import Member
from rusd.statemachine.apply import Applier
from rusd.statemachine.feature_level import FeatureLevel

_FEATURE_GATE_STAGE: Final = "ALPHA"
"""The value of the `stage` label of `etcd_server_feature_enabled`. In etcd, all the feature gates
that rusd implements are alpha.
"""


def member_families(member: Member, config: Config) -> list[MetricFamily]:
    """Returns the metrics of leadership, versions, alarms, proposals and linearizable reads."""
    storage = member.storage
    consensus = member.consensus
    replica = consensus.replica
    membership = storage.membership
    conditions = member.conditions
    features = config.feature_gates
    return [
        *_identity_families(replica, storage.feature_level),
        gauge(
            "etcd_server_has_leader",
            "Whether this member has a leader (1) or not (0).",
            lambda: bool(replica.leader),
        ),
        gauge(
            "etcd_server_is_leader",
            "Whether this member is the leader (1) or not (0).",
            lambda: replica.is_leader,
        ),
        gauge(
            "etcd_server_is_learner",
            "Whether this member is a learner (1) or not (0).",
            lambda: membership.is_learner,
        ),
        gauge(
            "rusd_is_read_replica",
            "Whether this member is a read replica (1) or not (0).",
            lambda: membership.is_read_replica,
        ),
        counter(
            "etcd_server_leader_changes_seen_total",
            "Total number of leader changes seen.",
            lambda: replica.leader_changes,
        ),
        counter(
            "etcd_server_learner_promote_successes",
            "Total number of learners that this member promoted as the leader.",
            lambda: consensus.membership_changer.promotion_count,
        ),
        gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "Whether a Raft snapshot is being installed (1) or not (0).",
            lambda: replica.is_installing_snapshot,
        ),
        counter(
            "etcd_server_heartbeat_send_failures_total",
            "Total number of heartbeats that the leader sent late by at least one interval.",
            lambda: replica.late_heartbeats,
        ),
        gauge(
            "etcd_server_quota_backend_bytes",
            "The space quota in bytes: --quota-backend-bytes, or its default if that is 0.",
            lambda: configured_space_quota(member.consensus.settings.config.quota_backend_bytes),
        ),
        gauge(
            "etcd_debugging_server_alarms",
            "1 for each active alarm, by member and alarm type.",
            lambda: {
                (f"{id_:x}", AlarmType.Name(kind)): 1
                for id_, kind in storage.alarms.active(conditions.local_alarms())
            },
            ("server_id", "alarm_type"),
        ),
        gauge(
            "etcd_server_feature_enabled",
            "Whether a feature gate is enabled (1) or not (0).",
            lambda: {(name, _FEATURE_GATE_STAGE): name in features for name in IMPLEMENTED_GATES},
            ("name", "stage"),
        ),
        *_proposal_families(consensus.proposer, consensus.entry_applier, replica, storage.applier),
        *_read_families(consensus.read_index),
        *conditions.metrics(),
        counter(
            "rusd_remediations_total",
            "Total number of automatic remediation events on this member, by kind.",
            lambda: {(kind,): count for kind, count in consensus.remediation_log.counts.items()},
            ("kind",),
        ),
        histogram(
            "rusd_event_loop_lag_seconds",
            "Delay with which the event loop ran each Raft tick.",
            lambda: replica.loop_lag,
        ),
    ]


def _identity_families(replica: Replica, level: FeatureLevel) -> list[MetricFamily]:
    return [
        gauge(
            "etcd_server_id",
            "The member ID in hexadecimal, as a label.",
            lambda: {(f"{replica.id:x}",): 1},
            ("server_id",),
        ),
        gauge(
            "etcd_server_version",
            "The version of etcd whose API is served, as a label.",
            lambda: {(rusd.ETCD_VERSION,): 1},
            ("server_version",),
        ),
        gauge(
            "etcd_cluster_version",
            "The etcd version that the cluster reports, as a label.",
            lambda: {(rusd.CLUSTER_VERSION.rpartition(".")[0],): 1},
            ("cluster_version",),
        ),
        gauge(
            "rusd_feature_level",
            "The cluster's feature level. It rises when an upgrade is finalized.",
            lambda: level.number,
        ),
        gauge(
            "rusd_version",
            "The version of rusd, as a label.",
            lambda: {(rusd.__version__,): 1},
            ("version",),
        ),
    ]


def _proposal_families(
    proposer: Proposer, entry_applier: EntryApplier, replica: Replica, applier: Applier
) -> list[MetricFamily]:
    return [
        gauge(
            "etcd_server_proposals_committed_total",
            "Index of the last committed Raft entry.",
            lambda: replica.raw.commit,
        ),
        gauge(
            "etcd_server_proposals_applied_total",
            "Index of the last applied Raft entry.",
            lambda: replica.applied_index,
        ),
        gauge(
            "etcd_server_proposals_pending",
            "Number of this member's write requests that are not applied yet.",
            lambda: proposer.queued[0] + proposer.in_flight[1],
        ),
        counter(
            "etcd_server_proposals_failed_total",
            "Total number of write requests that timed out, hit a limit, or failed at shutdown.",
            lambda: proposer.failed_requests,
        ),
        counter(
            "etcd_server_slow_apply_total",
            "Total number of entries that took longer than --warning-apply-duration to apply.",
            lambda: entry_applier.slow_applies,
        ),
        histogram(
            "rusd_apply_duration_seconds",
            "Latency of applying the entries that this member proposed.",
            lambda: entry_applier.apply_durations,
        ),
        histogram(
            "rusd_batch_requests",
            "Number of requests in each entry that this member proposed.",
            lambda: proposer.batch_sizes,
        ),
        gauge(
            "rusd_waiting_requests",
            "Number of write requests queued to be proposed.",
            lambda: proposer.queued[0],
        ),
        gauge(
            "rusd_waiting_request_bytes",
            "Bytes of the write requests queued to be proposed.",
            lambda: proposer.queued[1],
        ),
        gauge(
            "rusd_batches_under_way",
            "Number of entries in flight: proposed by this member and not applied yet.",
            lambda: proposer.in_flight[0],
        ),
        counter(
            "rusd_defective_requests_total",
            "Total number of requests rolled back because of an internal error. See the log.",
            lambda: applier.internal_error_count,
        ),
        counter(
            "rusd_applied_entry_bytes_total",
            "Total bytes of applied Raft entries.",
            lambda: replica.applied_bytes,
        ),
    ]


def _read_families(reads: ReadIndexBatcher) -> list[MetricFamily]:
    return [
        counter(
            "etcd_server_slow_read_indexes_total",
            "Total number of ReadIndex requests that had to be retried.",
            lambda: reads.retried_rounds,
        ),
        counter(
            "etcd_server_read_indexes_failed_total",
            "Total number of linearizable reads that failed without a leader or timed out.",
            lambda: reads.failed_reads,
        ),
        histogram(
            "rusd_read_round_requests",
            "Number of linearizable reads that shared each ReadIndex round.",
            lambda: reads.round_sizes,
        ),
        gauge(
            "rusd_waiting_reads",
            "Number of linearizable reads waiting for a ReadIndex round.",
            lambda: reads.pending_count,
        ),
    ]


def role_families(role: ClusterRole) -> list[MetricFamily]:
    """Returns the metrics of the cluster's role."""
    return [
        gauge(
            "rusd_is_standby",
            "Whether the cluster is a standby (1) or not (0).",
            lambda: role.is_standby,
        ),
        gauge(
            "rusd_is_fenced",
            "Whether this cluster is fenced (1) or not (0).",
            lambda: not (role.is_writable or role.is_standby),
        ),
    ]

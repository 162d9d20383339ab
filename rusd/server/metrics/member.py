"""Metrics of the member in its cluster: the leader, the log's indexes, and waiting requests."""

from collections.abc import Collection
from typing import Final

import rusd
from rusd.config.feature_gates import MEANINGFUL
from rusd.maintenance.quota import DEFAULT
from rusd.membership.conflicts import Verdict
from rusd.membership.monitor import HistoryMonitor
from rusd.membership.reconfiguration import Reconfiguration
from rusd.node.entry_applier import EntryApplier
from rusd.node.linearizable_read import Reads
from rusd.node.proposer import Proposer
from rusd.node.remediation_log import Acts
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import AlarmType
from rusd.server.metrics.family import Family, counter, gauge, histogram
from rusd.statemachine.alarms import Alarms
from rusd.statemachine.apply import Applier
from rusd.statemachine.feature_level import Level
from rusd.statemachine.membership import Membership

_STAGE: Final = "ALPHA"
"""etcd's stage of the features in `MEANINGFUL`."""


def member_families(
    pipeline: Proposer,
    entry_applier: EntryApplier,
    replica: Replica,
    applier: Applier,
    membership: Membership,
    alarms: Alarms,
    level: Level,
    reads: Reads,
    reconfiguration: Reconfiguration,
    acts: Acts,
    quota: int,
    features: Collection[str],
) -> list[Family]:
    """`quota` is --quota-backend-bytes; `features` has the names that --feature-gates turns on."""
    return [
        *_identity(replica, level),
        gauge(
            "etcd_server_has_leader",
            "Whether a leader is known: 1, or 0.",
            lambda: bool(replica.leader),
        ),
        gauge(
            "etcd_server_is_leader",
            "Whether this member leads: 1, or 0.",
            lambda: replica.is_leader,
        ),
        gauge(
            "etcd_server_is_learner",
            "Whether this member is a learner: 1, or 0.",
            lambda: membership.is_learner,
        ),
        counter(
            "etcd_server_leader_changes_seen_total",
            "How often a leader became known that was not the one before.",
            lambda: replica.leader_changes,
        ),
        counter(
            "etcd_server_learner_promote_successes",
            "Learners that became voters through this member.",
            lambda: reconfiguration.promoted,
        ),
        gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "Whether a snapshot is being put in place: 1, or 0.",
            lambda: replica.installing,
        ),
        counter(
            "etcd_server_heartbeat_send_failures_total",
            "Heartbeats that this member, as leader, sent late by a heartbeat or more.",
            lambda: replica.late_heartbeats,
        ),
        gauge(
            "etcd_server_quota_backend_bytes",
            "The quota for the size of the data; the default of it where it has none.",
            lambda: quota or DEFAULT,
        ),
        gauge(
            "etcd_debugging_server_alarms",
            "1 for each alarm that is raised, by the member that it concerns.",
            lambda: {
                (f"{member:x}", AlarmType.Name(kind)): 1
                for member, kind in alarms.raised(replica.alarms)
            },
            ("server_id", "alarm_type"),
        ),
        gauge(
            "etcd_server_feature_enabled",
            "Whether a feature that --feature-gates names is on: 1, or 0.",
            lambda: {(name, _STAGE): name in features for name in MEANINGFUL},
            ("name", "stage"),
        ),
        *_proposals(pipeline, entry_applier, replica, applier),
        *_reads(reads),
        gauge(
            "rusd_log_waits_for_disk_space",
            "Whether writes wait for space on the log's disk: 1, or 0.",
            lambda: replica.no_room is not None,
        ),
        counter(
            "rusd_remediations_total",
            "What the member has done by itself against trouble, by kind.",
            lambda: {(kind,): count for kind, count in acts.counts.items()},
            ("kind",),
        ),
        histogram(
            "rusd_event_loop_lag_seconds",
            "By how much the event loop was late with a heartbeat's tick.",
            lambda: replica.lag,
        ),
    ]


def _identity(replica: Replica, level: Level) -> list[Family]:
    return [
        gauge(
            "etcd_server_id",
            "The member's id in hexadecimal, as a label.",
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
            "The cluster's version of etcd, as a label.",
            lambda: {(rusd.CLUSTER_VERSION.rpartition(".")[0],): 1},
            ("cluster_version",),
        ),
        gauge(
            "rusd_feature_level",
            "The cluster's feature level; members know a higher one until an upgrade is finalized.",
            lambda: level.number,
        ),
        gauge(
            "rusd_version",
            "The version of rusd, as a label.",
            lambda: {(rusd.__version__,): 1},
            ("version",),
        ),
    ]


def _proposals(
    pipeline: Proposer, entry_applier: EntryApplier, replica: Replica, applier: Applier
) -> list[Family]:
    return [
        gauge(
            "etcd_server_proposals_committed_total",
            "Index of the last entry that is committed.",
            lambda: replica.raw.commit,
        ),
        gauge(
            "etcd_server_proposals_applied_total",
            "Index of the last entry that is applied.",
            lambda: replica.applied_index,
        ),
        gauge(
            "etcd_server_proposals_pending",
            "Requests of this member's clients that are not applied yet.",
            lambda: pipeline.waiting[0] + pipeline.under_way[1],
        ),
        counter(
            "etcd_server_proposals_failed_total",
            "Requests that timed out, found no room, or were given up as the member stopped.",
            lambda: pipeline.failures,
        ),
        counter(
            "etcd_server_slow_apply_total",
            "Entries that took longer to apply than --warning-apply-duration.",
            lambda: entry_applier.slow_applies,
        ),
        histogram(
            "rusd_apply_duration_seconds",
            "Time to apply an entry of this member's own requests.",
            lambda: entry_applier.apply_durations,
        ),
        histogram(
            "rusd_batch_requests",
            "Requests that shared an entry, of those that this member proposed.",
            lambda: pipeline.batches,
        ),
        gauge(
            "rusd_waiting_requests",
            "Requests that wait for their entry.",
            lambda: pipeline.waiting[0],
        ),
        gauge(
            "rusd_waiting_request_bytes",
            "Bytes of the requests that wait for their entry.",
            lambda: pipeline.waiting[1],
        ),
        gauge(
            "rusd_batches_under_way",
            "Entries that were proposed here and are not applied yet.",
            lambda: pipeline.under_way[0],
        ),
        counter(
            "rusd_defective_requests_total",
            "Requests that failed for a defect of rusd, and changed nothing; the log has each.",
            lambda: applier.defects,
        ),
        counter(
            "rusd_applied_entry_bytes_total",
            "Bytes of the entries that were applied.",
            lambda: replica.applied_bytes,
        ),
    ]


def _reads(reads: Reads) -> list[Family]:
    return [
        counter(
            "etcd_server_slow_read_indexes_total",
            "Rounds of linearizable reads that had to be asked for again.",
            lambda: reads.repeated,
        ),
        counter(
            "etcd_server_read_indexes_failed_total",
            "Linearizable reads that failed, for want of a leader or of time.",
            lambda: reads.failures,
        ),
        histogram(
            "rusd_read_round_requests",
            "Linearizable reads that shared a round of the leader with its quorum.",
            lambda: reads.rounds,
        ),
        gauge("rusd_waiting_reads", "Reads that wait for a round.", lambda: reads.waiting),
    ]


def membership_families(monitor: HistoryMonitor, replica: Replica) -> list[Family]:
    """Returns the metrics of history conflicts."""
    return [
        gauge(
            "rusd_history_conflict",
            "Whether this member knows of a member with a conflicting history: 1, or 0.",
            lambda: monitor.verdict in (Verdict.PEER_CONFLICTS, Verdict.STOP),
        ),
        gauge(
            "rusd_blocked",
            "Whether this member has stopped serving to protect data: 1, or 0. /health says why.",
            lambda: bool(monitor.problem) or replica.divergence is not None,
        ),
    ]

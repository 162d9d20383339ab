"""The table of a member's conditions. `rusd.maintenance.conditions` explains the columns."""

from collections.abc import Callable
from math import inf
from typing import Final

from rusd.api import errors
from rusd.diagnosis.findings import DoctorCheck
from rusd.diagnosis.problems import Problem
from rusd.maintenance.conditions import AlarmEffect, Condition, Health
from rusd.maintenance.lost_history import describe_lost_history
from rusd.node.divergence import divergence_reason
from rusd.node.leadership.ranking import TransferReason
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE
from rusd.raft.quorum import is_majority
from rusd.server.consensus import Consensus
from rusd.server.jobs import BackgroundJobs
from rusd.server.storage import Storage
from rusd.statemachine.ids import LearnerOrigin
from rusd.statemachine.membership import Membership
from rusd.wire.grpc import Code, Status

_BLOCKED_GAUGE: Final = (
    "rusd_blocked",
    "Whether this member stopped serving to protect data (1) or not (0). See /health.",
)
_DISK_FULL_GAUGE: Final = (
    "rusd_log_waits_for_disk_space",
    "Whether writes are rejected because a disk is full (1) or not (0).",
)
_CORRUPT_FILE: Final = "a read detected a corrupt data file"
_MAX_PROMOTION_WAIT_S: Final = 3.0
"""The wait for a promotion is limited, because the promotion may depend on other members."""


def condition_table(
    storage: Storage, consensus: Consensus, jobs: BackgroundJobs, is_starting: Callable[[], bool]
) -> list[Condition]:
    """Returns the core's conditions. `/health` gives the reason of the first that holds.

    `is_starting` returns whether the member has yet to serve clients.
    """
    replica = consensus.replica
    membership = storage.membership
    monitor = jobs.history_monitor
    probe = jobs.service_probe

    def start_step() -> str:
        if not is_starting():
            return ""
        if replica.leader:
            return "catching up with the cluster"
        voters = [each.ID for each in membership.voters]
        present = sum(
            x == replica.id or consensus.peers.active_since(x) is not None for x in voters
        )
        if is_majority(present, of=len(voters)) or not voters:
            return "waiting for the leader"
        return f"waiting for a quorum; it reaches {present} of {len(voters)} voters"

    def without_leader() -> str:
        details = monitor.blocking_problem or start_step()
        return "" if replica.leader else ": ".join(filter(None, ("RAFT NO LEADER", details)))

    # fmt: off
    return [
        Condition(
            id="nospace-alarm", probe=lambda: NOSPACE in storage.alarms,
            health=Health("ALARM NOSPACE", "NOSPACE", is_serializable=True), readyz=None,
            status=None, alarm=None, gauge=None, finding=DoctorCheck.ALARMS,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="corrupt-alarm", probe=lambda: CORRUPT in storage.alarms,
            health=Health("ALARM CORRUPT", "CORRUPT", is_serializable=True),
            readyz=("data_corruption", "alarm activated: CORRUPT"),
            status=None, alarm=None, gauge=None, finding=DoctorCheck.ALARMS,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="diverged",
            probe=lambda: replica.divergence and (
                monitor.blocking_problem or errors.DIVERGED.message
            ),
            health=Health("ALARM CORRUPT: {}", "CORRUPT", is_serializable=True),
            readyz=("data_corruption", errors.DIVERGED.message),
            status=None, alarm=AlarmEffect.CORRUPT, gauge=_BLOCKED_GAUGE,
            finding=DoctorCheck.HISTORY,
            transfer=None, ends_watches=errors.STOPPED, delays_ready_s=0,
        ),
        Condition(
            id="lost-history", probe=lambda: describe_lost_history(storage.archive, replica),
            # The probes need no login, so they do not show the archive's URL.
            health=Health(f"LOST HISTORY: {errors.LOST_HISTORY.message}"),
            readyz=("data_corruption", errors.LOST_HISTORY.message),
            status=errors.LOST_HISTORY.message, alarm=AlarmEffect.CORRUPT, gauge=_BLOCKED_GAUGE,
            finding=DoctorCheck.HISTORY,
            transfer=None, ends_watches=errors.LOST_HISTORY, delays_ready_s=inf,
        ),
        # Before 1.31, kubeadm's liveness probe has `?exclude=NOSPACE`. That ignores a full disk
        # too, because a failed probe restarts the member, which frees no space.
        Condition(
            id="disk-full",
            probe=lambda: (full := replica.disk_full_error) and (full.strerror or str(full)),
            health=Health("NO ROOM FOR THE LOG", "NOSPACE", is_serializable=True),
            readyz=("disk_space", errors.DISK_FULL.message),
            status=errors.DISK_FULL.message, alarm=AlarmEffect.NOSPACE, gauge=_DISK_FULL_GAUGE,
            finding=Problem.DISK_FULL.found("writes through this member are rejected: {}"),
            transfer=TransferReason.DISK_FULL, ends_watches=None, delays_ready_s=0,
        ),
        # A member with a full disk applies the others' entries from memory, but can fall behind.
        Condition(
            id="behind-with-full-disk",
            probe=lambda: replica.disk_full_error is not None and probe.has_timed_out,
            health=None, readyz=None, status=None, alarm=None, gauge=None, finding=None,
            transfer=None,
            ends_watches=Status(
                Code.UNAVAILABLE, "rusd: this member's disk is full, so it gets no new events"
            ),
            delays_ready_s=0,
        ),
        Condition(
            id="corrupt-file", probe=lambda: storage.corruption_reporter.found,
            health=Health(f"CORRUPT: {_CORRUPT_FILE}", "CORRUPT"),
            readyz=("data_corruption", _CORRUPT_FILE),
            status=f"rusd: {_CORRUPT_FILE}", alarm=AlarmEffect.CORRUPT_BUT_WRITABLE, gauge=None,
            finding=Problem.CORRUPT_FILE.found(
                "data on disk failed checksum verification; the member's log names the file"
            ),
            transfer=TransferReason.CORRUPTION, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="standby-unready", probe=lambda: consensus.availability.unready_reason,
            health=Health("STANDBY: {}"), readyz=("standby", "{}"),
            status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="standby-without-copy",
            probe=lambda: storage.role.is_standby and not storage.role.state.has_copy,
            health=None, readyz=None, status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=inf,
        ),
        Condition(
            id="standby-stopped", probe=lambda: "; ".join(consensus.availability.status_errors),
            health=None, readyz=None, status="{}", alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="clock-delays-bump", probe=consensus.clock_problem,
            health=Health("CLOCK: {}"), readyz=None,
            status="rusd: {}", alarm=None, gauge=None,
            finding=consensus.clock_finding,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="no-leader", probe=without_leader,
            health=Health("{}"), readyz=None,
            status=errors.NO_LEADER.message, alarm=None, gauge=None, finding=DoctorCheck.QUORUM,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="needs-operator", probe=lambda: monitor.blocking_problem,
            health=None, readyz=None, status=None, alarm=None, gauge=_BLOCKED_GAUGE,
            finding=DoctorCheck.HISTORY,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="starting", probe=start_step,
            health=Health("STARTING: {}"), readyz=("started", "{}"),
            status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=inf,
        ),
        Condition(
            id="replication-stalled", probe=lambda: consensus.links.write_obstacle,
            health=Health("REPLICATION: {}"), readyz=("replication", "{}"),
            status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="reads-time-out", probe=lambda: probe.has_timed_out,
            health=Health(f"RANGE ERROR:{errors.TIMEOUT.message}"),
            readyz=("linearizable_read", errors.TIMEOUT.message),
            status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        # Either of the two conditions above, with its cause, on a member that has a leader.
        Condition(
            id="requests-time-out", probe=lambda: probe.failure,
            health=None, readyz=None,
            status="rusd: requests time out: {}", alarm=AlarmEffect.TIMEOUT_IF_EMPTY, gauge=None,
            finding=Problem.REQUESTS_TIME_OUT.found("requests time out: {}"),
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="disk-stalled", probe=lambda: jobs.disk_stall_monitor.stall,
            health=None, readyz=None, status=None, alarm=None, gauge=None,
            finding=Problem.DISK_STALLED.found("the disk is stalled: {}"),
            transfer=TransferReason.DISK_STALL, ends_watches=None, delays_ready_s=0,
        ),
        # This member has diverged or, if it is the leader, a follower has.
        Condition(
            id="member-diverged",
            probe=lambda: "; ".join(
                map(divergence_reason, replica.raw.divergences_by_member.values())
            ),
            health=None, readyz=None, status="{}", alarm=None, gauge=None,
            finding=DoctorCheck.HISTORY,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="learner", probe=lambda: membership.awaits_promotion,
            health=None, readyz=("non_learner", "not supported for learner"),
            status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=0,
        ),
        Condition(
            id="replacing-voter", probe=lambda: replaces_voter(membership),
            health=None, readyz=None, status=None, alarm=None, gauge=None, finding=None,
            transfer=None, ends_watches=None, delays_ready_s=_MAX_PROMOTION_WAIT_S,
        ),
    ]
    # fmt: on


def replaces_voter(membership: Membership) -> bool:
    """Returns whether this member is a learner that is promoted as soon as it has caught up."""
    return membership.awaits_promotion and (
        membership.learner_origin(membership.members[membership.local_id]) is LearnerOrigin.REPLACES
    )

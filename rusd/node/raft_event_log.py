"""Logs the decisions of the Raft core with their reasons, and with the names of the members."""

from collections.abc import Callable, Iterable
from typing import Final, assert_never

from rusd.node.replica import Replica
from rusd.raft import events
from rusd.raft.events import LogEnd, RaftEvent, StepDownReason, Verdict
from rusd.raft.message import NO_MEMBER
from rusd.runtime.log import Logger
from rusd.runtime.log.logger import MAX_FIELD_BYTES
from rusd.runtime.log.throttle import LogThrottle, format_seconds
from rusd.statemachine.membership import Membership

_STEP_DOWN_REASONS: Final = {
    StepDownReason.NO_QUORUM: "lost its quorum, with no response from {} for an election timeout",
    StepDownReason.NEWER_TERM: "{} is at a newer term, so an election has taken place meanwhile",
    StepDownReason.SECOND_LEADER: "{} claims to be the leader of the same term",
    StepDownReason.TRANSFERRED: "{} is taking over in a leader transfer",
    StepDownReason.YIELDED: "told {} to campaign without waiting for it to catch up",
    StepDownReason.NOT_A_VOTER: "this member is no longer a voter, and told {} to campaign",
}


class RaftEventLog:
    """Writes one line for each `RaftEvent`, and summarizes those that repeat."""

    def __init__(
        self,
        replica: Replica,
        membership: Membership,
        tick_s: float,
        now: Callable[[], float],
        log: Logger,
    ) -> None:
        """`tick_s` is the duration of a Raft tick, and `now` a monotonic clock."""
        self._raw = replica.raw
        self._name = membership.name_of
        self._tick_s = tick_s
        self._log = log
        self.throttle = LogThrottle(log, now)
        self._leader = NO_MEMBER
        self._leader_term = 0
        """The latest term in which this member has known a leader."""
        replica.on_raft_event.append(self._record)
        replica.on_leader_change.append(self._on_leader_change)

    def _on_leader_change(self) -> None:
        """Logs a leader change in etcd's wording, because scripts wait for that line."""
        raw = self._raw
        previous = self._leader
        self._leader = raw.leader
        if raw.leader != NO_MEMBER and raw.term != self._leader_term:
            # Reset the log's rate limit for each new term's leader, so that earlier lines suppress
            # neither this leader's line nor the cause of the next failover. Losing and regaining
            # the same leader within one term stays rate-limited.
            self._leader_term = raw.term
            self.throttle.reset()
        elif raw.leader == previous:
            return
        if raw.leader == NO_MEMBER:
            change = f"lost leader {previous:x}"
        elif previous in (NO_MEMBER, raw.leader):
            change = f"elected leader {raw.leader:x}"
        else:
            change = f"changed leader from {previous:x} to {raw.leader:x}"
        self.throttle.event(
            "info",
            "leader",
            f"raft.node: {raw.id:x} {change} at term {raw.term}",
            leader_id=f"{raw.leader or previous:x}",
        )

    def _record(self, event: RaftEvent) -> None:
        match event:
            case events.LeaderLost():
                self._log_leader_lost(event)
            case events.CampaignStarted():
                self._log_campaign_started(event)
            case events.CampaignEnded():
                self._log_campaign_ended(event)
            case events.VoteDecided():
                self._log_vote(event)
            case events.SteppedDown():
                self._log_step_down(event)
            case events.TransferRequested():
                self._log_transfer(event)
            case events.TransferTimedOut():
                self._log_transfer_timeout(event)
            case events.AppendRejected():
                self._log_rejected_append(event)
            case events.LogConflict():
                self._log_conflict(event)
            case events.SnapshotNeeded():
                self._log_snapshot_needed(event)
            case _:
                assert_never(event)

    def _log_leader_lost(self, event: events.LeaderLost) -> None:
        if event.has_exited:
            reason = "its connections closed and its peer port refuses new ones, so it has exited"
        else:
            reason = f"no heartbeat for {format_seconds(event.silent_ticks * self._tick_s)}"
        self.throttle.event(
            "warn",
            "leader lost",
            f"gave up on the leader {self._name(event.leader)} of term {event.term}: {reason}",
            leader_id=f"{event.leader:x}",
        )

    def _log_campaign_started(self, event: events.CampaignStarted) -> None:
        message = (
            f"campaigning in the {_campaign(event)} for term {event.term} "
            f"with the log {_describe(event.log_end)}"
        )
        if event.is_pre_vote:
            # A failed pre-vote is logged, and so is the election that follows a successful one. The
            # start of a pre-vote is therefore only a debug line.
            self._log.debug(message)
        else:
            self.throttle.event("info", "candidacy", message)

    def _log_campaign_ended(self, event: events.CampaignEnded) -> None:
        tally = {
            "granted by": event.granted,
            "rejected by": event.rejected,
            "no response yet from" if event.is_won else "no response from": event.silent,
        }
        votes = "; ".join(f"{label} {self._names(ids)}" for label, ids in tally.items() if ids)
        outcome = "won" if event.is_won else "failed to win"
        message = f"{outcome} the {_campaign(event)} for term {event.term}: {votes}"
        if event.is_won and event.is_pre_vote:
            # The real election follows at once and is logged, so this is only a debug line.
            self._log.debug(message)
        else:
            self.throttle.event(
                "info" if event.is_won else "warn",
                "campaign",
                message,
                voter_ids=_hex_ids(sorted(event.granted + event.rejected + event.silent)),
            )

    def _log_vote(self, event: events.VoteDecided) -> None:
        theirs = _describe(event.candidate_log_end)
        ours = _describe(event.own_log_end)
        match event.verdict:
            case Verdict.GRANTED:
                reason = f"its log {theirs} is not behind ours {ours}"
            case Verdict.LOG_BEHIND:
                reason = f"its log {theirs} is behind ours {ours}"
            case Verdict.STALE_TERM:
                reason = f"this member is already at term {event.own_term}"
                if event.preferred:
                    reason += f", whose leader is {self._name(event.preferred)}"
                elif event.candidate_log_end < event.own_log_end:
                    reason += f", and the candidate's log {theirs} is behind ours {ours}"
            case Verdict.ALREADY_VOTED:
                reason = f"this member has voted for {self._name(event.preferred)}"
            case Verdict.HAS_LEADER if event.preferred == self._raw.id:
                reason = "this member is the leader, but its heartbeats did not reach the candidate"
            case Verdict.HAS_LEADER:
                reason = (
                    f"this member has heard from the leader {self._name(event.preferred)} "
                    "within the election timeout"
                )
        self.throttle.event(
            "info",
            ("vote", event.candidate),
            f"{'granted' if event.verdict is Verdict.GRANTED else 'rejected'} the "
            f"{'pre-vote' if event.is_pre_vote else 'vote'} for {self._name(event.candidate)} "
            f"at term {event.term}: {reason}",
            peer_id=f"{event.candidate:x}",
        )

    def _log_step_down(self, event: events.SteppedDown) -> None:
        reason = _STEP_DOWN_REASONS[event.reason].format(self._names(event.peers))
        is_planned = event.reason in (StepDownReason.TRANSFERRED, StepDownReason.NOT_A_VOTER)
        write = self._log.info if is_planned else self._log.warn
        write(
            f"stepped down as the leader of term {event.term}: {reason}",
            peer_ids=_hex_ids(event.peers),
        )

    def _log_transfer(self, event: events.TransferRequested) -> None:
        leader = self._name(event.leader)
        reason = event.reason[:MAX_FIELD_BYTES].decode(errors="replace") or "was asked to by a peer"
        self.throttle.event(
            "info",
            "transfer",
            f"leader transfer from {leader} to {self._name(event.transferee)} "
            f"at term {event.term}, because {leader} {reason}",
            leader_id=f"{event.leader:x}",
            transferee_id=f"{event.transferee:x}",
        )

    def _log_transfer_timeout(self, event: events.TransferTimedOut) -> None:
        self.throttle.event(
            "warn",
            "transfer",
            f"abandoned the leader transfer at term {event.term}: {self._name(event.transferee)} "
            f"did not take over within an election timeout, and has acknowledged index "
            f"{event.match_index} of {event.last_index}",
            transferee_id=f"{event.transferee:x}",
        )

    def _log_rejected_append(self, event: events.AppendRejected) -> None:
        self._log.debug(
            f"rejected entries from {self._name(event.leader)}: this member's log "
            f"{_describe(event.own_log_end)} lacks the preceding entry {_describe(event.previous)}",
            leader_id=f"{event.leader:x}",
        )

    def _log_conflict(self, event: events.LogConflict) -> None:
        self._log.info(
            f"discarded the uncommitted entries {event.first_index} to {event.last_index}, which "
            f"conflict with the leader's log: the first has term {event.own_term} here and term "
            f"{event.leader_term} there; no acknowledged write is lost"
        )

    def _log_snapshot_needed(self, event: events.SnapshotNeeded) -> None:
        self.throttle.event(
            "info",
            ("snapshot", event.follower),
            f"{self._name(event.follower)} needs a snapshot: it lacks the entries from index "
            f"{event.next_index} on, and this leader's log starts at {event.first_retained_index}",
            peer_id=f"{event.follower:x}",
            last_index=event.last_index,
        )

    def _names(self, members: Iterable[int]) -> str:
        return ", ".join(sorted(map(self._name, members)))


def _campaign(event: events.CampaignStarted | events.CampaignEnded) -> str:
    return "pre-vote" if event.is_pre_vote else "election"


def _describe(end: LogEnd) -> str:
    return f"(term {end.last_term}, index {end.last_index})"


def _hex_ids(members: Iterable[int]) -> list[str]:
    return [f"{member:x}" for member in members]

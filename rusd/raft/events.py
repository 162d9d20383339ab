"""The decisions that the Raft core reports, so that the node can log them with their reasons.

Events are only for people: nothing in the core reads them. A stable leader and followers that keep
up with it produce none, so events cost nothing per request or per heartbeat. Members are identified
by their IDs.
"""

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple


class LogEnd(NamedTuple):
    """The term and index of a log's last entry, by which voters compare logs (paper, 5.4.1)."""

    last_term: int
    last_index: int


@dataclass(frozen=True, slots=True)
class LeaderLost:
    """A follower has given up on the leader of `term`."""

    term: int
    leader: int
    silent_ticks: int
    has_exited: bool
    """Whether the node reported that the leader's process has exited. Otherwise, the follower's
    timeout has passed.
    """


@dataclass(frozen=True, slots=True)
class CampaignStarted:
    """This member requests votes or pre-votes for `term`."""

    term: int
    is_pre_vote: bool
    log_end: LogEnd


@dataclass(frozen=True, slots=True)
class CampaignEnded:
    """This member has won, lost, or waited in vain for the votes or pre-votes for `term`."""

    term: int
    is_pre_vote: bool
    is_won: bool
    granted: tuple[int, ...]
    rejected: tuple[int, ...]
    silent: tuple[int, ...]
    """The voters whose response has not arrived."""


class Verdict(Enum):
    """A member's decision about a request for its vote or pre-vote."""

    GRANTED = 0
    LOG_BEHIND = 1
    STALE_TERM = 2
    ALREADY_VOTED = 3
    HAS_LEADER = 4


@dataclass(frozen=True, slots=True)
class VoteDecided:
    """This member has decided about `candidate`'s request for `term`."""

    term: int
    is_pre_vote: bool
    candidate: int
    verdict: Verdict
    candidate_log_end: LogEnd
    own_log_end: LogEnd
    own_term: int
    preferred: int
    """The member that has the vote for ALREADY_VOTED. The leader, if one is known, for HAS_LEADER
    and STALE_TERM.
    """


class StepDownReason(Enum):
    """Why a leader became a follower. The docstrings say what `SteppedDown.peers` then holds."""

    NO_QUORUM = 0
    """The voters that have not responded for an election timeout."""
    NEWER_TERM = 1
    """The member whose message had a higher term."""
    SECOND_LEADER = 2
    """The other leader of the same term."""
    TRANSFERRED = 3
    """The transferee, which has started its campaign."""
    YIELDED = 4
    """The successor, which was told to campaign whether or not it has caught up."""
    NOT_A_VOTER = 5
    """The successor."""


@dataclass(frozen=True, slots=True)
class SteppedDown:
    """This member is no longer the leader of `term`."""

    term: int
    reason: StepDownReason
    peers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class TransferRequested:
    """`leader` transfers the leadership of `term` to `transferee`.

    The leader reports this when it starts a normal transfer, and the transferee when it is told to
    campaign.
    """

    term: int
    leader: int
    transferee: int
    reason: bytes
    """A phrase such as "is stopping", whose subject is the leader. It may be empty."""


@dataclass(frozen=True, slots=True)
class TransferTimedOut:
    """This member remains the leader, because `transferee` has not taken over in time."""

    term: int
    transferee: int
    match_index: int
    last_index: int


@dataclass(frozen=True, slots=True)
class AppendRejected:
    """This follower lacks the entry that precedes the entries that `leader` has sent."""

    leader: int
    previous: LogEnd
    own_log_end: LogEnd


@dataclass(frozen=True, slots=True)
class LogConflict:
    """This follower has discarded uncommitted entries, because the leader's log differs from
    `first_index` on.
    """

    first_index: int
    last_index: int
    own_term: int
    leader_term: int
    """Like `own_term`, the term of the entry at `first_index`."""


@dataclass(frozen=True, slots=True)
class SnapshotNeeded:
    """`follower` needs the entries from `next_index` on, which this leader no longer has."""

    follower: int
    next_index: int
    first_retained_index: int
    last_index: int


RaftEvent = (
    LeaderLost
    | CampaignStarted
    | CampaignEnded
    | VoteDecided
    | SteppedDown
    | TransferRequested
    | TransferTimedOut
    | AppendRejected
    | LogConflict
    | SnapshotNeeded
)

"""Compares voters as leaders, without I/O or clocks.

The reasons for a leader transfer are ordered by importance. Two voters are compared by the first
reason in which they differ, and the target must be the better one in that respect. So no reason can
undo a transfer that another reason has caused.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from typing import Final

from rusd.pb.peer_pb2 import FitnessReport

_SLOW_LINK_FACTOR: Final = 3
_SLOW_LINK_MARGIN_S: Final = 0.02


class TransferReason(IntEnum):
    """Why another voter would be a better leader, most important first. Members exchange the
    values, which leave room for additions.
    """

    STOPPING = 10
    NO_PROGRESS = 20
    CORRUPTION = 30
    DISK_FULL = 40
    DISK_STALL = 50
    STANDBY_SOURCE = 60
    ARCHIVE_ACCESS = 70
    ARCHIVE_ERRORS = 80
    STALLED_LINKS = 90
    PRIORITY = 100
    SLOW_LINKS = 110

    @property
    def is_urgent(self) -> bool:
        """Whether a transfer is worth it even to a voter that lags or is in its cool-down."""
        return self < TransferReason.ARCHIVE_ERRORS


DISK_PROBLEMS: Final = frozenset((TransferReason.DISK_FULL, TransferReason.DISK_STALL))
_DISQUALIFYING: Final = DISK_PROBLEMS | {TransferReason.STOPPING, TransferReason.NO_PROGRESS}


@dataclass(frozen=True, slots=True)
class Fitness:
    """How well one voter would lead."""

    problems: frozenset[int] = frozenset()
    """The `TransferReason`s, up to ARCHIVE_ERRORS, that apply to the voter."""
    stalled_links: int = 0
    priority: int = 0
    quorum_round_trip_s: float = 0.0

    def penalty(self, reason: TransferReason) -> int:
        """Returns how badly the voter does with respect to `reason`; lower is better. Round-trip
        times are compared separately.
        """
        if reason is TransferReason.STALLED_LINKS:
            return self.stalled_links
        return -self.priority if reason is TransferReason.PRIORITY else reason in self.problems

    @property
    def rank(self) -> tuple[int, ...]:
        """A sort key that puts the better leader first."""
        return not self.problems.isdisjoint(_DISQUALIFYING), *map(self.penalty, TransferReason)


def assess(member: int, reports: Mapping[int, FitnessReport], voters: Sequence[int]) -> Fitness:
    """Returns the fitness of a voter in `reports`. A link counts as stalled if the report of either
    end omits it.
    """
    report = reports[member]
    links = [
        seconds
        for other, seconds in report.round_trips_s.items()
        if other in voters and (other not in reports or member in reports[other].round_trips_s)
    ]
    needed = len(voters) // 2
    has_quorum = len(links) >= needed
    return Fitness(
        frozenset((*report.problems, *(() if has_quorum else (TransferReason.NO_PROGRESS,)))),
        len(voters) - 1 - len(links),
        report.priority,
        sorted([0.0, *links])[needed] if has_quorum else inf,
    )


def reason_to_prefer(candidate: Fitness, leader: Fitness) -> TransferReason | None:
    """Returns why `candidate` would be a better leader, or None if it would not."""
    if candidate.problems & _DISQUALIFYING:
        return None
    for reason in TransferReason:
        if gain := leader.penalty(reason) - candidate.penalty(reason):
            return reason if gain > 0 else None
    limit_s = _SLOW_LINK_FACTOR * candidate.quorum_round_trip_s + _SLOW_LINK_MARGIN_S
    return TransferReason.SLOW_LINKS if leader.quorum_round_trip_s > limit_s else None

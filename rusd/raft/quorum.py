"""Quorum calculations: the index that a quorum has reached, and the result of a vote.

A joint configuration needs a majority of both the incoming and the outgoing voters (thesis, 4.3).
rusd does not use joint consensus in production.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Final

from rusd.raft.message import ConfState

_UNBOUNDED_INDEX: Final = sys.maxsize


class VoteResult(Enum):
    """The result of a vote, given the votes received so far."""

    PENDING = 0
    LOST = 1
    WON = 2


def majority_index(indexes: Iterable[int]) -> int:
    """Returns the highest index that a majority of `indexes` has reached; unbounded if it
    is empty.
    """
    ordered = sorted(indexes)
    return ordered[(len(ordered) - 1) // 2] if ordered else _UNBOUNDED_INDEX


def quorum_index(config: ConfState, reached: Callable[[int], int]) -> int:
    """Returns the highest index that a quorum of `config` has reached, or 0 if there are no voters.

    `reached` maps a voter's ID to its index.
    """
    if not config.voters:
        return 0
    incoming = majority_index([reached(voter) for voter in config.voters])
    if not config.outgoing:
        return incoming
    return min(incoming, majority_index(map(reached, config.outgoing)))


def is_quorum(config: ConfState, members: set[int]) -> bool:
    """Returns whether the voters among `members` are a quorum of `config`."""
    return quorum_index(config, lambda voter: 1 if voter in members else 0) == 1


def vote_result(config: ConfState, votes: Mapping[int, bool]) -> VoteResult:
    """Tallies `votes`, which maps member IDs to whether they granted. Only voters count."""
    halves = [half for half in (config.voters, config.outgoing) if half]
    outcomes = {_majority_result(half, votes) for half in halves}
    if not outcomes or VoteResult.LOST in outcomes:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in outcomes else VoteResult.WON


def _majority_result(voters: tuple[int, ...], votes: Mapping[int, bool]) -> VoteResult:
    needed = len(voters) // 2 + 1
    granted = sum(votes.get(voter, False) for voter in voters)
    if granted >= needed:
        return VoteResult.WON
    missing = sum(voter not in votes for voter in voters)
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST

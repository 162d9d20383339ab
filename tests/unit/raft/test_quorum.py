"""Tests of quorum calculations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.raft.message import ConfState
from rusd.raft.quorum import VoteResult, quorum_index, vote_result

MEMBERS = st.lists(st.integers(1, 7), unique=True, max_size=7).map(sorted).map(tuple)
CONFIGS = MEMBERS.map(ConfState)
INDEXES = st.dictionaries(st.integers(1, 7), st.integers(0, 9))
VOTES = st.dictionaries(st.integers(1, 9), st.booleans())


def _is_majority(count: int, voters: tuple[int, ...]) -> bool:
    return 2 * count > len(voters)


@given(CONFIGS, INDEXES)
def test_quorum_index_needs_a_majority(config: ConfState, indexes: dict[int, int]) -> None:
    def has_quorum(index: int) -> bool:
        return _is_majority(sum(indexes.get(v, 0) >= index for v in config.voters), config.voters)

    agreed = quorum_index(config, lambda voter: indexes.get(voter, 0))
    if not config.voters:
        assert agreed == 0
    else:
        assert agreed == max(index for index in range(10) if has_quorum(index))


@pytest.mark.medium
@given(CONFIGS, VOTES)
def test_vote_result_needs_a_majority(config: ConfState, votes: dict[int, bool]) -> None:
    voters = config.voters
    if not _is_majority(sum(votes.get(v, True) for v in voters), voters):
        assert vote_result(config, votes) is VoteResult.LOST
    elif _is_majority(sum(votes.get(v, False) for v in voters), voters):
        assert vote_result(config, votes) is VoteResult.WON
    else:
        assert vote_result(config, votes) is VoteResult.PENDING

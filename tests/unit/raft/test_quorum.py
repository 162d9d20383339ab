"""Tests of quorum calculations for simple and joint configurations."""

from hypothesis import given
from hypothesis import strategies as st

from rusd.raft.message import ConfState
from rusd.raft.quorum import VoteResult, quorum_index, vote_result

MEMBERS = st.lists(st.integers(1, 7), unique=True, max_size=7).map(sorted).map(tuple)
CONFIGS = st.builds(lambda voters, outgoing: ConfState(voters, (), outgoing), MEMBERS, MEMBERS)
INDEXES = st.dictionaries(st.integers(1, 7), st.integers(0, 9))
VOTES = st.dictionaries(st.integers(1, 9), st.booleans())


def _is_majority(count: int, voters: tuple[int, ...]) -> bool:
    return 2 * count > len(voters)


@given(CONFIGS, INDEXES)
def test_quorum_index_needs_both_majorities(config: ConfState, indexes: dict[int, int]) -> None:
    def has_quorum(index: int) -> bool:
        return all(
            _is_majority(sum(indexes.get(v, 0) >= index for v in half), half)
            for half in (config.voters, config.outgoing)
            if half
        )

    agreed = quorum_index(config, lambda voter: indexes.get(voter, 0))
    if not config.voters:
        assert agreed == 0
    else:
        assert agreed == max(index for index in range(10) if has_quorum(index))


@given(CONFIGS, VOTES)
def test_vote_result_needs_both_majorities(config: ConfState, votes: dict[int, bool]) -> None:
    halves = [half for half in (config.voters, config.outgoing) if half]
    won = [_is_majority(sum(votes.get(v, False) for v in half), half) for half in halves]
    open_ = [_is_majority(sum(votes.get(v, True) for v in half), half) for half in halves]
    if not halves or not all(open_):
        assert vote_result(config, votes) is VoteResult.LOST
    elif all(won):
        assert vote_result(config, votes) is VoteResult.WON
    else:
        assert vote_result(config, votes) is VoteResult.PENDING

"""Tests of the encoding and effect of Raft configuration changes (thesis, chapter 4)."""

import contextlib
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.raft import confchange
from rusd.raft.confchange import ConfChange, ConfChangeError, ConfChangeKind, apply_change
from rusd.raft.message import ConfState
from tests.support.raft.network import add_learner, add_voter, remove

IDS = st.integers(1, 5) | st.just(0x8E9E05C52164694D)
CONTEXTS = st.binary(max_size=20)
MEMBER_CHANGES = st.builds(ConfChange, st.sampled_from(ConfChangeKind), IDS, CONTEXTS)
CONF_CHANGES = MEMBER_CHANGES | CONTEXTS.map(lambda context: ConfChange(context=context))
THREE_VOTERS = ConfState((1, 2, 3))


@given(CONF_CHANGES)
def test_conf_change_round_trips(change: ConfChange) -> None:
    assert ConfChange.decode(change.encode()) == change


@pytest.mark.parametrize("prefix", [b"\0\0\2", b"\1\0\1", b"\2\0\1", b"\1\0\0"])
def test_conf_change_with_an_unknown_prefix_is_rejected(prefix: bytes) -> None:
    with pytest.raises(ConfChangeError, match="single member"):
        ConfChange.decode(prefix + add_voter(4).encode()[3:] + remove(1).encode()[3:])


@given(st.binary())
def test_conf_change_decode_round_trips_or_raises(data: bytes) -> None:
    with contextlib.suppress(ConfChangeError):
        assert ConfChange.decode(data).encode() == data


@given(CONF_CHANGES)
def test_truncated_conf_change_is_rejected(change: ConfChange) -> None:
    end = len(change.encode()) - len(change.context)
    for length in range(end):
        with pytest.raises(ConfChangeError):
            ConfChange.decode(change.encode()[:length])


@pytest.mark.parametrize(
    ("before", "change", "after"),
    [
        (THREE_VOTERS, add_voter(4), ConfState((1, 2, 3, 4))),
        (THREE_VOTERS, remove(2), ConfState((1, 3))),
        (THREE_VOTERS, add_learner(4), ConfState((1, 2, 3), (4,))),
        (ConfState((1, 2), (3,)), add_voter(3), THREE_VOTERS),
        (THREE_VOTERS, add_learner(3), ConfState((1, 2), (3,))),
        (THREE_VOTERS, ConfChange(context=b"name"), THREE_VOTERS),
    ],
    ids=["new voter", "removed voter", "new learner", "promoted", "demoted", "nothing"],
)
def test_conf_change_yields_expected_configuration(
    before: ConfState, change: ConfChange, after: ConfState
) -> None:
    assert apply_change(before, change) == after


@pytest.mark.parametrize(
    ("state", "change"),
    [
        (ConfState((1,), (2,)), remove(1)),
        (ConfState((1,)), add_learner(1)),
        (THREE_VOTERS, add_voter(0)),
    ],
    ids=["no voter left", "last voter demoted", "member ID zero"],
)
def test_invalid_conf_change_is_rejected(state: ConfState, change: ConfChange) -> None:
    with pytest.raises(ConfChangeError):
        apply_change(state, change)


def _quorums(state: ConfState) -> set[frozenset[int]]:
    """Returns all minimal quorums of a configuration."""
    return set(map(frozenset, combinations(state.voters, len(state.voters) // 2 + 1)))


@given(st.sets(st.integers(1, 5), min_size=1), CONF_CHANGES)
def test_quorums_before_and_after_each_step_overlap(voters: set[int], change: ConfChange) -> None:
    before = ConfState(tuple(sorted(voters)))
    try:
        after = apply_change(before, change)
    except ConfChangeError:
        return
    assert all(a & b for a in _quorums(before) for b in _quorums(after))
    assert not set(after.voters) & set(after.learners)
    assert confchange.members(after) == {*after.voters, *after.learners}

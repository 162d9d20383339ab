"""Tests of arbitrary invalid Raft messages.

A member ignores them or takes them at face value. It never raises, and never loses its committed
entries or its vote.
"""

from contextlib import suppress
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rusd.raft.message import ConfState, Entry, Message, MessageKind, ProposalDroppedError, Snapshot
from tests.support.raft.network import RaftTestNetwork

NUMBERS = st.integers(0, 9) | st.sampled_from([2**32, 2**63 - 1])
ENTRIES = st.builds(Entry, NUMBERS, NUMBERS, st.binary(max_size=3), st.integers(0, 2))
IDS = st.sets(st.integers(1, 5), max_size=4).map(sorted).map(tuple)
SNAPSHOTS = st.builds(Snapshot, NUMBERS, NUMBERS, st.builds(ConfState, IDS, IDS))
MESSAGES = st.builds(
    Message,
    st.sampled_from(MessageKind) | st.integers(15, 99),
    st.integers(1, 3),
    st.integers(0, 5),
    term=NUMBERS,
    log_term=NUMBERS,
    index=NUMBERS,
    commit=NUMBERS,
    reject=st.booleans(),
    hint=NUMBERS,
    entries=st.lists(ENTRIES, max_size=3).map(tuple),
    context=st.binary(max_size=9),
    snapshot=st.none() | SNAPSHOTS,
)


@pytest.mark.medium
@settings(deadline=None)
@given(st.lists(MESSAGES, max_size=8), st.sampled_from([0, 1, 2]))
def test_arbitrary_messages_never_raise_or_lose_state(messages: list[Message], leader: int) -> None:
    net = RaftTestNetwork()
    if leader:
        net.elect(leader).propose(b"a", b"b")
        net.settle()
    for message in messages:
        node = net[message.to].node
        before = {i: node.log_term(i) for i in range(node.first_index, node.commit + 1)}
        term, vote = net[message.to].disk.hard_state[:2]
        commit = node.commit
        node.step(message)
        assert node.commit >= commit
        if node.first_index <= commit:
            assert {i: node.log_term(i) for i in before} == before
        assert node.first_index - 1 <= node.applied <= node.commit <= node.last_index
        ready = node.ready()
        if ready.hard_state is not None:
            assert ready.hard_state.term >= term
            if ready.hard_state.term == term and vote:
                assert ready.hard_state.vote == vote
        net[message.to].unsynced.append(ready)
        net[message.to].unsynced.clear()
        node.advance(ready)


@pytest.mark.parametrize("seed", range(40))
def test_nearly_valid_messages_violate_no_local_invariant(seed: int) -> None:
    """Their fields are close to the receiver's state, so that they pass its first checks."""
    rng = Random(seed)
    member = RaftTestNetwork().elect(1)
    node = member.node

    def near(value: int) -> int:
        return max(0, value + rng.choice((-2, -1, 1, 2))) if rng.random() < 0.2 else value

    for _ in range(300):
        index = near(rng.choice((node.first_index - 1, node.commit, node.last_index)))
        term = near(node.term)
        commit = near(index)
        kind = rng.choice(list(MessageKind))
        member.disk_is_slow = rng.random() < 0.7
        member.inject(
            kind,
            rng.choice((2, 3)),
            term=term,
            index=index,
            log_term=near(node.log_term(index)),
            commit=min(commit, node.last_index) if kind == MessageKind.HEARTBEAT else commit,
            hint=near(node.log_term(commit)),
            reject=rng.random() < 0.2,
            entries=tuple(Entry(near(term), near(index + n), b"x") for n in (1, 2)),
            snapshot=Snapshot(index + 1, near(term), node.conf_state)
            if kind == MessageKind.SNAPSHOT
            else None,
        )
        if rng.random() < 0.1:
            node.campaign()
            node.compact(node.applied)
            with suppress(ProposalDroppedError):
                member.propose(b"y")


@given(st.integers(1, 9), st.integers(1, 9))
def test_non_contiguous_entries_are_ignored(index: int, term: int) -> None:
    net = RaftTestNetwork.with_logs({1: [1, 1], 2: [], 3: []})
    good = Entry(2, 4, b"good")
    odd = Entry(term, index, b"odd")
    net[1].inject(MessageKind.APPEND, 2, term=2, index=3, log_term=1, entries=(good, odd))
    if (index, term) == (5, 2):
        assert net[1].log == [1, 1, 2, 2]
    else:
        assert net[1].log == [1, 1]


def test_acknowledgement_beyond_leader_log_is_ignored() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(2, 3)
    net[1].propose(b"a")
    net[1].inject(MessageKind.APPEND_REPLY, 2, index=99)
    assert net[1].node.progress()[2].match == 2
    assert net[1].node.commit == 2


def test_append_conflicting_with_committed_entries_is_ignored() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a", b"b")
    net.settle()
    net.tick()
    other = tuple(Entry(9, index, b"other") for index in (3, 4))
    net[2].inject(MessageKind.APPEND, 3, term=9, index=2, log_term=2, entries=other, commit=4)
    assert net[2].values == [b"a", b"b"]
    assert net[2].log == [2, 2, 2]


def test_misaddressed_messages_are_ignored() -> None:
    net = RaftTestNetwork()
    for to, sender in ((2, 3), (1, 1), (1, 0)):
        net[1].step(Message(MessageKind.HEARTBEAT, to, sender, term=9))
    assert net[1].node.term == 1
    assert net.in_flight == []

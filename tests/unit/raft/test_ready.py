"""Tests of what `RawNode.ready` returns, and when."""

import pytest

from rusd.raft.history import Position, Relation
from rusd.raft.log import LogError
from rusd.raft.message import ConfState, Entry, HardState, MessageKind
from tests.support.raft.network import ELECTION_TICKS, RaftTestNetwork


def test_idle_member_has_no_ready() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    for member in net.members.values():
        assert not member.node.has_ready()


def test_ready_returns_each_item_once() -> None:
    net = RaftTestNetwork()
    node = net.elect(1).node
    node.propose([b"a"])
    assert node.has_ready()
    first = node.ready()
    assert (len(first.entries), len(first.messages)) == (1, 2)
    assert not node.has_ready()
    second = node.ready()
    assert (second.entries, second.messages, second.committed) == ((), (), ())
    assert second.number > first.number


def test_advance_acknowledges_all_earlier_readys() -> None:
    net = RaftTestNetwork((1,))
    node = net.elect(1).node
    readies = []
    for value in (b"a", b"b", b"c"):
        node.propose([value])
        readies.append(node.ready())
    assert node.persisted_index == 2
    node.advance(readies[1])
    assert node.persisted_index == 4
    assert node.commit == 4
    assert [entry.data for entry in node.ready().committed] == [b"a", b"b"]
    node.advance(readies[2])
    assert [entry.data for entry in node.ready().committed] == [b"c"]


def test_ready_has_hard_state_when_term_or_vote_changes() -> None:
    net = RaftTestNetwork()
    node = net[1].node
    node.campaign()
    ready = node.ready()
    assert ready.hard_state == (2, 1, 1)
    assert ready.messages == ()
    assert {message.kind for message in ready.messages_after_sync} == {MessageKind.VOTE}


def test_commit_index_is_persisted_only_with_next_entries() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.settle()
    assert net[2].node.commit == 3
    assert net[2].disk.hard_state.commit < 3
    net[1].propose(b"b")
    net.settle()
    assert net[2].disk.hard_state.commit == 3


def test_persisted_commit_index_survives_crash() -> None:
    net = RaftTestNetwork((1,))
    net.elect(1).propose(b"a")
    net[1].propose(b"b")
    net[1].crash()
    net[1].run()
    assert net[1].values == [b"a"]


def test_committed_entries_respect_byte_limit_but_include_one() -> None:
    net = RaftTestNetwork((1,), max_committed_bytes=10)
    node = net.elect(1).node
    node.propose([b"x" * 20, b"y" * 5, b"z" * 5, b"w"])
    node.advance(node.ready())
    batch_sizes = []
    while node.has_ready():
        batch_sizes.append(len(node.ready().committed))
    assert batch_sizes == [1, 2, 1]


def test_raw_node_misuse_raises() -> None:
    net = RaftTestNetwork((1,))
    node = net.elect(1).node
    with pytest.raises(LogError):
        node.applied_to(node.commit + 1)
    with pytest.raises(LogError):
        node.compact(node.applied + 1)


def test_raw_node_status_properties() -> None:
    net = RaftTestNetwork(learners=(4,))
    net.elect(1).propose(b"a")
    net.settle()
    node = net[1].node
    assert (node.id, node.term, node.leader, node.commit, node.applied) == (1, 2, 1, 3, 3)
    assert (node.first_index, node.last_index, node.persisted_index) == (2, 3, 3)
    assert [node.log_term(index) for index in (0, 1, 2, 3, 4)] == [0, 1, 2, 2, 0]
    assert {member: p.match for member, p in node.progress().items()} == dict.fromkeys(
        (1, 2, 3, 4), 3
    )
    assert net[2].node.progress() == {}
    assert [member.is_learner for member in net.members.values()] == [False] * 3 + [True]


def test_check_quorum_resets_recent_activity() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    assert net[1].node.progress()[3].recent_active
    net.isolate(3)
    net.tick(2 * ELECTION_TICKS)
    assert not net[1].node.progress()[3].recent_active


def test_ready_has_the_new_messages_and_omits_an_unchanged_hard_state() -> None:
    node = RaftTestNetwork().elect(1).node
    for hard_state in (HardState(2, 1, 2), None):
        node.propose([b"a"])
        ready = node.ready()
        assert (ready.hard_state, len(ready.messages)) == (hard_state, 2)


def test_raw_node_describes_its_committed_and_uncommitted_entries() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.settle()
    node = net[1].node
    node.propose([b"b", b""])
    assert node.unapplied_entries() == [Entry(2, 4, b"b"), Entry(2, 5, b"")]
    assert node.log_end() == (2, 5)
    positions = [Position(3, b"1.2"), Position(3, b"x"), Position(5, b"1.2"), Position(6, b"1.2")]
    assert [(node.has_entry(each), node.compare_position(each)) for each in positions] == [
        (True, Relation.CONTAINS),
        (False, Relation.CONFLICTS),
        (True, Relation.UNKNOWN),
        (False, Relation.UNKNOWN),
    ]


def test_rejected_conf_change_keeps_the_configuration() -> None:
    assert RaftTestNetwork()[1].node.apply_conf_change(None) == ConfState((1, 2, 3))

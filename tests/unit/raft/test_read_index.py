"""Tests of ReadIndex in the Raft core (thesis, 6.4)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.raft.leader import _MAX_WAITING_READS
from rusd.raft.message import ConfState, Message, MessageKind
from rusd.raft.read_index import ReadIndexQueue
from tests.support.raft.network import ELECTION_TICKS, RaftTestNetwork, add_learner, remove


def test_thesis_6_4_read_takes_the_commit_index_and_waits_for_a_quorum_of_heartbeats() -> None:
    net = RaftTestNetwork(range(1, 6))
    net.elect(1)
    assert net[1].node.read_index(b"r")
    net[1].run()
    assert net[1].reads == []
    net.deliver(MessageKind.HEARTBEAT, to=2)
    net.deliver(MessageKind.HEARTBEAT_REPLY)
    assert net[1].reads == []
    net.deliver(MessageKind.HEARTBEAT, to=3)
    net.deliver(MessageKind.HEARTBEAT_REPLY)
    assert net[1].reads == [(net[1].node.commit, b"r")]


def test_concurrent_reads_share_one_heartbeat_round() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    for number in range(10):
        net[1].node.read_index(b"%d" % number)
    net[1].run()
    assert len(net.in_flight) == 2
    net.settle()
    assert len(net[1].reads) == 10


def test_read_index_from_non_member_is_ignored() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].inject(MessageKind.READ_INDEX, 9, context=b"r")
    net.settle()
    assert not any(message.to == 9 for message in net.sent)


def test_sole_voter_confirms_read_without_messages() -> None:
    net = RaftTestNetwork((1,), learners=(2,))
    net.isolate(2)
    net.elect(1)
    start = len(net.sent)
    net[1].node.read_index(b"r")
    net[1].run()
    assert net[1].reads == [(net[1].node.commit, b"r")]
    assert net.sent[start:] == []


@given(st.lists(st.tuples(st.integers(2, 5), st.binary(max_size=9)), max_size=20))
def test_invalid_heartbeat_contexts_confirm_no_read(echoes: list[tuple[int, bytes]]) -> None:
    queue = ReadIndexQueue()
    queue.add(7, 1, b"r")
    for member, context in echoes:
        if int.from_bytes(context, "big") != 1:
            queue.record_echo(member, context)
    assert queue.take_confirmed(ConfState((1, 2, 3, 4, 5)), 1) == []


def test_thesis_6_4_heartbeats_from_before_the_read_do_not_confirm_it() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].tick()
    net.deliver(MessageKind.HEARTBEAT)
    net[1].node.read_index(b"r")
    net.deliver(MessageKind.HEARTBEAT_REPLY)
    assert net[1].reads == []


def test_thesis_6_4_heartbeats_of_another_read_do_not_confirm_a_later_one() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].node.read_index(b"1")
    net[1].run()
    net.deliver(MessageKind.HEARTBEAT)
    net[1].node.read_index(b"2")
    net.deliver(MessageKind.HEARTBEAT_REPLY)
    assert [context for _, context in net[1].reads] == [b"1"]


def test_thesis_6_4_later_read_confirms_earlier_ones() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].node.read_index(b"1")
    net[1].run()
    net.drop(MessageKind.HEARTBEAT)
    net[1].node.read_index(b"2")
    net.settle()
    assert [context for _, context in net[1].reads] == [b"1", b"2"]


def test_thesis_6_4_read_index_waits_for_commit_in_current_term() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.settle()
    for member in net.members.values():
        member.crash()
    net.should_drop = lambda message: message.kind == MessageKind.APPEND
    net.elect(2).node.read_index(b"r")
    net.tick(2)
    assert net[2].reads == []
    net.heal()
    net.tick(2)
    assert net[2].reads == [(net[2].node.last_index, b"r")]


def test_thesis_6_4_deposed_leader_confirms_no_read() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.settle()
    net.isolate(1)
    for member in (2, 3):
        net[member].tick(ELECTION_TICKS)
    net.elect(2).propose(b"b")
    net.settle()
    assert net[1].is_leader
    net[1].node.read_index(b"r")
    net.settle()
    net.heal()
    net.settle()
    net.tick(2)
    assert net[1].is_follower
    assert net[1].reads == []


def test_read_is_confirmed_by_a_later_heartbeat_when_the_first_is_lost() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].node.read_index(b"r")
    net[1].run()
    net.in_flight.clear()
    net.tick()
    assert [context for _, context in net[1].reads] == [b"r"]


def test_follower_and_learner_forward_read_index_to_leader() -> None:
    net = RaftTestNetwork(learners=(4,))
    net.elect(1).propose(b"a")
    net.settle()
    for member in (2, 4):
        assert net[member].node.read_index(b"r%d" % member)
    net.settle()
    for member in (2, 4):
        assert net[member].reads == [(net[1].node.commit, b"r%d" % member)]
    assert net[1].reads == []


def test_read_index_queue_needs_a_majority() -> None:
    queue = ReadIndexQueue()
    config = ConfState((1, 2, 3, 4, 5))
    queue.add(7, 1, b"r")
    context = queue.heartbeat_context()
    queue.record_echo(2, context)
    assert queue.take_confirmed(config, 1) == []
    queue.record_echo(4, context)
    assert [read.context for read in queue.take_confirmed(config, 1)] == [b"r"]
    assert queue.heartbeat_context() == b""


@pytest.mark.parametrize(
    ("voters", "reader", "one_way_trips", "messages"),
    [
        (3, 1, 2, 4),
        (3, 2, 2, 2),
        (2, 2, 2, 2),
        (4, 2, 4, 8),
        (5, 2, 4, 10),
        (3, 9, 4, 6),
        (1, 9, 2, 2),
    ],
)
def test_read_takes_the_minimum_of_trips_and_messages(
    voters: int, reader: int, one_way_trips: int, messages: int
) -> None:
    net = RaftTestNetwork(range(1, voters + 1), learners=(9,))
    net.elect(1)
    net.sent.clear()
    net[reader].node.read_index(b"r")
    net[reader].run()
    for _ in range(one_way_trips):
        assert net[reader].reads == []
        net.deliver()
    assert net[reader].reads == [(net[1].node.commit, b"r")]
    assert len(net.sent) == messages


@pytest.mark.parametrize("term", [0, 1, 3])
def test_requester_of_another_term_is_not_counted(term: int) -> None:
    sent = RaftTestNetwork().elect(1).inject(MessageKind.READ_INDEX, 2, term=term, context=b"r")
    assert {each.kind for each in sent} == {MessageKind.HEARTBEAT}


def test_follower_does_not_relay_read_index_request() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    assert net[2].inject(MessageKind.READ_INDEX, 3, context=b"r") == []


def test_follower_ignores_read_index_of_an_earlier_term() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[2].inject(MessageKind.READ_INDEX_REPLY, 1, term=1, index=1, context=b"r")
    assert net[2].reads == []


def test_requester_is_not_counted_after_a_demotion_that_it_has_not_applied() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(2)
    net[1].propose_conf_change(add_learner(2))
    net.settle()
    net.isolate(3)
    assert net[2].node.read_index(b"r")
    net.settle()
    assert net[2].reads == []


def test_deposed_leader_and_requester_confirm_no_read_during_removal() -> None:
    """Three voters remain, but the leader is not one of them."""
    net = RaftTestNetwork((1, 2, 3, 4), check_quorum=False)
    net.elect(1).propose_conf_change(remove(1))
    net.deliver(MessageKind.APPEND)
    net.deliver(MessageKind.APPEND_REPLY)
    net.deliver(MessageKind.APPEND)
    net.isolate(1, 2)
    net.elect(3)
    assert net[1].is_leader
    assert len(net[1].node.conf_state.voters) == 3
    assert net[1].node.commit < net[3].node.commit
    assert net[2].node.read_index(b"r")
    net.settle()
    assert net[2].reads == []


def test_read_index_reply_commits_only_entries_that_the_follower_has() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.deliver(MessageKind.APPEND, to=2)
    net.drop(MessageKind.APPEND)
    net.should_drop = lambda message: message.kind == MessageKind.APPEND
    for member in (2, 3):
        net[member].node.read_index(b"r")
    net.settle()
    assert net[2].reads == net[3].reads == [(net[1].node.last_index, b"r")]
    assert (net[2].values, net[3].values) == ([b"a"], [])


def test_read_rounds_neither_cause_nor_postpone_retransmission() -> None:
    net = RaftTestNetwork(heartbeat_ticks=2)
    net.elect(1).propose(b"a")
    net.drop(MessageKind.APPEND)
    for _ in range(2):
        net[1].node.read_index(b"r")
        net.settle()
        assert net[2].values == []
        net.tick()
    assert net[2].values == [b"a"]


@pytest.mark.parametrize("lost", [MessageKind.APPEND, MessageKind.HEARTBEAT])
def test_leader_limits_its_waiting_reads(lost: MessageKind) -> None:
    net = RaftTestNetwork()
    net.should_drop = lambda message: message.kind == lost
    net.elect(1)
    for _ in range(_MAX_WAITING_READS + 1):
        net[1].node.read_index(b"r")
    net.heal()
    net.tick()
    assert len(net[1].reads) == _MAX_WAITING_READS


def test_read_index_queue_ignores_late_echoes_and_those_of_future_reads() -> None:
    queue = ReadIndexQueue()
    config = ConfState((1, 2, 3))
    for context in (b"a", b"b", b"c"):
        queue.add(7, 1, context)
    assert queue.heartbeat_context() == b"\0\0\0\0\0\0\0\3"
    for number in (2, 1, 4):
        queue.record_echo(2, bytes([number]))
    assert [read.context for read in queue.take_confirmed(config, 1)] == [b"a", b"b"]
    assert len(queue) == 1


def test_leader_limits_forwarded_reads_that_wait_for_its_first_commit() -> None:
    net = RaftTestNetwork()
    net.should_drop = lambda message: message.kind == MessageKind.APPEND
    leader = net.elect(1)
    for _ in range(_MAX_WAITING_READS + 1):
        leader.node.step(Message(MessageKind.READ_INDEX, 1, 2, 2))
    sent = leader.inject(MessageKind.APPEND_REPLY, 2, index=2)
    assert sum(each.kind == MessageKind.READ_INDEX_REPLY for each in sent) == _MAX_WAITING_READS

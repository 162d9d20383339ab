"""Tests of log replication: pipelining, flow control, batching and the leader's own fsync.

See the thesis, 10.2.1 and 10.2.2.
"""

import pytest

from rusd.raft.message import Message, MessageKind, ProposalDroppedError
from rusd.raft.progress import ProgressState
from tests.support.raft.network import RaftTestNetwork


def appends(net: RaftTestNetwork, to: int) -> list[Message]:
    return [m for m in net.in_flight if m.kind == MessageKind.APPEND and m.to == to]


def test_thesis_10_2_appends_are_pipelined_before_leader_fsync() -> None:
    net = RaftTestNetwork()
    net.elect(1).disk_is_slow = True
    for values in ((b"a",), (b"b",), (b"c", b"d")):
        for value in values:
            net[1].node.propose([value])
        net[1].run()
    sent = [[entry.data for entry in m.entries] for m in appends(net, to=2)]
    assert sent == [[b"a"], [b"b"], [b"c", b"d"]], "proposals that come together are one message"
    assert net[1].last_durable_index == 2


def test_append_respects_size_limit_but_carries_one_entry() -> None:
    net = RaftTestNetwork(max_message_bytes=10)
    net.elect(1).propose(b"x" * 20, b"y" * 5, b"z" * 5, b"w")
    assert [len(m.entries) for m in appends(net, to=2)] == [1, 2, 1]


def test_inflight_message_limit_is_freed_by_acknowledgements() -> None:
    net = RaftTestNetwork(max_inflight_messages=2)
    net.elect(1)
    for value in (b"a", b"b", b"c", b"d"):
        net[1].propose(value)
    assert len(appends(net, to=2)) == 2
    net[2].step(appends(net, to=2)[0])
    net.deliver(MessageKind.APPEND_REPLY)
    assert [[e.data for e in m.entries] for m in appends(net, to=2)][2:] == [[b"c", b"d"]]


def test_inflight_bytes_are_limited() -> None:
    net = RaftTestNetwork(max_inflight_bytes=10)
    net.elect(1)
    for _ in range(5):
        net[1].propose(b"x" * 6)
    assert len(appends(net, to=2)) == 2


def test_full_inflight_window_reopens_on_heartbeat_response() -> None:
    """Commit index updates are held back too."""
    net = RaftTestNetwork(max_inflight_messages=1)
    net.elect(1)
    net.isolate(3)
    start = len(net.sent)
    for value in (b"a", b"b", b"c", b"d"):
        net[1].propose(value)
        net.settle()
    assert sum(m.kind == MessageKind.APPEND and m.to == 3 for m in net.sent[start:]) == 1
    net.heal()
    net.tick(2)
    assert net[3].values == [b"a", b"b", b"c", b"d"]


def test_unreachable_member_is_probed_and_not_flooded() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(3)
    net[1].propose(b"a")
    net[1].node.report_unreachable(3)
    start = len(net.sent)
    for _ in range(5):
        net[1].propose(b"b")
    probes = [m for m in net.sent[start:] if m.to == 3 and m.kind == MessageKind.APPEND]
    assert len(probes) == 1
    assert net[1].node.progress()[3].state is ProgressState.PROBE
    net.heal()
    net.tick(2)
    assert net[3].node.last_index == net[1].node.last_index


def test_commit_index_is_sent_with_next_entries_or_alone() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.deliver(MessageKind.APPEND, to=2)
    net.in_flight = [m for m in net.in_flight if m.to == 1]
    net[1].node.propose([b"b"])
    net.deliver(MessageKind.APPEND_REPLY)
    (message,) = appends(net, to=2)
    assert (len(message.entries), message.commit) == (1, 3)
    net.deliver(MessageKind.APPEND, to=2)
    net.in_flight = [m for m in net.in_flight if m.to == 1]
    net.deliver(MessageKind.APPEND_REPLY)
    (message,) = appends(net, to=2)
    assert (len(message.entries), message.commit) == (0, 4)


def test_follower_drops_forwarded_proposal() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[3].node.propose([b"a"])
    net[3].run()
    (message,) = net.drop(MessageKind.PROPOSE)
    net[2].step(Message(MessageKind.PROPOSE, 2, 3, entries=message.entries))
    net.settle()
    assert net[1].values == []


def test_leader_drops_proposal_from_earlier_term() -> None:
    """The follower may have proposed it again to the leader of a later term."""
    net = RaftTestNetwork()
    net.elect(1)
    net[3].node.propose([b"a"])
    net[3].run()
    (late,) = net.drop(MessageKind.PROPOSE)
    for leader, successor in ((1, 2), (2, 1)):
        net[leader].node.transfer_leader(successor)
        net.settle()
    assert net[1].is_leader
    net[1].step(late)
    net.settle()
    assert net[1].values == []


def test_uncommitted_size_limit_drops_proposals_but_admits_first() -> None:
    net = RaftTestNetwork(max_uncommitted_bytes=10)
    net.elect(1)
    net.isolate(1)
    net[1].propose(b"x" * 50)
    last = net[1].node.last_index
    with pytest.raises(ProposalDroppedError):
        net[1].propose(b"y")
    assert net[1].node.last_index == last
    net.heal()
    net.tick(2)
    net[1].propose(b"y" * 5)
    net[1].propose(b"y" * 5)
    with pytest.raises(ProposalDroppedError):
        net[1].propose(b"y")


def test_follower_with_stalled_disk_learns_each_commit() -> None:
    """This holds even under a new leader, to which it has not acknowledged anything yet."""
    net = RaftTestNetwork()
    leader = 2
    net.elect(1)
    net[3].disk_is_slow = True
    net[1].node.transfer_leader(leader)
    net.settle()
    net.tick()
    for number in range(3):
        net[leader].propose(b"%d" % number)
        net.settle()
        assert net[3].node.commit == net[leader].node.last_index


def test_thesis_10_2_1_leader_counts_itself_only_after_fsync() -> None:
    net = RaftTestNetwork()
    net.elect(1).disk_is_slow = True
    net.isolate(3)
    net[1].propose(b"a")
    net.settle()
    assert net[1].node.progress()[2].match == 3
    assert net[1].node.commit == 2
    net[1].sync()
    assert net[1].node.commit == 3


def test_thesis_10_2_1_followers_may_commit_before_leader_fsync() -> None:
    net = RaftTestNetwork()
    net.elect(1).disk_is_slow = True
    net[1].propose(b"a")
    net.settle()
    assert net[1].node.commit == 3
    assert net[2].values == [b"a"]
    assert (net[1].values, net[1].last_durable_index) == ([b"a"], 2)
    net[1].sync()
    net[1].run()
    assert net[1].values == [b"a"]


def test_sole_voter_commits_after_fsync() -> None:
    net = RaftTestNetwork((1,))
    net.elect(1).disk_is_slow = True
    net[1].propose(b"a")
    assert net[1].node.commit == 2
    net[1].sync()
    assert net[1].node.commit == 3


def test_unpersisted_entries_are_replicated_again_after_crash() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[3].disk_is_slow = True
    net[1].propose(b"a")
    net.settle()
    net[3].disk_is_slow = False
    net[3].crash()
    assert net[3].node.last_index == 2
    net.tick(2)
    assert net[3].values == [b"a"]


def test_lost_message_is_found_by_the_next_heartbeat() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.should_drop = lambda message: message.kind == MessageKind.APPEND and message.to == 3
    net[1].propose(b"a")
    net.settle()
    net.heal()
    assert net[3].node.last_index == 2
    net.tick()
    assert net[3].values == [b"a"]


def test_duplicates_and_reordering_alter_nothing() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    for value in (b"a", b"b", b"c"):
        net[1].propose(value)
    net.in_flight = [*net.in_flight, *reversed(net.in_flight)][::-1]
    net.settle()
    net.tick(2)
    assert net[3].values == [b"a", b"b", b"c"]
    assert net[1].node.progress()[3].match == net[1].node.last_index


def test_heartbeat_commits_only_up_to_match_index() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(3)
    net[1].propose(b"a")
    net.settle()
    net.heal()
    net[1].node.tick()
    net[1].run()
    commits = {m.to: m.commit for m in net.in_flight if m.kind == MessageKind.HEARTBEAT}
    assert commits == {2: 3, 3: 2}


def test_heartbeat_commits_nothing_on_member_that_lost_entries() -> None:
    net = RaftTestNetwork.with_logs({1: [1, 1], 2: [], 3: []})
    net[1].inject(MessageKind.HEARTBEAT, 2, term=2, commit=9)
    assert net[1].node.commit == 1


def test_follower_and_learner_send_proposals_to_the_leader() -> None:
    net = RaftTestNetwork(learners=(4,))
    net.elect(1)
    net[2].propose(b"a", b"b")
    net[4].propose(b"c")
    net.settle()
    assert net[3].values == [b"a", b"b", b"c"]


def test_proposal_without_a_leader_is_dropped() -> None:
    net = RaftTestNetwork()
    with pytest.raises(ProposalDroppedError):
        net[1].propose(b"a")
    net[1].node.campaign()
    with pytest.raises(ProposalDroppedError):
        net[1].propose(b"a")


def test_proposal_from_non_member_is_dropped() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.add(4)
    net[4].inject(MessageKind.HEARTBEAT, 1, term=2)
    assert net[4].node.leader == 1
    with pytest.raises(ProposalDroppedError):
        net[4].propose(b"a")


def _announce_commit(net: RaftTestNetwork) -> None:
    """Commits the entries in flight through member 2, and delivers the new commit index."""
    net.deliver(MessageKind.APPEND)
    net.deliver(MessageKind.APPEND_REPLY)
    assert [message.entries for message in net.in_flight] == [(), ()]
    net.deliver(MessageKind.APPEND)


def test_commit_announcement_is_not_acknowledged() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    _announce_commit(net)
    assert net[2].node.commit == net[3].node.commit == net[1].node.last_index
    assert not net.in_flight


def test_commit_announcement_reveals_lost_append() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net.drop(to=3)
    _announce_commit(net)
    net.settle()
    assert net[3].node.commit == net[1].node.last_index

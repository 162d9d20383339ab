"""Tests of replication to a follower that lags: over a slow link, and from the leader's WAL."""

from rusd.raft.message import MessageKind
from tests.support.raft.network import ELECTION_TICKS, RaftTestMember, RaftTestNetwork

_VALUES = [b"%010d" % number for number in range(20)]


def _lagging_network() -> RaftTestNetwork:
    """Returns a cluster whose member 3 has missed `_VALUES`. Its window holds three of them."""
    net = RaftTestNetwork(max_message_bytes=10, max_inflight_bytes=30)
    leader = net.elect(1)
    net.isolate(3)
    leader.propose(*_VALUES)
    net.settle()
    net.heal()
    return net


def _replicate_from_wal(leader: RaftTestMember) -> None:
    leader.node.compact(leader.node.applied)
    for _ in range(3 * len(_VALUES)):
        leader.network.tick()
        for member, start in leader.node.take_load_requests():
            entries = [entry for entry in leader.disk.entries if entry.index >= start]
            leader.node.report_loaded(member, entries[:2])


def test_heartbeats_push_no_more_entries_into_a_slow_link() -> None:
    net = _lagging_network()
    net.should_drop = lambda message: (message.kind, message.to) == (MessageKind.APPEND, 3)
    net.sent.clear()
    net.tick(5)
    assert not any(message.entries for message in net.sent), "the window is full"
    net[1].node.report_unreachable(3)
    net.tick(5)
    assert sum(len(message.entries) for message in net.sent) <= 4, "one probe and one window"
    net.heal()
    net.tick(2)
    assert net[3].values == _VALUES


def test_follower_catches_up_from_retained_entries() -> None:
    net = _lagging_network()
    _replicate_from_wal(net[1])
    assert net[3].values == _VALUES
    assert not any(message.snapshot for message in net.sent)


def test_follower_gets_retained_entries_only_as_fast_as_it_applies_them() -> None:
    net = _lagging_network()
    net[3].auto_apply = False
    _replicate_from_wal(net[1])
    assert 3 <= len(net[3].unapplied) <= 5
    net[3].auto_apply = True
    _replicate_from_wal(net[1])
    assert net[3].values == _VALUES


def test_follower_gets_a_snapshot_if_its_entries_are_released_during_a_read() -> None:
    net = _lagging_network()
    leader = net[1].node
    leader.compact(leader.applied)
    net.tick(3)
    assert len(leader.take_load_requests()) == 1
    leader.release(leader.applied)
    leader.report_loaded(3, [])
    net.tick()
    assert net[3].values == _VALUES


def test_check_quorum_waits_for_a_snapshot_to_be_opened_but_not_for_a_failed_transfer() -> None:
    net = _lagging_network()
    net[1].compact()
    net.should_drop = lambda message: message.kind == MessageKind.SNAPSHOT
    net.tick(2)
    net[1].node.report_snapshot_sent(3)
    net[1].tick(5 * ELECTION_TICKS)
    assert net[1].is_leader
    net[1].node.report_snapshot(3, ok=False)
    net[1].tick(ELECTION_TICKS)
    assert net[1].is_follower

"""Tests that members detect divergence after a disk loses fsynced data, which Raft assumes never
happens.
"""

from dataclasses import replace

import pytest

from rusd.raft.message import ConfState, Divergence, Entry, InitialState, MessageKind, Snapshot
from tests.support.raft.network import ELECTION_TICKS, RaftTestMember, RaftTestNetwork

OLD = (b"old-1", b"old-2", b"old-3")
NEW = (b"new-1", b"new-2")


def restart_with_disk(net: RaftTestNetwork, member: int, disk: InitialState) -> RaftTestMember:
    """Restarts a member with a different disk."""
    net[member].disk = disk
    net[member].crash()
    return net[member]


def with_lost_writes(*, same_term: bool = False) -> RaftTestNetwork:
    """Returns a cluster in which member 1 has committed entries that the others have lost.

    1 and 2 committed OLD. Then 2 lost its disk while 1 was down, and 2 and 3 committed NEW. With
    `same_term`, 2 voted twice in one term.
    """
    net = RaftTestNetwork()
    empty = net[2].disk
    net.isolate(3)
    net.elect(1)
    for value in OLD:  # one by one, so that most of the commit index is on disk
        net[1].propose(value)
        net.tick()
    assert net[1].values == list(OLD)
    net.isolate(1)
    restart_with_disk(net, 2, empty)
    if not same_term:
        net[3].node.campaign()
        net[3].run()
        net.drop()
    # The harness compares applied entries, and 1 has applied a different history.
    net._history.clear()
    net[1].auto_apply = False
    net[1].crash()
    net.elect(3).propose(*NEW)
    net.tick()
    assert net[2].values == net[3].values == list(NEW)
    assert (net[3].node.term == net[1].node.term) is same_term
    return net


@pytest.mark.parametrize("same_term", [False, True])
def test_member_with_conflicting_committed_entry_stops_participating(
    same_term: bool,
) -> None:
    net = with_lost_writes(same_term=same_term)
    net.heal()
    net.tick(2)
    assert 3 in net[1].node.take_conflicting_peers()
    found = Divergence(1, 3, net[1].node.commit, is_loss=False)
    net[1].node.stop(found)  # as the node does when the other side has a quorum
    net.send([each for each in net.sent if (each.kind, each.to) == (MessageKind.APPEND, 1)][-1:])
    net.settle()
    assert net[3].node.divergences_by_member == {1: found}
    assert not net[1].node.read_index(b"read")
    assert net[1].inject(MessageKind.VOTE, 2, term=99, index=99, log_term=99) == []
    net[1].tick(5 * ELECTION_TICKS)
    assert net[1].is_follower

    net[3].propose(b"on")
    net.tick()
    assert net[2].values == [*NEW, b"on"], "the other members keep committing"

    restart_with_disk(net, 1, replace(net[1].disk, divergence=found)).tick(5 * ELECTION_TICKS)
    assert net[1].is_follower
    net.tick()
    assert net[1].node.divergence == found
    assert net[1].node.last_index == 5


def test_read_index_from_conflicting_history_releases_no_read() -> None:
    net = with_lost_writes()
    net.should_drop = lambda message: message.kind == MessageKind.APPEND and message.to == 1
    net.tick()
    assert net[1].node.leader == 3
    assert net[1].node.read_index(b"read")
    net.settle()
    net.tick()
    assert net[1].reads == []
    assert 3 in net[1].node.take_conflicting_peers()


def test_snapshot_from_conflicting_history_is_not_treated_as_stale() -> None:
    net = with_lost_writes()
    leader = net[3].node
    snapshot = Snapshot(3, leader.log_term(3), ConfState((1, 2, 3)))
    net[1].inject(MessageKind.SNAPSHOT, 3, term=leader.term, snapshot=snapshot)
    assert net[1].node.take_conflicting_peers() == (3,)


@pytest.mark.parametrize("is_idle", [True, False])
def test_member_with_outdated_disk_stops_participating(is_idle: bool) -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(*OLD)
    net.tick()
    old = net[2].disk
    net[1].propose(*NEW)
    net.tick()
    commit = net[1].node.commit
    restart_with_disk(net, 2, old)
    net[1].node.report_unreachable(2)
    if not is_idle:
        net[1].propose(b"on")
        net.settle()
    net.tick(2)
    assert net[2].node.divergence == Divergence(2, 1, commit, is_loss=True)
    assert net[1].node.divergences_by_member == {2: net[2].node.divergence}
    assert net[2].disk == old, "it is sent nothing that would hide the loss"
    assert net[2].inject(MessageKind.VOTE, 3, term=99, index=99, log_term=99) == []


def with_unreported_loss() -> RaftTestNetwork:
    """Returns a cluster whose member 2 has stopped, and whose reports to leader 1 were dropped."""
    net = RaftTestNetwork()
    net.elect(1)
    old = net[2].disk
    net[1].propose(*NEW)
    net.tick()
    restart_with_disk(net, 2, old)
    net[1].node.report_unreachable(2)
    net.should_drop = lambda message: message.sender == 2
    net[1].propose(b"on")
    net.tick(2)
    assert net[2].node.divergence is not None
    assert net[1].node.divergences_by_member == {}
    return net


def test_leader_learns_of_divergence_after_reports_were_dropped() -> None:
    """A restarted member can receive the leader's heartbeat before it can send anything."""
    net = with_unreported_loss()
    net.heal()
    net.tick()
    assert net[1].node.divergences_by_member == {2: net[2].node.divergence}


def test_leader_forgets_divergence_once_the_member_responds_again() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    old = net[2].disk
    net[1].propose(*NEW)
    net.tick()
    current = net[2].disk
    restart_with_disk(net, 2, old)
    net.tick(2)
    assert list(net[1].node.divergences_by_member) == [2]
    restart_with_disk(net, 2, current)
    net.tick()
    assert net[1].node.divergences_by_member == {}


def test_new_leader_learns_of_divergence_after_its_probe_was_dropped() -> None:
    net = with_unreported_loss()
    net.isolate(2)
    net[1].node.transfer_leader(3)
    net.tick()
    assert net[3].is_leader
    net.heal()
    net.tick()
    assert list(net[3].node.divergences_by_member) == [2]


def test_divergence_reports_neither_confirm_reads_nor_keep_the_leader() -> None:
    net = with_unreported_loss()
    net.heal()
    net.isolate(3)
    assert net[1].node.read_index(b"read")
    net.tick()
    assert 2 in net[1].node.divergences_by_member
    net.tick(2 * ELECTION_TICKS)
    assert net[1].reads == []
    assert net[1].is_follower


def test_member_without_fsync_refetches_lost_entries() -> None:
    """With --unsafe-no-fsync, a power failure has the same effect as an outdated disk."""
    net = RaftTestNetwork(may_lose_entries=True)
    net.elect(1).propose(*OLD)
    net.tick()
    old = net[2].disk
    net[1].propose(*NEW)
    net.tick()
    restart_with_disk(net, 2, old)
    net[1].node.report_unreachable(2)
    net[1].propose(b"on")
    net.tick(5)
    assert net[2].values == [*OLD, *NEW, b"on"]
    assert net[1].node.divergences_by_member == {}


def test_heartbeat_does_not_commit_stale_entries_of_outdated_disk() -> None:
    """The outdated disk ends with a deposed leader's entries, which had since been replaced."""
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(1, 2)
    net.should_drop = lambda message: 3 in (message.sender, message.to) or message.to == 1
    net[1].propose(b"never", b"committed", b"by", b"anyone")
    net.settle()
    old = net[2].disk
    net.heal()
    net[2].disk = InitialState(old.snapshot, old.hard_state, old.entries[:1])
    net[2].crash()
    net.isolate(1)
    net.elect(3).propose(*NEW)
    net.tick()
    commit = net[3].node.commit
    member = restart_with_disk(net, 2, old)
    assert member.node.last_index >= commit
    member.inject(MessageKind.HEARTBEAT, 3, term=net[3].node.term, commit=commit)
    assert b"never" not in member.values
    net[3].node.report_unreachable(2)
    net[3].propose(b"on")
    net.tick(5)
    assert member.values == [*NEW, b"on"]


def test_late_append_from_deposed_leader_is_not_a_divergence() -> None:
    """Member 1 learns from a candidate of term 5 that its entry is committed. The leader of term 3
    did not know that.
    """
    net = RaftTestNetwork.with_logs({1: [2], 2: [], 3: []})
    member = net[1]
    member.inject(MessageKind.HEARTBEAT, 2, term=3)
    member.tick(ELECTION_TICKS)
    member.inject(MessageKind.PRE_VOTE, 3, term=6, index=9, log_term=5, commit=2, hint=2)
    assert member.node.commit == 2
    entry = Entry(3, 2, b"never committed")
    member.inject(MessageKind.APPEND, 2, term=3, index=1, log_term=1, entries=(entry,))
    assert member.node.divergence is None
    assert not member.node.take_conflicting_peers()
    assert member.values == [b"2"]


def test_two_leaders_in_one_term_resolve_in_a_later_term() -> None:
    """Member 3 elects both 1 and 2 in one term, because it loses its disk in between."""
    net = RaftTestNetwork()
    empty = net[3].disk
    net.should_drop = lambda message: message.to == 2 or message.kind == MessageKind.APPEND
    net.elect(1)
    net.isolate(1)
    restart_with_disk(net, 3, empty)
    net.elect(2)
    assert net[1].is_leader
    assert net[1].node.term == net[2].node.term
    net.heal()
    net.tick(3 * ELECTION_TICKS)
    assert len({member.node.leader for member in net.members.values()}) == 1
    assert net[1].node.term > 2

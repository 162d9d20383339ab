"""Tests of Raft configuration changes (thesis, chapter 4), including invalid ones.

`tests/sim/core` also checks them under crashes and message loss.
"""

import pytest

from rusd.raft.confchange import ConfChange, ConfChangeError
from rusd.raft.message import ConfState, EntryKind, MessageKind, ProposalDroppedError
from tests.support.raft.network import (
    ELECTION_TICKS,
    RaftTestNetwork,
    add_learner,
    add_voter,
    entries_of,
    remove,
)


@pytest.mark.parametrize("data", [b"\x00", b"", b"\x00\x00\x01\x00" + b"\0" * 8])
def test_invalid_conf_change_from_follower_is_dropped(data: bytes) -> None:
    net = RaftTestNetwork()
    net.elect(1)
    last = net[1].node.last_index
    net[2].node._core.propose((data,), EntryKind.CONF_CHANGE)
    net.settle()
    assert net[1].node.last_index == last


def test_leader_rejects_invalid_conf_change() -> None:
    net = RaftTestNetwork((1,))
    with pytest.raises(ConfChangeError):
        net.elect(1).propose_conf_change(remove(1))


def test_new_member_counts_as_active_for_check_quorum() -> None:
    net = RaftTestNetwork((1,))
    net.elect(1)
    net[1].tick(ELECTION_TICKS - 1)
    net[1].propose_conf_change(add_voter(2))
    net[1].tick()
    assert net[1].is_leader


def test_pending_entries_commit_once_member_is_removed() -> None:
    net = RaftTestNetwork((1, 2))
    net.elect(1).propose_conf_change(remove(2))
    net.deliver(MessageKind.APPEND, to=2)
    net[1].propose(b"a")
    net.drop(MessageKind.APPEND)
    net.deliver(MessageKind.APPEND_REPLY)
    assert net[1].values == [b"a"]


@pytest.mark.parametrize(
    "kind",
    [
        MessageKind.APPEND_REPLY,
        MessageKind.HEARTBEAT_REPLY,
        MessageKind.VOTE_REPLY,
        MessageKind.PROPOSE,
        MessageKind.TRANSFER_LEADER,
    ],
)
def test_leader_ignores_non_members(kind: MessageKind) -> None:
    net = RaftTestNetwork()
    net.elect(1)
    before = net[1].node.last_index
    context = (2).to_bytes(8, "big")
    net[1].inject(kind, 9, term=99, reject=True, entries=entries_of([0], 0), context=context)
    assert net[1].is_leader
    assert (net[1].node.term, net[1].node.last_index) == (2, before)


def test_transfer_to_removed_member_is_aborted() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose_conf_change(remove(3))
    net.should_drop = lambda message: message.kind == MessageKind.TIMEOUT_NOW
    net[1].node.transfer_leader(3)
    net.settle()
    net[1].propose(b"a")
    net.settle()
    assert net[1].values == [b"a"]


def test_thesis_4_1_change_takes_effect_when_it_is_applied_and_not_before() -> None:
    net = RaftTestNetwork()
    net.add(4)
    net.elect(1).propose_conf_change(add_voter(4))
    assert net[1].node.conf_state == ConfState((1, 2, 3))
    assert not any(message.to == 4 for message in net.in_flight)
    net.settle()
    for member in net.members.values():
        assert member.node.conf_state == ConfState((1, 2, 3, 4))


def test_thesis_4_1_one_change_at_a_time() -> None:
    net = RaftTestNetwork()
    leader = net.elect(1)
    leader.auto_apply = False
    leader.propose_conf_change(add_voter(4))
    net.settle()
    with pytest.raises(ProposalDroppedError):
        leader.propose_conf_change(add_voter(5))
    leader.apply()
    leader.propose_conf_change(add_voter(5))


def test_thesis_4_1_new_leader_rejects_conf_change_until_log_is_applied() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.should_drop = lambda message: message.kind == MessageKind.APPEND
    for member in net.members.values():
        member.crash()
    with pytest.raises(ProposalDroppedError):
        net.elect(2).propose_conf_change(add_voter(4))
    net.heal()
    net.tick(2)
    net[2].propose_conf_change(add_voter(4))


def test_follower_forwards_conf_change() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[3].propose_conf_change(add_learner(4))
    net.settle()
    assert net[2].node.conf_state == ConfState((1, 2, 3), (4,))


def test_forwarded_conf_change_waits_until_the_leader_has_applied_the_previous_one() -> None:
    net = RaftTestNetwork()
    leader = net.elect(1)
    leader.auto_apply = False
    net[2].propose_conf_change(remove(3))
    net.settle()
    assert net[2].node.conf_state == ConfState((1, 2))
    last_index = leader.node.last_index
    net[2].propose_conf_change(add_learner(4))
    net.settle()
    assert leader.node.last_index == last_index
    leader.auto_apply = True
    leader.apply()
    leader.run()
    net.settle()
    assert net[2].node.conf_state == ConfState((1, 2), (4,))
    assert leader.node.last_index == last_index + 1


def test_forwarded_conf_change_is_dropped_while_another_is_uncommitted() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[2].propose_conf_change(add_learner(4))
    net[3].propose_conf_change(add_learner(5))
    net.settle()
    assert net[1].node.conf_state == ConfState((1, 2, 3), (4,))


def test_thesis_4_2_1_learner_is_brought_up_to_date_and_does_not_count() -> None:
    net = RaftTestNetwork((1, 2))
    net.add(3)
    net.elect(1).propose(b"a")
    net.settle()
    net[1].propose_conf_change(add_learner(3))
    net.tick(2)
    assert net[3].values == [b"a"]
    assert net[3].is_learner
    net.isolate(2)
    net[1].propose(b"b")
    net.settle()
    assert net[1].values == [b"a"]


def test_thesis_4_2_1_learner_is_promoted() -> None:
    net = RaftTestNetwork((1, 2), learners=(3,))
    net.elect(1).propose_conf_change(add_voter(3))
    net.settle()
    assert not net[3].is_learner
    net.isolate(2)
    net[1].propose(b"b")
    net.settle()
    assert net[3].values == [b"b"]
    net[3].node.transfer_leader(3)
    net.settle()
    assert net[3].is_leader


def test_thesis_4_2_2_leader_leads_until_its_removal_commits() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose_conf_change(remove(1))
    assert net[1].is_leader
    net.settle()
    assert net[1].is_follower
    for member in (2, 3):
        assert net[member].node.conf_state == ConfState((2, 3))
    assert sum(net[member].is_leader for member in (2, 3)) == 1


def test_thesis_4_2_2_removed_leader_drops_proposals_until_it_steps_down() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.should_drop = lambda message: message.sender == 1 and message.commit >= 3
    net[1].propose_conf_change(remove(1))
    net.settle()
    assert net[1].node.conf_state == ConfState((2, 3))
    assert net[1].is_leader
    with pytest.raises(ProposalDroppedError):
        net[1].propose(b"a")
    # It stays the leader even without responses, because perhaps no other member can lead.
    net[1].tick(3 * ELECTION_TICKS)
    assert net[1].is_leader


def test_removed_leader_steps_down_once_quorum_knows_of_removal() -> None:
    """Until it knows of the removal, the other member needs the removed leader's vote, which it
    would not get with a shorter log.
    """
    net = RaftTestNetwork((1, 2))
    net.elect(1)
    net.should_drop = lambda message: message.sender == 1 and message.commit >= 3
    net[1].propose_conf_change(remove(1))
    net[1].propose(b"a")
    net.settle()
    assert net[1].node.conf_state == ConfState((2,))
    assert net[2].node.conf_state == ConfState((1, 2))
    assert net[1].is_leader
    net.heal()
    net.tick(2)
    assert net[1].is_follower
    assert net[2].is_leader
    assert net[2].values == [b"a"]


@pytest.mark.parametrize("change", [remove(1), add_learner(1)])
@pytest.mark.parametrize("pre_vote", [True, False])
def test_removed_leader_reports_removal_in_vote_reply_after_crash(
    change: ConfChange, pre_vote: bool
) -> None:
    """Member 2 does not know that the change is committed, and member 1 has the longer log."""
    net = RaftTestNetwork((1, 2), pre_vote=pre_vote)
    net.elect(1)
    net.should_drop = lambda message: (
        message.sender == 1 and max(message.commit, message.index) >= 3
    )
    net[1].propose_conf_change(change)
    net[1].propose(b"a")
    net.settle()
    net.heal()
    net[1].crash()
    net[1].run()
    assert [net[member].is_learner for member in (1, 2)] == [change != remove(1), False]
    assert [len(net[member].node.conf_state.voters) for member in (1, 2)] == [1, 2]
    assert net[1].node.last_index > net[2].node.last_index
    net.tick(5 * ELECTION_TICKS)
    assert net[2].is_leader
    assert net[2].node.conf_state.voters == (2,)
    assert net[2].log[:2] == net[1].log[:2]


def test_removed_leader_with_stale_term_reports_committed_removal() -> None:
    """Member 2 became a candidate of a later term while member 1 was partitioned."""
    net = RaftTestNetwork((1, 2))
    net.elect(1)
    net.should_drop = lambda message: (
        message.sender == 1 and max(message.commit, message.index) >= 3
    )
    net[1].propose_conf_change(remove(1))
    net[1].propose(b"a")
    net.settle()
    net.isolate(1)
    net[2].inject(MessageKind.TIMEOUT_NOW, 1, term=net[1].node.term)
    net.settle()
    net.heal()
    net[1].crash()
    net[1].run()
    assert net[2].node.term > net[1].node.term
    assert net[2].node.conf_state.voters == (1, 2)
    net.tick(5 * ELECTION_TICKS)
    assert net[2].is_leader


@pytest.mark.parametrize("pre_vote", [True, False])
def test_members_learn_of_removal_during_election(
    pre_vote: bool,
) -> None:
    """The leader of four members has removed itself and is gone, and member 3 is down.

    Member 1 needs three votes until it learns of the removal. Member 2 knows of it, but does not
    get the vote of member 1, whose log is longer.
    """
    net = RaftTestNetwork((1, 2, 3, 4), pre_vote=pre_vote)
    net.elect(4)
    net.should_drop = lambda message: (
        message.to == 3
        or (message.to == 1 and message.commit >= 3)
        or (message.to == 2 and message.index >= 3)
    )
    net[4].propose_conf_change(remove(4))
    net[4].propose(b"a")
    net.settle()
    net[4].tick()
    net.settle()
    assert [net[member].node.conf_state.voters for member in (1, 2)] == [(1, 2, 3, 4), (1, 2, 3)]
    assert [net[member].node.last_index for member in (1, 2)] == [4, 3]
    net.isolate(1, 2)
    net.tick(5 * ELECTION_TICKS)
    assert net[1].is_leader
    assert net[2].values == [b"a"]


def test_learner_learns_of_promotion_from_vote_request() -> None:
    """The leader is gone. 2 and 3 need the vote of 4, whose log is longer."""
    net = RaftTestNetwork((1, 2, 3), learners=(4,))
    net.elect(1)
    net.should_drop = lambda message: (
        message.to == 3
        or (message.to == 4 and message.commit >= 3)
        or (message.to == 2 and message.index >= 3)
    )
    net[1].propose_conf_change(add_voter(4))
    net[1].propose(b"a")
    net.settle()
    net[1].tick()
    net.settle()
    assert [net[member].is_learner for member in (2, 4)] == [False, True]
    net.isolate(1)
    net.tick(5 * ELECTION_TICKS)
    assert net[4].is_leader
    assert net[3].values == [b"a"]


def test_leader_that_becomes_a_learner_steps_down() -> None:
    net = RaftTestNetwork()
    net.elect(1).propose_conf_change(add_learner(1))
    net.settle()
    assert net[1].is_follower
    net.tick(3 * ELECTION_TICKS)
    assert net[1].node.leader in (2, 3)
    assert net[1].is_learner


def test_removal_survives_crash() -> None:
    """A member that applied a removal and crashed must not wait for the removed member's vote."""
    net = RaftTestNetwork((1, 2))
    net.elect(1).propose_conf_change(remove(2))
    net.settle()
    assert net[1].node.conf_state == ConfState((1,))
    net[1].crash()
    net.isolate(2)
    net.tick(2 * ELECTION_TICKS)
    assert net[1].node.conf_state == ConfState((1,))
    assert net[1].is_leader


def test_conf_change_is_applied_after_commit_index_is_durable() -> None:
    net = RaftTestNetwork((1, 2))
    net.elect(1).propose_conf_change(remove(2))
    net.deliver(MessageKind.APPEND, to=2)
    net[1].disk_is_slow = True
    net.deliver(MessageKind.APPEND_REPLY)
    assert net[1].node.commit == 3
    assert net[1].node.conf_state == ConfState((1, 2))
    net[1].sync()
    net[1].run()
    assert net[1].node.conf_state == ConfState((1,))

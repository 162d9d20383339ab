"""Tests of leader transfer in the Raft core (thesis, 3.10)."""

import pytest

from rusd.raft.message import MessageKind, ProposalDroppedError
from tests.support.raft.network import ELECTION_TICKS, RaftTestNetwork


def test_thesis_3_10_transfer_to_up_to_date_follower_is_immediate() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].node.transfer_leader(3)
    net.settle()
    assert net[3].is_leader
    assert net[3].node.term == 3
    assert net[1].is_follower


def test_thesis_3_10_transferee_skips_pre_vote_and_leader_lease() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].node.transfer_leader(3)
    net[1].run()
    net.deliver(MessageKind.TIMEOUT_NOW)
    votes = [message for message in net.in_flight if message.to != 3]
    assert [(m.kind, m.context) for m in votes] == [(MessageKind.VOTE, b"transfer")] * 2


def test_thesis_3_10_follower_that_is_behind_is_brought_up_to_date_first() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(3)
    net[1].propose(b"a")
    net.settle()
    net.heal()
    net[1].node.transfer_leader(3)
    net[1].run()
    assert net.drop(MessageKind.TIMEOUT_NOW) == []
    net.tick()
    net.settle()
    assert net[3].is_leader
    assert net[3].values == [b"a"]


def test_thesis_3_10_proposals_are_dropped_during_transfer() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[1].node.transfer_leader(3)
    for propose in (net[1].propose, net[1].propose_conf_change):
        with pytest.raises(ProposalDroppedError):
            propose()
    last = net[1].node.last_index
    net[2].propose(b"a")
    net.deliver(MessageKind.PROPOSE)
    assert net[1].node.last_index == last


def test_thesis_3_10_transfer_is_aborted_after_election_timeout() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.should_drop = lambda message: message.kind == MessageKind.TIMEOUT_NOW
    net[1].node.transfer_leader(3)
    net.tick(ELECTION_TICKS)
    assert net[1].is_leader
    net[1].propose(b"a")
    net.settle()
    assert net[2].values == [b"a"]


def test_follower_forwards_transfer_request() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[2].node.transfer_leader(3)
    net.settle()
    assert net[3].is_leader


def test_later_transfer_request_replaces_earlier_one() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(3)
    net[1].propose(b"a")
    net.settle()
    net[1].node.transfer_leader(3)
    net[1].node.transfer_leader(2)
    net.settle()
    assert net[2].is_leader


@pytest.mark.parametrize("to", [1, 4, 9], ids=["itself", "learner", "non-member"])
def test_transferee_must_be_another_voter(to: int) -> None:
    net = RaftTestNetwork(learners=(4,))
    net.elect(1)
    net[1].node.transfer_leader(to)
    net.settle()
    net[1].propose(b"a")
    net.settle()
    assert net[1].is_leader
    assert net[1].values == [b"a"]


@pytest.mark.parametrize("term", [1, 2])
def test_timeout_now_is_ignored_if_stale_or_member_is_ineligible(term: int) -> None:
    net = RaftTestNetwork(learners=(4,))
    net.elect(1)
    net[4].inject(MessageKind.TIMEOUT_NOW, 1, term=term)
    assert net[4].is_follower
    net[2].inject(MessageKind.TIMEOUT_NOW, 3, term=term)
    assert net[2].is_follower


def test_leader_that_stepped_down_campaigns_only_after_abstaining() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.should_drop = lambda each: each.kind == MessageKind.APPEND or 3 in (each.sender, each.to)
    net[1].propose(b"only in the longest log")
    net.settle()
    net[1].node.step_down(2)
    for _ in range(4 * ELECTION_TICKS):
        net.tick()
        assert not net[1].is_leader
    net.tick(4 * ELECTION_TICKS)
    assert net[1].is_leader, "no other member can win"

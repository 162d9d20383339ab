"""Tests of Raft elections: pre-vote, CheckQuorum and failover time (thesis, 3.4, 4.2.3,
6.2, 9.6).
"""

import pytest

from rusd.raft.message import NO_MEMBER, MessageKind, Role
from tests.support.raft.network import ELECTION_TICKS, RaftTestNetwork


@pytest.mark.parametrize("random", [0, 1, ELECTION_TICKS - 1])
def test_thesis_3_4_election_timeout_is_randomized(random: int) -> None:
    bounds: list[int] = []

    def random_ticks(bound: int) -> int:
        bounds.append(bound)
        return random

    net = RaftTestNetwork(pre_vote=False, random_ticks=random_ticks)
    net[1].tick(ELECTION_TICKS + random - 1)
    assert net[1].is_follower
    net[1].tick()
    assert net[1].is_candidate
    assert set(bounds) == {ELECTION_TICKS}


def test_thesis_9_6_rejoining_member_does_not_disrupt_leader() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(3)
    net.tick(5 * ELECTION_TICKS)
    assert net[3].node.term == 2
    net.heal()
    net.tick(5 * ELECTION_TICKS)
    assert net[1].is_leader
    assert net[1].node.term == 2
    assert net[3].node.leader == 1


def test_thesis_9_6_follower_with_live_leader_grants_no_pre_vote() -> None:
    net = RaftTestNetwork(check_quorum=False)
    net.elect(1)
    assert net[2].inject(MessageKind.PRE_VOTE, 3, term=3, index=9, log_term=2) == []
    net[2].tick(ELECTION_TICKS)
    replies = net[2].inject(MessageKind.PRE_VOTE, 3, term=3, index=9, log_term=2)
    assert [(m.kind, m.reject) for m in replies] == [(MessageKind.PRE_VOTE_REPLY, False)]


def test_thesis_4_2_3_follower_with_live_leader_votes_only_for_transfer() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    request_fields = {"term": 9, "index": 9, "log_term": 9}
    assert net[2].inject(MessageKind.VOTE, 3, **request_fields) == []
    assert net[1].inject(MessageKind.VOTE, 3, **request_fields) == []
    assert {member.node.term for member in net.members.values()} == {2}
    (reply,) = net[2].inject(MessageKind.VOTE, 3, context=b"transfer", **request_fields)
    assert (reply.kind, reply.reject) == (MessageKind.VOTE_REPLY, False)


def test_thesis_6_2_leader_steps_down_within_two_election_timeouts_without_a_quorum() -> None:
    net = RaftTestNetwork(range(1, 6))
    net.elect(1)
    net.isolate(4, 5)
    net.tick(5 * ELECTION_TICKS)
    assert net[1].is_leader
    net.isolate(1)
    net[1].tick(2 * ELECTION_TICKS)
    assert net[1].is_follower
    assert net[1].node.leader == NO_MEMBER


def test_premature_pre_vote_is_retried_soon() -> None:
    """The first pre-vote fails because the other follower is still within its leader lease."""
    net = RaftTestNetwork(random_ticks=lambda bound: bound - 1)
    net.elect(1)
    net.isolate(1)
    net[2].tick(2 * ELECTION_TICKS - 1)
    net[3].tick(ELECTION_TICKS - 1)
    net.settle()
    assert net[2].node.role is Role.PRE_CANDIDATE
    net[3].tick()
    net[2].tick(3)
    net.settle()
    assert net[2].is_leader


def test_followers_skip_election_timeout_after_leader_exits() -> None:
    net = RaftTestNetwork(random_ticks=lambda bound: min(bound - 1, 2))
    net.elect(1)
    net.isolate(1)
    for member in (2, 3):
        net[member].node.forget_leader()
    net[2].tick(3)
    net.settle()
    assert net[2].is_leader


def test_leaderless_members_skip_election_timeout_on_connect() -> None:
    net = RaftTestNetwork(random_ticks=lambda bound: bound - 1)
    net[2].node.shorten_election_timeout()
    net[2].tick(3)
    net.settle()
    assert net[2].is_leader
    net[3].node.shorten_election_timeout()
    net[3].tick(ELECTION_TICKS)
    net.settle()
    assert (net[2].is_leader, net[3].node.leader) == (True, 2), "there is a leader already"


def test_leader_survives_being_forgotten_by_one_follower() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net[2].node.forget_leader()
    net[2].tick(ELECTION_TICKS)
    net.settle()
    assert net[1].is_leader
    net.tick(ELECTION_TICKS)
    assert (net[1].node.term, net[2].node.leader) == (2, 1)


@pytest.mark.parametrize("forgets", [False, True])
def test_learner_forgets_a_silent_leader_only_if_configured(forgets: bool) -> None:
    net = RaftTestNetwork(learners=(4,), forgets_silent_leader=forgets)
    net.elect(1)
    net[4].tick(2 * ELECTION_TICKS - 1)
    assert net[4].node.leader == 1
    net[4].tick()
    assert net[4].node.leader == (0 if forgets else 1)


def test_leader_does_not_forget_itself() -> None:
    node = RaftTestNetwork().elect(1).node
    node.forget_leader()
    assert node.leader == 1


def test_split_vote_resolves_quickly() -> None:
    net = RaftTestNetwork()
    net.elect(1)
    net.isolate(1)
    for member in (2, 3):
        net[member].node.campaign()
    net.settle()
    assert (net[2].is_candidate, net[3].is_candidate) == (True, True)
    for _ in range(3):
        net.tick()
    assert net[2].is_leader != net[3].is_leader


def test_election_timer_waits_for_the_candidates_own_fsync() -> None:
    net = RaftTestNetwork()
    net[1].disk_is_slow = True
    net[1].node.campaign()
    net[1].tick(10 * ELECTION_TICKS)
    net[1].sync()
    net.settle()
    assert (net[1].is_leader, net[1].node.term) == (True, 2)


def test_election_timeout_backs_off_until_there_is_a_leader() -> None:
    net = RaftTestNetwork(random_ticks=lambda _: 0)
    net.should_drop = lambda message: message.kind == MessageKind.VOTE_REPLY
    net[1].node.campaign()
    for failures in range(1, 4):
        net.settle()
        net.tick(failures * ELECTION_TICKS - 1)
        assert {member.node.term for member in net.members.values()} == {1 + failures}
        net[1].tick()
    net.heal()
    net.settle()
    assert net[1].is_leader
    net[2].tick(ELECTION_TICKS)
    assert net[2].node.role is Role.PRE_CANDIDATE


def test_election_backoff_is_bounded_and_ends_in_a_term_without_a_vote() -> None:
    net = RaftTestNetwork.with_logs({1: [1, 1], 2: [1], 3: [1]})
    for _ in range(50):
        net[1].node.campaign()
    net[1].tick(8 * ELECTION_TICKS)
    assert not net[1].is_candidate
    net[1].inject(MessageKind.VOTE, 2, term=99, index=2, log_term=1)
    net[1].tick(2 * ELECTION_TICKS)
    assert net[1].node.role is Role.PRE_CANDIDATE


def test_election_timeout_is_not_shortened_after_a_failed_election() -> None:
    net = RaftTestNetwork()
    net[1].node.campaign()
    net[1].node.campaign()
    net[1].inject(MessageKind.VOTE_REPLY, 2, reject=True)
    net[1].node.shorten_election_timeout()
    net[1].tick(ELECTION_TICKS)
    assert net[1].is_candidate


@pytest.mark.parametrize("pre_vote", [True, False])
def test_partition_causes_no_backoff(pre_vote: bool) -> None:
    net = RaftTestNetwork(pre_vote=pre_vote)
    net.should_drop = lambda _: True
    net.tick(50 * ELECTION_TICKS)
    net.heal()
    net.tick(2 * ELECTION_TICKS)
    assert any(member.is_leader for member in net.members.values())


def test_sole_voter_is_elected_while_learners_are_down() -> None:
    net = RaftTestNetwork((1,), learners=(2,))
    net.isolate(2)
    net.elect(1).propose(b"a")
    assert net[1].values == [b"a"]


def test_thesis_9_6_pre_vote_requires_up_to_date_log() -> None:
    net = RaftTestNetwork.with_logs({1: [1], 2: [1, 1], 3: [1, 1]})
    net[1].tick(2 * ELECTION_TICKS)
    net.settle()
    assert net[1].is_follower
    assert {member.node.term for member in net.members.values()} == {1}


def test_isolated_member_raises_term_without_pre_vote() -> None:
    """The control case for pre-vote: without it, an isolated member does disrupt the cluster."""
    net = RaftTestNetwork(pre_vote=False)
    net.elect(1)
    net.isolate(3)
    net.tick(5 * ELECTION_TICKS)
    net.heal()
    net.tick(5 * ELECTION_TICKS)
    assert net[1].node.term > 2


def test_pre_votes_for_an_earlier_candidacy_do_not_count() -> None:
    net = RaftTestNetwork()
    net[1].tick(2 * ELECTION_TICKS)
    term = net[1].node.term
    net[1].inject(MessageKind.PRE_VOTE_REPLY, 2, term=term)
    assert net[1].node.role is Role.PRE_CANDIDATE
    net[1].inject(MessageKind.PRE_VOTE_REPLY, 2, term=term + 1)
    assert net[1].is_candidate


def test_granted_pre_vote_does_not_raise_term() -> None:
    net = RaftTestNetwork()
    net[1].inject(MessageKind.PRE_VOTE_REPLY, 2, term=9)
    assert net[1].node.term < 9


def test_pre_candidate_votes_for_another_candidate() -> None:
    net = RaftTestNetwork()
    net[1].tick(2 * ELECTION_TICKS)
    net[2].tick(2 * ELECTION_TICKS)
    net.settle()
    assert sum(member.is_leader for member in net.members.values()) == 1


def test_granted_vote_counts_despite_other_replies_from_voter() -> None:
    """A rejection may be the response to a request from an earlier term."""
    net = RaftTestNetwork(range(1, 6))
    net[1].node.campaign()
    net[1].run()
    net[1].inject(MessageKind.VOTE_REPLY, 2, reject=True)
    net[1].inject(MessageKind.VOTE_REPLY, 2)
    net[1].inject(MessageKind.VOTE_REPLY, 2, reject=True)
    net[1].inject(MessageKind.VOTE_REPLY, 3)
    assert net[1].is_leader


def test_thesis_6_2_learners_do_not_count_towards_quorum() -> None:
    net = RaftTestNetwork(learners=(4, 5, 6))
    net.elect(1)
    net.isolate(2, 3)
    net.tick(2 * ELECTION_TICKS)
    assert net[1].is_follower


@pytest.mark.parametrize("kind", [MessageKind.APPEND, MessageKind.HEARTBEAT, MessageKind.SNAPSHOT])
def test_stale_leader_learns_newer_term(kind: MessageKind) -> None:
    """Otherwise a member with a higher term could neither follow the leader, whose term is stale,
    nor be elected, because the others still hear from the leader.
    """
    net = RaftTestNetwork()
    net.elect(1)
    net[3].inject(MessageKind.VOTE_REPLY, 2, term=9, reject=True)
    net.in_flight.clear()
    net[3].inject(kind, 1, term=2)
    net.settle()
    assert net[1].node.term >= 9


def test_stale_pre_candidate_learns_newer_term() -> None:
    net = RaftTestNetwork.with_logs({1: [1, 1, 1], 2: [1], 3: [1]})
    for member in (2, 3):
        net[member].inject(MessageKind.HEARTBEAT_REPLY, 1, term=5)
    net[1].tick(2 * ELECTION_TICKS)
    net.settle()
    assert net[1].node.term >= 5
    net[1].tick(2 * ELECTION_TICKS)
    net.settle()
    assert net[1].is_leader


def test_candidate_with_stale_log_does_not_block_election() -> None:
    net = RaftTestNetwork.with_logs({1: [1], 2: [1, 1]})
    for _ in range(3):
        net[1].node.campaign()
        net.settle()
    assert net[1].is_follower
    net.tick(2 * ELECTION_TICKS)
    assert net[2].is_leader


def test_member_with_higher_term_rejoins_under_check_quorum() -> None:
    net = RaftTestNetwork(pre_vote=False)
    net.elect(1)
    net.isolate(3)
    net.tick(10 * ELECTION_TICKS)
    assert net[3].node.term > 5
    net.heal()
    net.tick(4 * ELECTION_TICKS)
    leaders = [member for member in net.members.values() if member.is_leader]
    assert len(leaders) == 1
    leaders[0].propose(b"a")
    net.settle()
    assert net[3].values == [b"a"]


def test_learner_votes_but_does_not_campaign() -> None:
    net = RaftTestNetwork(learners=(4,))
    net[4].tick(5 * ELECTION_TICKS)
    net[4].node.campaign()
    net[4].run()
    assert net[4].is_follower
    assert net.in_flight == []
    (reply,) = net[4].inject(MessageKind.VOTE, 1, term=2, index=1, log_term=1)
    assert not reply.reject


def test_member_without_configuration_does_not_campaign() -> None:
    net = RaftTestNetwork()
    net.add(4)
    net[4].tick(5 * ELECTION_TICKS)
    assert net[4].is_follower
    assert net.in_flight == []


def test_member_with_unapplied_conf_change_does_not_campaign() -> None:
    net = RaftTestNetwork()
    net[2].auto_apply = False
    net.elect(1).propose_conf_change()
    net.settle()
    net[2].node.campaign()
    assert net[2].is_follower
    net[2].tick(3 * ELECTION_TICKS)
    assert net[2].is_follower
    assert net[2].node.leader == NO_MEMBER
    net[2].apply()
    net[2].node.campaign()
    assert net[2].is_candidate

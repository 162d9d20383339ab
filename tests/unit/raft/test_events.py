"""The Raft core reports each decision with its reason, and nothing while the leader is stable."""

from typing import TypeVar

import pytest

from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.events import (
    AppendRejected,
    CampaignEnded,
    CampaignStarted,
    LeaderLost,
    LogConflict,
    LogEnd,
    SnapshotNeeded,
    StepDownReason,
    SteppedDown,
    TransferRequested,
    TransferTimedOut,
    Verdict,
    VoteDecided,
)
from rusd.raft.message import MessageKind
from tests.support.raft.network import ELECTION_TICKS, RaftTestMember, RaftTestNetwork

T = TypeVar("T")


def take(member: RaftTestMember, kind: type[T]) -> list[T]:
    return [event for event in member.node.take_events() if isinstance(event, kind)]


@pytest.fixture
def net() -> RaftTestNetwork:
    """Three members, whose logs end at index 2. Member 1 is the leader of term 2."""
    network = RaftTestNetwork()
    network.elect(1)
    for member in network.members.values():
        member.node.take_events()
    return network


def test_stable_leader_causes_no_events(net: RaftTestNetwork) -> None:
    for _ in range(3 * ELECTION_TICKS):
        for member in net.members.values():
            member.propose(b"x")
            member.node.read_index(b"read")
        net.tick()
    assert [member.node.take_events() for member in net.members.values()] == [(), (), ()]


def test_failover_reports_the_silent_leader_the_campaigns_and_the_votes(
    net: RaftTestNetwork,
) -> None:
    net.isolate(1)
    net.tick(2 * ELECTION_TICKS)
    end = LogEnd(2, 2)
    assert net[2].node.take_events() == (
        LeaderLost(2, leader=1, silent_ticks=12, has_exited=False),
        CampaignStarted(3, is_pre_vote=True, log_end=end),
        CampaignEnded(3, is_pre_vote=True, is_won=True, granted=(2, 3), rejected=(), silent=(1,)),
        CampaignStarted(3, is_pre_vote=False, log_end=end),
        CampaignEnded(3, is_pre_vote=False, is_won=True, granted=(2, 3), rejected=(), silent=(1,)),
    )
    assert [(x.is_pre_vote, x.candidate, x.verdict) for x in take(net[3], VoteDecided)] == [
        (True, 2, Verdict.GRANTED),
        (False, 2, Verdict.GRANTED),
    ]
    assert take(net[1], SteppedDown) == [SteppedDown(2, StepDownReason.NO_QUORUM, (2, 3))]


def test_exited_leader_is_reported_once(net: RaftTestNetwork) -> None:
    net[2].node.forget_leader()
    net[2].tick(ELECTION_TICKS)
    assert take(net[2], LeaderLost) == [LeaderLost(2, leader=1, silent_ticks=0, has_exited=True)]


def test_campaign_without_responses_reports_the_silent_voters(net: RaftTestNetwork) -> None:
    net.isolate(3)
    net.tick(3 * ELECTION_TICKS)
    assert take(net[3], CampaignEnded) == [
        CampaignEnded(3, is_pre_vote=True, is_won=False, granted=(3,), rejected=(), silent=(1, 2))
    ]


def test_outdated_candidate_is_reported_with_both_logs() -> None:
    net = RaftTestNetwork.with_logs({1: [1], 2: [1, 1], 3: [1, 1]})
    net[1].node.campaign()
    net.settle()
    (vote,) = take(net[2], VoteDecided)
    assert vote.verdict is Verdict.LOG_BEHIND
    assert (vote.candidate_log_end, vote.own_log_end) == (LogEnd(1, 2), LogEnd(1, 3))
    assert take(net[1], CampaignEnded) == [
        CampaignEnded(2, is_pre_vote=False, is_won=False, granted=(1,), rejected=(2, 3), silent=())
    ]


@pytest.mark.parametrize(
    ("kind", "term", "verdict"),
    [
        (MessageKind.PRE_VOTE, 3, Verdict.HAS_LEADER),
        (MessageKind.VOTE, 3, Verdict.HAS_LEADER),
        (MessageKind.PRE_VOTE, 2, Verdict.STALE_TERM),
        (MessageKind.VOTE, 2, Verdict.ALREADY_VOTED),
        (MessageKind.VOTE, 1, Verdict.STALE_TERM),
    ],
)
def test_late_vote_request_is_not_blamed_on_the_candidates_log(
    net: RaftTestNetwork, kind: MessageKind, term: int, verdict: Verdict
) -> None:
    net[2].inject(kind, 3, term=term, log_term=1, index=1)
    (vote,) = take(net[2], VoteDecided)
    assert (vote.term, vote.verdict, vote.preferred, vote.own_term) == (term, verdict, 1, 2)


@pytest.mark.parametrize(
    ("term", "reason"), [(2, StepDownReason.SECOND_LEADER), (3, StepDownReason.NEWER_TERM)]
)
def test_leader_reports_the_rival_that_deposed_it(
    net: RaftTestNetwork, term: int, reason: StepDownReason
) -> None:
    net[1].inject(MessageKind.HEARTBEAT, 3, term=term)
    assert net[1].node.take_events() == (SteppedDown(2, reason, (3,)),)


def test_leader_reports_that_it_yielded(net: RaftTestNetwork) -> None:
    net[1].node.step_down(3)
    assert net[1].node.take_events() == (SteppedDown(2, StepDownReason.YIELDED, (3,)),)


def test_removed_leader_reports_its_successor(net: RaftTestNetwork) -> None:
    net[1].propose_conf_change(ConfChange(ConfChangeKind.REMOVE, 1))
    net.tick(2)
    assert take(net[1], SteppedDown) == [SteppedDown(2, StepDownReason.NOT_A_VOTER, (2,))]


def test_transfer_is_reported_at_both_ends(net: RaftTestNetwork) -> None:
    net[1].node.transfer_leader(3, b"is stopping")
    net.settle()
    request = TransferRequested(2, leader=1, transferee=3, reason=b"is stopping")
    stepped_down = SteppedDown(2, StepDownReason.TRANSFERRED, (3,))
    assert net[1].node.take_events()[:2] == (request, stepped_down)
    assert take(net[3], TransferRequested) == [request]


def test_abandoned_transfer_reports_the_transferees_lag(net: RaftTestNetwork) -> None:
    net.isolate(3)
    net[1].propose(b"x")
    net[1].node.transfer_leader(3)
    net.tick(2 * ELECTION_TICKS)
    assert take(net[1], TransferTimedOut) == [TransferTimedOut(2, 3, match_index=2, last_index=3)]


def test_follower_reports_the_entries_that_it_discards() -> None:
    net = RaftTestNetwork.with_logs({1: [1, 3], 2: [1, 3], 3: [1, 2, 2]})
    net.elect(1)
    assert net[3].node.take_events()[-2:] == (
        AppendRejected(1, previous=LogEnd(3, 3), own_log_end=LogEnd(2, 4)),
        LogConflict(first_index=3, last_index=4, own_term=2, leader_term=3),
    )
    assert take(net[2], LogConflict) == []


def test_leader_reports_why_a_follower_needs_a_snapshot(net: RaftTestNetwork) -> None:
    net.isolate(3)
    net[1].propose(b"x", b"y")
    net.settle()
    net[1].compact()
    net.heal()
    net.tick(2)
    assert take(net[1], SnapshotNeeded) == [
        SnapshotNeeded(follower=3, next_index=3, first_retained_index=5, last_index=4)
    ]

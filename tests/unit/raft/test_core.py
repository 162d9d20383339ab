"""Tests of the exact replies, timers and state changes of followers and candidates."""

from typing import Any

import pytest

from rusd.raft.history import Epoch, Position
from rusd.raft.message import (
    NO_MEMBER,
    ConfState,
    Divergence,
    Entry,
    Message,
    MessageKind,
    Role,
    Snapshot,
)
from tests.support.raft.network import ELECTION_TICKS, RaftTestMember, RaftTestNetwork, entries_of

EPOCH = b"1.2"
"""The ID of the epoch that member 1 starts at index 2, in term 2."""
VOTERS = ConfState((1, 2, 3))
TIMEOUT_TICKS = ELECTION_TICKS + 2
"""Member 2's election timeout."""
SHORT_TIMEOUT_TICKS = 3


def follower(**config: Any) -> RaftTestMember:
    """Returns member 2, which follows 1 in term 2. It has entries up to 5, and has applied 3."""
    net = RaftTestNetwork(**config)
    net.elect(1).propose(b"a")
    net.settle()
    net[1].propose(b"b", b"c")
    net.deliver(MessageKind.APPEND)
    net.drop()
    return net[2]


def acknowledgement(index: int, commit: int) -> Message:
    return Message(MessageKind.APPEND_REPLY, 1, 2, 2, index=index, commit=commit)


def ticks_until_campaign(member: RaftTestMember) -> int:
    member.run()
    member.network.drop()
    for ticks in range(1, 10 * ELECTION_TICKS):
        member.tick()
        if {each.kind for each in member.network.drop()} & {MessageKind.PRE_VOTE, MessageKind.VOTE}:
            return ticks
    raise AssertionError("the member does not campaign")


# Terms and votes.


@pytest.mark.parametrize(
    ("kind", "reply", "commit"),
    [
        (MessageKind.APPEND, MessageKind.APPEND_REPLY, 3),
        (MessageKind.HEARTBEAT, MessageKind.APPEND_REPLY, 3),
        (MessageKind.SNAPSHOT, MessageKind.APPEND_REPLY, 3),
        (MessageKind.TIMEOUT_NOW, None, 3),
        (MessageKind.VOTE, MessageKind.VOTE_REPLY, 4),
        (MessageKind.PRE_VOTE, MessageKind.PRE_VOTE_REPLY, 4),
        (MessageKind.VOTE_REPLY, None, 4),
        (MessageKind.PRE_VOTE_REPLY, None, 4),
    ],
)
def test_stale_request_is_rejected_and_only_election_messages_advance_the_commit_index(
    kind: MessageKind, reply: MessageKind | None, commit: int
) -> None:
    member = follower()
    assert member.inject(kind, 3, term=0) == []
    sent = member.inject(kind, 3, term=1, index=4, commit=4, hint=2)
    assert sent == ([Message(reply, 3, 2, 2, index=4, reject=True)] if reply else [])
    assert (member.node.leader, member.node.commit) == (1, commit)


@pytest.mark.parametrize(
    ("kind", "reject", "term_vote_leader"),
    [
        (MessageKind.HEARTBEAT, False, (5, NO_MEMBER, 3)),
        (MessageKind.TIMEOUT_NOW, False, (5, NO_MEMBER, 3)),
        (MessageKind.VOTE_REPLY, False, (5, NO_MEMBER, NO_MEMBER)),
        (MessageKind.PRE_VOTE_REPLY, True, (5, NO_MEMBER, NO_MEMBER)),
        (MessageKind.PRE_VOTE_REPLY, False, (2, 1, 1)),
        (MessageKind.PROPOSE, False, (2, 1, 1)),
    ],
)
def test_newer_term_is_persisted_and_names_a_leader_only_if_a_leader_sent_it(
    kind: MessageKind, reject: bool, term_vote_leader: tuple[int, int, int]
) -> None:
    learner = follower(learners=(4,)).network[4]
    learner.inject(kind, 3, term=5, reject=reject)
    assert (learner.node.term, learner.node.vote, learner.node.leader) == term_vote_leader
    assert learner.disk.hard_state[:2] == term_vote_leader[:2]


def test_vote_requests_name_the_last_and_the_last_committed_entry() -> None:
    member = follower(learners=(4,))
    member.tick(TIMEOUT_TICKS)
    member.node.campaign()
    member.run()
    assert member.network.drop() == [
        Message(kind, to, 2, 3, 2, 5, 3, hint=2, epoch=EPOCH)
        for kind in (MessageKind.PRE_VOTE, MessageKind.VOTE)
        for to in (1, 3, 4)
    ]


@pytest.mark.parametrize(
    ("kind", "term", "index", "reject", "reply_term", "term_and_vote"),
    [
        (MessageKind.VOTE, 3, 5, False, 3, (3, 3)),
        (MessageKind.VOTE, 3, 4, True, 3, (3, NO_MEMBER)),
        (MessageKind.VOTE, 2, 5, True, 2, (2, 1)),
        (MessageKind.PRE_VOTE, 3, 5, False, 3, (2, 1)),
        (MessageKind.PRE_VOTE, 3, 4, True, 2, (2, 1)),
        (MessageKind.PRE_VOTE, 2, 5, True, 2, (2, 1)),
    ],
)
def test_vote_needs_a_new_term_and_an_up_to_date_log_and_can_be_repeated(
    kind: MessageKind,
    term: int,
    index: int,
    reject: bool,
    reply_term: int,
    term_and_vote: tuple[int, int],
) -> None:
    member = follower()
    member.node.forget_leader()
    reply_kind = MessageKind[f"{kind.name}_REPLY"]
    reply = Message(reply_kind, 3, 2, reply_term, commit=3, reject=reject, hint=2, epoch=EPOCH)
    for _ in range(2):
        assert member.inject(kind, 3, term=term, index=index, log_term=2) == [reply]
        assert member.disk.hard_state[:2] == term_and_vote


@pytest.mark.parametrize(
    ("first", "vote"), [(MessageKind.HEARTBEAT, NO_MEMBER), (MessageKind.HEARTBEAT_REPLY, 3)]
)
def test_member_votes_in_its_current_term_only_if_it_knows_no_leader(
    first: MessageKind, vote: int
) -> None:
    member = follower()
    member.inject(first, 1, term=3)
    member.inject(MessageKind.VOTE, 3, index=5, log_term=2)
    assert member.disk.hard_state[:2] == (3, vote)


@pytest.mark.parametrize(
    ("check_quorum", "ticks", "vote"),
    [(True, ELECTION_TICKS - 1, 1), (True, ELECTION_TICKS, 3), (False, 0, 3)],
)
def test_leader_lease_lasts_one_election_timeout_and_needs_check_quorum(
    check_quorum: bool, ticks: int, vote: int
) -> None:
    member = follower(check_quorum=check_quorum)
    member.tick(ticks)
    member.inject(MessageKind.VOTE, 3, term=3, index=5, log_term=2)
    assert member.node.vote == vote


def test_sole_voter_is_elected_once_its_latest_vote_is_durable() -> None:
    node = RaftTestNetwork((1,), learners=(2,))[1].node
    for _ in range(ELECTION_TICKS + 1):
        node.tick()
    first = node.ready()
    assert (first.messages, first.hard_state) == ((), (2, 1, 1))
    node.campaign()
    second = node.ready()
    node.advance(first)
    roles = [node.role]
    node.advance(second)
    node.campaign()
    assert (*roles, node.role, node.term) == (Role.CANDIDATE, Role.LEADER, 3)


def test_sole_voter_that_has_stopped_is_not_elected_by_its_late_fsync() -> None:
    node = RaftTestNetwork((1,))[1].node
    node.campaign()
    ready = node.ready()
    node.stop(Divergence(1, 2, 1, is_loss=False))
    node.advance(ready)
    assert node.role is Role.FOLLOWER


def test_election_timer_waits_for_the_voters_own_fsync() -> None:
    member = RaftTestNetwork()[2]
    member.disk_is_slow = True
    member.inject(MessageKind.VOTE, 1, term=2, index=1, log_term=1)
    member.tick()
    member.sync()
    assert (member.node.role, ticks_until_campaign(member)) == (Role.FOLLOWER, TIMEOUT_TICKS)


def test_candidate_ignores_timeout_now_and_follows_a_leader_of_its_term() -> None:
    member = follower()
    member.node.campaign()
    member.inject(MessageKind.TIMEOUT_NOW, 3)
    assert (member.node.role, member.node.term) == (Role.CANDIDATE, 3)
    member.inject(MessageKind.HEARTBEAT, 3)
    assert (member.is_follower, member.node.leader, member.node.vote) == (True, 3, 2)


@pytest.mark.parametrize("kind", [MessageKind.APPEND, MessageKind.HEARTBEAT])
def test_leader_steps_down_for_a_second_leader_of_its_term(kind: MessageKind) -> None:
    leader = RaftTestNetwork().elect(1)
    assert leader.inject(kind, 2) == []
    assert (leader.is_follower, leader.node.leader) == (True, NO_MEMBER)


# The commit index in election messages.


@pytest.mark.parametrize(
    ("kind", "term", "commit", "hint", "commit_term_leader"),
    [
        (MessageKind.PRE_VOTE, 3, 4, 2, (4, 2, 1)),
        (MessageKind.PRE_VOTE, 4, 4, 2, (4, 3, NO_MEMBER)),
        (MessageKind.PRE_VOTE, 4, 3, 2, (3, 2, 1)),
        (MessageKind.PRE_VOTE, 4, 4, 3, (3, 2, 1)),
        (MessageKind.PRE_VOTE_REPLY, 4, 4, 2, (4, 2, 1)),
        (MessageKind.VOTE, 4, 4, 2, (4, 4, NO_MEMBER)),
    ],
)
def test_member_adopts_a_candidates_commit_index_together_with_its_current_term(
    kind: MessageKind, term: int, commit: int, hint: int, commit_term_leader: tuple[int, int, int]
) -> None:
    member = follower()
    member.tick(ELECTION_TICKS)
    member.inject(kind, 3, term=term, commit=commit, hint=hint)
    assert (member.node.commit, member.node.term, member.node.leader) == commit_term_leader


@pytest.mark.parametrize(("term", "reject", "commit"), [(2, True, 4), (3, False, 3)])
def test_pre_candidate_adopts_a_commit_index_unless_the_reply_starts_its_election(
    term: int, reject: bool, commit: int
) -> None:
    member = follower()
    member.tick(TIMEOUT_TICKS)
    member.inject(MessageKind.PRE_VOTE_REPLY, 3, term=term, reject=reject, commit=4, hint=2)
    assert (member.node.term, member.node.commit) == (term, commit)


def test_leader_takes_no_commit_index_from_a_vote_request() -> None:
    leader = follower().network[1]
    leader.inject(MessageKind.VOTE, 3, commit=4, hint=2)
    assert leader.node.commit == 3


@pytest.mark.parametrize(("commit", "conflicting"), [(2, (3,)), (3, (3,)), (4, ())])
def test_vote_reply_of_another_history_conflicts_only_with_committed_entries(
    commit: int, conflicting: tuple[int, ...]
) -> None:
    member = follower()
    member.inject(MessageKind.VOTE_REPLY, 3, commit=commit, hint=2, epoch=b"other")
    assert (member.node.commit, member.node.take_conflicting_peers()) == (3, conflicting)


@pytest.mark.parametrize(
    ("campaigns", "commit", "role", "leader", "ticks"),
    [
        (True, 3, Role.CANDIDATE, NO_MEMBER, TIMEOUT_TICKS),
        (True, 4, Role.FOLLOWER, NO_MEMBER, SHORT_TIMEOUT_TICKS),
        (False, 4, Role.FOLLOWER, 1, TIMEOUT_TICKS),
    ],
)
def test_candidate_starts_over_soon_after_learning_of_a_committed_conf_change(
    campaigns: bool, commit: int, role: Role, leader: int, ticks: int
) -> None:
    net = RaftTestNetwork()
    net.elect(1).propose(b"a")
    net[1].propose_conf_change()
    net.deliver(MessageKind.APPEND)
    if campaigns:
        net[2].node.campaign()
    net[2].inject(MessageKind.VOTE_REPLY, 1, reject=True, commit=commit, hint=2)
    assert (net[2].node.commit, net[2].node.role, net[2].node.leader) == (commit, role, leader)
    assert ticks_until_campaign(net[2]) == ticks


# The election timer.


@pytest.mark.parametrize(
    ("pre_vote", "leader", "ticks"),
    [(True, NO_MEMBER, SHORT_TIMEOUT_TICKS - 1), (False, 1, TIMEOUT_TICKS - 2)],
)
def test_leader_is_forgotten_once_and_only_with_pre_vote(
    pre_vote: bool, leader: int, ticks: int
) -> None:
    member = follower(pre_vote=pre_vote)
    for _ in range(2):
        member.tick()
        member.node.forget_leader()
    assert (member.node.leader, ticks_until_campaign(member)) == (leader, ticks)


@pytest.mark.parametrize(
    ("pre_vote", "elapsed", "ticks"),
    [(True, 5, SHORT_TIMEOUT_TICKS), (True, TIMEOUT_TICKS - 1, 1), (False, 0, TIMEOUT_TICKS)],
)
def test_election_timeout_is_shortened_only_with_pre_vote_and_is_never_extended(
    pre_vote: bool, elapsed: int, ticks: int
) -> None:
    member = RaftTestNetwork(pre_vote=pre_vote)[2]
    member.tick(elapsed)
    member.node.shorten_election_timeout()
    assert ticks_until_campaign(member) == ticks


@pytest.mark.parametrize(
    ("sender", "reject", "ticks"),
    [(3, True, SHORT_TIMEOUT_TICKS), (1, True, TIMEOUT_TICKS), (3, False, TIMEOUT_TICKS)],
)
def test_only_the_rival_with_the_lower_id_retries_a_split_vote_early(
    sender: int, reject: bool, ticks: int
) -> None:
    member = RaftTestNetwork(range(1, 6))[2]
    member.node.campaign()
    member.inject(MessageKind.VOTE_REPLY, sender, reject=reject)
    assert ticks_until_campaign(member) == ticks


@pytest.mark.parametrize(
    ("terms", "timeouts"), [([3], 1), ([3, 3], 1), ([3, 4], 2), ([3, 4, 5, 6, 7], 4)]
)
def test_voter_backs_off_for_each_term_in_which_it_voted_in_vain(
    terms: list[int], timeouts: int
) -> None:
    member = follower()
    member.node.forget_leader()
    for term in terms:
        member.inject(MessageKind.VOTE, 3, term=term, index=5, log_term=2)
    assert ticks_until_campaign(member) == timeouts * ELECTION_TICKS + 2


def test_follower_with_a_stalled_disk_still_times_out_its_leader() -> None:
    member = follower()
    member.disk_is_slow = True
    member.inject(MessageKind.HEARTBEAT, 3, term=3)
    assert ticks_until_campaign(member) == TIMEOUT_TICKS


def test_only_a_follower_reports_a_silent_leader() -> None:
    net = follower(learners=(4,)).network
    for _ in range(3):
        net[2].node.campaign()
    net[2].run()
    silent = []
    for ticks in (2 * ELECTION_TICKS - 1, 1):
        for member in (2, 4):
            net[member].tick(ticks)
            silent.append(net[member].node.is_leader_silent)
    assert silent == [False, False, False, True]


def test_leader_that_steps_down_names_its_successor_and_abstains_for_five_timeouts() -> None:
    net = RaftTestNetwork()
    leader = net.elect(1)
    for member in (net[2], leader):
        member.node.step_down(3, b"slow disk")
        member.run()
    assert net.drop() == [Message(MessageKind.TIMEOUT_NOW, 3, 1, 2, context=b"slow disk")]
    assert (leader.node.leader, net[2].node.leader) == (NO_MEMBER, 1)
    assert ticks_until_campaign(leader) == 5 * ELECTION_TICKS


# Replication.


def test_append_reply_has_the_match_index_or_a_conflict_hint() -> None:
    member = follower()
    fields = {"log_term": 2, "commit": 4}
    sent = member.inject(MessageKind.APPEND, 1, index=5, entries=entries_of([2], 6), **fields)
    assert sent == [acknowledgement(6, commit=4)]
    sent = member.inject(MessageKind.APPEND, 1, index=8, **fields)
    assert sent == [Message(MessageKind.APPEND_REPLY, 1, 2, 2, 2, 8, reject=True, hint=6)]
    member.compact()
    assert member.inject(MessageKind.APPEND, 1, index=2, **fields) == [acknowledgement(2, commit=4)]


def test_heartbeat_reply_has_the_last_index_received_from_that_leader() -> None:
    member = follower()
    member.inject(MessageKind.APPEND, 1, index=3, log_term=2)  # a late duplicate
    for leader, term, received in ((1, 2, 5), (3, 3, 0)):
        assert member.inject(MessageKind.HEARTBEAT, leader, term=term, context=b"read") == [
            Message(
                MessageKind.HEARTBEAT_REPLY,
                leader,
                2,
                term,
                index=received,
                hint=3,
                context=b"read",
            )
        ]


def test_leader_whose_entry_has_other_data_than_a_committed_one_is_not_followed() -> None:
    member = follower()
    entries = (Entry(2, 3, b"other"),)
    assert member.inject(MessageKind.APPEND, 1, index=2, log_term=2, entries=entries) == []
    assert (member.node.leader, member.node.take_conflicting_peers()) == (NO_MEMBER, (1,))


def test_member_that_lost_entries_responds_only_to_the_leader_and_only_with_a_report() -> None:
    member = follower()
    report = Message(MessageKind.APPEND_REPLY, 1, 2, 2, commit=6, reject=True, context=b"loss")
    assert member.inject(MessageKind.HEARTBEAT, 1, commit=6) == [report]
    for kind in MessageKind:
        is_reported = kind in (MessageKind.APPEND, MessageKind.HEARTBEAT)
        assert member.inject(kind, 1) == ([report] if is_reported else [])


def test_stopped_member_discards_its_pending_output_and_reports_the_conflict() -> None:
    member = follower()
    node = member.node
    assert node.divergences_by_member == {}
    for kind in (MessageKind.APPEND, MessageKind.HEARTBEAT, MessageKind.READ_INDEX_REPLY):
        node.step(Message(kind, 2, 1, 2, log_term=2, index=3, epoch=EPOCH))
    divergence = Divergence(2, 1, 3, is_loss=False)
    node.stop(divergence)
    assert (node.has_ready(), node.leader) == (False, NO_MEMBER)
    assert dict(node.divergences_by_member) == {2: divergence}
    assert member.inject(MessageKind.HEARTBEAT, 3, term=7) == [
        Message(MessageKind.APPEND_REPLY, 3, 2, 7, commit=3, reject=True, context=b"conflict")
    ]


# Snapshots.


@pytest.mark.parametrize(
    ("index", "commit", "first_and_last"), [(2, 3, (4, 5)), (4, 4, (4, 5)), (9, 9, (10, 9))]
)
def test_snapshot_is_acknowledged_and_installed_only_if_the_log_lacks_its_entry(
    index: int, commit: int, first_and_last: tuple[int, int]
) -> None:
    member = follower()
    member.compact()
    sent = member.inject(MessageKind.SNAPSHOT, 1, snapshot=Snapshot(index, 2, VOTERS))
    assert sent == [acknowledgement(index, commit)]
    assert (member.node.first_index, member.node.last_index) == first_and_last


def test_snapshot_restarts_the_election_timer() -> None:
    member = follower()
    member.tick(5)
    member.inject(MessageKind.SNAPSHOT, 1, snapshot=Snapshot(9, 2, VOTERS))
    assert ticks_until_campaign(member) == TIMEOUT_TICKS


def test_snapshot_replaces_uncommitted_entries_of_a_reused_term() -> None:
    node = follower().node
    snapshot = Snapshot(5, 2, VOTERS, (Epoch(2, EPOCH, is_root=True), Epoch(4, b"other")))
    node.step(Message(MessageKind.SNAPSHOT, 2, 1, 2, snapshot=snapshot, epoch=b"other"))
    ready = node.ready()
    assert (ready.snapshot, ready.hard_state, ready.committed) == (snapshot, (2, 1, 5), ())
    assert node.commit_position() == Position(5, b"other", EPOCH)


@pytest.mark.parametrize("stops", [False, True])
def test_deferred_snapshot_holds_back_entries_and_is_dropped_if_the_member_stops(
    stops: bool,
) -> None:
    member = follower()
    node = member.node
    member.auto_apply = False
    member.inject(MessageKind.HEARTBEAT, 1, commit=4)
    node.step(Message(MessageKind.HEARTBEAT, 2, 1, 2, commit=5, epoch=EPOCH))
    member.inject(MessageKind.SNAPSHOT, 1, snapshot=Snapshot(9, 2, VOTERS))
    assert (node.has_deferred_snapshot, [entry.index for entry in member.unapplied]) == (True, [4])
    if stops:
        node.stop(Divergence(2, 1, 3, is_loss=False))
    else:
        member.apply()
    assert (node.has_deferred_snapshot, node.commit) == (False, 5 if stops else 9)


# Requests from the node.


def test_requests_are_forwarded_only_to_a_known_leader() -> None:
    net = follower().network
    net[3].node.forget_leader()
    joining = net.add(4)
    joining.inject(MessageKind.HEARTBEAT, 1, term=2)
    net.drop()
    assert [net[member].node.read_index(b"r") for member in (2, 3, 4)] == [True, False, False]
    net[2].node.propose([b"d"])
    for member in (net[2], net[3]):
        member.node.transfer_leader(3)
        member.run()
    assert net.drop() == [
        Message(MessageKind.READ_INDEX, 1, 2, 2, context=b"r"),
        Message(MessageKind.PROPOSE, 1, 2, 2, entries=(Entry(0, 0, b"d"),)),
        Message(MessageKind.TRANSFER_LEADER, 1, 2, context=b"\0\0\0\0\0\0\0\3"),
    ]


def test_read_index_reply_restarts_the_election_timer() -> None:
    member = follower()
    member.tick(5)
    member.inject(MessageKind.READ_INDEX_REPLY, 1, index=3, context=b"r")
    assert (member.reads, ticks_until_campaign(member)) == ([(3, b"r")], TIMEOUT_TICKS)

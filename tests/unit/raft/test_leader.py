"""Tests of exactly what a Raft leader sends in response to each reply, report and tick."""

from contextlib import suppress
from typing import Any

import pytest

from rusd.raft.confchange import ConfChange
from rusd.raft.history import Epoch, Position
from rusd.raft.message import (
    COMMIT_ONLY,
    DIVERGENCE_CONFLICT,
    MAX_MESSAGE_ENTRIES,
    NO_MEMBER,
    Divergence,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    ProposalDroppedError,
)
from rusd.raft.progress import ProgressState
from tests.support.raft.network import (
    ELECTION_TICKS,
    RaftTestMember,
    RaftTestNetwork,
    add_learner,
    remove,
)


def new_leader(log: list[int], **config: Any) -> RaftTestMember:
    """Returns member 1, just elected with entries of these terms. No follower has responded."""
    leader = RaftTestNetwork.with_logs({1: log, 2: [], 3: []}, **config)[1]
    leader.node.campaign()
    leader.run()
    leader.network.drop()
    leader.disk_is_slow = True
    leader.inject(MessageKind.VOTE_REPLY, 2)
    return leader


def leader_of_lagging_member(*values: bytes, **config: Any) -> RaftTestMember:
    """Returns member 1, which has compacted `values` from index 3 on. Member 3 lacks them."""
    net = RaftTestNetwork(**config)
    leader = net.elect(1)
    net.isolate(3)
    leader.propose(*values)
    net.settle()
    net.heal()
    leader.node.compact(leader.node.applied)
    leader.node.report_unreachable(3)
    return leader


def take_appends(leader: RaftTestMember, to: int = 3) -> list[tuple[int, int, bytes]]:
    """Returns the previous index, number of entries and context of each APPEND in flight."""
    leader.run()
    appends = leader.network.drop(MessageKind.APPEND, to)
    return [(each.index, len(each.entries), each.context) for each in appends]


# The start of a term, and timers.


def test_new_leader_probes_with_its_epoch_entry_and_counts_its_durable_entries() -> None:
    leader = new_leader([1, 1])
    entry = Entry(2, 4, Epoch(4, b"1.2", is_root=True).encode(), EntryKind.EPOCH)
    assert leader.network.drop() == [
        Message(MessageKind.APPEND, to, 1, 2, 1, 3, 1, entries=(entry,)) for to in (2, 3)
    ]
    matches = {member: each.match for member, each in leader.node.progress().items()}
    assert matches == {1: 3, 2: 0, 3: 0}


def test_later_leader_keeps_the_incarnation_and_knows_why_it_was_elected() -> None:
    net = RaftTestNetwork()
    net.elect(1).node.transfer_leader(2, b"shutdown")
    net.settle()
    assert net[2].node.commit_position() == Position(3, b"2.3", b"1.2")
    assert [net[member].node.transfer_reason for member in (1, 2)] == [None, b"shutdown"]
    net[2].inject(MessageKind.HEARTBEAT, 3, term=4)
    assert net[2].node.transfer_reason is None


@pytest.mark.parametrize("check_quorum", [True, False])
def test_leader_without_responses_sends_heartbeats_until_check_quorum_deposes_it(
    check_quorum: bool,
) -> None:
    leader = new_leader([], heartbeat_ticks=3, check_quorum=check_quorum)
    for ticks in range(1, ELECTION_TICKS):
        leader.tick()
        assert len(leader.network.drop(MessageKind.HEARTBEAT)) == (0 if ticks % 3 else 2)
        assert leader.node.ticks_since_quorum == ticks
    leader.tick()
    assert leader.is_follower is check_quorum
    assert leader.node.ticks_since_quorum == (0 if check_quorum else ELECTION_TICKS)


@pytest.mark.parametrize("kind", [MessageKind.APPEND_REPLY, MessageKind.HEARTBEAT_REPLY])
def test_either_reply_of_one_follower_shows_that_a_quorum_is_active(kind: MessageKind) -> None:
    leader = RaftTestNetwork().elect(1)
    for _ in range(4):
        leader.tick(7)
        assert leader.node.ticks_since_quorum == 7
        leader.inject(kind, 2, index=2)
        assert leader.node.ticks_since_quorum == 0


def test_check_quorum_runs_once_per_election_timeout() -> None:
    leader = RaftTestNetwork().elect(1)
    leader.tick(2 * ELECTION_TICKS - 1)
    assert leader.is_leader
    leader.tick()
    assert leader.is_follower


def test_heartbeat_never_announces_an_uncommitted_entry() -> None:
    leader = RaftTestNetwork(range(1, 6)).elect(1)
    leader.propose(b"a")
    leader.inject(MessageKind.APPEND_REPLY, 3, index=3)
    leader.tick()
    assert leader.network.drop(MessageKind.HEARTBEAT, to=3) == [
        Message(MessageKind.HEARTBEAT, 3, 1, 2, commit=2, epoch=b"1.2")
    ]


# Replies.


@pytest.mark.parametrize(
    ("index", "hint", "log_term", "appends"),
    [(4, 4, 1, [(2, 3, b"")]), (4, 3, 0, [(3, 2, b"")]), (3, 2, 1, [])],
    ids=["skips later terms", "unknown term", "stale"],
)
def test_rejection_moves_the_probe_to_the_last_entry_that_may_match(
    index: int, hint: int, log_term: int, appends: list[tuple[int, int, bytes]]
) -> None:
    leader = new_leader([1, 3, 3])
    leader.network.drop()
    fields = {"index": index, "hint": hint, "log_term": log_term}
    leader.inject(MessageKind.APPEND_REPLY, 3, reject=True, **fields)
    assert take_appends(leader) == appends


def test_diverged_follower_gets_no_entries_and_is_reported_until_it_is_removed() -> None:
    net = RaftTestNetwork()
    leader = net.elect(1)
    leader.inject(MessageKind.APPEND_REPLY, 3, commit=2, reject=True, context=DIVERGENCE_CONFLICT)
    assert leader.node.divergences_by_member == {3: Divergence(3, 1, 2, is_loss=False)}
    leader.propose_conf_change(remove(3))
    assert take_appends(leader) == []
    net.settle()
    assert (len(leader.node.divergences_by_member), set(leader.node.progress())) == (0, {1, 2})


def test_heartbeat_reply_resumes_replication_to_a_follower_that_had_diverged() -> None:
    leader = RaftTestNetwork().elect(1)
    leader.inject(MessageKind.APPEND_REPLY, 3, commit=2, reject=True, context=DIVERGENCE_CONFLICT)
    leader.inject(MessageKind.HEARTBEAT_REPLY, 3)
    leader.propose(b"a")
    assert take_appends(leader) == [(2, 1, b"")]


def test_acknowledgement_that_commits_nothing_releases_held_back_entries() -> None:
    leader = RaftTestNetwork(range(1, 6), max_inflight_messages=1).elect(1)
    leader.propose(b"a")
    leader.propose(b"b")
    assert take_appends(leader) == [(2, 1, b"")]
    leader.inject(MessageKind.APPEND_REPLY, 3, index=3)
    assert take_appends(leader) == [(3, 1, b"")]


def test_acknowledgement_releases_a_held_back_commit_index() -> None:
    leader = RaftTestNetwork(max_inflight_messages=1).elect(1)
    leader.propose(b"a")
    leader.inject(MessageKind.APPEND_REPLY, 2, index=3)
    assert take_appends(leader) == [(2, 1, b"")]
    leader.inject(MessageKind.APPEND_REPLY, 3, index=3)
    assert take_appends(leader) == [(3, 0, COMMIT_ONLY)]


def test_heartbeat_reply_frees_a_received_message_only_from_a_full_window() -> None:
    leader = RaftTestNetwork(max_inflight_messages=2).elect(1)
    assert leader.inject(MessageKind.HEARTBEAT_REPLY, 3, index=2) == [], "it is up to date"
    leader.propose(b"a")
    leader.inject(MessageKind.HEARTBEAT_REPLY, 3, index=3)
    leader.propose(b"b")
    leader.propose(b"c")
    assert take_appends(leader) == [(2, 1, b""), (3, 0, b""), (3, 1, b"")]
    for received, entries in ((2, 0), (3, 1)):
        leader.inject(MessageKind.HEARTBEAT_REPLY, 3, index=received)
        assert take_appends(leader) == [(4, entries, b"")]


def test_heartbeat_reply_repeats_a_probe_without_its_entries() -> None:
    leader = new_leader([1])
    leader.network.drop()
    leader.inject(MessageKind.HEARTBEAT_REPLY, 3)
    assert take_appends(leader) == [(2, 0, b"")]


def test_commit_announcement_needs_a_reply_from_a_probed_follower() -> None:
    leader = RaftTestNetwork().elect(1)
    leader.disk_is_slow = True
    leader.propose(b"a")
    leader.inject(MessageKind.APPEND_REPLY, 3, index=3)
    leader.node.report_unreachable(3)
    leader.network.drop()
    leader.sync()
    assert take_appends(leader, to=2) == [(3, 0, COMMIT_ONLY)]
    assert take_appends(leader, to=3) == [(3, 0, b"")]


def test_late_acknowledgement_does_not_lower_the_followers_known_commit_index() -> None:
    leader = RaftTestNetwork().elect(1)
    for commit in (2, 1):
        leader.inject(MessageKind.APPEND_REPLY, 3, index=2, commit=commit)
        assert leader.node.progress()[3].commit == 2


# Proposals.


def test_uncommitted_size_limit_counts_exactly_the_uncommitted_proposals() -> None:
    leader = new_leader([1], max_uncommitted_bytes=10)
    leader.disk_is_slow = False

    def fill() -> int:
        before = leader.node.last_index
        with suppress(ProposalDroppedError):
            for _ in range(20):
                leader.propose(b"x")
        return leader.node.last_index - before

    assert fill() == 10
    leader.inject(MessageKind.APPEND_REPLY, 2, index=13)
    assert fill() == 10, "the inherited entry and the epoch entry free nothing extra"
    leader.inject(MessageKind.APPEND_REPLY, 2, index=16)
    assert fill() == 3


@pytest.mark.parametrize(
    ("kinds", "appended"),
    [
        ([], 0),
        ([EntryKind.NORMAL, EntryKind.CONF_CHANGE], 0),
        ([EntryKind.CONF_CHANGE] * 2, 0),
        ([EntryKind.CONF_CHANGE], 1),
        ([EntryKind.NORMAL] * 2, 2),
    ],
)
def test_forwarded_proposal_has_normal_entries_or_one_conf_change(
    kinds: list[EntryKind], appended: int
) -> None:
    leader = RaftTestNetwork().elect(1)
    entries = tuple(Entry(0, 0, ConfChange().encode(), kind) for kind in kinds)
    leader.inject(MessageKind.PROPOSE, 2, entries=entries)
    assert leader.node.last_index == 2 + appended


def test_forwarded_write_does_not_wait_for_an_unapplied_conf_change() -> None:
    net = RaftTestNetwork()
    net.elect(1).auto_apply = False
    net[1].propose_conf_change()
    net.settle()
    net[2].propose(b"a")
    net.settle()
    assert net[2].values == [b"a"]


# Entries from the WAL, and snapshots.


def test_retained_entries_are_requested_once_and_sent_within_the_size_limit() -> None:
    values = [b"x" * size for size in (4, 3, 3, 1, 20, 1)]
    leader = leader_of_lagging_member(*values, max_message_bytes=10)
    node = leader.node
    entries = leader.disk.entries[1:]
    for _ in range(2):
        leader.inject(MessageKind.APPEND_REPLY, 3, index=2)
    leader.network.drop()
    assert node.take_load_requests() == ((3, 3),)
    node.report_loaded(3, entries[1:])  # for an earlier request
    assert (take_appends(leader), node.take_load_requests()) == ([], ((3, 3),))
    node.report_loaded(3, entries[:-1])
    assert take_appends(leader) == [(2, 3, b""), (5, 1, b""), (6, 1, b"")]
    assert node.take_load_requests() == ((3, 8),)


def test_retained_entries_are_sent_within_the_entry_limit() -> None:
    leader = leader_of_lagging_member(*[b""] * (MAX_MESSAGE_ENTRIES + 1))
    leader.node.report_loaded(3, leader.disk.entries[1:])
    assert take_appends(leader) == [(2, MAX_MESSAGE_ENTRIES, b"")]


@pytest.mark.parametrize(
    ("index", "state"), [(3, ProgressState.SNAPSHOT), (4, ProgressState.REPLICATE)]
)
def test_acknowledgement_replaces_a_snapshot_only_if_the_next_entry_is_retained(
    index: int, state: ProgressState
) -> None:
    leader = leader_of_lagging_member(b"a", b"b", b"c")
    leader.node.release(4)
    assert leader.node.first_retained_index == 5
    leader.inject(MessageKind.HEARTBEAT_REPLY, 3)
    leader.node.report_unreachable(3)
    leader.inject(MessageKind.APPEND_REPLY, 3, index=index)
    assert len(leader.network.drop(MessageKind.SNAPSHOT)) == 1
    assert leader.node.progress()[3].state is state


def test_follower_with_an_empty_log_gets_a_failed_snapshot_again() -> None:
    leader = new_leader([])
    leader.inject(MessageKind.APPEND_REPLY, 3, index=1, reject=True)
    leader.node.report_snapshot(3, ok=False)
    sent = leader.inject(MessageKind.HEARTBEAT_REPLY, 3)
    assert [each.kind for each in sent] == [MessageKind.SNAPSHOT]


def test_follower_that_needs_just_the_last_released_entry_gets_a_snapshot() -> None:
    leader = leader_of_lagging_member(b"a")
    leader.node.release(3)
    sent = leader.inject(MessageKind.HEARTBEAT_REPLY, 3)
    assert [(each.kind, each.epoch) for each in sent] == [(MessageKind.SNAPSHOT, b"1.2")]


@pytest.mark.parametrize(("reporter", "member"), [(1, 3), (1, 9), (2, 3)])
def test_late_reports_from_the_node_change_nothing(reporter: int, member: int) -> None:
    """The transfer is over, the follower was removed, or the reporter is no longer the leader."""
    net = RaftTestNetwork()
    net.elect(1)
    node = net[reporter].node
    before = repr(node.progress())
    node.report_snapshot_sent(member)
    node.report_snapshot(member, ok=False)
    node.report_loaded(member, [])
    node.report_unreachable(9)
    assert (repr(node.progress()), node.has_ready()) == (before, False)


# Reads and leader transfers.


def test_only_a_leader_is_confirmed_and_only_by_a_voter_of_its_term() -> None:
    net = RaftTestNetwork(learners=(4,))
    net.elect(1)
    cases = [(1, 2, 2), (1, 2, 1), (1, 4, 2), (1, 1, 2), (2, 3, 2)]
    confirmed = [each for each in cases if net[each[0]].node.is_leader_confirmed_by(*each[1:])]
    assert confirmed == [(1, 2, 2)]


def test_sole_voter_confirms_a_read_from_another_term_at_once() -> None:
    leader = RaftTestNetwork((1,), learners=(2,)).elect(1)
    assert leader.inject(MessageKind.READ_INDEX, 2, term=1, context=b"r") == [
        Message(MessageKind.READ_INDEX_REPLY, 2, 1, 2, index=2, context=b"r", epoch=b"1.2")
    ]


def test_timeout_now_is_sent_once_when_the_transferee_has_the_whole_log() -> None:
    leader = RaftTestNetwork().elect(1)
    leader.propose(b"a", b"b")
    leader.node.transfer_leader(3, b"reason")
    counts = []
    for member, index in ((2, 4), (3, 3), (3, 4), (3, 4)):
        sent = leader.inject(MessageKind.APPEND_REPLY, member, index=index)
        counts.append(sent.count(Message(MessageKind.TIMEOUT_NOW, 3, 1, 2, context=b"reason")))
    assert counts == [0, 0, 1, 0]


def test_transfer_lasts_one_election_timeout_despite_repetition_and_conf_changes() -> None:
    net = RaftTestNetwork()
    leader = net.elect(1)
    net.should_drop = lambda message: message.kind == MessageKind.TIMEOUT_NOW
    net.tick(7)
    leader.propose_conf_change(add_learner(4))
    for _ in range(ELECTION_TICKS):
        leader.node.transfer_leader(3)
        net.settle()
        assert (leader.node.transferee, net[2].node.transferee) == (3, NO_MEMBER)
        net.tick()
    assert (leader.is_leader, leader.node.transferee) == (True, NO_MEMBER)


# Configuration changes.


def with_unapplied_change(change: ConfChange, voters: int = 3) -> RaftTestMember:
    """Returns a leader that has yet to apply `change`, at index 3. All know it to be committed."""
    leader = RaftTestNetwork(range(1, voters + 1)).elect(1)
    leader.auto_apply = False
    leader.propose_conf_change(change)
    leader.network.settle()
    return leader


def test_new_member_is_probed_with_the_last_entry_at_once() -> None:
    leader = with_unapplied_change(add_learner(4))
    leader.apply()
    assert take_appends(leader, to=4) == [(2, 1, b"")]


def test_removal_confirms_reads_that_waited_for_the_removed_member() -> None:
    leader = with_unapplied_change(remove(2), voters=2)
    leader.node.read_index(b"r")
    leader.apply()
    leader.run()
    assert leader.reads == [(3, b"r")]


def test_removed_leader_sends_its_last_entries_and_picks_the_longest_log() -> None:
    leader = with_unapplied_change(remove(1))
    leader.disk_is_slow = True
    leader.propose(b"a")
    leader.inject(MessageKind.APPEND_REPLY, 3, index=4)
    leader.network.drop()
    leader.node.propose([b"b"])
    leader.apply()
    leader.run()
    assert leader.is_follower
    assert [(each.kind, each.to) for each in leader.network.drop()] == [
        (MessageKind.APPEND, 2),
        (MessageKind.APPEND, 3),
        (MessageKind.TIMEOUT_NOW, 3),
    ]


def test_removed_leader_steps_down_once_its_last_commit_index_is_acknowledged() -> None:
    leader = with_unapplied_change(remove(1))
    net = leader.network
    leader.disk_is_slow = True
    leader.propose(b"a")
    net.deliver(MessageKind.APPEND)
    for reply in net.drop():
        leader.node.step(reply)
    leader.apply()
    leader.sync()
    assert (leader.is_leader, leader.node.commit) == (True, 4)
    net.settle()
    assert leader.is_follower

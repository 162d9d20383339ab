"""Tests that epochs distinguish two histories whose terms and indexes are the same."""

import pytest

from rusd.raft.history import Epoch, History, Position, Relation
from rusd.raft.message import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    Message,
    MessageKind,
    RaftConfig,
    Role,
    Snapshot,
)
from rusd.raft.raw_node import RawNode

CONFIG = RaftConfig(1, new_epoch_id=lambda: b"id")
VOTERS = ConfState(voters=(1, 2, 3))
INITIAL = Epoch(1, b"initial")
OWN = Epoch(2, b"own", True)
OTHER = Epoch(2, b"other", True)


def epoch_entry(epoch: Epoch, term: int = 2) -> Entry:
    return Entry(term, epoch.index, epoch.encode(), EntryKind.EPOCH)


def new_node(commit: int) -> RawNode:
    """Returns member 1, whose log has entries 2 to 4 of term 2 and epoch OWN."""
    entries = (epoch_entry(OWN), Entry(2, 3, b"a"), Entry(2, 4, b"b"))
    persisted = InitialState(Snapshot(1, 1, VOTERS, (INITIAL,)), HardState(2, 0, commit), entries)
    raw = RawNode(CONFIG, persisted)
    raw.ready()
    raw.applied_to(commit)
    return raw


@pytest.mark.parametrize(
    ("position", "relation"),
    [
        (Position(), Relation.CONTAINS),
        (Position(1, b"initial"), Relation.CONTAINS),
        (Position(1, b"restored"), Relation.CONFLICTS),
        (Position(4, b"own", b"own"), Relation.CONTAINS),
        (Position(5, b"own", b"own"), Relation.CONFLICTS),
        (Position(6, b"later", b"own"), Relation.CONTAINS),
        (Position(7, b"later", b"own"), Relation.UNKNOWN),
        (Position(7, b"other", b"other"), Relation.CONFLICTS),
        (Position(3), Relation.CONFLICTS),
    ],
)
def test_history_compares_a_position(position: Position, relation: Relation) -> None:
    assert History([INITIAL, OWN, Epoch(5, b"later")]).compare(6, position) is relation


def append(epoch: bytes, index: int, *entries: Entry) -> Message:
    return Message(
        MessageKind.APPEND, 1, 2, 2, min(2, index), index, 5, entries=entries, epoch=epoch
    )


def test_append_of_another_history_is_rejected_without_stopping_the_member() -> None:
    raw = new_node(commit=4)
    raw.step(append(OTHER.id, 4, Entry(2, 5, b"c")))
    assert (raw.last_index, raw.leader, raw.divergence) == (4, 0, None)
    assert raw.take_conflicting_peers() == (2,)
    raw.step(append(OWN.id, 4, Entry(2, 5, b"c")))
    assert (raw.commit, raw.take_conflicting_peers()) == (5, ())


@pytest.mark.parametrize(("epoch", "last_index"), [(OWN, 5), (OTHER, 4)])
def test_append_of_compacted_entries_is_judged_by_their_epoch(
    epoch: Epoch, last_index: int
) -> None:
    raw = new_node(commit=4)
    raw.compact(4)
    later = [Entry(2, index, data) for index, data in enumerate((b"a", b"b", b"c"), 3)]
    raw.step(append(INITIAL.id, 1, epoch_entry(epoch), *later))
    assert raw.last_index == last_index
    assert raw.take_conflicting_peers() == (() if epoch is OWN else (2,))


def test_uncommitted_entries_of_a_reused_term_are_replaced_and_never_committed() -> None:
    raw = new_node(commit=1)
    raw.step(append(OTHER.id, 4))
    raw.step(Message(MessageKind.HEARTBEAT, 1, 2, 2, commit=4, epoch=OTHER.id))
    raw.step(Message(MessageKind.PRE_VOTE, 1, 3, 2, 2, 4, 4, hint=2, epoch=OTHER.id))
    assert raw.commit == 1
    rejection = raw.ready().messages_after_sync[0]
    assert (rejection.reject, rejection.hint) == (True, 1)
    raw.step(append(INITIAL.id, 1, epoch_entry(OTHER), Entry(2, 3, b"a")))
    assert (raw.commit_position(), raw.last_index) == (Position(3, OTHER.id, OTHER.id), 3)


@pytest.mark.parametrize(("first", "is_installed"), [(OWN, True), (OTHER, False)])
def test_snapshot_replaces_only_a_history_that_it_extends(first: Epoch, is_installed: bool) -> None:
    raw = new_node(commit=4)
    last = Epoch(50, b"last")
    snapshot = Snapshot(99, 3, VOTERS, (INITIAL, first, last))
    raw.step(Message(MessageKind.SNAPSHOT, 1, 2, 3, snapshot=snapshot, epoch=last.id))
    assert (raw.ready().snapshot is not None) is is_installed
    assert raw.take_conflicting_peers() == (() if is_installed else (2,))


def test_read_index_of_another_history_is_not_used() -> None:
    raw = new_node(commit=4)
    raw.step(Message(MessageKind.READ_INDEX_REPLY, 1, 2, 2, index=3, epoch=OTHER.id))
    assert not raw.ready().reads


@pytest.mark.parametrize(("epoch", "role"), [(OWN, Role.LEADER), (OTHER, Role.CANDIDATE)])
def test_vote_counts_only_if_the_candidate_has_the_voters_commits(epoch: Epoch, role: Role) -> None:
    raw = new_node(commit=4)
    raw.campaign()
    raw.advance(raw.ready())
    raw.step(Message(MessageKind.VOTE_REPLY, 1, 2, 3, commit=3, hint=2, epoch=epoch.id))
    assert raw.role is role


def test_rejected_vote_of_the_same_history_does_not_count() -> None:
    raw = new_node(commit=4)
    raw.campaign()
    raw.advance(raw.ready())
    raw.step(Message(MessageKind.VOTE_REPLY, 1, 2, 3, commit=3, reject=True, hint=2, epoch=OWN.id))
    assert raw.role is Role.CANDIDATE


@pytest.mark.parametrize(("term", "commit"), [(2, 4), (3, 1)])
def test_heartbeat_commits_only_an_entry_of_its_own_term(term: int, commit: int) -> None:
    raw = new_node(commit=1)
    raw.step(Message(MessageKind.HEARTBEAT, 1, 2, term, commit=4, epoch=OWN.id))
    assert raw.commit == commit


def test_leader_starts_an_epoch_and_accepts_none_from_a_follower() -> None:
    raw = RawNode(CONFIG, InitialState(Snapshot(1, 1, VOTERS), HardState(1, 0, 1)))
    raw.campaign()
    raw.advance(raw.ready())
    raw.step(Message(MessageKind.VOTE_REPLY, 1, 2, 2, commit=1, hint=1))
    raw.step(Message(MessageKind.PROPOSE, 1, 2, 2, entries=(epoch_entry(OTHER),)))
    assert raw.ready().entries == (epoch_entry(Epoch(2, b"id", is_root=True)),)


def test_position_has_the_last_epoch_and_the_last_root_up_to_its_index() -> None:
    history = History([INITIAL, OWN, Epoch(3, b"later"), Epoch(4, b"forced", is_root=True)])
    assert [history.position(index) for index in range(5)] == [
        Position(0),
        Position(1, b"initial"),
        Position(2, b"own", b"own"),
        Position(3, b"later", b"own"),
        Position(4, b"forced", b"forced"),
    ]
    assert history.compare(1, Position(2, b"other", b"other")) is Relation.UNKNOWN
    for last_index, epoch in ((3, b"later"), (1, b"initial"), (0, b"")):
        history.truncate(last_index)
        assert history.epoch_at(9) == epoch

"""Tests of the in-memory Raft log: its invariants, merging, persistence and compaction."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.raft.history import Epoch
from rusd.raft.log import LogError, RaftLog
from rusd.raft.message import (
    MAX_MESSAGE_ENTRIES,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    Snapshot,
)
from tests.support.raft.network import entries_of

INITIAL_SNAPSHOT = Snapshot(1, 1)


@pytest.mark.parametrize(
    "persisted",
    [
        InitialState(INITIAL_SNAPSHOT, entries=entries_of([1], 3)),
        InitialState(INITIAL_SNAPSHOT, entries=(*entries_of([1]), *entries_of([1], 4))),
        InitialState(INITIAL_SNAPSHOT, HardState(1, 0, 5), entries_of([1])),
        InitialState(Snapshot(5, 1), entries=entries_of([1])),
    ],
    ids=["gap at the start", "gap", "ends before the commit index", "ends before the snapshot"],
)
def test_log_rejects_gaps_and_missing_entries_on_disk(persisted: InitialState) -> None:
    with pytest.raises(LogError):
        RaftLog(persisted)


def test_index_beyond_log_cannot_be_committed_applied_or_compacted() -> None:
    log = RaftLog(InitialState(INITIAL_SNAPSHOT, HardState(1, 0, 3), entries_of([1, 1])))
    for operation in (log.commit_to, log.applied_to, log.compact):
        with pytest.raises(LogError):
            operation(4)


def entries(first: int, *terms: int, kind: int = EntryKind.NORMAL) -> tuple[Entry, ...]:
    return tuple(Entry(term, index, b"x", kind) for index, term in enumerate(terms, first))


def log_of(*terms: int, base: int = 1, commit: int = 0) -> RaftLog:
    """Returns a durable log with entries of these terms, after a snapshot at index `base`,
    term 1.
    """
    return RaftLog(
        InitialState(Snapshot(base, 1), HardState(9, 0, commit), entries(base + 1, *terms))
    )


def terms(log: RaftLog) -> list[int]:
    return [log.term(index) for index in range(log.first_index, log.last_index + 1)]


def test_log_begins_after_its_snapshot() -> None:
    log = log_of(1, 2, base=7)
    assert (log.first_index, log.last_index, log.last_term) == (8, 9, 2)
    assert [log.term(index) for index in (6, 7, 8, 9, 10)] == [0, 1, 1, 2, 0]
    assert (log.commit, log.applied, log.persisted) == (7, 7, 9)


def test_log_keeps_applied_entries_for_lagging_followers() -> None:
    log = RaftLog(InitialState(Snapshot(4, 2), HardState(2, 0, 4), entries(2, 1, 1, 2, 2)))
    assert (log.first_index, log.last_index) == (3, 5)
    assert (log.commit, log.applied) == (4, 4)


@pytest.mark.parametrize(
    "persisted",
    [
        InitialState(Snapshot(1, 1), entries=entries(3, 1)),
        InitialState(Snapshot(1, 1), entries=(*entries(2, 1), *entries(4, 1))),
        InitialState(Snapshot(1, 1), HardState(1, 0, 5), entries(2, 1)),
        InitialState(Snapshot(5, 1), entries=entries(2, 1)),
    ],
    ids=["gap at the start", "gap", "ends before the commit index", "ends before the snapshot"],
)
def test_log_rejects_inconsistent_persisted_state(persisted: InitialState) -> None:
    with pytest.raises(LogError):
        RaftLog(persisted)


def test_merge_keeps_matching_entries_and_appends_new_ones() -> None:
    log = log_of(1, 2, 2)
    assert log.merge(entries(3, 2, 2, 3))
    assert terms(log) == [1, 2, 2, 3]
    assert log.persisted == 4


def test_merge_of_an_old_message_deletes_nothing() -> None:
    log = log_of(1, 2, 2)
    assert log.merge(entries(2, 1))
    assert terms(log) == [1, 2, 2]


def test_merge_deletes_from_the_first_conflict_on() -> None:
    log = log_of(1, 2, 2)
    assert log.merge(entries(3, 3))
    assert terms(log) == [1, 3]
    assert log.persisted == 2


def test_merge_never_alters_committed_entries() -> None:
    log = log_of(1, 2, 2, commit=3)
    assert not log.merge(entries(3, 3, 3))
    assert terms(log) == [1, 2, 2]


LOGS = st.lists(st.integers(0, 2), max_size=8).map(
    lambda steps: [1 + sum(steps[: i + 1]) for i in range(len(steps))]
)


@given(LOGS, LOGS, st.integers(0, 8))
def test_conflict_hint_never_skips_common_prefix(
    ours: list[int], theirs: list[int], shared: int
) -> None:
    """The generated logs obey Log Matching (figure 3): equal terms at an index imply equal
    prefixes.
    """
    shared = min(shared, len(ours), len(theirs))
    theirs = ours[:shared] + [term + 20 for term in theirs[shared:]]
    follower = log_of(*ours)
    leader = log_of(*theirs)
    hint, term = follower.conflict_hint(leader.last_index, leader.last_term)
    leader_hint, _ = leader.conflict_hint(hint, term)
    assert 1 + shared <= hint
    assert 1 + shared <= leader_hint <= hint


def test_conflict_hint_skips_terms_that_cannot_be_shared() -> None:
    follower = log_of(1, 4, 4, 5, 5, 5)
    assert follower.conflict_hint(6, 4) == (4, 4)
    assert follower.conflict_hint(6, 3) == (2, 1)
    assert follower.conflict_hint(99, 9) == (7, 5)


def test_slice_respects_byte_limit_but_returns_one_entry() -> None:
    log = log_of(1, 1, 1, 1)
    assert [entry.index for entry in log.slice(2, 0)] == [2]
    assert [entry.index for entry in log.slice(2, 3)] == [2, 3, 4]
    assert [entry.index for entry in log.slice(4, 100)] == [4, 5]
    assert log.slice(6, 100) == ()


def test_slice_respects_entry_limit() -> None:
    log = log_of(*[1] * (MAX_MESSAGE_ENTRIES + 5))
    indexes = [entry.index for entry in log.slice(3, 1 << 30)]
    assert indexes == list(range(3, 3 + MAX_MESSAGE_ENTRIES))
    assert len(log.slice(8, 1 << 30)) == MAX_MESSAGE_ENTRIES - 1


def test_entries_are_returned_once_and_persisted_when_written() -> None:
    log = log_of()
    log.append(entries(2, 1, 1))
    assert len(log.take_unwritten(1)) == 2
    assert log.take_unwritten(2) == ()
    log.append(entries(4, 1))
    assert [entry.index for entry in log.take_unwritten(3)] == [4]
    assert log.persisted == 1
    assert log.mark_durable(1)
    assert log.persisted == 3
    assert log.mark_durable(3)
    assert log.persisted == 4


def test_later_write_acknowledges_earlier_writes() -> None:
    log = log_of()
    for number in (1, 2, 3):
        log.append(entries(1 + number, 1))
        log.take_unwritten(number)
    log.mark_durable(2)
    assert log.persisted == 3


def test_write_before_truncation_does_not_persist_replaced_entries() -> None:
    log = log_of(1)
    log.append(entries(3, 1, 1))
    log.take_unwritten(1)
    log.merge(entries(3, 2, 2))
    log.take_unwritten(2)
    log.mark_durable(1)
    assert log.persisted == 2
    log.mark_durable(2)
    assert log.persisted == 4


def test_stale_write_is_ignored_even_if_terms_match() -> None:
    """Entries of term 2 are replaced by term 3, and then by the same entries of term 2 again.

    The first write does not make the last entries durable, because the second write may overwrite
    it.
    """
    log = log_of(1)
    log.append(entries(3, 2, 2))
    log.take_unwritten(1)
    log.merge(entries(3, 3))
    log.take_unwritten(2)
    log.merge(entries(3, 2, 2))
    log.take_unwritten(3)
    log.mark_durable(1)
    assert log.persisted == 2
    log.mark_durable(2)
    assert log.persisted == 2
    log.mark_durable(3)
    assert log.persisted == 4


def test_committed_entries_are_applied_once_without_waiting_for_the_fsync() -> None:
    log = log_of()
    log.append(entries(2, 1, 1))
    log.take_unwritten(1)
    assert not log.has_entries_to_apply
    log.commit_to(3)
    assert [entry.index for entry in log.take_committed(100)] == [2, 3]
    log.mark_durable(1)
    assert not log.has_entries_to_apply
    assert log.take_committed(100) == ()


def test_commit_past_last_index_raises() -> None:
    with pytest.raises(LogError):
        log_of(1).commit_to(3)


def test_commit_index_never_decreases() -> None:
    log = log_of(1, 1, commit=3)
    assert not log.commit_to(2)
    assert log.commit == 3


def test_conf_change_waits_for_durable_commit_index() -> None:
    log = log_of()
    log.append((*entries(2, 1), *entries(3, 1, kind=EntryKind.CONF_CHANGE), *entries(4, 1)))
    log.take_unwritten(1)
    log.mark_durable(1)
    log.commit_to(4)
    assert [entry.index for entry in log.take_committed(100)] == [2]
    assert not log.has_entries_to_apply
    log.durable_commit = 4
    assert [entry.index for entry in log.take_committed(100)] == [3, 4]


def test_terms_of_compacted_entries_are_known_until_they_are_released() -> None:
    log = log_of(1, 2, 2, 4, 5, commit=6)
    log.take_committed(100)
    log.applied_to(6)
    log.compact(3)
    log.compact(6)
    assert [log.term(index) for index in range(2, 8)] == [1, 2, 2, 4, 5, 0]
    assert log.conflict_hint(6, 3) == (4, 2)
    log.release(4)
    assert [log.term(index) for index in range(2, 8)] == [0, 0, 2, 4, 5, 0]


def test_compaction_keeps_term_of_last_compacted_entry() -> None:
    log = log_of(1, 2, 2, commit=4)
    log.take_committed(100)
    log.applied_to(3)
    log.compact(3)
    assert (log.first_index, log.last_index, terms(log)) == (4, 4, [2])
    assert log.term(3) == 2
    assert log.matches(3, 2)
    assert not log.matches(2, 1)
    log.compact(2)
    assert log.first_index == 4


def test_compacting_unapplied_entries_raises() -> None:
    with pytest.raises(LogError):
        log_of(1, 1, commit=3).compact(2)


def test_applying_entries_not_yet_returned_raises() -> None:
    with pytest.raises(LogError):
        log_of(1, 1, commit=3).applied_to(2)


def test_snapshot_replaces_log() -> None:
    log = log_of(1, 1, 1)
    log.append(entries(5, 2))
    log.take_unwritten(1)
    log.restore(Snapshot(20, 3))
    assert (log.first_index, log.last_index, log.last_term) == (21, 20, 3)
    assert (log.commit, log.applied) == (20, 20)
    log.mark_durable(1)
    assert log.is_installing
    log.merge(entries(21, 3))
    log.commit_to(21)
    log.take_unwritten(2)
    assert not log.has_entries_to_apply
    log.mark_durable(2)
    assert not log.is_installing
    assert [entry.index for entry in log.take_committed(100)] == [21]


def test_up_to_date_is_by_last_term_and_then_by_length() -> None:
    log = log_of(1, 3)
    assert log.is_up_to_date(2, 4)
    assert log.is_up_to_date(3, 3)
    assert log.is_up_to_date(4, 3)
    assert not log.is_up_to_date(2, 3)
    assert not log.is_up_to_date(9, 2)


def test_write_from_before_a_snapshot_does_not_count_as_its_installation() -> None:
    log = log_of(1)
    log.append(entries(3, 2, 2, 2, 2))
    log.take_unwritten(1)
    log.restore(Snapshot(4, 3))
    log.mark_durable(1)
    assert log.is_installing


def test_merge_forgets_the_epochs_of_replaced_entries() -> None:
    """The replacements continue an earlier epoch, so no new one hides the replaced one."""
    log = log_of()
    kept = Entry(2, 2, Epoch(2, b"kept").encode(), EntryKind.EPOCH)
    log.append((kept, Entry(3, 3, Epoch(3, b"replaced").encode(), EntryKind.EPOCH)))
    assert log.merge(entries(3, 2, 2))
    assert [log.history.epoch_at(index) for index in (2, 3, 4)] == [b"kept"] * 3


@pytest.mark.parametrize(
    ("index", "possible_terms"),
    [(2, [1, 2, 3]), (3, [3]), (4, [4]), (5, [4, 5, 6]), (9, [4, 5, 6])],
    ids=["compacted", "last compacted", "committed", "uncommitted", "missing"],
)
def test_entry_contradicts_the_log_unless_its_term_fits_the_committed_entries(
    index: int, possible_terms: list[int]
) -> None:
    log = RaftLog(InitialState(Snapshot(3, 3), HardState(6, 0, 4), entries(4, 4, 5)))
    assert [term for term in range(1, 7) if not log.contradicts(index, term, b"")] == possible_terms


def test_log_may_start_with_the_applied_entry_but_only_of_the_snapshots_term() -> None:
    log = RaftLog(InitialState(Snapshot(4, 2), entries=entries(4, 2, 3)))
    assert (log.first_index, log.term(4), terms(log)) == (5, 2, [3])
    with pytest.raises(LogError):
        RaftLog(InitialState(Snapshot(4, 2), entries=entries(4, 1, 3)))


def test_nothing_matches_beyond_the_log() -> None:
    log = log_of(1)
    assert (log.matches(3, 0), log.has_epoch(3, b""), log.has_epoch(2, b"")) == (False, False, True)


def test_conflict_hint_stops_at_the_released_entries() -> None:
    assert log_of(2, 2, base=7).conflict_hint(9, 0) == (7, 1)


def test_bytes_between_excludes_the_first_index_and_includes_the_last() -> None:
    log = log_of(base=3)
    log.append([Entry(1, 4 + number, b"x" * 2**number) for number in range(8)])
    assert log.bytes_between(4, 6) == 2 + 4


def with_conf_changes(*indexes: int) -> RaftLog:
    """Returns a log with entries 4 to 12, of which those at `indexes` are configuration changes."""
    log = log_of(base=3)
    for index in range(4, 13):
        kind = EntryKind.CONF_CHANGE if index in indexes else EntryKind.NORMAL
        log.append(entries(index, 1, kind=kind))
    return log


@pytest.mark.parametrize("index", range(4, 9))
def test_conf_change_is_unapplied_from_its_commit_until_it_is_applied(index: int) -> None:
    log = with_conf_changes(index)
    log.commit_to(5)
    log.durable_commit = 5
    log.take_committed(100)
    log.applied_to(5)
    log.commit_to(7)
    assert log.has_unapplied_conf_change() is (5 < index <= 7)
    assert log.committed_conf_index == (index if index <= 7 else 0)


@pytest.mark.parametrize(
    ("durable_commit", "last"), [(3, 3), (4, 5), (5, 5), (6, 8), (8, 8), (9, 9)]
)
def test_entries_are_applied_up_to_the_first_conf_change_whose_commit_is_not_durable(
    durable_commit: int, last: int
) -> None:
    log = with_conf_changes(4, 6, 9)
    assert log.commit_to(9)
    assert not log.commit_to(9)
    log.durable_commit = durable_commit
    assert [entry.index for entry in log.take_committed(100)] == list(range(4, last + 1))
    assert (log.has_entries_to_apply, log.take_committed(100)) == (False, ())


def test_only_durable_entries_are_compacted_and_only_compacted_ones_released() -> None:
    log = log_of(1, 2)
    log.append(entries(4, 2))
    log.commit_to(4)
    log.take_committed(100)
    for index in (4, 2):  # no index decreases
        log.applied_to(index)
        log.compact(index)
        log.release(index)
        assert (log.applied, log.compacted, log.released) == (4, 3, 3)


def test_truncation_does_not_count_unwritten_entries_as_written() -> None:
    log = log_of()
    log.append(entries(2, 1))
    log.take_unwritten(1)
    log.append(entries(3, 1, 1))
    log.merge(entries(4, 2))
    assert log.persisted == 1
    assert [log.mark_durable(1), log.mark_durable(1), log.persisted] == [True, False, 2]
    assert log.take_unwritten(2) == entries(3, 1, 2)


def test_snapshot_releases_all_entries_and_is_durable_after_its_own_write() -> None:
    log = log_of(1, 2)
    log.append(entries(4, 2))
    log.take_unwritten(1)
    log.restore(Snapshot(20, 3))
    log.mark_durable(1)
    assert (log.released, log.term(3), log.persisted) == (20, 0, 0)
    assert (log.take_unwritten(2), log.snapshot) == ((), None)
    log.mark_durable(2)
    assert log.persisted == 20


def test_conf_change_that_a_snapshot_covers_holds_back_no_entry() -> None:
    log = with_conf_changes(4)
    log.commit_to(4)
    log.restore(Snapshot(20, 1))
    log.append(entries(21, 1))
    log.commit_to(21)
    log.take_unwritten(1)
    log.mark_durable(1)
    assert log.take_committed(100) == entries(21, 1)


def test_compacted_entry_contradicts_the_log_only_with_a_later_term_than_the_last_one() -> None:
    log = log_of(1, 2, 3, 4, base=7, commit=11)
    log.take_committed(100)
    log.applied_to(11)
    log.compact(9)
    assert [log.contradicts(8, term, b"") for term in (2, 3)] == [False, True]

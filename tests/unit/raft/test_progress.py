"""Tests of the leader's per-follower `Progress` and its `Inflights` window."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.raft.message import Entry
from rusd.raft.progress import Inflights, Progress, ProgressState


def _progress(match: int = 0, next_index: int = 10) -> Progress:
    return Progress(Inflights(max_messages=3, max_bytes=100), next_index, match)


@pytest.mark.medium
@given(
    st.integers(1, 4),
    st.integers(1, 30),
    st.lists(st.tuples(st.sampled_from(["add", "to", "one"]), st.integers(0, 9))),
)
def test_window_counts_unacknowledged_messages(
    most: int, most_bytes: int, steps: list[tuple[str, int]]
) -> None:
    window = Inflights(most, most_bytes)
    expected = list[tuple[int, int]]()
    last = 0
    for step, number in steps:
        if step == "add":
            if window.is_full:
                continue
            last += 1 + number
            window.add(last, number)
            expected.append((last, number))
        elif step == "to":
            window.free_to(last - number)
            expected = [pair for pair in expected if pair[0] > last - number]
        else:
            window.free_one(last - number)
            expected = [pair for pair in expected[:1] if pair[0] > last - number] + expected[1:]
        assert len(window) == len(expected)
        assert window.bytes == sum(size for _, size in expected)
        assert window.is_full == (len(expected) >= most or window.bytes >= most_bytes)


def test_probe_is_one_message_at_a_time() -> None:
    progress = _progress()
    assert not progress.is_paused
    progress.record_sent(12, 5, commit=1)
    assert progress.is_paused
    assert progress.next == 10


def test_acknowledged_probe_resumes_replication() -> None:
    progress = _progress()
    progress.record_sent(12, 5, commit=1)
    assert progress.record_acknowledged(12)
    assert (progress.match, progress.next) == (12, 13)
    assert not progress.is_paused


def test_replicate_does_not_wait_for_acknowledgements_until_the_window_is_full() -> None:
    progress = _progress(match=9)
    progress.become_replicate()
    for last in (10, 11, 12):
        assert not progress.is_paused
        progress.record_sent(last, 1, commit=9)
        assert progress.next == last + 1
    assert progress.is_paused
    progress.inflights.free_to(10)
    assert not progress.is_paused


def test_replicate_stops_at_a_window_full_of_bytes() -> None:
    progress = _progress(match=9)
    progress.become_replicate()
    progress.record_sent(10, 99, commit=9)
    assert not progress.is_paused
    progress.record_sent(11, 1, commit=9)
    assert progress.is_paused


def test_rejected_probe_goes_back_to_the_hint_but_not_below_match() -> None:
    progress = _progress(match=3)
    assert progress.record_rejected(9, hint=5)
    assert progress.next == 6
    assert progress.record_rejected(5, hint=0)
    assert progress.next == 4


def test_rejected_probe_goes_back_at_least_by_one() -> None:
    progress = _progress()
    assert progress.record_rejected(9, hint=20)
    assert progress.next == 9


def test_rejection_of_earlier_probe_is_ignored() -> None:
    progress = _progress()
    progress.record_sent(10, 1, commit=0)
    assert not progress.record_rejected(7, hint=3)
    assert (progress.next, progress.is_paused) == (10, True)


def test_rejection_while_replicating_probes_after_match() -> None:
    progress = _progress(match=5)
    progress.become_replicate()
    progress.record_sent(8, 1, commit=5)
    assert progress.record_rejected(7, hint=6)
    assert (progress.state, progress.next) == (ProgressState.PROBE, 6)
    assert len(progress.inflights) == 0


def test_rejection_of_acknowledged_entries_is_ignored() -> None:
    progress = _progress(match=5)
    progress.become_replicate()
    assert not progress.record_rejected(5, hint=2)
    assert progress.state is ProgressState.REPLICATE


def test_snapshot_pauses_and_is_followed_by_a_probe_after_it() -> None:
    progress = _progress(match=2)
    progress.become_snapshot(40)
    assert progress.is_paused
    assert not progress.record_rejected(40, hint=0)
    progress.become_probe()
    assert progress.next == 41
    assert not progress.is_paused


def test_snapshot_that_failed_is_followed_by_a_probe_after_match() -> None:
    progress = _progress(match=2)
    progress.become_snapshot(40)
    progress.pending_snapshot = 0
    progress.become_probe()
    assert progress.next == 3


def test_acknowledgement_never_moves_backwards() -> None:
    progress = _progress()
    assert progress.record_acknowledged(12)
    for index in (11, 12):
        assert not progress.record_acknowledged(index)
        assert (progress.match, progress.next) == (12, 13)


def test_member_that_lost_entries_is_not_probed_again_immediately() -> None:
    progress = _progress(match=9)
    progress.record_sent(0, 0, commit=0)
    assert not progress.record_rejected(9, hint=2)
    assert (progress.next, progress.is_paused) == (10, True)


def test_follower_that_has_fsynced_nothing_is_probed_from_what_it_received() -> None:
    """From `match`, it would need a snapshot."""
    progress = _progress(match=0, next_index=10)
    progress.record_received(9)
    progress.record_sent(12, 1, 0)
    progress.become_probe()
    assert (progress.match, progress.next) == (0, 10)
    assert progress.record_rejected(9, 7), "a restart has lost what it had not fsynced"
    assert progress.next == 8


@pytest.mark.parametrize(
    ("change", "state", "next_index", "pending_snapshot"),
    [
        (lambda progress: progress.become_probe(), ProgressState.PROBE, 8, 0),
        (lambda progress: progress.become_replicate(), ProgressState.REPLICATE, 6, 0),
        (lambda progress: progress.become_snapshot(40), ProgressState.SNAPSHOT, 41, 40),
    ],
)
def test_state_change_forgets_all_that_was_in_flight(
    change: Callable[[Progress], None], state: ProgressState, next_index: int, pending_snapshot: int
) -> None:
    progress = _progress(match=5)
    progress.received = 6
    progress.pending_snapshot = 7
    progress.probe_sent = progress.needs_empty_append = True
    progress.has_lost_entries = progress.is_opening_snapshot = True
    progress.inflights.add(9, 1)
    progress.unapplied.add(9, 1)
    progress.loaded.append(Entry(1, 10, b""))
    change(progress)
    assert progress == Progress(
        Inflights(3, 100), next_index, 5, state=state, pending_snapshot=pending_snapshot
    )


@pytest.mark.parametrize(
    ("next_index", "received", "resumes_at"),
    [(10, 8, None), (10, 9, 10), (10, 12, 13), (1, 0, None), (2, 1, 2)],
)
def test_probe_ends_once_the_follower_has_received_the_probed_entry(
    next_index: int, received: int, resumes_at: int | None
) -> None:
    progress = _progress(next_index=next_index)
    progress.record_received(received)
    state = ProgressState.REPLICATE if resumes_at else ProgressState.PROBE
    assert (progress.state, progress.next) == (state, resumes_at or next_index)


def test_received_entries_do_not_end_a_snapshot() -> None:
    progress = _progress()
    progress.become_snapshot(40)
    progress.record_received(40)
    assert progress.state is ProgressState.SNAPSHOT


@pytest.mark.parametrize(("match", "next_index"), [(9, 9), (0, 1)])
def test_member_that_lost_entries_is_probed_from_before_its_old_match(
    match: int, next_index: int
) -> None:
    progress = _progress(match, match + 1)
    progress.record_rejected(match, hint=0)
    assert progress.has_lost_entries
    progress.reset_match()
    assert progress == _progress(0, next_index)


def test_empty_append_takes_no_room_in_the_window() -> None:
    progress = _progress(match=9)
    progress.become_replicate()
    progress.record_sent(0, 0, commit=7)
    assert (progress.next, len(progress.inflights), progress.sent_commit) == (10, 0, 7)

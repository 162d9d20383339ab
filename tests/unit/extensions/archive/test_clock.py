"""Time labels hold as long as either the member's or the object store's clock is right."""

from math import inf

import pytest

from rusd.extensions.archive import clock
from rusd.extensions.archive.clock import ClockOffsets, CommitInterval, CommitTimes, WallClocks
from tests.support.archive.testbed import ArchiveTestbed


@pytest.mark.parametrize(
    ("uploads", "skew", "offsets"),
    [
        pytest.param([(1010, 10, 12)], 0, (1000, 1000), id="same"),
        pytest.param([(1011, 10, 10)], 0, (1000, 1000), id="tolerated"),
        pytest.param([(1012, 10, 10)], -2, (1000, 1003), id="store-ahead"),
        pytest.param([(1007, 10, 11)], 2, (996, 1000), id="store-behind"),
        pytest.param([(1015, 10, 20)], 0, (995, 1006), id="slow"),
        pytest.param([(1060, 10, 10), (1065, 10, 20)], -50, (1000, 1051), id="fast-then-slow"),
        pytest.param([(1019, 10, 30), (1015, 10, 20)], 0, (995, 1006), id="slower-then-slow"),
        pytest.param([(1060, 10, 10), (1061, 10, 12)], -49, (1000, 1052), id="drift"),
        pytest.param([(1010, 10, 10), (1065, 10, 20)], -45, (1000, 1056), id="step-ahead"),
        pytest.param([(1010, 10, 10), (965, 10, 20)], 44, (945, 1000), id="step-back"),
    ],
)
def test_offsets_cover_both_clocks_unless_they_agree(
    uploads: list[tuple[int, int, int]], skew: int, offsets: tuple[int, int]
) -> None:
    """An upload is the store's timestamp, and the monotonic times of request and response."""
    clocks = WallClocks(lambda: 30, lambda: 1030)
    for upload in uploads:
        clocks.observe_store_timestamp(*upload)
    assert (clocks.skew, clocks.offsets()) == (skew, ClockOffsets(*offsets))


def test_labels_are_rounded_outwards_and_never_negative() -> None:
    offsets = ClockOffsets(10, 20)
    assert [offsets.lower_ms(time) for time in (1.0005, -30, -inf)] == [11_000, 0, 0]
    assert [offsets.upper_ms(time) for time in (1.0005, -30)] == [21_001, 1]


def test_time_is_not_steady_after_a_start_or_a_step_ahead() -> None:
    now = 100
    clocks = WallClocks(lambda: now, lambda: time)
    for now, time, is_steady in (
        (109, 1109, False),
        (110, 1110, True),
        (111, 1116, True),
        (112, 1123, False),
        (121, 1132, False),
        (122, 1133, True),
        (123, 500, True),
    ):
        clocks.observe_store_timestamp(time, now, now)
        assert clocks.steady_time(10) == (time if is_steady else None)


def test_commit_times_bound_every_entry(
    bed: ArchiveTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    bed.restart(bed.add_members(1)[0])
    monkeypatch.setattr(clock, "_MAX_COMMIT_INTERVALS", 2)
    times = CommitTimes(bed.leader.opened.storage.keyspace, lambda: now)
    for now, age in ((10, 1), (20, 15)):
        index = bed.put()
        times.confirm_up_to_date(now - age)
    now = 30
    bed.put()
    forgotten = CommitInterval(1, index - 1, -inf, 20)
    second = CommitInterval(index - 1, index, 9, 20)
    third = CommitInterval(index, index + 1, 9, 30)
    assert times.intervals_between(1, index + 1) == [forgotten, second, third]
    assert times.intervals_between(index - 1, index) == [second]
    assert times.intervals_between(index, index + 1) == [third]

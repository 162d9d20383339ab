"""A histogram counts each value once, in the right bucket."""

from hypothesis import given
from hypothesis import strategies as st

from rusd.runtime.histogram import DISK_LATENCY_BUCKETS_S, Histogram, exponential_buckets


def test_histogram_bucket_bounds_are_inclusive() -> None:
    histogram = Histogram((1, 2, 4))
    for value in (0, 1, 1.5, 2, 4, 4.001, 100):
        histogram.observe(value)
    assert histogram.counts == [2, 2, 1, 2]
    assert histogram.total == 112.501


@given(st.lists(st.floats(-1e9, 1e9)))
def test_histogram_cumulative_counts_match_the_values(values: list[float]) -> None:
    histogram = Histogram(DISK_LATENCY_BUCKETS_S)
    for value in values:
        histogram.observe(value)
    for position, bound in enumerate(DISK_LATENCY_BUCKETS_S):
        assert sum(histogram.counts[: position + 1]) == sum(value <= bound for value in values)
    assert sum(histogram.counts) == len(values)


def test_histogram_copy_is_independent() -> None:
    histogram = Histogram((1,))
    histogram.observe(1)
    copy = histogram.copy()
    histogram.observe(5)
    assert (copy.counts, copy.total, copy.bounds) == ([1, 0], 1, (1,))


def test_exponential_buckets_have_no_rounding_errors() -> None:
    assert exponential_buckets(0.0001, 2, 4) == (0.0001, 0.0002, 0.0004, 0.0008)
    assert exponential_buckets(0.1, 2, 13)[-1] == 409.6

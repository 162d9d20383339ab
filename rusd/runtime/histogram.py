"""Histograms for metrics. An observation takes a third of a microsecond."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final


class Histogram:
    """Counts observed values in buckets. One thread at a time may call `observe`; any thread may
    call `copy`.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        """`bounds` are the buckets' upper bounds in ascending order. An extra bucket counts larger
        values.
        """
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """The number of values in each bucket, not cumulative."""
        self.total = 0.0
        """The sum of all observed values."""

    def observe(self, value: float) -> None:
        """Counts a value in the first bucket whose bound is at least as large."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def copy(self) -> "Histogram":
        """Returns a copy that later observations do not change."""
        copied = Histogram(self.bounds)
        copied.counts = self.counts.copy()
        copied.total = self.total
        return copied


def exponential_buckets(first: float, factor: float, count: int) -> tuple[float, ...]:
    """Returns `count` bucket bounds that start at `first` and grow by `factor`."""
    return tuple(round(first * factor**power, 12) for power in range(count))


DISK_LATENCY_BUCKETS_S: Final = exponential_buckets(0.001, 2, 14)
"""Bucket bounds for write and fsync latency, as in etcd: 1 ms to 8 s."""

REQUEST_LATENCY_BUCKETS_S: Final = (0.001, 0.002, 0.003, *exponential_buckets(0.005, 2**0.5, 23))
"""Bucket bounds for request latency: 1 ms to 10 s."""

LONG_OPERATION_BUCKETS_S: Final = exponential_buckets(0.1, 2, 13)
"""Bucket bounds for operations on the whole database: 100 ms to 7 minutes."""

BATCH_SIZE_BUCKETS: Final = exponential_buckets(1, 2, 12)
"""Bucket bounds for batch sizes: 1 to 2048."""

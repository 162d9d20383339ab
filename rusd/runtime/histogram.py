"""Histograms: observed values, counted in buckets, in a third of a microsecond each."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final


class Histogram:
    """Values counted in buckets. One thread at a time may call `observe`; any may call `copy`."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        """`bounds` are the buckets' upper bounds, ascending; larger values have one more bucket."""
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """The number of values in each bucket, not cumulative."""
        self.total = 0.0
        """Sum of all values."""

    def observe(self, value: float) -> None:
        """Counts a value in the first bucket whose bound is at least as large."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def copy(self) -> "Histogram":
        """A copy that later observations do not change."""
        copied = Histogram(self.bounds)
        copied.counts, copied.total = self.counts.copy(), self.total
        return copied


def exponential(first: float, factor: float, count: int) -> tuple[float, ...]:
    """`count` bounds, each `factor` times the one before."""
    return tuple(round(first * factor**power, 12) for power in range(count))


DISK_SECONDS: Final = exponential(0.001, 2, 14)
"""Bounds for the seconds of a write or a sync, as etcd's: 1 ms to 8 s."""

REQUEST_SECONDS: Final = (0.001, 0.002, 0.003, *exponential(0.005, 2**0.5, 23))
"""Bucket bounds for request latency: 1 ms to 10 s."""

LONG_SECONDS: Final = exponential(0.1, 2, 13)
"""Bounds for the seconds of work on the whole database: 100 ms to 7 minutes."""

SIZES: Final = exponential(1, 2, 12)
"""Bounds for the sizes of batches: 1 to 2048."""

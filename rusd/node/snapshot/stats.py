"""Counters of the snapshots that a member has sent and received."""

from dataclasses import dataclass, field
from typing import Final

from rusd.runtime.histogram import Histogram, exponential_buckets

_DURATION_BUCKETS_S: Final = exponential_buckets(0.1, 2, 10)


@dataclass(slots=True)
class SnapshotTransferStats:
    """Statistics of the snapshot transfers with one peer, in one direction."""

    succeeded: int = 0
    failed: int = 0
    in_flight: int = 0
    durations: Histogram = field(default_factory=lambda: Histogram(_DURATION_BUCKETS_S))
    """Duration of each successful transfer."""

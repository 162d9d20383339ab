"""Counters of the snapshots that a member has sent and received."""

from dataclasses import dataclass, field
from typing import Final

from rusd.runtime.histogram import Histogram, exponential

_SECONDS: Final = exponential(0.1, 2, 10)


@dataclass(slots=True)
class Transfers:
    """Statistics of the snapshot transfers with one peer, in one direction."""

    succeeded: int = 0
    failed: int = 0
    under_way: int = 0
    seconds: Histogram = field(default_factory=lambda: Histogram(_SECONDS))
    """Duration of each successful transfer."""

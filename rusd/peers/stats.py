"""Counters of the traffic between this member and another one."""

from dataclasses import dataclass, field
from typing import Final

from rusd.runtime.histogram import Histogram, exponential

_ROUND_TRIPS: Final = exponential(0.0001, 2, 16)


@dataclass(slots=True)
class Traffic:
    """Counters for all connections with one member, past ones included."""

    sent: int = 0
    """Bytes, without snapshots."""
    received: int = 0
    dropped: int = 0
    """Messages to the member that could not be sent."""
    losses: int = 0
    """How often the connection to the member was lost."""
    round_trips: Histogram = field(default_factory=lambda: Histogram(_ROUND_TRIPS))
    """Seconds from a ping to its answer."""

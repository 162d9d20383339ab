"""Per-peer traffic counters, for the network metrics."""

from dataclasses import dataclass, field
from typing import Final

from rusd.runtime.histogram import Histogram, exponential_buckets

_RTT_BUCKETS_S: Final = exponential_buckets(0.0001, 2, 16)


@dataclass(slots=True)
class PeerStats:
    """Cumulative counters for all current and past connections with one member."""

    sent_bytes: int = 0
    """Bytes sent to the member, excluding snapshots."""
    received_bytes: int = 0
    dropped_messages: int = 0
    """Raft messages to the member that were dropped because they could not be sent."""
    disconnects: int = 0
    """Number of times that the connection to the member was lost."""
    disconnected_at: float | None = None
    """The event loop time at which the connection to the member was last lost."""
    round_trips: Histogram = field(default_factory=lambda: Histogram(_RTT_BUCKETS_S))
    """Histogram of ping round-trip times, in seconds."""

"""The limits that decide when a follower counts as lagging or as healthy."""

from dataclasses import dataclass
from typing import Final

from rusd.raft.message import MAX_INFLIGHT_BYTES


@dataclass(frozen=True, slots=True)
class ReplicationLimits:
    """The limits of log replication. Only tests change them."""

    catch_up_entry_bytes: int = 32 << 20
    """The total size of the applied entries that stay in memory, so that a lagging follower can
    catch up without a snapshot. It covers a few seconds of heavy load.
    """
    truncation_step_entries: int = 1000
    """The most entries between two points at which the log can be truncated."""
    points_in_memory: int = 100
    """The maximum number of recent truncation points whose entries stay in memory."""
    max_inflight_bytes: int = MAX_INFLIGHT_BYTES
    """See `RaftConfig`."""
    health_interval_s: float = 5.0
    """Seconds for which a member must have been connected to count as healthy."""


REPLICATION_LIMITS: Final = ReplicationLimits()

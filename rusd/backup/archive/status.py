"""What a member knows about the archive's health."""

from dataclasses import dataclass
from math import inf
from typing import Final

from rusd.maintenance.archive_status import recovery_point_age
from rusd.pb.archive_pb2 import Header
from rusd.pb.overview_pb2 import Archive

MAX_RECOVERY_POINT_AGE_S: Final = 300.0
"""An archive whose newest restorable point is older is failing."""


@dataclass(slots=True)
class ArchiveStatus:
    """The archive's health. The leader derives it from the store, and followers copy the leader's.

    Ages are measured on the monotonic clock, so they grow when no update arrives, and no wall clock
    can hide that.
    """

    failure: str = "the archive has not been checked yet"
    recovery_point_at: float = -inf
    """The newest restorable point has everything committed before this monotonic time."""
    timeline: str = ""
    index: int = 0
    revision: int = 0
    checked_at: float = -inf
    """The monotonic time of the leader's last check of the store."""
    last_base_time: float = 0.0
    """The Unix time of the newest base backup."""
    oldest_point_time: float = 0.0
    """Unix time of the oldest restorable point."""
    size: int = 0
    """The timeline's size in bytes, minus what this member has written since it started."""
    unrestorable: bool = False
    needs_base: bool = False

    def set_recovery_point(self, header: Header, at: float, may_go_back: bool = False) -> None:
        """Sets the newest restorable point to the end of a segment, current as of `at`."""
        if may_go_back or at >= self.recovery_point_at:
            self.recovery_point_at, self.timeline = at, header.timeline
            self.index, self.revision = header.end.index, header.end.revision

    def encode(self, now: float, time: float, written_bytes: int) -> Archive:
        """Returns the report at the monotonic time `now`, which is the Unix time `time`."""
        age = max(0.0, now - self.recovery_point_at)
        failure = self.failure
        if not failure and self.unrestorable:
            failure = "the last test restore failed; run `rusd archive verify`"
        elif not failure and age > MAX_RECOVERY_POINT_AGE_S:
            failure = "the newest restorable point is more than five minutes old"
        return Archive(
            recovery_point_age_ms=_milliseconds(age),
            complete_until=int(max(0.0, time - age)),
            failure=failure,
            timeline=self.timeline,
            index=self.index,
            revision=self.revision,
            check_age_ms=_milliseconds(now - self.checked_at),
            last_base=int(self.last_base_time),
            since=int(self.oldest_point_time),
            size=max(0, self.size + written_bytes),
            unrestorable=self.unrestorable,
            needs_base=self.needs_base,
        )

    def copy_from(self, leader: Archive, sent: float, written_bytes: int) -> None:
        """Adopts the leader's response to a request that was sent at the monotonic time `sent`."""
        self.failure, self.recovery_point_at = leader.failure, sent - recovery_point_age(leader)
        self.timeline, self.index, self.revision = leader.timeline, leader.index, leader.revision
        is_checked = leader.HasField("check_age_ms")
        self.checked_at = sent - leader.check_age_ms / 1000 if is_checked else -inf
        self.last_base_time, self.oldest_point_time = leader.last_base, leader.since
        self.needs_base = leader.needs_base
        self.size, self.unrestorable = leader.size - written_bytes, leader.unrestorable


def _milliseconds(seconds: float) -> int | None:
    return None if seconds == inf else int(1000 * max(0.0, seconds))

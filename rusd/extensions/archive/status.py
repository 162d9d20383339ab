"""Tracks the health of the backup archive on each member, for status reports."""

from dataclasses import dataclass
from math import inf

from rusd.diagnosis.archive_status import recovery_point_age
from rusd.extensions.archive.limits import ArchiveLimits
from rusd.pb.archive_pb2 import Header
from rusd.pb.overview_pb2 import Archive


@dataclass(slots=True)
class ArchiveStatus:
    """The health of the backup archive. The leader determines it by checking the object store, and
    followers copy it from the leader.

    Ages are measured on the monotonic clock, so they grow when no update arrives, and no wall clock
    can hide that.
    """

    failure: str = "the archive has not been checked yet"
    recovery_point_at: float = -inf
    """The monotonic time up to which the archive is complete: every change committed earlier can be
    restored.
    """
    timeline: str = ""
    index: int = 0
    revision: int = 0
    checked_at: float = -inf
    """The monotonic time at which the leader last verified the archive's objects in the object
    store.
    """
    last_base_backup_time: float = 0.0
    """The Unix time of the newest base backup."""
    oldest_point_time: float = 0.0
    """Unix time of the oldest restorable point."""
    size_excluding_own_writes: int = 0
    """The size of the cluster's archive timeline in bytes, excluding this member's `written_bytes`
    counter. `encode` adds that counter, so the reported size grows with each upload.
    """
    test_restore_failed: bool = False
    needs_base_backup: bool = False

    def set_recovery_point(self, header: Header, at: float, *, may_go_back: bool = False) -> None:
        """Records that the archive can be restored up to the end of the segment `header`, which
        includes all changes committed before the monotonic time `at`.

        An earlier `at` than the current one is ignored unless `may_go_back` is true.
        """
        if may_go_back or at >= self.recovery_point_at:
            self.timeline = header.timeline
            self.recovery_point_at = at
            self.index = header.end.index
            self.revision = header.end.revision

    def encode(self, now: float, time: float, written_bytes: int, limits: ArchiveLimits) -> Archive:
        """Returns the status as an `Archive` protobuf message. `now` and `time` are the current
        monotonic and Unix times, and `written_bytes` is how much this member has uploaded since it
        started.
        """
        age = max(0.0, now - self.recovery_point_at)
        failure = self.failure
        if not failure and self.test_restore_failed:
            failure = "the last test restore failed; run `rusd archive verify`"
        elif not failure and age > limits.max_recovery_point_age_s:
            failure = "the newest restorable point is more than five minutes old"
        return Archive(
            recovery_point_age_ms=_milliseconds(age),
            complete_until=int(max(0.0, time - age)),
            failure=failure,
            timeline=self.timeline,
            index=self.index,
            revision=self.revision,
            check_age_ms=_milliseconds(now - self.checked_at),
            last_base=int(self.last_base_backup_time),
            since=int(self.oldest_point_time),
            size=max(0, self.size_excluding_own_writes + written_bytes),
            unrestorable=self.test_restore_failed,
            needs_base=self.needs_base_backup,
        )

    def copy_from(self, leader: Archive, sent: float, written_bytes: int) -> None:
        """Replaces this follower's status with the leader's report `leader`. The ages in the report
        are counted from `sent`, the monotonic time at which it was requested.
        """
        failure = leader.failure
        recovery_point_at = sent - recovery_point_age(leader)
        self.failure = failure
        self.recovery_point_at = recovery_point_at
        self.timeline = leader.timeline
        self.index = leader.index
        self.revision = leader.revision
        is_checked = leader.HasField("check_age_ms")
        self.checked_at = sent - leader.check_age_ms / 1000 if is_checked else -inf
        self.last_base_backup_time = leader.last_base
        self.oldest_point_time = leader.since
        self.needs_base_backup = leader.needs_base
        self.size_excluding_own_writes = leader.size - written_bytes
        self.test_restore_failed = leader.unrestorable


def _milliseconds(seconds: float) -> int | None:
    return None if seconds == inf else int(1000 * seconds)

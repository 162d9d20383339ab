"""Computes the commit timestamps that let the archive be restored to a wall-clock time.

The archive is ordered by log index; timestamps are only annotations ("time labels"). Times are kept
on the monotonic clock, and converted when a segment is made. Two wall clocks take part: the
member's and the object store's. Where they disagree, a label covers both, so a restore to a time is
either right or refused, as long as one of them is right.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from rusd.mvcc.store.keyspace import Keyspace

_MAX_COMMIT_INTERVALS: Final = 20_000
"""How many `CommitInterval` records (commit time bounds for a range of log entries) are kept in
memory. At most two are added per second.
"""
_MAX_SKEW_S: Final = 1.0
"""The largest difference between the member's and the object store's wall clocks at which they are
considered to agree.
"""
_MAX_STORE_CLOCK_UNCERTAINTY_S: Final = 3.0
"""The largest uncertainty that an estimate of the object store's clock may have and still be used
to validate the member's wall clock. Slow uploads give imprecise estimates.
"""
_CLOCK_STEP_THRESHOLD_S: Final = 5.0
"""How far the wall clock must jump ahead, relative to the monotonic clock, to count as a clock
step. Retention pauses after a step.
"""


@dataclass(frozen=True, slots=True)
class CommitInterval:
    """Bounds on when a range of log entries was committed: the entries with indexes in
    (`after_index`, `last_index`] were committed between the monotonic times `earliest_time` and
    `latest_time`.
    """

    after_index: int
    last_index: int
    earliest_time: float
    """The earliest monotonic time at which the interval's log entries can have been committed; -inf
    if it is not known.
    """
    latest_time: float


class CommitTimes:
    """Records approximately when each Raft log entry was committed, for restores to a point in
    time. Every member keeps this record, in case it becomes the leader.
    """

    def __init__(self, keyspace: Keyspace, now: Callable[[], float]) -> None:
        self._keyspace = keyspace
        self._now = now
        self._intervals: deque[CommitInterval] = deque(maxlen=_MAX_COMMIT_INTERVALS)
        self._last_recorded_index = 0
        self.up_to_date_at = -inf
        """The latest monotonic time at which this member is known to have been up to date: it has
        applied every log entry that was committed earlier.
        """

    def record_applied(self) -> None:
        """Records that the log entries applied since the last call were committed between
        `up_to_date_at` and now.
        """
        index = self._keyspace.consistent_index.log_index
        if index > self._last_recorded_index:
            self._intervals.append(
                CommitInterval(self._last_recorded_index, index, self.up_to_date_at, self._now())
            )
            self._last_recorded_index = index

    def confirm_up_to_date(self, time: float) -> None:
        """Records that this member has applied all entries that were committed before `time`."""
        self.record_applied()
        self.up_to_date_at = max(self.up_to_date_at, time)

    def intervals_between(self, after: int, last: int) -> list[CommitInterval]:
        """Returns the recorded commit time bounds for the log entries with indexes in (`after`,
        `last`], in log order.
        """
        self.record_applied()
        intervals: list[CommitInterval] = []
        for interval in reversed(self._intervals):
            if interval.last_index <= after:
                break
            if interval.last_index <= last:
                intervals.append(interval)
        # If the bounded record has dropped the oldest intervals, cover their entries with one
        # interval that has no lower time bound.
        if intervals and (oldest := intervals[-1]).after_index > after:
            intervals.append(CommitInterval(after, oldest.after_index, -inf, oldest.latest_time))
        return intervals[::-1]


@dataclass(frozen=True, slots=True)
class ClockOffsets:
    """Bounds of the offset from monotonic time to Unix time, in seconds.

    The bounds are equal while the member's and the store's clocks agree.
    """

    earliest: float
    latest: float

    def lower_ms(self, time: float) -> int:
        """Converts the monotonic time `time` to the earliest Unix time that it can correspond to,
        in milliseconds. Returns 0 for -inf.
        """
        return max(0, int(1000 * (time + self.earliest))) if time > -inf else 0

    def upper_ms(self, time: float) -> int:
        """Converts the monotonic time `time` to the latest Unix time that it can correspond to, in
        milliseconds.
        """
        return max(0, int(1000 * (time + self.latest))) + 1


class WallClocks:
    """Compares the member's wall clock with the object store's."""

    def __init__(self, now: Callable[[], float], time: Callable[[], float]) -> None:
        """Starts without an estimate of the object store's clock. `now` reads the member's
        monotonic clock, and `time` its wall clock.
        """
        self._now = now
        self._time = time
        self._store_offset_bounds = (-inf, inf)
        """The lower and upper bounds, in seconds, of the object store's wall clock minus this
        member's monotonic clock.
        """
        self._previous_offset = inf
        self._stepped_at = now()

    def observe_store_timestamp(self, modified: float, sent: float, received: float) -> None:
        """Updates the estimate of the object store's clock from one upload.

        `modified` is the Unix time that the store gave the object. `sent` and `received` are the
        monotonic times of the request and the response.
        """
        # The store stamped the object between `sent` and `received`, which bounds the offset of the
        # store's clock from the local monotonic clock. The store may have rounded `modified` down
        # to a whole second, so the upper bound adds one.
        low = modified - received
        high = modified + 1 - sent
        known_low, known_high = self._store_offset_bounds
        if high - low > _MAX_STORE_CLOCK_UNCERTAINTY_S and low <= known_high and known_low <= high:
            # A slow upload gives wide bounds. They agree with the known ones, so keep the
            # intersection instead of losing precision.
            low = max(low, known_low)
            high = min(high, known_high)
        self._store_offset_bounds = low, high

    @property
    def skew(self) -> float:
        """How many seconds the member's wall clock is provably ahead of the object store's;
        negative if it is behind, and 0 if they agree within `_MAX_SKEW_S`.
        """
        local_offset = self._time() - self._now()
        low, high = self._store_offset_bounds
        skew = local_offset - min(max(local_offset, low), high)
        return skew if abs(skew) > _MAX_SKEW_S else 0.0

    def offsets(self) -> ClockOffsets:
        """Returns the bounds for converting monotonic time to Unix time. They span both the
        member's and the object store's clocks unless the two are known to agree.
        """
        local_offset = self._time() - self._now()
        low, high = self._store_offset_bounds
        assert high < inf, "a writer reads the store's clock before it makes a label"
        is_confirmed = not self.skew and high - low <= _MAX_STORE_CLOCK_UNCERTAINTY_S
        offsets = (
            ClockOffsets(local_offset, local_offset)
            if is_confirmed
            else ClockOffsets(min(local_offset, low), max(local_offset, high))
        )
        if offsets.earliest > self._previous_offset + _CLOCK_STEP_THRESHOLD_S:
            self._stepped_at = self._now()
        self._previous_offset = offsets.earliest
        return offsets

    def steady_time(self, seconds: float) -> float | None:
        """Returns the current Unix time by the member's or the object store's clock, whichever is
        earlier.

        Returns None if that time has jumped forward, or this object was created, within the last
        `seconds`.
        """
        offsets = self.offsets()
        now = self._now()
        # Safety: return no time shortly after the clock has jumped ahead. Retention computes the
        # age of backups from this time, so a wrong jump would delete them too early.
        return now + offsets.earliest if now - self._stepped_at >= seconds else None

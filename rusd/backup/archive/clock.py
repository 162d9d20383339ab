"""Time labels for log positions. Log positions order the archive; times only label them.

Times are kept on the monotonic clock, and converted when a segment is made. Two wall clocks take
part: the member's and the object store's. Where they disagree, a label covers both, so a restore
to a time is either right or refused, as long as one of them is right.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from rusd.mvcc.keyspace import Keyspace

_MAX_COMMIT_INTERVALS: Final = 20_000
"""The number of commit intervals kept. At most two are added per second while the log advances."""
_MAX_SKEW_S: Final = 1.0
"""Up to this difference, the store's clock confirms the member's."""
_MAX_READING_UNCERTAINTY_S: Final = 3.0
"""A reading of the store's clock that is less precise than this confirms nothing."""
_CLOCK_STEP_THRESHOLD_S: Final = 5.0
"""A clock that advances by this much more than the monotonic one has been stepped."""


@dataclass(frozen=True, slots=True)
class CommitInterval:
    """The entries in (`after`, `index`] were committed between two monotonic times."""

    after: int
    index: int
    since: float
    """The lower bound of the commit times; -inf if it is not known."""
    time: float


class CommitTimes:
    """Records when entries were committed. Every member does so, in case it becomes the leader."""

    def __init__(self, keyspace: Keyspace, now: Callable[[], float]) -> None:
        self._keyspace, self._now = keyspace, now
        self._intervals: deque[CommitInterval] = deque(maxlen=_MAX_COMMIT_INTERVALS)
        self._index = 0
        self.up_to_date_at = -inf
        """Every entry that was committed before this monotonic time has been recorded."""

    def record_applied(self) -> None:
        """Records a commit interval for the entries that were applied since the last call."""
        index = self._keyspace.consistent_index.position
        if index > self._index:
            self._intervals.append(
                CommitInterval(self._index, index, self.up_to_date_at, self._now())
            )
            self._index = index

    def confirm(self, time: float) -> None:
        """Records that this member has applied all entries that were committed before `time`."""
        self.record_applied()
        self.up_to_date_at = max(self.up_to_date_at, time)

    def between(self, after: int, last: int) -> list[CommitInterval]:
        """Returns the commit intervals that cover the entries in (`after`, `last`], in order."""
        self.record_applied()
        intervals: list[CommitInterval] = []
        for interval in reversed(self._intervals):
            if interval.index <= after:
                break
            if interval.index <= last:
                intervals.append(interval)
        if intervals and (oldest := intervals[-1]).after > after:  # older intervals were dropped
            intervals.append(CommitInterval(after, oldest.after, -inf, oldest.time))
        return intervals[::-1]


@dataclass(frozen=True, slots=True)
class ClockOffsets:
    """Bounds of the offset from monotonic time to Unix time, in seconds.

    The bounds are equal while the member's and the store's clocks agree.
    """

    earliest: float
    latest: float

    def lower_ms(self, time: float) -> int:
        """Returns a Unix time in milliseconds that is not after `time`; 0 for -inf."""
        return max(0, int(1000 * (time + self.earliest))) if time > -inf else 0

    def upper_ms(self, time: float) -> int:
        """Returns a Unix time in milliseconds that is not before `time`."""
        return max(0, int(1000 * (time + self.latest))) + 1


class WallClocks:
    """Compares the member's wall clock with the object store's."""

    def __init__(self, now: Callable[[], float], time: Callable[[], float]) -> None:
        """`now` is the monotonic clock, `time` the wall clock."""
        self._now, self._time = now, time
        self._store_offset_bounds = (-inf, inf)
        """Bounds of the store's clock minus the monotonic clock."""
        self._previous_offset = inf
        self._stepped_at = now()

    def observe_store(self, modified: float, sent: float, received: float) -> None:
        """Records the store's timestamp of a write that ran between two monotonic times."""
        low, high = modified - received, modified + 1 - sent  # it may be rounded down
        known_low, known_high = self._store_offset_bounds
        if high - low > _MAX_READING_UNCERTAINTY_S and low <= known_high and known_low <= high:
            low, high = max(low, known_low), min(high, known_high)  # a slow upload
        self._store_offset_bounds = low, high

    @property
    def skew(self) -> float:
        """Seconds by which the member's clock is provably ahead of the store's; 0 if they agree."""
        local_offset, (low, high) = self._time() - self._now(), self._store_offset_bounds
        skew = local_offset - min(max(local_offset, low), high)
        return skew if abs(skew) > _MAX_SKEW_S else 0.0

    def offsets(self) -> ClockOffsets:
        """Returns the current offsets from monotonic time to Unix time."""
        local_offset, (low, high) = self._time() - self._now(), self._store_offset_bounds
        assert high < inf, "a writer reads the store's clock before it makes a label"
        is_confirmed = not self.skew and high - low <= _MAX_READING_UNCERTAINTY_S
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
        """Returns the earlier clock's Unix time; None if it has not run steadily for `seconds`."""
        offsets, now = self.offsets(), self._now()
        return now + offsets.earliest if now - self._stepped_at >= seconds else None

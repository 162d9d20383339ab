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

_MAX_NOTES: Final = 20_000
"""The number of commit intervals kept. At most two are added per second while the log advances."""
_MAX_SKEW_S: Final = 1.0
"""Up to this difference, the store's clock confirms the member's."""
_MAX_READING_S: Final = 3.0
"""A reading of the store's clock that is less precise than this confirms nothing."""
_STEP_S: Final = 5.0
"""A clock that advances by this much more than the monotonic one has been stepped."""


@dataclass(frozen=True, slots=True)
class Note:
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
        self._notes: deque[Note] = deque(maxlen=_MAX_NOTES)
        self._index = 0
        self.current_at = -inf
        """Every entry that was committed before this monotonic time has been recorded."""

    def note(self) -> None:
        """Records a commit interval for the entries that were applied since the last call."""
        index = self._keyspace.log_extent.position
        if index > self._index:
            self._notes.append(Note(self._index, index, self.current_at, self._now()))
            self._index = index

    def confirm(self, time: float) -> None:
        """Records that this member has applied all entries that were committed before `time`."""
        self.note()
        self.current_at = max(self.current_at, time)

    def between(self, after: int, last: int) -> list[Note]:
        """Returns the commit intervals that cover the entries in (`after`, `last`], in order."""
        self.note()
        notes: list[Note] = []
        for note in reversed(self._notes):
            if note.index <= after:
                break
            if note.index <= last:
                notes.append(note)
        if notes and (oldest := notes[-1]).after > after:  # older intervals were dropped
            notes.append(Note(after, oldest.after, -inf, oldest.time))
        return notes[::-1]


@dataclass(frozen=True, slots=True)
class Offsets:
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
        self._store = (-inf, inf)
        """Bounds of the store's clock minus the monotonic clock."""
        self._earliest = inf
        self._stepped_at = now()

    def observe_store(self, modified: float, sent: float, received: float) -> None:
        """Records the store's timestamp of a write that ran between two monotonic times."""
        low, high = modified - received, modified + 1 - sent  # it may be rounded down
        known_low, known_high = self._store
        if high - low > _MAX_READING_S and low <= known_high and known_low <= high:
            low, high = max(low, known_low), min(high, known_high)  # a slow upload
        self._store = low, high

    @property
    def skew(self) -> float:
        """Seconds by which the member's clock is provably ahead of the store's; 0 if they agree."""
        own, (low, high) = self._time() - self._now(), self._store
        skew = own - min(max(own, low), high)
        return skew if abs(skew) > _MAX_SKEW_S else 0.0

    def offsets(self) -> Offsets:
        """Returns the current offsets from monotonic time to Unix time."""
        own, (low, high) = self._time() - self._now(), self._store
        assert high < inf, "a writer reads the store's clock before it makes a label"
        is_confirmed = not self.skew and high - low <= _MAX_READING_S
        offsets = Offsets(own, own) if is_confirmed else Offsets(min(own, low), max(own, high))
        if offsets.earliest > self._earliest + _STEP_S:
            self._stepped_at = self._now()
        self._earliest = offsets.earliest
        return offsets

    def steady_time(self, seconds: float) -> float | None:
        """Returns the earlier clock's Unix time; None if it has not run steadily for `seconds`."""
        offsets, now = self.offsets(), self._now()
        return now + offsets.earliest if now - self._stepped_at >= seconds else None

"""Maps revisions to wall-clock time by sampling the current revision about once per second.

A member that was down, paused or behind applies revisions long after they were written. So each
sample also says until when its revision is known to have been the cluster's latest. Between that
time and the next sample, the revision is unknown.

The wall clock may have been wrong. Its offset from the monotonic clock changes only when it is set,
or when the machine boots or resumes. Nothing tells how wrong it was before such a change, or since
when. So earlier samples remain for display, but no longer resolve a time to a revision.

The samples are kept in memory and in a file in the member's directory. The file is not fsynced,
because losing its end only makes more times unknown.
"""

import math
from array import array
from bisect import bisect_left, bisect_right
from concurrent.futures import Executor, Future
from operator import lt
from pathlib import Path
from typing import Final

from rusd.mvcc.store.errors import UnknownTimeError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.environment import Environment
from rusd.runtime.files import atomic_output_file, exists
from rusd.runtime.time_format import format_utc_time

_MAX_CLOCK_STEP_S: Final = 0.5
"""The change of the clock offset that is ignored, because times are in whole seconds."""
_RESOLUTION_S: Final = 2
"""How far two consecutive samples can be apart, after rounding to seconds."""
_SAMPLE_BYTES: Final = 24
"""Size of a sample in the file: a revision and two Unix times, as 64-bit integers. A header of
the same size comes first: 0, the clock offset in milliseconds, and `_steady_since`.
"""
_MAX_SAMPLES: Final = 1 << 16
"""The number of (revision, time) samples above which old ones are thinned out. The remaining
samples can still cover ten years.
"""
_AGE_TO_GAP_RATIO: Final = 4096
"""Sets the precision that is kept when old (revision, time) samples are thinned out: the gap
between two neighbours may grow to their age divided by this ratio. That is 21 seconds at an age of
one day.
"""


class RevisionTimeIndex:
    """An index from revisions to the time at which they were written, in Unix seconds."""

    def __init__(
        self,
        path: Path,
        keyspace: Keyspace,
        executor: Executor,
        environment: Environment,
    ) -> None:
        """Loads the stored (revision, time) samples from the file `path`, if it exists. New samples
        are written to it on `executor`.
        """
        self._path = path
        self._keyspace = keyspace
        self._environment = environment
        header, self._revisions, self._times, self._current_until = _load_samples(path)
        """For each sample: a revision, when it was applied here at the latest, and a time before
        which no later revision was written.
        """
        self._executor = executor
        self._written_sample_count = len(self._revisions)
        """How many of the (revision, time) samples in memory have been written to the file, or are
        being written. 0 makes the next write replace the file.
        """
        self._pending_write: Future[None] | None = None
        self._is_running = False
        self._clock_offset_s = environment.time() - environment.now()
        self._steady_since = 0
        """The Unix time from which all samples were taken with `_clock_offset_s`."""
        if self._revisions:
            _, offset_ms, self._steady_since = header
            self._clock_offset_s = offset_ms / 1000
            self._now()
        else:
            self._restart_at(int(environment.time()))

    def _now(self) -> int:
        """Returns the Unix time. Call it before using the samples, which a clock step changes."""
        before = self._environment.now()
        unix_time = self._environment.time()
        # Read the monotonic clock on both sides of the wall clock. A pause of the process in
        # between would otherwise look like a clock step.
        after = self._environment.now()
        offset_s = self._clock_offset_s
        if not before - _MAX_CLOCK_STEP_S <= unix_time - offset_s <= after + _MAX_CLOCK_STEP_S:
            self._clock_offset_s = unix_time - after
            # Safety: the wall clock has jumped or the machine has restarted, so that clock may have
            # been wrong when the earlier samples were taken. `revision_at` rejects times before
            # `_steady_since` for that reason.
            self._steady_since = int(unix_time) + 1
            self._written_sample_count = 0
        now = int(after + self._clock_offset_s)
        if max(self._times[-1], self._current_until[-1]) > now:
            self._restart_at(now)
        return now

    def reset(self) -> None:
        """Discards all samples, which makes the times of all existing revisions unknown."""
        self._restart_at(self._now())

    def _restart_at(self, now: int) -> None:
        self._revisions = array("q", (self._keyspace.revision,))
        self._times = array("q", (now,))
        self._current_until = array("q", (0,))
        self._written_sample_count = 0

    def start(self) -> None:
        """Starts sampling the revision at each `confirm`."""
        self._is_running = True

    def stop(self) -> None:
        """Stops sampling, after one last sample."""
        if self._is_running:
            self._is_running = False
            self._sample_revision()
            self._write_samples()

    def confirm(self, current_until: float | None) -> None:
        """Samples the current revision. Call it once a second.

        That revision has every write before the monotonic time `current_until`, if one is given.
        """
        if not self._is_running:
            return
        if self._keyspace.revision < self._revisions[-1]:
            # The revision has gone back, as when `--force-new-cluster` has lost writes. Discard the
            # samples, because they describe revisions that no longer exist.
            self.reset()
        self._sample_revision()
        if current_until is not None:
            unix_time = int(current_until + self._clock_offset_s)
            self._current_until[-1] = max(self._current_until[-1], unix_time)
        if self._written_sample_count < len(self._revisions):
            self._write_samples()

    @property
    def current_until(self) -> int:
        """The latest Unix time at which this member is known to have been current, or 0."""
        return self._current_until[-1]

    def _sample_revision(self) -> None:
        now = self._now()
        revision = self._keyspace.revision
        if revision > self._revisions[-1]:
            self._revisions.append(revision)
            self._times.append(now)
            self._current_until.append(self._current_until[-1])
            if len(self._revisions) > _MAX_SAMPLES:
                self._thin_old_samples()

    def _thin_old_samples(self) -> None:
        """Drops old (revision, time) samples to bound memory, keeping fewer the older they are (see
        `_AGE_TO_GAP_RATIO`). It takes 10 ms, and runs every few hours.
        """
        now = following = self._times[-1]
        kept = [len(self._times) - 1]
        for index in range(len(self._times) - 2, 0, -1):
            before = self._times[index - 1]
            if following - before > (now - before) / _AGE_TO_GAP_RATIO:
                kept.append(index)
                following = self._times[index]
        kept = [0, *reversed(kept)]
        self._revisions = array("q", map(self._revisions.__getitem__, kept))
        self._times = array("q", map(self._times.__getitem__, kept))
        self._current_until = array("q", map(self._current_until.__getitem__, kept))
        self._written_sample_count = 0

    def time_of(self, revision: int) -> int:
        """Returns the Unix time at which a revision was written, for display; 0 if that is unknown.
        Old times are as precise as `_AGE_TO_GAP_RATIO` says.
        """
        now = self._now()
        index = bisect_left(self._revisions, revision)
        if not index:
            return 0
        earliest, latest = self._gap_before(index, now)
        precision_s = _RESOLUTION_S + (now - latest) / (_AGE_TO_GAP_RATIO - 1)
        return latest if latest - earliest <= precision_s else 0

    def last_write_older_than(self, age_s: int) -> int:
        """Returns the `time_of` the last revision that was written at least `age_s` ago."""
        cutoff = self._now() - age_s
        index = bisect_right(self._times, cutoff)
        return self.time_of(self._revisions[index - 1]) if index else 0

    def applied_at(self, revision: int) -> int:
        """Returns a Unix time by which this member had applied a revision; 0 if that was before the
        first sample. The revision may have been written much earlier.
        """
        now = self._now()
        index = bisect_left(self._revisions, revision)
        return self._gap_before(index, now)[1] if index else 0

    def was_applied_by(self, revision: int, seconds: int) -> bool:
        """Returns whether this member is known to have had a revision at a Unix time."""
        applied_at = self.applied_at(revision) or self._times[0]
        return revision <= self._keyspace.revision and applied_at <= seconds

    def revision_at(self, seconds: int) -> int:
        """Returns the revision that was current at a Unix time, to within `_RESOLUTION_S`.

        Raises UnknownTimeError, which names the period around that time that is unknown.
        """
        now = self._now()
        if seconds > now + _RESOLUTION_S:
            raise UnknownTimeError(f"after {format_utc_time(now)}, which is the time on its clock")
        if seconds < self._steady_since:
            raise UnknownTimeError(
                f"before {format_utc_time(self._steady_since)}, when its clock was set or its "
                "machine was started"
            )
        index = bisect_right(self._times, seconds) if seconds < now else len(self._times)
        if not index:
            raise UnknownTimeError(f"before {format_utc_time(self._times[0])}")
        earliest, latest = self._gap_before(index, now)
        if earliest < self._steady_since:
            earliest = 0
        # Safety: the next sample's revisions were written at unknown times between `earliest` and
        # `latest`. If that period is long, raise an error for a time in it instead of guessing.
        if seconds > earliest and latest - earliest > _RESOLUTION_S:
            since = f"after {format_utc_time(earliest)} and " if earliest else ""
            raise UnknownTimeError(f"{since}before {format_utc_time(latest)}")
        return self._revisions[index - 1] if seconds < now else self._keyspace.revision

    def is_before_first_write(self, seconds: int) -> bool:
        """Returns whether the keyspace is known to have had no revision but the initial one at a
        Unix time.
        """
        self._now()
        is_confirmed = max(seconds, self._steady_since) <= self._current_until[0]
        return self._revisions[0] == 1 and is_confirmed

    def _gap_before(self, index: int, now: int) -> tuple[int, int]:
        """Returns the Unix times between which the revisions of a sample, since the one before it,
        were written. The `index` after the last sample stands for `now`.
        """
        latest = self._times[index] if index < len(self._times) else now
        return self._current_until[index - 1], latest

    def _write_samples(self) -> None:
        """Appends the new samples to the file in the background, or rewrites it after an error."""
        if self._pending_write is not None:
            if not self._pending_write.done():
                # The previous write is still running on a slow disk. The next write includes these
                # samples.
                return
            if self._pending_write.exception() is not None:
                self._written_sample_count = 0
        # Start at the last sample that is already in the file, because its `_current_until` (the
        # time until which its revision was the latest) may have advanced since it was written.
        first = max(0, self._written_sample_count - 1)
        self._written_sample_count = len(self._revisions)
        header = 0, math.ceil(1000 * self._clock_offset_s), self._steady_since
        samples = array("q", () if first else header)
        for sample in zip(
            self._revisions[first:], self._times[first:], self._current_until[first:], strict=True
        ):
            samples.extend(sample)
        self._pending_write = self._executor.submit(
            _save_samples, self._path, first, samples.tobytes()
        )


def _load_samples(path: Path) -> "tuple[array[int], array[int], array[int], array[int]]":
    """Returns the header and the three columns of a sample file; they are empty if it is missing
    or corrupt.
    """
    data = path.read_bytes() if exists(path) else b""
    values = array("q", data[: len(data) // _SAMPLE_BYTES * _SAMPLE_BYTES])
    revisions = values[3::3]
    times = values[4::3]
    if revisions and values[0] == 0 and all(map(lt, revisions, revisions[1:])) and all(times):
        return values[:3], revisions, times, values[5::3]
    return array("q"), array("q"), array("q"), array("q")


def _save_samples(path: Path, first: int, samples: bytes) -> None:
    """Writes samples to the file, starting at sample number `first`. With 0, replaces the file."""
    if first:
        with path.open("r+b") as file:
            file.seek(_SAMPLE_BYTES * (1 + first))
            file.write(samples)
    else:
        with atomic_output_file(path, is_durable=False) as file:
            file.write(samples)

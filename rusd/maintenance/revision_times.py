"""Maps revisions to wall-clock time by sampling the current revision about once per second.

A member that was down, paused or behind applies revisions long after they were written. So each
sample also says until when its revision is known to have been the cluster's latest. Between that
time and the next sample, the revision is unknown.

The samples are kept in memory and in a file in the member's directory. The file is not fsynced,
because losing its end only makes more times unknown.
"""

import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from operator import lt
from pathlib import Path
from typing import Final

from rusd.mvcc.store.errors import UnknownTimeError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.runtime.files import exists
from rusd.runtime.tasks import PeriodicTask

_SAMPLE_INTERVAL_S: Final = 1.0
_RESOLUTION_S: Final = 2
"""How far two consecutive samples can be apart, after rounding to seconds."""
_SAMPLE_BYTES: Final = 24
"""Size of a sample in the file: a revision and two Unix times, as 64-bit integers."""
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
        catch_up: Callable[[Callable[[float], None]], None],
        now: Callable[[], float] = time.time,
    ) -> None:
        """Loads the stored (revision, time) samples from the file `path`, if it exists. New samples
        are written to it on `executor`. `now` returns Unix time in seconds.

        `catch_up` calls its argument with a Unix time, once this member has applied all writes that
        were acknowledged before that time. It does not if that cannot be confirmed.
        """
        self._path = path
        self._keyspace = keyspace
        self._now = now
        self._revisions, self._times, self._current_until = _load_samples(path)
        """For each sample: a revision, when it was applied here at the latest, and a time before
        which no later revision was written.
        """
        self._executor = executor
        self._written_sample_count = len(self._revisions)
        """How many of the (revision, time) samples in memory have been written to the file, or are
        being written. 0 makes the next write replace the file.
        """
        self._pending_write: Future[None] | None = None
        self._periodic = PeriodicTask(
            _SAMPLE_INTERVAL_S, partial(catch_up, self.confirm), run_at_start=True
        )
        if not self._revisions:
            self.reset()

    def reset(self) -> None:
        """Discards all samples, which makes the times of all existing revisions unknown."""
        self._revisions = array("q", (self._keyspace.revision,))
        self._times = array("q", (int(self._now()),))
        self._current_until = array("q", (0,))
        self._written_sample_count = 0

    def start(self) -> None:
        """Starts sampling the revision once per second."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops sampling, after one last sample."""
        if self._periodic.is_running:
            self._periodic.stop()
            self._sample_revision()
            self._write_samples()

    def confirm(self, current_until: float) -> None:
        """Records that the current revision has every write before a Unix time."""
        if not self._periodic.is_running:
            return
        if self._keyspace.revision < self._revisions[-1]:  # a forced start has lost revisions
            self.reset()
        self._sample_revision()
        self._current_until[-1] = max(self._current_until[-1], int(current_until))
        if self._written_sample_count < len(self._revisions):
            self._write_samples()

    @property
    def current_until(self) -> int:
        """The latest Unix time at which this member is known to have been current, or 0."""
        return self._current_until[-1]

    def _sample_revision(self) -> None:
        revision = self._keyspace.revision
        if revision > self._revisions[-1]:
            self._revisions.append(revision)
            self._times.append(max(int(self._now()), self._times[-1]))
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
        index = bisect_left(self._revisions, revision)
        if not index:
            return 0
        earliest, latest = self._gap_before(index)
        precision_s = _RESOLUTION_S + (self._now() - latest) / (_AGE_TO_GAP_RATIO - 1)
        return latest if latest - earliest <= precision_s else 0

    def applied_at(self, revision: int) -> int:
        """Returns a Unix time by which this member had applied a revision; 0 if that was before the
        first sample. The revision may have been written much earlier.
        """
        index = bisect_left(self._revisions, revision)
        return self._gap_before(index)[1] if index else 0

    def was_applied_by(self, revision: int, seconds: int) -> bool:
        """Returns whether this member is known to have had a revision at a Unix time."""
        applied_at = self.applied_at(revision) or self._times[0]
        return revision <= self._keyspace.revision and applied_at <= seconds

    def revision_at(self, seconds: int) -> int:
        """Returns the revision that was current at a Unix time.

        Raises UnknownTimeError, which names the period around that time that is unknown.
        """
        now = int(self._now())
        index = bisect_right(self._times, seconds) if seconds < now else len(self._times)
        if not index:
            raise UnknownTimeError(f"before {_format_time(self._times[0])}")
        earliest, latest = self._gap_before(index)
        if seconds > earliest and latest - earliest > _RESOLUTION_S:
            since = f"after {_format_time(earliest)} and " if earliest else ""
            raise UnknownTimeError(f"{since}before {_format_time(latest)}")
        return self._revisions[index - 1] if seconds < now else self._keyspace.revision

    def is_before_first_write(self, seconds: int) -> bool:
        """Returns whether the keyspace is known to have had no revision but the initial one at a
        Unix time.
        """
        return self._revisions[0] == 1 and seconds <= self._current_until[0]

    def _gap_before(self, index: int) -> tuple[int, int]:
        """Returns the Unix times between which the revisions of a sample, since the one before it,
        were written. The `index` after the last sample stands for the present.
        """
        latest = self._times[index] if index < len(self._times) else int(self._now())
        return self._current_until[index - 1], latest

    def _write_samples(self) -> None:
        """Appends the new samples to the file in the background, or rewrites it after an error."""
        if self._pending_write is not None:
            if not self._pending_write.done():
                return  # the disk is slow; the next write includes these samples
            if self._pending_write.exception() is not None:
                self._written_sample_count = 0
        first = max(0, self._written_sample_count - 1)  # that one has stayed current for longer
        self._written_sample_count = len(self._revisions)
        samples = array("q")
        for sample in zip(
            self._revisions[first:], self._times[first:], self._current_until[first:], strict=True
        ):
            samples.extend(sample)
        self._pending_write = self._executor.submit(
            _save_samples, self._path, first, samples.tobytes()
        )


def _format_time(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def _load_samples(path: Path) -> "tuple[array[int], array[int], array[int]]":
    """Returns the three columns of a sample file; they are empty if it is missing or corrupt."""
    data = path.read_bytes() if exists(path) else b""
    samples = array("q", data[: len(data) // _SAMPLE_BYTES * _SAMPLE_BYTES])
    revisions = samples[::3]
    times = samples[1::3]
    if all(map(lt, revisions, revisions[1:])) and all(times):
        return revisions, times, samples[2::3]
    return array("q"), array("q"), array("q")


def _save_samples(path: Path, first: int, samples: bytes) -> None:
    """Writes samples to the file, starting at sample number `first`. With 0, replaces the file."""
    if first:
        with path.open("r+b") as file:
            file.seek(_SAMPLE_BYTES * first)
            file.write(samples)
    else:
        temporary = path.with_suffix(".next")
        temporary.write_bytes(samples)
        temporary.replace(path)

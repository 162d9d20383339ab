"""Maps revisions to wall-clock time by sampling the current revision about once per second.

The samples are kept in memory and in a file in the member's directory. The file is not fsynced:
after a power failure, the revisions of the last seconds get the time of the restart.
"""

import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from concurrent.futures import Executor, Future
from operator import lt
from pathlib import Path
from typing import Final

from rusd.mvcc.store.errors import UnknownTimeError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.runtime.files import exists
from rusd.runtime.tasks import PeriodicTask

_SAMPLE_INTERVAL_S: Final = 1.0
_SAMPLE_BYTES: Final = 16
"""Size of a sample in the file: revision and Unix time, as two 64-bit integers."""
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
        now: Callable[[], float] = time.time,
    ) -> None:
        """Loads the stored (revision, time) samples from the file `path`, if it exists. New samples
        are written to it on `executor`. `now` returns Unix time in seconds.
        """
        self._path = path
        self._keyspace = keyspace
        self._now = now
        self._revisions, self._times = _load_samples(path)
        self._executor = executor
        self._written_sample_count = len(self._revisions)
        """How many of the (revision, time) samples in memory have been written to the file, or are
        being written. 0 makes the next write replace the file.
        """
        self._pending_write: Future[None] | None = None
        self._periodic = PeriodicTask(_SAMPLE_INTERVAL_S, self.record_sample, run_at_start=True)
        if not self._revisions:
            self.reset()

    def reset(self) -> None:
        """Discards all samples, which makes the times of all existing revisions unknown."""
        self._revisions = array("q", (self._keyspace.revision,))
        self._times = array("q", (int(self._now()),))
        self._written_sample_count = 0

    def start(self) -> None:
        """Starts sampling the revision once per second."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops sampling, after one last sample."""
        if self._periodic.is_running:
            self._periodic.stop()
            self.record_sample()

    def record_sample(self) -> None:
        """Records the current revision with the current time, if the revision has changed."""
        revision = self._keyspace.revision
        if revision > self._revisions[-1]:
            self._revisions.append(revision)
            self._times.append(max(int(self._now()), self._times[-1]))
            if len(self._revisions) > _MAX_SAMPLES:
                self._thin_old_samples()
        if self._written_sample_count < len(self._revisions):
            self._write_samples()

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
        self._written_sample_count = 0

    def time_of(self, revision: int) -> int:
        """Returns the Unix time at which a revision was written; 0 if that is unknown."""
        index = bisect_left(self._revisions, revision)
        if index == len(self._revisions):
            return int(self._now())
        return self._times[index] if index else 0

    def samples_between(self, after: int, last: int, limit: int) -> list[tuple[int, int]]:
        """Returns up to `limit` evenly spaced samples with `after < revision <= last`, as pairs of
        revision and Unix time.
        """
        start, end = (bisect_right(self._revisions, each) for each in (after, last))
        step = max(1, -(-(end - start) // limit))
        indexes = reversed(range(end - 1, start - 1, -step))
        return [(self._revisions[index], self._times[index]) for index in indexes]

    def revision_at(self, seconds: int) -> int:
        """Returns the revision that was current at a Unix time.

        Raises UnknownTimeError, with the earliest known time, if `seconds` is before the first
        sample.
        """
        if seconds >= int(self._now()):
            return self._keyspace.revision
        index = bisect_right(self._times, seconds)
        if not index:
            raise UnknownTimeError(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._times[0])))
        return min(self._revisions[index - 1], self._keyspace.revision)

    def _write_samples(self) -> None:
        """Appends the new samples to the file in the background, or rewrites it after an error."""
        if self._pending_write is not None:
            if not self._pending_write.done():
                return  # the disk is slow; the next write includes these samples
            if self._pending_write.exception() is not None:
                self._written_sample_count = 0
        first = self._written_sample_count
        self._written_sample_count = len(self._revisions)
        samples = array("q")
        for sample in zip(self._revisions[first:], self._times[first:], strict=True):
            samples.extend(sample)
        self._pending_write = self._executor.submit(
            _save_samples, self._path, first, samples.tobytes()
        )


def _load_samples(path: Path) -> "tuple[array[int], array[int]]":
    """Returns the revisions and times in a sample file; both are empty if it is missing or
    corrupt.
    """
    data = path.read_bytes() if exists(path) else b""
    samples = array("q", data[: len(data) // _SAMPLE_BYTES * _SAMPLE_BYTES])
    revisions = samples[::2]
    times = samples[1::2]
    if all(map(lt, revisions, revisions[1:])):
        return revisions, times
    return array("q"), array("q")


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

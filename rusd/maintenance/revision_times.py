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

from rusd.mvcc.errors import UnknownTimeError
from rusd.mvcc.keyspace import Keyspace
from rusd.runtime.tasks import PeriodicTask

_INTERVAL: Final = 1.0
_NOTE: Final = 16
"""Size of a sample in the file: revision and Unix time, as two 64-bit integers."""
_MOST: Final = 1 << 16
"""Above this count, old samples are thinned out. The rest still covers ten years of history."""
_PRECISION: Final = 4096
"""After thinning, neighbouring samples are at most their age divided by this apart: 21 seconds at
an age of one day.
"""


class RevisionTimes:
    """An index from revisions to the time at which they were written, in Unix seconds."""

    def __init__(
        self,
        path: Path,
        keyspace: Keyspace,
        background: Executor,
        now: Callable[[], float] = time.time,
    ) -> None:
        """Loads the samples from `path` if it exists. New samples are written on `executor`."""
        self._path, self._keyspace, self._now = path, keyspace, now
        self._revisions, self._times = _read(path)
        self._background = background
        self._written = len(self._revisions)
        """The number of samples in the file."""
        self._writing: Future[None] | None = None
        self._periodic = PeriodicTask(_INTERVAL, self.note, run_at_start=True)
        if not self._revisions:
            self.restart()

    def restart(self) -> None:
        """Discards all samples, which makes the times of all existing revisions unknown."""
        self._revisions = array("q", (self._keyspace.revision,))
        self._times = array("q", (int(self._now()),))
        self._written = 0

    def start(self) -> None:
        """Starts sampling the revision once per second."""
        self._periodic.start()

    def stop(self) -> None:
        """Stops sampling, after one last sample."""
        if self._periodic.is_running:
            self._periodic.stop()
            self.note()

    def note(self) -> None:
        """Records the current revision with the current time, if the revision has changed."""
        revision = self._keyspace.revision
        if revision > self._revisions[-1]:
            self._revisions.append(revision)
            self._times.append(max(int(self._now()), self._times[-1]))
            if len(self._revisions) > _MOST:
                self._drop_old()
        if self._written < len(self._revisions):
            self._write()

    def _drop_old(self) -> None:
        """Drops the samples that the precision does not need. Takes 10 ms, every few hours."""
        now = following = self._times[-1]
        kept = [len(self._times) - 1]
        for at in range(len(self._times) - 2, 0, -1):
            before = self._times[at - 1]
            if following - before > (now - before) / _PRECISION:
                kept.append(at)
                following = self._times[at]
        kept = [0, *reversed(kept)]
        self._revisions = array("q", map(self._revisions.__getitem__, kept))
        self._times = array("q", map(self._times.__getitem__, kept))
        self._written = 0

    def time_of(self, revision: int) -> int:
        """Returns the Unix time at which a revision was written; 0 if that is unknown."""
        at = bisect_left(self._revisions, revision)
        if at == len(self._revisions):
            return int(self._now())
        return self._times[at] if at else 0

    def between(self, after: int, last: int, number: int) -> list[tuple[int, int]]:
        """Returns up to `limit` evenly spaced samples with `after < revision <= last`, as pairs of
        revision and Unix time.
        """
        start, end = (bisect_right(self._revisions, each) for each in (after, last))
        step = max(1, -(-(end - start) // number))
        places = reversed(range(end - 1, start - 1, -step))
        return [(self._revisions[at], self._times[at]) for at in places]

    def revision_at(self, seconds: int) -> int:
        """Returns the revision that was current at a Unix time.

        Raises UnknownTimeError, with the earliest known time, if `seconds` is before the first
        sample.
        """
        if seconds >= int(self._now()):
            return self._keyspace.revision
        at = bisect_right(self._times, seconds)
        if not at:
            raise UnknownTimeError(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._times[0])))
        return min(self._revisions[at - 1], self._keyspace.revision)

    def _write(self) -> None:
        """Appends the new samples to the file in the background, or rewrites it after an error."""
        if self._writing is not None:
            if not self._writing.done():
                return  # the disk is slow; the next write includes these samples
            if self._writing.exception() is not None:
                self._written = 0
        first, self._written = self._written, len(self._revisions)
        notes = array("q")
        for note in zip(self._revisions[first:], self._times[first:], strict=True):
            notes.extend(note)
        self._writing = self._background.submit(_save, self._path, first, notes.tobytes())


def _read(path: Path) -> "tuple[array[int], array[int]]":
    """Returns the revisions and times in a sample file; both are empty if it is missing or
    corrupt.
    """
    data = path.read_bytes() if path.exists() else b""
    notes = array("q", data[: len(data) // _NOTE * _NOTE])
    revisions, times = notes[::2], notes[1::2]
    if all(map(lt, revisions, revisions[1:])):
        return revisions, times
    return array("q"), array("q")


def _save(path: Path, first: int, notes: bytes) -> None:
    """Writes samples to the file, starting at sample number `first`. With 0, replaces the file."""
    if first:
        with path.open("r+b") as file:
            file.seek(_NOTE * first)
            file.write(notes)
    else:
        unfinished = path.with_suffix(".next")
        unfinished.write_bytes(notes)
        unfinished.replace(path)

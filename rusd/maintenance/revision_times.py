"""Relates revisions to the clock: about once a second, a member notes its revision with the time.

The notes are in memory, and in a file of the member's directory. The file is not synced: after a
power failure, the revisions of the last seconds have the time of the restart.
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
"""Bytes of a note in the file: revision and time."""
_MOST: Final = 1 << 16
"""With more notes, old ones are dropped: enough for the history of ten years is left."""
_PRECISION: Final = 4096
"""Two notes that are left are at most this part of their age apart: a day back, 21 seconds."""


class RevisionTimes:
    """When revisions were made, in seconds since 1970."""

    def __init__(
        self,
        path: Path,
        keyspace: Keyspace,
        background: Executor,
        now: Callable[[], float] = time.time,
    ) -> None:
        """Reads the notes from the file `path`, if there are any; writes them on `background`."""
        self._path, self._keyspace, self._now = path, keyspace, now
        self._revisions, self._times = _read(path)
        self._background = background
        self._written = len(self._revisions)
        """Number of notes in the file."""
        self._writing: Future[None] | None = None
        self._periodic = PeriodicTask(_INTERVAL, self.note, run_at_start=True)
        if not self._revisions:
            self.restart()

    def restart(self) -> None:
        """Forgets all notes: the times of the revisions until now are not known."""
        self._revisions = array("q", (self._keyspace.revision,))
        self._times = array("q", (int(self._now()),))
        self._written = 0

    def start(self) -> None:
        """Notes the revision once a second."""
        self._periodic.start()

    def stop(self) -> None:
        if self._periodic.is_running:
            self._periodic.stop()
            self.note()

    def note(self) -> None:
        """Notes the revision and the time, if the revision is new."""
        revision = self._keyspace.revision
        if revision > self._revisions[-1]:
            self._revisions.append(revision)
            self._times.append(max(int(self._now()), self._times[-1]))
            if len(self._revisions) > _MOST:
                self._drop_old()
        if self._written < len(self._revisions):
            self._write()

    def _drop_old(self) -> None:
        """Drops notes between those that the precision needs. Takes 10 ms, every few hours."""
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
        """When a revision was made; 0 if that is not known."""
        at = bisect_left(self._revisions, revision)
        if at == len(self._revisions):
            return int(self._now())
        return self._times[at] if at else 0

    def between(self, after: int, last: int, number: int) -> list[tuple[int, int]]:
        """At most so many revisions after one and up to another, evenly, each with the time since
        when it was the latest.
        """
        start, end = (bisect_right(self._revisions, each) for each in (after, last))
        step = max(1, -(-(end - start) // number))
        places = reversed(range(end - 1, start - 1, -step))
        return [(self._revisions[at], self._times[at]) for at in places]

    def revision_at(self, seconds: int) -> int:
        """The latest revision at a time. Raises UnknownTimeError(first known time)."""
        if seconds >= int(self._now()):
            return self._keyspace.revision
        at = bisect_right(self._times, seconds)
        if not at:
            raise UnknownTimeError(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._times[0])))
        return min(self._revisions[at - 1], self._keyspace.revision)

    def _write(self) -> None:
        """Writes the new notes, or all of them after an error."""
        if self._writing is not None:
            if not self._writing.done():
                return  # the disk is slow: the next note takes these along
            if self._writing.exception() is not None:
                self._written = 0
        first, self._written = self._written, len(self._revisions)
        notes = array("q")
        for note in zip(self._revisions[first:], self._times[first:], strict=True):
            notes.extend(note)
        self._writing = self._background.submit(_save, self._path, first, notes.tobytes())


def _read(path: Path) -> "tuple[array[int], array[int]]":
    """The revisions and times in a file; none if it is missing or damaged."""
    data = path.read_bytes() if path.exists() else b""
    notes = array("q", data[: len(data) // _NOTE * _NOTE])
    revisions, times = notes[::2], notes[1::2]
    if all(map(lt, revisions, revisions[1:])):
        return revisions, times
    return array("q"), array("q")


def _save(path: Path, first: int, notes: bytes) -> None:
    """Writes notes into the file, from number `first` on; from 0 on, the file is replaced."""
    if first:
        with path.open("r+b") as file:
            file.seek(_NOTE * first)
            file.write(notes)
    else:
        unfinished = path.with_suffix(".next")
        unfinished.write_bytes(notes)
        unfinished.replace(path)

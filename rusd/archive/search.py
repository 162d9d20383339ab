"""The program that answers questions about the past:
`python -m rusd.archive.search URL KEY-FILE TIMELINE`.

A member starts it when somebody asks, since to read an archive takes long. It reads requests from
stdin and writes an answer for each to stdout, both with their sizes in front. What it has found for
the last question helps with the next, which is often about the same keys.
"""

import os
import signal
import sys
import tempfile
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple, NoReturn

from rusd.archive.codec import Codec, KeyFileError, UnreadableError
from rusd.archive.contents import fetch
from rusd.archive.names import GapError, Moment, Part, Plan, chosen, line_of, parts_in, timelines
from rusd.archive.searcher import KEYS_AT, SIZE
from rusd.backup.schema import SchemaError
from rusd.bbolt import BboltError
from rusd.mvcc.records import REVISION, U64
from rusd.pb import insight_pb2 as pb
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.ranges import key_range
from rusd.storage.objects import Store, StoreError, opened

_MOST_BYTES: Final = 512 << 20
"""Keys and values of a question, with all their revisions: they are held in memory."""
_PAGE_BYTES: Final = 2 << 20
_PAGE: Final = 1000
_NICE: Final = 10


class TooMuchError(Exception):
    """The question is about too many keys."""


class Change(NamedTuple):
    """What has happened to a key."""

    revision: int
    key: bytes
    value: bytes | None
    """A serialized KeyValue; None for a delete."""


class Chain:
    """All that has happened to a range of keys from a base on, until the next gap."""

    def __init__(
        self, store: Store, codec: Codec, plan: Plan, start: bytes, end: bytes | None
    ) -> None:
        """Reads it. Raises StoreError, UnreadableError and TooMuchError."""
        self.base = plan.base
        self.changes: list[Change] = []
        size = 0
        with (
            TemporaryDirectory(prefix="rusd-archive-") as folder,
            fetch(store, codec, plan, Path(folder), _ignored) as content,
        ):
            for records in content.records(_ignored):
                for row, is_tombstone, value, key in zip(*records, records.keys(), strict=True):
                    if start <= key and (end is None or key < end):
                        revision = REVISION.unpack(row)[0]
                        self.changes.append(Change(revision, key, None if is_tombstone else value))
                        size += len(value)
                if size > _MOST_BYTES:
                    raise TooMuchError("these are too many keys: ask for a longer prefix")
            self.times = [(self.base.last, self.base.time), *content.times]
            self.writers = [
                (U64.unpack(name[-U64.size :])[0], user.decode())
                for name, user in content.writers()
            ]

    def around(self, revision: int) -> tuple[int, int]:
        """Revisions before the last change of the keys, and of the next one; 0 where none is."""
        at = bisect_right(self.changes, revision, key=itemgetter(0))
        before = self.changes[at - 1].revision - 1 if at else 0
        later = self.changes[at].revision if at < len(self.changes) else 0
        return (before if before >= self.base.last else 0), later

    def keys_at(self, revision: int, after: bytes) -> Iterator[KeyValue]:
        """The keys as they were, in order, from the first after a key on."""
        live: dict[bytes, bytes] = {}
        for change in self.changes:
            if change.revision > revision:
                break
            if change.value is None:
                live.pop(change.key, None)
            else:
                live[change.key] = change.value
        return (KeyValue.FromString(live[key]) for key in sorted(live) if key > after or not after)


class Past:
    """All that the archive has of a range of keys since a moment, or since it began."""

    def __init__(
        self,
        store: Store,
        codec: Codec,
        start: bytes,
        end: bytes | None,
        since: Moment,
        name: str = "",
    ) -> None:
        """Reads it. `name` is as in `chosen`. Raises StoreError, GapError, UnreadableError and
        TooMuchError.
        """
        self.start, self.end = start, end
        self.parts = parts_in(store.listed())
        found = timelines(self.parts)
        line = line_of(found, name or max((each.name for each in found), default=""))
        self._line = line[line.index(chosen(found, since, name)) :]
        self._chains: list[Chain] = []
        for timeline in self._line:
            bases, reached = timeline.bases, -1
            before = [number for number, base in enumerate(bases) if _is_before(base, since)]
            for base in bases[max(before, default=0) :]:
                if base.after > reached:  # the first one, or one after a gap
                    plan = timeline.since(base)
                    reached = plan.reached
                    self._chains.append(Chain(store, codec, plan, start, end))
        self._times = sorted({each for chain in self._chains for each in chain.times})
        self._writers = sorted({each for chain in self._chains for each in chain.writers})

    @property
    def base(self) -> Part:
        """The first one."""
        return self._chains[0].base

    def reaches(self, moment: Moment) -> bool:
        """Whether more has happened after a moment: what was read is all that it can need."""
        revision, time = self._times[-1]
        return moment.revision <= revision or moment.time <= time

    def chain_at(self, moment: Moment) -> tuple[Chain, int]:
        """What has a moment, and the last revision then. Raises GapError."""
        base = chosen(self._line, moment, self._line[-1].name).plan(moment).base
        chain = next(
            each
            for each in reversed(self._chains)
            if each.base.timeline == base.timeline and each.base.after <= base.after
        )
        known = [last for last, time in chain.times if time <= moment.time]
        return chain, min(moment.revision, max([chain.base.last, *known]))

    def changes(self) -> Iterator[Change]:
        """All of them, the newest first."""
        before = Moment().revision
        for chain in reversed(self._chains):
            for change in reversed(chain.changes):
                if change.revision < before:
                    yield change
            before = min([before, *(change.revision for change in chain.changes[:1])])

    def time_of(self, revision: int) -> int:
        """When a revision was made, in seconds since 1970; 0 if that is not known."""
        at = bisect_left(self._times, revision, key=itemgetter(0))
        return int(self._times[at][1]) if 0 < at < len(self._times) else 0

    def writer_of(self, revision: int) -> str:
        """The user who made a revision; empty if that is not known."""
        at = bisect_right(self._writers, revision, key=itemgetter(0))
        return self._writers[at - 1][1] if at else ""


def _is_before(base: Part, moment: Moment) -> bool:
    return base.last <= moment.revision and base.time <= moment.time


class Answers:
    """Answers questions, one after the other."""

    def __init__(self, store: Store, codec: Codec, timeline: str) -> None:
        """`timeline` is the cluster's present one."""
        self._store, self._codec, self._timeline = store, codec, timeline
        self._past: Past | None = None

    def answer(self, kind: int, request: bytes) -> bytes:
        """The serialized answer. Raises what `Past` does."""
        if kind == KEYS_AT:
            return self._keys_at(pb.KeysAtRequest.FromString(request)).SerializeToString()
        asked = pb.ArchivedHistoryRequest.FromString(request)
        return self._history(asked).SerializeToString()

    def _read(
        self, start: bytes, end: bytes | None, since: Moment, until: Moment, is_first: bool
    ) -> Past:
        """What has happened between two moments. All pages of an answer are of what was there at
        the first.
        """
        past = self._past
        if (
            past is None
            or (past.start, past.end) != (start, end)
            or not _is_before(past.base, since)
            or (
                is_first
                and not past.reaches(until)
                and past.parts != parts_in(self._store.listed())
            )
        ):
            self._past = None  # its memory is needed
            self._past = past = Past(self._store, self._codec, start, end, since, self._timeline)
        return past

    def _keys_at(self, asked: pb.KeysAtRequest) -> pb.KeysAtResponse:
        start, end = key_range(asked.key, asked.range_end)
        moment = _moment(asked.at)
        past = self._read(start, end, moment, moment, not asked.after_key)
        chain, revision = past.chain_at(moment)
        answer = pb.KeysAtResponse(revision=revision, time=past.time_of(revision))
        answer.earlier, answer.later = chain.around(revision)
        size = 0
        for kv in chain.keys_at(revision, asked.after_key):
            if size > _PAGE_BYTES:
                answer.more = True
                break
            answer.kvs.append(kv)
            size += len(kv.key) + len(kv.value)
        return answer

    def _history(self, asked: pb.ArchivedHistoryRequest) -> pb.HistoryResponse:
        start, end = key_range(asked.key)
        most, since = min(asked.limit or 100, _PAGE), _moment(asked.since)
        past = self._read(start, end, since, Moment(), not asked.before)
        answer = pb.HistoryResponse()
        size = 0
        for change in past.changes():
            if asked.before and change.revision >= asked.before:
                continue
            if len(answer.revisions) == most or size > _PAGE_BYTES:
                answer.more = True
                break
            answer.revisions.append(self._revision(past, change))
            size += len(change.value or b"")
            if change.revision <= since.revision and past.time_of(change.revision) <= since.time:
                break  # this one was the key at that moment
        return answer

    @staticmethod
    def _revision(past: Past, change: Change) -> pb.Revision:
        if change.value is None:
            kv = KeyValue(key=change.key, mod_revision=change.revision)
            event = Event(type=Event.DELETE, kv=kv)
        else:
            event = Event(kv=KeyValue.FromString(change.value))
        return pb.Revision(
            event=event,
            time=past.time_of(change.revision),
            user=past.writer_of(change.revision),
            create_time=past.time_of(event.kv.create_revision) if change.value else 0,
        )


def _ignored(_: int) -> None:
    """Nobody looks at the progress."""


def _moment(asked: pb.Moment) -> Moment:
    if asked.WhichOneof("moment") == "time":
        return Moment(time=asked.time)
    return Moment(asked.revision) if asked.revision > 0 else Moment()


def main(url: str, key_file: str, timeline: str) -> None:
    """Runs the program."""
    os.nice(_NICE)
    with TemporaryDirectory(prefix="rusd-archive-") as folder:
        # Whole backups are unpacked there: none may stay when the member ends this process.
        tempfile.tempdir = folder
        signal.signal(signal.SIGTERM, lambda *_: _end(folder))
        _serve(url, key_file, timeline)


def _end(folder: str) -> NoReturn:
    """Ends the process at once, whatever its threads are fetching."""
    moved = f"{folder}-old"
    os.rename(folder, moved)  # they find it no more
    rmtree(moved, ignore_errors=True)
    os._exit(0)


def _serve(url: str, key_file: str, timeline: str) -> None:
    source, target = sys.stdin.buffer, sys.stdout.buffer
    answers: Answers | None = None
    while head := source.read(SIZE.size):
        kind, size = SIZE.unpack(head)
        request = source.read(size)
        try:
            answers = answers or Answers(opened(url, False), Codec.with_key(key_file), timeline)
            status, answer = 0, answers.answer(kind, request)
        except _FAILURES as error:
            status, answer = 1, str(error).encode()
        target.write(SIZE.pack(status, len(answer)) + answer)
        target.flush()


_FAILURES: Final = (
    BboltError,
    GapError,
    KeyFileError,
    OSError,
    SchemaError,
    StoreError,
    TooMuchError,
    UnreadableError,
)

if __name__ == "__main__":
    main(*sys.argv[1:])

"""Writes all that changes into the archive: the member that leads does it, about once a second.

The next leader goes on where the archive ends, for it has the same events. What two leaders write
at the same time is the same, too: who reads takes each event once. When the archive does not reach
to what the tables still have, there is a gap, and a new base.

No request waits for the archive: see `uploads`.
"""

import asyncio
from asyncio.subprocess import PIPE, create_subprocess_exec
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
)
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from hashlib import sha256
from itertools import islice, pairwise
from math import inf
from typing import Final, NamedTuple, TypeVar

from rusd import installation
from rusd.archive.changes import around
from rusd.archive.codec import KeyFileError, UnreadableError
from rusd.archive.names import BASES, CHANGES, Part, Timeline, line_of, parts_in, timelines
from rusd.archive.tidying import tidy
from rusd.archive.uploads import FullError, Uploads
from rusd.backup.source import BackupError, Backups, OpenBackup, TooManyBackupsError
from rusd.config import Config
from rusd.environment import Environment
from rusd.log import Logger
from rusd.mvcc.hashing import HashResult, hash_keys
from rusd.mvcc.marks import APPLIED_ROW, LOGGED_ROW, REVISION_ROW, SWEPT_ROW
from rusd.mvcc.recorder import Packs, Piece, Recorder, piece_of
from rusd.mvcc.records import REVISION
from rusd.mvcc.tables import get, row_if_any, rows
from rusd.node.pipeline import Pipeline
from rusd.node.proposal import Proposal
from rusd.node.replica import Replica
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import Kind
from rusd.statemachine.timeline import earlier_id, new_name
from rusd.storage.objects import Store, StoreError
from rusd.upkeep.acts import Acts
from rusd.upkeep.diagnostics import Check, Finding, Severity
from rusd.upkeep.revision_times import RevisionTimes

T = TypeVar("T")

_INTERVAL: Final = 1.0
"""Seconds between two objects of changes."""
_MOST_PAUSE: Final = 10.0
"""Seconds between two attempts, at most."""
_EXPECTED: Final = (
    BackupError,
    KeyFileError,
    OSError,
    StoreError,
    TooManyBackupsError,
    UnreadableError,
)
_LATE: Final = 120.0
"""Seconds by which the archive may be behind until people should know."""
_HASHING: Final = 3600.0
"""Seconds between two hashes of all keys."""
_LOOKING: Final = 60.0
"""Seconds between two looks whether the last base is still there."""
_TIDYING: Final = 1200.0
"""Seconds between two looks for objects that are old."""
_BREATH: Final = 0.002
"""Seconds between two slices of a hash: nobody waits for it."""
_SLICE: Final = 3000
"""Rows that are read at once: a millisecond. With 500, each put takes a tenth more of the loop's
time: after each pause, it finds fewer requests to handle together."""
_MOMENTS: Final = 100
"""Moments that can be restored of a time without a leader or without room, at least if so many
seconds had changes.
"""
_MOST_BYTES: Final = 32 << 20
"""An object of changes ends after so many."""
_OWN_ROWS: Final = (APPLIED_ROW, LOGGED_ROW, REVISION_ROW, SWEPT_ROW)
"""Rows of the state table that are about one member's tables."""


class Archiver:
    """One member's part in it."""

    def __init__(
        self,
        config: Config,
        uploads: Uploads,
        applier: Applier,
        pipeline: Pipeline,
        replica: Replica,
        backups: Backups,
        environment: Environment,
        times: RevisionTimes,
        acts: Acts,
        log: Logger,
    ) -> None:
        self._config, self.uploads = config, uploads
        self._applier, self._keyspace = applier, applier.keyspace
        self._pipeline, self._replica, self._backups = pipeline, replica, backups
        self._time, self._now = environment.time, environment.now
        self._random, self._times = environment.random, times
        self._acts, self._log = acts, log
        self._timeline = ""
        self._position: int | None = None
        """All revisions up to this one are in objects; None while another member writes them."""
        self._taken: list[_Compressed | Packs] = []
        """Events that are in no object yet."""
        self._cut_at = 0.0
        """When all changes were in objects, in seconds since 1970."""
        self._found_until = self._time()
        """The store had all changes before this time, in seconds since 1970, when it was read. A
        new leader counts from its first moment until it has read it.
        """
        self.since = 0.0
        """When the timeline begins, in seconds since 1970."""
        self.size = 0
        """Bytes of the timeline, about."""
        self.last_base = 0.0
        """When the last base was made, in seconds since 1970."""
        self._has_base = False
        """Whether the archive has a base to which the changes belong."""
        self._gaps: list[tuple[int, int]] = []
        """As those of a `Timeline`."""
        self._is_shared = False
        """Whether there was another history when this member began one."""
        # By a clock that no one sets:
        self._next_base = self._next_look = self._next_hash = self._next_tidying = 0.0
        self.is_verified: bool | None = None
        """Whether the last restoration gave what the cluster had; None if there was none."""
        self._hashed: HashResult | None = None
        """For the next changes: what HashKV answers."""
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def writes(self) -> bool:
        """Whether this member writes the archive."""
        return self._replica.in_charge

    @property
    def writes_changes(self) -> bool:
        """Whether it has found where the archive ends, and goes on there."""
        return self._position is not None

    @property
    def behind(self) -> float:
        """Age in seconds of the oldest change that the archive may lack; 0 if another member
        writes.
        """
        return self._time() - self._stored_until if self.writes else 0.0

    def findings(self) -> Iterator[Finding]:
        """Yields the archive's problems, for `rusd doctor` and `rusd archive status`."""
        warning = partial(Finding, Check.BACKUP, Severity.WARNING)
        reason = f": {self.uploads.error}" if self.uploads.error else ""
        remedy = "Check --archive-url, its credentials and the object store"
        if self.behind > _LATE:
            yield warning(f"the archive is {self.behind / 60:.0f} minutes behind{reason}", remedy)
        elif reason and self.writes and self._position is None:
            yield warning(f"archiving cannot start{reason}", remedy)
        if self._is_shared:
            yield warning(
                "the archive also contains another history",
                "If this cluster has lost its data, recover it with `rusd archive restore`. If the "
                "history belongs to another cluster, use a different --archive-url",
            )
        for gap in self._gaps if self.writes else ():
            yield warning(
                "the archive has a gap: revisions {} to {} cannot be restored".format(*gap),
                "To prevent further gaps, raise --archive-spool or compact less often",
            )
        if self.is_verified is False:
            yield warning(
                "the last test restore of the archive failed",
                "Run `rusd archive verify` for details",
            )

    @property
    def complete_until(self) -> float:
        """Seconds since 1970: the archive has all that was before. 0 if another member writes."""
        return 0.0 if self._position is None or not self._has_base else self._stored_until

    @property
    def _stored_until(self) -> float:
        """Seconds since 1970: what the store does not have yet was changed later."""
        if self._position is None or not self._has_base:
            return self._found_until
        return min([self._cut_at, *(part.since for part in self.uploads.waiting[:1])])

    def start(self) -> None:
        work = self.uploads.send(), self._repeat(self._follow), self._repeat(self._tend)
        self._tasks = [asyncio.get_running_loop().create_task(each) for each in work]

    async def stop(self) -> None:
        """Ends this member's part. What waits is kept for its next start."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        with suppress(OSError):
            await self.uploads.keep()

    async def _repeat(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Does something once a second. What fails is tried again, ever more seldom."""
        pause, told = _INTERVAL, ""
        while True:
            await asyncio.sleep(pause)
            try:
                await work()
            except Exception as error:
                pause = min(2 * pause, _MOST_PAUSE)
                is_expected = isinstance(error, _EXPECTED)
                text = str(error) if is_expected else repr(error)
                if not isinstance(error, StoreError) and text != told:  # the log has those
                    told = text
                    say = self._log.warn if is_expected else self._log.error
                    say("the archive waits; trying again", error=text)
            else:
                pause, told = _INTERVAL, ""

    async def _follow(self) -> None:
        """Makes objects of all changes, while this member leads."""
        if not self._replica.in_charge:
            self._rest()
            self._found_until = self._time()
            return
        try:
            await (self._take_over() if self._position is None else self._cut())
        except FullError:
            self._rest()
            self._log.warn("the archive's store has failed for too long: giving up what waits")
            await self.uploads.give_up()
        except Exception:
            self._rest()
            raise

    def _rest(self) -> None:
        """Writes no changes any more. To begin anew, the archive's end is to be found."""
        self._found_until = self._stored_until
        self._position = self._keyspace.recorder = None
        self._taken = []

    async def _tend(self) -> None:
        """Makes bases, and keeps the archive small."""
        now = self._now()
        if self._position is None:
            return
        if not self._has_base or now >= self._next_base:
            if self._config.archive_verify and self._has_base:
                await self._verify()
            await self._make_base()
        elif now >= self._next_look:
            self._next_look = now + _LOOKING
            await self._look()
        elif now >= self._next_hash:
            self._next_hash = now + _HASHING
            await self._hash()
        elif now >= self._next_tidying:
            self._next_tidying = now + _TIDYING
            codec, keep, time = self.uploads.codec, self._config.archive_keep, self._time()

            def note(done: str, number: int) -> None:
                self._log.info(f"{done} old objects of the archive", number=number)

            name = self._timeline
            await self.uploads.run(lambda store: tidy(store, codec, keep, time, note, name))
            await self._listed()

    # A leader begins.

    async def _take_over(self) -> None:
        """Finds where the archive ends, and goes on there."""
        self._timeline = self._applier.timeline
        found = await self._listed()
        end = found.end()
        if not self._timeline or (end is not None and end > self._keyspace.revision):
            # A new cluster, or its members have data of an earlier moment than the archive.
            await self._begin_timeline()
            end = None
        encrypts = self.uploads.codec.encrypts
        self._has_base = (
            end is not None
            and self._keyspace.compacted <= end
            and found.bases[-1].is_encrypted >= encrypts
        )
        if end is not None:
            waiting = self.uploads.waiting
            stored = [part for part in found.chain(found.bases[-1]) if part not in waiting]
            is_all = end == self._keyspace.revision and not waiting
            last = max(part.time for part in stored)  # by the clock of another member
            self._found_until = self._time() if is_all else min(self._found_until, last)
        self._cut_at = self._found_until
        if end is None:
            self._position = self._keyspace.revision
        elif self._keyspace.compacted > end:
            self._acts.note(
                "archive-gap",
                "the archive has a gap: changes were compacted before it had them",
                after=end,
                compacted=self._keyspace.compacted,
            )
            self._position = self._keyspace.revision
        else:
            self._position = end
            interval = self._config.archive_base_interval
            age = min(max(self._time() - found.bases[-1].time, 0.0), interval)
            self._next_base = self._now() + interval - age
        await self._catch_up()

    async def _catch_up(self) -> None:
        """Makes objects of the events that no leader has brought into the archive, and of the whole
        state table. From now on, the keyspace records what changes.
        """
        keyspace, after = self._keyspace, self._position
        assert after is not None
        while not keyspace.content.unwritten.batch.is_empty():
            await asyncio.sleep(_INTERVAL)  # a long request is being applied
        # All show the tables as of now, whatever is written or swept meanwhile.
        time, last, tables = self._time(), keyspace.revision, keyspace.tables
        moments = [*self._times.between(after, last, _MOMENTS), (last, time)]
        bounds = [REVISION.pack(each + 1, 0) for each in (after, *(each for each, _ in moments))]
        events = [rows(tables.events, *each) for each in pairwise(bounds)]
        state = rows(tables.state, b"", None)
        self._taken = []
        keyspace.recorder = Recorder(self._take)
        found: dict[bytes, bytes | None] = {}
        async for each in _in_slices(state):
            found.update(each)
        for name in _OWN_ROWS:
            found.pop(name, None)
        for some, (until, moment) in zip(events, moments[:-1], strict=False):
            await self._write(_in_pieces(some), {}, False, until, moment)
        await self._write(_in_pieces(events[-1]), found, True, last, time)

    async def _listed(self) -> Timeline:
        """What the store has of the present timeline, or is going to have."""
        prefix = f"{self._timeline}/"
        names = await self.uploads.run(lambda store: store.listed(prefix))
        parts = [*parts_in(names), *self.uploads.waiting]
        found = next(
            (each for each in timelines(parts) if each.name == self._timeline),
            Timeline(self._timeline),
        )
        self.size = found.size
        self.since, self.last_base = (
            (found.bases[0].time, found.bases[-1].time) if found.bases else (0.0, 0.0)
        )
        self._gaps = found.gaps()
        return found

    async def _begin_timeline(self) -> None:
        """Agrees with the other members on the name of a new timeline."""
        if not self._applier.level.has("entry TIMELINE"):
            raise BackupError("the archive begins when the upgrade is finalized")
        earlier = self._applier.last_timeline
        name = new_name(self._time(), self._random.getrandbits(32), earlier)
        proposal, message = Proposal(), name.encode()
        self._pipeline.propose(Kind.TIMELINE, message, message, proposal, 0)
        if await proposal.failure is not None or self._applier.timeline != name:
            raise BackupError("the cluster did not take the archive's name")
        self._timeline = name
        listing = await self.uploads.run(lambda store: store.listed())
        found = timelines(parts_in(listing))
        self._is_shared = len(line_of(found, earlier_id(name))) < len(found)

    # Changes.

    async def _cut(self) -> None:
        """Makes an object of what has changed."""
        keyspace, time = self._keyspace, self._time()
        changed, hashed = keyspace.recorder, self._hashed
        assert changed is not None
        if not keyspace.content.unwritten.batch.is_empty():
            return  # a long request is being applied
        changed.cut()
        taken, names = self._taken, changed.state
        if not (taken or names or hashed):
            self._cut_at = time
            return
        last, table = keyspace.revision, keyspace.tables.state
        self._taken, changed.state, self._hashed = [], set(), None
        found: dict[bytes, bytes | None] = {}
        if len(names) <= _SLICE:
            found.update({name: get(table, name) for name in names})
        else:
            # Once a snapshot is gone, RocksDB writes files again: so there is none for few.
            state = table.snapshot()
            async for some in _in_slices(names):
                found.update({name: row_if_any(state, name) for name in some})
        await self._write(_without_packs(taken), found, False, last, time, hashed)

    def _take(self, events: Piece | Packs) -> None:
        """Gets events from the recorder. They are compressed meanwhile, so that they take little
        memory, and not much of the processor at a time.
        """
        self._taken.append(events if isinstance(events, Packs) else self._compressed(events))

    def _compressed(self, piece: Piece) -> "_Compressed":
        codec, recorder = self.uploads.codec, self._keyspace.recorder

        def compress() -> bytes:
            frame = codec.pack(piece.data)
            if recorder is not None:
                recorder.reuse(piece)
            return frame

        return _Compressed(len(piece.data), piece.first, self.uploads.threads.submit(compress))

    async def _write(
        self,
        events: AsyncIterator["Piece | _Compressed"],
        state: Mapping[bytes, bytes | None],
        is_whole: bool,
        last: int,
        time: float,
        hashed: HashResult | None = None,
    ) -> None:
        """Makes an object of changes, or several if they are large."""
        frames: list[bytes] = []
        size = 0
        async for each in events:
            piece = self._compressed(each) if isinstance(each, Piece) else each
            if size > _MOST_BYTES and piece.first:
                until = piece.first - 1
                await self._keep(frames, around(size, {}, False, until, time), until, time)
                frames, size = [], 0
            frames.append(await asyncio.wrap_future(piece.frame))
            size += piece.size
        end = around(size, state, is_whole, last, time, hashed)
        await self._keep(frames, end, last, time)
        self._cut_at = time

    async def _keep(
        self, events: list[bytes], others: tuple[bytes, bytes], last: int, time: float
    ) -> None:
        """Makes an object of compressed events and of what stands `around` them: the changes up to
        a revision.
        """
        assert self._position is not None
        codec, (before, after) = self.uploads.codec, others
        content = await asyncio.get_running_loop().run_in_executor(
            self.uploads.threads,
            lambda: codec.seal((codec.pack(before), *events, codec.pack(after))),
        )
        part = Part.of(self._timeline, CHANGES, self._position, last, time, codec.encrypts)
        await self.uploads.add(part._replace(since=self._cut_at), content)
        self._position = last

    # Bases.

    async def _look(self) -> None:
        """Makes another base soon if the last one is gone: a folder may have been removed, or a
        disk be missing beneath it.
        """
        prefix = f"{self._timeline}/{BASES}/"
        names = await self.uploads.run(lambda store: store.listed(prefix))
        if max((part.time for part in parts_in(names)), default=-inf) < self.last_base - 1:
            self._found_until, self._has_base = self._stored_until, False
            self._acts.note("archive-lost", "the archive has lost its last base: making another")

    async def _make_base(self) -> None:
        """Puts a backup of this member into the archive."""
        time, after, timeline = self._time(), self._keyspace.revision, self._timeline
        async with self._backups.open() as backup:
            last, encrypts = self._keyspace.revision, self.uploads.codec.encrypts
            part = Part.of(timeline, BASES, after, last, time, encrypts)
            await self.uploads.run(partial(self._send, part, backup))
        self.since, self.last_base = self.since or time, time
        if timeline == self._timeline:
            self._has_base = True
            self._next_base = self._now() + self._config.archive_base_interval
        self._log.info("the archive has a new base", revision=last)

    async def _verify(self) -> None:
        """Restores the last base with its changes in another process, and tells the result."""
        key = self._config.archive_key_file
        command, files = installation.command(
            "rusd.archive.verifying", self._config.archive_url, key, self._timeline
        )
        process = await create_subprocess_exec(*command, stdout=PIPE, pass_fds=files)
        output, _ = await process.communicate()
        found = (output.decode().splitlines() or ["the program failed"])[-1]
        self.is_verified = process.returncode == 0
        if self.is_verified:
            self._log.info("the archive can be restored", found=found)
        else:
            self._acts.note("archive-unverified", "the archive cannot be restored", error=found)

    async def _hash(self) -> None:
        """Notes the hash of all keys, so that a restoration can be compared."""
        hashing = hash_keys(self._keyspace, 0)
        try:
            while True:
                next(hashing)
                await asyncio.sleep(_BREATH)
        except StopIteration as done:
            self._hashed = done.value

    def _send(self, part: Part, backup: OpenBackup, store: Store) -> None:
        """On a thread."""
        target = store.writer(part.name)
        self.uploads.codec.write(_WithDigest(backup), target)
        target.close()


class _WithDigest:
    """A backup as a file, with the checksum at its end that etcdutl looks for."""

    def __init__(self, backup: OpenBackup) -> None:
        self._backup, self._left, self._digest = backup, backup.size, sha256()

    def read(self, size: int = -1, /) -> bytes:
        if self._left <= 0:
            rest = b"" if self._left < 0 else self._digest.digest()
            self._left = -1
            return rest
        piece = self._backup.read(self._left if size < 0 else min(size, self._left))
        self._left -= len(piece)
        self._digest.update(piece)
        return piece


async def _in_slices(found: Iterable[T]) -> AsyncIterator[list[T]]:
    """Some rows at a time, with other work in between."""
    remaining = iter(found)
    while some := list(islice(remaining, _SLICE)):
        yield some
        await asyncio.sleep(0)


async def _in_pieces(found: Iterable[tuple[bytes, bytes]]) -> AsyncIterator[Piece]:
    reached = b""
    async for some in _in_slices(found):
        first = some[0][0][:8]
        yield piece_of(some, 0 if first == reached else int.from_bytes(first, "big"))
        reached = some[-1][0][:8]


async def _without_packs(
    events: Iterable["_Compressed | Packs"],
) -> AsyncIterator["Piece | _Compressed"]:
    for each in events:
        if isinstance(each, Packs):
            for piece in each.pieces():
                yield piece
                await asyncio.sleep(0)
        else:
            yield each


class _Compressed(NamedTuple):
    """A piece of events on its way into an object."""

    size: int
    """Bytes before it was compressed."""
    first: int
    """As that of a `Piece`."""
    frame: Future[bytes]

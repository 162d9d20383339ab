"""Point-in-time recovery: finds a recovery target in a timeline, and presents it as a backup.

Invariant: the result is the state that the cluster had at one log position. Wherever that cannot be
proved, an error says why. Everything here blocks.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from rusd.auth.store import AUTH_ENABLED_ROW, AUTH_REVISION_ROW, ROLE_PREFIX, USER_PREFIX
from rusd.backup import schema
from rusd.backup.archive.catalog import (
    DOWNLOAD_CONCURRENCY,
    OBJECT_ERRORS,
    BaseBackup,
    Catalog,
    StoredTimeline,
    describe_end,
    describe_error,
    fetch_segments,
    follow_chain,
    format_time,
    read_bases,
)
from rusd.backup.archive.codec import decode_stream, decompress
from rusd.backup.archive.envelope import Segment, copy_content
from rusd.backup.archive.errors import (
    ArchiveError,
    ArchiveKeyError,
    GapError,
    InvalidObjectError,
    TargetError,
)
from rusd.backup.archive.payload import EventRow, decode_changes, decode_events
from rusd.backup.bbolt import BboltError
from rusd.backup.bbolt.reader import BucketItem, PageVisitor
from rusd.backup.reader import BackupReader, ProgressCallback
from rusd.backup.records import RecordBatch
from rusd.backup.schema import SchemaError
from rusd.backup.writer import event_to_record, leases_from_rows
from rusd.mvcc.encoding import U64
from rusd.mvcc.metadata import COMPACTED_ROW
from rusd.mvcc.tombstone_blocks import expand_blocks
from rusd.pb import archive_pb2 as pb
from rusd.pb.lease_pb2 import Lease
from rusd.pb.rpc_pb2 import AlarmMember
from rusd.statemachine.archive import TIMELINE_ROW
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.statemachine.revision_authors import AUTHOR_ROW_PREFIX as WRITER_PREFIX
from rusd.storage.objectstore.interface import ByteWriter, StoreError

TIME_RESOLUTION_MS: Final = 2000
"""A restore to a time has no later change, and every change that is at least this much older."""
READ_ERRORS: Final = (ArchiveError, BboltError, OSError, SchemaError, StoreError)
"""The errors that reading an archive can raise."""
_MAX_LIVE_BYTES: Final = 2 << 30
"""Up to this size, history that a restore discards is filtered out in memory."""
_RECORDS_PER_BATCH: Final = 2000

ProgressBarFactory = Callable[[str, int], AbstractContextManager[ProgressCallback]]
"""Starts a progress display, given a label and the total number of bytes."""


def no_progress(_label: str, _total: int) -> AbstractContextManager[ProgressCallback]:
    """A `ProgressBarFactory` that shows nothing."""
    return nullcontext(lambda _: None)


@dataclass(frozen=True, slots=True)
class RecoveryTarget:
    """A recovery target. At most one field is set; none means the newest restorable point."""

    revision: int | None = None
    """The state right after this revision was written."""
    index: int | None = None
    """The state after this log entry."""
    time_ms: int | None = None
    """The state at this Unix time, to within `TIME_RESOLUTION_MS`."""

    def is_reached(self, header: pb.Header) -> bool:
        """Returns whether the segment with this header is the last one that the target needs."""
        if self.revision is not None:
            return header.end.revision >= self.revision
        if self.index is not None:
            return header.end.index >= self.index
        if self.time_ms is None:
            return False
        return min(header.time, header.complete_until + TIME_RESOLUTION_MS) >= self.time_ms

    def usable_bases(self, bases: Sequence[BaseBackup]) -> list[BaseBackup]:
        """Returns the base backups that are not after the target, the best first."""
        newest = bases[::-1]
        if (revision := self.revision) is not None:
            # One with exactly this revision may have later changes of leases and users.
            before = [each for each in newest if each.manifest.end.revision < revision]
            return before + [each for each in bases if each.manifest.end.revision == revision]
        if (index := self.index) is not None:
            return [each for each in newest if each.manifest.end.index <= index]
        if (time_ms := self.time_ms) is not None:
            return [each for each in newest if each.manifest.base.latest_time <= time_ms]
        return list(newest)


NEWEST_TARGET: Final = RecoveryTarget()


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """A restorable log position."""

    index: int
    revision: int
    time_ms: int
    """A Unix time by which the cluster had reached this position."""
    is_whole_entry: bool = True
    """If false, the entry's requests after the one that wrote `revision` are left out."""

    def includes(self, row: pb.Row) -> bool:
        """Returns whether a change of the state table was made at or before this point."""
        if row.index != self.index:
            return row.index < self.index
        return self.is_whole_entry or row.next_revision <= self.revision

    def __str__(self) -> str:
        when = f" ({format_time(self.time_ms)})" if self.time_ms else ""
        return f"log index {self.index}, revision {self.revision}{when}"


def end_of(header: pb.Header) -> RecoveryPoint:
    """Returns the point at the end of a segment."""
    return RecoveryPoint(header.end.index, header.end.revision, header.time)


class UncertainTimeError(TargetError):
    """The archive has the changes around a time, but cannot tell which ones came before it."""


@dataclass(frozen=True, slots=True)
class _SegmentGroup:
    """The changes between two restorable points: a segment and the partial ones before it."""

    header: pb.Header
    payloads: list[tuple[int, int, int]]
    """Offset and size in the chain's file, and size after decompression."""


class BackupChain:
    """A base backup and the unbroken segments after it, downloaded into a directory."""

    def __init__(
        self, catalog: Catalog, timeline: StoredTimeline, base: BaseBackup, scratch: Path
    ) -> None:
        """Creates a directory in `scratch`. Raises OSError."""
        self._store, self._keyring = catalog.store, catalog.keyring
        self._key = catalog.keyring.require(base.manifest.key_id)
        self.timeline, self.base = timeline, base
        self._directory = Path(mkdtemp(dir=scratch))
        self._groups: list[_SegmentGroup] = []
        self.end = base.manifest
        """The header of the last segment that has been downloaded."""
        self.gap = ""
        """Why the chain ends before the timeline does."""

    @property
    def start(self) -> pb.Position:
        """The position before the first segment, after `download_segments`."""
        return self._groups[0].header.start

    @property
    def size(self) -> int:
        """The uncompressed size of the downloaded changes, in bytes."""
        return sum(size for group in self._groups for _, _, size in group.payloads)

    @property
    def headers(self) -> list[pb.Header]:
        """The headers of the restorable segment ends, starting with the base backup's manifest."""
        manifest = self.base.manifest
        later = [
            group.header for group in self._groups if group.header.sequence > manifest.sequence
        ]
        return [manifest, *later]

    def download_segments(self, target: RecoveryTarget, progress: ProgressBarFactory) -> None:
        """Downloads segments until `target` is reached, or the chain ends.

        Raises GapError if the base backup itself is incomplete, StoreError and OSError.
        """
        listing, manifest = self.timeline.listing, self.base.manifest
        fetch = partial(
            fetch_segments, self._store, self._keyring, listing.timeline, keeps_content=True
        )
        first, reached, horizon = manifest.base.first_sequence, 0, 0
        total = sum(each.info.size for each in listing.segments if each.last >= first)
        pending: list[tuple[int, int, int]] = []
        with (
            progress("Downloading changes", total) as advance,
            ThreadPoolExecutor(DOWNLOAD_CONCURRENCY) as threads,
            closing(follow_chain(self._store, listing, manifest, fetch, threads)) as segments,
            (self._directory / "segments").open("xb") as file,
        ):
            try:
                for segment in segments:
                    header, reached = segment.header, segment.header.sequence
                    if segment.content:
                        pending.append(self._save(segment, file, file.tell()))
                        advance(len(segment.content))
                    if header.is_partial:
                        continue
                    # A writer that finds partial segments voids them with an empty segment.
                    self._groups.append(
                        _SegmentGroup(header, [] if header.end == header.start else pending)
                    )
                    pending = []
                    if reached >= manifest.sequence:
                        self.end = header
                        if target.is_reached(header):
                            # If the clock has jumped over the target, see whether it comes back.
                            horizon = horizon or 2 * header.time - (target.time_ms or header.time)
                            if header.time >= horizon:
                                break
            except GapError as error:
                self.gap = str(error)
        if reached < manifest.sequence:
            raise GapError(self.gap)

    def _save(self, segment: Segment, file: ByteWriter, offset: int) -> tuple[int, int, int]:
        frames = self._key.decrypt(segment.content)
        file.write(frames)
        return offset, len(frames), segment.header.content.raw_size

    def download_base(self, progress: ProgressBarFactory) -> None:
        """Downloads, verifies and decodes the base backup.

        Raises GapError if it is unusable, ArchiveError, StoreError and OSError.
        """
        data, content = self.base.data, self.base.manifest.content
        needed = content.size + 2 * content.raw_size  # with the data directory that follows
        if needed > shutil.disk_usage(self._directory).free:
            raise ArchiveError(
                f"the base backup needs {needed:,} bytes in {self._directory.parent}"
            )
        stored = self._directory / "base.stored"
        try:
            with (
                progress("Downloading the base backup", content.size) as advance,
                self._store.reader(data.info.name) as source,
                stored.open("xb") as file,
            ):
                copy_content(source, content, _ReportingWriter(file, advance))
            with stored.open("rb") as verified, (self._directory / "base").open("xb") as file:
                decode_stream(verified, file, self._key, content.raw_size)
        except OBJECT_ERRORS as error:
            raise GapError(describe_error(data, error)) from None
        finally:
            stored.unlink(missing_ok=True)

    def open(self, point: RecoveryPoint, keeps_history: bool = True) -> "PointInTimeBackup":
        """Returns the state at a point, after `download_base`. Raises `READ_ERRORS`."""
        return PointInTimeBackup(self._directory / "base", self, point, keeps_history)

    def covers(self, base: BaseBackup) -> bool:
        """Returns whether the chain reaches a later base backup, which is then redundant."""
        manifest = base.manifest
        return manifest.timeline == self.timeline.name and manifest.sequence <= self.end.sequence

    def discard_base(self) -> None:
        """Deletes the downloaded base backup. `locate` does not need it."""
        (self._directory / "base").unlink()

    def discard(self) -> None:
        """Deletes the downloaded files."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def _payloads(self, group: _SegmentGroup) -> Iterator[bytes]:
        for offset, size, raw_size in group.payloads:
            with (self._directory / "segments").open("rb") as file:
                file.seek(offset)
                frames = file.read(size)
            yield decompress(frames, raw_size)

    def _changes(self, group: _SegmentGroup) -> Iterator[pb.Changes]:
        for payload in self._payloads(group):
            yield from decode_changes(payload)

    def changes(self) -> Iterator[pb.Changes]:
        """Yields the labels and the changes of the state table. Raises InvalidObjectError."""
        for group in self._groups:
            yield from self._changes(group)

    def events(self, last_revision: int, advance: ProgressCallback) -> Iterator[EventRow]:
        """Yields the events up to a revision. Raises InvalidObjectError if one is missing."""
        revision = self.start.revision
        for payload in (each for group in self._groups for each in self._payloads(group)):
            for event in expand_blocks(decode_events(payload), b""):
                (main,) = U64.unpack_from(event[0])
                if main > last_revision == revision:
                    return
                if not 0 <= main - revision <= 1:
                    raise InvalidObjectError(f"the events after revision {revision} are missing")
                revision = main
                yield event
            advance(len(payload))
        if revision != last_revision:
            raise InvalidObjectError(f"the events after revision {revision} are missing")

    def locate(self, target: RecoveryTarget) -> RecoveryPoint | None:
        """Returns the point for a target; None if it is after the chain's end.

        The base backup must be usable for it. Raises UncertainTimeError and InvalidObjectError.
        """
        if target.time_ms is not None:
            return self._locate_time(target.time_ms)
        if target == NEWEST_TARGET:
            return None if self.gap else end_of(self.end)
        if target.is_reached(self.base.manifest):
            return end_of(self.base.manifest)
        group = next((each for each in self._groups if target.is_reached(each.header)), None)
        if group is None:
            return None
        revision, time_ms = group.header.start.revision, group.header.time
        for changes in self._changes(group):
            for index, last in zip(changes.entry_indexes, changes.entry_revisions, strict=True):
                if target.revision is not None and last >= target.revision:
                    return RecoveryPoint(index, target.revision, time_ms, is_whole_entry=False)
                if target.index is not None and index <= target.index:
                    revision = last
        if target.index is None:
            raise InvalidObjectError(f"no log entry has created revision {target.revision}")
        return RecoveryPoint(target.index, revision, time_ms)

    def _locate_time(self, time_ms: int) -> RecoveryPoint | None:
        """Returns the last labeled point that is not after `time_ms`."""
        manifest = self.base.manifest
        point, after = end_of(manifest), None
        # The changes after `point`, of which `after` is the first, were committed later than this.
        current_until = manifest.complete_until
        for group in self._groups:
            if group.header.sequence <= manifest.sequence:
                continue
            for label in self._changes(group):
                if not label.time:
                    continue
                if label.time <= time_ms:
                    point, after = RecoveryPoint(label.index, label.last, label.time), None
                elif after is None:
                    after = RecoveryPoint(label.index, label.last, group.header.time)
                else:
                    continue
                current_until = max(current_until, label.since)
            if after is None:
                current_until = max(current_until, group.header.complete_until)
            if RecoveryTarget(time_ms=time_ms).is_reached(group.header):
                break
        if after is None and self.end.time < time_ms:
            return None
        if time_ms - current_until > TIME_RESOLUTION_MS or self._has_clock_jumped_back(time_ms):
            choices = f"--at-index {point.index} restores {point}, which is before it"
            if after is not None:
                choices += f"; --at-index {after.index} restores {after}, which may be after it"
            raise UncertainTimeError(
                f"the archive cannot tell which changes were made before {format_time(time_ms)}: "
                f"the cluster was unavailable then, or a clock was wrong. {choices}"
            )
        return point

    def _has_clock_jumped_back(self, time_ms: int) -> bool:
        """Returns whether the clocks jumped forward over `time_ms`, and later went back to before
        it.

        The time labels after the jump are then too late.
        """
        headers = self.headers
        before = max((each.time for each in headers if each.time < time_ms), default=time_ms)
        later = (each for each in headers if each.time >= time_ms)
        return any(before <= each.clock_time <= time_ms - TIME_RESOLUTION_MS for each in later)


class _ReportingWriter:
    def __init__(self, target: ByteWriter, advance: ProgressCallback) -> None:
        self._target, self._advance = target, advance

    def write(self, data: bytes, /) -> int:
        self._advance(len(data))
        return self._target.write(data)


@dataclass(frozen=True, slots=True)
class PreparedRecovery:
    """Everything that a restore to one point needs, downloaded and verified."""

    chain: BackupChain
    point: RecoveryPoint
    warnings: Sequence[str]
    """Unusable objects that others have replaced, and data loss that was accepted."""


def prepare_recovery(
    catalog: Catalog,
    timeline: StoredTimeline,
    target: RecoveryTarget,
    scratch: Path,
    progress: ProgressBarFactory = no_progress,
    accepts_data_loss: bool = False,
) -> PreparedRecovery:
    """Downloads what `target` needs from a timeline, or from those that it supersedes.

    With `accepts_data_loss`, a target behind a gap becomes the last point before the gap. Raises
    GapError, TargetError and the other `READ_ERRORS`.
    """
    problems: list[str] = []
    fallbacks: list[BackupChain] = []
    """Chains that end before the target."""
    for owner, base in _usable_bases(catalog, timeline, target, problems):
        # An older base backup only helps if it replaces an object that is missing or invalid.
        if fallbacks and not accepts_data_loss and not _may_bridge(fallbacks[-1], base):
            continue
        chain = BackupChain(catalog, owner, base, scratch)
        try:
            chain.download_segments(target, progress)
            point = chain.locate(target) if owner is timeline or target != NEWEST_TARGET else None
            if point is not None:
                chain.download_base(progress)
                return PreparedRecovery(
                    chain, point, [f"{each}; using other objects" for each in problems]
                )
        except GapError as error:
            problems.append(str(error))
            chain.discard()
            continue
        if owner is timeline and not chain.gap:
            raise TargetError(
                f"the archive ends at {describe_end(chain.end)}. Omit --at to restore that point"
            )
        problems.append(chain.gap or f"timeline {timeline.name} has no base backup that early")
        fallbacks.append(chain)
        if accepts_data_loss:
            try:
                chain.download_base(progress)
            except GapError as error:
                problems.append(str(error))
                continue
            lost = f"all changes after {describe_end(chain.end)} are lost"
            return PreparedRecovery(chain, end_of(chain.end), [*problems, lost])
    raise _unrestorable_error(catalog, timeline, problems, fallbacks)


def _may_bridge(broken: BackupChain, base: BaseBackup) -> bool:
    """Returns whether `base` is after the end of a broken chain, and so avoids the same gap."""
    return base.manifest.end.index > broken.end.end.index


def _usable_bases(
    catalog: Catalog, timeline: StoredTimeline, target: RecoveryTarget, problems: list[str]
) -> Iterator[tuple[StoredTimeline, BaseBackup]]:
    """Yields the base backups to try, and adds the reasons for unusable ones to `problems`."""
    seen: set[str] = set()
    current: StoredTimeline | None = timeline
    while current is not None and current.name not in seen:
        seen.add(current.name)
        if current.listing.is_encrypted and catalog.keyring.find(b"") is not None:
            raise ArchiveKeyError(
                f"timeline {current.name} is encrypted. Pass its secret key with --archive-key-file"
            )
        bases = read_bases(catalog.store, catalog.keyring, current.listing)
        for base in target.usable_bases(bases.valid):
            newer = [each for each in bases.errors if each.first >= base.listed.first]
            problems += [bases.errors.pop(each) for each in reversed(newer)]
            yield current, base
        problems += reversed(bases.errors.values())
        current = catalog.superseded_parent(current)


def _unrestorable_error(
    catalog: Catalog, timeline: StoredTimeline, problems: list[str], fallbacks: list[BackupChain]
) -> ArchiveError:
    reasons = "; ".join(list(dict.fromkeys(problems))[:3])
    if fallbacks:
        return GapError(
            f"the archive has a gap: {reasons}. The last restorable point before it is "
            f"{describe_end(fallbacks[0].end)}, and the timeline {catalog.explain(timeline)}. "
            "To restore that point and lose the later changes, pass --accept-data-loss"
        )
    if problems:
        return GapError(f"timeline {timeline.name} has no usable base backup: {reasons}")
    bases = read_bases(catalog.store, catalog.keyring, timeline.listing).valid
    text = "has no base backup yet"
    if bases:
        text = f"starts at {describe_end(bases[0].manifest)}"
    if (parent := catalog.parent_of(timeline)) is not None:
        text += f". Earlier points may be in its parent: --timeline {parent.name}"
    return TargetError(f"timeline {timeline.name} {text}")


class PointInTimeBackup(BackupReader):
    """A base backup plus its segments, replayed up to a point.

    The base backup already contains some of the first segments' changes. Replaying those again is
    harmless, because every point is at or after the base backup's own position.
    """

    def __init__(
        self, base: Path, chain: BackupChain, point: RecoveryPoint, keeps_history: bool
    ) -> None:
        """Without `keeps_history`, `records` may omit all but the last record of each live key."""
        self._chain, self._point, self._keeps_history = chain, point, keeps_history
        self._rows: dict[bytes, bytes | None] = {
            row.name: row.value if row.HasField("value") else None
            for changes in chain.changes()
            for row in changes.state
            if point.includes(row)
        }
        super().__init__(base)
        (taken_at,) = U64.unpack(super().meta().get(schema.CONSISTENT_INDEX, bytes(U64.size)))
        if not chain.start.index <= taken_at <= point.index:
            self.database.close()
            raise InvalidObjectError("the base backup does not belong to its segments")

    @property
    def size(self) -> int:
        return super().size + self._chain.size

    def records(
        self, advance: ProgressCallback, visit: PageVisitor | None = None
    ) -> Iterator[RecordBatch]:
        records = self._all_records(advance, visit)
        return (
            records
            if self._keeps_history or self.size > _MAX_LIVE_BYTES
            else _live_records(records)
        )

    def _all_records(
        self, advance: ProgressCallback, visit: PageVisitor | None
    ) -> Iterator[RecordBatch]:
        # A compaction may have removed the records of the base backup's last revisions.
        compacted = super().meta().get(schema.SCHEDULED_COMPACTION)
        last = 0 if compacted is None else schema.unpack_revision(compacted).main
        for records in super().records(advance, visit):
            last = max(last, *U64.unpack_from(records.revisions[-1]))
            yield records
        start = U64.pack(last + 1)
        events = (
            (row, *event_to_record(value))
            for row, value in self._chain.events(self._point.revision, advance)
            if row >= start
        )
        while batch := list(islice(events, _RECORDS_PER_BATCH)):
            yield RecordBatch(*map(list, zip(*batch, strict=True)))

    def meta(self) -> dict[bytes, bytes]:
        meta = super().meta()
        if (compacted := self._rows.get(COMPACTED_ROW)) is not None:
            meta[schema.SCHEDULED_COMPACTION] = schema.pack_revision(*U64.unpack(compacted))
        return meta

    def leases(self) -> Iterator[Lease]:
        kept = [each for each in super().leases() if Lessor.row_name(each.ID) not in self._rows]
        return iter([*kept, *leases_from_rows(self._existing_rows(ROW_PREFIX))])

    def alarms(self) -> Iterator[AlarmMember]:
        """Yields nothing: alarms concern members that are not part of the restored cluster."""
        return iter(())

    def users(self) -> Iterator[BucketItem]:
        return self._merged(super().users(), USER_PREFIX)

    def roles(self) -> Iterator[BucketItem]:
        return self._merged(super().roles(), ROLE_PREFIX)

    def auth(self) -> dict[bytes, bytes]:
        auth = super().auth()
        for name, row in (
            (schema.AUTH_ENABLED, AUTH_ENABLED_ROW),
            (schema.AUTH_REVISION, AUTH_REVISION_ROW),
        ):
            if row in self._rows:
                auth[name] = self._rows[row] or b""
        return {name: value for name, value in auth.items() if value}

    def extra_state_rows(self) -> list[BucketItem]:
        """Returns the rows with each revision's author, and with the new timeline's parent."""
        parent = pb.Parent(name=self._chain.timeline.name, shared_revision=self._point.revision)
        return [*self.writers(), (TIMELINE_ROW, pb.Timeline(parent=parent).SerializeToString())]

    def writers(self) -> list[BucketItem]:
        """Returns the rows of `rusd.statemachine.revision_authors`."""
        return self._existing_rows(WRITER_PREFIX)

    def _existing_rows(self, prefix: bytes) -> list[BucketItem]:
        rows = self._rows.items()
        return [(name, row) for name, row in rows if row is not None and name.startswith(prefix)]

    def _merged(self, base: Iterator[BucketItem], prefix: bytes) -> Iterator[BucketItem]:
        kept = [(name, row) for name, row in base if prefix + name not in self._rows]
        changed = [(name.removeprefix(prefix), row) for name, row in self._existing_rows(prefix)]
        return iter(sorted(kept + changed))


def _live_records(history: Iterator[RecordBatch]) -> Iterator[RecordBatch]:
    """Yields the last record of each live key, and a record for the last revision."""
    live: dict[bytes, tuple[bytes, bytes]] = {}
    last = b""
    for records in history:
        for row, is_tombstone, value, key in zip(*records, records.keys(), strict=True):
            if is_tombstone:
                live.pop(key, None)
            else:
                live[key] = row, value
        last = records.revisions[-1]
    ordered = sorted(live.values())
    del live
    for start in range(0, len(ordered), _RECORDS_PER_BATCH):
        rows, values = map(list, zip(*ordered[start : start + _RECORDS_PER_BATCH], strict=True))
        yield RecordBatch(rows, [False] * len(rows), values)
    if last and (not ordered or ordered[-1][0] != last):
        yield RecordBatch([last], [False], [b""])

"""Point-in-time recovery: downloads a base backup and the later changes from the archive, and
presents the state at a given revision, log index or time as a snapshot.

Invariant: the result is the state that the cluster had at one log position. Wherever that cannot be
proved, an error says why. All functions do blocking I/O.
"""

import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from rusd.auth.store import AUTH_ENABLED_ROW, AUTH_REVISION_ROW, ROLE_PREFIX, USER_PREFIX
from rusd.backup import schema
from rusd.backup.bbolt import BboltError
from rusd.backup.bbolt.reader import BucketItem, PageVisitor
from rusd.backup.reader import BackupReader, ProgressBarFactory, ProgressCallback
from rusd.backup.records import RecordBatch
from rusd.backup.schema import SchemaError
from rusd.backup.writer import leases_from_rows
from rusd.extensions.archive.catalog import (
    DOWNLOAD_CONCURRENCY,
    OBJECT_ERRORS,
    BaseBackup,
    Catalog,
    StoredTimeline,
    describe_deleted_end,
    describe_end,
    describe_error,
    fetch_segments,
    follow_chain,
    format_time,
    read_base_backups,
)
from rusd.extensions.archive.codec import PLAINTEXT, decompress, decrypt_and_decompress
from rusd.extensions.archive.envelope import SegmentRange, copy_and_verify
from rusd.extensions.archive.errors import (
    ArchiveError,
    ArchiveKeyError,
    GapError,
    InvalidObjectError,
    TargetError,
)
from rusd.extensions.archive.objectstore.interface import ByteWriter, StoreError
from rusd.extensions.archive.payload import decode_changes, decode_events
from rusd.mvcc.store.encoding import U64
from rusd.mvcc.store.events import Record
from rusd.mvcc.store.metadata import COMPACTED_ROW, SETTING_ROW_PREFIX
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX
from rusd.pb import archive_pb2 as pb
from rusd.pb.lease_pb2 import Lease
from rusd.pb.rpc_pb2 import AlarmMember
from rusd.runtime.steps import batched
from rusd.statemachine.archive import TIMELINE_ROW
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.statemachine.revision_authors import AUTHOR_ROW_PREFIX as WRITER_PREFIX

TIME_RESOLUTION_MS: Final = 2000
"""The precision of a restore to a time T. The result contains no change made after T, and every
change made at least this long before T.
"""
READ_ERRORS: Final = (ArchiveError, BboltError, OSError, SchemaError, StoreError)
"""The errors that reading an archive can raise."""
_MAX_IN_MEMORY_FILTER_BYTES: Final = 2 << 30
"""Size limit for dropping old revisions in memory, when a restore keeps only the current keys. A
larger backup is written with all its revisions.
"""
_RECORDS_PER_BATCH: Final = 2000


def no_progress(_label: str, _total: int) -> AbstractContextManager[ProgressCallback]:
    """A `ProgressBarFactory` that shows nothing."""
    return nullcontext(lambda _: None)


@dataclass(frozen=True, slots=True)
class RecoveryTarget:
    """The point to restore to: a revision, a Raft log index or a time. At most one field is set;
    none means the newest restorable point.
    """

    revision: int | None = None
    """If set, restore the state right after this revision was written."""
    index: int | None = None
    """If set, restore the state right after the Raft log entry with this index was applied."""
    time_ms: int | None = None
    """If set, restore the state at this Unix time in milliseconds, to within
    `TIME_RESOLUTION_MS`.
    """

    def is_reached(self, header: pb.Header) -> bool:
        """Returns whether the segment with this `header` ends at or after the recovery target, so
        that no later segment has to be replayed.
        """
        if self.revision is not None:
            return header.end.revision >= self.revision
        if self.index is not None:
            return header.end.index >= self.index
        if self.time_ms is None:
            return False
        return min(header.time, header.complete_until + TIME_RESOLUTION_MS) >= self.time_ms

    def usable_bases(self, bases: Sequence[BaseBackup]) -> list[BaseBackup]:
        """Returns those of `bases` that were taken at or before the recovery target, in the order
        in which to try them: normally newest first.
        """
        newest = bases[::-1]
        if (revision := self.revision) is not None:
            # Try a base backup with exactly the target revision last. It may include changes to
            # leases and users that were made after that revision was written.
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
    """An exact point in the cluster's history that the archive can restore: a Raft log index, with
    its revision and time.
    """

    index: int
    revision: int
    time_ms: int
    """A Unix time in milliseconds by which the cluster had applied the log entry `index`; 0 if
    unknown.
    """
    is_whole_entry: bool = True
    """Whether all requests batched in the log entry `index` are restored. If false, the restore
    stops after the request that wrote `revision`.
    """

    def includes(self, row: pb.Row) -> bool:
        """Returns whether `row`, an archived change of a lease, user, role or other metadata, was
        made at or before this recovery point.
        """
        if row.index != self.index:
            return row.index < self.index
        # Safety: one log entry can contain several requests. If the restore stops within the entry,
        # the rows that were written after the target revision must be left out.
        return self.is_whole_entry or row.next_revision <= self.revision

    def __str__(self) -> str:
        when = f" ({format_time(self.time_ms)})" if self.time_ms else ""
        return f"log index {self.index}, revision {self.revision}{when}"


def recovery_point_at_end(header: pb.Header) -> RecoveryPoint:
    """Returns the recovery point (log index, revision and time) at which the segment or base backup
    with this `header` ends.
    """
    return RecoveryPoint(header.end.index, header.end.revision, header.time)


class UncertainTimeError(TargetError):
    """A restore to a time is refused because the archive cannot tell which changes came before that
    time: the cluster was unavailable then, or a clock was wrong.
    """


@dataclass(frozen=True, slots=True)
class _SegmentGroup:
    """One batch of archived changes, which is usually one segment. A large batch is split into
    partial segments and a final one, whose header is `header`.
    """

    header: pb.Header
    payloads: list[tuple[int, int, int]]
    """For each segment of the group: its payload's offset and compressed size in the local download
    file, and its uncompressed size.
    """


class BackupChain:
    """A base backup and the gap-free sequence of segments (batches of changes) after it, downloaded
    into a local directory for a restore.
    """

    def __init__(
        self, catalog: Catalog, timeline: StoredTimeline, base: BaseBackup, scratch: Path
    ) -> None:
        """Creates an empty download directory under `scratch` for the base backup `base` and its
        segments. Raises OSError.
        """
        self._store = catalog.store
        self._keyring = catalog.keyring
        self._key = catalog.keyring.require(base.manifest.key_id)
        self.timeline = timeline
        self.base = base
        self._directory = Path(mkdtemp(dir=scratch))
        self._groups: list[_SegmentGroup] = []
        self.last_header = base.manifest
        """The header of the last segment that has been downloaded."""
        self.gap_reason = ""
        """Why the download of segments stopped early (a segment is missing or invalid); empty if no
        gap was found.
        """

    @property
    def start(self) -> pb.Position:
        """The log position at which the first downloaded segment starts. Call `download_segments`
        first.
        """
        return self._groups[0].header.start

    @property
    def size(self) -> int:
        """The uncompressed size of the downloaded changes, in bytes."""
        return sum(size for group in self._groups for _, _, size in group.payloads)

    @property
    def headers(self) -> list[pb.Header]:
        """The base backup's manifest, followed by the header of each later downloaded segment that
        is not partial. Each ends at a restorable point.
        """
        manifest = self.base.manifest
        later = [
            group.header for group in self._groups if group.header.sequence > manifest.sequence
        ]
        return [manifest, *later]

    def download_segments(self, target: RecoveryTarget, progress: ProgressBarFactory) -> None:
        """Downloads the segments to replay on top of the base backup, until `target`, a gap or the
        end of the archive is reached.

        Raises GapError if a segment that the base backup needs to be consistent is missing,
        StoreError and OSError.
        """
        listing = self.timeline.listing
        manifest = self.base.manifest
        fetch = partial(
            fetch_segments, self._store, self._keyring, listing.timeline, keep_payload=True
        )
        first = manifest.base.first_sequence
        reached = 0
        horizon = 0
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
                    header = segment.header
                    reached = segment.header.sequence
                    # A large batch of changes is split into partial segments, which `pending`
                    # collects until the batch's final segment. A member that takes over writing the
                    # archive starts with an empty segment. If `pending` has segments at that point,
                    # the previous writer never completed their batch, so drop them.
                    if not header.is_partial and header.end == header.start:
                        pending = []
                    if segment.payload:
                        pending.append(self._save(segment, file, file.tell()))
                        advance(len(segment.payload))
                    if header.is_partial:
                        continue
                    self._groups.append(_SegmentGroup(header, pending))
                    pending = []
                    if reached >= manifest.sequence:
                        self.last_header = header
                        if target.is_reached(header):
                            # This segment reaches the target. If the target is a time, the segment
                            # may only seem to, because the writer's clock had jumped ahead. So if
                            # the first such segment is N ms past the target time, read on until 2N
                            # ms past it. If the clock was set back within these further segments,
                            # `_has_clock_jumped_back` can then detect that.
                            horizon = horizon or 2 * header.time - (target.time_ms or header.time)
                            if header.time >= horizon:
                                break
                else:
                    # Safety: if the timeline's last objects were deleted, the chain looks whole,
                    # and a restore of its newest point would silently lack the last writes.
                    self.gap_reason = describe_deleted_end(self._store, listing.timeline, reached)
            except GapError as error:
                self.gap_reason = str(error)
        if reached < manifest.sequence:
            raise GapError(self.gap_reason)

    def _save(self, segment: SegmentRange, file: ByteWriter, offset: int) -> tuple[int, int, int]:
        frames = self._key.decrypt(segment.payload)
        file.write(frames)
        return offset, len(frames), segment.header.content.raw_size

    def download_base(self, progress: ProgressBarFactory) -> None:
        """Downloads, verifies and decodes the base backup.

        Raises GapError if it is unusable, ArchiveError, StoreError and OSError.
        """
        data = self.base.data_object
        content = self.base.manifest.content
        # Require free space for the stored backup, its decompressed copy, and the data directory
        # that the restore then creates.
        needed = content.size + 2 * content.raw_size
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
                copy_and_verify(source, content, _ProgressWriter(file, advance))
            with stored.open("rb") as verified, (self._directory / "base").open("xb") as file:
                decrypt_and_decompress(verified, file, self._key, content.raw_size)
        except OBJECT_ERRORS as error:
            raise GapError(describe_error(data, error)) from None
        finally:
            stored.unlink(missing_ok=True)

    def open(self, point: RecoveryPoint, keeps_history: bool = True) -> "PointInTimeBackup":
        """Returns a snapshot reader for the cluster's state at `point`. Call `download_segments`
        and `download_base` first. Raises `READ_ERRORS`.
        """
        return PointInTimeBackup(self._directory / "base", self, point, keeps_history)

    def covers(self, base: BaseBackup) -> bool:
        """Returns whether the downloaded segments already extend to the later base backup `base`,
        so that `base` need not be downloaded.
        """
        manifest = base.manifest
        return (
            manifest.timeline == self.timeline.name
            and manifest.sequence <= self.last_header.sequence
        )

    def discard_base(self) -> None:
        """Deletes the downloaded base backup to free disk space, but keeps the downloaded segments.
        `locate` still works afterwards, but `open` does not.
        """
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
        """Yields the downloaded `Changes` messages in log order. They hold commit timestamps and
        changes of leases, users, roles and other metadata, but no key-value events. Raises
        InvalidObjectError.
        """
        for group in self._groups:
            yield from self._changes(group)

    def events(self, last_revision: int, advance: ProgressCallback) -> Iterator[Record]:
        """Yields the key-value events in the downloaded segments, up to `last_revision`. Raises
        InvalidObjectError if a revision is missing.
        """
        revision = self.start.revision
        for payload in (each for group in self._groups for each in self._payloads(group)):
            for event in decode_events(payload):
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
        """Resolves `target` to an exact log index and revision. Returns None if it lies beyond the
        downloaded segments.

        The base backup must not be later than `target`. Raises UncertainTimeError and
        InvalidObjectError.
        """
        if target.time_ms is not None:
            return self._locate_time(target.time_ms)
        if target == NEWEST_TARGET:
            # Safety: a chain with a gap does not reach the newest point. Restoring up to the gap
            # would silently lose the later writes.
            return None if self.gap_reason else recovery_point_at_end(self.last_header)
        if target.is_reached(self.base.manifest):
            return recovery_point_at_end(self.base.manifest)
        group = next((each for each in self._groups if target.is_reached(each.header)), None)
        if group is None:
            return None
        revision = group.header.start.revision
        time_ms = group.header.time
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
        """Returns the last point whose commit timestamp is at or before the Unix time `time_ms`;
        None if the downloaded segments end earlier. Raises UncertainTimeError.
        """
        manifest = self.base.manifest
        point = recovery_point_at_end(manifest)
        after = None
        # The loop advances `point` to the last change whose timestamp is at or before `time_ms`,
        # and sets `after` to the next timestamped change. `current_until` is the time until which
        # `point` is known to have remained the cluster's latest state. If that is too long before
        # `time_ms`, another change may have been committed in between, so UncertainTimeError is
        # raised below.
        current_until = manifest.complete_until
        for group in self._groups:
            if group.header.sequence <= manifest.sequence:
                continue
            for label in self._changes(group):
                if not label.time:
                    continue
                if label.time <= time_ms:
                    point = RecoveryPoint(label.index, label.last, label.time)
                    after = None
                elif after is None:
                    after = RecoveryPoint(label.index, label.last, group.header.time)
                else:
                    continue
                current_until = max(current_until, label.since)
            if after is None:
                current_until = max(current_until, group.header.complete_until)
            if RecoveryTarget(time_ms=time_ms).is_reached(group.header):
                break
        if after is None and self.last_header.time < time_ms:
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
        """Returns whether the wall clock jumped forward past `time_ms` while the archive was
        written, and was later set back to before `time_ms`.

        The commit timestamps after such a jump are too late, so a restore to `time_ms` would miss
        changes.
        """
        headers = self.headers
        before = max((each.time for each in headers if each.time < time_ms), default=time_ms)
        later = (each for each in headers if each.time >= time_ms)
        return any(before <= each.clock_time <= time_ms - TIME_RESOLUTION_MS for each in later)


class _ProgressWriter:
    def __init__(self, target: ByteWriter, advance: ProgressCallback) -> None:
        self._target = target
        self._advance = advance

    def write(self, data: bytes, /) -> int:
        self._advance(len(data))
        return self._target.write(data)


@dataclass(frozen=True, slots=True)
class PreparedRecovery:
    """Everything that a restore to one point needs, downloaded and verified."""

    chain: BackupChain
    point: RecoveryPoint
    warnings: Sequence[str]
    """Messages for the operator about unusable archive objects that the restore worked around, and
    about changes lost with `--accept-data-loss`.
    """


def prepare_recovery(
    catalog: Catalog,
    timeline: StoredTimeline,
    target: RecoveryTarget,
    scratch: Path,
    progress: ProgressBarFactory = no_progress,
    accepts_data_loss: bool = False,
) -> PreparedRecovery:
    """Downloads and verifies the base backup and the segments that are needed to restore `timeline`
    to `target`.

    If the newest suitable base backup is unusable, it tries older ones, including those of
    superseded parent timelines. If segments are missing and `accepts_data_loss` is set, it stops
    before the gap. Raises GapError, TargetError and the other `READ_ERRORS`.
    """
    problems: list[str] = []
    fallbacks: list[BackupChain] = []
    """Chains that end before the target."""
    lossy: PreparedRecovery | None = None
    for owner, base in _usable_bases(catalog, timeline, target, problems):
        needs_lossy = accepts_data_loss and lossy is None
        # `fallbacks` has the earlier attempts whose segments ended before the target, at a gap or
        # at the end of a parent timeline. Skip a base backup from before the point where the last
        # such attempt ended, because its replay would get no further. The exception is
        # `needs_lossy`: the caller accepts a restore that stops early and loses data, and no such
        # restore has been prepared yet.
        if fallbacks and not needs_lossy and not _is_after_gap(fallbacks[-1], base):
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
        if owner is timeline and not chain.gap_reason:
            raise TargetError(
                f"the archive ends at {describe_end(chain.last_header)}. Omit --at to restore that "
                "point"
            )
        problems.append(
            chain.gap_reason or f"timeline {timeline.name} has no base backup that early"
        )
        fallbacks.append(chain)
        if needs_lossy:
            try:
                chain.download_base(progress)
            except GapError as error:
                problems.append(str(error))
                continue
            lost = f"all changes after {describe_end(chain.last_header)} are lost"
            # Keep this result, which loses data, as a fallback, and try the remaining base backups.
            # One at exactly the target revision is tried last, and may lose nothing.
            lossy = PreparedRecovery(
                chain, recovery_point_at_end(chain.last_header), [*problems, lost]
            )
    if lossy is None:
        raise _unrestorable_error(catalog, timeline, problems, fallbacks)
    return lossy


def _is_after_gap(broken: BackupChain, base: BaseBackup) -> bool:
    """Returns whether the base backup `base` was taken after the point at which the chain `broken`
    ends, so that restoring from it may avoid the missing segments.
    """
    return base.manifest.end.index > broken.last_header.end.index


def _usable_bases(
    catalog: Catalog, timeline: StoredTimeline, target: RecoveryTarget, problems: list[str]
) -> Iterator[tuple[StoredTimeline, BaseBackup]]:
    """Yields the base backups to try, and adds the reasons for unusable ones to `problems`."""
    seen: set[str] = set()
    current: StoredTimeline | None = timeline
    while current is not None and current.name not in seen:
        seen.add(current.name)
        if current.listing.is_encrypted and catalog.keyring.find(PLAINTEXT.id) is not None:
            raise ArchiveKeyError(
                f"timeline {current.name} is encrypted. Pass its secret key with --archive-key-file"
            )
        bases = read_base_backups(catalog.store, catalog.keyring, current.listing)
        for base in target.usable_bases(bases.valid):
            newer = [each for each in bases.errors if each.first >= base.manifest_object.first]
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
            f"{describe_end(fallbacks[0].last_header)}, and the timeline "
            f"{catalog.describe_timeline(timeline)}. To restore that point and lose the later "
            "changes, pass --accept-data-loss"
        )
    if problems:
        return GapError(f"timeline {timeline.name} has no usable base backup: {reasons}")
    bases = read_base_backups(catalog.store, catalog.keyring, timeline.listing).valid
    text = "has no base backup yet"
    if bases:
        text = f"starts at {describe_end(bases[0].manifest)}"
    if (parent := catalog.parent_of(timeline)) is not None:
        text += f". Earlier points may be in its parent: --timeline {parent.name}"
    return TargetError(f"timeline {timeline.name} {text}")


class PointInTimeBackup(BackupReader):
    """A snapshot reader that presents the cluster's state at a recovery point, by replaying
    archived changes on top of a base backup.

    The base backup already contains some of the first segments' changes. Replaying those again is
    harmless, because every point is at or after the base backup's own position.
    """

    def __init__(
        self, base: Path, chain: BackupChain, point: RecoveryPoint, keeps_history: bool
    ) -> None:
        """Opens the base backup file `base`, to be read with the changes in `chain` up to `point`.

        If `keeps_history` is false, `records` may omit all but the last record of each live key.
        """
        self._chain = chain
        self._point = point
        self._keeps_history = keeps_history
        self._changed_state_rows: dict[bytes, bytes | None] = {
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
            if self._keeps_history or self.size > _MAX_IN_MEMORY_FILTER_BYTES
            else _live_records(records)
        )

    def preview_records(self, since: int) -> None:
        """Returns None, because the archived segments would be decoded twice."""

    def _all_records(
        self, advance: ProgressCallback, visit: PageVisitor | None
    ) -> Iterator[RecordBatch]:
        # Find the base backup's last revision, because only the archived events after it are
        # replayed. A compaction may have removed that revision's records, so `last` starts at the
        # compacted revision instead of 0.
        compacted = super().meta().get(schema.SCHEDULED_COMPACTION)
        last = 0 if compacted is None else schema.unpack_revision(compacted).main
        for records in super().records(advance, visit):
            last = max(last, *U64.unpack_from(records.revisions[-1]))
            yield records
        start = U64.pack(last + 1)
        events = (
            each for each in self._chain.events(self._point.revision, advance) if each[0] >= start
        )
        for batch in batched(events, _RECORDS_PER_BATCH):
            yield RecordBatch(*map(list, zip(*batch, strict=True)))

    def meta(self) -> dict[bytes, bytes]:
        meta = super().meta()
        if (compacted := self._changed_state_rows.get(COMPACTED_ROW)) is not None:
            meta[schema.SCHEDULED_COMPACTION] = schema.pack_revision(*U64.unpack(compacted))
        return meta

    def leases(self) -> Iterator[Lease]:
        kept = [
            each
            for each in super().leases()
            if Lessor.row_name(each.ID) not in self._changed_state_rows
        ]
        return iter([*kept, *leases_from_rows(self._existing_rows(ROW_PREFIX))])

    def alarms(self) -> Iterator[AlarmMember]:
        """Yields nothing: alarms concern members that are not part of the restored cluster."""
        return iter(())

    def users(self) -> Iterator[BucketItem]:
        return self._with_changes_applied(super().users(), USER_PREFIX)

    def roles(self) -> Iterator[BucketItem]:
        return self._with_changes_applied(super().roles(), ROLE_PREFIX)

    def prefix_quota_rows(self) -> Iterator[BucketItem]:
        kept = [
            row for row in super().prefix_quota_rows() if row[0] not in self._changed_state_rows
        ]
        return iter(sorted(kept + self._existing_rows(QUOTA_ROW_PREFIX)))

    def setting_rows(self) -> Iterator[BucketItem]:
        kept = [row for row in super().setting_rows() if row[0] not in self._changed_state_rows]
        return iter(sorted(kept + self._existing_rows(SETTING_ROW_PREFIX)))

    def auth(self) -> dict[bytes, bytes]:
        auth = super().auth()
        for name, row in (
            (schema.AUTH_ENABLED, AUTH_ENABLED_ROW),
            (schema.AUTH_REVISION, AUTH_REVISION_ROW),
        ):
            if row in self._changed_state_rows:
                auth[name] = self._changed_state_rows[row] or b""
        return {name: value for name, value in auth.items() if value}

    def extra_state_rows(self) -> list[BucketItem]:
        """Returns rusd-specific rows for the restored database: which user wrote each revision, and
        the archive timeline and revision that it was restored from.
        """
        parent = pb.Parent(name=self._chain.timeline.name, shared_revision=self._point.revision)
        return [
            *self.revision_author_rows(),
            (TIMELINE_ROW, pb.Timeline(parent=parent).SerializeToString()),
        ]

    def revision_author_rows(self) -> list[BucketItem]:
        """Returns the archived rows that record which user wrote each revision (see
        `rusd.statemachine.revision_authors`).
        """
        return self._existing_rows(WRITER_PREFIX)

    def _existing_rows(self, prefix: bytes) -> list[BucketItem]:
        rows = self._changed_state_rows.items()
        return [(name, row) for name, row in rows if row is not None and name.startswith(prefix)]

    def _with_changes_applied(
        self, base: Iterator[BucketItem], prefix: bytes
    ) -> Iterator[BucketItem]:
        kept = [(name, row) for name, row in base if prefix + name not in self._changed_state_rows]
        changed = [(name.removeprefix(prefix), row) for name, row in self._existing_rows(prefix)]
        return iter(sorted(kept + changed))


def _live_records(history: Iterator[RecordBatch]) -> Iterator[RecordBatch]:
    """Filters the MVCC records in `history` down to the newest record of each key that is not
    deleted. If that drops the final revision, an empty placeholder record preserves its number.
    """
    live: dict[bytes, tuple[bytes, bytes]] = {}
    last: bytes | None = None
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
    last_live, _ = ordered[-1] if ordered else (None, None)
    if last is not None and last != last_live:
        yield RecordBatch([last], [False], [b""])

"""Lists an archive's timelines, chooses one to restore from, and reads its base backups and
segments.

A timeline is one cluster history in the archive, and a segment is a batch of its changes. All
functions do blocking I/O.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from typing import Final

from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.envelope import (
    SegmentRange,
    copy_and_verify,
    read_manifest,
    read_segments,
)
from rusd.extensions.archive.errors import (
    ArchiveKeyError,
    GapError,
    InvalidObjectError,
    TargetError,
)
from rusd.extensions.archive.layout import (
    ArchiveObject,
    TimelineListing,
    find_deleted_end,
    list_archive,
    list_segments,
)
from rusd.extensions.archive.objectstore.interface import (
    UNREADABLE_VERSION,
    ObjectNotFoundError,
    ObjectStore,
)
from rusd.pb.archive_pb2 import Content, Header, Timeline
from rusd.runtime.time_format import format_local_time

DOWNLOAD_CONCURRENCY: Final = 8
"""The number of objects that are downloaded in parallel, to hide the object store's latency."""
OBJECT_ERRORS: Final = (InvalidObjectError, ArchiveKeyError, ObjectNotFoundError)
"""The errors that mean that one archive object is corrupt, missing or encrypted with an unknown
key. Any other StoreError means that the object store could not be accessed.
"""
_IS_LINK: Final = "is a symbolic link or a special file; replace it with the file itself"
_MAX_NEWEST_OBJECTS_TRIED: Final = 16
"""How many of a timeline's newest objects are tried, at most, in the search for its last
valid one.
"""


def format_time(time_ms: int) -> str:
    """Returns a Unix time in milliseconds as a local time, for messages."""
    return format_local_time(time_ms / 1000)


def describe_end(header: Header) -> str:
    """Formats the log index, revision and time at which a segment or base backup ends, for error
    messages.
    """
    when = f" ({format_time(header.time)})" if header.time else ""
    return f"log index {header.end.index}, revision {header.end.revision}{when}"


def describe_error(listed: ArchiveObject, error: Exception) -> str:
    """Formats a message that says that the archive object `listed` is missing, or was rejected
    because of `error`.
    """
    if listed.info.version == UNREADABLE_VERSION:
        return f"{listed.info.name} {_IS_LINK}"
    is_missing = isinstance(error, ObjectNotFoundError)
    return f"{listed.info.name} {'is missing' if is_missing else f'is rejected: {error}'}"


@dataclass(frozen=True, slots=True)
class FetchedSegments:
    """The result of downloading one archive object: its segments up to the first invalid one, and
    the error, if any.
    """

    segments: Sequence[SegmentRange]
    error: str = ""
    """Why reading the object stopped before its end (missing, corrupt or wrong key); empty if the
    whole object is valid.
    """


def fetch_segments(
    store: ObjectStore,
    keyring: Keyring,
    timeline: str,
    listed: ArchiveObject,
    keep_payload: bool = False,
) -> FetchedSegments:
    """Downloads the archive object `listed`, and verifies the segments (batches of changes) in it.
    Their payloads are kept only if requested.

    A missing or invalid object is reported in the result. Raises StoreError for other failures.
    """
    segments: list[SegmentRange] = []
    try:
        with store.reader(listed.info.name) as source:
            for segment in read_segments(source, timeline, listed, keyring, keep_payload):
                segments.append(segment)
    except OBJECT_ERRORS as error:
        return FetchedSegments(segments, describe_error(listed, error))
    return FetchedSegments(segments)


def find_last_segment(
    store: ObjectStore, keyring: Keyring, listing: TimelineListing
) -> SegmentRange | None:
    """Downloads the newest objects in `listing`, and returns the last valid segment (batch of
    changes); None if none is found. Raises StoreError.
    """
    newest = sorted(listing.segments, key=lambda each: (-each.last, each.first))
    for listed in newest[:_MAX_NEWEST_OBJECTS_TRIED]:
        if segments := fetch_segments(store, keyring, listing.timeline, listed).segments:
            return segments[-1]
    return None


def follow_chain(
    store: ObjectStore,
    listing: TimelineListing,
    base: Header,
    fetch: Callable[[ArchiveObject], FetchedSegments],
    threads: Executor | None = None,
) -> Generator[SegmentRange, None, None]:
    """Yields, in order, the segments (batches of changes) to replay on top of the base backup
    `base`, up to the last one in `listing`.

    `fetch` downloads one object; with `threads`, objects are prefetched in parallel. Raises
    GapError if a segment is missing, invalid or does not continue its predecessor, and StoreError.
    """
    next_sequence = base.base.first_sequence
    last = listing.last_sequence
    objects = listing.segments
    previous = None
    relisted_at = 0
    while True:
        reason = ""
        needed = [each for each in objects if each.last >= next_sequence and each.first <= last]
        for listed, fetched in _prefetched(needed, fetch, threads):
            if listed.first > next_sequence:
                break
            for segment in fetched.segments:
                if segment.first.sequence != next_sequence:
                    continue
                if problem := _chain_break_reason(base, previous, segment):
                    reason = f"{listed.info.name} {problem}"
                    break
                yield (previous := segment)
                next_sequence = segment.header.sequence + 1
                reason = ""
                if next_sequence > last:
                    return
            if listed.last >= next_sequence:
                reason = reason or fetched.error
        if relisted_at == next_sequence:
            raise GapError(
                reason or f"segment {next_sequence} of timeline {listing.timeline} is missing"
            )
        # The next segment is missing or unusable. List again before reporting a gap, because the
        # writer may have merged its object into a larger one since the last listing.
        objects = list_segments(store, listing.timeline, next_sequence)
        relisted_at = next_sequence


def describe_deleted_end(store: ObjectStore, timeline: str, last: int) -> str:
    """Returns why `timeline` does not really end at the segment `last`; empty if the store shows no
    sign of that. Raises StoreError and ArchiveError.
    """
    name = find_deleted_end(store, timeline, last)
    return name and (
        f"the end of the timeline was deleted, from {name} on. The bucket has versioning, so"
        " removing the delete markers may bring it back"
    )


def _chain_break_reason(base: Header, previous: SegmentRange | None, segment: SegmentRange) -> str:
    is_other_base = segment.header.sequence == base.sequence and (
        segment.header_hash != base.base.segment_hash
    )
    if is_other_base or (previous is not None and not segment.is_linked_to(previous)):
        return "belongs to another history: two processes have written to this timeline"
    if previous is not None and not segment.continues(previous):
        first = previous.header.end.index + 1
        last = segment.first.start.index
        return f"follows a gap: the log entries {first} to {last} were not archived"
    return ""


def _prefetched(
    objects: Sequence[ArchiveObject],
    fetch: Callable[[ArchiveObject], FetchedSegments],
    threads: Executor | None,
) -> Iterator[tuple[ArchiveObject, FetchedSegments]]:
    if threads is None:
        yield from ((listed, fetch(listed)) for listed in objects)
        return
    started = ((listed, threads.submit(fetch, listed)) for listed in objects)
    window: deque[tuple[ArchiveObject, Future[FetchedSegments]]] = deque(
        islice(started, DOWNLOAD_CONCURRENCY)
    )
    while window:
        listed, future = window.popleft()
        yield listed, future.result()
        window.extend(islice(started, 1))


@dataclass(frozen=True, slots=True)
class BaseBackup:
    """A base backup (full snapshot) in the archive: its verified manifest, and the objects that
    hold the manifest and the snapshot.
    """

    manifest: Header
    manifest_object: ArchiveObject
    """The object store entry of the base backup's manifest file."""
    data_object: ArchiveObject


@dataclass(slots=True)
class BaseBackupSet:
    """A timeline's base backups, divided into valid and unusable ones."""

    valid: list[BaseBackup] = field(default_factory=list)
    """The valid base backups, oldest first."""
    errors: dict[ArchiveObject, str] = field(default_factory=dict)
    """Maps the manifest object of each unusable base backup to the reason why it is unusable,
    oldest first.
    """


def read_base_backup(
    store: ObjectStore, keyring: Keyring, listing: TimelineListing, listed: ArchiveObject
) -> BaseBackup:
    """Reads and authenticates the base backup manifest `listed`, and checks that its snapshot
    object exists with the right size. The snapshot is not downloaded. Raises StoreError and
    `OBJECT_ERRORS`.
    """
    manifest = read_manifest(store, listing.timeline, listed, keyring)
    data = listing.find_data_object(listed, bool(manifest.key_id))
    if data is not None and data.info.version == UNREADABLE_VERSION:
        raise InvalidObjectError(f"its data object {_IS_LINK}")
    if data is None or data.info.size != manifest.content.size:
        raise InvalidObjectError("its data object is missing or has the wrong size")
    return BaseBackup(manifest, listed, data)


def verify_base_backup_data(store: ObjectStore, name: str, content: Content) -> None:
    """Downloads the base backup snapshot `name`, and checks its size and SHA-256 against `content`.
    Raises StoreError and `OBJECT_ERRORS`.
    """
    with store.reader(name) as source:
        copy_and_verify(source, content, None)


def read_base_backups(
    store: ObjectStore, keyring: Keyring, listing: TimelineListing
) -> BaseBackupSet:
    """Reads the manifests of all base backups in `listing`, and separates the valid backups from
    the unusable ones. Raises StoreError.
    """
    bases = BaseBackupSet()
    for listed in listing.manifests:
        try:
            bases.valid.append(read_base_backup(store, keyring, listing, listed))
        except OBJECT_ERRORS as error:
            bases.errors[listed] = describe_error(listed, error)
    return bases


@dataclass(frozen=True, slots=True)
class StoredTimeline:
    """One timeline (cluster history) as found in the object store: the list of its objects, and the
    header of its newest valid segment or base backup.
    """

    listing: TimelineListing
    header: Header | None
    """The header of the timeline's newest valid segment, or else of its newest base backup; None if
    no recent object can be read with the available keys.
    """
    key_error: str = ""
    """If there is no header because a key is missing or does not fit: what to do about that."""

    @property
    def name(self) -> str:
        """The timeline's name."""
        return self.listing.timeline


class Catalog:
    """An index of the timelines (cluster histories) in an archive, built by listing the object
    store once.
    """

    def __init__(self, store: ObjectStore, keyring: Keyring, after: str = "") -> None:
        """Lists all timelines, or those whose names sort after `after`, and reads the newest header
        of each. Raises StoreError and ArchiveError.
        """
        self.store = store
        self.keyring = keyring
        self.timelines = {
            name: self._load_timeline(each) for name, each in list_archive(store, after).items()
        }

    def _load_timeline(self, listing: TimelineListing) -> StoredTimeline:
        tail = find_last_segment(self.store, self.keyring, listing)
        if tail is not None:
            return StoredTimeline(listing, tail.header)
        key_error = ""
        for listed in reversed(listing.manifests[-_MAX_NEWEST_OBJECTS_TRIED:]):
            try:
                base = read_base_backup(self.store, self.keyring, listing, listed)
            except OBJECT_ERRORS as error:
                if isinstance(error, ArchiveKeyError):
                    key_error = key_error or str(error)
            else:
                return StoredTimeline(listing, base.manifest)
        return StoredTimeline(listing, None, key_error)

    def parent_of(self, timeline: StoredTimeline) -> StoredTimeline | None:
        """Returns the timeline from which `timeline` was started, if the archive has it."""
        return None if timeline.header is None else self.timelines.get(timeline.header.parent.name)

    def superseded_parent(self, timeline: StoredTimeline) -> StoredTimeline | None:
        """Returns the parent of `timeline` if `timeline` provably continues from the parent's last
        valid segment. Returns None if it has no parent or may be a fork, as after a restore.
        """
        parent = self.parent_of(timeline)
        if parent is None or timeline.header is None or parent.listing.unreadable_reason:
            return None
        # `last` is the sequence number of the parent's last segment at the time when `timeline`
        # replaced the parent. An object with a higher number in its name does not prove that the
        # parent has grown since, because anyone could have created it. Such segments are ignored
        # only if they were read and found invalid. Only the newest few objects are read to find
        # `parent.header`, the newest valid header, hence the limit on `later`.
        last = timeline.header.parent.superseded_at
        later = sum(each.last > last for each in parent.listing.objects)
        is_whole = bool(last) and (
            not later
            or (
                later < _MAX_NEWEST_OBJECTS_TRIED
                and parent.header
                and parent.header.sequence <= last
            )
        )
        # Safety: a parent timeline that has grown since it was superseded has writes that its
        # successor lacks, so it must remain a candidate for restores.
        return parent if is_whole else None

    def candidate_timelines(self) -> list[StoredTimeline]:
        """Returns the timelines that no later timeline has superseded. A restore without
        `--timeline` requires exactly one.
        """
        parents = map(self.superseded_parent, self.timelines.values())
        superseded = {parent.name for parent in parents if parent is not None}
        return [each for name, each in self.timelines.items() if name not in superseded]

    def rival_timelines(self, own: Timeline, max_idle_s: float) -> list[StoredTimeline]:
        """Returns the candidates other than `own`, without those that a recovery has left behind.

        A recovery gives the cluster a new incarnation. An earlier timeline of another incarnation
        remains a rival only while it is written: since `own` began, and within `max_idle_s` of the
        last write to `own`. Both times are by the store's clock.
        """
        stored = self.timelines.get(own.name)
        times = [each.info.modified for each in stored.listing.objects] if stored else []
        recent = max(min(times, default=0), max(times, default=0) - max_idle_s)

        def is_left_behind(other: StoredTimeline) -> bool:
            return (
                (other.name < own.name or other.name == own.parent.name)
                and (other.header is None or other.header.incarnation != own.incarnation)
                and not other.listing.unreadable_reason
                and all(each.info.modified <= recent for each in other.listing.objects)
            )

        candidates = self.candidate_timelines()
        return [each for each in candidates if each.name != own.name and not is_left_behind(each)]

    def last_timeline(self) -> str:
        """Returns the name of the newest candidate if it has no rival, and otherwise ""."""
        last = max(self.candidate_timelines(), key=lambda each: each.name)
        if (header := last.header) is None:
            return ""
        own = Timeline(name=last.name, incarnation=header.incarnation, parent=header.parent)
        return "" if self.rival_timelines(own, inf) else last.name

    def choose_timeline(self, name: str = "") -> StoredTimeline:
        """Returns the timeline to restore from: the one called `name`, or by default the only one
        that has not been superseded.

        Raises TargetError if it is missing, ambiguous or unreadable.
        """
        if not self.timelines:
            raise TargetError("there is no archive at this URL")
        if name and name not in self.timelines:
            raise TargetError(f"there is no timeline {name}. `rusd archive status URL` lists them")
        candidates = [self.timelines[name]] if name else self.candidate_timelines()
        if len(candidates) != 1:
            lines = "".join(
                f"\n  {each.name}: {self.describe_timeline(each)}" for each in candidates
            )
            raise TargetError(
                f"the archive has {len(candidates)} candidate timelines, and rusd cannot tell "
                f"which one you need:{lines}\nChoose one with --timeline NAME"
            )
        (timeline,) = candidates
        if obstacle := timeline.listing.unreadable_reason:
            raise TargetError(f"timeline {timeline.name} cannot be read: {obstacle}")
        return timeline

    def describe_timeline(self, timeline: StoredTimeline) -> str:
        """Returns a description for operators of where `timeline` ends, and of which timeline it
        continues or was forked from.
        """
        header = timeline.header
        if header is None:
            return (
                timeline.listing.unreadable_reason
                or timeline.key_error
                or "it is corrupt, or cannot be read with the given key"
            )
        end = f"ends at {describe_end(header)}"
        parent = header.parent
        if not parent.name:
            return f"{end}; it has no parent timeline"
        if parent.superseded_at:
            return f"{end}; continues {parent.name}"
        at = f" at revision {parent.shared_revision}" if parent.shared_revision else ""
        return f"{end}; forked from {parent.name}{at} by a restore, a rollback or a clone"

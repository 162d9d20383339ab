"""The names of an archive's objects.

    TIMELINE/changes/v2-LAST-FIRST.segments     the segments FIRST to LAST, concatenated
    TIMELINE/bases/v2-LAST-FIRST.db.zst[.age]   a base backup that needs the segments FIRST to LAST
    TIMELINE/bases/v2-LAST-FIRST.manifest       its header, written last
    TIMELINE/seals/NUMBER.age                   the CAs of a cluster from `rusd init` (`seals.py`)

`v2` is the format version. LAST comes first, so that a listing can skip what ends before a segment.
A new segment's name depends only on its sequence number, so two writers collide on it. Names are
only hints: readers trust authenticated headers alone.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field
from time import gmtime, strftime
from typing import Final

from rusd.extensions.archive.errors import ListingLimitError
from rusd.extensions.archive.objectstore.interface import (
    UNREADABLE_VERSION,
    ObjectInfo,
    ObjectStore,
)

ARCHIVE_FORMAT: Final = 2
MAX_SEGMENTS_PER_OBJECT: Final = 1024
_MAX_LISTED_OBJECTS: Final = 250_000
"""The maximum number of objects in an archive listing, which bounds its memory to about 100 MB. A
busy cluster writes 20,000 objects in a month.
"""
_MAX_TIMELINES: Final = 1000
_TIMELINE_PATTERN: Final = r"\d{8}T\d{6}Z-[0-9a-f]{8}"
_DIRECTORY_PATTERN: Final = re.compile(rf"({_TIMELINE_PATTERN})(/changes|/bases)?/?", re.ASCII)
_VERSIONED_NAME_PATTERN: Final = re.compile(
    rf"({_TIMELINE_PATTERN})/(changes|bases)/v(\d{{1,4}})-(.*)", re.ASCII
)
_NAME_SUFFIX_PATTERN: Final = re.compile(
    r"(\d{19})-(\d{19})\.(segments|manifest|db\.zst|db\.zst\.age)", re.ASCII
)


def new_timeline_name(time: float, random_bits: int) -> str:
    """Returns a unique name for a new archive timeline, such as `20260102T030405Z-0badcafe`, from a
    Unix time and 32 random bits. The time is only informational.
    """
    return f"{strftime('%Y%m%dT%H%M%SZ', gmtime(time))}-{random_bits:08x}"


def segment_object_name(timeline: str, first: int, last: int) -> str:
    """Returns the object store key of the object that holds the segments with sequence numbers
    `first` to `last`.
    """
    return _object_name(timeline, "changes", first, last, "segments")


def manifest_name(timeline: str, first: int, last: int) -> str:
    """Returns the object store key of a base backup's manifest. `first` and `last` are the sequence
    numbers of the segments that were written while the backup was taken.
    """
    return _object_name(timeline, "bases", first, last, "manifest")


def base_data_name(timeline: str, first: int, last: int, is_encrypted: bool) -> str:
    """Returns the object store key of a base backup's snapshot file. `first` and `last` are the
    sequence numbers of the segments that were written while the backup was taken.
    """
    return _object_name(timeline, "bases", first, last, "db.zst.age" if is_encrypted else "db.zst")


def _object_name(timeline: str, directory: str, first: int, last: int, extension: str) -> str:
    return f"{timeline}/{directory}/v{ARCHIVE_FORMAT}-{last:019}-{first:019}.{extension}"


@dataclass(frozen=True, slots=True)
class ArchiveObject:
    """An entry of an object store listing, with the first and last segment sequence numbers parsed
    from its name.
    """

    first: int
    last: int
    info: ObjectInfo


def _sort_key(listed: ArchiveObject) -> tuple[int, int]:
    return listed.first, -listed.last


@dataclass(slots=True)
class TimelineListing:
    """The objects of one archive timeline, grouped into segments, base backup manifests and base
    backup snapshots.

    Each list is sorted by first sequence number, and then with the objects that span more segments
    first.
    """

    timeline: str
    segments: list[ArchiveObject] = field(default_factory=list)
    manifests: list[ArchiveObject] = field(default_factory=list)
    base_data: list[ArchiveObject] = field(default_factory=list)
    unreadable_directory: str = ""
    unsupported_format_version: int = 0

    @property
    def unreadable_reason(self) -> str:
        """Why the timeline's objects cannot be listed or read; empty if they can."""
        if self.unreadable_directory:
            directory = self.unreadable_directory
            return f"this user may not read the directory {directory}, or it is a symbolic link"
        # A timeline never changes its format. If it has segments or manifests in the supported
        # format, objects in another format do not belong to it, and are ignored.
        version = self.unsupported_format_version
        if not version or self.segments or self.manifests:
            return ""
        return f"it has format {version}, which needs a newer rusd"

    @property
    def objects(self) -> list[ArchiveObject]:
        """All of the timeline's objects that have the supported format."""
        return [*self.manifests, *self.base_data, *self.segments]

    @property
    def last_sequence(self) -> int:
        """The highest segment sequence number in the names of the listed objects; 0 if there are no
        objects.
        """
        return max((each.last for each in self.objects), default=0)

    @property
    def size(self) -> int:
        """The total size of the timeline's objects, in bytes."""
        return sum(each.info.size for each in self.objects)

    @property
    def is_encrypted(self) -> bool:
        """Whether the timeline has an encrypted base backup, judging by the `.age` suffix of the
        object names.
        """
        return any(each.info.name.endswith(".age") for each in self.base_data)

    def find_data_object(self, manifest: ArchiveObject, is_encrypted: bool) -> ArchiveObject | None:
        """Returns the listed snapshot object that belongs to the base backup `manifest`; None if it
        is missing.
        """
        name = base_data_name(self.timeline, manifest.first, manifest.last, is_encrypted)
        at = bisect_left(self.base_data, _sort_key(manifest), key=_sort_key)
        return next((each for each in self.base_data[at : at + 2] if each.info.name == name), None)


def list_archive(store: ObjectStore, after: str = "") -> dict[str, TimelineListing]:
    """Lists all timelines, or those whose names sort after the timeline `after`, sorted by name.
    Raises StoreError and ArchiveError.
    """
    # The names of a timeline's own objects continue with "/", which sorts before "~".
    return dict(sorted(_group_by_timeline(store.scan("", after and f"{after}~")).items()))


def list_segments(store: ObjectStore, timeline: str, first: int = 1) -> list[ArchiveObject]:
    """Lists the objects of `timeline` that hold segments with sequence number `first` or later.
    Raises StoreError and ArchiveError.
    """
    prefix = f"{timeline}/changes/"
    found = _group_by_timeline(store.scan(prefix, f"{prefix}v{ARCHIVE_FORMAT}-{first:019}"))
    return found[timeline].segments if timeline in found else []


def list_base_backups(store: ObjectStore, timeline: str) -> TimelineListing:
    """Lists the base backups (manifests and snapshots) of `timeline`, without its segments. Raises
    StoreError and ArchiveError.
    """
    return _group_by_timeline(store.scan(f"{timeline}/bases/")).get(timeline) or TimelineListing(
        timeline
    )


def list_since_newest_base(store: ObjectStore, timeline: str) -> TimelineListing:
    """Lists all base backups of `timeline`, but only the segments that would be replayed on top of
    the newest base backup.

    Raises StoreError and ArchiveError.
    """
    listing = list_base_backups(store, timeline)
    first = listing.manifests[-1].first if listing.manifests else 1
    listing.segments = list_segments(store, timeline, first)
    return listing


def find_deleted_end(store: ObjectStore, timeline: str, last: int) -> str:
    """Returns the name of a deleted object with segments after `last`, the sequence number at which
    `timeline` seems to end; empty if the store reveals none. Raises StoreError and ArchiveError.
    """
    names = store.scan_deleted(segment_object_name(timeline, last + 1, last + 1))
    deleted = _group_by_timeline(ObjectInfo(name, 0, 0, "") for name in names).get(timeline)
    if deleted is None:
        return ""
    # A running cluster may have written these segments since `last` was listed, and deleted them
    # after it merged them. They are then followed by objects that exist.
    end = max((each.last for each in list_segments(store, timeline, last + 1)), default=last)
    return next((each.info.name for each in deleted.segments if each.last > end), "")


def find_deleted_successor(store: ObjectStore, timeline: str) -> str:
    """Returns the name of a timeline that sorts after `timeline` and has deleted objects; empty if
    the store reveals none. Raises StoreError.
    """
    # The names of the timeline's own objects continue with "/", which sorts before "~".
    matches = map(_VERSIONED_NAME_PATTERN.fullmatch, store.scan_deleted(f"{timeline}~~"))
    return next((match[1] for match in matches if match), "")


def _group_by_timeline(objects: Iterable[ObjectInfo]) -> dict[str, TimelineListing]:
    """Sorts an object store listing into one `TimelineListing` per timeline. Objects whose names do
    not follow the archive's naming scheme are ignored.
    """
    listings: dict[str, TimelineListing] = {}
    count = 0
    for info in objects:
        count += _add_to_listing(listings, info)
        if count > _MAX_LISTED_OBJECTS or len(listings) > _MAX_TIMELINES:
            raise ListingLimitError(
                f"the archive has more than {_MAX_LISTED_OBJECTS:,} objects or {_MAX_TIMELINES:,} "
                "timelines. Remove old timelines, and objects that rusd has not written"
            )
    for listing in listings.values():
        for listed in (listing.segments, listing.manifests, listing.base_data):
            listed.sort(key=_sort_key)
    return listings


def _add_to_listing(listings: dict[str, TimelineListing], info: ObjectInfo) -> bool:
    """Adds the object `info` to the entry of `listings` for its timeline. Returns False, and adds
    nothing, if its name does not follow the archive's naming scheme.
    """

    def listing(timeline: str) -> TimelineListing:
        return listings.get(timeline) or listings.setdefault(timeline, TimelineListing(timeline))

    if info.version == UNREADABLE_VERSION and (
        directory := _DIRECTORY_PATTERN.fullmatch(info.name)
    ):
        listing(directory[1]).unreadable_directory = info.name
        return True
    versioned = _VERSIONED_NAME_PATTERN.fullmatch(info.name)
    if versioned is None:
        return False
    timeline, kind, version, suffix = versioned.groups()
    if int(version) > ARCHIVE_FORMAT:
        listing(timeline).unsupported_format_version = int(version)
        return True
    parsed = _NAME_SUFFIX_PATTERN.fullmatch(suffix)
    if parsed is None or version != str(ARCHIVE_FORMAT):
        return False
    last = int(parsed[1])
    first = int(parsed[2])
    extension = parsed[3]
    is_segments = extension == "segments"
    if not 0 < first <= last or is_segments != (kind == "changes"):
        return False
    if is_segments and last - first >= MAX_SEGMENTS_PER_OBJECT:
        return False
    found = listing(timeline)
    kinds = {"segments": found.segments, "manifest": found.manifests}
    kinds.get(extension, found.base_data).append(ArchiveObject(first, last, info))
    return True

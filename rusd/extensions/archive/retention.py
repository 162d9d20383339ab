"""Applies the archive's retention policy: deletes expired objects, and merges small segment objects
into larger ones.

It works on one timeline at a time, and never decrypts or decompresses anything. It does blocking
I/O.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import chain, islice
from typing import Final

from rusd.extensions.archive.catalog import OBJECT_ERRORS, BaseBackup, fetch_segments
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.envelope import read_segments
from rusd.extensions.archive.layout import ArchiveObject, TimelineListing, segment_object_name
from rusd.extensions.archive.limits import ArchiveLimits
from rusd.extensions.archive.objectstore.interface import ObjectExistsError, ObjectStore

_MAX_MERGED_BYTES: Final = 16 << 20
"""The size limit of a merged object, which is built in memory."""
_MAX_MERGES_PER_PASS: Final = 256


def expired_objects(
    listing: TimelineListing,
    bases: Sequence[BaseBackup],
    cutoff: float,
    is_intact: Callable[[BaseBackup], bool],
) -> list[str]:
    """Returns the names of the objects that are not needed to restore to any time at or after the
    Unix time `cutoff`, manifests first.

    `bases` are the valid base backups, oldest first. One makes older objects expire only if both
    its own timestamp and the object store's are before `cutoff`, and `is_intact` has verified its
    data.
    """
    for base in reversed(bases):
        # Safety: the base backup must be older than the cutoff by both the member's and the store's
        # clock. Either may have been behind, which would expire history early.
        if max(base.manifest.base.latest_time / 1000, base.manifest_object.info.modified) <= cutoff:
            kept = base.manifest_object
            # Safety: only objects that end before this base backup's first segment expire. The
            # recovery window needs everything from there on.
            expired = [each.info.name for each in listing.objects if each.last < kept.first]
            # Safety: verify this base backup's data before older ones expire. If it is corrupt,
            # they are still needed.
            if not expired or is_intact(base):
                return expired
    return []


def merge_segments(
    store: ObjectStore,
    keyring: Keyring,
    listing: TimelineListing,
    delete: Callable[[list[str]], None],
    limits: ArchiveLimits,
) -> int:
    """Merges runs of single-segment objects into one larger object each, and passes the originals'
    names to `delete`. Returns the number of deleted objects.

    An object is deleted only after its replacement has been read back and verified, so a crash
    leaves no gap. Raises StoreError.
    """
    timeline = listing.timeline
    deleted = 0
    newest = max((each.last for each in listing.segments), default=0) - limits.unmerged_segments
    singles: list[ArchiveObject] = []
    # `leftovers` maps a merged object to the single-segment objects that it already contains. A
    # crash or a failed deletion leaves such objects behind, and they are deleted below.
    leftovers: defaultdict[ArchiveObject, list[ArchiveObject]] = defaultdict(list)
    cover: ArchiveObject | None = None
    for listed in listing.segments:
        if listed.first < listed.last:
            cover = listed if cover is None or listed.last > cover.last else cover
        elif cover is not None and listed.last <= cover.last:
            leftovers[cover].append(listed)
        elif listed.last <= newest:
            singles.append(listed)
    groups = islice(_groups_to_merge(singles, limits), _MAX_MERGES_PER_PASS)
    for merged, covered in chain(
        islice(leftovers.items(), _MAX_MERGES_PER_PASS),
        ((_merge(store, keyring, timeline, group), group) for group in groups),
    ):
        # Safety: delete the original objects only after the merged one has been read back and
        # verified. Until then, they are the only good copy.
        if merged is not None and not fetch_segments(store, keyring, timeline, merged).error:
            delete([each.info.name for each in covered])
            deleted += len(covered)
    return deleted


def _groups_to_merge(
    singles: Sequence[ArchiveObject], limits: ArchiveLimits
) -> Iterator[list[ArchiveObject]]:
    """Splits the single-segment objects `singles` into groups to merge: consecutive, and within the
    count and size limits. The last group is not yielded, because it may still grow.
    """
    group: list[ArchiveObject] = []
    size = 0
    for listed in singles:
        if group and (
            listed.first != group[-1].last + 1
            or len(group) == limits.max_segments_per_merge
            or size + listed.info.size > _MAX_MERGED_BYTES
        ):
            if len(group) > 1:
                yield group
            group = []
            size = 0
        group.append(listed)
        size += listed.info.size


def _merge(
    store: ObjectStore, keyring: Keyring, timeline: str, group: list[ArchiveObject]
) -> ArchiveObject | None:
    """Concatenates the segment objects in `group`, uploads the result as one object and returns it.
    Returns None if any of them is missing or invalid.
    """
    first = group[0].first
    last = group[-1].last
    content = BytesIO()
    try:
        for listed in group:
            with store.reader(listed.info.name) as source:
                stored = source.read(listed.info.size)
            # Verify each object as it is read, so that a forged one fails before more are
            # downloaded.
            next(read_segments(BytesIO(stored), timeline, listed, keyring))
            content.write(stored)
        content.seek(0)
        for _ in read_segments(
            content, timeline, ArchiveObject(first, last, group[0].info), keyring
        ):
            pass
    except OBJECT_ERRORS:
        return None
    name = segment_object_name(timeline, first, last)
    with suppress(ObjectExistsError):
        store.create(name, content.getvalue())
    return ArchiveObject(first, last, store.stat(name))

"""Implements `rusd archive status URL` and `rusd archive delete`. All functions do blocking I/O."""

from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Final

from rusd.extensions.archive.catalog import (
    BaseBackup,
    Catalog,
    StoredTimeline,
    describe_deleted_end,
    describe_end,
    read_base_backups,
)
from rusd.extensions.archive.check import ChainChecker
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.layout import TimelineListing
from rusd.extensions.archive.limits import ARCHIVE_LIMITS
from rusd.extensions.archive.seals import list_seals
from rusd.pb.archive_pb2 import Header

_MAX_CLOCK_ERROR_S: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineReport:
    """What `rusd archive status` shows for one archive timeline: its restorable range, age, base
    backup count and problems.
    """

    timeline: StoredTimeline
    is_candidate: bool
    """Whether a restore without `--timeline` considers this timeline."""
    oldest_header: Header | None
    newest_header: Header | None
    """The header of the newest segment that can be restored; None if there is none."""
    age_s: float
    """The age of the newest restorable point; inf if there is none."""
    base_backup_count: int
    failure: str
    """Why the timeline is not a healthy, current backup; empty if it is."""
    gaps: list[str]
    """Messages about unusable base backups, and about periods between base backups that cannot be
    restored.
    """


def inspect_timeline(catalog: Catalog, timeline: StoredTimeline, now: float) -> TimelineReport:
    """Checks the health of `timeline` for `rusd archive status`, by reading all base backup
    manifests and the segments since the newest base backup.

    `now` is a Unix time. Raises StoreError and ArchiveError.
    """
    listing = timeline.listing
    bases = read_base_backups(catalog.store, catalog.keyring, listing)
    result = ChainChecker(timeline.name, catalog.keyring).check(catalog.store)
    newest = (
        None if result.last_restorable_segment is None else result.last_restorable_segment.header
    )
    age_s = inf
    if newest is not None and newest.complete_until:
        # Limit the segment's timestamp to the store's time of the last upload. A timestamp from a
        # member's clock that was ahead would make the recovery point look recent.
        stored = max(each.info.modified for each in listing.objects)
        age_s = now - min(newest.complete_until / 1000, stored + 1)
    failure = (
        listing.unreadable_reason
        or result.failure
        or describe_deleted_end(catalog.store, timeline.name, result.last_sequence)
    )
    if not failure and age_s > ARCHIVE_LIMITS.max_recovery_point_age_s:
        failure = "nothing has been archived for more than five minutes"
    elif not failure and age_s < -_MAX_CLOCK_ERROR_S:
        failure = "the newest point is in the future, so its age is unknown. Check this clock"
    return TimelineReport(
        timeline=timeline,
        is_candidate=timeline in catalog.candidate_timelines(),
        oldest_header=bases.valid[0].manifest if bases.valid else None,
        newest_header=newest,
        age_s=max(0.0, age_s),
        base_backup_count=len(bases.valid),
        failure=failure,
        gaps=[*bases.errors.values(), *_find_gaps(listing, bases.valid)],
    )


def _find_gaps(listing: TimelineListing, bases: list[BaseBackup]) -> list[str]:
    """Returns a message for each pair of consecutive base backups between which archived changes
    are missing. It uses only manifests and object names, and downloads no segments.
    """
    gaps: list[str] = []
    for earlier, later in pairwise(bases):
        reached = earlier.manifest_object.first - 1
        for listed in listing.segments:
            if listed.first <= reached + 1:
                reached = max(reached, listed.last)
        if later.manifest.base.follows_gap or reached < later.manifest_object.last:
            gaps.append(
                f"some points between {describe_end(earlier.manifest)} and "
                f"{describe_end(later.manifest)} cannot be restored"
            )
    return gaps


def live_until(timeline: StoredTimeline) -> float:
    """Returns the Unix time until which the cluster of `timeline` counts as running, unless it
    writes again. Even an idle cluster does so well before that time.
    """
    written = max((each.info.modified for each in timeline.listing.objects), default=-inf)
    if timeline.header is not None:
        # Use the writer's own clock too. If the store's clock is behind, a timeline that is still
        # being written would look abandoned.
        written = max(written, timeline.header.clock_time / 1000)
    return written + ARCHIVE_LIMITS.max_recovery_point_age_s


def check_deletable(catalog: Catalog, timeline: StoredTimeline, now: float) -> None:
    """Raises ArchiveError if deleting `timeline` is unsafe: it was written in the last five
    minutes, or no other timeline in the archive can be restored.
    """
    if now < live_until(timeline):
        raise ArchiveError(
            f"timeline {timeline.name} was written in the last five minutes, so its cluster may "
            "still be running"
        )
    others = (each for each in catalog.timelines.values() if each is not timeline)
    if all(inspect_timeline(catalog, each, now).newest_header is None for each in others):
        raise ArchiveError(f"no timeline other than {timeline.name} has a restorable point")


def delete_timeline(catalog: Catalog, timeline: StoredTimeline) -> None:
    """Deletes a timeline's objects. Raises StoreError.

    Manifests go first, so an interrupted deletion leaves nothing that restores to a stale state.
    """
    listing = timeline.listing
    for objects in (listing.manifests, listing.base_data, listing.segments):
        catalog.store.delete([each.info.name for each in objects])
    if seals := list_seals(catalog.store, timeline.name):
        catalog.store.delete(seals)

"""Decides whether a new leader continues the archive's current timeline (sequence of backups and
changes) or starts a new one.

Invariant: a member appends to a timeline only if the timeline's last segment is authentic and
matches the member's own Raft log. Otherwise it starts a new timeline that names the old one as
parent, unless the archive proves that the members have lost changes (`witness.py`).
"""

from dataclasses import dataclass
from functools import partial

from rusd.extensions.archive.catalog import find_last_segment
from rusd.extensions.archive.codec import PLAINTEXT, Keyring
from rusd.extensions.archive.context import ArchiveContext, StoreClient
from rusd.extensions.archive.envelope import SegmentRange
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.layout import (
    list_archive,
    list_segments,
    list_since_newest_base,
    new_timeline_name,
)
from rusd.extensions.archive.objectstore.interface import ObjectStore
from rusd.extensions.archive.witness import check_for_lost_history, find_lost_change
from rusd.extensions.archive.writer import matches_applied_log
from rusd.maintenance.lost_history import describe_lost_history
from rusd.pb import archive_pb2 as pb
from rusd.statemachine.archive import TIMELINE_ROW, ArchiveUpdate


@dataclass(frozen=True, slots=True)
class TimelineEnd:
    """What the object store holds at the end of an archive timeline: the last segment, and whether
    there is a base backup. A new leader resumes archiving from it.
    """

    last_sequence: int = 0
    """The highest segment sequence number in the names of the timeline's objects, valid or not; 0
    for an empty timeline.
    """
    last_valid_segment: SegmentRange | None = None
    """The timeline's newest segment that passed verification; None if there is none."""
    has_base_backup: bool = False
    """Whether the object store lists a base backup manifest for the timeline. The manifest has not
    been verified.
    """

    @property
    def is_intact(self) -> bool:
        """Whether the timeline's highest-numbered segment passed verification, or the timeline is
        empty.
        """
        return self.last_sequence == (
            0 if self.last_valid_segment is None else self.last_valid_segment.header.sequence
        )


def read_timeline_end(keyring: Keyring, timeline: pb.Timeline, store: ObjectStore) -> TimelineEnd:
    """Reads the last valid segment of `timeline` from the object store, so that archiving can
    resume after it. Does blocking I/O. Raises StoreError and ArchiveError.
    """
    key = keyring.find(timeline.key_id) if timeline.key_id else PLAINTEXT
    if not timeline.name or key is None:
        return TimelineEnd()
    listing = list_since_newest_base(store, timeline.name)
    listing.segments = listing.segments or list_segments(store, timeline.name)
    tail = find_last_segment(store, Keyring([key]), listing)
    return TimelineEnd(listing.last_sequence, tail, bool(listing.manifests))


def new_timeline_reason(
    context: ArchiveContext, timeline: pb.Timeline, settings: pb.Settings
) -> str:
    """Returns why the cluster must start a new archive timeline instead of appending to `timeline`;
    empty if no such reason applies.

    The reasons are that there is no timeline yet, a new cluster was forced, or the URL or key has
    changed. The stored objects are not examined.
    """
    if not timeline.name:
        return "the cluster was restored" if timeline.parent.name else "it is the cluster's first"
    if timeline.incarnation != context.replica.raw.commit_position().incarnation:
        return "a new cluster was forced"
    if timeline.url != settings.url:
        return "the archive's URL has changed"
    return "the archive's key has changed" if timeline.key_id != settings.key_id else ""


async def take_over_archive(
    context: ArchiveContext,
    client: StoreClient,
    settings: pb.Settings,
    keyring: Keyring,
    *,
    has_agreed: bool,
) -> tuple[pb.Timeline, TimelineEnd]:
    """Prepares a new leader to write the archive. Returns the timeline to append to and its last
    stored segment, starting a new timeline if the current one cannot be continued safely.

    `has_agreed` is whether this member has seen the archive agree with its cluster since it
    started. Raises StoreError, ArchiveError and
    `rusd.node.linearizable_read.UNCONFIRMED_READ_ERRORS`.
    """
    _reject_lost_history(context)
    timeline = context.timeline
    end = await client.run(partial(read_timeline_end, keyring, timeline))
    # This member may have been deposed without knowing it, and a newer leader may have archived
    # entries that this member has not applied yet. The comparison below would then wrongly conclude
    # that the archive holds another history. So do a linearizable read first. After it, this member
    # has applied every entry that any member of its cluster can have archived before that read.
    await context.reads.confirm()
    if timeline != context.timeline or not context.replica.is_ready_leader:
        raise ArchiveError("the leader has changed")
    if not context.replica.raw.commit_position().incarnation:
        raise ArchiveError("the cluster's history has no identity yet")
    last = None if end.last_valid_segment is None else end.last_valid_segment.header
    is_own = last is not None and matches_applied_log(context, last.end)
    await check_for_lost_history(context, client, keyring, last, has_agreed=has_agreed)
    _reject_lost_history(context)
    reason = new_timeline_reason(context, timeline, settings)
    if reason and last is not None and timeline.url == settings.url:
        # `--force-new-cluster` cannot ask, so it must at least say what it has left behind.
        if lost := await find_lost_change(context, client, keyring, last, has_agreed=False):
            reason += f"; the archive has changes that it lacks, up to revision {lost.end.revision}"
    elif not reason and not end.is_intact:
        reason = "the timeline's last segment is missing, corrupt or forged"
    # Safety: if the last segment does not match this member's Raft log, appending would mix two
    # histories in one timeline.
    elif not reason and end.last_valid_segment is not None and not is_own:
        reason = "the timeline has another history: a member was rolled back or cloned"
    if reason or end.last_valid_segment is None:
        await client.run(partial(_reject_plaintext, settings))
    if not reason:
        return timeline, end
    shared = end if is_own else None
    return await _start_timeline(context, settings, timeline, shared, reason), TimelineEnd()


def _reject_lost_history(context: ArchiveContext) -> None:
    # Safety: a new timeline would erase the proof, and the members would serve again.
    if reason := describe_lost_history(context.replicated_state, context.replica):
        raise ArchiveError(reason)


def _reject_plaintext(settings: pb.Settings, store: ObjectStore) -> None:
    """Raises ArchiveError if the archive holds encrypted backups but `settings` has no encryption
    key.

    It lists the object store even with a key, so that no timeline is started in a store that cannot
    be read.
    """
    if any(each.is_encrypted for each in list_archive(store).values()) and not settings.key_id:
        raise ArchiveError(
            "the archive is encrypted, and this cluster has no key. Start the members with "
            "--archive-key-file, or with another --archive-url"
        )


async def _start_timeline(
    context: ArchiveContext,
    settings: pb.Settings,
    old: pb.Timeline,
    shared: TimelineEnd | None,
    reason: str,
) -> pb.Timeline:
    """Starts a new archive timeline as the child of `old`, commits it through Raft and returns it.
    `reason` is logged.

    `shared` is the stored end of `old` if this member's Raft log matches it, and otherwise None.
    """
    environment = context.environment
    incarnation = context.replica.raw.commit_position().incarnation
    parent = pb.Parent(name=old.name) if old.name else old.parent
    if shared is not None and shared.last_valid_segment is not None:
        parent.shared_revision = shared.last_valid_segment.header.end.revision
        # Safety: mark the old timeline as superseded only if this same cluster wrote it. A restore
        # or `--force-new-cluster` gives a cluster a new `incarnation` ID, and the original cluster
        # may then still be writing the old timeline.
        if old.incarnation == incarnation:
            parent.superseded_at = shared.last_valid_segment.header.sequence
    new = pb.Timeline(
        name=new_timeline_name(environment.time(), environment.random.getrandbits(32)),
        incarnation=incarnation,
        url=settings.url,
        key_id=settings.key_id,
        parent=parent,
    )
    expected = context.replicated_state.values[TIMELINE_ROW]
    if context.timeline != old:
        raise ArchiveError("the leader has changed")
    await context.update_row(ArchiveUpdate(TIMELINE_ROW, expected, new.SerializeToString()))
    if old.name:
        text = f"started a new timeline in the archive, because {reason}"
        context.remediation_log.record("archive-timeline", text, timeline=new.name, parent=old.name)
    else:
        context.log.info("started a timeline in the archive", timeline=new.name, reason=reason)
    return new

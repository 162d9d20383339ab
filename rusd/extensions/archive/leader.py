"""Runs the leader's archiving tasks, from when it takes over the archive until it stops writing.

Seven tasks run beside the uploads. They batch changes into segments, check the uploaded objects,
scrub a large base backup, take base backups, apply retention, hash the state, and store the sealed
CAs. A failure to create a segment, or a conflict with another writer, ends them all. The next
`ArchiveSession` then starts from what the object store has.
"""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from rusd.backup.producer import BackupError
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.extensions.archive.base_backup import take_base_backup
from rusd.extensions.archive.catalog import (
    OBJECT_ERRORS,
    BaseBackup,
    Catalog,
    read_base_backups,
    verify_base_backup_data,
)
from rusd.extensions.archive.check import ChainChecker, ChainCheckResult
from rusd.extensions.archive.clock import WallClocks
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.context import ArchiveContext, StoreClient
from rusd.extensions.archive.errors import ArchiveError, ConflictError, ListingLimitError
from rusd.extensions.archive.layout import TimelineListing, list_base_backups
from rusd.extensions.archive.objectstore.interface import ObjectInfo, ObjectStore, StoreError
from rusd.extensions.archive.retention import expired_objects, merge_segments
from rusd.extensions.archive.seals import add_seal, list_seals
from rusd.extensions.archive.spool import UploadSpool
from rusd.extensions.archive.status import ArchiveStatus
from rusd.extensions.archive.takeover import (
    TimelineEnd,
    new_timeline_reason,
    read_timeline_end,
)
from rusd.extensions.archive.writer import SegmentWriter, matches_applied_log
from rusd.pb import archive_pb2 as pb
from rusd.runtime.tasks import repeat
from rusd.runtime.worker_process import WorkerProcess

_RETRIED_ERRORS: Final = (ArchiveError, BackupError, OSError, StoreError)
_CUT_INTERVAL_S: Final = 1.0
_FIRST_HEARTBEAT_S = 2.0
"""The first interval between heartbeat segments. It doubles up to `heartbeat_interval_s`."""

_MIN_STABLE_CLOCK_S: Final = 600.0
"""How long the wall clock must have run without a forward jump before retention expires backups,
unless the retention period is shorter. A clock that jumps ahead would make recent backups look
expired.
"""
_PAUSE_PER_SEALING_S: Final = 10.0
"""The pause after storing a seal, as a multiple of the time that the sealing took."""
_POLL_INTERVAL_S: Final = 0.05
_MAX_DIGEST_INTERVAL_S = 3600.0
_DIGEST_DUTY_CYCLE: Final = 0.002
"""The fraction of time that the leader aims to spend hashing its key-value state for `rusd archive
verify`. It determines the interval between hashes.
"""


class ArchiveSession:
    """One uninterrupted period in which the leader writes the archive. It uploads changes, takes
    base backups, verifies the uploads and applies retention.
    """

    def __init__(
        self,
        *,
        context: ArchiveContext,
        client: StoreClient,
        settings: pb.Settings,
        keyring: Keyring,
        clocks: WallClocks,
        status: ArchiveStatus,
        timeline: pb.Timeline,
        end: TimelineEnd,
    ) -> None:
        """Prepares to append to `timeline`, whose last stored segment is described by `end`. The
        session updates the caller's `status` object as it runs.
        """
        self._context = context
        self._limits = context.limits
        self._client = client
        self._settings = settings
        self._clocks = clocks
        self._status = status
        self._timeline = timeline
        self._key = keyring.require(settings.key_id)
        self._keyring = Keyring([self._key])
        self._all_keys = keyring
        self._now = context.environment.now
        self._spool = UploadSpool(context, client, clocks)
        self._writer = SegmentWriter(
            context, timeline, self._key, end.last_valid_segment, self._spool, clocks
        )
        self._checker = ChainChecker(timeline.name, self._keyring, context.limits)
        self._starts_without_base = status.needs_base_backup or not end.has_base_backup
        self._corrupt_bases: set[ObjectInfo] = set()
        self._is_stopped = False
        self._check_lock = asyncio.Lock()
        self._last_check: ChainCheckResult | None = None
        self._checked_at = -inf
        self._errors_by_task: dict[str, str] = {}
        """The latest error message of each failing background task, by task name. An entry is
        removed when its task succeeds.
        """
        self._first_segment_queued = asyncio.Event()
        self._base_backup_requested = asyncio.Event()
        self._stored_seal = 0, ""
        """The version and the name of the last seal that this session has stored."""
        self._base_sequence = 0
        self._next_base_backup_at = inf
        self._rival_timelines: list[str] = []
        """The names of the timelines that `rusd doctor` warns of: see `Catalog.rival_timelines`."""

    async def run(self) -> None:
        """Writes the archive until canceled: uploads changes, takes base backups, verifies the
        uploads and applies retention.

        Raises ConflictError and the errors of `SegmentWriter.cut`.
        """
        await self._run_with_upload_loop(
            self._write_segments_periodically,
            partial(self._repeat_with_retry, "check", self._check_periodically),
            partial(self._repeat_with_retry, "scrub", self._scrub_large_base),
            partial(self._repeat_with_retry, "base backup", self._take_base_when_due),
            partial(self._repeat_with_retry, "retention", self._apply_retention),
            self._hash_periodically,
            partial(self._repeat_with_retry, "seal", self._store_seal),
        )

    async def run_once(self) -> None:
        """Uploads the changes that this member has applied so far, and returns. Unlike `run`, it
        takes no base backup and applies no retention. Raises the same errors as `run`.
        """

        async def write() -> None:
            await self._writer.start()
            await self._upload_applied_changes()
            self._status.needs_base_backup = self._needs_base_backup

        await self._run_with_upload_loop(write)

    async def flush(self) -> None:
        """Waits until everything applied so far is restorable. `run` must be running."""
        await self._first_segment_queued.wait()
        await self._upload_applied_changes()
        while self._needs_base_backup:
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _upload_applied_changes(self) -> None:
        cut = await self._writer.cut(is_forced=True)
        await self._spool.wait_uploaded(cut.upload.segment.header.sequence)

    async def _run_with_upload_loop(self, *jobs: Callable[[], Awaitable[None]]) -> None:
        """Runs `jobs` concurrently with the segment upload loop. As soon as any of them returns or
        raises, cancels the rest and stops the session.
        """
        await self._context.run_in_thread(self._reset_directory)
        tasks = [asyncio.ensure_future(job()) for job in (self._spool.run, *jobs)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            next(task for task in tasks if task in done).result()
        finally:
            self._is_stopped = True
            self._writer.close()
            self._context.counters.spooled_bytes = 0
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _reset_directory(self) -> None:
        shutil.rmtree(self._context.temporary_dir, ignore_errors=True)
        self._context.temporary_dir.mkdir(0o700, exist_ok=True)

    async def _repeat_with_retry(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        def pause_after(error: Exception | None) -> float:
            if error is None:
                return 0
            if isinstance(error, ConflictError) or not isinstance(error, _RETRIED_ERRORS):
                raise error
            if name == "retention" and name not in self._errors_by_task:
                self._context.log.warn("the archive's retention failed", error=str(error))
            self._errors_by_task[name] = str(error)
            return self._limits.retry_interval_s

        await self._first_segment_queued.wait()
        await repeat(step, pause_after)

    # The archive's health, as this session knows it.

    @property
    def _is_chain_intact(self) -> bool:
        """Whether the archive is restorable up to its newest segment: the last check found a valid
        base backup and no missing changes, and this session has skipped no changes since.
        """
        checked = self._last_check
        return (
            checked is not None
            and checked.base is not None
            and not checked.failure
            and checked.base.base.first_sequence > self._writer.last_gap_sequence
        )

    @property
    def _needs_base_backup(self) -> bool:
        """Whether a new base backup is required, because there is no usable one or changes after it
        are missing from the archive.
        """
        if self._last_check is None:
            return self._starts_without_base or bool(self._writer.last_gap_sequence)
        return not self._is_chain_intact

    @property
    def store_error(self) -> str:
        """The current error of uploading segments, checking the archive or taking a base backup;
        empty if none of them is failing.
        """
        return (
            self._spool.error
            or self._errors_by_task.get("check")
            or self._errors_by_task.get("seal")
            or self._errors_by_task.get("base backup", "")
        )

    def update_status(self) -> None:
        """Copies the session's current failure and newest restorable point into the `ArchiveStatus`
        that was passed to the constructor.
        """
        status = self._status
        checked = self._last_check
        uploaded = self._spool.last_uploaded
        status.needs_base_backup = self._needs_base_backup
        if failure := self.store_error or self._errors_by_task.get("listing"):
            status.failure = failure
        elif checked is not None:
            gap = checked.failure or "history was compacted before it was archived"
            status.failure = "" if self._is_chain_intact else f"{gap}; taking a base backup"
        is_checked = self._now() - self._checked_at <= self._limits.max_check_age_s
        if (
            self._is_chain_intact
            and is_checked
            and uploaded is not None
            and "check" not in self._errors_by_task
        ):
            status.set_recovery_point(uploaded.segment.header, uploaded.up_to_date_at)

    def findings(self) -> Iterator[Finding]:
        """Yields `rusd doctor` warnings for archive problems that do not stop archiving: ambiguous
        timelines, failing retention and clock skew.
        """
        if self._rival_timelines:
            yield Problem.ARCHIVE_HAS_OTHER_TIMELINES.found(
                "the archive has other timelines "
                f"({', '.join(self._rival_timelines[:3])}), so a restore of this cluster "
                f"needs --timeline {self._timeline.name}"
            )
        if error := self._errors_by_task.get("retention"):
            yield Problem.ARCHIVE_RETENTION_FAILS.found(f"the archive's retention fails: {error}")
        ahead_s = self._writer.time_ms / 1000 - self._context.environment.time()
        if ahead_s > self._limits.heartbeat_interval_s and not self._clocks.skew:
            yield Problem.ARCHIVE_LABELS_AHEAD.found(
                f"the archive's time labels are {ahead_s:.0f} s ahead of its clock, so a restore "
                "to a recent time is refused until then"
            )
        if skew := self._clocks.skew:
            yield Problem.ARCHIVE_CLOCK_DIFFERS.found(
                f"its clock is {abs(skew):.0f} s {'ahead of' if skew > 0 else 'behind'} the object "
                "store's, so a restore to a time may be refused"
            )

    # Batching changes into segments, and hashing the state that they lead to.

    async def _write_segments_periodically(self) -> None:
        await self._writer.start()
        heartbeat_due = -inf
        interval = _FIRST_HEARTBEAT_S
        while True:
            before = self._writer.sequence
            started_at = self._now()
            cut = await self._writer.cut(is_forced=started_at >= heartbeat_due)
            if self._writer.sequence != before:
                has_changes = cut.upload.segment.header.content.size > 0
                interval = _FIRST_HEARTBEAT_S if has_changes else 2 * interval
                interval = min(interval, self._limits.heartbeat_interval_s)
                heartbeat_due = started_at + interval
            self._first_segment_queued.set()
            if self._needs_base_backup or started_at >= self._next_base_backup_at:
                self._base_backup_requested.set()
            await asyncio.sleep(max(0.0, started_at + _CUT_INTERVAL_S - self._now()))

    async def _hash_periodically(self) -> None:
        """Periodically hashes the member's keys, leases and auth data, and has the hash stored in
        the next segment. `rusd archive verify` compares a test restore with it.
        """
        interval = self._limits.min_digest_interval_s
        hashed = 0
        while True:
            await asyncio.sleep(interval)
            if (
                self._is_chain_intact
                and self._context.keyspace.consistent_index.log_index != hashed
            ):
                cut = await self._writer.cut(with_digest=True)
                started_at = self._now()
                assert cut.digest is not None
                self._writer.pending_digest = digest = await cut.digest
                interval = (self._now() - started_at) / _DIGEST_DUTY_CYCLE
                hashed = digest.index
                interval = min(
                    max(interval, self._limits.min_digest_interval_s), _MAX_DIGEST_INTERVAL_S
                )

    async def _store_seal(self) -> None:
        """Stores the sealed CAs unless the object store has the current ones. Then it waits for a
        change, or until the next check is due.
        """
        credentials = self._context.credentials
        name = self._timeline.name
        if version := credentials.seal_version():
            earlier = await self._client.run(lambda store: list_seals(store, name))
            if self._stored_seal != (version, max(earlier, default="")):
                started_at = self._now()
                sealed = await credentials.seal()
                busy_s = self._now() - started_at
                stored = await self._client.run(partial(add_seal, name, earlier, sealed))
                self._stored_seal = version, stored
                # Retention reports credentials that may not delete objects.
                with suppress(StoreError):
                    if earlier:
                        await self._client.run(partial(self._delete, names=earlier))
                await asyncio.sleep(_PAUSE_PER_SEALING_S * busy_s)
        self._errors_by_task.pop("seal", None)
        due_at = self._now() + self._limits.check_interval_s
        while credentials.seal_version() == version and self._now() < due_at:
            await asyncio.sleep(_CUT_INTERVAL_S)

    # Checking that the uploaded objects can be restored.

    async def _check_periodically(self) -> None:
        await self._check()
        await asyncio.sleep(self._limits.check_interval_s)

    async def _scrub_large_base(self) -> None:
        def sleep(seconds: float) -> None:
            if self._is_stopped:
                raise ArchiveError("this member no longer writes the timeline")
            self._context.environment.sleep(seconds)

        await asyncio.sleep(self._checker.large_base_interval_s)
        await self._client.run(partial(self._checker.scrub_large_base, sleep))

    async def _check(self) -> None:
        """Verifies that the object store holds an unbroken chain up to the last segment that this
        session uploaded, and updates the status. Raises ConflictError if another process has
        written segments.
        """
        async with self._check_lock:
            uploaded = self._spool.last_uploaded
            started_at = self._now()
            assert uploaded is not None
            own = uploaded.segment.header.sequence
            result = await self._client.run(self._checker.check)
            hashes = self._writer.header_hashes
            newest = result.last_restorable_segment
            if result.last_sequence > self._writer.sequence or (
                newest is not None
                and hashes.get(newest.header.sequence, newest.header_hash) != newest.header_hash
            ):
                raise ConflictError(f"another process has written to {self._timeline.name}")
            # Safety: report uploaded segments that have vanished from the end of the timeline. No
            # later segment follows them, so the chain check sees no gap.
            if result.last_sequence < own and not result.failure:
                missing = f"segment {result.last_sequence + 1} and later ones are missing"
                result = replace(result, failure=missing)
            self._writer.header_hashes = {each: hashes[each] for each in hashes if each >= own}
            self._errors_by_task.pop("check", None)
            self._apply_check_result(result, started_at)

    def _apply_check_result(self, result: ChainCheckResult, started_at: float) -> None:
        """Updates the archive status from `result`, the outcome of verifying the stored objects.
        Requests a new base backup if changes are missing.
        """
        status = self._status
        was_intact = self._last_check is None or not self._last_check.failure
        self._last_check = result
        self._checked_at = started_at
        status.checked_at = started_at
        offsets = self._clocks.offsets()
        if result.base is not None:
            status.last_base_backup_time = result.base.time / 1000
            age = max(0.0, self._now() + offsets.earliest - status.last_base_backup_time)
            if result.base.sequence != self._base_sequence:
                self._base_sequence = result.base.sequence
                self._next_base_backup_at = self._now() + self._settings.base_interval - age
        if result.failure:
            if was_intact and (result.has_manifest or status.recovery_point_at > -inf):
                self._context.remediation_log.record(
                    "archive-gap",
                    "the archive has a gap; taking a new base backup",
                    reason=result.failure,
                )
            header = (
                pb.Header()
                if result.last_restorable_segment is None
                else result.last_restorable_segment.header
            )
            until = header.complete_until / 1000 - offsets.latest
            status.set_recovery_point(
                header, until if header.complete_until else -inf, may_go_back=True
            )
            self._base_backup_requested.set()
        self.update_status()

    # Taking base backups, and running test restores.

    async def _take_base_when_due(self) -> None:
        await self._base_backup_requested.wait()
        if not self._needs_base_backup and self._now() < self._next_base_backup_at:
            self._base_backup_requested.clear()
            self._errors_by_task.pop("base backup", None)
            return
        if self._settings.verify and self._is_chain_intact:
            await self._run_test_restore()
        context = self._context
        follows_gap = not self._is_chain_intact
        context.log.info("taking a base backup for the archive")
        manifest = await take_base_backup(
            context, self._client, self._writer, self._spool, self._key, follows_gap
        )
        self._errors_by_task.pop("base backup", None)
        self._status.size_excluding_own_writes += manifest.content.size
        self._status.oldest_point_time = self._status.oldest_point_time or manifest.time / 1000
        await self._check()
        context.log.info(
            "the archive has a new base backup",
            timeline=manifest.timeline,
            index=manifest.end.index,
            revision=manifest.end.revision,
        )
        if not self._is_chain_intact:
            # Even with the new base backup, the archive cannot be restored up to its newest
            # segment. Wait, so that a store that loses objects does not cause one base backup after
            # another.
            await asyncio.sleep(self._limits.check_interval_s)

    async def _run_test_restore(self) -> None:
        """Runs `rusd archive verify` in another process."""
        context = self._context
        key_file = context.key_file if self._key.id else ""
        arguments = self._settings.url, key_file, self._timeline.name, str(context.temporary_dir)
        with closing(WorkerProcess("rusd.extensions.archive.verify", *arguments)) as worker:
            reader, _ = await worker.open_streams()
            output = await reader.read()
            failure = await asyncio.wrap_future(worker.failure)
        result = " ".join(output.decode(errors="replace").splitlines()[-3:]) or failure
        self._status.test_restore_failed = bool(failure)
        if self._status.test_restore_failed:
            text = "the archive's test restore failed"
            context.remediation_log.record("archive-unrestorable", text, error=result)
        else:
            context.log.info("the archive's test restore succeeded", result=result)

    # Applying the retention policy: deleting expired objects and merging small ones.

    async def _apply_retention(self) -> None:
        keep = self._settings.keep
        # Safety: delete nothing until a check has found the archive restorable up to its newest
        # segment. Otherwise the old backups might be the only ones that can be restored.
        while not self._is_chain_intact:
            await asyncio.sleep(_CUT_INTERVAL_S)
        time = self._clocks.steady_time(min(_MIN_STABLE_CLOCK_S, keep))
        # Safety: a cutoff of -inf expires no history. It is used if no retention period is set
        # (`keep` is 0), or if the clock may just have jumped ahead (`time` is None).
        cutoff = time - keep if keep and time is not None else -inf
        written = self._context.counters.written_bytes
        try:
            self._rival_timelines, listing = await self._client.run(self._list_timelines)
        except ListingLimitError as error:
            # A restore could not list the archive either, so report this as a failure of the whole
            # archive, and not only of its retention.
            self._errors_by_task["listing"] = str(error)
            raise
        self._errors_by_task.pop("listing", None)
        self._status.size_excluding_own_writes = listing.size - written
        self._status.oldest_point_time, deleted = await self._client.run(
            partial(self._expire_and_merge, listing, cutoff)
        )
        self._errors_by_task.pop("retention", None)
        if deleted:
            self._context.log.info("deleted old objects of the archive", objects=deleted)
        await asyncio.sleep(
            max(_CUT_INTERVAL_S, min(self._limits.retention_interval_s, keep or inf))
        )

    def _list_timelines(self, store: ObjectStore) -> tuple[list[str], TimelineListing]:
        """Lists the whole archive. Returns the names of the rival timelines, and the objects of the
        timeline that this session writes.
        """
        catalog = Catalog(store, self._all_keys)
        name = self._timeline.name
        own = catalog.timelines.get(name)
        rivals = catalog.rival_timelines(self._timeline, self._limits.max_recovery_point_age_s)
        listing = TimelineListing(name) if own is None else own.listing
        return [each.name for each in rivals], listing

    def _expire_and_merge(
        self, listing: TimelineListing, cutoff: float, store: ObjectStore
    ) -> tuple[float, int]:
        """Deletes the objects that are only needed to restore to before the Unix time `cutoff`, and
        merges small segment objects.

        Returns the Unix time of the oldest remaining base backup, and the number of deleted
        objects.
        """
        bases = read_base_backups(store, self._keyring, listing).valid
        expired = expired_objects(listing, bases, cutoff, partial(self._has_intact_data, store))
        if expired:
            self._delete(store, expired)
        gone = set(expired)
        listing.segments = [each for each in listing.segments if each.info.name not in gone]
        kept = [each.manifest.time for each in bases if each.manifest_object.info.name not in gone]
        merged = merge_segments(
            store, self._keyring, listing, partial(self._delete, store), self._limits
        )
        return min(kept, default=0) / 1000, len(expired) + merged

    def _delete(self, store: ObjectStore, names: list[str]) -> None:
        # This runs on a thread, which continues after its task is canceled. Once this member has
        # stopped writing the archive, another cluster may have taken the timeline over, so nothing
        # may be deleted.
        if self._is_stopped:
            raise ArchiveError("this member no longer writes the timeline")
        store.delete(names)

    def _has_intact_data(self, store: ObjectStore, base: BaseBackup) -> bool:
        if base.data_object.info not in self._corrupt_bases:
            try:
                verify_base_backup_data(store, base.data_object.info.name, base.manifest.content)
            except OBJECT_ERRORS:
                self._corrupt_bases.add(base.data_object.info)
        return base.data_object.info not in self._corrupt_bases


def has_base_backup(timeline: str, store: ObjectStore) -> bool:
    """Returns whether the store lists a base backup of a timeline.

    Blocks. Raises StoreError and ArchiveError.
    """
    return bool(list_base_backups(store, timeline).manifests)


async def flush_without_leader(
    context: ArchiveContext,
    client: StoreClient,
    settings: pb.Settings,
    keyring: Keyring,
    clocks: WallClocks,
    status: ArchiveStatus,
) -> None:
    """Uploads this member's applied but unarchived changes at shutdown, when no leader will archive
    them. It needs no quorum.

    That is safe on any member: applied entries are committed, and the caller holds the
    `WriterLock`. Raises StoreError, ArchiveError and what `ArchiveSession.run` raises.
    """
    timeline = context.timeline
    if new_timeline_reason(context, timeline, settings):
        raise ArchiveError("the cluster has not started its timeline")
    end = await client.run(partial(read_timeline_end, keyring, timeline))
    if end.last_valid_segment is None or not end.is_intact:
        raise ArchiveError("the timeline's last segment is missing or invalid")
    position = end.last_valid_segment.header.end
    applied = context.keyspace.consistent_index.log_index
    if position.index <= applied and not matches_applied_log(context, position):
        raise ArchiveError("the timeline has another history")
    if position.index < applied:
        session = ArchiveSession(
            context=context,
            client=client,
            settings=settings,
            keyring=keyring,
            clocks=clocks,
            status=status,
            timeline=timeline,
            end=end,
        )
        await session.run_once()
    if status.needs_base_backup or not end.has_base_backup:
        raise ArchiveError("the newest changes need a base backup, which is not complete")

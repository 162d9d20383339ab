"""Coordinates the cluster's continuous backup archive. This runs on every member.

The settings come from `rusd.maintenance.cluster_settings`. Members record commit times, and keep
unarchived history (`history_hold.py`). The leader writes the archive (`leader.py`), and followers
copy its status (`status_relay.py`) and test whether they could take over. A cluster without an
archive runs no task here, and loads none of the optional packages.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rusd.config import Config, ConfigError
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.extensions.archive.clock import WallClocks
from rusd.extensions.archive.context import ArchiveContext, StoreClient
from rusd.extensions.archive.errors import ArchiveError, ConflictError
from rusd.extensions.archive.history_hold import HistoryHold
from rusd.extensions.archive.objectstore.connect import check_settings
from rusd.extensions.archive.objectstore.interface import StoreError
from rusd.extensions.archive.status import ArchiveStatus
from rusd.extensions.archive.status_relay import StatusRelay
from rusd.extensions.archive.writer_lock import WriterLock
from rusd.maintenance.setting_table import ARCHIVE_URL, NO_ARCHIVE
from rusd.node.leadership.policy import LeadershipPolicy
from rusd.node.leadership.ranking import TransferReason
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.pb import archive_pb2 as pb
from rusd.pb.overview_pb2 import Archive
from rusd.runtime.backoff import Backoff
from rusd.runtime.tasks import BackgroundTasks, repeat, wait_until
from rusd.runtime.version_guard import VersionMismatchError, import_same_version
from rusd.storage.quarantine import is_own_archive, is_quarantined_data, record_own_archive

if TYPE_CHECKING:
    from rusd.extensions.archive.codec import Keyring
    from rusd.extensions.archive.leader import ArchiveSession

_LEADER_MODULES: Final = ("rusd.extensions.archive.leader", "rusd.extensions.archive.takeover")
"""The modules that write the backup archive. They need large packages, so they are imported on
first use.
"""
_MAX_COMPARISON_WAIT_S: Final = 5.0
"""How long a starting member waits for the archive to be compared with its cluster's history. A
slow store must not keep it from serving.
"""
_LEADER_TRANSFER_WAIT_TICKS: Final = 3
"""For how many ticks a new leader that could not use the archive waits before it tries to write, so
that leadership can first move to a member that can.
"""
_FLUSH_TIMEOUT_S: Final = 5.0
"""The time limit for archiving the remaining changes at shutdown. It is short because Docker kills
a container 10 s after SIGTERM.
"""
_WRITE_ERRORS: Final = (
    ArchiveError,
    OSError,
    StoreError,
    *UNCONFIRMED_READ_ERRORS,
)


def import_leader_modules() -> None:
    """Imports the modules that write the archive. Raises ImportError and VersionMismatchError."""
    for module in _LEADER_MODULES:
        import_same_version(module)


def load_keyring(config: Config) -> "Keyring | None":
    """Validates this member's `--archive-*` flags, and loads the keys from `--archive-key-file`.

    Returns None if the member has neither an archive URL nor a key file. Raises ConfigError.
    """
    has_url = config.archive_url not in ("", NO_ARCHIVE)
    if not has_url and not config.archive_key_file:
        return None
    if config.archive_base_interval <= 0:
        raise ConfigError("--archive-base-interval must be positive")
    try:
        from rusd.extensions.archive.codec import Keyring

        if has_url:
            check_settings(config.archive_url)
        return Keyring.load(config.archive_key_file)
    except (ArchiveError, StoreError) as error:
        raise ConfigError(str(error)) from None


class Archiver:
    """Runs the continuous backup tasks on one member: writing the archive while it is the leader,
    and monitoring the archive while it is a follower.
    """

    def __init__(
        self,
        config: Config,
        keyring: "Keyring | None",
        context: ArchiveContext,
        leadership: LeadershipPolicy,
    ) -> None:
        """Registers the archive's peer RPC handlers and callbacks; `start` starts the tasks.
        `keyring` is the result of `load_keyring`.
        """
        self._context = context
        self._limits = context.limits
        self._replica = context.replica
        self._log = context.log
        self._now = context.environment.now
        self._time = context.environment.time
        self._keyring = keyring
        self._config = config
        self._cluster_settings = context.cluster_settings
        self._cluster_settings.archive_key_id = keyring.keys[0].id if keyring else b""
        self._cluster_settings.validators[ARCHIVE_URL] = self._validate_url
        self._relay = StatusRelay(context, self.report, self._can_write)
        self._hold = HistoryHold(context)
        self._lock = WriterLock(context)
        self._has_agreed = False
        """Whether this member has seen the archive agree with its cluster since it started."""
        self.counters = context.counters
        self._logged_failure = self._status.failure
        self._clocks = WallClocks(self._now, self._time)
        self._client: StoreClient | None = None
        self._session: ArchiveSession | None = None
        self._local_failure = ""
        """Why this member is unable to write the archive, such as a missing package, key or object
        store access; empty if no such problem is known.
        """
        self._timeline_start_times: deque[float] = deque(maxlen=3)
        self._tasks = BackgroundTasks()
        self._is_started = False
        leadership.register_problem(TransferReason.ARCHIVE_ACCESS, self._lacks_access)
        leadership.register_problem(
            TransferReason.ARCHIVE_ERRORS, self._has_write_errors, self._limits.transfer_hold_s
        )
        context.replicated_state.on_change.append(self._on_change)
        self._replica.on_ready_leader.append(self._on_became_leader)

    @property
    def settings(self) -> pb.Settings:
        """The cluster's archive settings; empty if it has no archive."""
        return self._context.settings

    @property
    def timeline(self) -> str:
        """The name of the archive timeline (sequence of backups and changes) that the cluster
        writes to; empty if there is none yet.
        """
        return self._context.timeline.name

    @property
    def _status(self) -> ArchiveStatus:
        return self._relay.status

    def start(self) -> None:
        """Starts the background archiving tasks. If no archive is configured, they start as soon as
        one is.
        """
        self._disable_if_quarantined()
        self._is_started = True
        self._on_change()

    def _disable_if_quarantined(self) -> None:
        """Turns the archive off if quarantined data runs as a cluster of its own, without flags."""
        config = self._config
        url = self.settings.url
        data_dir = Path(config.data_dir)
        is_alone = self._replica.raw.conf_state.voters == (self._replica.id,)
        is_quarantined = is_quarantined_data(data_dir)
        if is_quarantined and config.archive_url:
            record_own_archive(data_dir, config.archive_url)
        if (
            url
            and not config.archive_url
            and (config.force_new_cluster or is_alone)
            and is_quarantined
            and not is_own_archive(data_dir, url)
        ):
            # Safety: quarantined data carries its cluster's archive settings. As a cluster of its
            # own, it would add a timeline with stale or corrupt data to that cluster's archive.
            self._cluster_settings.disown_archive()
            self._log.warn(
                "turning the archive off, because this data comes from quarantine; to back it up,"
                " pass --archive-url",
                url=url,
            )

    async def _validate_url(self, url: str) -> None:
        """Raises ValueError if `rusd config set` must reject `url`."""
        if url == NO_ARCHIVE:
            return
        context = self._context
        data_dir = Path(self._config.data_dir)
        try:
            await context.run_in_thread(partial(check_settings, url))
            await context.run_in_thread(import_leader_modules)
        except (StoreError, VersionMismatchError) as error:
            raise ValueError(str(error)) from None
        from rusd.extensions.archive.witness import check_new_url

        await check_new_url(context, url)
        # The operator chooses this archive for this data, as with `--archive-url`.
        if await context.run_in_thread(partial(is_quarantined_data, data_dir)):
            await context.run_in_thread(partial(record_own_archive, data_dir, url))

    async def wait_until_compared(self) -> None:
        """Waits briefly until the leader has compared the archive with the cluster's history, so
        that members which have lost changes serve no client.
        """
        if self.settings.url and not self._context.role.is_standby:
            with suppress(TimeoutError, *UNCONFIRMED_READ_ERRORS):
                async with asyncio.timeout(_MAX_COMPARISON_WAIT_S):
                    await self._relay.wait_until_compared()
                    await self._context.reads.confirm()

    def _on_change(self) -> None:
        is_needed = self.settings.url or self._cluster_settings.wanted_archive_url
        if self._is_started and is_needed and not self._tasks:
            for job in (self._record_commit_time, self._run_role, self._supervise):
                self._tasks.start(repeat(job, self._pause_after))

    def _on_became_leader(self) -> None:
        raw = self._replica.raw
        applied = self._context.keyspace.consistent_index.log_index
        if self._tasks and raw.commit == applied:
            # This member has just applied the first entry of its term, so a quorum has
            # confirmed it as the leader. It has also applied every other committed entry. Record
            # that it lacks no change that was committed before now.
            self._context.commit_times.confirm_up_to_date(self._now())

    def _pause_after(self, error: Exception | None) -> float:
        if error is None:
            return 0
        self._status.failure = f"internal error: {error!r}"
        self._log.error("an archive task failed; restarting it", error=error)
        return self._limits.max_backoff_s

    # The archive's status, for status reports and `rusd doctor`.

    def report(self) -> Archive | None:
        """Returns the archive's status (URL, newest restorable point, failures) as this member
        knows it; None if no archive is configured.
        """
        settings = self.settings
        if not settings.url:
            if not (url := self._cluster_settings.wanted_archive_url):
                return None
            failure = "the members have not agreed on its settings yet"
            return Archive(url=url, failure=failure)
        if self._session is not None:
            self._session.update_status()
        report = self._status.encode(
            self._now(), self._time(), self.counters.written_bytes, self._limits
        )
        if not report.failure and self._relay.is_stale:
            report.failure = "this member has no contact with a leader that writes the archive"
        if not self._context.role.has_complete_copy:
            report.failure = "archiving starts when the standby has copied its source"
        report.url = settings.url
        report.encrypted = bool(settings.key_id)
        report.member_failure = self._local_failure
        return report

    def findings(self) -> Iterator[Finding]:
        """Yields `rusd doctor` findings for archive problems on this member, such as missing object
        store access. `report` covers cluster-wide failures.
        """
        if self._local_failure:
            yield Problem.ARCHIVE_UNWRITABLE.found(
                f"it cannot write the cluster's archive: {self._local_failure}"
            )
        if self._session is not None:
            yield from self._session.findings()

    async def _record_commit_time(self) -> None:
        """Performs a linearizable read, records its start time, and waits for the next tick.

        Entries that are applied later must have been committed after that time, which gives
        restore-to-time a lower bound.
        """
        started_at = self._now()
        if self.settings.url:
            with suppress(*UNCONFIRMED_READ_ERRORS):
                await self._context.reads.confirm()
                self._context.commit_times.confirm_up_to_date(started_at)
        await asyncio.sleep(max(0.0, started_at + self._limits.tick_s - self._now()))

    # Writing the archive as the leader, or testing access to it as a follower.

    async def _run_role(self) -> None:
        """Runs `_lead` if this member is the leader and `_follow` otherwise, until leadership or
        the archive settings change.
        """
        context = self._context
        settings, is_leading, _ = role = self._role()
        changed = wait_until(
            lambda: self._role() != role,
            context.replicated_state.on_change,
            context.role.on_change,
            self._replica.on_leader_change,
            self._replica.on_ready_leader,
        )
        if not settings.url:
            self._relay.compared.set()
            await changed
            return
        task = asyncio.ensure_future((self._lead if is_leading else self._follow)(settings))
        waiting = asyncio.ensure_future(changed)
        try:
            await asyncio.wait([task, waiting], return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()
            task.cancel()
            await asyncio.wait([task, waiting])
        if not task.cancelled():
            task.result()
        if (self.settings.url, self.settings.key_id) != (settings.url, settings.key_id):
            self._relay.status = ArchiveStatus()
            self._local_failure = ""

    def _role(self) -> tuple[pb.Settings, bool, int]:
        # The leader of a standby runs `_lead` only while its copy is complete, because a partly
        # seeded keyspace must never be restored.
        is_leading = self._replica.is_ready_leader and self._context.role.has_complete_copy
        return self.settings, is_leading, self._replica.raw.term if is_leading else 0

    async def _connect(self, settings: pb.Settings) -> "tuple[StoreClient, Keyring]":
        """Returns an object store client for `settings.url`, and this member's encryption keys.
        Raises ArchiveError if another rusd version is installed or the keys do not fit `settings`.
        """
        try:
            await self._context.run_in_thread(import_leader_modules)
        except VersionMismatchError as error:
            raise ArchiveError(str(error)) from None
        from rusd.extensions.archive.codec import Keyring

        keyring = self._keyring or Keyring()
        if settings.key_id and keyring.find(settings.key_id) is None:
            if line := keyring.commented_out.get(settings.key_id):
                raise ArchiveError(
                    f"the archive is encrypted with the key that is commented out on line {line} of"
                    " --archive-key-file. Restore that line, without its # and below the current"
                    " key, or restart the other members with this key file too"
                )
            raise ArchiveError(
                "the archive is encrypted, and this member lacks the key: set --archive-key-file"
            )
        if not settings.key_id and self._cluster_settings.archive_key_id:
            raise ArchiveError("it has a key, and the cluster has not started to encrypt yet")
        if self._client is None or self._client.url != settings.url:
            if self._client is not None:
                self._client.close()
            # A `file://` URL names a directory. Create that directory only if this member's flag or
            # a stored setting names it, and the cluster's current timeline (its archived history)
            # is not stored there. If the timeline is stored there, the directory has existed
            # before, so its absence means that its volume is not mounted.
            wanted_url = self._cluster_settings.wanted_archive_url
            may_create = wanted_url == settings.url != self._context.timeline.url
            self._client = StoreClient(self._context, settings.url, may_create)
        return self._client, keyring

    async def _lead(self, settings: pb.Settings) -> None:
        if not self._cluster_settings.is_archive_settled:
            await self._cluster_settings.attempted.wait()
        if self._local_failure and not self._replica.is_only_voter:
            # This member is the leader, but has recently been unable to use the archive, perhaps
            # because it sees a different store at the URL. Wait before writing, so that leadership
            # can first be transferred to a member that has access.
            await asyncio.sleep(_LEADER_TRANSFER_WAIT_TICKS * self._limits.tick_s)
        random = self._context.environment.random
        backoff = Backoff(self._limits.tick_s / 4, self._limits.max_backoff_s, random)
        while True:
            started_at = self._now()
            try:
                await self._run_session(settings)
            except ConflictError as error:
                # A conflict is expected after a failover, when the previous leader's last upload
                # may still arrive. The next session reads the archive's end again.
                self._log.warn("the archive has another writer; reading it again", error=str(error))
                await self._limit_new_timelines(str(error))
            except _WRITE_ERRORS as error:
                self._status.failure = str(error) or type(error).__name__
                self._relay.compared.set()
            if self._now() - started_at > 2 * self._limits.max_backoff_s:
                backoff.reset()
            await asyncio.sleep(next(backoff))

    async def _limit_new_timelines(self, reason: str) -> None:
        """Rate-limits new archive timelines: sleeps if this member has started three recently, and
        reports `reason` as the archive's failure meanwhile.

        Each forged object can force a new timeline, and with it a full base backup.
        """
        started = self._timeline_start_times
        now = self._now()
        if (
            len(started) == started.maxlen
            and now - started[0] < 4 * self._limits.new_timeline_interval_s
        ):
            self._status.failure = reason
            await asyncio.sleep(started[-1] + self._limits.new_timeline_interval_s - now)

    async def _run_session(self, settings: pb.Settings) -> None:
        try:
            client, keyring = await self._connect(settings)
        except ArchiveError as error:
            self._local_failure = str(error)
            raise ArchiveError(f"the leader cannot write the archive: {error}") from None
        from rusd.extensions.archive.leader import ArchiveSession
        from rusd.extensions.archive.takeover import take_over_archive

        self._local_failure = ""
        context = self._context
        previous = self.timeline
        try:
            await self._lock.acquire_as_leader()
            timeline, end = await take_over_archive(
                context, client, settings, keyring, has_agreed=self._has_agreed
            )
            self._has_agreed = True
            self._relay.compared.set()
            if timeline.name != previous:
                self._timeline_start_times.append(self._now())
            if timeline.name != self._status.timeline:
                self._relay.status = ArchiveStatus()
            self._session = ArchiveSession(
                context=context,
                client=client,
                settings=settings,
                keyring=keyring,
                clocks=self._clocks,
                status=self._status,
                timeline=timeline,
                end=end,
            )
            await self._session.run()
        finally:
            self._session = None
            self._lock.release()

    async def _follow(self, settings: pb.Settings) -> None:
        """Periodically tests, on a follower, whether this member could write the archive if it
        became the leader. The test only reads from the object store.
        """
        next_probe = -inf
        while True:
            if self._now() >= next_probe or self._status.failure or self._local_failure:
                next_probe = self._now() + self._limits.probe_interval_s
                self._set_local_failure(await self._probe_store_access(settings))
            await asyncio.sleep(2 * self._limits.tick_s)

    async def _probe_store_access(self, settings: pb.Settings) -> ArchiveError | StoreError | None:
        try:
            client, _ = await self._connect(settings)
            from rusd.extensions.archive.leader import has_base_backup

            if timeline := self.timeline:
                has_base = self._status.timeline == timeline and not self._status.failure
                if not await client.run(partial(has_base_backup, timeline)) and has_base:
                    return ArchiveError(
                        f"it does not see the cluster's base backups at {settings.url}"
                    )
        except (ArchiveError, StoreError) as error:
            return error
        return None

    def _set_local_failure(self, error: ArchiveError | StoreError | None) -> None:
        reason = str(error or "")
        if reason and reason != self._local_failure:
            # A failure to open or use the object store is only a warning, because the whole store
            # may be down, which the leader reports too. Any other failure, such as a missing
            # encryption key, is logged as an error.
            log = self._log.warn if isinstance(error, StoreError) else self._log.error
            log("this member cannot write the cluster's archive", reason=reason)
        self._local_failure = reason

    # Following the archive's status, and logging its changes.

    async def _supervise(self) -> None:
        self._context.commit_times.record_applied()
        if self.settings.url:
            await self._relay.refresh()
            self._has_agreed |= bool(self._status.timeline)
            self._log_status()
        self._hold.update(self._status)
        await asyncio.sleep(self._limits.tick_s)

    def _log_status(self) -> None:
        report = self.report()
        failure = "" if report is None else report.failure
        is_starting = self._status.recovery_point_at == -inf and not self.counters.failures
        session = self._session
        if self._replica.is_ready_leader and failure != self._logged_failure:
            if failure and (not is_starting or session is None or session.store_error):
                self._log.warn("archiving is failing", reason=failure)
            elif not failure:
                self._log.info("the archive is up to date", timeline=self._status.timeline)
            self._logged_failure = failure

    def _can_write(self) -> bool:
        return self._is_started and not self._local_failure

    def _lacks_access(self) -> bool:
        return bool(self._local_failure and self.settings.url)

    def _has_write_errors(self) -> bool:
        if self._lacks_access():
            return True
        error = self._status.failure if self._session is None else self._session.store_error
        return bool(error and self._replica.is_ready_leader and self.settings.url)

    # Archiving the remaining changes when the member shuts down.

    async def stop(self) -> None:
        """Archives what this member has applied, within `_FLUSH_TIMEOUT_S`, and stops the tasks."""
        if self._tasks and self.settings.url and self._cluster_settings.is_archive_settled:
            errors: list[str] = []
            try:
                async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                    # Safety: upload the remaining changes before stopping, or the archive would
                    # lack the last writes.
                    await self._flush(errors)
                    await self._finish_uploads()
            except TimeoutError:
                reason = self._status.failure or "the object store is too slow"
                errors.append("another member is writing" if self._lock.is_contended else reason)
            if errors:
                self._report_unflushed(errors[0])
        self._cancel_tasks()
        await self._lock.close()
        await self.cancel()

    async def cancel(self) -> None:
        """Stops the background archiving tasks immediately, without archiving the remaining
        changes.
        """
        self._cancel_tasks()
        if self._client is not None:
            # Close the store before awaiting the tasks. That frees the threads that are blocked on
            # the store, and a cancelled base backup needs a thread for its cleanup.
            self._client.close()
            self._client = None
        for upload in self._context.uploads:
            upload.cancel()
        await asyncio.gather(*self._tasks, *self._context.uploads, return_exceptions=True)

    async def _finish_uploads(self) -> None:
        """Stops the tasks, and waits for the upload in progress. Closing the store would abandon
        it, and it could then arrive after a later one.
        """
        self._cancel_tasks()
        while self._context.uploads:
            await asyncio.wait(self._context.uploads)

    def _cancel_tasks(self) -> None:
        self._is_started = False
        self._lock.release()
        for task in self._tasks:
            if not task.cancelling():
                task.cancel()

    async def _flush(self, errors: list[str]) -> None:
        """Archives the remaining changes at shutdown. On failure, appends the reason to
        `errors`.
        """
        settings = self.settings
        context = self._context
        if (session := self._session) is not None:
            flushing = asyncio.ensure_future(session.flush())
            try:
                while self._session is session and not flushing.done():
                    await asyncio.wait([flushing], timeout=self._limits.tick_s / 10)
                if flushing.done() and flushing.exception() is None:
                    return None
            finally:
                flushing.cancel()
        elif await self._relay.will_leader_archive():
            return None
        await self._finish_uploads()
        await self.cancel()
        while True:
            if not await self._lock.try_acquire():
                if await self._relay.will_leader_archive():
                    return None
                continue
            try:
                client, keyring = await self._connect(settings)
                from rusd.extensions.archive.leader import flush_without_leader

                arguments = settings, keyring, self._clocks, self._status
                return await flush_without_leader(context, client, *arguments)
            except ConflictError:
                # A member that this one cannot reach has written the segment first.
                await asyncio.sleep(context.environment.random.uniform(0, self._limits.tick_s / 4))
            except _WRITE_ERRORS as error:
                return errors.append(str(error))

    def _report_unflushed(self, reason: str) -> None:
        keyspace = self._context.keyspace
        if self._status.index == keyspace.consistent_index.log_index:
            return
        self._log.warn(
            "stopping before the archive has all changes; keep this member's data directory",
            reason=reason,
            archived_revision=self._status.revision,
            revision=keyspace.revision,
            archived_index=self._status.index,
            index=keyspace.consistent_index.log_index,
        )

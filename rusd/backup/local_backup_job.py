"""Takes the local backups of a member from `rusd init`, and deletes old ones.

* A backup is due an hour after the last one, if a key has changed. The default retention keeps an
  hour of history, so consecutive backups together have every revision.
* Backups are deleted by count and by space, never by age. So a wrong clock cannot delete them,
  and an idle cluster keeps its last ones.
* After a change of the CAs or of the recovery key, all of them get a new seal, like the archive.
* They give way to the database: while the disk is short of space, the oldest is deleted.
* None is taken before the upgrade to this release is finalized. After a rollback, the previous
  release would never delete them, and they would keep their space.
"""

import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from math import inf
from pathlib import Path
from typing import Final, TypeVar

from rusd.backup.local_backups import (
    LocalBackup,
    create_local_backup,
    delete_local_backup,
    read_descriptions,
    remove_unfinished,
)
from rusd.backup.writer import attach_seal
from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.maintenance.cluster_settings import ClusterSettings
from rusd.maintenance.job import MemberJob, Parts
from rusd.maintenance.revision_times import RevisionTimeIndex
from rusd.maintenance.setting_table import LOCAL_BACKUP_SHARE, SETTINGS
from rusd.mvcc.store.errors import UnknownTimeError
from rusd.node.credential_hooks import CredentialHooks
from rusd.runtime.files import exists
from rusd.runtime.metric_family import MetricFamily, gauge
from rusd.runtime.time_format import format_utc_time
from rusd.statemachine.entry import RequestKind
from rusd.storage.datadir import MemberFile, temporary_checkpoint_dir
from rusd.storage.wal import reserved_bytes

T = TypeVar("T")

_POLL_INTERVAL_S: Final = 1.0
_INTERVAL_S: Final = 59 * 60.0
"""A little under an hour, so that a backup begins before the revision at which the last ended."""
_RETRY_INTERVAL_S: Final = 60.0
_MEASURE_INTERVAL_S: Final = 10.0
_MAX_LAG_S: Final = 60
_HOURLY_BACKUPS: Final = 25
_DAILY_BACKUPS: Final = 7
_MIN_DAILY_GAP_S: Final = 23.5 * 3600
_MAX_HEADROOM_BYTES: Final = 1 << 30
"""More than a member writes between two polls. A small disk keeps an eighth of its size free."""


def surplus_backups(backups: Sequence[LocalBackup]) -> list[LocalBackup]:
    """Returns those of `backups`, which are oldest first, that are neither hourly nor daily."""
    older = backups[:-_HOURLY_BACKUPS]
    daily: list[LocalBackup] = []
    for each in older:
        # The clock may have been set back between two backups.
        if not daily or abs(each.time - daily[-1].time) >= _MIN_DAILY_GAP_S:
            daily.append(each)
    return [each for each in older if each not in daily[-_DAILY_BACKUPS:]]


class LocalBackupJob(MemberJob):
    """Keeps this member's local backups. It does nothing in a cluster that has only flags."""

    def __init__(
        self,
        parts: Parts,
        settings: ClusterSettings,
        times: RevisionTimeIndex,
        credentials: CredentialHooks,
    ) -> None:
        super().__init__(parts)
        self._settings = settings
        self._times = times
        self._credentials = credentials
        self._now = parts.environment.now
        self._thread = parts.environment.create_executor(1, "local-backup")
        self._file_sizes: dict[LocalBackup, dict[int, int]] = {}
        """The bytes of each backup's files by inode, oldest backup first."""
        self._is_loaded = False
        self._trust_id = ""
        """The `CredentialHooks.trust_id` of all backups' seals. A restart forgets it."""
        self._used_bytes = 0
        self._measure_at = self._due_at = self._retry_at = -inf
        self._pending_since: float | None = None
        """Since when a backup has been due, by the monotonic clock."""
        self._problem = ""
        if parts.config.pki_dir:
            self._every(_POLL_INTERVAL_S, self.poll)

    @property
    def backups(self) -> list[LocalBackup]:
        """The backups of this member's history, oldest first."""
        return list(self._file_sizes)

    async def revision_at(self, seconds: int) -> int:
        """Returns the revision at a Unix time. Raises UnknownTimeError and OSError."""
        try:
            return self._times.revision_at(seconds)
        except UnknownTimeError:
            backup = next((each for each in self.backups if each.time >= seconds), None)
            if backup is None:
                raise
        path = backup.path / MemberFile.REVISION_TIMES.file_name
        parts = self._keyspace, self._thread, self._environment
        return (await self._run(lambda: RevisionTimeIndex(path, *parts))).revision_at(seconds)

    @asynccontextmanager
    async def current_checkpoint(self) -> AsyncIterator[Path]:
        """Yields a temporary checkpoint of the database as it is now. Raises OSError."""
        with ExitStack() as stack:
            path = stack.enter_context(temporary_checkpoint_dir(self._engine.path.parent))
            await self._run(lambda: self._engine.checkpoint(path))
            yield path
            await self._run(lambda: shutil.rmtree(path))

    async def poll(self) -> None:
        """Deletes the backups that must go, and takes one if it is due."""
        try:
            if not self._is_loaded:
                await self._load()
            await self._prune()
            await self._back_up_if_due()
            await self._renew_seals()
        except OSError as error:
            self._problem = str(error)
            self._throttle.event("warn", "local-backup", "local backups are failing", error=error)

    async def _load(self) -> None:
        await self._run(lambda: remove_unfinished(self._data_dir))
        for each in await self._run(lambda: read_descriptions(self._data_dir)):
            # Safety: the same revisions of another history have other keys.
            if self._replica.raw.position_at(each.log_index).epoch.hex() == each.epoch:
                await self._add(each)
            else:
                self._log.warn("ignoring a local backup of another history", path=str(each.path))
        if backups := self.backups:
            age_s = self._environment.time() - backups[-1].time
            self._due_at = self._now() + _INTERVAL_S - age_s if age_s >= 0 else -inf
        self._is_loaded = True
        self._problem = ""

    async def _add(self, backup: LocalBackup) -> None:
        self._file_sizes[backup] = await self._run(lambda: _read_file_sizes(backup.path))

    async def _prune(self) -> None:
        if (backups := self.backups) and self._now() >= self._measure_at:
            for each in await self._run(lambda: [x for x in backups if not exists(x.path)]):
                await self._delete(each, "its directory was removed")
        for each in surplus_backups(self.backups):
            await self._delete(each, "it is neither an hourly nor a daily backup")
        while self._file_sizes and (reason := await self._find_shortage()):
            await self._delete(self.backups[0], reason)

    async def _delete(self, backup: LocalBackup, reason: str) -> None:
        await self._run(lambda: delete_local_backup(backup))
        del self._file_sizes[backup]
        self._measure_at = -inf
        if not self._file_sizes:
            self._used_bytes = 0
        self._log.info("deleted a local backup", revision=backup.revision, reason=reason)

    @property
    def _share_percent(self) -> int:
        value = self._settings.describe(LOCAL_BACKUP_SHARE).value
        return int(SETTINGS[LOCAL_BACKUP_SHARE].parse(value))

    async def _find_shortage(self) -> str:
        """Returns why the backups must take less space; empty if they need not."""
        if not (share := self._share_percent):
            return f"{LOCAL_BACKUP_SHARE} is 0%"
        free, size = await self._run(lambda: self._environment.disk_space(self._data_dir))
        # Safety: a defragmentation rewrites the whole database, and backups keep its old files. The
        # rest must stay above the space at which `DiskFullHandler` rejects writes.
        headroom = 2 * (self._wal.segment_bytes + reserved_bytes(size))
        required = self._engine.disk_size() + max(headroom, min(size // 8, _MAX_HEADROOM_BYTES))
        if free < required:
            return f"only {free >> 20} MiB are free, and backups must leave {required >> 20} MiB"
        if self._now() >= self._measure_at:
            self._used_bytes = await self._run(self._measure)
            self._measure_at = self._now() + _MEASURE_INTERVAL_S
        if self._used_bytes > size * share // 100:
            return f"backups need {self._used_bytes >> 20} MiB, which is over {share}% of the disk"
        return ""

    def _measure(self) -> int:
        """Returns the bytes that only backups use. Blocks, and raises OSError."""
        sizes: dict[int, int] = {}
        for each in self._file_sizes.values():
            sizes |= each
        with os.scandir(self._engine.path) as entries:
            shared = {entry.inode() for entry in entries}
        return sum(map(sizes.__getitem__, sizes.keys() - shared))

    def _is_due(self) -> bool:
        newest = max((each.revision for each in self._file_sizes), default=1)
        return (
            self._keyspace.revision > newest
            and self._now() >= self._due_at
            and self._share_percent > 0
            and self._role.has_complete_copy
            # The backup of a member that lags would be much older than its time says.
            and self._environment.time() - self._times.current_until < _MAX_LAG_S
            and RequestKind.SETTING not in self._feature_level.disabled_kinds
        )

    async def _back_up_if_due(self) -> None:
        now = self._now()
        if not self._file_sizes:
            self._due_at = -inf
        if not self._is_due():
            self._pending_since = None
            self._problem = ""
            return
        if self._pending_since is None:
            self._pending_since = now
        if now < self._retry_at:
            return
        self._retry_at = now + _RETRY_INTERVAL_S
        if shortage := await self._find_shortage():
            raise OSError(shortage)
        unix_time = int(self._environment.time())
        sealed = await self._credentials.seal()
        backup = await self._run(
            lambda: create_local_backup(self._engine, self._data_dir, unix_time, sealed)
        )
        await self._add(backup)
        self._due_at = now + _INTERVAL_S
        self._pending_since = None
        self._problem = ""
        self._log.info("took a local backup", revision=backup.revision, path=str(backup.path))

    async def _renew_seals(self) -> None:
        trust_id = self._credentials.trust_id()
        if trust_id != self._trust_id and self._file_sizes:
            sealed = await self._credentials.seal()
            for each in self.backups:
                await self._run(partial(attach_seal, each.path, sealed))
                await self._add(each)
        self._trust_id = trust_id

    async def _run(self, work: Callable[[], T]) -> T:
        return await self._loop.run_in_executor(self._thread, work)

    def _overdue_s(self) -> float:
        return 0.0 if self._pending_since is None else self._now() - self._pending_since

    def findings(self) -> Iterator[Finding]:
        """Reports a backup that is due, and has failed or hangs."""
        if not self._problem and self._overdue_s() < _INTERVAL_S:
            return
        state = "it has no local backup"
        if backups := self.backups:
            state = f"its newest local backup is from {format_utc_time(backups[-1].time)}"
        yield Problem.LOCAL_BACKUP_FAILS.found(
            f"{state}, and it cannot take one: {self._problem or 'the disk does not respond'}"
        )

    def metrics(self) -> list[MetricFamily]:
        return [
            gauge("rusd_local_backups", "Number of local backups.", lambda: len(self._file_sizes)),
            gauge(
                "rusd_local_backup_bytes",
                "Disk space that only local backups use.",
                lambda: self._used_bytes,
            ),
            gauge(
                "rusd_local_backup_overdue_seconds",
                "How long a local backup has been due; 0 if none is.",
                self._overdue_s,
            ),
        ]

    async def close(self) -> None:
        await self._run(lambda: None)
        self._thread.shutdown()


def _read_file_sizes(directory: Path) -> dict[int, int]:
    with os.scandir(directory) as entries:
        return {entry.inode(): entry.stat().st_size for entry in entries}

"""An archive in a directory, with adjustable clocks, for tests that run whole members."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any, Final

import pyrage
import pytest
from click.testing import CliRunner, Result

from rusd.cli.archive import archive as archive_command
from rusd.diagnosis.archive_status import recovery_point_age
from rusd.extensions.archive import archiver, leader, spool
from rusd.extensions.archive.limits import ArchiveLimits
from rusd.extensions.archive.objectstore.directory import DirectoryStore
from rusd.extensions.archive.objectstore.interface import ByteWriter, ObjectInfo, StoreError
from rusd.maintenance import cluster_settings
from rusd.mvcc.store.limits import KEYSPACE_LIMITS
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.pb.overview_pb2 import Archive as Report
from rusd.pb.rpc_pb2 import PutRequest
from tests.sim.state_oracle import RestorableState, read_backup_state
from tests.support.inprocess_member import WAIT_TIMEOUT_S, RunningMember, running, until

HOUR_S: Final = 3600.0
DAY_S: Final = 24 * HOUR_S


def shorten_archive_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the archive's polling intervals, and keeps a slow machine from changing results."""
    for module, name, seconds in (
        (cluster_settings, "_AGREEMENT_INTERVAL_S", 0.1),
        (archiver, "_FLUSH_TIMEOUT_S", WAIT_TIMEOUT_S),
        (leader, "_FIRST_HEARTBEAT_S", 60.0),
        (leader, "_CUT_INTERVAL_S", 0.02),
        (spool, "_MIN_BACKOFF_S", 0.02),
    ):
        monkeypatch.setattr(module, name, seconds)


def report_of(member: RunningMember) -> Report:
    """Returns a member's view of its archive."""
    return member.archiver.report() or Report(failure="there is no archive")


def findings_of(member: RunningMember) -> str:
    """Returns what `rusd doctor` would show of a member's own archive problems."""
    return "\n".join(each.message for each in member.archiver.findings())


def write_key_file(path: Path) -> str:
    """Writes a key file, and returns its flag."""
    path.write_text(f"{pyrage.x25519.Identity.generate()}\n")
    return f"--archive-key-file={path}"


class ArchiveHarness:
    """An archive in a directory, with helpers that run members and `rusd archive` against it.

    The clocks start 1,000 days in the past, because `--at` rejects future times.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.directory = root / "archive"
        self.url = f"file://{self.directory}"
        self.limits = ArchiveLimits(
            tick_s=0.02,
            max_backoff_s=0.1,
            check_interval_s=0.1,
            retention_interval_s=0.1,
            retry_interval_s=0.05,
        )
        self.keyspace_limits = KEYSPACE_LIMITS
        self.elapsed_s = 0.0
        """An offset that is added to all clocks, including the monotonic one."""
        self.member_error_s = self.store_error_s = 0.0
        """The errors of the member's wall clock and of the store's."""
        self.failing_methods: set[str] = set()
        """The names of the store's methods that fail."""
        self.full_listing_count = 0
        """The number of listings of the whole store. Each retention pass starts with one."""
        self._restore_counter = count()

    def time(self) -> float:
        """Returns the true Unix time."""
        return time.time() - 1000 * DAY_S + self.elapsed_s

    def now(self) -> float:
        return time.monotonic() + self.elapsed_s

    def at_flag(self, seconds_ago: float = 0.0) -> str:
        """Returns the `--at` flag for a point in time."""
        return f"--at={datetime.fromtimestamp(self.time() - seconds_ago, UTC).isoformat()}"

    def run_member(
        self, name: str, *flags: str, has_url: bool = True, **parts: Any
    ) -> AbstractAsyncContextManager[RunningMember]:
        """Runs a single-member cluster with the data directory `name`."""
        environment = replace(
            REAL_ENVIRONMENT,
            time=lambda: self.time() + self.member_error_s,
            now=self.now,
            release_time=self.time() - 1000 * DAY_S,
            keyspace_limits=self.keyspace_limits,
        )
        url = [f"--archive-url={self.url}"] * has_url
        return running(
            self.root / name,
            *url,
            *flags,
            environment=environment,
            archive_arguments=[
                lambda _url, _retry_s, create: _FaultyDirectoryStore(self, create),
                self.limits,
            ],
            **parts,
        )

    def objects(self, pattern: str = "*") -> list[Path]:
        """Returns the files that match a glob pattern, sorted by timeline and sequence number."""
        return sorted(self.directory.glob(f"*/*/{pattern}"))

    async def wait_caught_up(self, member: RunningMember) -> None:
        """Waits until everything that the member has applied is restorable."""
        now = self.now()

        def is_current() -> bool:
            later = self.now()
            report = report_of(member)
            return not report.failure and later - recovery_point_age(report) > now + 0.001

        await until(is_current, "the archive has caught up")

    async def put(self, member: RunningMember, value: bytes) -> int:
        """Writes the key `k` after the first base backup, and waits until that is archived."""
        await self.wait_caught_up(member)
        response = await member.request(PutRequest(key=b"k", value=value))
        await self.wait_caught_up(member)
        return int(response.header.revision)

    async def advance(self, member: RunningMember, seconds: float) -> None:
        """Lets time pass, and waits until base backups and retention have caught up with it."""
        self.elapsed_s += seconds
        await self.wait_caught_up(member)
        interval = member.archiver.settings.base_interval
        time = self.time() + min(self.member_error_s, self.store_error_s)
        await until(lambda: report_of(member).last_base > time - interval, "a due base backup")
        passes = self.full_listing_count + 2
        await until(lambda: self.full_listing_count >= passes, "a whole retention pass")

    @contextmanager
    def offline(self, *methods: str) -> Iterator[None]:
        """Makes the named store methods fail within the block; by default, all that write
        or list.
        """
        self.failing_methods = set(methods or ("create", "writer", "scan"))
        try:
            yield
        finally:
            self.failing_methods = set()

    def run(self, command: str, *flags: object) -> Result:
        """Runs `rusd archive` on this archive, with the test's clock."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("rusd.cli.archive.time", self)
            arguments = [command, self.url, *map(str, flags)]
            return CliRunner().invoke(archive_command, arguments, catch_exceptions=False)

    def restore_error(self, *flags: str) -> str:
        """Returns the output of a restore that must fail."""
        data = self.root / "refused"
        result = self.run("restore", f"--data-dir={data}", *flags)
        assert result.exit_code, result.output
        assert not data.exists()
        return result.output

    def restore(self, *flags: str) -> str:
        """Restores into a new data directory, and returns its name."""
        name = f"restored-{next(self._restore_counter)}"
        result = self.run("restore", f"--data-dir={self.root / name}", *flags)
        assert not result.exit_code, result.output
        return name

    def restored_state(self, *flags: str) -> RestorableState:
        """Returns the state that a restore gives."""
        path = self.root / f"restored-{next(self._restore_counter)}.db"
        result = self.run("restore", f"--output={path}", *flags)
        assert not result.exit_code, result.output
        return read_backup_state(path)

    def restored_value(self, *flags: str) -> bytes:
        """Returns the value of `k` that a restore gives."""
        return self.restored_state(*flags).keys[b"k"].value


class _FaultyDirectoryStore(DirectoryStore):
    """A directory store that uses the harness's clock and injects its failures."""

    def __init__(self, archive: ArchiveHarness, create: bool) -> None:
        super().__init__(archive.directory, create)
        self._archive = archive

    def _raise_if_failing(self, method: str) -> None:
        if method in self._archive.failing_methods:
            raise StoreError(f"{method} is unavailable")

    def _set_modification_time(self, name: str) -> None:
        time = self._archive.time() + self._archive.store_error_s
        try:
            os.utime(self._archive.directory / name, (time, time))
        except FileNotFoundError:
            raise StoreError("the test has deleted it") from None

    def scan(self, prefix: str = "", start_after: str = "") -> Iterator[ObjectInfo]:
        self._raise_if_failing("scan")
        self._archive.full_listing_count += not prefix
        return super().scan(prefix, start_after)

    def create(self, name: str, data: bytes) -> None:
        self._raise_if_failing("create")
        super().create(name, data)
        self._set_modification_time(name)
        self._raise_if_failing("respond")

    @contextmanager
    def writer(self, name: str) -> Iterator[ByteWriter]:
        self._raise_if_failing("writer")
        with super().writer(name) as writer:
            yield writer
        self._set_modification_time(name)

    def delete(self, names: Sequence[str]) -> None:
        self._raise_if_failing("delete")
        super().delete(names)

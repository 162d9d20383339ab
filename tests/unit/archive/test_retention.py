"""The conditions that keep retention from deleting, and the archiver from spoiling, a backup.

Each test runs a whole member on an adjustable clock, and checks what `rusd archive restore`
restores afterwards.
"""

import asyncio
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Final
from unittest.mock import Mock, patch

import pyrage
import pytest
from click.testing import CliRunner

from rusd.cli.archive import archive as archive_command
from rusd.environment import REAL
from rusd.pb.rpc_pb2 import (
    AuthRoleAddRequest,
    AuthRoleListRequest,
    CompactionRequest,
    PutRequest,
    RangeRequest,
)
from rusd.storage.objects import StoreError, opened
from tests.unit.running import SECONDS, Running, running, until

HOUR_S: Final = 3600.0
DAY_S: Final = 24 * HOUR_S


class Archive:
    """An archive in a directory, and the clock of the members that write to it.

    The clock starts 30 days in the past, because retention never goes by a time that is ahead of
    the store's own clock.
    """

    def __init__(self, root: Path) -> None:
        self.root, self.url = root, f"file://{root / 'archive'}"
        self._store = Mock(wraps=opened(self.url))
        self._elapsed_s = 0.0
        self._restores = count()

    def time(self) -> float:
        return time.time() - 30 * DAY_S + self._elapsed_s

    def reset_clock(self) -> None:
        """Undoes every `advance`. No member may be running."""
        self._elapsed_s = 0.0

    def member(self, name: str, *flags: str) -> AbstractAsyncContextManager[Running]:
        """Runs a single-member cluster with the data directory `name`."""
        environment = replace(
            REAL,
            store=lambda _: self._store,
            time=self.time,
            now=lambda: time.monotonic() + self._elapsed_s,
        )
        return running(
            self.root / name, f"--archive-url={self.url}", *flags, environment=environment
        )

    def objects(self) -> set[Path]:
        return set((self.root / "archive").rglob("*.zst*"))

    async def caught_up(self, member: Running) -> None:
        """Waits until everything that the member has applied is archived."""
        archiver, now = member.archiver, self.time()
        assert archiver is not None
        await until(lambda: archiver.complete_until > now, "the archive has caught up")

    async def put(self, member: Running, value: bytes) -> int:
        """Writes the key `k` and waits until that is archived. Returns the revision."""
        response = await member.ask(PutRequest(key=b"k", value=value))
        await self.caught_up(member)
        return int(response.header.revision)

    async def advance(self, seconds: float) -> None:
        """Moves the clock, and waits until a running member has applied retention at that time."""
        # Each pass starts by listing the whole store, and shows that the previous one is complete.
        for step_s in (seconds, HOUR_S, HOUR_S):
            self._store.listed.reset_mock()
            self._elapsed_s += step_s
            await until(
                lambda: any(not call.args for call in self._store.listed.call_args_list),
                "a retention pass",
            )

    @contextmanager
    def offline(self) -> Iterator[None]:
        """Makes the store fail."""
        failing = Mock(side_effect=StoreError("offline"))
        with patch.multiple(self._store, put=failing, writer=failing, listed=failing):
            yield

    def restore(self, *flags: str) -> Path | None:
        """Restores into a new data directory. Returns None if the command refuses."""
        data = self.root / f"restored-{next(self._restores)}"
        arguments = ["restore", self.url, f"--data-dir={data}", *flags]
        done = CliRunner().invoke(archive_command, arguments, catch_exceptions=False)
        return None if done.exit_code else data

    async def restored_value(self, *flags: str) -> bytes | None:
        """Returns the value of `k` after a restore, or None if the command refuses."""
        data = self.restore(*flags)
        if data is None:
            return None
        async with running(data) as member:
            (kv,) = (await member.ask(RangeRequest(key=b"k"))).kvs
            return bytes(kv.value)


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Archive:
    monkeypatch.setattr("rusd.archive.archiver._INTERVAL", 0.02)  # only to be faster
    return Archive(tmp_path)


async def test_retention_keeps_everything_that_the_recovery_window_needs(archive: Archive) -> None:
    """The window starts between two base backups, so it needs the older one and all that follows.

    That includes a change without a revision of its own, right after the base backup.
    """
    async with archive.member("data", "--archive-keep=4d", "--archive-base-interval=3d") as member:
        expired = await archive.put(member, b"expired")
        await archive.put(member, b"in the second base backup")
        await archive.advance(3 * DAY_S)
        await member.ask(AuthRoleAddRequest(name="role"))
        await archive.caught_up(member)
        await archive.advance(2 * DAY_S)
        oldest = await archive.put(member, b"oldest")
        await archive.put(member, b"in the third base backup")
        await archive.advance(DAY_S)
        await archive.put(member, b"newest")
        await archive.advance(2 * DAY_S)
    assert await archive.restored_value(f"--at={expired}") is None
    assert await archive.restored_value(f"--at={oldest}") == b"oldest"
    assert await archive.restored_value() == b"newest"
    data = archive.restore(f"--at={oldest}")
    assert data is not None
    async with running(data) as member:
        assert list((await member.ask(AuthRoleListRequest())).roles) == ["role"]


@pytest.mark.parametrize(
    ("flags", "days"),
    [
        pytest.param(["--archive-keep=0"], 5, id="retention-disabled"),
        pytest.param(["--archive-keep=20d"], 5, id="within-the-window"),
        pytest.param(["--archive-keep=1d", "--archive-base-interval=20d"], 5, id="only-base"),
        pytest.param(["--archive-keep=40d"], 100, id="clock-ahead-of-the-store"),
    ],
)
async def test_retention_deletes_no_history(archive: Archive, flags: list[str], days: int) -> None:
    async with archive.member("data", *flags) as member:
        first = await archive.put(member, b"first")
        await archive.put(member, b"second")
        for _ in range(2):
            await archive.advance(days * DAY_S)
    assert await archive.restored_value(f"--at={first}") == b"first"
    assert await archive.restored_value() == b"second"


async def test_retention_leaves_the_backups_of_another_cluster_alone(archive: Archive) -> None:
    async with archive.member("other") as other:
        await archive.put(other, b"other")
        timeline = other.applier.timeline
    data = archive.restore()
    assert data is not None
    async with archive.member(data.name) as other:
        await archive.put(other, b"other, restored")
        successor = other.applier.timeline
    async with archive.member("data", "--archive-keep=1d") as member:
        await archive.put(member, b"own")
        await archive.advance(5 * DAY_S)
    assert await archive.restored_value(f"--timeline={timeline}") == b"other"
    assert await archive.restored_value(f"--timeline={successor}") == b"other, restored"


async def test_change_that_arrives_after_its_hour_was_merged_is_kept(archive: Archive) -> None:
    async with archive.member("data") as member:
        for _ in range(2):
            await archive.put(member, b"merged")
        await archive.advance(2 * HOUR_S)
    archive.reset_clock()
    async with archive.member("data") as member:
        await archive.put(member, b"late")
        await archive.advance(2 * HOUR_S)
    assert await archive.restored_value() == b"late"


@pytest.mark.parametrize(
    ("source_continues", "keep"),
    [
        pytest.param(True, "1d", id="source-outlived-the-restore"),
        pytest.param(False, "20d", id="source-within-the-window"),
        pytest.param(False, "0", id="retention-disabled"),
    ],
)
async def test_restored_cluster_leaves_the_backups_of_its_source_alone(
    archive: Archive, source_continues: bool, keep: str
) -> None:
    async with archive.member("source") as source:
        await archive.put(source, b"source")
        timeline = source.applier.timeline
    data = archive.restore()
    assert data is not None
    async with archive.member(data.name) as copy:
        await archive.put(copy, b"copy")
    if source_continues:
        async with archive.member("source") as source:
            await archive.put(source, b"source")
    async with archive.member(data.name, f"--archive-keep={keep}") as copy:
        await archive.caught_up(copy)
        await archive.advance(5 * DAY_S)
    assert await archive.restored_value(f"--timeline={timeline}") == b"source"


async def test_member_on_an_old_disk_copy_does_not_mix_its_history_into_the_archive(
    archive: Archive,
) -> None:
    async with archive.member("data") as member:
        await archive.put(member, b"shared")
    shutil.copytree(archive.root / "data", archive.root / "copy")
    async with archive.member("data") as member:
        await archive.put(member, b"original")
        await archive.put(member, b"original")
        timeline = member.applier.timeline
    async with archive.member("copy") as member:
        await archive.caught_up(member)
        for _ in range(3):
            await archive.put(member, b"copy")
    assert await archive.restored_value(f"--timeline={timeline}") == b"original"


async def test_gap_in_the_archive_is_followed_by_a_base_backup_and_is_never_restored(
    archive: Archive,
) -> None:
    """The store was offline until the spool overflowed, and the history was compacted meanwhile."""
    async with archive.member("data", "--archive-spool=10000") as member:
        before = await archive.put(member, b"before")
        with archive.offline():
            async with asyncio.timeout(SECONDS):
                while member.archiver is not None and member.archiver.writes_changes:
                    await member.ask(PutRequest(key=b"filler", value=random.randbytes(5000)))
                    await asyncio.sleep(0.01)
            lost = (await member.ask(PutRequest(key=b"k", value=b"lost"))).header.revision
            await member.ask(PutRequest(key=b"k", value=b"compacted"))
            await member.ask(CompactionRequest(revision=lost + 1))
        await archive.caught_up(member)
        await archive.put(member, b"after")
        assert await archive.restored_value() == b"after"
        await archive.advance(2 * HOUR_S)  # merges the small objects on both sides of the gap
    assert await archive.restored_value(f"--at={before}") == b"before"
    assert await archive.restored_value(f"--at={lost}") is None
    assert await archive.restored_value() == b"after"


async def test_no_plaintext_is_uploaded_or_needed_once_encryption_is_enabled(
    archive: Archive,
) -> None:
    async with archive.member("data") as member:
        await archive.put(member, b"uploaded")
        with archive.offline():
            await member.ask(PutRequest(key=b"k", value=b"spooled"))
            await until(lambda: any(member.directory.rglob("*.zst")), "it is in the spool")
            member.crash_copy(archive.root / "crashed")
            plaintext = archive.objects()
    for path in archive.objects() - plaintext:
        path.unlink()  # uploaded after the crash

    key = archive.root / "key"
    key.write_text(f"{pyrage.x25519.Identity.generate()}\n")
    async with archive.member("crashed", f"--archive-key-file={key}") as member:
        await archive.caught_up(member)
    for path in archive.objects() - plaintext:
        assert path.read_bytes().startswith(b"age-encryption.org/"), path
    for path in plaintext:
        path.unlink()
    assert await archive.restored_value(f"--archive-key-file={key}") == b"spooled"

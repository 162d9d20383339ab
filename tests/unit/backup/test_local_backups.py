"""A member's local backups: their schedule, their space, their history, and reads from them."""

import os
import random
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

import pytest

from rusd.api import errors
from rusd.backup import local_backups
from rusd.backup.local_backup_job import surplus_backups
from rusd.backup.local_backups import (
    LocalBackup,
    backups_directory,
    create_local_backup,
    delete_local_backup,
    export_local_backup,
    list_local_backups,
    remove_unfinished,
)
from rusd.extensions.archive import local_queries
from rusd.maintenance.setting_table import LOCAL_BACKUP_SHARE
from rusd.mvcc.store.tombstone_blocks import read_handles
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.pb import insight_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event
from rusd.statemachine.entry import RequestKind
from rusd.storage.quarantine import move_to_quarantine
from rusd.wire.grpc import Status
from tests.support.crash_injection import run_until_crash
from tests.support.inprocess_member import ResponseRecorder, RunningMember, running, until
from tests.support.users import AuthUsers, IdentifiedClient

pytestmark = [pytest.mark.extensions, pytest.mark.medium]
ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}
GIB = 1 << 30
HOUR_S = 3600


class Disk:
    """A disk whose reported space the test sets."""

    def __init__(self) -> None:
        self.free = self.size = 100 * GIB

    def __call__(self, _path: Path) -> tuple[int, int]:
        return self.free, self.size


@asynccontextmanager
async def member_at(
    directory: Path, *flags: str, disk: Disk | None = None, **changes: Any
) -> AsyncIterator[RunningMember]:
    """Runs a member whose backups are polled only by the test."""
    environment = replace(REAL_ENVIRONMENT, disk_space=disk or Disk(), **changes)
    async with running(directory, *flags, environment=environment) as member:
        times = member.jobs.revision_times
        await until(lambda: abs(times.current_until - environment.time()) < 30, "a current member")
        await member.jobs.local_backups.poll()
        yield member


async def pass_an_hour(member: RunningMember) -> list[int]:
    """Polls as if an hour had passed. Returns the revisions of the backups on the disk."""
    job = member.jobs.local_backups
    job._due_at = job._retry_at = job._measure_at = -inf
    await job.poll()
    return [each.revision for each in list_local_backups(member.directory)]


async def put(member: RunningMember, key: bytes, value: bytes = b"v", lease: int = 0) -> int:
    response = await member.request(rpc.PutRequest(key=key, value=value, lease=lease))
    return int(response.header.revision)


async def delete(member: RunningMember, key: bytes, end: bytes = b"") -> int:
    response = await member.request(rpc.DeleteRangeRequest(key=key, range_end=end))
    return int(response.header.revision)


async def compact(member: RunningMember) -> None:
    revision = await put(member, b"~")
    await member.request(rpc.CompactionRequest(revision=revision, physical=True))


async def keys_at(member: RunningMember, **point: int) -> Any:
    response = await member.request(pb.KeysAtRequest(**ALL, at=pb.HistoryPoint(**point)))
    return response if isinstance(response, Status) else {x.key: x.value for x in response.kvs}


def test_schedule_keeps_a_day_of_hours_and_a_week_of_days_whatever_the_clock_does() -> None:
    kept: list[LocalBackup] = []

    def take(unix_time: int) -> None:
        revision = kept[-1].revision + 1 if kept else 1
        kept.append(LocalBackup(Path(), unix_time, revision, 1, 1, ""))
        for each in surplus_backups(kept):
            kept.remove(each)

    for hour in range(20 * 24):
        take(hour * HOUR_S)
    ages_h = [(kept[-1].time - each.time) // HOUR_S for each in reversed(kept)]
    assert ages_h[:25] == list(range(25))
    assert [age - ages_h[25] for age in ages_h[25:]] == list(range(0, 7 * 24, 24))
    assert ages_h[-1] >= 7 * 24
    for wrong_time in (1 << 40, 0):
        before = set(kept)
        take(wrong_time)
        assert len(before - set(kept)) <= 1


async def test_backup_is_taken_hourly_and_only_after_a_change(tmp_path: Path) -> None:
    async with member_at(tmp_path) as member:
        assert await pass_an_hour(member) == []
        await put(member, b"a")
        assert await pass_an_hour(member) == await pass_an_hour(member) == [2]
        await put(member, b"a")
    async with member_at(tmp_path) as member:
        assert len(member.jobs.local_backups.backups) == 1, "a restart does not make one due"
        assert await pass_an_hour(member) == [2, 3]
        await put(member, b"a")
    async with member_at(tmp_path, time=lambda: time.time() - 1e8) as member:
        assert len(member.jobs.local_backups.backups) == 3, "one from the future delays no other"
        shutil.rmtree(backups_directory(tmp_path))
        assert await pass_an_hour(member) == [4]


async def test_no_backup_is_taken_while_a_rollback_is_possible(tmp_path: Path) -> None:
    async with member_at(tmp_path, max_feature_level=3) as member:
        await put(member, b"a")
        assert await pass_an_hour(member) == []
        assert not list(member.jobs.local_backups.findings())


async def test_backups_give_way_before_the_disk_is_full(tmp_path: Path) -> None:
    disk = Disk()
    async with member_at(tmp_path, disk=disk) as member:
        job = member.jobs.local_backups
        await put(member, b"a")
        disk.free = 2 * GIB
        assert await pass_an_hour(member) == [2]
        assert not list(job.findings())
        disk.free = GIB
        await job.poll()
        await member.jobs.disk_full_handler.poll()
        assert member.replica.disk_full_error is None
        assert await pass_an_hour(member) == []
        (finding,) = job.findings()
        assert "no local backup, and it cannot take one: only 1024 MiB are free" in finding.message
        assert job._overdue_s() > 0
        disk.free = 2 * GIB
        assert await pass_an_hour(member) == [2]
        assert (list(job.findings()), job._overdue_s()) == ([], 0)


async def test_share_counts_only_the_files_that_the_database_has_replaced(tmp_path: Path) -> None:
    disk = Disk()
    async with member_at(tmp_path, disk=disk) as member:
        await put(member, b"large", os.urandom(1 << 20))
        disk.size = 5 << 20
        assert await pass_an_hour(member) == [2]
        job = member.jobs.local_backups
        job._measure_at = -inf
        await job.poll()
        assert len(job.backups) == 1
        await delete(member, b"large")
        await compact(member)
        await member.request(rpc.DefragmentRequest())
        disk.size = 20 << 20
        assert await pass_an_hour(member) == [2, 4]
        disk.size = 5 << 20
        assert await pass_an_hour(member) == [4]
        assert await member.consensus.settings.compare_and_swap(LOCAL_BACKUP_SHARE, "", "0%")
        assert await pass_an_hour(member) == []
        assert not list(member.jobs.local_backups.findings())


async def test_crash_at_any_step_leaves_a_whole_backup_or_none(tmp_path: Path) -> None:
    data = tmp_path / "data"
    steps = [(os, name) for name in ("link", "fsync", "rename", "unlink", "rmdir")]
    async with member_at(data) as member:
        await put(member, b"a")
        member.jobs.flusher.stop()
        member.jobs.revision_times.stop()

        def work() -> None:
            with pytest.MonkeyPatch.context() as patched:
                # A process that is killed cleans nothing up.
                patched.setattr(local_backups.shutil, "rmtree", lambda *_, **__: None)
                backup = create_local_backup(member.engine, data, 1)
            delete_local_backup(backup)

        counts = []
        while run_until_crash(work, len(counts), steps):
            counts.append(len(backups := list_local_backups(data)))
            for each in backups:
                export_local_backup(each, tmp_path / "exported.db")
                delete_local_backup(each)
            remove_unfinished(data)
            assert not list(backups_directory(data).iterdir())
        assert (counts[0], max(counts), counts[-1]) == (0, 1, 0)
        (backups_directory(data) / "new.part").mkdir()
        assert await pass_an_hour(member) == [2]


async def test_backup_of_another_history_never_answers(tmp_path: Path) -> None:
    ours, theirs = (tmp_path / name for name in ("ours", "theirs"))
    async with member_at(theirs) as member:
        await put(member, b"a", b"theirs")
        await pass_an_hour(member)
    async with member_at(ours) as member:
        await put(member, b"a", b"ours")
        await compact(member)
    shutil.copytree(backups_directory(theirs), backups_directory(ours))
    async with member_at(ours) as member:
        assert await pass_an_hour(member) == [3]
        assert "no local backup of this member has" in (await keys_at(member, revision=2)).message
    assert (backups_directory(ours) / "2").is_dir()
    async with member_at(theirs, "--force-new-cluster") as member:
        assert await keys_at(member, revision=2) == {b"a": b"theirs"}, "that continues its history"
    quarantine = move_to_quarantine(theirs, "", time.time())
    assert list_local_backups(theirs) == []
    for database in (quarantine / "member").glob("keyspace*"):
        shutil.rmtree(database)
    export_local_backup(list_local_backups(quarantine)[0], tmp_path / "exported.db")


async def test_backup_reads_equal_the_members_own(tmp_path: Path) -> None:
    rng = random.Random(1)
    keys = [b"%c%b" % (n, suffix) for n in b"abcdefg" for suffix in (b"", b"\0", b"\0\1x")]
    async with member_at(tmp_path) as member:
        for step in range(150):
            if step % 50 == 40:
                puts = [rpc.PutRequest(key=b"c%04d" % n) for n in range(2500)]
                await member.request_all(*puts)
                await delete(member, b"b", b"e")
            elif rng.random() < 0.25:
                await delete(member, rng.choice(keys))
            else:
                await put(member, rng.choice(keys), rng.randbytes(rng.choice((1, 2000))))
        last = member.keyspace.revision
        assert read_handles(member.keyspace.backend.state), "some deletes were in bulk"
        await member.request(rpc.CompactionRequest(revision=2600, physical=True))
        await pass_an_hour(member)
        (backup,) = list_local_backups(tmp_path)
        paths = [bytes(backup.path)]
        revisions = [*range(2600, 2640), *range(last - 15, last + 1), last - 1000]
        for revision in revisions:
            start, end = sorted(rng.sample(keys, 2))
            expected = rpc.RangeRequest(key=start, range_end=end, revision=revision)
            request = pb.KeysAtRequest(key=start, range_end=end, at={"revision": revision})
            query = pb.LocalQuery(paths=paths, keys_at=request).SerializeToString()
            found = pb.KeysAtResponse.FromString(local_queries.respond(query))
            assert found.kvs == (await member.request(expected)).kvs
        for key in keys:
            query = pb.LocalQuery(paths=2 * paths, history={"key": key}).SerializeToString()
            history = pb.HistoryResponse.FromString(local_queries.respond(query))
            own = await member.request(pb.HistoryRequest(key=key))
            assert [x.event for x in history.revisions] == [x.event for x in own.revisions]


async def test_compacted_history_is_read_from_backups_or_rejected(tmp_path: Path) -> None:
    async with member_at(tmp_path) as member:

        async def before_last_deletion(key: bytes, end: bytes = b"") -> int:
            request = pb.LastDeletionRequest(key=key, range_end=end)
            return int((await member.request(request)).revision_before)

        await put(member, b"kept")
        both = await put(member, b"lost in a gap")
        await put(member, b"deleted", b"old")
        deleted = await delete(member, b"deleted")
        assert await before_last_deletion(b"deleted") == deleted - 1
        assert not (await member.request(pb.LastDeletionRequest(key=b"deleted"))).is_in_gap
        await member.request(rpc.LeaseGrantRequest(ID=1, TTL=60))
        await put(member, b"leased", lease=1)
        end = await delete(member, b"leased")
        await pass_an_hour(member)
        gap = await delete(member, b"lost in a gap")
        await compact(member)
        await pass_an_hour(member)

        assert await keys_at(member, revision=both) == {b"kept": b"v", b"lost in a gap": b"v"}
        assert f"has the revisions 1 to {end}" in (await keys_at(member, revision=gap)).message
        assert "does not know which revision" in (await keys_at(member, time=1)).message
        request = pb.ArchivedHistoryRequest(key=b"deleted", is_local=True)
        events = [each.event for each in (await member.request(request)).revisions]
        assert [(x.type, x.kv.value) for x in events] == [(Event.DELETE, b""), (Event.PUT, b"old")]
        assert await before_last_deletion(b"a", b"lo") == deleted - 1
        assert await before_last_deletion(b"a", b"z") == end
        assert await before_last_deletion(b"kept") == await before_last_deletion(b"leased") == 0

        oldest = list_local_backups(tmp_path)[0].path
        for file in oldest.glob("*.sst"):
            file.unlink()
        assert isinstance(await keys_at(member, revision=both), Status)


async def test_backup_resolves_a_time_that_the_member_has_forgotten(tmp_path: Path) -> None:
    async with member_at(tmp_path) as member:
        times = member.jobs.revision_times
        await put(member, b"a", b"old")
        then = int(time.time()) + 2
        await until(lambda: times.current_until > then, "that time has passed")
        last = await put(member, b"a", b"new")
        await until(lambda: times._revisions[-1] == last, "the next sample")
        await until(lambda: times._pending_write and times._pending_write.done(), "its write")
        await pass_an_hour(member)
        await compact(member)
        times.reset()
        assert await keys_at(member, time=then) == {b"a": b"old"}


async def test_backups_are_read_with_the_callers_permissions(tmp_path: Path) -> None:
    async with member_at(tmp_path) as member:
        users = AuthUsers(member)
        await users.set_up()
        await users.request("root", RequestKind.PUT, rpc.PutRequest(key=b"a"))
        await pass_an_hour(member)
        for key, is_allowed in ((b"a", True), (b"z", False)):
            for request in (
                pb.KeysAtRequest(key=key, at={"revision": 2}),
                pb.ArchivedHistoryRequest(key=key, is_local=True),
                pb.LastDeletionRequest(key=key),
            ):
                caller: ResponseRecorder = IdentifiedClient(users.identity("reader"))
                response = await member.request(request, caller)
                assert (
                    not isinstance(response, Status)
                    if is_allowed
                    else response == errors.PERMISSION_DENIED
                )

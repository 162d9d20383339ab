"""A member reclaims space near its quota, and clears the NOSPACE alarm."""

import secrets
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from rusd.api.errors import NO_SPACE
from rusd.maintenance import defrag, space_quota_recovery
from rusd.pb.rpc_pb2 import (
    NOSPACE,
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
)
from rusd.runtime.log import Logger
from tests.support.inprocess_cluster import inprocess_cluster, stop_member, wait_until_member_ready
from tests.support.inprocess_member import RunningMember, running, until

QUOTA_FLAG = "--quota-backend-bytes=4194304"


async def overwrite_key(member: RunningMember, count: int) -> object:
    """Overwrites one key with 100 kB up to `count` times. Returns the last response, which is the
    first error if there is one.
    """
    response: object = None
    for _ in range(count):
        response = await member.request(PutRequest(key=b"a", value=secrets.token_bytes(100_000)))
        if not isinstance(response, PutResponse):
            break
    return response


async def test_compaction_leads_to_automatic_defragmentation_and_clears_the_alarm(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, QUOTA_FLAG) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        await member.request(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")
        await until(lambda: member.engine.size() < 500_000, "the space is reclaimed")
        assert isinstance(await overwrite_key(member, 1), PutResponse)
        await until(
            lambda: member.jobs.remediation_log.counts["disarmed"] == 1,
            "the cleared alarm is recorded",
        )
        # The alarm may be cleared before the defragmentation has finished.
        await until(
            lambda: bool(member.jobs.remediation_log.counts["reclaimed"]),
            "the reclaimed space is recorded",
        )


async def test_compaction_during_a_defragmentation_triggers_another_one(
    tmp_path: Path,
) -> None:
    passed = Event()
    may_end = Event()

    class Slow(ThreadPoolExecutor):
        def submit(self, fn: Callable[..., Any], /, *_: Any, **__: Any) -> Future[Any]:
            def work() -> None:
                fn()
                passed.set()
                may_end.wait()

            return super().submit(work)

    async with running(tmp_path, QUOTA_FLAG) as member:
        with Slow(1) as member.jobs.defragmenter._executor:
            member.jobs.defragmenter.start()
            await until(passed.is_set, "it has passed all files")
            await overwrite_key(member, 30)
            await member.request(
                CompactionRequest(revision=member.keyspace.revision, physical=True)
            )
            assert member.engine.size() > 2_000_000
            may_end.set()
            await until(lambda: member.engine.size() < 500_000, "the space is reclaimed")


@pytest.mark.parametrize("ended_by", ["time", "growth", "alarm"])
@pytest.mark.medium
async def test_defragmentation_of_a_large_database_waits_for_the_cooldown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ended_by: str
) -> None:
    monkeypatch.setattr(defrag, "SMALL_DATABASE_BYTES", 0)
    monkeypatch.setattr(space_quota_recovery, "_COOLDOWN_FACTOR", 10**9)
    async with running(tmp_path, QUOTA_FLAG) as member:
        defragmenter = member.jobs.defragmenter
        recovery = member.jobs._space_quota_recovery
        assert recovery is not None
        for number in range(35):
            await member.request(PutRequest(key=b"%d" % number, value=secrets.token_bytes(100_000)))
        for _ in range(3):
            await member.request(PutRequest(key=b"small"))
            revision = member.keyspace.revision
            await member.request(CompactionRequest(revision=revision, physical=True))
            await until(lambda: not defragmenter.is_running, "no defragmentation is running")
        assert sum(defragmenter.durations.counts) == 1

        if ended_by == "time":
            recovery._cooldown_ends_at = 0.0
        elif ended_by == "growth":
            assert isinstance(await overwrite_key(member, 3), PutResponse)
        else:
            member.proposer.raise_alarm(NOSPACE, member.replica.id)
        await until(lambda: sum(defragmenter.durations.counts) == 2, "the next defragmentation")


@pytest.mark.medium
async def test_quota_recovery_is_automatic_with_auto_compaction(tmp_path: Path) -> None:
    rule = "--auto-compaction-mode=revision", "--auto-compaction-retention=5"
    async with running(tmp_path, QUOTA_FLAG, *rule) as member:
        while member.keyspace.revision < 200:
            if (
                await overwrite_key(member, 200) == NO_SPACE
            ):  # this test writes faster than it sweeps
                await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")
        assert member.jobs.remediation_log.counts["reclaimed"]


async def test_writes_stay_rejected_with_reclaim_space_disabled(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA_FLAG, "--reclaim-space=false") as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        revision = member.keyspace.revision
        await member.request(CompactionRequest(revision=revision, physical=True))
        assert await overwrite_key(member, 1) == NO_SPACE


async def test_alarm_is_cleared_after_a_crash(tmp_path: Path) -> None:
    async with running(tmp_path / "before", QUOTA_FLAG) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        killed = member.crash_copy(tmp_path / "killed")
    async with running(killed, QUOTA_FLAG) as member:
        assert NOSPACE in member.applier.alarms
        await member.request(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_alarm_is_cleared_after_a_restart_between_compaction_and_defragmentation(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, QUOTA_FLAG, "--reclaim-space=false") as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        await member.request(CompactionRequest(revision=member.keyspace.revision, physical=True))
    async with running(tmp_path, QUOTA_FLAG) as member:
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_alarm_is_cleared_after_a_restart_with_a_larger_quota(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA_FLAG) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
    async with running(tmp_path, "--quota-backend-bytes=8388608") as member:
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_quota_recovery_logs_how_much_space_must_be_freed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    async with running(tmp_path / "data", QUOTA_FLAG, log=Logger(outputs=[str(log)])) as member:
        for number in range(38):
            await member.request(PutRequest(key=b"%d" % number, value=secrets.token_bytes(100_000)))
        assert await overwrite_key(member, 100) == NO_SPACE
        await member.request(CompactionRequest(revision=member.keyspace.revision))
        await until(
            lambda: "alarm remains until 0.1 MiB more are freed" in log.read_text(), "the warning"
        )
        await member.request(DeleteRangeRequest(key=b"1", range_end=b"2"))
        await member.request(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_leader_clears_the_alarm_of_a_member_that_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space_quota_recovery, "_MEMBER_DOWN_TIMEOUT_S", 0.0)
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        leader.proposer.raise_alarm(NOSPACE, 3)
        await wait_until_member_ready(leader, leader)
        assert NOSPACE in leader.applier.alarms, "it takes part in writes"
        await stop_member(cluster.members.pop(3))
        await until(lambda: NOSPACE not in leader.applier.alarms, "the alarm is cleared")


async def test_small_requests_that_write_large_values_raise_the_alarm(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA_FLAG) as member:
        await overwrite_key(member, 1)
        rewrite = PutRequest(key=b"a", ignore_value=True)
        assert NO_SPACE in [await member.request(rewrite) for _ in range(50)]

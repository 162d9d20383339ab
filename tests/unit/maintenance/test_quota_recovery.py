"""A member reclaims space near its quota, and clears the NOSPACE alarm."""

import secrets
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from rusd.api.errors import NO_SPACE
from rusd.maintenance import quota_recovery
from rusd.pb.rpc_pb2 import (
    NOSPACE,
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
)
from rusd.runtime.log import Logger
from tests.unit.running import Running, running, until
from tests.unit.trio import joined, stop, three

QUOTA = "--quota-backend-bytes=4194304"


async def overwritten(member: Running, times: int) -> object:
    """Overwrites one key with 100 kB up to `count` times. Returns the last response, which is the
    first error if there is one.
    """
    answer: object = None
    for _ in range(times):
        answer = await member.ask(PutRequest(key=b"a", value=secrets.token_bytes(100_000)))
        if not isinstance(answer, PutResponse):
            break
    return answer


async def test_after_a_compaction_nobody_needs_to_defragment_and_disarm(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA) as member:
        assert await overwritten(member, 100) == NO_SPACE
        await member.ask(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")
        assert member.engine.size() < 500_000
        assert isinstance(await overwritten(member, 1), PutResponse)
        await until(
            lambda: member.remediation_log.counts["disarmed"] == 1, "the cleared alarm is recorded"
        )
        # The alarm may be cleared before the defragmentation has finished.
        await until(
            lambda: bool(member.remediation_log.counts["reclaimed"]),
            "the reclaimed space is recorded",
        )


async def test_what_is_removed_during_a_defragmentation_is_given_back_by_the_next(
    tmp_path: Path,
) -> None:
    passed, may_end = Event(), Event()

    class Slow(ThreadPoolExecutor):
        def submit(self, fn: Callable[..., Any], /, *_: Any, **__: Any) -> Future[Any]:
            def work() -> None:
                fn()
                passed.set()
                may_end.wait()

            return super().submit(work)

    async with running(tmp_path, QUOTA) as member:
        with Slow(1) as member.defragmenter._executor:
            member.defragmenter.start()
            await until(passed.is_set, "it has passed all files")
            await overwritten(member, 30)
            await member.ask(CompactionRequest(revision=member.keyspace.revision, physical=True))
            assert member.engine.size() > 2_000_000
            may_end.set()
            await until(lambda: member.engine.size() < 500_000, "the space is reclaimed")


async def test_with_a_rule_for_compactions_nobody_is_needed(tmp_path: Path) -> None:
    rule = "--auto-compaction-mode=revision", "--auto-compaction-retention=5"
    async with running(tmp_path, QUOTA, *rule) as member:
        while member.keyspace.revision < 200:
            if await overwritten(member, 200) == NO_SPACE:  # this test writes faster than it sweeps
                await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")
        assert member.remediation_log.counts["reclaimed"]


async def test_as_etcd_a_member_can_leave_the_quota_to_people(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA, "--reclaim-space=false") as member:
        assert await overwritten(member, 100) == NO_SPACE
        revision = member.keyspace.revision
        await member.ask(CompactionRequest(revision=revision, physical=True))
        assert await overwritten(member, 1) == NO_SPACE


async def test_the_alarm_ends_although_the_member_was_killed_after_it(tmp_path: Path) -> None:
    async with running(tmp_path / "before", QUOTA) as member:
        assert await overwritten(member, 100) == NO_SPACE
        killed = member.crash_copy(tmp_path / "killed")
    async with running(killed, QUOTA) as member:
        assert NOSPACE in member.applier.alarms
        await member.ask(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_the_alarm_ends_after_a_restart_between_a_compaction_and_the_end_of_its_work(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, QUOTA, "--reclaim-space=false") as member:
        assert await overwritten(member, 100) == NO_SPACE
        await member.ask(CompactionRequest(revision=member.keyspace.revision, physical=True))
    async with running(tmp_path, QUOTA) as member:
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_the_alarm_ends_when_the_member_has_a_larger_quota(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA) as member:
        assert await overwritten(member, 100) == NO_SPACE
    async with running(tmp_path, "--quota-backend-bytes=8388608") as member:
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_the_log_says_how_much_must_go_for_the_alarm_to_end(tmp_path: Path) -> None:
    log = tmp_path / "log"
    async with running(tmp_path / "data", QUOTA, log=Logger(outputs=[str(log)])) as member:
        for number in range(38):
            await member.ask(PutRequest(key=b"%d" % number, value=secrets.token_bytes(100_000)))
        assert await overwritten(member, 100) == NO_SPACE
        await member.ask(CompactionRequest(revision=member.keyspace.revision))
        await until(
            lambda: "alarm remains until 0.1 MiB more are freed" in log.read_text(), "the warning"
        )
        await member.ask(DeleteRangeRequest(key=b"1", range_end=b"2"))
        await member.ask(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


async def test_the_alarm_of_a_member_that_is_down_ends_when_the_leader_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota_recovery, "_MEMBER_DOWN_TIMEOUT_S", 0.0)
    async with three(tmp_path) as trio:
        leader = trio[1]
        leader.proposer.raise_alarm(NOSPACE, 3)
        await joined(leader, leader)
        assert NOSPACE in leader.applier.alarms, "it takes part in writes"
        await stop(trio.members.pop(3))
        await until(lambda: NOSPACE not in leader.applier.alarms, "the alarm is cleared")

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
from rusd.server.member import Member
from tests.support.inprocess_cluster import inprocess_cluster, stop_member, wait_until_member_ready
from tests.support.inprocess_member import RunningMember, running, until
from tests.unit.maintenance.testbed import simulated_cluster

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


@pytest.mark.medium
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


@pytest.mark.medium
async def test_writes_stay_rejected_with_reclaim_space_disabled(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA_FLAG, "--reclaim-space=false") as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        revision = member.keyspace.revision
        await member.request(CompactionRequest(revision=revision, physical=True))
        assert await overwrite_key(member, 1) == NO_SPACE


@pytest.mark.medium
async def test_alarm_is_cleared_after_a_crash(tmp_path: Path) -> None:
    async with running(tmp_path / "before", QUOTA_FLAG) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        killed = member.crash_copy(tmp_path / "killed")
    async with running(killed, QUOTA_FLAG) as member:
        assert NOSPACE in member.applier.alarms
        await member.request(CompactionRequest(revision=member.keyspace.revision))
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


@pytest.mark.medium
async def test_alarm_is_cleared_after_a_restart_between_compaction_and_defragmentation(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, QUOTA_FLAG, "--reclaim-space=false") as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        await member.request(CompactionRequest(revision=member.keyspace.revision, physical=True))
    async with running(tmp_path, QUOTA_FLAG) as member:
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


@pytest.mark.medium
async def test_alarm_is_cleared_after_a_restart_with_a_larger_quota(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA_FLAG) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
    async with running(tmp_path, "--quota-backend-bytes=8388608") as member:
        await until(lambda: NOSPACE not in member.applier.alarms, "the alarm is cleared")


@pytest.mark.medium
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


@pytest.mark.medium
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


MIB = 1 << 20
LARGE_QUOTA_FLAG = f"--quota-backend-bytes={1000 * MIB}"


def remediations(member: Member) -> list[str]:
    return [each.text for each in member.jobs.remediation_log.recent]


@pytest.mark.parametrize(
    ("size_mib", "freed_mib", "defragmentations", "recorded"),
    [
        (60, 50, 2, []),
        (800, 50, 0, []),
        (900, 5, 1, []),
        (900, 50, 1, ["reclaimed 50.0 MiB by defragmenting near the quota"]),
    ],
)
@pytest.mark.medium
def test_compactions_defragment_only_a_small_or_nearly_full_database(
    size_mib: int, freed_mib: int, defragmentations: int, recorded: list[str]
) -> None:
    with simulated_cluster(1, LARGE_QUOTA_FLAG) as bed:
        bed.engine.size_bytes = size_mib * MIB
        bed.engine.reclaimable_bytes = freed_mib * MIB
        for _ in range(3):
            bed.put()
            bed.compact()
        bed.sleep(5)
        assert len(bed.logged("starting defragment")) == defragmentations
        assert remediations(bed.member) == recorded
        assert len(bed.logged("near its quota, and auto-compaction is off")) == (size_mib > 800)
        assert not bed.logged("NOSPACE")


@pytest.mark.medium
def test_cooldown_lasts_twenty_durations_or_a_quarter_of_the_remaining_quota() -> None:
    with simulated_cluster(1, LARGE_QUOTA_FLAG) as bed:
        bed.sleep(1)
        for size_mib, seconds, total in (900, 2, 1), (924, 18, 1), (900, 3, 2), (926, 2, 3):
            bed.engine.size_bytes = size_mib * MIB
            bed.put()
            bed.compact()
            bed.sleep(seconds)
            assert len(bed.logged("starting defragment")) == total
        bed.sleep(25)
        assert len(bed.logged("starting defragment")) == 3, "nothing was compacted since"


@pytest.mark.medium
def test_alarm_is_raised_above_the_quota_and_cleared_once_at_nine_tenths_of_it() -> None:
    with simulated_cluster(1, LARGE_QUOTA_FLAG) as bed:
        for size, has_alarm in (1000 * MIB, False), (1000 * MIB + 1, True), (900 * MIB + 1, True):
            bed.engine.size_bytes = size
            bed.put(size=9000)
            bed.sleep(2)
            assert (NOSPACE in bed.member.storage.alarms) == has_alarm
        for once in "space exceeded", "is off", "starting defragment", "alarm remains until":
            assert len(bed.logged(once)) == 1, once
        bed.engine.size_bytes -= 1
        bed.leader.machine.disk.min_fsync_s = 0.8  # longer than the interval between two polls
        bed.sleep(4)
        assert remediations(bed.member) == [
            "cleared the NOSPACE alarm: the database is below its quota again"
        ]
        bed.leader.machine.disk.min_fsync_s = 0
        bed.engine.size_bytes = 2000 * MIB
        bed.compact()
        assert NOSPACE not in bed.member.storage.alarms, "a compaction frees space"
        bed.put()
        assert NOSPACE in bed.member.storage.alarms


def test_member_near_its_quota_compacts_before_that_is_due() -> None:
    rule = "--auto-compaction-mode=revision", "--auto-compaction-retention=2"
    with simulated_cluster(1, LARGE_QUOTA_FLAG, *rule) as bed:
        bed.engine.size_bytes = 1000 * MIB
        bed.put(4, size=9000)
        assert bed.member.storage.keyspace.compacted_revision == 3
        bed.engine.size_bytes += 1
        bed.put(size=9000)
        bed.sleep(2)
        assert bed.logged("auto compaction")[-2:] == [
            f"{step} auto compaction revision=4" for step in ("starting", "completed")
        ]


@pytest.mark.medium
def test_each_alarm_leads_to_a_defragmentation_that_was_not_needed_before() -> None:
    with simulated_cluster(1, LARGE_QUOTA_FLAG) as bed:
        bed.engine.size_bytes = 100 * MIB
        for count in 1, 2:
            bed.put()
            bed.compact()
            bed.engine.size_bytes += 1000 * MIB
            bed.engine.reclaimable_bytes = 1000 * MIB
            bed.put(3, size=MIB)  # the size is checked at least every 2 MiB
            bed.sleep(3)
            assert bed.member.jobs.remediation_log.counts == {"reclaimed": count, "disarmed": count}


def test_member_that_restarts_with_the_alarm_defragments() -> None:
    with simulated_cluster(1, LARGE_QUOTA_FLAG) as bed:
        bed.engine.size_bytes = 1001 * MIB
        bed.put(size=9000)
        bed.wait_for(lambda: NOSPACE in bed.member.storage.alarms, "the alarm is raised")
        bed.crash(bed.leader.name)

        def leave_compacted_data(_: object) -> None:
            bed.engine.size_bytes = bed.engine.reclaimable_bytes = 1001 * MIB

        bed.leader.on_open.append(leave_compacted_data)
        bed.start(bed.leader.name)
        counts = bed.wait_for(lambda: bed.leader.member, "it opens").jobs.remediation_log.counts
        bed.wait_for(lambda: counts["disarmed"], "the alarm is cleared")
        assert bed.engine.size_bytes == 0


@pytest.mark.parametrize("is_space_short", [True, False])
def test_member_that_is_short_of_memory_compacts_only_for_space(is_space_short: bool) -> None:
    rule = "--auto-compaction-mode=revision", "--auto-compaction-retention=2"
    with simulated_cluster(1, LARGE_QUOTA_FLAG, *rule) as bed:
        keyspace = bed.member.storage.keyspace
        bed.put(4)
        bed.member.jobs.space_quota_monitor.max_memory_bytes = 1
        bed.send(PutRequest(key=b"another"))
        bed.wait_for(lambda: NOSPACE in bed.member.storage.alarms, "the alarm is raised")
        bed.engine.size_bytes = 1001 * MIB if is_space_short else 0
        bed.sleep(2)
        assert (keyspace.compacted_revision == keyspace.revision - 2) == is_space_short

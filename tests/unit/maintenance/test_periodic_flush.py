"""Only the latest writes depend on the WAL."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from rusd.maintenance import periodic_flush
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.errors import BootstrapError
from rusd.pb.rpc_pb2 import PutRequest
from tests.support.inprocess_member import RunningMember, running, until
from tests.unit.maintenance.testbed import simulated_cluster


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(periodic_flush, "_FLUSH_INTERVAL_S", 0.005)


async def put_until_flushed(member: RunningMember, key: bytes) -> None:
    await member.request(PutRequest(key=key))
    applied = member.keyspace.consistent_index.log_index
    await until(lambda: member.jobs.flusher.flushed_index >= applied, "the flush")


@pytest.mark.medium
async def test_quiet_member_never_serves_an_old_state_after_losing_its_wal(tmp_path: Path) -> None:
    async with running(tmp_path / "data") as member:
        await put_until_flushed(member, b"acknowledged")
        lost, cut = (member.crash_copy(tmp_path / name) for name in ("lost", "cut"))
    shutil.rmtree(lost / "member" / "wal")
    async with running(lost, "--force-new-cluster") as member:
        assert member.keyspace.get(b"acknowledged")
    segment = max(cut.glob("member/wal/*.log"))
    with segment.open("rb") as file:
        os.truncate(segment, file.read(1 << 16).index(b"acknowledged"))
    with pytest.raises(BootstrapError, match="its end is missing"):
        await RunningMember.open_at(cut)


@pytest.mark.slow
async def test_small_files_do_not_accumulate(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for number in range(70):
            await put_until_flushed(member, b"%03d" % number)
        await until(lambda: len(list(member.engine.path.glob("*.sst"))) < 60, "merged files")


async def test_full_disk_is_not_flushed(tmp_path: Path) -> None:
    checks: list[Path] = []

    def no_space(path: Path) -> tuple[int, int]:
        checks.append(path)
        return 0, 1 << 30

    async with running(
        tmp_path, environment=replace(REAL_ENVIRONMENT, disk_space=no_space)
    ) as member:
        await until(lambda: checks.count(tmp_path / "member") > 1, "two attempts")
        assert member.jobs.flusher.flushed_index < member.keyspace.consistent_index.log_index


def test_flusher_waits_for_free_space_and_does_nothing_once_stopped() -> None:
    with simulated_cluster(1) as bed:
        flusher = bed.member.jobs.flusher
        flusher.stop()
        files = set(bed.engine.path.glob("*.sst"))
        bed.put()
        bed.leader.machine.post(flusher.start)
        for is_full in True, False:
            bed.leader.machine.disk.is_full = is_full
            bed.sleep(0.02)
            assert (set(bed.engine.path.glob("*.sst")) == files) == is_full
        assert flusher.flushed_index == bed.member.consensus.replica.applied_index

"""The archiving leader derives its status from the store, and closes gaps with a new base
backup.
"""

import asyncio
import json
import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rusd.extensions.archive import archiver, leader
from rusd.extensions.archive.layout import segment_object_name
from rusd.maintenance.archive_status import recovery_point_age
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.pb.rpc_pb2 import CompactionRequest, PutRequest
from tests.support.archive.harness import (
    ArchiveHarness,
    _FaultyDirectoryStore,
    findings_of,
    report_of,
)
from tests.support.inprocess_member import WAIT_TIMEOUT_S, RunningMember, until


def flip_bit(path: Path) -> None:
    """Corrupts a file in place, and keeps its size and modification time."""
    status = path.stat()
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    with path.open("r+b") as file:
        file.write(content)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


async def fill_spool(member: RunningMember) -> None:
    """Writes until the spool is full, and the recorder has been dropped."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while member.keyspace.change_capture is not None:
            await member.request(PutRequest(key=b"filler", value=random.randbytes(5000)))
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("tamper", "pattern", "position"),
    [
        pytest.param(Path.unlink, "*.segments", -2, id="lost-segment"),
        pytest.param(Path.unlink, "*.segments", -1, id="lost-tail"),
        pytest.param(flip_bit, "*.segments", -2, id="corrupt-segment"),
        pytest.param(Path.unlink, "*.zst", 0, id="lost-base"),
        pytest.param(flip_bit, "*.zst", 0, id="corrupt-base"),
        pytest.param(Path.unlink, "*.manifest", 0, id="lost-manifest"),
    ],
)
async def test_lost_or_corrupt_object_is_reported_and_closed_by_a_base_backup(
    archive: ArchiveHarness, tamper: Callable[[Path], None], pattern: str, position: int
) -> None:
    async with archive.run_member("data") as member:
        for value in (b"first", b"second", b"third"):
            await archive.put(member, value)
        with archive.offline("writer"):
            tamper(archive.objects(pattern)[position])
            await until(lambda: report_of(member).failure, "a failure")
            assert report_of(member).revision < member.keyspace.revision
        await archive.put(member, b"last")
        assert member.jobs.remediation_log.counts["archive-gap"] == 1
    assert archive.restored_value() == b"last"


async def test_lost_tail_is_reported_while_no_later_segment_shows_the_gap(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"first")
        kept = archive.objects("*.segments")
        await archive.put(member, b"second")
        with archive.offline("writer", "create"):
            for path in reversed(archive.objects("*.segments")[len(kept) :]):
                path.unlink()
            await until(lambda: member.jobs.remediation_log.counts["archive-gap"], "a gap")
        await archive.wait_caught_up(member)
    assert archive.restored_value() == b"second"


async def test_status_fails_and_ages_while_the_store_is_unreachable(
    archive: ArchiveHarness,
) -> None:
    """The cluster is idle, so no upload fails."""
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        with archive.offline("scan"):
            await until(lambda: "scan is unavailable" in report_of(member).failure, "a failure")
            archive.elapsed_s += 1000
            await member.request(PutRequest(key=b"k"))
            assert recovery_point_age(report_of(member)) >= 1000
        await archive.wait_caught_up(member)


async def test_restarted_member_is_not_healthy_before_it_has_read_the_store(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
    with archive.offline():
        async with archive.run_member("data") as member:
            assert report_of(member).failure
            assert not report_of(member).HasField("recovery_point_age_ms")


async def test_status_of_a_url_fails_once_the_cluster_has_stopped_writing(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        revision = await archive.put(member, b"v")
        await archive.advance(member, 1000)
        # The heartbeat that follows a jump of the clock may confirm only the time before it.
        await archive.advance(member, 61)
        await until(lambda: not archive.run("status").exit_code, "an idle cluster's heartbeat")
    document = json.loads(archive.run("status", "-w", "json").output)
    assert document["healthy"]
    assert document["timelines"][0]["newest"]["revision"] == revision
    archive.elapsed_s -= 1000
    assert "in the future" in archive.run("status").output
    archive.elapsed_s += 1301
    result = archive.run("status")
    assert result.exit_code == 1
    assert "FAILING: nothing has been archived for more than five minutes" in result.output


async def test_missing_directory_is_not_recreated(archive: ArchiveHarness) -> None:
    """The directory may be a missing mount. Once the operator restores it, the archive
    starts over.
    """
    async with archive.run_member("data") as member:
        await archive.put(member, b"v")
        await member.archiver.cancel()
    shutil.rmtree(archive.directory)
    async with archive.run_member("data") as member:
        await until(lambda: "there is no directory" in report_of(member).failure, "a failure")
        archive.directory.mkdir()
        await archive.wait_caught_up(member)
    assert archive.restored_value() == b"v"


async def test_lost_response_is_not_mistaken_for_another_writer(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        session = member.archiver._session
        with archive.offline("respond"):
            await archive.put(member, b"v")
        assert member.archiver.counters.failures
        assert member.archiver._session is session


async def test_full_spool_loses_no_change_that_is_still_in_the_tables(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data", "--archive-spool=20000") as member:
        await archive.wait_caught_up(member)
        with archive.offline():
            await fill_spool(member)
            assert any((member.directory / "member" / "archive").iterdir())
            during = (await member.request(PutRequest(key=b"k", value=b"during"))).header.revision
        await archive.put(member, b"after")
        assert not any((member.directory / "member" / "archive").iterdir())
    assert len(archive.objects("*.manifest")) == 1
    assert archive.restored_value(f"--at={during}") == b"during"


@pytest.mark.parametrize("cause", ["compaction", "journal"])
async def test_gap_is_followed_by_a_base_backup_and_is_never_restored(
    archive: ArchiveHarness, cause: str
) -> None:
    if cause == "journal":
        archive.keyspace_limits = KeyspaceLimits(journal_entries=20, journal_step_entries=2)
    async with archive.run_member("data", "--archive-spool=10000") as member:
        before = await archive.put(member, b"before")
        with archive.offline():
            await fill_spool(member)
            lost = (await member.request(PutRequest(key=b"k", value=b"lost"))).header.revision
            for _ in range(25):
                await member.request(PutRequest(key=b"k", value=b"later"))
            if cause == "compaction":
                await member.request(CompactionRequest(revision=lost + 1))
        await archive.put(member, b"after")
    assert archive.restored_value(f"--at={before}") == b"before"
    assert "follows a gap" in archive.restore_error(f"--at={lost}")
    assert archive.restored_value(f"--at={lost}", "--accept-data-loss") == b"before"
    assert archive.restored_value() == b"after"
    assert "gap: some points between" in archive.run("status").output


async def test_stop_archives_the_last_writes(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No periodic segment cut happens in time, and the first base backup may be incomplete."""
    monkeypatch.setattr(leader, "_CUT_INTERVAL_S", 1000.0)
    async with archive.run_member("data") as member:
        await until(lambda: member.keyspace.change_capture, "it has started")
        await member.request(PutRequest(key=b"k", value=b"last"))
    assert archive.restored_value() == b"last"


async def test_stop_logs_what_it_could_not_archive(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[tuple[str, dict[str, object]]] = []
    async with archive.run_member("data") as member:
        archived = await archive.put(member, b"archived")
        monkeypatch.setattr(archiver, "_FLUSH_TIMEOUT_S", 0.2)
        monkeypatch.setattr(member.log, "warn", lambda text, **more: warnings.append((text, more)))
        archive.failing_methods = {"create"}
        await member.request(PutRequest(key=b"k"))
    (fields,) = (more for text, more in warnings if text.startswith("stopping before the archive"))
    assert (fields["archived_revision"], fields["revision"]) == (archived, archived + 1)


async def test_clock_skew_is_reported_to_doctor(archive: ArchiveHarness) -> None:
    archive.store_error_s = -600
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        assert "s ahead of the object store's" in findings_of(member)


async def test_member_verifies_its_archive_before_a_base_backup(archive: ArchiveHarness) -> None:
    async with archive.run_member("data", "--archive-verify") as member:
        await archive.put(member, b"v")
        await archive.advance(member, 86400)
        assert not report_of(member).unrestorable
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("rusd.runtime.worker_process.worker_command", lambda *_: ["false"])
            archive.elapsed_s += 86400
            await until(lambda: report_of(member).unrestorable, "a failed test restore")
        await until(lambda: "test restore failed" in report_of(member).failure, "its report")
        await until(lambda: report_of(member).last_base > archive.time() - 3600, "the base backup")
        archive.elapsed_s += 86400
        await until(lambda: not report_of(member).unrestorable, "a successful test restore")


async def test_base_backup_that_is_corrupted_during_its_upload_is_not_trusted(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def corrupt(_: object, name: str) -> None:
        if name.endswith(".zst"):
            flip_bit(archive.directory / name)

    monkeypatch.setattr(_FaultyDirectoryStore, "_set_modification_time", corrupt)
    async with archive.run_member("data") as member:
        await until(lambda: "checksum does not match" in report_of(member).failure, "a failure")
        assert not archive.objects("*.manifest")
        await member.archiver.cancel()


async def test_listing_that_a_restore_would_reject_is_a_failure(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rusd.extensions.archive.layout._MAX_TIMELINES", 1)
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        other = archive.directory / segment_object_name("20990101T000000Z-00000000", 1, 1)
        other.parent.mkdir(parents=True)
        other.touch()
        await until(lambda: "the archive has more than" in report_of(member).failure, "a failure")
        assert "the archive has more than" in archive.restore_error()
        other.unlink()
        await archive.wait_caught_up(member)


async def test_stop_without_a_leader_reports_a_missing_base_backup(archive: ArchiveHarness) -> None:
    with archive.offline("writer"):
        async with archive.run_member("data") as member:
            await until(lambda: "writer is unavailable" in report_of(member).failure, "a failure")
            await member.archiver.cancel()
            errors: list[str] = []
            await member.archiver._flush(errors)
    assert errors == ["the newest changes need a base backup, which is not complete"]

"""The archiving leader derives its status from the store, and closes gaps with a new base
backup.
"""

import asyncio
import json
import os
import random
import re
import shutil
from collections.abc import Callable
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from rusd.diagnosis.archive_status import recovery_point_age
from rusd.extensions.archive import archiver, leader, writer
from rusd.extensions.archive.codec import PLAINTEXT, decompress
from rusd.extensions.archive.digest import compute_digest
from rusd.extensions.archive.envelope import sign_and_serialize
from rusd.extensions.archive.layout import segment_object_name
from rusd.extensions.archive.limits import ARCHIVE_LIMITS
from rusd.extensions.archive.payload import decode_changes
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.pb.rpc_pb2 import CompactionRequest, LeaseGrantRequest, PutRequest
from tests.support.archive.harness import (
    ArchiveHarness,
    _FaultyDirectoryStore,
    findings_of,
    report_of,
    write_key_file,
)
from tests.support.archive.testbed import URL_FLAG, ArchiveTestbed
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


@pytest.mark.soak_except("lost-manifest")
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


async def test_base_backup_that_was_lost_while_the_member_was_stopped_is_reported(
    archive: ArchiveHarness,
) -> None:
    for gaps in (0, 0, 1):  # a new archive and an intact one have none
        if gaps:
            archive.objects("*.zst")[0].unlink()
        async with archive.run_member("data") as member:
            await archive.put(member, b"value")
            assert member.jobs.remediation_log.counts["archive-gap"] == gaps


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


@pytest.mark.soak_except("journal")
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


@pytest.mark.soak
async def test_member_verifies_its_archive_before_a_base_backup(archive: ArchiveHarness) -> None:
    key = write_key_file(archive.root / "key")
    async with archive.run_member("data", "--archive-verify", key) as member:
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
        assert member.jobs.remediation_log.counts == {"archive-unrestorable": 1}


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
        await until(lambda: not archive.objects("*.zst"), "the corrupt data is deleted")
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


def test_idle_leader_sends_few_requests(bed: ArchiveTestbed) -> None:
    bed.boot(1, "--archive-keep=0", heartbeat_interval_s=10, min_digest_interval_s=12)
    bed.sleep(7)
    bed.events.clear()
    index = bed.call(LeaseGrantRequest(TTL=1000))
    bed.sleep(40)
    assert bed.intervals("PUT") == [2, 4, 8, 10, 10]
    assert set(bed.intervals("LIST .*bases/")) == {bed.limits.check_interval_s}
    assert set(bed.intervals("LIST all")) == {bed.limits.retention_interval_s}
    assert [x.header.digest.index for x in bed.segments() if x.header.HasField("digest")] == [index]


def test_base_backups_keep_their_interval_across_a_restart(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot(
        1, "--archive-base-interval=10s", check_interval_s=100, retention_interval_s=100
    )
    bed.sleep(5)
    bed.restart(member)
    bed.sleep(18)
    assert bed.intervals("PUT .*manifest") == pytest.approx([10.5, 10.5], abs=0.5)
    first, _, last = bases = bed.manifests()
    assert [each.base.follows_gap for each in bases] == [True, False, False]
    assert last.base.first_sequence == last.sequence
    assert last.digest.index == last.end.index
    report = bed.report()
    assert (report.since, report.last_base) == (first.time // 1000, last.time // 1000)
    assert report.size == pytest.approx(sum(each.size for each in bed.store.scan()), abs=1000)
    data = bed.store.objects[bed.names(".zst")[-1]]
    assert last.base.version == data.version
    snapshot = decompress(data.content, last.content.raw_size)
    assert snapshot[-32:] == sha256(snapshot[:-32]).digest(), "etcdutl requires this trailer"


@pytest.mark.parametrize(
    ("lost", "reason"),
    [([-1], "and later ones are"), ([-2], "of timeline"), ([-3, -1], "of timeline")],
)
def test_recovery_point_goes_back_to_the_first_lost_segment(
    bed: ArchiveTestbed, lost: list[int], reason: str
) -> None:
    bed.boot()
    for _ in range(4):
        bed.put()
        bed.sleep(1)
    bed.blocked = "PUT"
    bed.sleep(0.5)
    kept = bed.segments()[lost[0] - 1].header
    bed.store.delete([bed.names()[each] for each in lost])
    bed.sleep(11)
    report = bed.report()
    assert report.failure.startswith(f"segment {kept.sequence + 1} {reason}")
    assert (report.index, report.complete_until) == (kept.end.index, kept.complete_until // 1000)
    assert report.needs_base
    assert len(bed.seen("the archive has a gap")) == 1


@pytest.mark.parametrize(("fault", "seconds"), [("failing", 6), ("blocked", 13)])
def test_recovery_point_stops_while_uploads_are_unchecked(
    bed: ArchiveTestbed, fault: str, seconds: int
) -> None:
    bed.boot(max_check_age_s=12)
    setattr(bed, fault, "LIST")
    bed.sleep(seconds)
    bed.put()
    bed.sleep(2)
    assert (bed.segments()[-1].header.end.revision, bed.report().revision) == (2, 1)


def test_leader_detects_that_its_last_segment_was_overwritten(bed: ArchiveTestbed) -> None:
    """A store without conditional puts lets another writer do that."""
    bed.boot()
    bed.sleep(7)
    header = bed.segments()[-1].header
    header.member_id += 1
    bed.store.put(bed.names()[-1], sign_and_serialize(header, PLAINTEXT, b"")[1])
    bed.wait_for_event("the archive has another writer", 5)


def test_store_that_loses_base_backups_gets_one_per_check(bed: ArchiveTestbed) -> None:
    bed.store.on_write = lambda *_: bed.store.delete(bed.names(".zst"))
    bed.restart(bed.add_members(1, URL_FLAG)[0])
    bed.sleep(13)
    assert bed.intervals("PUT .*manifest") == [5, 5]
    assert not bed.report().HasField("recovery_point_age_ms")


def test_failed_uploads_back_off_and_wait_on_disk(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot(max_backoff_s=4)
    spool = member.directory / "member" / "archive"
    for _ in range(2):
        bed.wait_for(lambda: "waiting_bytes" not in bed.metrics(), "the spool is empty")
        bed.events.clear()
        bed.failing = "PUT"
        bed.put()
        bed.sleep(13)
        assert bed.intervals("PUT")[1:] == [1, 2, 4, 4]
        assert bed.metrics()["waiting_bytes"] > sum(x.stat().st_size for x in spool.iterdir()) > 0
        bed.failing = ""
    assert spool.stat().st_mode & 0o777 == 0o700
    bed.restart(member)
    bed.wait_caught_up()
    assert not any((member.directory / "member" / "archive").iterdir())


def test_doctor_tells_a_wrong_clock_from_wrong_time_labels(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    for member_error_s, store_error_s, expected in (
        (100, 100, ""),
        (0, 100, r"warning: its clock is (99|100) s behind the object store's[^:]*"),
        (0, 0, r"warning: the archive's time labels are 9\d s ahead of its clock[^:]*"),
    ):
        member.machine.wall_clock_offset_s = member_error_s
        bed.store.clock_offset_s = store_error_s
        bed.put()
        bed.sleep(4)
        assert re.fullmatch(expected, "".join(bed.findings()))
    bed.put()
    bed.sleep(2)
    for earlier, later in pairwise(bed.segments()):
        labels = decode_changes(decompress(later.payload, later.header.content.raw_size))
        assert min([later.header.time, *(each.time for each in labels)]) > earlier.header.time
        assert later.header.complete_until >= earlier.header.complete_until


def test_base_backup_is_uploaded_only_after_its_segment(bed: ArchiveTestbed) -> None:
    """Until then, another writer may win the sequence number in its name."""
    bed.boot(1, "--archive-base-interval=4s")
    bed.blocked = "PUT .*segments"
    bed.wait_for_event("taking a base backup")
    bed.sleep(1)
    assert len(bed.names(".zst")) == 1


def test_base_backup_that_spans_a_gap_is_discarded(bed: ArchiveTestbed) -> None:
    bed.boot(1, "--archive-spool=1", check_interval_s=2)
    bed.blocked = "PUT"
    bed.put()
    bed.sleep(3)
    bed.store.delete(bed.names(".manifest"))
    bed.wait_for_event("taking a base backup")
    bed.put()
    bed.call(CompactionRequest(revision=3))
    bed.blocked = ""
    bed.wait_for_event("warn archiving is failing .* compacted while the base backup")
    bed.wait_caught_up()
    assert len(bed.manifests()) == 1


def test_idle_leader_keeps_the_documented_intervals(bed: ArchiveTestbed) -> None:
    bed.limits = ARCHIVE_LIMITS
    bed.boot()
    bed.sleep(125)
    assert (bed.intervals("PUT")[-1], bed.intervals("LIST .*bases/")[-1]) == (60, 30)


def test_digests_keep_their_duty_cycle_and_pause_during_a_gap(
    bed: ArchiveTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow_digest(keyspace: Any) -> Any:
        bed.events.append((bed.time, "DIGEST"))
        result = yield from compute_digest(keyspace)
        yield from [None] * next(extra_steps, 0)
        return result

    extra_steps = iter([0, 10, 100])  # of 2 ms, which is 0.2 % of a second
    bed.boot(min_digest_interval_s=6, check_interval_s=2)
    monkeypatch.setattr(writer, "compute_digest", slow_digest)
    monkeypatch.setattr(leader, "_MAX_DIGEST_INTERVAL_S", 18)
    for _ in range(4):
        bed.put()
        bed.wait_for_event("DIGEST")
    assert bed.intervals("DIGEST") == [6, pytest.approx(12, abs=2), 18]
    bed.blocked = "PUT .*bases/"
    bed.store.delete(bed.names(".manifest"))
    bed.wait_for_event(bed.blocked)
    bed.events.clear()
    bed.put()
    bed.sleep(7)
    assert not bed.seen("DIGEST")


def test_base_backup_error_is_cleared_once_none_is_needed(bed: ArchiveTestbed) -> None:
    bed.boot()
    (name,) = bed.names(".manifest")
    manifest = bed.store.objects.pop(name)
    bed.failing = "PUT .*bases/"
    bed.wait_for_event("archiving is failing reason=unavailable")
    bed.store.objects[name] = manifest
    bed.wait_caught_up()
    assert not bed.seen("retention failed")


def test_first_base_backup_opens_the_recovery_window(bed: ArchiveTestbed) -> None:
    bed.add_members(1, URL_FLAG)[0].start()
    bed.wait_for_event("PUT")
    assert bed.report().needs_base
    bed.blocked = "LIST all"
    bed.wait_caught_up()
    assert (bed.report().needs_base, bed.report().since) == (False, bed.manifests()[0].time // 1000)


def test_gap_that_precedes_a_restart_is_recorded(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    bed.sleep(15)
    bed.store.delete([bed.names()[-2]])
    bed.restart(member)
    bed.wait_for_event("the archive has a gap", 2)


def test_base_backup_from_the_future_does_not_delay_the_next(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot(1, "--archive-base-interval=4s", check_interval_s=1)
    member.machine.wall_clock_offset_s = bed.store.clock_offset_s = -100
    for _ in range(3):
        bed.wait_for_event("PUT .*manifest", 6)


def test_conflicts_within_a_timeline_are_not_rate_limited(bed: ArchiveTestbed) -> None:
    bed.boot(check_interval_s=0.3)
    for _ in range(3):
        bed.wait_for_event("PUT")
        bed.sleep(0.5)
        header = bed.segments()[-1].header
        header.member_id += 1
        bed.store.put(bed.names()[-1], sign_and_serialize(header, PLAINTEXT, b"")[1])
        bed.wait_for_event("the archive has another writer", 2)
    bed.wait_caught_up()

"""A timeline is one history, and a restore never chooses between histories."""

import shutil
from math import inf
from pathlib import Path

import pytest

from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.context import ArchiveContext, StoreClient
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.layout import base_data_name, new_timeline_name, segment_object_name
from rusd.extensions.archive.takeover import (
    matches_applied_log,
    new_timeline_reason,
    take_over_archive,
)
from rusd.extensions.archive.writer import position_of
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.pb.archive_pb2 import Parent, Settings, Timeline
from rusd.pb.rpc_pb2 import PutRequest
from rusd.statemachine.archive import TIMELINE_ROW, ArchiveUpdate
from rusd.storage.quarantine import move_to_quarantine
from tests.sim.archive import ARCHIVE_URL
from tests.support.archive.harness import ArchiveHarness, findings_of, report_of, write_key_file
from tests.support.archive.testbed import ArchiveTestbed
from tests.support.inprocess_member import until


async def original_and_copy(archive: ArchiveHarness) -> str:
    """Copies the disk of the member "data" to "copy". Returns the name of its timeline."""
    async with archive.run_member("data") as member:
        await archive.put(member, b"shared")
    shutil.copytree(archive.root / "data", archive.root / "copy")
    return member.archiver.timeline


def assert_ambiguous(archive: ArchiveHarness, values: dict[str, bytes]) -> None:
    """Requires that restore, verify and status need one of these timelines to be chosen."""
    error = archive.restore_error()
    assert "Choose one with --timeline" in error
    assert archive.run("verify").exit_code == archive.run("status").exit_code == 1
    for timeline, value in values.items():
        assert timeline in error
        assert archive.restored_value(f"--timeline={timeline}") == value
        assert archive.run("verify", f"--timeline={timeline}").exit_code == 0


async def test_restarted_member_continues_its_timeline_without_a_base_backup(
    archive: ArchiveHarness,
) -> None:
    timeline = await original_and_copy(archive)
    async with archive.run_member("data") as member:
        await archive.put(member, b"later")
        assert member.archiver.timeline == timeline
    assert len(archive.objects("*.manifest")) == 1
    assert archive.restored_value() == b"later"


@pytest.mark.parametrize("name", ["renamed", "quarantine-20260102T030405Z"])
async def test_quarantined_data_writes_no_archive_unless_it_is_given_one(
    archive: ArchiveHarness, name: str
) -> None:
    await original_and_copy(archive)
    # A quarantine directory of release 0.2.0 has only its name to show what it is.
    data = move_to_quarantine(archive.root / "data", "", 0) if name == "renamed" else None
    shutil.copytree(data or archive.root / "data", archive.root / name)
    objects = archive.objects()
    async with archive.run_member(name, "--force-new-cluster", has_url=False) as member:
        await member.request(PutRequest(key=b"k", value=b"stale"))
        await until(lambda: member.archiver.report() is None, "the archive is off")
    assert archive.objects() == objects
    # The same flags on data that was never quarantined are a disaster recovery.
    for directory, has_url in ("copy", False), (name, True):
        async with archive.run_member(directory, "--force-new-cluster", has_url=has_url) as member:
            await archive.put(member, b"recovered")
    # Once it has been given an archive, it keeps that without the flag, as any cluster does.
    async with archive.run_member(name, has_url=False) as member:
        await archive.put(member, b"production")


async def test_restarted_member_continues_a_timeline_without_objects(
    archive: ArchiveHarness,
) -> None:
    timeline = await original_and_copy(archive)
    for path in archive.objects():
        path.unlink()
    async with archive.run_member("data") as member:
        await archive.put(member, b"later")
        assert member.archiver.timeline == timeline


async def test_rolled_back_member_leaves_the_archive_alone(archive: ArchiveHarness) -> None:
    """The member's log is already longer than the archived one when it first reads the store."""
    await original_and_copy(archive)
    async with archive.run_member("data") as member:
        await archive.put(member, b"undone")
    archive.failing_methods = {"scan"}
    async with archive.run_member("copy") as member:
        for _ in range(9):
            await member.request(PutRequest(key=b"k", value=b"acknowledged"))
        archive.failing_methods = set()
        await until(lambda: "have lost" in report_of(member).failure, "it finds the loss")
    assert archive.restored_value() == b"undone"


async def test_running_clone_is_detected_by_the_other_writer(archive: ArchiveHarness) -> None:
    await original_and_copy(archive)
    async with archive.run_member("data") as original, archive.run_member("copy") as clone:
        for _ in range(2):
            await archive.put(original, b"original")
            await archive.put(clone, b"clone")
    values = {original.archiver.timeline: b"original", clone.archiver.timeline: b"clone"}
    assert len(values) == 2
    assert_ambiguous(archive, values)


async def test_copy_of_a_running_process_has_another_history(archive: ArchiveHarness) -> None:
    """A VM snapshot with memory keeps the leader's epoch, so only the checksum differs."""
    async with archive.run_member("data") as member:
        await archive.put(member, b"v")
        context: ArchiveContext = member.archiver._context
        position = position_of(context, member.keyspace.consistent_index.log_index)
        assert position is not None
        assert matches_applied_log(context, position)
        position.checksum ^= 1
        assert not matches_applied_log(context, position)


async def test_drill_at_the_same_url_does_not_replace_production(archive: ArchiveHarness) -> None:
    """Production has had no write since the point that the drill has restored."""
    production = await original_and_copy(archive)
    async with archive.run_member(archive.restore()) as drill:
        await archive.put(drill, b"drill")
    assert_ambiguous(archive, {production: b"shared", drill.archiver.timeline: b"drill"})
    assert f"forked from {production} at revision 2" in archive.restore_error()


async def test_forced_copy_does_not_replace_production(archive: ArchiveHarness) -> None:
    production = await original_and_copy(archive)
    async with archive.run_member("copy", "--force-new-cluster") as forced:
        await archive.put(forced, b"forced")
    assert_ambiguous(archive, {production: b"shared", forced.archiver.timeline: b"forced"})


async def test_copied_disk_with_other_flags_leaves_production_alone(
    archive: ArchiveHarness,
) -> None:
    await original_and_copy(archive)
    objects = archive.objects()
    async with archive.run_member("copy", "--archive-url=none", has_url=False) as copy:
        await until(lambda: copy.archiver.report() is None, "its archive is off")
    assert archive.objects() == objects


async def test_doctor_names_a_timeline_from_before_a_restore_only_while_it_is_written(
    archive: ArchiveHarness,
) -> None:
    old = await original_and_copy(archive)
    async with archive.run_member(archive.restore()) as restored:
        await archive.put(restored, b"restored")
        await archive.advance(restored, 10)
        assert findings_of(restored) == ""
        async with archive.run_member("data") as original:
            new = restored.archiver.timeline
            await until(lambda: new in findings_of(original), "the original names the later one")
            await until(lambda: old in findings_of(restored), "doctor names the other timeline")
        await archive.advance(restored, 400)
        assert findings_of(restored) == ""


async def test_invalid_last_segment_starts_a_timeline_that_supersedes_the_old_one(
    archive: ArchiveHarness,
) -> None:
    old = await original_and_copy(archive)
    archive.objects("*.segments")[-1].write_bytes(b"garbage")
    async with archive.run_member("data") as member:
        await archive.put(member, b"later")
        assert member.archiver.timeline != old
    assert archive.restored_value() == b"later"


async def test_superseded_timeline_that_grows_is_a_candidate_again(archive: ArchiveHarness) -> None:
    first = write_key_file(archive.root / "first")
    second = write_key_file(archive.root / "second")
    both = archive.root / "both"
    both.write_text((archive.root / "second").read_text() + (archive.root / "first").read_text())
    async with archive.run_member("data", first) as member:
        revision = await archive.put(member, b"first key")
    shutil.copytree(archive.root / "data", archive.root / "copy")
    async with archive.run_member("data", f"--archive-key-file={both}") as member:
        await until(lambda: len(archive.objects("*.manifest")) == 2, "a base backup, second key")
        await archive.put(member, b"second key")
    assert archive.restored_value(second) == b"second key"
    assert archive.restored_value(f"--archive-key-file={both}", f"--at={revision}") == b"first key"
    async with archive.run_member("copy", first) as member:
        await archive.put(member, b"clone")
    assert "2 candidate timelines" in archive.restore_error(f"--archive-key-file={both}")


async def test_no_plaintext_is_uploaded_or_needed_once_encryption_is_enabled(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"uploaded")
        with archive.offline():
            for _ in range(2):
                await member.request(PutRequest(key=b"k", value=b"spooled"))
            await until(lambda: member.archiver.counters.spooled_bytes, "it is in the spool")
            member.crash_copy(archive.root / "crashed")
            await member.archiver.cancel()
    plaintext = archive.objects()
    key = write_key_file(archive.root / "key")
    async with archive.run_member("crashed", key) as member:
        await archive.wait_caught_up(member)
    for path in set(archive.objects()) - set(plaintext):
        assert b"\x28\xb5\x2f\xfd" not in path.read_bytes(), f"{path} has a zstd frame"
    assert archive.restored_value(key) == b"spooled"
    for path in plaintext:
        path.unlink()
    assert archive.restored_value(key) == b"spooled"


async def test_member_without_the_key_writes_nothing(archive: ArchiveHarness) -> None:
    key = write_key_file(archive.root / "key")
    async with archive.run_member("data", key) as member:
        await archive.put(member, b"secret")
    objects = archive.objects()
    for name, reason in (("data", "lacks the key"), (archive.restore(key), "has no key")):
        async with archive.run_member(name) as member:
            await member.request(PutRequest(key=b"k", value=b"more secret"))
            await until(lambda: reason in report_of(member).failure, "a report")  # noqa: B023
        assert archive.objects() == objects


@pytest.mark.soak
async def test_forged_name_does_not_hide_a_later_fork(archive: ArchiveHarness) -> None:
    """The new timeline supersedes the old one only up to its last authentic segment."""
    old = await original_and_copy(archive)
    forged = archive.directory / segment_object_name(old, 10**9, 10**9)
    forged.touch()
    async with archive.run_member("data") as member:
        await archive.put(member, b"undone")
    assert archive.restored_value() == b"undone"
    forged.unlink()
    # A copy that saw the new timeline would stop serving instead of extending the old one.
    new = archive.directory / member.archiver.timeline
    hidden = new.rename(archive.root / "hidden")
    async with archive.run_member("copy") as copy:
        await archive.put(copy, b"rolled back")
    hidden.rename(new)
    assert_ambiguous(archive, {old: b"rolled back", member.archiver.timeline: b"undone"})


async def test_forged_objects_cannot_force_unlimited_new_timelines(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        timelines: set[str] = set()

        def forge_until_it_pauses() -> bool:
            timelines.add(member.archiver.timeline)
            forged = archive.directory / segment_object_name(member.archiver.timeline, 10**9, 10**9)
            forged.parent.mkdir(parents=True, exist_ok=True)
            forged.touch()
            return "another process has written" in report_of(member).failure

        await until(forge_until_it_pauses, "it stops starting timelines")
        assert len(timelines) == 3
        await member.archiver.cancel()


def test_rollback_is_detected_beyond_the_journal(bed: ArchiveTestbed) -> None:
    bed.keyspace_limits = KeyspaceLimits(journal_entries=4, journal_step_entries=2)
    (member,) = bed.boot()
    disk = bed.save_disk("m1")
    bed.put()
    bed.wait_caught_up()
    old = bed.report().timeline
    bed.load_disk("m1", disk)
    bed.blocked = "LIST"
    bed.restart(member)
    for _ in range(10):
        bed.put()
    bed.blocked = ""
    bed.wait_for_event(f"the members have lost.* in timeline {old}")


def test_new_timeline_continues_from_a_segment_before_the_base_backup(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    (base,) = bed.manifests()
    last = base.base.first_sequence - 1
    bed.store.delete(bed.names()[last:])
    bed.restart(member)
    bed.wait_caught_up()
    expected = Parent(name=base.timeline, shared_revision=1, superseded_at=last)
    assert bed.segments()[-1].header.parent == expected


def test_new_key_starts_a_timeline_without_the_old_key(bed: ArchiveTestbed, tmp_path: Path) -> None:
    (member,) = bed.boot(1, write_key_file(tmp_path / "old"))
    bed.restart(member, write_key_file(tmp_path / "new"))
    bed.wait_caught_up()
    assert bed.seen("new timeline .* because (.*) timeline=") == ["the archive's key has changed"]


def test_deposed_leader_does_not_take_over(bed: ArchiveTestbed) -> None:
    _, follower = bed.boot(2)
    context = bed.context(follower)
    client = StoreClient(context, ARCHIVE_URL, may_create=False)
    takeover = take_over_archive(
        context, client, Settings(url=ARCHIVE_URL), Keyring(), has_agreed=True
    )
    with pytest.raises(ArchiveError, match="the leader has changed"):
        bed.execute(takeover, follower)


def test_takeover_starts_over_if_the_timeline_is_replaced(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    bed.blocked = "LIST"
    bed.restart(member)
    bed.sleep(1)
    context = bed.context()
    old = context.replicated_state.values[TIMELINE_ROW]
    new = Timeline.FromString(old)
    new.name = new_timeline_name(0, 0)
    bed.execute(context.update_row(ArchiveUpdate(TIMELINE_ROW, old, new.SerializeToString())))
    with pytest.raises(ArchiveError, match="did not commit"):
        bed.execute(context.update_row(ArchiveUpdate(TIMELINE_ROW, old, b"")))
    bed.events.clear()
    bed.blocked = ""
    bed.wait_caught_up()
    assert set(bed.seen("PUT (.*?)/")) == {new.name}


def test_takeover_waits_until_committed_entries_are_applied(bed: ArchiveTestbed) -> None:
    (member,) = bed.boot()
    bed.blocked = "LIST"
    bed.restart(member)
    member.machine.disk.backend_stalled_until = inf
    bed.write("m1")
    bed.sleep(1)
    bed.events.clear()
    bed.blocked = ""
    bed.wait_for_event("archiving is failing reason=ReadTimeoutError")
    assert not bed.seen("PUT")


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_new_timeline_names_the_operators_change_as_its_reason(
    bed: ArchiveTestbed, is_corrupt: bool
) -> None:
    (member,) = bed.boot()
    disk = bed.save_disk("m1")
    bed.put()
    bed.wait_caught_up()
    if is_corrupt:
        bed.forge_segment()
    bed.load_disk("m1", disk)
    bed.restart(member, "--archive-url=file:///other")
    assert bed.seen("new timeline .* because the archive's URL has changed")
    restored = Timeline(parent=Parent(name="old"))
    assert new_timeline_reason(bed.context(), restored, Settings()) == "the cluster was restored"


def test_plaintext_timeline_continues_but_does_not_start_beside_an_encrypted_one(
    bed: ArchiveTestbed,
) -> None:
    (member,) = bed.boot()
    bed.store.put(base_data_name(new_timeline_name(0, 0), 1, 1, is_encrypted=True), b"")
    bed.restart(member)
    bed.wait_caught_up()
    bed.forge_segment()
    bed.wait_for_event("archiving is failing .* this cluster has no key")
    bed.store.delete([name for name in bed.names("") if not name.endswith(".age")])
    bed.sleep(3)
    assert not bed.names()


def test_position_beyond_the_applied_log_does_not_match(bed: ArchiveTestbed) -> None:
    """A VM snapshot with memory is behind the archive, and has the same epoch."""
    bed.boot()
    end = bed.segments()[-1].header.end
    assert matches_applied_log(bed.context(), end)
    end.index += 1
    assert not matches_applied_log(bed.context(), end)

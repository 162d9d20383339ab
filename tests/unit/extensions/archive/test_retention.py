"""The guards that prevent retention and segment merging from destroying a backup."""

from collections.abc import Callable
from dataclasses import replace
from math import inf

import pytest

from rusd.extensions.archive import leader, retention
from rusd.extensions.archive.catalog import read_base_backups
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.layout import list_archive
from rusd.extensions.archive.limits import ArchiveLimits
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.pb.rpc_pb2 import AuthRoleAddRequest, PutRequest
from tests.support.archive.harness import DAY_S, ArchiveHarness, findings_of, report_of
from tests.support.archive.testbed import ArchiveTestbed
from tests.support.archive.timeline_builder import TimelineBuilder
from tests.support.inprocess_member import until
from tests.unit.extensions.archive.test_leader import flip_bit


async def test_retention_keeps_everything_that_the_recovery_window_needs(
    archive: ArchiveHarness,
) -> None:
    """The window starts between two base backups, so it needs the older one and all that follows.

    That includes a change without a revision of its own, right after the base backup.
    """
    async with archive.run_member(
        "data", "--archive-keep=4d", "--archive-base-interval=3d"
    ) as member:
        expired = await archive.put(member, b"expired")
        await archive.put(member, b"in the second base backup")
        await archive.advance(member, 3 * DAY_S)
        await member.request(AuthRoleAddRequest(name="role"))
        await archive.advance(member, 2 * DAY_S)
        oldest = await archive.put(member, b"oldest")
        await archive.put(member, b"in the third base backup")
        await archive.advance(member, DAY_S)
        await archive.put(member, b"newest")
        await archive.advance(member, 2 * DAY_S)
    assert "starts at log index" in archive.restore_error(f"--at={expired}")
    state = archive.restored_state(f"--at={oldest}")
    assert (state.keys[b"k"].value, [*state.roles]) == (b"oldest", ["role"])
    assert archive.restored_value() == b"newest"


@pytest.mark.soak_except("only-base")
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(["--archive-keep=0"], id="retention-disabled"),
        pytest.param(["--archive-keep=20d"], id="within-the-window"),
        pytest.param(["--archive-keep=1d", "--archive-base-interval=20d"], id="only-base"),
    ],
)
async def test_retention_deletes_no_history(archive: ArchiveHarness, flags: list[str]) -> None:
    async with archive.run_member("data", *flags) as member:
        first = await archive.put(member, b"first")
        await archive.put(member, b"second")
        for _ in range(2):
            await archive.advance(member, 5 * DAY_S)
    assert archive.restored_value(f"--at={first}") == b"first"
    assert archive.restored_value() == b"second"


@pytest.mark.soak_except("store")
@pytest.mark.parametrize(
    ("member_error", "store_error", "steady_s"),
    [(100 * DAY_S, 0, 700), (0, 100 * DAY_S, 700), (100 * DAY_S, 100 * DAY_S, 0)],
    ids=["member", "store", "both-briefly"],
)
async def test_clock_that_is_ahead_does_not_delete_early(
    archive: ArchiveHarness, member_error: float, store_error: float, steady_s: float
) -> None:
    async with archive.run_member("data") as member:
        first = await archive.put(member, b"first")
        await archive.put(member, b"second")
        await archive.advance(member, DAY_S)
    archive.member_error_s = member_error
    archive.store_error_s = store_error
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        await archive.advance(member, steady_s)
    assert archive.restored_value(f"--at={first}") == b"first"


async def test_base_backup_with_an_old_label_is_not_old_by_the_stores_clock(
    archive: ArchiveHarness,
) -> None:
    archive.member_error_s = archive.store_error_s = -100 * DAY_S
    async with archive.run_member("data") as member:
        first = await archive.put(member, b"first")
        await archive.put(member, b"second")
        await archive.advance(member, DAY_S)
    archive.member_error_s = archive.store_error_s = 0
    for path in archive.objects():
        path.touch()  # as after a copy to another bucket
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        await archive.advance(member, 700)
    assert archive.restored_value(f"--at={first}") == b"first"


async def test_base_backup_is_not_old_because_the_stores_clock_was_behind(
    archive: ArchiveHarness,
) -> None:
    archive.store_error_s = -100 * DAY_S
    async with archive.run_member("data") as member:
        first = await archive.put(member, b"first")
        await archive.put(member, b"second")
        await archive.advance(member, DAY_S)
    archive.store_error_s = 0
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        await archive.advance(member, 700)
    assert archive.restored_value(f"--at={first}") == b"first"


async def test_retention_waits_while_the_newest_point_is_not_restorable(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data", "--archive-keep=2d") as member:
        await archive.put(member, b"v")
        await archive.advance(member, DAY_S)
        await archive.put(member, b"later")
        with archive.offline("writer"):
            needed = archive.objects("*.manifest")[-1].name.split("-")[1]
            archive.objects(f"v2-{needed}-*.segments")[0].unlink()
            await until(lambda: report_of(member).failure, "a failure")
            archive.elapsed_s += 3 * DAY_S
            failures = member.archiver.counters.failures
            await until(lambda: member.archiver.counters.failures > failures + 5, "some retries")
            assert len(archive.objects("*.manifest")) == 2
            await member.archiver.cancel()
    assert archive.restored_value("--accept-data-loss") == b"v"


async def test_corrupt_base_backup_does_not_replace_an_older_one(archive: ArchiveHarness) -> None:
    async with archive.run_member("data", "--archive-keep=2d") as member:
        first = await archive.put(member, b"first")
        await archive.put(member, b"second")
        for _ in range(2):
            await archive.advance(member, 1.1 * DAY_S)
        flip_bit(archive.objects("*.zst")[1])
        await archive.advance(member, 1.1 * DAY_S)
    assert archive.restored_value(f"--at={first}") == b"first"


async def test_retention_never_deletes_another_timeline(archive: ArchiveHarness) -> None:
    """This covers both the timeline from which the cluster was restored and an unrelated one."""
    async with archive.run_member("source", has_url=False) as member:
        await member.request(PutRequest(key=b"k"))  # an empty cluster would not start there
    for name in ("unrelated", "source"):
        async with archive.run_member(name) as member:
            await archive.put(member, name.encode())
            await archive.advance(member, DAY_S)
    others = archive.objects()
    drill = archive.restore(f"--timeline={member.archiver.timeline}")
    async with archive.run_member(drill, "--archive-keep=1h") as member:
        await archive.put(member, b"drill")
        own = set(archive.objects()) - set(others)
        for _ in range(2):
            await archive.advance(member, 2 * DAY_S)
    assert not own & set(archive.objects())
    assert set(others) <= set(archive.objects())


async def test_thread_of_a_finished_session_deletes_nothing(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        session = member.archiver._session
    assert session is not None
    objects = archive.objects()
    store = open_store(archive.url, 0)
    with pytest.raises(ArchiveError, match="no longer writes"):
        session._delete(store, [each.name for each in store.scan()])
    assert archive.objects() == objects


async def test_failed_deletion_is_a_warning_and_archiving_continues(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data", "--archive-keep=1h") as member:
        await archive.wait_caught_up(member)
        with archive.offline("delete"):
            for _ in range(2):
                await archive.advance(member, 2 * DAY_S)
            assert "retention fails: delete is unavailable" in findings_of(member)
            await archive.put(member, b"v")
        await until(lambda: not findings_of(member), "retention works again")


@pytest.fixture
def small_merges(archive: ArchiveHarness) -> None:
    archive.limits = replace(archive.limits, max_segments_per_merge=4, unmerged_segments=2)


@pytest.mark.usefixtures("small_merges")
async def test_merged_segments_restore_and_check_as_before(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        revisions = [await archive.put(member, b"%d" % number) for number in range(14)]
        await archive.advance(member, 1)
        assert len(archive.objects("*.segments")) < 10
        assert not member.jobs.remediation_log.counts
    for number in (0, 5, 13):
        assert archive.restored_value(f"--at={revisions[number]}") == b"%d" % number


@pytest.mark.usefixtures("small_merges")
@pytest.mark.parametrize("problem", ["missing-source", "corrupt-source", "corrupt-target"])
async def test_merge_deletes_nothing_without_a_valid_replacement(
    archive: ArchiveHarness, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    monkeypatch.setattr(leader, "merge_segments", lambda *_: 0)
    async with archive.run_member("data") as member:
        for number in range(8):
            await archive.put(member, b"%d" % number)
    group = archive.objects("*.segments")[:4]
    store = open_store(archive.url, 0)
    if problem == "corrupt-target":
        group[0].with_name(f"v2-{4:019}-{1:019}.segments").write_bytes(group[0].read_bytes())
    elif problem == "corrupt-source":
        flip_bit(group[1])
    (listing,) = list_archive(store).values()
    if problem == "missing-source":
        group.pop(1).unlink()
    assert retention.merge_segments(store, Keyring(), listing, store.delete, archive.limits)
    assert all(path.exists() for path in group)


def test_leader_reports_its_retention(bed: ArchiveTestbed) -> None:
    bed.failing = "DELETE"
    bed.boot(1, "--archive-keep=3s", "--archive-base-interval=6s")
    bed.sleep(18)
    assert bed.seen("warn the archive's retention failed (.*)") == ["error=unavailable"]
    assert 3 in bed.intervals("LIST all")
    assert set(bed.intervals("DELETE")) == {bed.limits.retry_interval_s}
    bed.failing = ""
    bed.wait_for_event("deleted old objects")
    assert bed.seen("objects=(.*)") == bed.seen("DELETE (.*)")[-1:]
    assert bed.report().since == bed.manifests()[0].time // 1000


def test_base_backup_is_downloaded_only_if_it_replaces_something(built: TimelineBuilder) -> None:
    listing = built.catalog().choose_timeline().listing
    bases = read_base_backups(built.store, Keyring(), listing).valid
    assert retention.expired_objects(listing, bases, inf, lambda _: pytest.fail("download")) == []


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("", "1-4 5-8 9 10 11 12 13 14"),
        ("lost segment", "1 3-6 7-10 11 12 13 14"),
        ("corrupt segment", "1 2 3 4 5-8 9 10 11 12 13 14"),
        ("size limit", "1-2 3-4 5-6 7-8 9-10 11 12 13 14"),
        ("failed deletion", "1-3 4-6 7-9 10 11 12 13 14"),
    ],
)
def test_merge_takes_complete_groups_and_spares_the_newest_segments(
    built: TimelineBuilder, monkeypatch: pytest.MonkeyPatch, change: str, expected: str
) -> None:
    def merge(delete: Callable[[list[str]], None], size: int = 4) -> int:
        listing = list_archive(built.store)[built.name]
        limits = ArchiveLimits(max_segments_per_merge=size, unmerged_segments=2)
        return retention.merge_segments(built.store, Keyring(), listing, delete, limits)

    built.write_until(14)
    if change == "lost segment":
        built.segments.pop(2).unlink()
    elif change == "corrupt segment":
        flip_bit(built.segments[2])
    elif change == "size limit":
        monkeypatch.setattr(retention, "_MAX_MERGED_BYTES", 2.3 * built.segments[9].stat().st_size)
    elif change == "failed deletion":
        merge(lambda _: None, size=3)
    assert merge(built.store.delete) == sum(not path.exists() for path in built.segments.values())
    spans = [sorted({x.first, x.last}) for x in list_archive(built.store)[built.name].segments]
    assert " ".join("-".join(map(str, span)) for span in spans) == expected


async def test_retention_resumes_ten_minutes_after_a_restart(archive: ArchiveHarness) -> None:
    flags = "--archive-keep=2h", "--archive-base-interval=1h"
    async with archive.run_member("data", *flags) as member:
        await archive.wait_caught_up(member)
        await archive.advance(member, 3700)
    expired = archive.objects("*.manifest")[0]
    archive.elapsed_s += 3 * 3600
    async with archive.run_member("data", *flags) as member:
        await archive.wait_caught_up(member)
        await archive.advance(member, 400)
        assert expired.exists()
        await archive.advance(member, 200)
        await until(lambda: not expired.exists(), "retention has resumed")


def test_leader_counts_merged_objects_and_survives_an_emptied_store(bed: ArchiveTestbed) -> None:
    bed.boot(max_segments_per_merge=2, unmerged_segments=1, check_interval_s=100)
    bed.wait_for_event("deleted old objects")
    assert sum(map(int, bed.seen("objects=(.*)"))) == sum(map(int, bed.seen("DELETE (.*)")))
    bed.blocked = "PUT"
    bed.sleep(1)
    bed.store.objects.clear()
    bed.sleep(bed.limits.retention_interval_s)
    assert (bed.report().size, bed.report().since) == (0, 0)


def test_retention_downloads_a_corrupt_base_backup_once(bed: ArchiveTestbed) -> None:
    bed.boot(1, "--archive-keep=2s", "--archive-base-interval=4s", check_interval_s=100)
    bed.wait_for_event("new base backup")
    bed.blocked = "PUT .*bases/"
    name = bed.names(".zst")[-1]
    bed.store.put(name, bytes(bed.store.stat(name).size))
    bed.events.clear()
    bed.sleep(9)
    assert (len(bed.seen(f"GET {name}")), len(bed.manifests())) == (1, 2)

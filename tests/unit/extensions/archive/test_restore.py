"""A restore gives the state at exactly one log position."""

import random
import re
from contextlib import nullcontext
from dataclasses import replace

import pytest

from rusd.backup import schema
from rusd.backup.reader import ProgressCallback
from rusd.extensions.archive.catalog import read_base_backups
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.errors import ArchiveError, GapError, InvalidObjectError, TargetError
from rusd.extensions.archive.layout import list_archive
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.restore import (
    PreparedRecovery,
    RecoveryPoint,
    RecoveryTarget,
    UncertainTimeError,
    prepare_recovery,
)
from rusd.mvcc.store.encoding import REVISION_STRUCT, U64
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX
from rusd.pb import archive_pb2 as pb
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.revision_authors import AUTHOR_ROW_PREFIX
from tests.sim.state_oracle import RestorableState, state_of
from tests.support.archive.harness import ArchiveHarness, findings_of, write_key_file
from tests.support.archive.timeline_builder import TimelineBuilder, corrupt
from tests.support.inprocess_member import RunningMember, running, until

_RANGE_ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0")


async def make_random_changes(member: RunningMember, rng: random.Random) -> None:
    """Makes random changes to keys, leases and roles."""
    lease = (await member.request(rpc.LeaseGrantRequest(TTL=1000))).ID
    await member.request(rpc.AuthRoleAddRequest(name=f"role{rng.random()}"))
    for _ in range(rng.randrange(1, 40)):
        key = b"k%d" % rng.randrange(30)
        if rng.random() < 0.2:
            await member.request(rpc.DeleteRangeRequest(key=key, range_end=b"k9"))
        else:
            value = rng.randbytes(rng.choice((0, 10, 5000)))
            await member.request(rpc.PutRequest(key=key, value=value, lease=rng.choice((0, lease))))
    await member.request(rpc.PutRequest(key=b"last"))


@pytest.mark.soak_except("whole")
@pytest.mark.parametrize("segment_bytes", [32 << 20, 3000], ids=["whole", "partial"])
async def test_restore_gives_each_revision_and_index(
    archive: ArchiveHarness, segment_bytes: int
) -> None:
    archive.limits = replace(
        archive.limits,
        segment_bytes=segment_bytes,
        max_block_bytes=segment_bytes,
        step_bytes=segment_bytes,
    )
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    key = write_key_file(archive.root / "key")
    points: list[tuple[int, int, RestorableState]] = []
    async with archive.run_member("data", key) as member:
        await archive.wait_caught_up(member)
        for number in range(5):
            await make_random_changes(member, rng)
            keyspace = member.keyspace
            points.append(
                (keyspace.consistent_index.log_index, keyspace.revision, state_of(member.applier))
            )
            if number == 3:
                await archive.wait_caught_up(member)
                await member.request(rpc.CompactionRequest(revision=points[1][1], physical=True))
        hashed = await member.request(rpc.HashKVRequest())
        keys = (await member.request(_RANGE_ALL)).kvs
    for index, revision, state in points:
        assert archive.restored_state(key, f"--at={revision}") == state
        assert archive.restored_state(key, f"--at-index={index}") == state
    async with running(archive.root / archive.restore(key, "--bump-revision=0")) as member:
        await until(
            lambda: (
                member.keyspace.physically_compacted_revision == member.keyspace.compacted_revision
            ),
            "it is compacted",
        )
        assert (await member.request(rpc.HashKVRequest())).hash == hashed.hash
    async with running(archive.root / archive.restore(key)) as member:
        found = await member.request(_RANGE_ALL)
        assert found.kvs == keys
        assert found.header.revision > points[-1][1]
        assert member.archiver.report() is None, "a restored cluster does not inherit the archive"


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "from-the-tables"])
async def test_leases_and_users_are_ordered_with_the_keys(
    archive: ArchiveHarness, is_recorded: bool
) -> None:
    """The lease and the role come and go within one segment, perhaps before a restart."""
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        with archive.offline():
            await member.request(rpc.LeaseGrantRequest(ID=7, TTL=1000))
            await member.request(rpc.AuthRoleAddRequest(name="brief"))
            first, _ = await member.request_all(
                rpc.PutRequest(key=b"lock", lease=7), rpc.PutRequest(key=b"same entry")
            )
            await member.request(rpc.AuthRoleDeleteRequest(role="brief"))
            revoked = await member.request(rpc.LeaseRevokeRequest(ID=7))
            if not is_recorded:
                await member.archiver.cancel()
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
    state = archive.restored_state(f"--at={first.header.revision}")
    assert ([*state.keys], state.leases, [*state.roles]) == ([b"lock"], {7: 1000}, ["brief"])
    state = archive.restored_state(f"--at={revoked.header.revision}")
    assert ([*state.keys], state.leases, state.roles) == ([b"same entry"], {}, {})


async def test_rows_after_the_revision_in_the_same_entry_are_left_out(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        revision = await archive.put(member, b"before") + 1
        member.submit(RequestKind.PUT, rpc.PutRequest(key=b"k"))
        await member.propose(RequestKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=1000))
        index = member.keyspace.consistent_index.log_index
    assert not archive.restored_state(f"--at={revision}").leases
    assert archive.restored_state(f"--at-index={index}").leases == {7: 1000}
    assert archive.restored_value(f"--at-index={index - 1}") == b"before"


async def test_restore_prints_a_position_that_other_members_can_use(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        revision = await archive.put(member, b"v")
        timeline = member.archiver.timeline
    output = archive.run("restore", f"--data-dir={archive.root / 'first'}").output
    printed = re.search(rf"timeline {timeline} at log index (\d+), revision {revision} ", output)
    assert printed, output
    async with archive.run_member("data") as member:
        await archive.put(member, b"later")
    names = "first", archive.restore(f"--at-index={printed[1]}"), archive.restore()
    ids = []
    for name in names:
        async with running(archive.root / name) as member:
            ids.append(member.membership.cluster_id)
    assert ids[0] == ids[1] != ids[2], "members of different points must reject each other"


async def test_partial_segments_of_a_crashed_writer_are_ignored(archive: ArchiveHarness) -> None:
    archive.limits = replace(archive.limits, segment_bytes=100, max_block_bytes=100, step_bytes=100)
    async with archive.run_member("data") as member:
        await archive.put(member, b"before")
        before = len(archive.objects("*.segments"))
        await member.request_all(*(rpc.PutRequest(key=b"k", value=b"%200d" % n) for n in range(9)))
        await archive.wait_caught_up(member)
        await member.archiver.cancel()
    assert len(archive.objects("*.segments")) > before + 3
    for path in archive.objects("*.segments")[before + 2 :]:
        path.unlink()
    assert archive.restored_value() == b"before"
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        expected = state_of(member.applier)
    assert archive.restored_state() == expected
    assert archive.run("verify").exit_code == 0


async def test_restore_to_a_time_when_the_member_was_stopped(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"before")
    archive.elapsed_s += 100
    assert "the archive ends at log index" in archive.restore_error(archive.at_flag(50))
    async with archive.run_member("data") as member:
        await member.request(rpc.PutRequest(key=b"k", value=b"at once"))
        await archive.wait_caught_up(member)
    assert archive.restored_value(archive.at_flag(50)) == b"before"


async def test_restore_rejects_a_time_among_changes_without_timestamps(
    archive: ArchiveHarness,
) -> None:
    """The member crashed before it had archived a change, so it only knows a wide interval."""
    async with archive.run_member("data") as member:
        await archive.put(member, b"before")
        await member.archiver.cancel()
        await member.request(rpc.PutRequest(key=b"k", value=b"undated"))
    archive.elapsed_s += 100
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
    earlier, later = re.findall(r"--at-index (\d+)", archive.restore_error(archive.at_flag(50)))
    assert archive.restored_value(f"--at-index={earlier}") == b"before"
    assert archive.restored_value(f"--at-index={later}") == b"undated"


@pytest.mark.soak_except("both-behind")
@pytest.mark.parametrize(
    ("member_error", "store_error"),
    [(-3600, 0), (3600, 0), (0, 3600), (-3600, -3600)],
    ids=["member-behind", "member-ahead", "store-ahead", "both-behind"],
)
async def test_wrong_clock_changes_neither_the_order_nor_other_times(
    archive: ArchiveHarness, member_error: float, store_error: float
) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"first")
        await archive.advance(member, 100)
        first = archive.at_flag(50)
        await archive.put(member, b"second")
    archive.elapsed_s += 100
    archive.member_error_s = member_error
    archive.store_error_s = store_error
    async with archive.run_member("data", "--archive-base-interval=1000s") as member:
        await member.request(rpc.AuthRoleAddRequest(name="role"))
        await archive.put(member, b"wrong clock")
        archive.elapsed_s += 1000
        await until(lambda: len(archive.objects("*.manifest")) > 1, "a base backup by that clock")
    archive.member_error_s = archive.store_error_s = 0
    archive.elapsed_s += 100
    async with archive.run_member("data") as member:
        await archive.put(member, b"third")
        await archive.advance(member, 100)
        third = archive.at_flag(50)
        await archive.put(member, b"fourth")
    assert archive.restored_value(first) == b"first"
    assert archive.restored_value(third) == b"third"
    assert [*archive.restored_state(third).roles] == ["role"]
    assert archive.restored_value() == b"fourth"


@pytest.mark.parametrize("clock_error", [0, -3600])
async def test_base_backup_is_labeled_no_earlier_than_its_changes(
    archive: ArchiveHarness, clock_error: float
) -> None:
    """Otherwise, a restore to an earlier time could start from it."""
    async with archive.run_member("data") as member:
        await archive.put(member, b"first")
    archive.member_error_s = archive.store_error_s = clock_error
    async with archive.run_member("data", "--archive-base-interval=1000s") as member:
        await archive.wait_caught_up(member)
        archive.elapsed_s += 1000
        await until(lambda: len(archive.objects("*.manifest")) > 1, "a second base backup")
    store = open_store(archive.url, 0)
    (listing,) = list_archive(store).values()
    manifest = read_base_backups(store, Keyring(), listing).valid[-1].manifest
    assert manifest.base.latest_time >= max(manifest.time, manifest.clock_time)


async def test_lost_response_does_not_leave_a_wrong_clock_unchecked(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"first")
    archive.member_error_s = 3600
    with archive.offline("respond"):
        async with archive.run_member("data") as member:
            await archive.put(member, b"wrong clock")
    archive.member_error_s = 0
    async with archive.run_member("data") as member:
        await archive.put(member, b"later")
        await archive.advance(member, 100)
    assert archive.restored_value(archive.at_flag(50)) == b"later"


async def test_restore_rejects_a_time_that_both_clocks_skipped(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"first")
    archive.member_error_s = archive.store_error_s = 3600
    async with archive.run_member("data") as member:
        await archive.put(member, b"wrong clocks")
    archive.member_error_s = archive.store_error_s = 0
    async with archive.run_member("data") as member:
        await archive.put(member, b"later")
        await archive.advance(member, 200)
        assert "time labels are" in findings_of(member)
    assert "a clock was wrong" in archive.restore_error(archive.at_flag(50))
    assert archive.restored_value() == b"later"


def prepare(built: TimelineBuilder, *, is_lossy: bool = False, **target: int) -> PreparedRecovery:
    catalog = built.catalog()
    timeline = catalog.timelines[built.name]
    return prepare_recovery(
        catalog, timeline, RecoveryTarget(**target), built.root.parent, accepts_data_loss=is_lossy
    )


def restored_records(built: TimelineBuilder, **target: int) -> list[tuple[int, bool, bytes]]:
    """Returns the revision, tombstone flag and value of each record, without the history."""
    recovery = prepare(built, is_lossy=False, **target)
    with recovery.chain.open(recovery.point, keeps_history=False) as backup:
        return [
            (REVISION_STRUCT.unpack(row)[0], is_tombstone, value)
            for batch in backup.records(lambda _: None)
            for row, is_tombstone, value in zip(*batch, strict=True)
        ]


def test_restore_downloads_only_what_its_target_needs(built: TimelineBuilder) -> None:
    built.write_until(5, bases=[3])
    for target, downloaded, point in (
        ({}, [3, 4, 5], RecoveryPoint(50, 5, 50_000)),
        ({"revision": 1}, [1], RecoveryPoint(10, 1, 10_000)),
        ({"revision": 3}, [1, 2, 3], RecoveryPoint(30, 3, 30_000, is_whole_entry=False)),
        ({"index": 29}, [1, 2, 3], RecoveryPoint(29, 2, 30_000)),
        ({"index": 30}, [3], RecoveryPoint(30, 3, 30_000)),
        ({"index": 40}, [3, 4], RecoveryPoint(40, 4, 40_000)),
        # One more segment shows that the clock was not set back.
        ({"time_ms": 20_001}, [1, 2, 3, 4], RecoveryPoint(20, 2, 20_000)),
        ({"time_ms": 30_000}, [3], RecoveryPoint(30, 3, 30_000)),
        ({"time_ms": 50_000}, [3, 4, 5], RecoveryPoint(50, 5, 50_000)),
    ):
        recovery = prepare(built, is_lossy=False, **target)
        assert [each.sequence for each in recovery.chain.headers] == downloaded, target
        assert (recovery.point, recovery.warnings) == (point, [])
    for target in {"revision": 6}, {"index": 51}, {"time_ms": 50_001}:
        with pytest.raises(TargetError, match="ends at log index 50,"):
            prepare(built, is_lossy=True, **target)


def test_restore_to_a_time_is_within_two_seconds_or_fails(built: TimelineBuilder) -> None:
    built.write(complete_until=0)
    first = pb.Changes(since=22_000, time=27_000, index=25, last=2)
    built.write(changes=[first, pb.Changes(state=[pb.Row(index=26)])], since=27_000)
    built.write(since=1, complete_until=0)
    built.write(since=47_000, complete_until=0)
    built.write(since=59_000, complete_until=0)
    for time_ms, index in (24_000, 20), (27_000, 25), (32_000, 30), (60_000, 60):
        assert prepare(built, time_ms=time_ms).point.index == index
    for time_ms, choices in (24_001, [20, 25]), (32_001, [30, 40]), (49_001, [40, 50]):
        with pytest.raises(UncertainTimeError) as raised:
            prepare(built, time_ms=time_ms)
        offer = r"--at-index (\d+) restores log index \1, revision \d \(19"
        assert [*map(int, re.findall(offer, str(raised.value)))] == choices
    built.write(since=1, complete_until=0)
    with pytest.raises(UncertainTimeError, match=r"--at-index 70 .* is before it$"):
        prepare(built, time_ms=70_000)


@pytest.mark.parametrize("clock_ms", [19_999, 20_000, 23_000, 23_001])
def test_restore_rejects_a_time_that_the_clock_returned_to(
    built: TimelineBuilder, clock_ms: int
) -> None:
    built.write_until(3)
    built.write(clock_time=clock_ms)
    with pytest.raises(UncertainTimeError) if 20_000 <= clock_ms <= 23_000 else nullcontext():
        assert prepare(built, time_ms=25_000).point.revision == 2


def test_restore_names_what_it_skips_and_loses(built: TimelineBuilder) -> None:
    built.write_until(8, bases=[2, 3, 4, 7])
    built.segments[6].unlink()
    gap = f"segment 6 of timeline {built.name} is missing"
    assert prepare(built, revision=7).warnings == [f"{gap}; using other objects"]
    for path in built.manifests[7], built.snapshots[4], built.manifests[1]:
        corrupt(path)
    with pytest.raises(GapError, match=f"{gap}; .*1.manifest .* revision 5 .* revision 8 "):
        prepare(built)
    recovery = prepare(built, is_lossy=True)
    assert (recovery.chain.base.manifest.sequence, recovery.point.revision) == (3, 5)
    expected = built.manifests[7].name, gap, built.snapshots[4].name, "changes after log index 50,"
    for text, warning in zip(expected, dict.fromkeys(recovery.warnings), strict=True):
        assert text in warning


def test_restore_that_may_lose_data_does_so_only_if_it_must(built: TimelineBuilder) -> None:
    built.write_until(4, bases=[4])
    built.segments[3].unlink()
    assert prepare(built, is_lossy=True, revision=4).point.revision == 4
    corrupt(built.snapshots[4])
    assert prepare(built, is_lossy=True, revision=4).point.revision == 2


def test_restore_skips_a_base_backup_that_lacks_a_segment(built: TimelineBuilder) -> None:
    built.write_until(4)
    built.back_up(base=pb.Base(first_sequence=2))
    built.segments[4].unlink()
    assert prepare(built, is_lossy=True).point.revision == 3
    assert sorted(path.name for path in built.root.parent.glob("tmp*/*")) == ["base", "segments"]


def test_restore_uses_a_parent_timeline_only_if_it_is_superseded(built: TimelineBuilder) -> None:
    built.write()
    fork = TimelineBuilder(built.root, 5, pb.Parent(name=built.name))
    fork.write_until(6, bases=[6])
    with pytest.raises(TargetError, match=f"starts at log index 50,.* --timeline {built.name}"):
        prepare(fork, revision=2)
    for path in fork.manifests.values():
        path.unlink()
    with pytest.raises(TargetError, match="has no base backup yet"):
        prepare(fork)
    successor = TimelineBuilder(built.root, 7, pb.Parent(name=built.name, superseded_at=2))
    assert prepare(successor, revision=2).point.revision == 2
    successor.manifests[7].unlink()
    with pytest.raises(GapError, match=r"no base backup that early.* log index 20,"):
        prepare(successor)


def test_restore_rejects_objects_that_contradict_their_headers(built: TimelineBuilder) -> None:
    built.write(b"")
    built.write()
    with pytest.raises(InvalidObjectError, match="no log entry has created revision 2"):
        prepare(built, revision=2)
    with pytest.raises(InvalidObjectError, match="events after revision 1 are missing"):
        restored_records(built)
    for index in 19, 31:
        built.back_up({schema.META: {schema.CONSISTENT_INDEX: U64.pack(index)}})
        with pytest.raises(InvalidObjectError, match="does not belong to its segments"):
            restored_records(built)


def test_restore_checks_the_free_space_before_the_download(built: TimelineBuilder) -> None:
    built.back_up(content=pb.Content(raw_size=10**18))
    needed = 2 * 10**18 + built.snapshots[1].stat().st_size
    with pytest.raises(ArchiveError, match=f"needs {needed:,} bytes"):
        prepare(built)


def test_restore_without_history_keeps_the_last_revision(built: TimelineBuilder) -> None:
    built.write_until(3, bases=[2])
    built.write(value=None)
    assert restored_records(built, revision=1) == []
    assert restored_records(built, revision=3) == [(3, False, built.kvs[3].SerializeToString())]
    assert restored_records(built) == [(4, False, b"")]


def test_restore_applies_changes_of_quotas_and_authors(built: TimelineBuilder) -> None:
    added, kept, deleted = (
        (QUOTA_ROW_PREFIX + prefix, PrefixQuota(prefix=prefix).SerializeToString())
        for prefix in (b"a", b"b", b"c")
    )
    built.back_up({schema.QUOTAS: dict([kept, deleted])})
    rows = [
        pb.Row(name=added[0], value=added[1], index=20, next_revision=2),
        pb.Row(name=deleted[0], index=20, next_revision=3),
    ]
    author = pb.Row(name=AUTHOR_ROW_PREFIX + U64.pack(2), value=b"ann", index=11)
    built.write(changes=[pb.Changes(state=[author, *rows])])
    for recovery, expected in (
        (prepare(built, index=19), [kept, deleted]),
        (prepare(built, revision=2), [added, kept, deleted]),
        (prepare(built), [added, kept]),
    ):
        with recovery.chain.open(recovery.point) as backup:
            assert [*backup.prefix_quota_rows()] == expected
            assert (author.name, b"ann") in backup.extra_state_rows()


def test_progress_approaches_its_total(built: TimelineBuilder) -> None:
    bars: list[tuple[int, list[int]]] = []

    def progress(_label: str, total: int) -> nullcontext[ProgressCallback]:
        bars.append((total, steps := list[int]()))
        return nullcontext(steps.append)

    for revision in 2, 3, 4:
        built.write(value=random.Random(0).randbytes(200_000))
        if revision == 3:
            built.back_up()
    catalog = built.catalog()
    recovery = prepare_recovery(
        catalog, catalog.choose_timeline(), RecoveryTarget(), built.root.parent, progress
    )
    with recovery.chain.open(recovery.point) as backup, progress("", backup.size) as advance:
        list(backup.records(advance))
    assert [sum(steps) / total for total, steps in bars] == pytest.approx([1, 1, 1], abs=0.1)

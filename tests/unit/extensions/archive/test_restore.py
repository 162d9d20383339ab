"""A restore gives the state at exactly one log position."""

import random
import re
from dataclasses import replace

import pytest

from rusd.extensions.archive.catalog import read_base_backups
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.layout import list_archive
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.pb import rpc_pb2 as rpc
from rusd.statemachine.entry import RequestKind
from tests.sim.state_oracle import RestorableState, state_of
from tests.support.archive.harness import ArchiveHarness, findings_of, write_key_file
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

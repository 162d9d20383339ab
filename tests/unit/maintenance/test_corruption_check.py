"""The corruption check finds the member whose data differs, and raises the CORRUPT alarm.

Each test has its own cluster, because the corruption is permanent.
"""

from contextlib import nullcontext
from pathlib import Path

import pytest

from rusd.diagnosis.hashes import UNKNOWN_MEMBER_ID, find_corrupt_members
from rusd.maintenance.corruption_check import CorruptionChecker, HashMismatchWithPeersError
from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.hashing import HashResult, hash_keys
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import CORRUPT, AlarmMember, AlarmRequest, AlarmResponse, CompactionRequest
from rusd.runtime.log import Logger
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks
from rusd.server.member import Member
from rusd.statemachine.alarms import CorruptError
from rusd.statemachine.entry import RequestKind
from tests.support.inprocess_cluster import ClusterMember, InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import ResponseRecorder, until
from tests.support.runtime.log.log_files import read_log_events
from tests.support.storage.corruption import flip_bit, largest_file
from tests.unit.maintenance.test_compactor import SLOW_COMPACTION
from tests.unit.maintenance.testbed import simulated_cluster


async def fill_and_get_checkers(cluster: InProcessCluster) -> list[CorruptionChecker]:
    """Writes ten keys to all members, and returns each member's corruption checker."""
    recorder = ResponseRecorder()
    for number in range(10):
        cluster[1].put(recorder, number, b"key%d" % number)
    await until(lambda: len(recorder.responses) >= 10, "the puts")
    await cluster.wait_until_synced()
    return [member.jobs.corruption_checker for member in cluster]


def flip_stored_bit(member: Member, name: str = "events") -> None:
    """Flips one bit of a member's stored data."""
    table = member.storage.keyspace.backend.by_name()[name]
    row, value = next(iter(scan(table, b"", b"\xff" * 20)))
    table[row] = value[:-1] + bytes([value[-1] ^ 1])


def corrupt_alarms(member: ClusterMember) -> list[tuple[int, int]]:
    found: list[AlarmMember] = list(
        AlarmResponse.FromString(member.applier.alarms.encode_response(CORRUPT)).alarms
    )
    return [(each.memberID, each.alarm) for each in found]


async def compact(cluster: InProcessCluster, revision: int) -> None:
    cluster[1].submit(RequestKind.COMPACT, CompactionRequest(revision=revision))
    await until(
        lambda: all(m.keyspace.physically_compacted_revision == revision for m in cluster),
        "all have compacted",
    )


@pytest.mark.parametrize("spoiled", [1, 3])
@pytest.mark.medium
async def test_corruption_check_names_the_differing_member_even_if_it_is_the_leader(
    tmp_path: Path, spoiled: int
) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        for check in checks:
            await check.check_current_revision()
            await check.check_last_compaction()
            await check.compare_with_peers()
        flip_stored_bit(cluster[spoiled])
        await checks[1].check_current_revision()
        await cluster.wait_until_synced()
        assert [corrupt_alarms(member) for member in cluster] == [[], [], []], (
            "a follower compares nothing"
        )
        differs = "found data inconsistency with peers at revision 11"
        with pytest.raises(HashMismatchWithPeersError, match=differs):
            await checks[spoiled - 1].compare_with_peers()
        await checks[1].compare_with_peers()
        await checks[0].check_current_revision()
        await until(
            lambda: all(corrupt_alarms(m) == [(spoiled, CORRUPT)] for m in cluster), "the alarm"
        )
        assert all(member.applier.alarms.rejection_error is CorruptError for member in cluster)
        cluster.isolate(spoiled)
        await checks[spoiled - 1].compare_with_peers()  # passes, because no peer is reachable


@pytest.mark.medium
async def test_corruption_check_names_no_member_without_a_quorum_of_equal_hashes(
    tmp_path: Path,
) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        flip_stored_bit(cluster[2])
        cluster.isolate(3)
        await checks[0].check_current_revision()
        cluster.heal()
        await until(
            lambda: all(corrupt_alarms(m) == [(UNKNOWN_MEMBER_ID, CORRUPT)] for m in cluster),
            "the alarm",
        )
        await checks[0].check_current_revision()  # member 3 may have copied the leader meanwhile
        await cluster[1].propose(RequestKind.ALARM, AlarmRequest())  # follows any new alarm
        assert corrupt_alarms(cluster[1]) == [(UNKNOWN_MEMBER_ID, CORRUPT)]


@pytest.mark.medium
async def test_corruption_check_covers_the_values_that_lists_return(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        flip_stored_bit(cluster[3], "latest")
        with pytest.raises(HashMismatchWithPeersError):
            await checks[2].compare_with_peers()
        flip_stored_bit(cluster[3], "latest")
        await checks[2].compare_with_peers()


@pytest.mark.medium
async def test_compaction_hash_check_runs_once_per_compaction(tmp_path: Path) -> None:
    log = tmp_path / "log"

    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        checks[0]._log = Logger(outputs=[str(log)])
        await compact(cluster, 5)
        await checks[0].check_last_compaction()
        flip_stored_bit(cluster[2])
        await checks[0].check_last_compaction()
        await cluster.wait_until_synced()
        assert corrupt_alarms(cluster[1]) == []
        assert [event["msg"] for event in read_log_events(log)] == [
            "finished compaction hash check"
        ]
        await compact(cluster, 7)
        await checks[0].check_last_compaction()
        await until(lambda: all(corrupt_alarms(m) == [(2, CORRUPT)] for m in cluster), "the alarm")


@pytest.mark.parametrize(
    ("hashes", "expected"),
    [
        ({1: 7}, []),
        ({1: 7, 2: 7, 3: 7}, []),
        ({1: 7, 2: 8, 3: 7}, [2]),
        ({1: 8, 2: 7, 3: 7}, [1]),
        ({1: 7, 2: 8}, [UNKNOWN_MEMBER_ID]),
        ({1: 7, 2: 8, 3: 9}, [UNKNOWN_MEMBER_ID]),
        ({1: 7, 2: 7}, []),
    ],
)
def test_corrupt_members_are_those_that_differ_from_a_quorum(
    hashes: dict[int, int], expected: list[int]
) -> None:
    assert find_corrupt_members(hashes, 3) == expected
    assert find_corrupt_members({1: 7, 2: 7, 3: 7, 4: 8, 5: 9}, 5) == [4, 5]
    assert find_corrupt_members({1: 7, 2: 7, 3: 8}, 4) == [UNKNOWN_MEMBER_ID]


def test_read_replicas_are_checked_but_are_no_part_of_the_hash_quorum() -> None:
    replicas = {4, 5, 6}
    assert find_corrupt_members({1: 7, 2: 7, 3: 8}, 6, replicas) == [3]
    assert find_corrupt_members({1: 7, 2: 7, 3: 8, 4: 8, 5: 8, 6: 8}, 6, replicas) == [3, 4, 5, 6]
    assert find_corrupt_members({1: 7, 4: 8, 5: 8}, 4, replicas) == [UNKNOWN_MEMBER_ID]


@pytest.mark.parametrize("is_corrupt", [False, True])
@pytest.mark.medium
async def test_initial_check_is_repeated_after_a_compaction_between_its_hashes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_corrupt: bool
) -> None:
    async def write_and_compact() -> None:
        await cluster[1].write(b"later")
        await compact(cluster, cluster[1].keyspace.revision)

    def hash_after_compaction(keyspace: Keyspace, revision: int) -> Steps[HashResult]:
        monkeypatch.undo()
        yield from BackgroundTasks().run(write_and_compact)
        return (yield from hash_keys(keyspace, revision))

    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        if is_corrupt:
            flip_stored_bit(cluster[2])
        monkeypatch.setattr("rusd.maintenance.corruption_check.hash_keys", hash_after_compaction)
        with pytest.raises(HashMismatchWithPeersError) if is_corrupt else nullcontext():
            await checks[1].compare_with_peers()


FULL_CHECK = "--corrupt-check-time=1s"
COMPACTION_CHECK = "--compact-hash-check-time=1s", "--feature-gates=CompactHashCheck=true"


@pytest.mark.parametrize("flags", [(FULL_CHECK,), COMPACTION_CHECK])
@pytest.mark.medium
def test_periodic_check_waits_for_the_compactor_and_raises_the_alarm(
    flags: tuple[str, ...],
) -> None:
    with simulated_cluster(3, *flags, *SLOW_COMPACTION) as bed:
        corrupt = bed.followers[0].opened
        bed.put(6)
        bed.compact()
        flip_stored_bit(corrupt, "latest")
        alarms = bed.wait_for(bed.member.storage.alarms.active, "the alarm", 5)
        assert alarms == [(corrupt.consensus.replica.id, CORRUPT)]
        assert bed.member.storage.keyspace.physically_compacted_revision == 7
        bed.member.jobs.corruption_checker.stop()
        bed.sleep(2)
        (line,) = bed.logged("found a hash mismatch")
        assert f"member-id={corrupt.consensus.replica.id:x} revision=7 hashes={{'" in line


@pytest.mark.medium
def test_unreadable_data_is_reported_by_its_member_and_is_no_hash_mismatch() -> None:
    with simulated_cluster(3, FULL_CHECK, "--auto-rejoin=false") as bed:
        bed.put(3)
        for member in bed.followers[0], bed.leader:
            storage = member.opened.storage
            storage.engine.flush()
            flip_bit(largest_file(storage.engine.path, "events"), 10)
            bed.sleep(1.1)
            assert storage.corruption_reporter.found
        assert "Corruption" in bed.logged("failed to get a peer's hash")[0]
        assert not bed.member.storage.alarms.active()


@pytest.mark.medium
async def test_compaction_hash_check_is_repeated_until_a_peer_has_responded(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        await compact(cluster, 5)
        flip_stored_bit(cluster[3])
        await checks[1].check_last_compaction()  # as a follower
        await cluster.depose(1)
        await cluster.elect(2)
        cluster.isolate(2)
        await checks[1].check_last_compaction()
        cluster.heal()
        await cluster.wait_until_synced()
        await checks[1].check_last_compaction()
        await until(lambda: corrupt_alarms(cluster[2]) == [(3, CORRUPT)], "the alarm")


@pytest.mark.medium
async def test_hashes_of_different_compaction_revisions_are_not_compared(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        await cluster[1].write(b"key0")
        await cluster[1].write(b"key0")
        await cluster.wait_until_synced()
        cluster[3].stall_apply()
        await cluster[1].propose(RequestKind.COMPACT, CompactionRequest(revision=12))
        await checks[2].compare_with_peers()
        cluster[3].resume_apply()


@pytest.mark.medium
async def test_initial_check_ignores_read_replicas(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        checks = await fill_and_get_checkers(cluster)
        for replica in 2, 3:
            flip_stored_bit(cluster[replica])
            cluster[1].membership.members[replica].isReadReplica = True
        await checks[0].compare_with_peers()
        cluster[1].membership.members[3].isReadReplica = False
        with pytest.raises(HashMismatchWithPeersError):
            await checks[0].compare_with_peers()

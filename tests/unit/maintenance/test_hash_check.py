"""By default, members find a wrong value of the same length, without blocking any write."""

from pathlib import Path

import pytest

from rusd.storage.quarantine import read_corruption_mark
from tests.support.inprocess_cluster import ClusterMember
from tests.unit.maintenance.test_summary_check import cluster_with_a_key
from tests.unit.maintenance.testbed import RARE_TICKS, simulated_cluster


def flip_a_bit(member: ClusterMember) -> None:
    table = member.keyspace.backend.latest
    table[b"k"] = table[b"k"][:-1] + bytes([table[b"k"][-1] ^ 1])


@pytest.mark.medium
@pytest.mark.parametrize("witnesses", [(2, 3), (2,)])
async def test_member_stops_only_if_a_quorum_of_witnesses_contradicts_it(
    tmp_path: Path, witnesses: tuple[int, ...]
) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        for member_id in witnesses:
            await cluster[member_id].jobs.hash_checker.compare()
        assert not any(list(each.jobs.hash_checker.findings()) for each in cluster)
        flip_a_bit(cluster[1])
        await cluster[2].jobs.hash_checker.compare()
        (finding,) = cluster[2].jobs.hash_checker.findings()
        assert "member 1 has other keys or values" in finding.message
        await cluster[2].write(b"still writable")
        await cluster[1].jobs.hash_checker.compare()
        stopped = [each.id for each in cluster if each.replica.failure is not None]
        assert stopped == [each.id for each in cluster if read_corruption_mark(each.directory)]
        assert stopped == [1] * (len(witnesses) == 2)


@pytest.mark.medium
def test_hashes_are_compared_at_the_scrub_interval() -> None:
    with simulated_cluster(2, *RARE_TICKS, "--scrub-interval=20s") as bed:
        checker = bed.leader.opened.jobs.hash_checker
        assert bed.world.run_until(lambda: checker._confirmed_database is not None, 21)

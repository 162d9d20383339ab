"""What a member reports while disks are stalled, on virtual time."""

import pytest

from rusd.diagnosis.findings import DoctorCheck
from rusd.pb.rpc_pb2 import PutRequest
from tests.unit.maintenance.testbed import RARE_TICKS, simulated_cluster

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(
    ("fault", "target"), [("stalled_until", "WAL"), ("backend_stalled_until", "RocksDB")]
)
def test_stall_is_reported_once_from_the_election_timeout_until_it_is_over(
    fault: str, target: str
) -> None:
    stalled = ["warning: the disk is stalled: a write takes more than 1 s"]
    with simulated_cluster(1) as bed:
        setattr(bed.leader.machine.disk, fault, bed.world.now + 3)
        bed.put()
        for seconds, expected in (0.9, []), (0.4, stalled), (1.5, stalled), (0.5, []):
            bed.sleep(seconds)
            assert bed.findings(DoctorCheck.FSYNC) == expected
        began, ended = bed.logged("writes are")
        assert began.startswith(
            f"{target} writes are stalled; the other members continue without this disk "
            "is_leader=True lasted=1."
        )
        assert ended.startswith("writes are no longer stalled lasted=3.")


@pytest.mark.soak
def test_fsync_check_reports_over_one_percent_of_slow_fsyncs_for_five_minutes() -> None:
    with simulated_cluster(1, *RARE_TICKS) as bed:
        fsyncs = bed.member.storage.wal.fsync_seconds
        for fast_count in 0, 1000:
            for seconds in [0.016] * fast_count + [0.017] * 5:
                fsyncs.observe(seconds)
            assert not bed.findings(DoctorCheck.FSYNC)
        fsyncs.observe(0.017)
        for expected in ["warning: the disk is slow: 1% of recent WAL fsyncs took over 16 ms"], []:
            bed.sleep(301)
            assert bed.findings(DoctorCheck.FSYNC) == expected
            for seconds in [0.001] * 495 + [1] * 5:
                fsyncs.observe(seconds)


@pytest.mark.soak
def test_service_probe_says_why_requests_time_out() -> None:
    with simulated_cluster(3) as bed:
        follower = bed.followers[0]
        follower.machine.disk.backend_stalled_until = bed.world.now + 10
        bed.put()
        for seconds, expected in (
            (5, []),
            (4.5, ["critical: requests time out: RocksDB writes are stalled"]),
            (1, []),
        ):
            bed.sleep(seconds)
            assert bed.findings(DoctorCheck.MEMBERS, follower) == expected
        assert not bed.findings(DoctorCheck.QUORUM)
        for each in bed.followers:
            each.machine.disk.stalled_until = bed.world.now + 60
        bed.put()
        assert bed.wait_for(lambda: bed.findings(DoctorCheck.QUORUM), "the finding") == [
            "critical: it is the leader, but no quorum stores its entries in time, so writes fail"
        ]
        assert bed.findings(DoctorCheck.MEMBERS) == [
            "critical: requests time out: the leader cannot commit entries"
        ]


def test_full_disk_rejects_writes_for_as_long_as_it_lasts_and_is_no_stall() -> None:
    with simulated_cluster(1) as bed:
        for is_full in True, False:
            bed.leader.machine.disk.is_full = is_full
            bed.put(3, size=5000)  # the WAL needs another segment
            bed.sleep(3)
            (response,) = bed.send(PutRequest(key=b"k"))
            assert isinstance(response, bytes) != is_full
        assert len(bed.logged("the disk is full")) == len(bed.logged("free space again")) == 1
        assert not bed.logged("stalled")

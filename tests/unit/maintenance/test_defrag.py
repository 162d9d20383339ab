"""Online defragmentation, on virtual time."""

import pytest

from rusd.pb.rpc_pb2 import DefragmentRequest
from tests.unit.maintenance.testbed import simulated_cluster


def test_concurrent_requests_share_a_defragmentation_that_counts_only_if_it_succeeds() -> None:
    with simulated_cluster(1) as bed:
        bed.engine.size_bytes = 1000
        bed.engine.reclaimable_bytes = 300
        for error in OSError("no space"), None:
            bed.engine.compaction_error = error
            calls = [bed.send(DefragmentRequest()) for _ in range(2)]
            for is_running in True, False:
                bed.sleep(0.5)
                assert bed.member.jobs.defragmenter.is_running == is_running
            assert [isinstance(response, bytes) for (response,) in calls] == [error is None] * 2
        assert [line.partition(" took=1.0")[0] for line in bed.logged("defragment")] == [
            "starting defragment current-db-size-bytes=1000",
            "failed to defragment error=no space",
            "starting defragment current-db-size-bytes=1000",
            "finished defragmenting directory current-db-size-bytes-diff=-300",
        ]
        bed.send(DefragmentRequest())
        bed.member.jobs.defragmenter.stop()
        bed.sleep(1)
        assert bed.member.jobs.defragmenter.durations.total == pytest.approx(1, abs=0.01)

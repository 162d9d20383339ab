"""Pacing and failure handling of physical compaction, on a real keyspace."""

from pathlib import Path
from typing import Any

import pytest

from rusd.mvcc.store.backend import Backend
from rusd.pb.rpc_pb2 import CompactionRequest, PutRequest
from rusd.statemachine.entry import RequestKind
from tests.support.inprocess_member import running, until
from tests.support.storage.corruption import flip_bit, largest_file
from tests.unit.maintenance.testbed import simulated_cluster


@pytest.mark.interpreted
async def test_compactor_stops_the_member_when_it_cannot_write(
    tmp_path: Path, monkeypatch: Any
) -> None:
    async with running(tmp_path) as member:
        member.applier.on_compact.clear()
        for _ in range(3):
            await member.propose(RequestKind.PUT, PutRequest(key=b"k"))
        await member.propose(RequestKind.COMPACT, CompactionRequest(revision=3))
        failure = OSError("no space left on device")

        def fail(*_: object) -> None:
            raise failure

        with monkeypatch.context() as patched:
            patched.setattr(Backend, "write", fail)
            member.jobs.compactor.start()
            await until(lambda: member.failures, "the failure")
        assert member.failures == [failure]
        assert member.keyspace.physically_compacted_revision < 3, "the next start sweeps again"
        member.failures.clear()


SLOW_COMPACTION = "--compaction-batch-limit=2", "--compaction-sleep-interval=1s"


def test_compactor_pauses_between_batches_and_records_its_duration() -> None:
    with simulated_cluster(1, *SLOW_COMPACTION) as bed:
        compactor = bed.member.jobs.compactor
        assert compactor.finished_at == 0
        assert compactor.durations.bounds[12:] == (409_600, 819_200), "etcd's buckets"
        assert compactor.batch_durations.bounds[11:] == (2048, 4096)
        bed.sleep(1)
        bed.put(8)
        started_at = bed.world.now
        responses = bed.compact()
        bed.wait_for(lambda: responses, "the response")
        took_s = bed.world.now - started_at
        assert 3 < took_s < 4.1
        assert compactor.durations.total == pytest.approx(1000 * took_s, abs=20)
        assert compactor.finished_at == pytest.approx(bed.start_unix_time + bed.world.now, abs=0.1)
        assert 4 <= sum(compactor.batch_durations.counts) < 8
        assert 0.004 < compactor.batch_durations.total < 1, "milliseconds, without the pauses"
        (line,) = bed.logged("finished scheduled compaction compact-revision=9")
        assert float(line.partition("took=")[2]) == pytest.approx(took_s, abs=0.02)
        outcomes: list[object] = []
        compactor.call_when_finished(lambda: outcomes.append("done"), outcomes.append)
        assert outcomes == ["done"]


def test_compaction_during_another_one_is_acknowledged_once_both_are_finished() -> None:
    with simulated_cluster(1, *SLOW_COMPACTION) as bed:
        for _ in range(2):
            bed.put(4)
            responses = bed.compact()
        bed.wait_for(lambda: responses, "the response")
        assert bed.member.storage.keyspace.physically_compacted_revision == 9
        assert len(bed.logged("finished scheduled compaction")) == 2


@pytest.mark.medium
def test_stopped_compactor_resumes_only_after_a_member_restart() -> None:
    with simulated_cluster(1, *SLOW_COMPACTION) as bed:
        bed.put(4)
        bed.compact()
        bed.member.jobs.compactor.stop()
        bed.put(4)
        bed.compact()
        bed.sleep(6)
        assert bed.member.storage.keyspace.physically_compacted_revision == -1
        bed.crash("m1")
        bed.start("m1")
        bed.wait_for(lambda: bed.logged("compaction compact-revision=9"), "it has finished")


def test_corruption_suspends_the_compactor_until_the_data_is_replaced() -> None:
    with simulated_cluster(1, *SLOW_COMPACTION) as bed:
        compactor = bed.member.jobs.compactor
        bed.put(4)
        bed.engine.flush()
        file = largest_file(bed.engine.path, "events")
        flip_bit(file, 10)
        for _ in range(2):
            bed.put()
            (response,) = bed.compact()
            assert not isinstance(response, bytes)
        assert len(bed.logged("suspended compaction: the data is corrupt")) == 1
        assert bed.member.storage.corruption_reporter.found
        flip_bit(file, 10)
        compactor.restart()
        outcomes: list[object] = []
        compactor.call_when_finished(lambda: outcomes.append("done"), outcomes.append)
        compactor.restart()
        assert bed.wait_for(lambda: outcomes, "it has finished") == ["done"]
        assert bed.member.storage.keyspace.physically_compacted_revision == 7
        compactor.restart()
        assert outcomes == ["done"], "a waiter is called once"

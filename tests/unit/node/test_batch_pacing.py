"""When a write waits for a batch while earlier ones are in flight, and when it does not."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from rusd.node import proposer
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import BlockableDisk, inprocess_cluster
from tests.support.inprocess_member import ResponseRecorder, until


@pytest.mark.parametrize(
    ("rate", "fewest_batches", "most_batches"), [(500, 50, 50), (1000, 100, 100), (20_000, 30, 45)]
)
@pytest.mark.medium
async def test_only_high_request_rates_are_batched(
    tmp_path: Path, rate: int, fewest_batches: int, most_batches: int
) -> None:
    """Puts arrive for 0.1 s on the proposer's clock, and none commits meanwhile."""
    async with inprocess_cluster(tmp_path) as cluster:
        follower = cluster[2]
        caller = ResponseRecorder()
        loop = Mock(wraps=follower.replica.loop)
        now = loop.time() + 1
        loop.time = lambda: now
        follower.proposer._loop = loop
        for tag in range(rate // 10):
            now += 1 / rate
            follower.put(caller, tag)
            follower.proposer.flush()
        assert fewest_batches <= follower.proposer.in_flight[0] <= most_batches


@pytest.mark.medium
@pytest.mark.interpreted
async def test_leader_proposes_after_its_fsync_without_waiting_for_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer, "_TIMEOUT_CHECK_INTERVAL_S", 3600.0)  # that check also flushes
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        caller = ResponseRecorder()
        cluster.drop_messages(MessageKind.APPEND_REPLY, 1)
        disk = BlockableDisk(leader.wal)
        disk.block()
        try:
            leader.put(caller, 1)
            await until(disk.waiting.is_set, "the WAL write starts")
            leader.put(caller, 2)
            await until(lambda: not leader.proposer._flush_scheduled, "the first attempt")
            assert leader.proposer.queued[0] == 1
        finally:
            disk.unblock()
        try:
            await until(lambda: leader.proposer.in_flight == (2, 2), "the second proposal")
        finally:
            leader.proposer.fail_all()

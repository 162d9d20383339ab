"""Tests of writes that a follower forwards to the leader, including across leader changes."""

import asyncio
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.node import proposer as proposer_module
from rusd.node.proposer import ProposalLimits
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, put_revision
from tests.support.inprocess_member import ResponseRecorder, until


@pytest.mark.interpreted
async def test_lost_batches_count_only_towards_inflight_byte_limit(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer_module, "_PRESUMED_LOST_AFTER_S", 0.1)

    follower_proposer = cluster[2].proposer
    before = cluster[2].proposer.limits
    caller = ResponseRecorder()
    follower_proposer.limits = before._replace(
        max_inflight_batches=2, batch_interval_s=0.0, max_queued_bytes=2500
    )
    cluster.drop_messages(MessageKind.PROPOSE, 1)
    for tag in range(3):
        cluster[2].put(caller, tag, b"lost", b"v" * 1000)
        await until(lambda: not follower_proposer.queued[0], "the batch is proposed")
    cluster.drop_messages(0)
    cluster[2].put(caller, 3, b"later")
    await asyncio.sleep(2 * proposer_module._PRESUMED_LOST_AFTER_S)
    follower_proposer.flush()
    assert follower_proposer.queued[0] == 1, "their bytes count however old they are"
    follower_proposer.limits = before._replace(max_inflight_batches=2)
    put_revision(await caller.wait_response(3))
    assert list(caller.responses) == [3]
    follower_proposer.limits = before


async def test_stopping_without_leader_fails_writes_immediately(cluster: InProcessCluster) -> None:
    caller = ResponseRecorder()
    await cluster.depose(1)
    cluster[1].put(caller, 1, b"waits")
    cluster[1].proposer.fail_all()
    assert await caller.wait_response(1) == errors.STOPPED
    await cluster[1].proposer.wait_idle()
    cluster[1].proposer._closed_error = None


@pytest.mark.medium
async def test_write_contained_in_snapshot_is_not_proposed_again(tmp_path: Path) -> None:
    """The follower never sees the entry, so a new term must not make it count as lost."""
    async with inprocess_cluster(tmp_path) as cluster:
        cluster.drop_messages(MessageKind.APPEND, 3)
        cluster[3].put(ResponseRecorder(), 1, b"once")
        await until(lambda: cluster[1].has_key(b"once"), "the write is committed")
        cluster.heal()
        await cluster.catch_up_by_snapshot(3)
        await cluster.elect(2)
        await cluster.wait_until_synced()
        await cluster[3].write(b"queued behind any repetition")
        assert cluster[3].version(b"once") == 1


@pytest.mark.parametrize("proposer", [1, 2], ids=["leader", "follower"])
async def test_write_lost_with_leader_is_applied_once_after_failover(
    cluster: InProcessCluster, proposer: int
) -> None:
    caller = ResponseRecorder()
    key = b"lost at %d" % proposer
    cluster.isolate(1)
    cluster[proposer].put(caller, 1, key)
    await cluster.wait_for_dropped(MessageKind.APPEND if proposer == 1 else MessageKind.PROPOSE)
    await cluster.elect(3)
    cluster.heal()
    await cluster.elect(3)
    put_revision(await caller.wait_response(1))
    await cluster.wait_until_synced()
    assert [member.version(key) for member in cluster] == [1, 1, 1]


async def test_requeued_write_keeps_its_deadline(cluster: InProcessCluster) -> None:
    caller = ResponseRecorder()
    batches = cluster[2].proposer._pending.batches
    cluster.drop_messages(MessageKind.PROPOSE, 1)
    cluster[2].put(caller, 1, b"requeued")
    await cluster.wait_for_dropped(MessageKind.PROPOSE)
    lost = batches[max(batches)]
    cluster.drop_messages(MessageKind.PROPOSE, 3)
    await cluster[1].consensus.leader_transfer.transfer_to(3)
    await until(lambda: any(x.term > lost.term for x in batches.values()), "it is proposed again")
    assert batches[max(batches)].arrived_at == lost.arrived_at
    await cluster[3].consensus.leader_transfer.transfer_to(1)
    put_revision(await caller.wait_response(1))


async def test_write_without_leader_resumes_after_election(cluster: InProcessCluster) -> None:
    caller = ResponseRecorder()
    await cluster.depose(1)
    cluster[1].put(caller, 1, b"no leader")
    await cluster.elect(2)
    assert not caller.responses
    cluster.heal()
    await cluster.elect(2)
    put_revision(await caller.wait_response(1))


async def test_write_during_leader_transfer_resumes_afterwards(cluster: InProcessCluster) -> None:
    caller = ResponseRecorder()
    cluster.drop_messages(MessageKind.TIMEOUT_NOW, 2)
    transfer = asyncio.ensure_future(cluster[1].consensus.leader_transfer.transfer_to(2))
    timeout_now = await cluster.wait_for_dropped(MessageKind.TIMEOUT_NOW)
    cluster[1].put(caller, 1, b"transfer")
    cluster[1].proposer.flush()
    assert cluster[1].proposer.queued[0] == 1
    cluster[2].replica.receive([timeout_now])
    await transfer
    await cluster.wait_until_synced()
    put_revision(await caller.wait_response(1))


@pytest.mark.medium
async def test_timed_out_writes_are_applied_at_most_once(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.3)) as cluster:
        caller = ResponseRecorder()
        cluster.drop_messages(MessageKind.APPEND, 2)
        cluster[2].put(caller, 1, b"committed")
        await until(lambda: cluster[3].has_key(b"committed"), "the write is committed")
        cluster.isolate(1)
        cluster[1].put(caller, 2, b"no quorum")
        for tag in (1, 2):
            assert not isinstance(await caller.wait_response(tag), bytes)
        cluster.drop_messages(0)
        await cluster.elect(3)
        cluster.heal()
        await cluster.wait_until_synced()
        assert [member.version(b"committed") for member in cluster] == [1, 1, 1]
        assert not any(member.has_key(b"no quorum") for member in cluster)

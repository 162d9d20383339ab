"""Tests that a linearizable read sees every write acknowledged before it arrived, or fails."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rusd.node.errors import DivergedError, InternalReadError, ReadTimeoutError, StoppedError
from rusd.node.proposer import ProposalLimits
from rusd.node.replica import Replica
from rusd.node.snapshot.staging import StagedSnapshot
from rusd.raft.message import Divergence, Message, MessageKind
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, put_revision
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder, until
from tests.support.node.reading_follower import ReadingFollower, reading_follower
from tests.support.node.virtual_time import in_virtual_time, sleep_until


async def test_failing_read_callback_does_not_affect_other_reads(cluster: InProcessCluster) -> None:
    loop = asyncio.get_running_loop()
    unhandled = list[Any]()
    loop.set_exception_handler(lambda _, context: unhandled.append(context["exception"]))
    outcomes: list[Exception | None] = []

    def fail(error: Exception | None) -> None:
        outcomes.append(error)
        raise ZeroDivisionError

    cluster[1].consensus.read_index.wait(fail)
    assert await cluster[1].read() is None
    assert [type(error) for error in unhandled] == [ZeroDivisionError]
    assert [type(error) for error in outcomes] == [type(None), InternalReadError]


@pytest.mark.medium
async def test_unconfirmed_read_times_out(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path, ProposalLimits(request_timeout_s=0.3)) as cluster:
        cluster.isolate(1)
        assert isinstance(await cluster[1].read(), ReadTimeoutError)
        await cluster.depose(1)
        assert isinstance(await cluster[1].read(), ReadTimeoutError)
        # A read also times out if it is confirmed but its index is not applied in time.
        cluster.heal()
        await cluster.elect(2)
        cluster[3].stall_apply()
        caller = ResponseRecorder()
        cluster[2].proposer.limits = ProposalLimits(
            request_timeout_s=WAIT_TIMEOUT_S
        )  # the put must succeed
        cluster[2].put(caller, 1, b"k")
        put_revision(await caller.wait_response(1))
        assert isinstance(await cluster[3].read(), ReadTimeoutError)
        cluster[3].resume_apply()


async def test_stopping_member_fails_pending_reads(cluster: InProcessCluster) -> None:
    await cluster.depose(1)
    read = asyncio.ensure_future(cluster[1].read())
    await asyncio.sleep(0)
    cluster[1].consensus.read_index.fail_all()
    assert isinstance(await read, StoppedError)


@pytest.mark.medium
@pytest.mark.interpreted
async def test_read_waits_until_snapshot_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Raft core counts a snapshot as applied before the keyspace has it."""
    receive_snapshot = Replica.receive_snapshot
    held = list[Message]()

    def deliver_reply_with_snapshot(
        replica: Replica, message: Message, staged: StagedSnapshot
    ) -> None:
        replica.receive(held)
        receive_snapshot(replica, message, staged)

    monkeypatch.setattr(Replica, "receive_snapshot", deliver_reply_with_snapshot)
    async with inprocess_cluster(tmp_path) as cluster:
        follower = cluster[3]
        saw_write = list[bool]()
        cluster.drop_messages(MessageKind.APPEND, 3)
        await cluster[1].write(b"acknowledged")
        cluster.drop_messages(MessageKind.APPEND, 3, also=MessageKind.READ_INDEX_REPLY)
        follower.consensus.read_index.wait(
            lambda error: saw_write.append(error is None and follower.has_key(b"acknowledged"))
        )
        held.append(await cluster.wait_for_dropped(MessageKind.READ_INDEX_REPLY))
        cluster.drop_messages(MessageKind.READ_INDEX_REPLY, 3)
        await cluster.catch_up_by_snapshot(3)
        await until(lambda: saw_write, "the read completes")
        assert saw_write == [True]


async def test_follower_read_waits_until_acknowledged_write_is_applied(
    cluster: InProcessCluster,
) -> None:
    cluster.drop_messages(MessageKind.APPEND, 2)
    await cluster[1].write(b"lagging")
    read = asyncio.ensure_future(cluster[2].read())
    await until(
        lambda: cluster[2].consensus.read_index._reads_awaiting_apply or read.done(),
        "the read is confirmed",
    )
    await cluster[1].write(b"one round trip later")
    assert not read.done()
    cluster.heal()
    cluster[1].replica.report_unreachable(2)
    await cluster.wait_until_synced()
    assert await read is None


async def test_applied_entry_releases_no_read_that_needs_a_later_one(
    cluster: InProcessCluster,
) -> None:
    await cluster.wait_until_synced()
    cluster.drop_messages(MessageKind.APPEND, 2)
    index = cluster[2].consensus.read_index  # a periodic sweep replaces its lists
    reads: list[asyncio.Future[Exception | None]] = []
    for key in b"first", b"second":
        await cluster[1].write(key)
        reads.append(asyncio.ensure_future(cluster[2].read()))
        await until(lambda: len(index._reads_awaiting_apply) == len(reads), "the read is confirmed")
    append = next(each for each in cluster.dropped if each.entries)
    cluster[2].replica.receive([replace(append, commit=index._reads_awaiting_apply[0].index)])
    assert await reads[0] is None
    assert (cluster[2].has_key(b"second"), len(index._reads_awaiting_apply)) == (False, 1)
    cluster.heal()
    cluster[1].replica.report_unreachable(2)
    await cluster.wait_until_synced()
    assert await reads[1] is None


async def test_partitioned_leader_serves_no_stale_read(cluster: InProcessCluster) -> None:
    cluster.isolate(1)
    await cluster.elect(2)
    await cluster[2].write(b"elsewhere")
    assert cluster[1].replica.is_leader, "as far as it knows"
    read = asyncio.ensure_future(cluster[1].read())
    for _ in range(3):
        cluster[1].tick()
        await cluster[2].write(b"elsewhere")
    assert not read.done()
    cluster.heal()
    await cluster.wait_until_synced()
    assert await read is None
    assert cluster[1].has_key(b"elsewhere")


async def test_read_is_not_confirmed_by_round_that_started_before_it(
    cluster: InProcessCluster,
) -> None:
    """That round's index may precede a write that was acknowledged in the meantime."""
    cluster.drop_messages(MessageKind.READ_INDEX_REPLY, 2)
    first = asyncio.ensure_future(cluster[2].read())
    reply = await cluster.wait_for_dropped(MessageKind.READ_INDEX_REPLY)
    await cluster[1].write(b"meanwhile")
    second: list[Exception | None] = []
    cluster[2].consensus.read_index.wait(second.append)
    cluster[2].replica.receive([reply])
    assert await first is None
    cluster[2].replica.receive([reply])  # a duplicate
    await cluster[1].write(b"one round trip later")
    assert not second
    cluster.heal()
    await until(lambda: second == [None], "the lost round is repeated")


async def test_read_is_confirmed_by_late_reply_to_repeated_round(cluster: InProcessCluster) -> None:
    """Otherwise a network that is slower than the retry interval would never confirm a read."""
    cluster.drop_messages(MessageKind.READ_INDEX_REPLY, 2)
    read = asyncio.ensure_future(cluster[2].read())
    cluster[2].replica.receive(
        [await cluster.wait_for_dropped(MessageKind.READ_INDEX_REPLY, count=2)]
    )
    assert await read is None


async def test_reply_confirms_earlier_rounds_only_if_its_own_is_in_flight(
    cluster: InProcessCluster,
) -> None:
    cluster.drop_messages(MessageKind.READ_INDEX_REPLY, 2)
    batcher = cluster[2].consensus.read_index
    first = asyncio.ensure_future(cluster[2].read())
    await cluster.wait_for_dropped(MessageKind.READ_INDEX_REPLY)
    second = asyncio.ensure_future(cluster[2].read())
    await until(
        lambda: cluster.dropped[-1].context != cluster.dropped[0].context, "the rounds overlap"
    )
    reply = cluster.dropped[-1]
    cluster[2].replica.receive([replace(reply, context=b"\xff" * 16)])  # to an earlier process
    assert len(batcher._inflight_reads) == 2
    cluster[2].replica.receive([reply])
    assert (await first, await second) == (None, None)
    cluster[2].replica.receive([reply])  # a duplicate
    assert cluster[2].replica.failure is None


async def test_concurrent_reads_share_one_round(cluster: InProcessCluster) -> None:
    before = cluster[2].consensus.read_index._read_index_context
    assert await asyncio.gather(*(cluster[2].read() for _ in range(50))) == [None] * 50
    assert cluster[2].consensus.read_index._read_index_context == before + 1


async def test_read_without_leader_resumes_after_election(cluster: InProcessCluster) -> None:
    await cluster.depose(1)
    read = asyncio.ensure_future(cluster[1].read())
    await until(lambda: cluster[1].consensus.read_index.pending_count, "the read waits")
    cluster.heal()
    await cluster.elect(2)
    assert await read is None


async def start_round(follower: ReadingFollower, *names: str) -> None:
    """Queues some reads, and lets 1/16 s pass."""
    for name in names:
        follower.batcher.wait(follower.read(name))
    await asyncio.sleep(1 / 16)


@in_virtual_time
async def test_rounds_are_released_in_order_once_confirmed_and_applied(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        batcher = follower.batcher
        batches: list[int] = []
        batcher.on_released.append(lambda: batches.append(len(follower.outcomes)))
        await asyncio.sleep(1)
        for names in "ab", "c", "d", "e":
            await start_round(follower, *names)
        follower.confirm(index=2, request=1)
        follower.confirm(index=1, request=0)  # overtaken
        follower.confirm(index=3, request=2)
        await asyncio.sleep(0.25)
        assert (batcher.pending_count, batches) == (5, [])
        for commit in 2, 3, 4:
            follower.heartbeat(commit)
        assert follower.outcomes == [(name, None) for name in "abcd"]
        assert (batches, batcher.pending_count, batcher.failed_reads) == ([3, 4], 1, 0)
        assert (batcher.round_sizes.total, batcher.round_sizes.counts[:2]) == (5, [3, 1])
        assert batcher.read_latency.total == (8 + 7 + 6) / 16


@in_virtual_time
async def test_overlapping_rounds_are_paced_by_the_age_of_the_oldest(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        for queued_at in 1, 1.0005, 1.0006, 1.32, 1.33, 1.35:
            await sleep_until(queued_at)
            follower.batcher.wait(follower.read(""))
        follower.confirm(request=0)
        await sleep_until(1.355)
        follower.confirm()  # no round is in flight now, so the last read need not wait
        await sleep_until(1.5)
        sent_at = [at for at, _ in follower.requests]
        assert sent_at == pytest.approx([1, 1.001, 1.32, 1.32 + 0.33 / 16, 1.355])


@in_virtual_time
async def test_lost_request_is_repeated_until_its_reads_time_out(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        for name, queued_at in ("a", 1.125), ("b", 1.375):
            await sleep_until(queued_at)
            await start_round(follower, name)
        await sleep_until(9)
        assert [at for at, _ in follower.requests] == [1.125, 1.375, 1.75, 2.5, 3.25]
        assert follower.outcomes == [("a", ReadTimeoutError), ("b", ReadTimeoutError)]
        batcher = follower.batcher
        assert (batcher.retried_rounds, batcher.failed_reads, batcher.pending_count) == (3, 2, 0)


@in_virtual_time
async def test_each_read_of_a_batch_has_its_own_timeout(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        follower.lose_leader()
        for name, queued_at in ("a", 0), ("b", 0.25), ("c", 0.5):
            await sleep_until(queued_at)
            await start_round(follower, name)
        for count, at in enumerate((2.1, 2.3, 2.6, 2.8)):
            await sleep_until(at)
            assert follower.outcomes == [(name, ReadTimeoutError) for name in "abc"[:count]]
        assert follower.batcher.round_sizes.total == 0


@in_virtual_time
async def test_round_that_timed_out_does_not_hold_back_later_ones(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        for name, index in ("a", 4), ("b", 1):
            await start_round(follower, name)
            follower.confirm(index)
            await asyncio.sleep(3)
        assert follower.outcomes == [("a", ReadTimeoutError), ("b", None)]


@in_virtual_time
async def test_unconfirmed_reads_go_to_the_new_leader_at_once(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        await start_round(follower, "a")
        await start_round(follower, "b")
        follower.lose_leader()
        follower.confirm(request=0)
        await start_round(follower, "c")
        assert follower.outcomes == [("a", None)]
        for leader in 3, 2:
            follower.lose_leader()
            follower.heartbeat(leader=leader)
        assert [(at, each.to) for at, each in follower.requests[2:]] == [(3 / 16, 3), (3 / 16, 2)]
        follower.confirm()
        await asyncio.sleep(3)
        assert follower.outcomes == [(name, None) for name in "abc"]


@in_virtual_time
async def test_divergence_fails_each_pending_read_once(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        await start_round(follower, "confirmed")
        follower.confirm(index=2)
        await start_round(follower, "sent")
        follower.replica.raw.stop(Divergence(1, 2, 1, is_loss=True))
        await start_round(follower, "queued")
        assert dict(follower.outcomes) == dict.fromkeys(
            ("confirmed", "sent", "queued"), DivergedError
        )
        assert (follower.batcher.pending_count, follower.batcher.failed_reads) == (0, 3)
        with pytest.raises(DivergedError):
            await follower.batcher.catch_up()


@in_virtual_time
async def test_read_that_waits_for_a_leader_fails_soon_after_a_divergence(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        follower.lose_leader()
        await start_round(follower, "a")
        follower.replica.raw.stop(Divergence(1, 2, 1, is_loss=True))
        await asyncio.sleep(0.5)
        assert follower.outcomes == [("a", DivergedError)]


@pytest.mark.parametrize("is_committed_first", [True, False])
@in_virtual_time
async def test_keyless_read_overtakes_only_stalled_writes_of_keys(
    tmp_path: Path, is_committed_first: bool
) -> None:
    with reading_follower(tmp_path) as follower:
        follower.is_stalled = True
        follower.heartbeat(4 if is_committed_first else 1)
        reused = follower.read("keyless")
        for index, keyless in (3, reused), (4, follower.read("behind a revocation")):
            follower.batcher.wait_except_for_keys(keyless)
            await start_round(follower, f"keys at {index}")
            follower.confirm(index)
        await asyncio.sleep(0)
        assert follower.outcomes == [("keyless", None)] * is_committed_first
        follower.heartbeat(4)
        await asyncio.sleep(0.25)
        assert follower.outcomes == [("keyless", None)]
        follower.batcher.wait(reused)
        await start_round(follower)
        follower.confirm(3)
        await start_round(follower)
        assert (follower.outcomes, follower.batcher.pending_count) == ([("keyless", None)], 4)


@in_virtual_time
async def test_keyless_read_may_resume_applying(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:

        def apply_all(error: Exception | None) -> None:
            follower.read("keyless")(error)
            follower.replica.applied_index = 3
            for callback in follower.replica.on_applied_index:
                callback()

        follower.is_stalled = True
        follower.heartbeat(3)
        follower.batcher.wait_except_for_keys(apply_all)
        await start_round(follower)
        follower.confirm(3)
        await start_round(follower)
        assert follower.outcomes == [("keyless", None)]


@in_virtual_time
async def test_catch_up_outlasts_timeouts_and_cancelled_reads_do_no_harm(tmp_path: Path) -> None:
    with reading_follower(tmp_path) as follower:
        catching_up = asyncio.create_task(follower.batcher.catch_up())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(follower.batcher.confirm(), 1)
        await sleep_until(3)
        assert not catching_up.done()
        follower.confirm()
        await asyncio.wait_for(catching_up, 0.1)

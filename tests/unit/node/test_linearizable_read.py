"""Tests that a linearizable read sees every write acknowledged before it arrived, or fails."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rusd.node.errors import InternalReadError, ReadTimeoutError, StoppedError
from rusd.node.proposer import ProposalLimits
from rusd.node.replica import Replica
from rusd.node.snapshot.staging import StagedSnapshot
from rusd.raft.message import Message, MessageKind
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, put_revision
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder, until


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
    waiting = cluster[2].consensus.read_index._reads_awaiting_apply
    reads: list[asyncio.Future[Exception | None]] = []
    for key in b"first", b"second":
        await cluster[1].write(key)
        reads.append(asyncio.ensure_future(cluster[2].read()))
        await until(lambda: len(waiting) == len(reads), "the read is confirmed")
    append = next(each for each in cluster.dropped if each.entries)
    cluster[2].replica.receive([replace(append, commit=waiting[0].index)])
    assert await reads[0] is None
    assert (cluster[2].has_key(b"second"), len(waiting)) == (False, 1)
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

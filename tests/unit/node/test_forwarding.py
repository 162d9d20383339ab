"""Tests of writes that a follower forwards to the leader, including across leader changes."""

import asyncio
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.node import proposer as proposer_module
from rusd.node.proposer import ProposalLimits
from rusd.raft.message import MessageKind
from tests.support.inprocess_cluster import Trio, put_revision, running_trio
from tests.support.inprocess_member import ResponseRecorder, until


async def test_lost_batches_count_only_towards_inflight_byte_limit(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer_module, "_PRESUMED_LOST_AFTER_S", 0.1)

    follower_proposer = trio[2].proposer
    before = trio[2].proposer.limits
    caller = ResponseRecorder()
    follower_proposer.limits = before._replace(
        max_inflight_batches=2, batch_interval_s=0.0, max_queued_bytes=2500
    )
    trio.drop_messages(MessageKind.PROPOSE, 1)
    for tag in range(3):
        trio[2].put(caller, tag, b"lost", b"v" * 1000)
        await until(lambda: not follower_proposer.queued[0], "the batch is proposed")
    trio.drop_messages(0)
    trio[2].put(caller, 3, b"later")
    await asyncio.sleep(2 * proposer_module._PRESUMED_LOST_AFTER_S)
    follower_proposer.flush()
    assert follower_proposer.queued[0] == 1, "their bytes count however old they are"
    follower_proposer.limits = before._replace(max_inflight_batches=2)
    put_revision(await caller.wait_response(3))
    assert list(caller.responses) == [3]
    follower_proposer.limits = before


async def test_stopping_without_leader_fails_writes_immediately(trio: Trio) -> None:
    caller = ResponseRecorder()
    await trio.depose(1)
    trio[1].put(caller, 1, b"waits")
    trio[1].proposer.fail_all()
    assert await caller.wait_response(1) == errors.STOPPED
    await trio[1].proposer.wait_idle()
    trio[1].proposer._closed_error = None


async def test_write_contained_in_snapshot_is_not_proposed_again(tmp_path: Path) -> None:
    """The follower never sees the entry, so a new term must not make it count as lost."""
    async with running_trio(tmp_path) as trio:
        trio.drop_messages(MessageKind.APPEND, 3)
        trio[3].put(ResponseRecorder(), 1, b"once")
        await until(lambda: trio[1].has_key(b"once"), "the write is committed")
        trio.heal()
        await trio.catch_up_by_snapshot(3)
        await trio.elect(2)
        await trio.wait_until_synced()
        await trio[3].write(b"queued behind any repetition")
        assert trio[3].version(b"once") == 1


@pytest.mark.parametrize("proposer", [1, 2], ids=["leader", "follower"])
async def test_write_lost_with_leader_is_applied_once_after_failover(
    trio: Trio, proposer: int
) -> None:
    caller = ResponseRecorder()
    key = b"lost at %d" % proposer
    trio.isolate(1)
    trio[proposer].put(caller, 1, key)
    await trio.wait_for_dropped(MessageKind.APPEND if proposer == 1 else MessageKind.PROPOSE)
    await trio.elect(3)
    trio.heal()
    await trio.elect(3)
    put_revision(await caller.wait_response(1))
    await trio.wait_until_synced()
    assert [member.version(key) for member in trio] == [1, 1, 1]


async def test_write_without_leader_resumes_after_election(trio: Trio) -> None:
    caller = ResponseRecorder()
    await trio.depose(1)
    trio[1].put(caller, 1, b"no leader")
    await trio.elect(2)
    assert not caller.responses
    trio.heal()
    await trio.elect(2)
    put_revision(await caller.wait_response(1))


async def test_write_during_leader_transfer_resumes_afterwards(trio: Trio) -> None:
    caller = ResponseRecorder()
    trio.drop_messages(MessageKind.TIMEOUT_NOW, 2)
    transfer = asyncio.ensure_future(trio[1].consensus.leader_transfer.transfer_to(2))
    timeout_now = await trio.wait_for_dropped(MessageKind.TIMEOUT_NOW)
    trio[1].put(caller, 1, b"transfer")
    trio[1].proposer.flush()
    assert trio[1].proposer.queued[0] == 1
    trio[2].replica.receive([timeout_now])
    await transfer
    await trio.wait_until_synced()
    put_revision(await caller.wait_response(1))


async def test_timed_out_writes_are_applied_at_most_once(tmp_path: Path) -> None:
    async with running_trio(tmp_path, ProposalLimits(request_timeout_s=0.3)) as trio:
        caller = ResponseRecorder()
        trio.drop_messages(MessageKind.APPEND, 2)
        trio[2].put(caller, 1, b"committed")
        await until(lambda: trio[3].has_key(b"committed"), "the write is committed")
        trio.isolate(1)
        trio[1].put(caller, 2, b"no quorum")
        for tag in (1, 2):
            assert not isinstance(await caller.wait_response(tag), bytes)
        trio.drop_messages(0)
        await trio.elect(3)
        trio.heal()
        await trio.wait_until_synced()
        assert [member.version(b"committed") for member in trio] == [1, 1, 1]
        assert not any(member.has_key(b"no quorum") for member in trio)

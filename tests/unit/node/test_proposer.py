"""Tests of the write path on one member: batching, queue limits, timeouts and error isolation."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from rusd.api import errors
from rusd.mvcc import bulk_delete, incremental_txn, ranges, txn
from rusd.mvcc.txn import TxnPlan
from rusd.node import proposer
from rusd.node.proposal import MEMBER_CALLER
from rusd.node.proposer import ProposalLimits
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    Member,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from rusd.statemachine import apply
from rusd.statemachine.entry import RequestKind, decode
from rusd.statemachine.membership import LastVoterError, MemberAction, MemberChange
from rusd.wire.grpc import Status
from tests.unit.gc_cycles import uncollected
from tests.unit.running import MEMBER_ID, SECONDS, Recorder, Running, running, until
from tests.unit.trio import Disk, revision


@asynccontextmanager
async def waiting(
    directory: Path, limits: ProposalLimits
) -> AsyncIterator[tuple[Running, Disk, Recorder]]:
    """Yields a member whose disk is stalled while it writes the put with tag 0."""
    async with running(directory, limits=limits) as member:
        member.replica.max_inline_sync_bytes = -1  # the loop must not wait for the disk
        disk, caller = Disk(member.wal), Recorder()
        disk.stop()
        try:
            member.put(caller, 0)
            await until(disk.waiting.is_set, "the WAL write starts")
            yield member, disk, caller
        finally:
            disk.go_on()


async def test_a_batch_is_bounded_by_requests_and_by_bytes(tmp_path: Path) -> None:
    limits = ProposalLimits(max_batch_requests=10, max_batch_bytes=5000)
    async with waiting(tmp_path, limits) as (member, disk, caller):
        for tag in range(1, 26):
            member.put(caller, tag)
        for tag in range(26, 36):
            member.put(caller, tag, value=b"v" * 2000)
        disk.go_on()
        await caller.answer(35)
        assert list(caller.answers) == list(range(36))
        await member.proposer.wait_idle()
        entries = [len(list(decode(entry.data))) for entry in member.wal.entries(2)]
        assert entries[-7:] == [1, 10, 10, 8, 3, 3, 1]


@pytest.mark.parametrize(
    "limits", [ProposalLimits(max_queued_requests=3), ProposalLimits(max_queued_bytes=5000)]
)
async def test_more_than_may_wait_is_refused_at_once(
    tmp_path: Path, limits: ProposalLimits
) -> None:
    async with waiting(tmp_path, limits) as (member, disk, caller):
        taken = [member.put(caller, tag, value=b"v" * 2000) for tag in range(1, 6)]
        assert taken == [True, True, True, False, False]
        assert caller.answers == dict.fromkeys((4, 5), errors.REQUEST_TOO_MANY_REQUESTS)
        disk.go_on()
        await caller.answer(3)
        assert member.put(caller, 6), "the queue accepts requests again"


async def test_who_waits_for_too_long_is_told(tmp_path: Path) -> None:
    """A request that timed out may still be applied."""
    limits = ProposalLimits(request_timeout_s=SECONDS)
    async with waiting(tmp_path, limits) as (member, disk, caller):
        member.proposer.limits = limits._replace(request_timeout_s=0.2)
        member.put(caller, 1, b"waiting")
        assert [await caller.answer(tag) for tag in range(2)] == [errors.TIMEOUT] * 2
        member.proposer.limits = limits
        disk.go_on()
        assert isinstance(await member.propose(RequestKind.PUT, PutRequest(key=b"later")), bytes)
        assert {b"k", b"later"} <= set(member.keyspace.live_keys(b"", None))


async def test_a_queue_that_never_gets_empty_is_not_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request's age counts from its own arrival, not from when the queue was last empty."""
    monkeypatch.setattr(proposer, "_TIMEOUT_CHECK_INTERVAL_S", 0.002)
    limits = ProposalLimits(request_timeout_s=0.4, max_batch_requests=2, batch_interval_s=0)
    async with running(tmp_path, limits=limits) as member:
        caller, tag = Recorder(), 0
        # Each response takes 5 ms on the proposer's clock, so a request waits for 0.1 s.
        loop = Mock(wraps=member.replica.loop)
        start = loop.time()
        loop.time = lambda: start + 0.005 * len(caller.answers)
        member.proposer._loop = loop
        while len(caller.answers) < 400:
            while tag - len(caller.answers) < 20:
                member.put(caller, tag)
                tag += 1
            await asyncio.sleep(0)
        await member.proposer.wait_idle()
        assert not [each for each in caller.answers.values() if isinstance(each, Status)]


async def test_what_failed_leaves_nothing_to_the_garbage_collector(tmp_path: Path) -> None:
    """An error's traceback would keep the entry and all its requests alive."""
    async with running(tmp_path) as member:
        await member.propose(RequestKind.PUT, PutRequest(key=b"a"))
        caller = Recorder()
        with uncollected() as found:
            for tag, (kind, request) in enumerate(
                (
                    (RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=5)),
                    (RequestKind.PUT, PutRequest(key=b"b", lease=5)),
                    (
                        RequestKind.PUT,
                        CompactionRequest(revision=1),
                    ),  # no key field: an internal error
                    (RequestKind.COMPACT, CompactionRequest(revision=99)),
                )
            ):
                member.submit(kind, request, caller, tag)
            await caller.answer(3)
            with pytest.raises(LastVoterError):
                await member.proposer.propose_member_change(
                    MemberChange(MemberAction.REMOVE, Member(ID=MEMBER_ID))
                )
            assert len(caller.answers) == 4
            caller.answers.clear()
        assert not found


async def test_an_answer_that_cannot_be_made_costs_nobody_else_anything(tmp_path: Path) -> None:
    class FailingCaller(Recorder):
        def reply(self, _tag: int, _message: bytes, /) -> None:
            raise ValueError("the response does not fit into a frame")

    async with running(tmp_path) as member:
        refusing, caller = FailingCaller(), Recorder()
        member.put(refusing, 1)
        member.put(caller, 1)
        assert isinstance(await caller.answer(), bytes)
        assert await refusing.answer() == errors.INTERNAL


async def test_a_snapshot_in_place_of_a_long_entry_leaves_no_caller_without_an_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (apply, bulk_delete, incremental_txn):
        monkeypatch.setattr(module, "LARGE", 10)
    monkeypatch.setattr(bulk_delete, "_KEYS_PER_STEP", 2)
    async with running(tmp_path) as member:
        caller = Recorder()
        await member.ask_all(*(PutRequest(key=b"%d" % number) for number in range(100)))
        everything = DeleteRangeRequest(key=b"\0", range_end=b"\0")
        member.submit(RequestKind.DELETE_RANGE, everything, caller, 1)
        async with asyncio.timeout(SECONDS):
            while not member.proposer._pending.is_applying:
                await asyncio.sleep(0)
        member.replica.stop()
        member.proposer.on_snapshot_installed()
        assert caller.answers == {1: errors.TIMEOUT}


async def test_an_error_of_this_member_alone_stops_it(tmp_path: Path) -> None:
    """The member applies the entry again after its restart."""

    def fail(_: object) -> None:
        raise MemoryError

    async with running(tmp_path) as member:
        member.applier.handlers[RequestKind.PUT] = fail  # type: ignore[assignment]
        caller = Recorder()
        member.put(caller, 1)
        with pytest.raises(MemoryError):
            await member.proposer.wait_idle()
        assert (len(member.failures), caller.answers) == (1, {})


@pytest.mark.parametrize("large", [2000, 1])
async def test_an_answer_that_is_too_large_undoes_its_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large: int
) -> None:
    """Every member builds the response of a write transaction, so without a limit all
    would crash.
    """
    for module in (ranges, txn, incremental_txn):
        monkeypatch.setattr(module, "MOST_BYTES", 5000)
    monkeypatch.setattr(incremental_txn, "INCREMENTAL_THRESHOLD_KEYS", large)

    async with running(tmp_path) as member:
        puts = [PutRequest(key=b"k%d" % number, value=b"v" * 200) for number in range(10)]
        await member.ask_all(*puts)
        read = RequestOp(request_range=RangeRequest(key=b"k", range_end=b"l"))
        small, too_large = [
            await member.ask(
                TxnRequest(
                    success=[RequestOp(request_put=PutRequest(key=b"t%d" % times)), *[read] * times]
                )
            )
            for times in (2, 3)
        ]
        assert small.succeeded
        assert too_large == errors.RESPONSE_TOO_LARGE
        assert b"t2" in member.keyspace.content.index
        assert b"t3" not in member.keyspace.content.index
        assert not member.applier.internal_errors


async def test_rejected_request_does_not_fail_its_batch(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        caller = Recorder()
        member.submit(RequestKind.PUT, PutRequest(key=b"x", ignore_value=True), caller, 1)
        member.submit(RequestKind.PUT, PutRequest(key=b"x", lease=99), caller, 2)
        for tag in (3, 4):
            member.submit(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=5, TTL=60), caller, tag)
        member.put(caller, 5)
        await member.proposer.wait_idle()
        assert revision(caller.answers[5]) == 2
        assert {tag: each for tag, each in caller.answers.items() if isinstance(each, Status)} == {
            1: errors.KEY_NOT_FOUND,
            2: errors.LEASE_NOT_FOUND,
            4: errors.LEASE_EXIST,
        }


async def test_historical_read_sees_earlier_writes_of_its_batch(tmp_path: Path) -> None:
    """It reads the backend, which is otherwise written only at the end of the batch."""
    async with running(tmp_path) as member:
        caller = Recorder()
        member.put(caller, 1, value=b"old")
        member.put(caller, 2, value=b"new")
        reads = [RequestOp(request_range=RangeRequest(key=b"k", revision=at)) for at in (2, 3, 0)]
        put = RequestOp(request_put=PutRequest(key=b"k", value=b"newest"))
        request = TxnRequest(success=[put, *reads])
        member.proposer.propose(
            RequestKind.TXN, request.SerializeToString(), TxnPlan(request), caller, 3
        )
        answer = await caller.answer(3)
        assert isinstance(answer, bytes)
        responses = TxnResponse.FromString(answer).responses[1:]
        values = [each.response_range.kvs[0].value for each in responses]
        assert values == [b"old", b"new", b"newest"]


async def test_replay_resumes_in_the_middle_of_a_flushed_batch(tmp_path: Path) -> None:
    """A historical read writes the backend mid-batch; a crash may leave exactly that on disk."""
    async with running(tmp_path / "member") as member:
        keyspace, write = member.keyspace, member.keyspace.write
        flushed_mid_batch = []

        def write_and_flush() -> None:
            write()
            if keyspace.consistent_index.requests:
                member.engine.flush()
                flushed_mid_batch.append(True)

        vars(keyspace)["write"] = write_and_flush
        read = RequestOp(request_range=RangeRequest(key=b"k", revision=2))
        request = TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"other")), read])
        member.put(Recorder(), 1)
        member.proposer.propose(
            RequestKind.TXN, request.SerializeToString(), TxnPlan(request), MEMBER_CALLER, 0
        )
        member.put(Recorder(), 2)
        await member.proposer.wait_idle()
        del vars(keyspace)["write"]
        assert flushed_mid_batch
        async with running(member.crash_copy(tmp_path / "copy")) as restarted:
            assert restarted.keyspace.revision == keyspace.revision == 4
            assert restarted.keyspace.get(b"k") == keyspace.get(b"k")

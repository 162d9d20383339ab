"""Tests of the write path on one member: batching, queue limits, timeouts and error isolation."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest

from rusd.api import errors
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.node import proposer
from rusd.node.proposal import MEMBER_CALLER
from rusd.node.proposer import ProposalLimits
from rusd.node.write_backlog import REQUEST_OVERHEAD_BYTES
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
from rusd.statemachine.entry import RequestKind, decode
from rusd.statemachine.membership import LastVoterError, MemberAction, MemberChange
from rusd.wire.grpc import Code, Status
from rusd.wire.memory_budget import Reservation
from tests.support.gc_cycles import find_cyclic_garbage
from tests.support.inprocess_cluster import BlockableDisk, put_revision
from tests.support.inprocess_member import (
    MEMBER_ID,
    WAIT_TIMEOUT_S,
    ResponseRecorder,
    RunningMember,
    in_process_server,
    running,
    until,
)
from tests.support.limits import with_rules
from tests.support.methods import UNARY_METHODS


@asynccontextmanager
async def member_with_stalled_disk(
    directory: Path, limits: ProposalLimits
) -> AsyncIterator[tuple[RunningMember, BlockableDisk, ResponseRecorder]]:
    """Yields a member whose disk is stalled while it writes the put with tag 0."""
    async with running(directory, limits=limits) as member:
        disk = BlockableDisk(member.wal)
        caller = ResponseRecorder()
        disk.block()
        try:
            member.put(caller, 0)
            await until(disk.waiting.is_set, "the WAL write starts")
            yield member, disk, caller
        finally:
            disk.unblock()


async def test_a_batch_is_bounded_by_requests_and_by_bytes(tmp_path: Path) -> None:
    limits = ProposalLimits(max_batch_requests=10, max_batch_bytes=5000)
    async with member_with_stalled_disk(tmp_path, limits) as (member, disk, caller):
        for tag in range(1, 26):
            member.put(caller, tag)
        for tag in range(26, 36):
            member.put(caller, tag, value=b"v" * 2000)
        disk.unblock()
        await caller.wait_response(35)
        assert list(caller.responses) == list(range(36))
        await member.proposer.wait_idle()
        entries = [len(list(decode(entry.data))) for entry in member.wal.entries(2)]
        assert entries[-7:] == [1, 10, 10, 8, 3, 3, 1]


@pytest.mark.parametrize("value_bytes", [1, 2000])
async def test_full_queue_borrows_memory_and_rejects_only_without_any(
    tmp_path: Path, value_bytes: int
) -> None:
    size = value_bytes + REQUEST_OVERHEAD_BYTES + 20
    limits = ProposalLimits(max_queued_bytes=size)
    async with member_with_stalled_disk(tmp_path, limits) as (member, disk, caller):
        memory = member.services.pipeline.memory
        memory.resize(size * 5 // 2)
        accepted = [member.put(caller, tag, value=b"v" * value_bytes) for tag in range(1, 6)]
        assert accepted == [True, True, True, False, False]
        assert caller.responses == dict.fromkeys((4, 5), errors.WRITE_QUEUE_FULL)
        assert memory.reserved_bytes > size
        disk.unblock()
        await caller.wait_response(3)
        assert not memory.reserved_bytes
        assert member.put(caller, 6), "the queue accepts requests again"


@pytest.mark.medium
async def test_large_writes_wait_for_memory_and_are_not_rejected(tmp_path: Path) -> None:
    """Their reservations fill the budget, so the queue could not borrow for them a second time."""
    limits = ProposalLimits(max_queued_bytes=1 << 20, request_timeout_s=WAIT_TIMEOUT_S)
    async with member_with_stalled_disk(tmp_path, limits) as (member, disk, _):
        memory = member.services.pipeline.memory
        server = in_process_server(member.services, member.log)
        memory.resize(64 << 20)
        await server.listen("127.0.0.1", 0)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.addresses[0][1]}") as channel:
            put = channel.unary_unary(UNARY_METHODS[PutRequest].path)
            message = PutRequest(key=b"large", value=bytes(150_000)).SerializeToString()
            calls = [put(message) for _ in range(120)]

            def admitted_count() -> int:
                return member.proposer.queued[0] + member.proposer.failed_requests

            await until(lambda: memory.waiting_count and admitted_count() >= 70, "a full budget")
            disk.unblock()
            assert {await call.code() for call in calls} == {grpc.StatusCode.OK}
        await server.close()
        assert not memory.reserved_request_bytes


async def test_queued_request_counts_again_once_its_call_is_cancelled(tmp_path: Path) -> None:
    limits = ProposalLimits(max_queued_bytes=1000)
    async with member_with_stalled_disk(tmp_path, limits) as (member, _, caller):
        memory = member.services.pipeline.memory
        memory.resize(100_000)
        reservation = Reservation(memory, ("", ""))
        reservation.resize(100_000)
        reservation.cover_request(100_000)
        assert [member.put(caller, tag, value=bytes(48_000)) for tag in (1, 2)] == [True, True]
        reservation.release()
        assert not member.put(caller, 3)


async def test_queued_and_inflight_requests_time_out(tmp_path: Path) -> None:
    """A request that timed out may still be applied."""
    limits = ProposalLimits(request_timeout_s=WAIT_TIMEOUT_S)
    async with member_with_stalled_disk(tmp_path, limits) as (member, disk, caller):
        member.proposer.limits = limits._replace(request_timeout_s=0.2)
        member.put(caller, 1, b"waiting")
        assert [await caller.wait_response(tag) for tag in range(2)] == [errors.TIMEOUT] * 2
        member.proposer.limits = limits
        disk.unblock()
        assert isinstance(await member.propose(RequestKind.PUT, PutRequest(key=b"later")), bytes)
        assert {b"k", b"later"} <= set(member.keyspace.live_keys(b"", None))


@pytest.mark.medium
@pytest.mark.interpreted
async def test_continuously_busy_queue_causes_no_timeouts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request's age counts from its own arrival, not from when the queue was last empty."""
    monkeypatch.setattr(proposer, "_TIMEOUT_CHECK_INTERVAL_S", 0.002)
    limits = ProposalLimits(request_timeout_s=0.4, max_batch_requests=2, batch_interval_s=0)
    async with running(tmp_path, limits=limits) as member:
        caller = ResponseRecorder()
        tag = 0
        # Each response takes 5 ms on the proposer's clock, so a request waits for 0.1 s.
        loop = Mock(wraps=member.replica.loop)
        start = loop.time()
        loop.time = lambda: start + 0.005 * len(caller.responses)
        member.proposer._loop = loop
        while len(caller.responses) < 400:
            while tag - len(caller.responses) < 20:
                member.put(caller, tag)
                tag += 1
            await asyncio.sleep(0)
        await member.proposer.wait_idle()
        assert not [each for each in caller.responses.values() if isinstance(each, Status)]


async def test_failed_requests_leave_no_reference_cycles(tmp_path: Path) -> None:
    """An error's traceback would keep the entry and all its requests alive."""
    async with running(tmp_path) as member:
        await member.propose(RequestKind.PUT, PutRequest(key=b"a"))
        caller = ResponseRecorder()
        with find_cyclic_garbage() as found:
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
            await caller.wait_response(3)
            with pytest.raises(LastVoterError):
                await member.proposer.propose_member_change(
                    MemberChange(MemberAction.REMOVE, Member(ID=MEMBER_ID))
                )
            assert len(caller.responses) == 4
            caller.responses.clear()
        assert not found


async def test_failing_response_does_not_affect_other_requests(tmp_path: Path) -> None:
    class FailingCaller(ResponseRecorder):
        def reply(self, _tag: int, _message: bytes, /) -> None:
            raise ValueError("the response does not fit into a frame")

    async with running(tmp_path) as member:
        failing = FailingCaller()
        caller = ResponseRecorder()
        member.put(failing, 1)
        member.put(caller, 1)
        assert isinstance(await caller.wait_response(), bytes)
        assert await failing.wait_response() == errors.INTERNAL


async def test_snapshot_interrupting_large_entry_times_out_its_callers(tmp_path: Path) -> None:
    environment = with_rules(max_small_request_keys=10, staged_keys_per_step=2)
    async with running(tmp_path, environment=environment) as member:
        caller = ResponseRecorder()
        await member.request_all(*(PutRequest(key=b"%d" % number) for number in range(100)))
        everything = DeleteRangeRequest(key=b"\0", range_end=b"\0")
        member.submit(RequestKind.DELETE_RANGE, everything, caller, 1)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not member.proposer._pending.is_applying:
                await asyncio.sleep(0)
        member.replica.stop()
        member.proposer.on_snapshot_installed()
        assert caller.responses == {1: errors.TIMEOUT}


async def test_local_apply_error_stops_member(tmp_path: Path) -> None:
    """The member applies the entry again after its restart."""

    def fail(_: object) -> None:
        raise MemoryError

    async with running(tmp_path) as member:
        member.applier.handlers[RequestKind.PUT] = fail
        caller = ResponseRecorder()
        member.put(caller, 1)
        with pytest.raises(MemoryError):
            await member.proposer.wait_idle()
        assert (len(member.failures), caller.responses) == (1, {})


@pytest.mark.parametrize("large", [2000, 1])
async def test_error_for_an_oversized_response_says_that_the_write_was_applied(
    tmp_path: Path, large: int
) -> None:

    async with running(tmp_path, environment=with_rules(max_small_request_keys=large)) as member:
        member.keyspace.responses = ResponseBudget(3 * 5000)
        puts = [PutRequest(key=b"k%d" % number, value=b"v" * 200) for number in range(10)]
        await member.request_all(*puts)
        read = RequestOp(request_range=RangeRequest(key=b"k", range_end=b"l"))
        small, too_large = [
            await member.request(
                TxnRequest(
                    success=[RequestOp(request_put=PutRequest(key=b"t%d" % times)), *[read] * times]
                )
            )
            for times in (2, 3)
        ]
        assert small.succeeded
        assert too_large.code == Code.UNKNOWN
        assert f"was applied at revision {member.keyspace.revision}," in too_large.message
        assert b"t2" in member.keyspace.state.index
        assert b"t3" in member.keyspace.state.index
        assert not member.applier.internal_error_count


async def test_rejected_request_does_not_fail_its_batch(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        caller = ResponseRecorder()
        member.submit(RequestKind.PUT, PutRequest(key=b"x", ignore_value=True), caller, 1)
        member.submit(RequestKind.PUT, PutRequest(key=b"x", lease=99), caller, 2)
        for tag in (3, 4):
            member.submit(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=5, TTL=60), caller, tag)
        member.put(caller, 5)
        await member.proposer.wait_idle()
        assert put_revision(caller.responses[5]) == 2
        assert {
            tag: each for tag, each in caller.responses.items() if isinstance(each, Status)
        } == {
            1: errors.KEY_NOT_FOUND,
            2: errors.LEASE_NOT_FOUND,
            4: errors.LEASE_EXIST,
        }


async def test_historical_read_sees_earlier_writes_of_its_batch(tmp_path: Path) -> None:
    """It reads the backend, which is otherwise written only at the end of the batch."""
    async with running(tmp_path) as member:
        caller = ResponseRecorder()
        member.put(caller, 1, value=b"old")
        member.put(caller, 2, value=b"new")
        reads = [RequestOp(request_range=RangeRequest(key=b"k", revision=at)) for at in (2, 3, 0)]
        put = RequestOp(request_put=PutRequest(key=b"k", value=b"newest"))
        request = TxnRequest(success=[put, *reads])
        member.proposer.propose(
            RequestKind.TXN, request.SerializeToString(), TxnPlan(request), caller, 3
        )
        response = await caller.wait_response(3)
        assert isinstance(response, bytes)
        responses = TxnResponse.FromString(response).responses[1:]
        values = [each.response_range.kvs[0].value for each in responses]
        assert values == [b"old", b"new", b"newest"]


@pytest.mark.interpreted
async def test_replay_resumes_in_the_middle_of_a_flushed_batch(tmp_path: Path) -> None:
    """A historical read writes the backend mid-batch; a crash may leave exactly that on disk."""
    async with running(tmp_path / "member") as member:
        keyspace = member.keyspace
        write = member.keyspace.write
        flushed_mid_batch = []

        def write_and_flush() -> None:
            write()
            if keyspace.consistent_index.requests:
                member.engine.flush()
                flushed_mid_batch.append(True)

        vars(keyspace)["write"] = write_and_flush
        read = RequestOp(request_range=RangeRequest(key=b"k", revision=2))
        request = TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"other")), read])
        member.put(ResponseRecorder(), 1)
        member.proposer.propose(
            RequestKind.TXN, request.SerializeToString(), TxnPlan(request), MEMBER_CALLER, 0
        )
        member.put(ResponseRecorder(), 2)
        await member.proposer.wait_idle()
        del vars(keyspace)["write"]
        assert flushed_mid_batch
        async with running(member.crash_copy(tmp_path / "copy")) as restarted:
            assert restarted.keyspace.revision == keyspace.revision == 4
            assert restarted.keyspace.get(b"k") == keyspace.get(b"k")

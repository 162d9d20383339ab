"""The KV service, on a member with a real Raft log."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rusd.api import errors
from rusd.mvcc.execution import ranges
from rusd.mvcc.store import read_view
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from rusd.raft.message import MessageKind
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from rusd.wire.service import StreamMethod
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_cluster import ClusterMember, InProcessCluster, put_revision
from tests.support.inprocess_member import (
    ResponseRecorder,
    RunningMember,
    running,
    unary_call,
    until,
)

MAX_REQUEST_BYTES = 2000
MAX_OPERATIONS = 4
LIMIT_FLAGS = (
    f"--max-request-bytes={MAX_REQUEST_BYTES}",
    f"--max-txn-ops={MAX_OPERATIONS}",
    "--compaction-batch-limit=20",
    "--compaction-sleep-interval=50ms",
)


def open_stream(member: RunningMember, request: Any) -> tuple[RecordedStream, Any]:
    """Opens a RangeStream, and returns the client's side and the service's handler."""
    client = RecordedStream()
    (method,) = [each for each in member.services.methods if each.path.endswith("/RangeStream")]
    assert isinstance(method, StreamMethod)
    handler = method.open(client.stream)
    handler.message(request if isinstance(request, bytes) else request.SerializeToString())
    return client, handler


async def test_batched_writes_get_individual_results(tmp_path: Path) -> None:
    async with running(tmp_path, *LIMIT_FLAGS) as member:
        found = await member.request_all(
            PutRequest(key=b"a", value=b"1"),
            PutRequest(),
            b"\xff\xff",
            PutRequest(key=b"a", value=b"2", prev_kv=True),
            PutRequest(key=b"a", value=b"v" * MAX_REQUEST_BYTES),
            PutRequest(key=b"x", lease=99),
        )
        assert found[0].header.revision == 2
        assert found[1:3] == [errors.EMPTY_KEY, errors.MALFORMED_REQUEST]
        assert (found[3].header.revision, found[3].prev_kv.value) == (3, b"1")
        assert found[4:] == [errors.REQUEST_TOO_LARGE, errors.LEASE_NOT_FOUND]
        found = await member.request_all(
            DeleteRangeRequest(key=b"a", prev_kv=True),
            DeleteRangeRequest(),
            b"\xff\xff",
            DeleteRangeRequest(key=b"a", range_end=b"b" * MAX_REQUEST_BYTES),
        )
        assert (found[0].deleted, found[0].prev_kvs[0].value) == (1, b"2")
        assert found[1:] == [errors.EMPTY_KEY, errors.MALFORMED_REQUEST, errors.REQUEST_TOO_LARGE]


async def test_point_read_works_for_every_key_length(tmp_path: Path) -> None:
    """Point reads, with or without `serializable`, are recognized without parsing."""
    async with running(tmp_path, *LIMIT_FLAGS) as member:
        keys = [b"k" * size for size in (1, 2, 125, 126, 127, 128, 129, 300, 1021, 1022)]
        # A key whose bytes look like the fields that follow a key.
        keys += [b"\x38\x01", b"a\x38\x01", b"\x0a\x01a", b"a\x12\x01b"]
        await member.request_all(*(PutRequest(key=key, value=key[:3]) for key in keys))
        for serializable in (False, True):
            found = await member.request_all(
                *(RangeRequest(key=key, serializable=serializable) for key in keys)
            )
            assert [(r.count, r.kvs[0].key) for r in found] == [(1, key) for key in keys]
            assert {r.header.revision for r in found} == {len(keys) + 1}
            found_none = await member.request(RangeRequest(key=b"none"))
            assert (found_none.count, len(found_none.kvs)) == (0, 0)


async def test_backpressure_defers_list_but_not_point_read(
    tmp_path: Path,
) -> None:
    class Behind(ResponseRecorder):
        """A client that reads slowly."""

        def __init__(self) -> None:
            super().__init__()
            self.deferred: list[Callable[[], None]] = []

        def may_build_large_response(self, _tag: int, /) -> bool:
            return not self.deferred

        def defer(self, _tag: int, retry: Callable[[], None], /) -> None:
            self.deferred.append(retry)

    async with running(tmp_path, *LIMIT_FLAGS) as member:
        behind = Behind()
        behind.deferred.append(lambda: None)
        every = RangeRequest(key=b"a", range_end=b"\0")
        member.services.kv.range(
            [unary_call(behind, 1, every), unary_call(behind, 2, RangeRequest(key=b"a"))]
        )
        assert list(behind.responses) == [2]
        await member.request(PutRequest(key=b"a"))
        _, retry = behind.deferred
        behind.deferred.clear()
        retry()
        response = await behind.wait_response(1)
        assert isinstance(response, bytes)
        assert RangeResponse.FromString(response).count == 1


async def test_physical_compact_responds_after_rows_are_deleted(tmp_path: Path) -> None:
    async with running(tmp_path, *LIMIT_FLAGS) as member:
        keyspace = member.keyspace
        await member.request_all(*[PutRequest(key=b"a")] * 50)
        soon = await member.request(CompactionRequest(revision=30))
        assert soon.header.revision == 51
        assert keyspace.physically_compacted_revision < 30
        done = await member.request(CompactionRequest(revision=51, physical=True))
        assert done.header.revision == 51
        assert keyspace.physically_compacted_revision == 51
        rejected = await member.request_all(
            CompactionRequest(revision=51, physical=True),
            CompactionRequest(revision=52),
            CompactionRequest(revision=-1),
            b"\xff\xff",
        )
        assert rejected == [
            errors.COMPACTED,
            errors.FUTURE_REV,
            errors.COMPACTED,
            errors.MALFORMED_REQUEST,
        ]


@pytest.mark.interpreted
async def test_range_stream_matches_range_and_respects_backpressure(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(ranges, "_KEYS_PER_STEP", 10)
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", 0)

    async with running(tmp_path, *LIMIT_FLAGS) as member:
        keys = [b"%03d" % number for number in range(95)]
        await member.request_all(*(PutRequest(key=key) for key in keys))
        request = RangeRequest(key=b"0", range_end=b"9", limit=90)
        client, handler = open_stream(member, request)
        client.congested = True
        for _ in range(20):
            await asyncio.sleep(0)
        assert len(client.sent) == 1, "no chunk is built for a congested client"
        client.congested = False
        handler.writable()
        messages = await client.messages(9)
        assert client.final_statuses == [None]
        expected = await member.request(request)
        parts = [RangeStreamResponse.FromString(each).range_response for each in messages]
        whole = RangeResponse()
        for part in parts:
            whole.MergeFrom(part)
        assert whole == expected
        # Kubernetes reads no further than its limit: its fields must come with the last keys.
        assert [len(part.kvs) for part in parts] == [10] * 9
        assert [part.HasField("header") for part in parts] == [False] * 8 + [True]
        assert (len(whole.kvs), whole.more, whole.count) == (90, True, 95)


async def lagging_follower(cluster: InProcessCluster, value: bytes) -> ClusterMember:
    """Returns a follower that has not applied an acknowledged put."""
    await cluster[2].propose(RequestKind.PUT, PutRequest(key=b"lags", value=b"old"))
    cluster[2].stall_apply()
    caller = ResponseRecorder()
    cluster[1].put(caller, 1, b"lags", value)
    put_revision(await caller.wait_response(1))
    return cluster[2]


SERIALIZABLE = RangeRequest(key=b"lags", serializable=True)
LINEARIZABLE = RangeRequest(key=b"lags"), RangeRequest(key=b"lags", range_end=b"lags\0")


def read_only_txn(*ranges: RangeRequest) -> TxnRequest:
    """Builds a read-only transaction."""
    return TxnRequest(success=[RequestOp(request_range=each) for each in ranges])


async def test_linearizable_range_stream_sees_acknowledged_write(cluster: InProcessCluster) -> None:
    member = await lagging_follower(cluster, b"newest")
    serializable, _ = open_stream(member, SERIALIZABLE)
    waiting, _ = open_stream(member, LINEARIZABLE[0])
    closed, handler = open_stream(member, LINEARIZABLE[0])
    handler.closed()
    await until(lambda: serializable.final_statuses, "the serializable one")
    await asyncio.sleep(0.05)
    assert (waiting.sent, waiting.final_statuses) == ([], [])
    cluster[2].resume_apply()
    await until(lambda: waiting.final_statuses, "the linearizable one")
    values = [
        kv.value
        for client in (serializable, waiting)
        for part in client.sent
        for kv in RangeStreamResponse.FromString(part).range_response.kvs
    ]
    assert values == [b"old", b"newest"]
    assert closed.sent == []


async def test_linearizable_reads_survive_leader_change(cluster: InProcessCluster) -> None:
    member = cluster[2]
    cluster.drop_messages(MessageKind.READ_INDEX, 1)
    waiting = [
        asyncio.ensure_future(member.request_all(*LINEARIZABLE)),
        asyncio.ensure_future(member.request_all(read_only_txn(LINEARIZABLE[0]))),
    ]
    client, _ = open_stream(member, LINEARIZABLE[0])
    await until(
        lambda: cluster[2].consensus.read_index._inflight_reads, "a ReadIndex request is in flight"
    )
    await cluster.elect(3)
    responses = [*await waiting[0], *await waiting[1]]
    assert [type(response) for response in responses] == [RangeResponse, RangeResponse, TxnResponse]
    await until(lambda: client.final_statuses, "the stream's end")
    assert client.final_statuses == [None]


@pytest.mark.interpreted
async def test_failing_read_does_not_affect_others_in_its_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    select_kvs = ranges._select_kvs
    slices = 0

    def fails_for_b(keyspace: Any, request: RangeRequest, *more: Any) -> Any:
        nonlocal slices
        if request.key == b"b":
            slices += 1
            if slices == 3:
                yield
            raise ValueError("a bug")
        return (yield from select_kvs(keyspace, request, *more))

    monkeypatch.setattr(ranges, "_select_kvs", fails_for_b)

    reported: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    async with running(tmp_path, *LIMIT_FLAGS) as member:
        await member.request(PutRequest(key=b"a"))
        reads = [RangeRequest(key=key, range_end=key + b"z") for key in (b"a", b"b", b"a")]
        txns = [TxnRequest(success=[RequestOp(request_range=read)]) for read in reads]
        for requests in (reads, txns, reads):
            before, failed, after = await member.request_all(*requests)
            assert failed == errors.INTERNAL
            assert before == after
            assert not isinstance(before, Status)
    assert [str(context["exception"]) for context in reported] == ["a bug"] * 3


async def test_range_that_exceeds_the_memory_is_rejected(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        member.keyspace.responses = ResponseBudget(25_000 * 4 // 3)
        await member.request_all(
            *(PutRequest(key=b"k%d" % n, value=bytes(10_000)) for n in range(3))
        )
        page, whole = await member.request_all(
            *(RangeRequest(key=b"k", range_end=b"l", limit=limit) for limit in (2, 0))
        )
        assert len(page.kvs) == 2
        assert whole == errors.RESPONSE_TOO_LARGE


async def test_every_write_may_have_exactly_max_request_bytes(tmp_path: Path) -> None:
    shapes: list[Callable[[bytes], Any]] = [
        lambda key: PutRequest(key=key),
        lambda key: DeleteRangeRequest(key=key),
        lambda key: TxnRequest(success=[{"request_put": {"key": key, "prev_kv": True}}]),
        lambda value: TxnRequest(
            compare=[{"key": b"k", "target": "MOD", "mod_revision": 0}],
            success=[{"request_put": {"key": b"k", "value": value}}],
        ),
    ]
    async with running(tmp_path, *LIMIT_FLAGS) as member:
        for shape in shapes:
            size = MAX_REQUEST_BYTES - (shape(bytes(1000)).ByteSize() - 1000)
            assert not isinstance(await member.request(shape(bytes(size))), Status)
            assert await member.request(shape(bytes(size + 1))) == errors.REQUEST_TOO_LARGE
        flood = TxnRequest(success=[RequestOp()] * 3000)
        assert await member.request(flood) == errors.TXN_TOO_COMPLEX


async def test_range_stream_reads_at_the_requested_revision(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(PutRequest(key=b"a"))
        for revision, count in (1, 0), (2, 1):
            client, _ = open_stream(member, RangeRequest(key=b"a", revision=revision))
            (message,) = await client.messages(1)
            assert RangeStreamResponse.FromString(message).range_response.count == count

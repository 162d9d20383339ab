"""Calls that wait for a slow disk delay no others, and never get stale values."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rusd.mvcc.store.disk_reader import MAX_FETCHED_BYTES, MAX_FETCHED_ROWS
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from rusd.runtime.replicated_rules import KeyCountRules
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import ResponseRecorder, running, unary_call, until
from tests.support.mvcc.slow_disk import SlowDisk

VALUE = b"stored value"
GET = RequestOp(request_range=RangeRequest(key=b"a"))
PUT = RequestOp(request_put=PutRequest(key=b"a", value=b"new"))
IS_STORED = Compare(key=b"b", target=Compare.VALUE, value=VALUE)
STALE = Compare(key=b"a", target=Compare.MOD, mod_revision=1)
READING_REQUESTS: list[Any] = [
    RangeRequest(key=b"a"),
    RangeRequest(key=b"a", min_mod_revision=1),
    RangeRequest(key=b"a", range_end=b"c"),
    PutRequest(key=b"a", prev_kv=True),
    DeleteRangeRequest(key=b"a", range_end=b"c", prev_kv=True),
    TxnRequest(compare=[IS_STORED], success=[GET]),
    TxnRequest(
        success=[RequestOp(request_txn=TxnRequest(compare=[IS_STORED], success=[GET, PUT]))]
    ),
    TxnRequest(compare=[STALE], success=[PUT], failure=[GET]),
]
INITIAL_PUTS = [PutRequest(key=key, value=VALUE) for key in (b"a", b"b")]


async def test_prefetch_lets_other_calls_pass_a_slow_read(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for request in READING_REQUESTS:
            await member.request_all(*INITIAL_PUTS)
            disk = SlowDisk(member.keyspace)
            waiting = asyncio.create_task(member.request(request))
            await until(partial(len, disk.held), f"a thread reads for {request}")
            await member.request(PutRequest(key=b"other"))
            assert (await member.request(RangeRequest(key=b"other"))).count == 1
            assert not waiting.done()
            disk.release()
            assert VALUE in (await waiting).SerializeToString()
            assert not disk.has_blocked, request


async def test_prefetch_discards_values_that_changed(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request_all(*INITIAL_PUTS)
        disk = SlowDisk(member.keyspace)
        gets = asyncio.create_task(
            member.request_all(RangeRequest(key=b"a"), RangeRequest(key=b"b"))
        )
        await until(lambda: disk.held, "the threads have read the old values")
        await member.request(PUT.request_put)
        await member.request(DeleteRangeRequest(key=b"b"))
        disk.release()
        assert [[kv.value for kv in each.kvs] for each in await gets] == [[b"new"], []]


async def test_prefetch_is_bounded_and_fair_and_regains_its_capacity(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        keys = [b"%d" % number for number in range(4 * MAX_FETCHED_ROWS)]
        await member.request_all(*INITIAL_PUTS, *[PutRequest(key=key) for key in keys])
        disk = SlowDisk(member.keyspace)
        heavy = ResponseRecorder()
        light = ResponseRecorder()
        light.remote = "another address"
        light.responses = heavy.responses
        calls = [unary_call(heavy, tag, RangeRequest(key=key)) for tag, key in enumerate(keys)]
        member.services.kv.range(calls)
        await until(member.services.pipeline.scheduler.has_time, "all wait for the disk")
        member.services.kv.range([unary_call(light, -1, GET.request_range)])
        assert disk.row_count == MAX_FETCHED_ROWS
        disk.release()
        await until(lambda: len(heavy.responses) > len(keys), "all are served")
        assert all(isinstance(response, bytes) for response in heavy.responses.values())
        assert list(heavy.responses).index(-1) < 2 * MAX_FETCHED_ROWS
        assert member.services.pipeline.disk_slots.free == MAX_FETCHED_BYTES
        assert not disk.has_blocked


async def test_follower_loads_values_before_it_applies_an_entry(cluster: InProcessCluster) -> None:
    leader = cluster[1]
    follower = cluster[2]
    for request in (
        TxnRequest(compare=[IS_STORED] * 20, success=[PUT]),  # too long to be parsed in advance
        PutRequest(key=b"a", ignore_value=True),
    ):
        await follower.request_all(*INITIAL_PUTS)
        disk = SlowDisk(follower.keyspace)
        await leader.request(request)
        await until(partial(len, disk.held), "the follower's thread reads")
        assert follower.keyspace.revision < leader.keyspace.revision
        assert not follower.keyspace.has_unwritten_changes, "a snapshot may be installed now"
        disk.release()
        await until(lambda: follower.keyspace.revision == leader.keyspace.revision, "applied")
        assert follower.keyspace.get(b"a") == leader.keyspace.get(b"a")
        assert not disk.has_blocked


@pytest.mark.parametrize("key_count", [1, KeyCountRules().max_small_request_keys + 1])
@pytest.mark.medium
async def test_follower_that_cannot_start_a_thread_applies_the_same(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, key_count: int
) -> None:
    def refuse(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    leader = cluster[1]
    follower = cluster[2]
    await follower.request_all(*[PutRequest(key=b"k%d" % n, value=VALUE) for n in range(key_count)])
    monkeypatch.setattr(SlowDisk(follower.keyspace), "submit", refuse)
    are_stored = Compare(key=b"k", range_end=b"l", target=Compare.VALUE, value=VALUE)
    assert (await leader.request(TxnRequest(compare=[are_stored], success=[PUT]))).succeeded
    assert (await follower.request(GET.request_range)).count == 1


@pytest.mark.parametrize(("count", "value_bytes"), [(2 * MAX_FETCHED_ROWS, 1), (8, 300_000)])
@pytest.mark.medium
async def test_prefetch_loads_many_or_large_values_in_rounds(
    tmp_path: Path, count: int, value_bytes: int
) -> None:
    async with running(tmp_path, "--max-txn-ops=1000") as member:
        gets = [RangeRequest(key=b"%d" % number) for number in range(count)]
        await member.request_all(*[PutRequest(key=x.key, value=bytes(value_bytes)) for x in gets])
        txn = TxnRequest(success=[RequestOp(request_range=get) for get in gets])
        disk = SlowDisk(member.keyspace)
        reads = asyncio.create_task(member.request_all(*([txn] if value_bytes == 1 else gets)))
        await until(lambda: disk.held, "the first round")
        assert disk.row_count <= count // 2
        assert member.services.pipeline.disk_slots.free >= -value_bytes
        disk.release()
        await reads
        assert (disk.row_count, disk.has_blocked) == (count, False)

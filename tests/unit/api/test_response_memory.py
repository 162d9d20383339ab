"""Every kind of large response waits for memory, is then served, and releases it."""

import asyncio
from pathlib import Path

import pytest
from google.protobuf.message import Message

from rusd.api import errors
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.log import Logger
from rusd.wire.grpc import Status
from rusd.wire.inprocess import InProcessPeer
from rusd.wire.memory_budget import UNRESERVED_BYTES, Reservation
from rusd.wire.service import RequestHeaders
from tests.support.inprocess_member import in_process_server, running, until
from tests.support.users import AuthUsers

EVERY = rpc.RangeRequest(key=b"a", range_end=b"b")
READ = rpc.RequestOp(request_range=EVERY)
PUT = rpc.RequestOp(request_put=rpc.PutRequest(key=b"z"))
VALUE = b"v" * 100_000
READS: list[tuple[bytes, Message]] = [
    (b"Range", EVERY),
    (b"Range", rpc.RangeRequest(key=b"a1")),
    (b"Range", rpc.RangeRequest(key=b"a", range_end=b"b", sort_target="MOD")),
    (b"RangeStream", EVERY),
    (b"Txn", rpc.TxnRequest(success=[READ, READ])),
]
WRITES: list[tuple[bytes, Message]] = [
    (b"Txn", rpc.TxnRequest(success=[PUT, READ])),
    (
        b"Txn",
        rpc.TxnRequest(
            compare=[rpc.Compare(key=b"a1", target="MOD", mod_revision=1)],
            success=[PUT],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a1"))],
        ),
    ),
    (b"Put", rpc.PutRequest(key=b"a0", prev_kv=True)),  # leaves a small first key
    (b"DeleteRange", rpc.DeleteRangeRequest(key=b"a", range_end=b"b", prev_kv=True)),
]


@pytest.mark.medium
@pytest.mark.parametrize("outcome", ["served", "cancelled", "denied"])
async def test_large_responses_wait_for_memory(tmp_path: Path, outcome: str) -> None:
    async with running(tmp_path) as member:
        channel = in_process_server(member.services, Logger(outputs=())).in_process
        memory = channel.dispatcher.memory
        users = AuthUsers(member)
        await users.set_up()
        await users.disable()
        await member.request_all(*(rpc.PutRequest(key=b"a%d" % n, value=VALUE) for n in range(3)))
        for method, request in READS + WRITES:
            hog = Reservation(memory, ("", "hog"))
            responses = list[bytes | Status]()
            hog.resize(memory.capacity_bytes)
            head = RequestHeaders(b"/etcdserverpb.KV/" + method, {})
            call = channel.call(
                head, request.SerializeToString(), responses.append, InProcessPeer()
            )
            await until(lambda: memory.waiting_count, f"{request} waits")
            small = await member.request(rpc.RangeRequest(key=b"a", range_end=b"b", keys_only=True))
            assert (len(small.kvs), responses) == (3, [])
            if outcome == "cancelled":
                call.cancel()
            elif outcome == "denied":
                await users.enable()
            hog.release()
            await until(lambda: not memory.waiting_count and not memory.reserved_bytes, "release")
            if outcome == "served":
                assert isinstance(responses[0], bytes)
                assert VALUE in responses[0]
            elif outcome == "denied":
                assert responses == [errors.USER_EMPTY]
                await users.disable()


@pytest.mark.medium
async def test_lists_that_fit_only_one_at_a_time_are_all_served(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        memory = member.services.local_channel.dispatcher.memory
        memory.capacity_bytes = 16 << 20
        keys = [b"a%03d" % number for number in range(120)]
        await member.request_all(*(rpc.PutRequest(key=key, value=VALUE) for key in keys))
        lists = asyncio.ensure_future(member.request_all(*[EVERY] * 3))
        while not lists.done():
            assert memory.reserved_bytes <= memory.capacity_bytes
            await asyncio.sleep(0)
        for response in lists.result():
            assert [(kv.key, kv.value == VALUE) for kv in response.kvs] == [(k, True) for k in keys]
        member.keyspace.responses = ResponseBudget(8 << 20)
        assert await member.request(EVERY) == errors.RESPONSE_TOO_LARGE
        assert not memory.reserved_bytes


async def test_keys_of_a_lease_wait_for_memory(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        memory = member.services.local_channel.dispatcher.memory
        await member.request(rpc.LeaseGrantRequest(ID=1, TTL=1000))
        await member.request(rpc.PutRequest(key=VALUE, lease=1))
        hog = Reservation(memory, ("", "hog"))
        request = rpc.LeaseTimeToLiveRequest(ID=1, keys=True)
        hog.resize(memory.capacity_bytes)
        call = asyncio.ensure_future(member.request(request))
        await until(lambda: memory.waiting_count or call.done(), "the call is handled")
        assert not call.done()
        hog.release()
        assert (await call).keys == [VALUE]
        assert not memory.reserved_bytes
        member.keyspace.responses = ResponseBudget(len(VALUE))
        assert await member.request(request) == errors.RESPONSE_TOO_LARGE
        assert (await member.request(rpc.LeaseTimeToLiveRequest(ID=1))).grantedTTL == 1000


@pytest.mark.medium
async def test_list_of_leases_waits_for_memory(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        memory = member.services.local_channel.dispatcher.memory
        count = UNRESERVED_BYTES // 8  # each ID has 8 bytes
        await member.request_all(*[rpc.LeaseGrantRequest(TTL=1000)] * count)
        hog = Reservation(memory, ("", "hog"))
        hog.resize(memory.capacity_bytes)
        call = asyncio.ensure_future(member.request(rpc.LeaseLeasesRequest()))
        await until(lambda: memory.waiting_count or call.done(), "the call is handled")
        assert not call.done()
        hog.release()
        assert len((await call).leases) == count
        assert not memory.reserved_bytes

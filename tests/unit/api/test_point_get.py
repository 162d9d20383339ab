"""The shortcut for point gets, compared with protobuf's parser and with the general path."""

from itertools import product
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rusd.api import errors
from rusd.api.point_get import (
    LINEARIZABLE_GET,
    OTHER_RANGE,
    SERIALIZABLE_GET,
    classify_range,
    key_of,
)
from rusd.pb.rpc_pb2 import (
    AuthStatusRequest,
    DeleteRangeRequest,
    LeaseTimeToLiveRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
)
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import ResponseRecorder, running, unary_call
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock

_LIMITS = (0, 1, 2, 500, 2**63 - 1)
_KEY_SIZES = (1, 127, 128, 700)
_FRAGMENTS = st.sampled_from(
    [b"\x0a", b"\x0a\x01", b"\x0a\x00", b"\x0a\x81\x00", b"\x18", b"\x18\x01", b"\x38", b"\x38\x01"]
) | st.sampled_from([b"\x00", b"\x01", b"\x02", b"\x12", b"\x20", b"\x80", b"\xff" * 8])


@pytest.mark.parametrize(("key_bytes", "limit"), list(product(_KEY_SIZES, _LIMITS)))
def test_get_of_one_key_takes_the_shortcut(key_bytes: int, limit: int) -> None:
    key = b"k" * key_bytes
    for kind in (LINEARIZABLE_GET, SERIALIZABLE_GET):
        request = RangeRequest(key=key, limit=limit, serializable=kind == SERIALIZABLE_GET)
        message = request.SerializeToString()
        assert (classify_range(message), key_of(message)) == (kind, key)


def test_large_get_takes_the_path_that_counts_its_memory() -> None:
    assert classify_range(RangeRequest(key=b"k" * 1022).SerializeToString()) == OTHER_RANGE


@pytest.mark.medium
@settings(max_examples=500)
@given(st.sampled_from([b"", b"\x0a\x01k"]), st.lists(_FRAGMENTS, max_size=4))
def test_shortcut_takes_only_what_protobuf_reads_as_a_point_get(
    start: bytes, fragments: list[bytes]
) -> None:
    message = b"".join([start, *fragments])
    if (kind := classify_range(message)) != OTHER_RANGE:
        parsed = RangeRequest.FromString(message)
        assert parsed.key
        assert parsed.limit >= 0
        assert parsed == RangeRequest(
            key=key_of(message), limit=parsed.limit, serializable=kind == SERIALIZABLE_GET
        )


async def test_shortcut_responds_like_a_range_of_that_key(tmp_path: Path) -> None:
    keys = [name * size for name in (b"a", b"b", b"c") for size in _KEY_SIZES]
    async with running(tmp_path) as member:
        await member.request_all(*(PutRequest(key=x, value=x * 20) for x in keys if x < b"c"))
        await member.request(DeleteRangeRequest(key=b"b", range_end=b"c"))
        for limit in (*_LIMITS, -1):
            gets = [RangeRequest(key=key, limit=limit) for key in keys]
            lists = [RangeRequest(key=key, range_end=key + b"\0", limit=limit) for key in keys]
            assert await member.request_all(*gets) == await member.request_all(*lists)


class BusyClient(ResponseRecorder):
    """Reads no large response, and abandons the calls whose tags are below `first_awaited`."""

    first_awaited = 0

    def may_build_large_response(self, _tag: int, /) -> bool:
        return False

    def defer(self, _tag: int, _again: object, /) -> None:
        pass

    def is_awaiting(self, tag: int, /) -> bool:
        return tag >= self.first_awaited


async def test_batch_of_large_gets_waits_for_its_client_after_4_mib(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request_all(PutRequest(key=b"L", value=bytes(100_000)), PutRequest(key=b"s"))
        client = BusyClient()
        gets = [RangeRequest(key=b"L")] * 42 + [RangeRequest(key=b"s")]
        member.services.kv.range([unary_call(client, *each) for each in enumerate(gets)])
        assert list(client.responses) == [*range(41), 42]
        SlowDisk(member.keyspace).release()
        for small in gets[-1], AuthStatusRequest(), MemberListRequest(), LeaseTimeToLiveRequest():
            assert (await member.request(small, BusyClient())).HasField("header")
    assert client.responses[41] == errors.STOPPED


@pytest.mark.medium
async def test_waiting_gets_are_dropped_once_abandoned(cluster: InProcessCluster) -> None:
    cluster[2].stall_apply()
    await cluster[1].write(b"k")
    client = BusyClient()
    cluster[2].services.kv.range([unary_call(client, n, RangeRequest(key=b"k")) for n in range(3)])
    for tag in 0, 1:
        client.first_awaited = tag + 1
        assert await client.wait_response(tag) == errors.CANCELED
    cluster[2].resume_apply()
    assert isinstance(await client.wait_response(2), bytes)


async def test_batch_of_gets_stops_reading_the_disk_when_its_time_is_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        await member.request_all(PutRequest(key=b"0"), PutRequest(key=b"1"))
        monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)
        member.keyspace.state.young_cache.clear()
        member.keyspace.disk.now = TickingClock(1.0)
        client = ResponseRecorder()
        calls = [unary_call(client, tag, RangeRequest(key=b"%d" % tag)) for tag in range(2)]
        member.services.kv.range(calls)
        assert list(client.responses) == [0]
        assert isinstance(await client.wait_response(1), bytes)
        assert member.keyspace.counters.ranges == 2

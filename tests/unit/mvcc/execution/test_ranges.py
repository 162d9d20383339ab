"""The size limits, memory reservations and steps of a range. `test_txn_executor` checks results."""

from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

import pytest

from rusd.mvcc.execution.ranges import PAUSED_ROWS_BYTES, read_range
from rusd.mvcc.store.errors import ResponseTooLargeError
from rusd.mvcc.store.historical_view import PAUSED_SCAN_BYTES
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest, RangeResponse
from rusd.runtime.steps import run_to_completion
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, sending_to
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.mvcc.slow_disk import TickingClock
from tests.support.prefix_quota_requests import put, txn

_MIB = 1 << 20
_HEADER = RangeResponse(header={"revision": 7}).SerializeToString()


def listing(**options: Any) -> RangeRequest:
    return RangeRequest(key=b"k", range_end=b"l", **options)


def read(keyspace: Keyspace, request: RangeRequest) -> tuple[RangeResponse, list[int]]:
    """Returns the response and the reservations."""
    reserved: list[int] = []
    body = run_to_completion(read_range(keyspace, request, _HEADER, reserved.append))
    assert body.startswith(_HEADER)
    return RangeResponse.FromString(body), reserved


def keys_of(response: RangeResponse) -> list[bytes]:
    return [kv.key for kv in response.kvs]


def test_filters_sort_order_and_limit_select_the_keys(keyspace: Keyspace) -> None:
    for key in b"cabba":  # create and mod revisions: a 3 and 6, b 4 and 5, c 2 and 2
        keyspace.put(b"k%c" % key, b"", 0)
        keyspace.end_txn()
    keyspace.write()
    for request, expected in (
        (listing(min_mod_revision=5), b"ab"),
        (listing(max_mod_revision=5), b"bc"),
        (listing(min_create_revision=4), b"b"),
        (listing(max_create_revision=3), b"ac"),
        (listing(min_mod_revision=-1, limit=3), b"abc"),
        (listing(max_mod_revision=-1), b""),
        (listing(min_mod_revision=1, limit=2), b"ab+"),
        (listing(sort_target="MOD", sort_order="ASCEND", limit=1), b"c+"),
        (listing(sort_target="MOD", limit=1), b"b+"),  # etcd sorts only one key beyond the limit
        (listing(sort_target="MOD", limit=1, min_mod_revision=1), b"c+"),
        (listing(sort_target="VERSION", sort_order="DESCEND"), b"abc"),
        (listing(sort_target="CREATE", sort_order="DESCEND"), b"bac"),
    ):
        response, _ = read(keyspace, request)
        assert bytes(kv.key[1] for kv in response.kvs) + b"+" * response.more == expected, request


def test_sort_without_an_order_sees_only_one_key_beyond_the_limit(keyspace: Keyspace) -> None:
    for count in range(12, 0, -1):  # so that later keys are older
        put_numbered(keyspace, count)
    response, _ = read(keyspace, listing(sort_target="MOD", limit=5))
    assert keys_of(response) == [b"k%04d" % number for number in range(5, 0, -1)]


def test_range_is_rejected_if_its_key_values_exceed_the_limit(keyspace: Keyspace) -> None:
    for count, size in (20, 88), (200, 88), (200, 1986):
        for request in listing(), listing(sort_order="DESCEND"):
            put_numbered(keyspace, count, size)
            total = count * len(keyspace.get(b"k0000") or b"")
            for max_bytes in 1, total // 2, total - 1:
                keyspace.responses.max_range_bytes = max_bytes
                with pytest.raises(ResponseTooLargeError):
                    read(keyspace, request)
            keyspace.responses.max_range_bytes = total
            response, reserved = read(keyspace, request)
            assert len(response.kvs) == count
            assert sum(reserved) < total + 100_000
    read(keyspace, listing())
    keyspace.responses.max_range_bytes = 300_000
    with pytest.raises(ResponseTooLargeError):  # although the values are cached
        read(keyspace, listing())


def test_memory_is_reserved_early_and_close_to_what_the_read_holds(keyspace: Keyspace) -> None:
    keys = put_numbered(keyspace, 500, 2000)
    size = 500 * 2014
    for is_cached in False, True:
        assert all(map(keyspace.state.is_cached, keys)) == is_cached
        response, reserved = read(keyspace, listing())
        assert keys_of(response) == keys
        assert reserved == [response.ByteSize() if is_cached else size * 9 // 8 + 500 * 50]
    put_numbered(keyspace, 1, prefix=b"z")
    for request, low, high in (
        (listing(count_only=True), 1, 20),
        (listing(revision=2, count_only=True), PAUSED_SCAN_BYTES, PAUSED_SCAN_BYTES + 20),
        (listing(revision=3, count_only=True), 1, 20),
        (RangeRequest(key=keys[0], revision=2), 2000, 2100),
        (RangeRequest(key=b"k", range_end=b"k", revision=2), 1, 20),
        (listing(sort_target="MOD", keys_only=True), 500 * 253, 500 * 320),
        (listing(sort_target="VALUE", keys_only=True), size, size * 1.3),
        (
            listing(sort_target="VALUE", sort_order="ASCEND", keys_only=True, limit=1),
            10_000,
            25_000,
        ),
    ):
        assert low <= sum(read(keyspace, request)[1]) <= high, request
    keyspace.now = TickingClock(1.0)
    paused = sum(read(keyspace, listing(sort_order="DESCEND", keys_only=True))[1])
    assert 500 * 250 <= paused - PAUSED_ROWS_BYTES <= 500 * 320


def test_response_of_many_megabytes_is_complete_and_is_not_cached(keyspace: Keyspace) -> None:
    keys = put_numbered(keyspace, 170, _MIB // 10)
    response, reserved = read(keyspace, listing(limit=135))
    assert (keys_of(response), response.more, response.count) == (keys[:135], True, 170)
    assert 13.5 * _MIB < sum(reserved) < 16 * _MIB
    assert not any(map(keyspace.state.is_cached, keys))
    keyspace.responses.max_range_bytes = 1000
    by_value: dict[str, Any] = {"sort_target": "VALUE", "sort_order": "ASCEND", "keys_only": True}
    assert keys_of(read(keyspace, listing(**by_value, limit=1))[0]) == keys[:1]
    with pytest.raises(ResponseTooLargeError):  # the values exceed the sort buffer
        read(keyspace, listing(**by_value))
    keyspace.responses.max_range_bytes = 18 * _MIB
    assert keys_of(read(keyspace, listing(**by_value))[0]) == keys


def test_range_caches_only_the_values_that_it_returns(keyspace: Keyspace) -> None:
    keys = put_numbered(keyspace, 60)
    read(keyspace, listing(keys_only=True))
    assert not any(map(keyspace.state.is_cached, keys))
    assert keys_of(read(keyspace, listing(limit=20))[0]) == keys[:20]
    assert list(filter(keyspace.state.is_cached, keys)) == keys[:20]


def test_stream_sends_chunks_that_are_bounded_in_keys_and_bytes(keyspace: Keyspace) -> None:
    for count, size, limit, sizes in (
        (7, 256 * 1024 - 16, 0, [3, 3, 1]),
        (2100, 10, 2000, [1000, 1000]),
    ):
        keys = put_numbered(keyspace, count, size)
        chunks: list[bytes] = []
        reserved: list[int] = []
        steps = read_range(
            keyspace, listing(limit=limit), b"", reserved.append, sending_to(chunks), 5
        )
        last = run_to_completion(steps)
        responses = list(map(RangeResponse.FromString, [*chunks, last]))
        assert [len(each.kvs) for each in responses] == sizes
        assert [key for each in responses for key in keys_of(each)] == keys[: sum(sizes)]
        assert (responses[-1].count, responses[-1].more) == (count + 5, bool(limit))
        assert reserved == [3 * _MIB // 2]


def test_range_yields_only_when_its_time_is_over_and_stops_at_its_limit(keyspace: Keyspace) -> None:
    put_numbered(keyspace, 600)
    for request, least, most in (
        (listing(keys_only=True), 4, 10),
        (listing(max_mod_revision=1), 4, 10),
        (listing(min_mod_revision=1, limit=1), 0, 0),
        (listing(sort_target="MOD", limit=1), 0, 0),
        (listing(sort_target="VALUE", sort_order="ASCEND", limit=1), 600, 620),
    ):
        keyspace.now = TickingClock(0.0)
        assert not list(read_range(keyspace, request))
        keyspace.now = TickingClock(1.0)
        assert least <= len(list(read_range(keyspace, request))) <= most, request


def test_range_at_a_past_revision_yields_while_it_passes_over_newer_keys(
    keyspace: Keyspace,
) -> None:
    keys = put_numbered(keyspace, 2, prefix=b"kz")
    put_numbered(keyspace, 1500)
    for send in None, sending_to([]):
        keyspace.now = TickingClock(0.0)
        assert not list(read_range(keyspace, listing(revision=2), send=send))
        keyspace.now = TickingClock(1.0)
        steps = read_range(keyspace, listing(revision=2, limit=1), send=send)
        counting = read_range(keyspace, listing(revision=2, count_only=True))
        assert len(list(steps)) > len(list(counting))
        body = run_to_completion(read_range(keyspace, listing(revision=2), send=send))
        assert keys_of(RangeResponse.FromString(body)) == keys


def test_range_reserves_memory_after_its_first_large_value(keyspace: Keyspace) -> None:
    put_numbered(keyspace, 20, 50_000)
    read_values: list[None] = []
    keyspace.disk.start(ThreadPoolExecutor(1), delay_read=lambda: read_values.append(None))
    read_before: list[int] = []
    list(read_range(keyspace, listing(), reserve=lambda _: read_before.append(len(read_values))))
    assert read_before == [1]


@pytest.mark.parametrize("limit", [1, 2, 499, 500, 501])
def test_last_keys_are_read_without_a_scan_of_the_range(keyspace: Keyspace, limit: int) -> None:
    keys = put_numbered(keyspace, 500)
    keyspace.now = TickingClock(1.0)  # so that the read pauses after each batch of rows
    request = listing(sort_order="DESCEND", limit=limit, keys_only=True)
    response, _ = read(keyspace, request)
    assert keys_of(response) == keys[::-1][:limit]
    assert (response.more, response.count) == (limit < 500, 500)
    assert len(list(read_range(keyspace, request))) <= limit + 1


@pytest.mark.medium
@pytest.mark.parametrize("max_small_keys", [2000, 0], ids=["at once", "in steps"])
def test_oldest_and_newest_keys_are_those_of_the_general_sort(
    harness: KeyspaceHarness, max_small_keys: int
) -> None:
    random = Random(max_small_keys)
    keyspace = harness.keyspace
    keyspace.limits = limits_with_rules(max_small_request_keys=max_small_keys)
    keyspace.now = TickingClock(1.0)
    keys = [b"k%04d" % number for number in range(1200)]
    for number in range(200):
        if number == 190:  # the remaining ranges take several steps
            harness.execute(txn(*map(put, keys[::-1])))
        low, high = (
            random.choice((0, 0, -1, 1 << 62, *random.choices(range(keyspace.revision + 3), k=6)))
            for _ in range(2)
        )
        shortcut = RangeRequest(
            key=random.choice(keys[:10]),
            range_end=random.choice((b"", b"\0", b"l", b"l", keys[5], keys[50])),
            sort_target="CREATE",
            sort_order=random.choice(("ASCEND", "DESCEND")),
            limit=random.choice((1, 1, 2, 5, 100)),
            keys_only=random.random() < 0.5,
            min_create_revision=random.choice((0, low)),
            max_create_revision=high,
        )
        general = RangeRequest(min_mod_revision=1)  # every key passes this filter
        general.MergeFrom(shortcut)
        assert harness.execute(shortcut) == harness.execute(general), shortcut
        # The keys of one transaction have the same create revision.
        changed = random.sample(keys[:100], random.choice((1, 1, 1, 5)))
        writes = [
            put(key, random.choice((1, 2000))) if number % 4 else DeleteRangeRequest(key=key)
            for key in changed
        ]
        *_, one, other = harness.execute(txn(*writes, shortcut, general)).responses
        assert one == other, shortcut


def test_oldest_key_is_read_as_of_the_first_step(harness: KeyspaceHarness) -> None:
    keyspace = harness.keyspace
    oldest = put_numbered(keyspace, 2500)[0]
    request = listing(sort_target="CREATE", sort_order="ASCEND", limit=1)
    expected = harness.execute(request)
    keyspace.now = TickingClock(1.0)
    steps = read_range(keyspace, request)
    next(steps)
    harness.execute(DeleteRangeRequest(key=oldest))
    keyspace.write()
    assert RangeResponse.FromString(run_to_completion(steps)) == expected
    assert keys_of(expected) == [oldest]

"""Transactions give the model's results, whether they run at once, in steps or outside the log."""

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from rusd.mvcc.execution.txn import TxnPlan, WriteOutcome
from rusd.mvcc.execution.txn import put as apply_put
from rusd.mvcc.execution.txn_executor import apply_txn, delete_range
from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.errors import ResponseDroppedError
from rusd.mvcc.store.keyspace import Keyspace, KeyspaceCounters
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnResponse,
)
from rusd.runtime import replicated_rules as rules
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, apply_to_completion
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.mvcc.requests import KEYS, LEASES
from tests.support.mvcc.seeded_requests import SeededRequests
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock
from tests.support.prefix_quota_requests import delete_prefix, put, txn
from tests.unit.mvcc.store.test_keyspace import execute_on_model


def count_operations(counters: KeyspaceCounters, response: Any) -> None:
    if isinstance(response, TxnResponse):
        for each in response.responses:
            count_operations(counters, each.ListFields()[0][1])
    counters.puts += isinstance(response, PutResponse)
    counters.ranges += isinstance(response, RangeResponse)
    counters.deletes += response.deleted if isinstance(response, DeleteRangeResponse) else 0


@pytest.mark.medium
@pytest.mark.parametrize(("max_small_keys", "tick_s"), [(2000, 0.0), (0, 0.0), (0, 1.0), (3, 1.0)])
def test_random_requests_give_the_responses_events_and_counts_of_the_model(
    harness: KeyspaceHarness, max_small_keys: int, tick_s: float
) -> None:
    random = Random(max_small_keys + tick_s)
    model = KeyspaceModel(set(LEASES))
    requests = SeededRequests(random, model)
    keyspace = harness.keyspace
    keyspace.limits = limits_with_rules(
        max_small_request_keys=max_small_keys, max_unprepared_keys=1
    )
    keyspace.now = TickingClock(tick_s)
    keyspace.has_watchers = True
    for number in range(1, 181):
        request: Any = random.choice(
            (requests.txn, requests.txn, requests.write, requests.read, requests.read_only_txn)
        )()
        if len(model.live) < 5:
            request = txn(*(put(key, random.randrange(3)) for key in random.sample(KEYS, 8)))
        if number % 30 == 0:
            model.compact(model.revision - 2)
            harness.compact(model.compacted)
            keyspace.state.young_cache.clear()
        model.changes.clear()
        keyspace.undelivered_txns.clear()
        keyspace.counters = KeyspaceCounters()
        keyspace.responses.begin_entry(is_awaited=True)
        expected = execute_on_model(model, request)
        assert harness.execute(request) == expected, request
        keyspace.write()
        events = [event for _, changes in keyspace.undelivered_txns for _, event, _ in changes]
        assert list(map(Event.FromString, events)) == [each.event for each in model.changes]
        if not isinstance(expected, type):
            counters = KeyspaceCounters(txns=int(isinstance(expected, TxnResponse)))
            count_operations(counters, expected)
            assert replace(keyspace.counters, written_bytes=0) == counters, request


def test_large_txn_deletes_each_key_once_and_in_order_even_if_it_has_put_it(
    harness: KeyspaceHarness,
) -> None:
    keyspace = harness.keyspace
    keyspace.limits = limits_with_rules(max_small_request_keys=0, max_unprepared_keys=0)
    keys = put_numbered(keyspace, 5)
    keyspace.has_watchers = True
    puts = [b"k", keys[1]]
    deletes = txn(DeleteRangeRequest(key=b"k", range_end=keys[3]), delete_prefix(b"k"))
    response = harness.execute(txn(txn(*map(put, puts)), deletes))
    nested = response.responses[1].response_txn.responses
    assert [each.response_delete_range.deleted for each in nested] == [4, 2]
    keyspace.write()
    ((_, changes),) = keyspace.undelivered_txns
    assert [key for key, _, _ in changes] == [*puts, b"k", *keys]


def test_large_delete_counts_the_keys_that_its_txn_has_put(harness: KeyspaceHarness) -> None:
    harness.keyspace.limits = limits_with_rules(max_small_request_keys=0, max_unprepared_keys=0)
    put_numbered(harness.keyspace, 2)
    harness.execute(txn(txn(put(b"k")), txn(delete_prefix(b"k"))))
    assert harness.keyspace.counters.deletes == 3


def compare(key: bytes, range_end: bytes = b"", target: Any = "VALUE") -> Compare:
    return Compare(key=key, range_end=range_end, target=target, result="NOT_EQUAL")


def test_size_of_a_request_decides_whether_its_deletes_are_stored_in_bulk(
    keyspace: Keyspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Members must agree on this, so each limit is exact."""
    monkeypatch.setattr(rules, "MAX_SMALL_TXN_SCANNED_BYTES", 100)
    keyspace.limits = limits_with_rules(max_small_request_keys=5, max_unprepared_keys=2)
    put_numbered(keyspace, 2, 50, b"a")
    put_numbered(keyspace, 1, 51, b"b")
    delete = delete_prefix(b"k")
    past = RangeRequest(key=b"a", revision=1)
    for key_count, request, is_bulk in (
        (5, delete, False),
        (6, delete, True),
        (3, txn(delete, compare=[compare(b"a", b"b")]), False),
        (4, txn(delete, compare=[compare(b"a", b"b", "MOD")]), True),
        (3, txn(delete, compare=[compare(b"a0000"), compare(b"b0000")]), True),
        (3, txn(delete, compare=[compare(b"a0000", target="MOD")] * 17), False),
        (3, txn(delete, *[RangeRequest(key=b"z", sort_target="VALUE")] * 16), False),
        (3, txn(delete, *[RangeRequest(key=b"z", sort_target="VALUE")] * 17), True),
        (2, txn(delete, past), False),
        (3, txn(delete, past), True),
        (3, txn(put(b"a0000"), delete, past), True),
        (3, txn(DeleteRangeRequest(key=b"k0000"), delete, past), False),
    ):
        put_numbered(keyspace, key_count)
        blocks = len(keyspace.state.tombstone_blocks)
        apply_to_completion(keyspace, start(keyspace, request))
        assert (keyspace.key_count, len(keyspace.state.tombstone_blocks) > blocks) == (3, is_bulk)
        keyspace.write()
        bounds = [REVISION_STRUCT.pack(keyspace.revision + each, 0) for each in (0, 1)]
        rows = [row for row, _ in scan_events(keyspace.backend.events, bounds[0], bounds[1])]
        assert rows == [REVISION_STRUCT.pack(keyspace.revision, sub) for sub in range(len(rows))]


def start(keyspace: Keyspace, request: Any) -> WriteOutcome:
    if isinstance(request, DeleteRangeRequest):
        return delete_range(keyspace, request)
    if hasattr(request, "success"):
        return apply_txn(keyspace, TxnPlan(request))
    return apply_put(keyspace, request)


def test_write_is_postponed_once_the_batch_has_done_enough_work(
    keyspace: Keyspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "MAX_SMALL_TXN_SCANNED_BYTES", 1000)
    monkeypatch.setattr(rules, "MAX_COPIED_BYTES", 190)
    keyspace.limits = limits_with_rules(max_small_request_keys=10)
    put_numbered(keyspace, 5, 100)
    for request, batch_requests in (
        (txn(put(b"z"), compare=[compare(b"k", b"l", "MOD")]), 3),
        (txn(delete_prefix(b"y"), compare=[compare(b"k0000")]), 11),
        (txn(delete_prefix(b"y"), compare=[compare(b"k", b"k0002")]), 3),
        (put(b"k0000", 0, ignore_value=True), 3),
    ):
        keyspace.write()
        outcomes = [start(keyspace, request) for _ in range(batch_requests + 1)]
        assert [isinstance(each, tuple) for each in outcomes] == [True] * batch_requests + [False]
    for number in range(10):
        start(keyspace, put(b"z%d" % number))
    assert start(keyspace, delete_prefix(b"y")) == (keyspace.revision, b"")
    postponed = start(keyspace, delete_prefix(b"k"))
    assert keyspace.is_live(b"k0000")
    assert not isinstance(postponed, tuple)
    assert DeleteRangeResponse.FromString(apply_to_completion(keyspace, postponed)).deleted == 5


def test_large_txn_yields_regularly_and_changes_keys_only_in_its_last_step(
    keyspace: Keyspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "MAX_SMALL_TXN_SCANNED_BYTES", 2500)
    keyspace.limits = limits_with_rules(max_small_request_keys=0)
    put_numbered(keyspace, 1100, 6)
    put_numbered(keyspace, 9, 1000, b"a")
    for request, step_count in (
        (txn(put(b"z"), compare=[compare(b"k", b"l", "MOD")]), 3),
        (txn(put(b"z"), compare=[compare(b"a", b"b", "MOD")]), 1),
        (txn(put(b"z"), compare=[compare(b"a", b"b")]), 3),
        (txn(put(b"z"), *[RangeRequest(key=b"a", range_end=b"b", count_only=True)] * 5), 5),
        (txn(put(b"z"), *[delete_prefix(b"a")] * 5, *[DeleteRangeRequest(key=b"y")] * 5), 5),
    ):
        keyspace.write()
        revision = keyspace.revision
        steps = start(keyspace, request)
        assert not isinstance(steps, tuple)
        assert [keyspace.revision for _ in steps] == [revision] * (1 + step_count), request
        assert keyspace.revision == revision + 1


def test_large_compare_fetches_only_its_uncached_values_from_a_slow_disk(
    keyspace: Keyspace,
) -> None:
    keyspace.limits = limits_with_rules(max_small_request_keys=0)
    put_numbered(keyspace, 20)
    disk = SlowDisk(keyspace)
    disk.release()
    for target, row_count in ("MOD", 0), ("VALUE", 20), ("VALUE", 20):
        apply_to_completion(
            keyspace, start(keyspace, txn(put(b"z"), compare=[compare(b"k", b"l", target)]))
        )
        assert (disk.row_count, disk.has_blocked) == (row_count, False)


def test_only_reads_at_past_revisions_count_towards_the_step_limit(keyspace: Keyspace) -> None:
    keyspace.limits = replace(keyspace.limits, max_history_steps=2)
    put_numbered(keyspace, 1)
    current = RangeRequest(key=b"k", range_end=b"l")
    past = RangeRequest(key=b"z", revision=1)
    body = apply_to_completion(keyspace, start(keyspace, txn(put(b"z"), past, *[current] * 3)))
    _, *responses = TxnResponse.FromString(body).responses
    assert [each.response_range.count for each in responses] == [0, 1, 1, 1]
    with pytest.raises(ResponseDroppedError, match="at revision 4"):
        apply_to_completion(keyspace, start(keyspace, txn(put(b"z"), *[past] * 3)))
    assert keyspace.responses.read_error is None


@pytest.mark.parametrize("max_small_keys", [0, 2000])
def test_response_beyond_the_limit_is_dropped_and_its_write_is_applied(
    keyspace: Keyspace, max_small_keys: int
) -> None:
    keyspace.limits = limits_with_rules(max_small_request_keys=max_small_keys)
    delete = DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
    read = RangeRequest(key=b"k0000")
    for request, size in (
        (delete, 300),
        (put(b"k0000", prev_kv=True), 100),
        (txn(read, delete), 402),
    ):
        for max_bytes in size - 1, size:
            put_numbered(keyspace, 3, 88)  # 100 bytes per KeyValue
            revision = keyspace.revision + 1
            keyspace.responses.max_txn_bytes = max_bytes
            keyspace.responses.begin_entry(is_awaited=True)
            try:
                result = str(len(apply_to_completion(keyspace, start(keyspace, request))) >= size)
            except ResponseDroppedError as error:
                result = str(error)
            assert result == ("True" if max_bytes == size else f"at revision {revision}")
            assert keyspace.revision == revision

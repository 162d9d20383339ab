"""Which values are fetched before a request runs."""

from typing import Any

from rusd.mvcc.execution.fast_path import CompareAndWrite
from rusd.mvcc.execution.read_set import ReadSet, uncached_keys
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, RangeRequest, TxnRequest
from tests.support.limits import limits_with_rules
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.prefix_quota_requests import put, swap, txn


def first(count: int) -> dict[str, Any]:
    """Returns the bounds of that many keys."""
    return {"key": b"k", "range_end": b"k%04d" % count}


def test_read_set_has_the_uncached_values_that_a_request_reads_in_one_step(
    keyspace: Keyspace,
) -> None:
    """A case has the number of keys on the client's member, and on the others."""
    keyspace.limits = limits_with_rules(max_small_request_keys=20)
    put_numbered(keyspace, 1, prefix=b"a")
    keys = put_numbered(keyspace, 30)
    key = keys[0]
    by_value = Compare(key=key, target="VALUE")
    cases: list[tuple[Any, int, int]] = [
        (b"another request", 0, 0),
        (put(key), 0, 0),
        (put(key, prev_kv=True), 1, 0),
        (put(b"missing", prev_kv=True), 0, 0),
        (put(key, ignore_value=True), 1, 1),
        (DeleteRangeRequest(key=key), 0, 0),
        (DeleteRangeRequest(key=key, prev_kv=True), 1, 0),
        (DeleteRangeRequest(**first(20), prev_kv=True), 20, 0),
        (DeleteRangeRequest(**first(21), prev_kv=True), 0, 0),
        (RangeRequest(**first(1)), 1, 0),
        (RangeRequest(**first(16), limit=-1, sort_target="MOD"), 16, 0),
        (RangeRequest(**first(17)), 0, 0),
        (RangeRequest(**first(30), limit=2), 2, 0),
        (RangeRequest(**first(3), limit=9), 3, 0),
        (RangeRequest(**first(3), count_only=True), 0, 0),
        (RangeRequest(**first(3), keys_only=True), 0, 0),
        (RangeRequest(**first(3), limit=1, sort_target="MOD"), 0, 0),
        (RangeRequest(**first(3), limit=1, sort_target="VALUE", keys_only=True), 3, 0),
        (txn(txn(RangeRequest(**first(17)))), 0, 0),
        (txn(txn(RangeRequest(**first(17))), put(b"z")), 17, 0),
        (txn(put(b"z"), failure=[{}, {"request_put": put(key, 0, ignore_value=True)}]), 1, 1),
        (txn(put(b"z"), compare=[by_value, Compare(key=keys[1])]), 1, 1),
        (txn(txn(compare=[Compare(**first(20), target="VALUE")])), 20, 20),
        (txn(put(key)), 0, 0),
        (swap(put(key), 3), 0, 0),
        (swap(put(key), 2), 1, 0),
        (CompareAndWrite(b"missing", 0, key, b"", 0, key), 0, 0),
        (CompareAndWrite(b"missing", 1, key, b"", 0, key), 1, 0),
    ]
    for request, *counts in cases:
        for builds_responses, count in zip((True, False), counts, strict=True):
            reads = ReadSet(keyspace, builds_responses=builds_responses)
            if isinstance(request, TxnRequest):
                reads.add_serialized_txn(request.SerializeToString())
            else:
                reads.add(request)
            assert reads.keys == keys[:count], (request, builds_responses)
    keyspace.get(keys[1])
    assert uncached_keys(keyspace, RangeRequest(**first(3))) == [keys[0], keys[2]]


def test_read_set_visits_at_most_20_000_keys_and_operations(keyspace: Keyspace) -> None:
    keys = put_numbered(keyspace, 10)
    reads = ReadSet(keyspace)
    puts = txn(*[put(b"z")] * 333).success
    plan = TxnPlan(TxnRequest(compare=[Compare()] * 333, success=puts, failure=puts))
    for _ in range(20):
        reads.add(plan)
    for count in 10, 9, 2:
        reads.add(RangeRequest(**first(count)))
    reads.add_serialized_txn(swap(put(keys[5]), 1).SerializeToString())
    reads.add(RangeRequest(**first(1)))
    reads.add_serialized_txn(swap(put(keys[6]), 1).SerializeToString())
    assert reads.keys == [*keys, *keys[:9], keys[5], keys[0]]

"""The estimated cost of a write, and the limit on a transaction's work."""

from dataclasses import replace
from typing import Any

import pytest

from rusd.mvcc.execution.fast_path import CompareAndWrite
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.execution.write_estimate import (
    check_work_limit,
    estimate_write,
    may_exceed_work_limit,
)
from rusd.mvcc.store.errors import TooManyKeysError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, RangeRequest, TxnRequest
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.prefix_quota_requests import put, txn

_ALL: dict[str, Any] = {"key": b"k", "range_end": b"l"}
_KEY = b"k0000"


def test_estimate_counts_the_visited_keys_the_read_kibibytes_and_the_response(
    keyspace: Keyspace,
) -> None:
    put_numbered(keyspace, 100, 2048)
    for prefix in b"a", b"z":
        put_numbered(keyspace, 1, 50_000, prefix)
    kv = 2048 + 20
    listing = RangeRequest(**_ALL)
    cases: list[tuple[Any, int, int]] = [
        (put(_KEY), 1, 0),
        (put(_KEY, prev_kv=True), 3, 2048),
        (put(_KEY, ignore_value=True), 3, 0),
        (DeleteRangeRequest(**_ALL), 101, 0),
        (DeleteRangeRequest(**_ALL, prev_kv=True), 300, 100 * kv),
        (DeleteRangeRequest(key=_KEY, prev_kv=True), 3, kv),
        (CompareAndWrite(_KEY, 0, _KEY, b"", 0, _KEY), 2, 2048),
        (CompareAndWrite(_KEY, 0, _KEY, b"", 0, b""), 0, 0),
        (txn(compare=[Compare(**_ALL)]), 101, 0),
        (txn(compare=[Compare(**_ALL, target="VALUE")]), 301, 0),
        (txn(compare=[Compare(key=_KEY, target="VALUE")]), 3, 0),
        (txn(put(b"a"), put(b"b"), failure=[{"request_put": put(b"a")}]), 3, 0),
        (TxnRequest(success=[{}]), 1, 0),
        (txn(RangeRequest(**_ALL, count_only=True)), 1, 0),
        (txn(RangeRequest(**_ALL, limit=-1)), 300, 100 * kv),
        (txn(RangeRequest(**_ALL, limit=500)), 300, 100 * kv),
        (txn(RangeRequest(**_ALL, limit=1)), 3, kv),
        (txn(RangeRequest(**_ALL, limit=1, sort_target="MOD")), 102, kv),
        (txn(RangeRequest(**_ALL, limit=1, sort_target="VALUE")), 300, kv),
        (txn(txn(listing), failure=[{"request_range": listing}]), 600, 200 * kv),
        (txn(*[listing] * 40), 12_000, 1_000_000),
    ]
    keyspace.responses.max_txn_bytes = 1_000_000
    for request, work, size in cases:
        parsed = TxnPlan(request) if isinstance(request, TxnRequest) else request
        assert estimate_write(keyspace, parsed) == (work, size), request


def test_no_layout_hides_a_large_value_from_the_samples_of_successive_revisions(
    keyspace: Keyspace,
) -> None:
    for key in put_numbered(keyspace, 64)[::21]:
        put_numbered(keyspace, 64)
        keyspace.put(key, bytes(6400 + 5), 0)
        sizes = []
        for _ in range(2):
            put_numbered(keyspace, 1, prefix=b"z")
            delete = DeleteRangeRequest(**_ALL, prev_kv=True)
            sizes.append(estimate_write(keyspace, delete)[1])
            assert estimate_write(keyspace, TxnPlan(txn(delete)))[1] == sizes[-1]
        assert sorted(sizes) == [64 * 30, 64 * 30 + 2 * 6400]


def test_work_limit_counts_the_visited_keys_and_the_scanned_kibibytes(keyspace: Keyspace) -> None:
    put_numbered(keyspace, 1100, 1024)
    listing = RangeRequest(**_ALL)
    for request, revisited_keys in (
        (txn(listing, listing), 1100),
        (txn(compare=[Compare(**_ALL, target="VALUE")]), 1100),
        (txn(listing, compare=[Compare(key=_KEY, target="VALUE")] * 2), 2),
    ):
        plan = TxnPlan(request)
        keyspace.limits = replace(keyspace.limits, max_txn_revisited_keys=revisited_keys)
        assert not may_exceed_work_limit(keyspace, plan)
        list(check_work_limit(keyspace, plan))
        keyspace.limits = replace(keyspace.limits, max_txn_revisited_keys=revisited_keys - 1)
        assert may_exceed_work_limit(keyspace, plan)
        with pytest.raises(TooManyKeysError):
            list(check_work_limit(keyspace, plan))
    with pytest.raises(TooManyKeysError):  # at once, without a scan
        next(
            check_work_limit(keyspace, TxnPlan(txn(compare=[Compare(**_ALL, target="VALUE")] * 2)))
        )

"""What a parsed transaction says about itself, and the checks before it is applied."""

from random import Random
from typing import Any

import pytest

from rusd.mvcc.execution.prefix_quota_requests import set_quota
from rusd.mvcc.execution.ranges import ResponseBuffer, execute_range
from rusd.mvcc.execution.txn import (
    TxnBranch,
    TxnPlan,
    check_prefix_quotas,
    compare_row,
    is_point_read,
    point_response,
    read_prev_kvs,
)
from rusd.mvcc.store.errors import (
    CompactedError,
    FutureRevisionError,
    KeyNotFoundError,
    LeaseNotFoundError,
    PrefixQuotaExceededError,
    ResponseTooLargeError,
    TooManyKeysError,
)
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    RangeRequest,
)
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.mvcc.requests import KEYS
from tests.support.mvcc.seeded_requests import SeededRequests
from tests.support.prefix_quota_requests import delete_prefix, put, txn

_GET = RangeRequest(key=b"a", serializable=True)
_FLAGS = (
    "has_nested_txn", "reads_at_revision", "has_puts", "read_only", "serializable",
    "has_only_plain_puts",
)  # fmt: skip


@pytest.mark.parametrize(
    ("operations", "flags"),
    [
        ([], "read_only has_only_plain_puts"),
        ([_GET], "read_only serializable"),
        ([_GET, RangeRequest(revision=-1)], "read_only"),
        ([RangeRequest(revision=1)], "read_only reads_at_revision"),
        ([put(b"a")], "has_puts has_only_plain_puts"),
        ([put(b"a"), put(b"b", prev_kv=True)], "has_puts"),
        ([put(b"a", ignore_value=True)], "has_puts"),
        ([delete_prefix(b"a")], ""),
        ([txn(_GET)], "has_nested_txn read_only"),
        ([txn(delete_prefix(b"a"))], "has_nested_txn"),
        (
            [txn(put(b"a"), RangeRequest(revision=1)), txn()],
            "has_nested_txn has_puts reads_at_revision",
        ),
    ],
)
def test_plan_describes_the_operations_of_either_branch(operations: list[Any], flags: str) -> None:
    for request in txn(*operations), txn(failure=txn(*operations).success):
        plan = TxnPlan(request)
        found = {name for name in _FLAGS if getattr(plan, name)}
        # Only a read can be serializable, so the flag of a write means nothing.
        assert found - (set() if plan.read_only else {"serializable"}) == set(flags.split())


def test_plan_lists_the_scans_and_permissions_at_any_depth() -> None:
    by_value = Compare(key=b"a", target="VALUE")
    by_range = Compare(key=b"b", range_end=b"c")
    listing = RangeRequest(key=b"c", range_end=b"d")
    sorting = RangeRequest(key=b"d", sort_target="VALUE")
    delete = DeleteRangeRequest(key=b"e", range_end=b"f", prev_kv=True)
    nested = txn(sorting, delete, DeleteRangeRequest(key=b"f"), compare=[by_range])
    request = txn(listing, put(b"g", lease=7), put(b"h", prev_kv=True), compare=[by_value])
    request.failure.add()
    request.failure.add(request_txn=nested)
    plan = TxnPlan(request)
    assert plan.failure[0] == (0, None)
    assert plan.multi_key_requests == [listing, by_range, delete]
    assert plan.value_scans == [by_value, sorting]
    assert sorted(plan.required_permissions()) == [
        (False, b"a", b"", 0),
        (False, b"b", b"c", 0),
        (False, b"c", b"d", 0),
        (False, b"d", b"", 0),
        (False, b"e", b"f", 0),
        (False, b"h", b"", 0),
        (True, b"e", b"f", 0),
        (True, b"f", b"", 0),
        (True, b"g", b"", 7),
        (True, b"h", b"", 0),
    ]


def test_compare_with_an_unknown_operator_is_true() -> None:
    unknown: Any = 99
    assert compare_row(Compare(result=unknown, version=5), None, None)


def test_invalid_operation_rejects_its_txn_with_the_error_that_etcd_reports(
    harness: KeyspaceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "MAX_COPIED_BYTES", 200)
    for _ in range(2):
        keys = put_numbered(harness.keyspace, 4, 88)  # 100 bytes per KeyValue
    harness.compact(3)
    copies = [put(key, 0, ignore_value=True) for key in keys]
    lacks_both = put(b"z", 0, ignore_value=True, lease=9)
    for request, error in (
        (lacks_both, LeaseNotFoundError),
        (put(b"z", ignore_lease=True), KeyNotFoundError),
        (txn(RangeRequest(key=b"a", revision=4), txn(lacks_both)), KeyNotFoundError),
        (txn(put(b"z"), txn(put(b"y", lease=9))), LeaseNotFoundError),
        (txn(put(b"z"), txn(RangeRequest(key=b"a", revision=4))), FutureRevisionError),
        (txn(put(b"z"), RangeRequest(key=b"a", revision=2)), CompactedError),
        (txn(put(b"z"), RangeRequest(key=b"a", revision=-1)), CompactedError),
        (txn(copies[0], txn(*copies[1:3]), copies[3]), TooManyKeysError),
    ):
        assert (harness.execute(request), harness.keyspace.revision) == (error, 3)
    assert harness.execute(
        txn(put(keys[3]), *copies[:3], RangeRequest(key=b"a", revision=3))
    ).succeeded


def test_point_response_matches_the_general_range(harness: KeyspaceHarness) -> None:
    random = Random(0)
    keyspace = harness.keyspace
    keys = [*KEYS, *(b"k" * size for size in (126, 127, 128))]
    for key in random.choices(keys, k=20):
        harness.execute(put(key, random.choice((0, 1, 1100)), lease=random.choice((0, 7))))
    keyspace.write()
    requests = SeededRequests(random, KeyspaceModel(revision=20))
    for key in keys:
        assert is_point_read(RangeRequest(key=key)) == (len(key) < 128)
        for request in RangeRequest(), *(requests.read() for _ in range(20)):
            request.key = key
            if is_point_read(request):
                assert request == RangeRequest(key=key)
                steps = execute_range(keyspace, request, ResponseBuffer(1 << 20))
                assert point_response(keyspace, key) == run_to_completion(steps)


def test_previous_values_are_read_in_steps_up_to_a_limit(keyspace: Keyspace) -> None:
    keys = put_numbered(keyspace, 1001, 88)
    assert len(list(read_prev_kvs(keyspace, keys, 100_100))) >= 3
    body = run_to_completion(read_prev_kvs(keyspace, keys, 100_100))
    assert [kv.key for kv in DeleteRangeResponse.FromString(body).prev_kvs] == keys
    with pytest.raises(ResponseTooLargeError):
        list(read_prev_kvs(keyspace, keys, 100_099))


def test_write_is_accepted_exactly_if_its_net_effect_fits_the_quota(
    harness: KeyspaceHarness,
) -> None:
    keyspace = harness.keyspace
    set_quota(keyspace, PrefixQuota(prefix=b"k", max_bytes=40))
    first, second, _ = put_numbered(keyspace, 3)
    keep = put(first, 0, ignore_value=True)
    overlapping = [delete_prefix(b"k0002"), DeleteRangeRequest(key=second, range_end=b"l")]
    cases: list[tuple[list[Any] | None, int]] = [
        (None, 10),
        ([keep], 10),
        ([txn(put(first, 2))], 13),
        ([keep, txn(DeleteRangeRequest(key=second))], 20),
        (overlapping, 30),
    ]
    for others, free_bytes in cases:
        for size in free_bytes + 1, free_bytes:
            new = put(b"k", size - 1, prev_kv=True)
            response = harness.execute(new if others is None else txn(new, *others))
            assert (response is PrefixQuotaExceededError) == (size > free_bytes), others
        harness.execute(delete_prefix(b"k"))
        put_numbered(keyspace, 3)


def test_quota_check_passes_over_deleted_keys_only_if_needed_and_in_steps(
    keyspace: Keyspace,
) -> None:
    put_numbered(keyspace, 2000)
    branch = TxnBranch(
        succeeded=True, operations=TxnPlan(txn(put(b"a"), delete_prefix(b"k"))).success
    )
    for max_keys, step_count in (2001, 0), (2000, 1):
        set_quota(keyspace, PrefixQuota(max_keys=max_keys))
        assert len(list(check_prefix_quotas(keyspace, branch))) == step_count

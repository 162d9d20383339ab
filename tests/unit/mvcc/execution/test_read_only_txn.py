"""A read-only transaction stays out of the log, and sees one revision however long it takes."""

from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from rusd.mvcc.execution.ranges import PAUSED_ROWS_BYTES
from rusd.mvcc.execution.read_only_txn import read_only_txn
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.execution.txn_executor import apply_txn
from rusd.mvcc.store.errors import (
    CompactedError,
    CorruptBackendError,
    FutureRevisionError,
    ResponseTooLargeError,
)
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.runtime.steps import run_to_completion
from tests.support.inprocess_member import running
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, apply_to_completion
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.mvcc.slow_disk import TickingClock
from tests.support.prefix_quota_requests import delete_prefix, put, txn

_PREFIX: dict[str, Any] = {"key": b"a", "range_end": b"b"}
_LIST = rpc.RangeRequest(**_PREFIX, serializable=True)
_UNCHANGED = rpc.Compare(**_PREFIX, target="VERSION", version=1)


@pytest.fixture
def always_pausing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)


async def test_only_a_txn_that_may_write_enters_the_log(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request_all(
            *(put(b"a%d" % n) for n in range(KeyCountRules().max_small_request_keys + 1))
        )
        read = txn(_LIST, compare=[_UNCHANGED])
        for request, is_write in (
            (read, False),
            (txn(compare=[_UNCHANGED]), False),
            (txn(txn(read), txn()), False),
            (txn(txn(put(b"z")), read), True),
            (txn(read, txn(delete_prefix(b"z"))), True),
        ):
            applied = member.keyspace.consistent_index
            assert (await member.request(request)).succeeded
            assert (member.keyspace.consistent_index != applied) == is_write


def test_nested_read_is_linearizable() -> None:
    assert TxnPlan(txn(_LIST)).serializable
    assert not TxnPlan(txn(_LIST, txn(_LIST))).serializable


@pytest.mark.medium
@pytest.mark.usefixtures("always_pausing")
@pytest.mark.parametrize("value_bytes", [1, 2000])
def test_txn_ignores_writes_and_compactions_at_any_pause(tmp_path: Path, value_bytes: int) -> None:
    compares = [
        _UNCHANGED,
        rpc.Compare(**_PREFIX, target="VALUE", value=b"v" * value_bytes),
        rpc.Compare(key=b"a1", target="VALUE", value=b"v" * value_bytes),
        rpc.Compare(key=b"a9", target="VERSION", version=0),
    ]
    has_none = rpc.Compare(**_PREFIX, target="VERSION", version=0)
    request = txn(
        _LIST,
        txn(rpc.RangeRequest(key=b"a2"), rpc.RangeRequest(key=b"a9"), compare=compares),
        txn(compare=[has_none], failure=[{"request_range": {**_PREFIX, "keys_only": True}}]),
        rpc.RangeRequest(**_PREFIX, sort_target="VALUE", sort_order="DESCEND", limit=2),
        rpc.RangeRequest(key=b"b", range_end=b"a"),
        compare=compares,
    )
    with closing(KeyspaceHarness(tmp_path)) as harness:
        keyspace = harness.keyspace
        for pauses in count(1):
            harness.execute(delete_prefix(b"a"))
            harness.execute(txn(put(b"b"), *(put(b"a%d" % n, value_bytes) for n in range(6))))
            expected = apply_to_completion(keyspace, apply_txn(keyspace, TxnPlan(request)))
            keyspace.write()
            steps = read_only_txn(keyspace, TxnPlan(request))
            if any(next(steps, "finished") for _ in range(pauses)):
                break
            harness.execute(txn(put(b"a1", 3), put(b"a5", 3), put(b"a9"), delete_prefix(b"a2")))
            harness.compact(keyspace.revision)
            harness.compact_physically()
            assert run_to_completion(steps) == expected
        assert pauses > 30


@pytest.mark.usefixtures("always_pausing")
def test_revision_that_is_created_during_the_compares_is_in_the_future(tmp_path: Path) -> None:
    with closing(KeyspaceHarness(tmp_path)) as harness:
        request = txn(rpc.RangeRequest(key=b"a", revision=2), compare=[rpc.Compare(key=b"a")])
        steps = read_only_txn(harness.keyspace, TxnPlan(request))
        next(steps)
        harness.execute(put(b"a"))
        with pytest.raises(FutureRevisionError):
            list(steps)


@pytest.mark.usefixtures("always_pausing")
def test_lost_row_is_not_replaced_by_a_key_beyond_the_range(tmp_path: Path) -> None:
    with closing(KeyspaceHarness(tmp_path)) as harness:
        harness.execute(txn(put(b"a"), put(b"b")))
        harness.keyspace.write()
        harness.keyspace.backend.latest.delete(b"a")
        steps = read_only_txn(harness.keyspace, TxnPlan(txn(_LIST)))
        next(steps)
        harness.execute(put(b"z"))
        with pytest.raises(CorruptBackendError):
            list(steps)


def test_ranges_of_a_txn_share_its_size_limit(keyspace: Keyspace) -> None:
    (key,) = put_numbered(keyspace, 1, 88, b"a")
    plan = TxnPlan(txn(_LIST, txn(rpc.RangeRequest(key=key))))  # 102 bytes each
    keyspace.responses.max_txn_bytes = 204
    assert run_to_completion(read_only_txn(keyspace, plan, b"header")).startswith(b"header")
    keyspace.responses.max_txn_bytes = 203
    with pytest.raises(ResponseTooLargeError):
        list(read_only_txn(keyspace, plan))


def test_txn_reserves_its_response_and_what_it_holds_while_paused(keyspace: Keyspace) -> None:
    key, _ = put_numbered(keyspace, 2, 88, b"a")
    plan = TxnPlan(txn(rpc.RangeRequest(key=key), txn(_LIST), compare=[_UNCHANGED]))
    for tick_s, expected in (
        (0.0, [102, 202, 202]),
        (1.0, [3 * 1024, PAUSED_ROWS_BYTES, 102, 202, 202]),
    ):
        keyspace.now = TickingClock(tick_s)
        reserved: list[int] = []
        pauses = list(read_only_txn(keyspace, plan, reserve=reserved.append))
        assert (reserved, len(pauses)) == (expected, 6 if tick_s else 0)


def test_txn_reads_its_first_revision_and_earlier_ones_after_a_write(
    harness: KeyspaceHarness,
) -> None:
    for _ in range(2):
        put_numbered(harness.keyspace, 1, prefix=b"a")
    harness.keyspace.now = TickingClock(1.0)
    request = txn(*(rpc.RangeRequest(**_PREFIX, revision=each) for each in (1, 2, 0, 3)))
    fails = rpc.Compare(key=b"z", version=1)
    steps = read_only_txn(harness.keyspace, TxnPlan(txn(compare=[fails], failure=request.success)))
    next(steps)
    put_numbered(harness.keyspace, 1, prefix=b"a")
    responses = rpc.TxnResponse.FromString(run_to_completion(steps)).responses
    assert [[kv.version for kv in each.response_range.kvs] for each in responses] == [
        [],
        [1],
        [2],
        [2],
    ]
    steps = read_only_txn(harness.keyspace, TxnPlan(txn(rpc.RangeRequest(**_PREFIX, revision=4))))
    next(steps)
    put_numbered(harness.keyspace, 1, prefix=b"a")
    harness.compact(5)
    assert (
        rpc.TxnResponse.FromString(run_to_completion(steps)).responses[0].response_range.count == 1
    )


def test_negative_revision_is_compacted_as_in_a_txn_that_writes(harness: KeyspaceHarness) -> None:
    harness.compact(1)
    assert harness.execute(txn(rpc.RangeRequest(key=b"a", revision=-1))) is CompactedError

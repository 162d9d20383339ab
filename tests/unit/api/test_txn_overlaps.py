"""The check for overlapping writes agrees with etcd's, and its cost follows the operations."""

from random import Random

import pytest
from sortedcontainers import SortedList

from rusd.api.txn_overlaps import has_overlapping_writes
from rusd.mvcc.execution.txn import TxnPlan
from rusd.pb.rpc_pb2 import DeleteRangeRequest, RequestOp, TxnRequest

_KEYS = [bytes([letter]) for letter in b"abcdefghij"] + [b"a\0", b"\0"]


def is_deleted(key: bytes, deletes: list[DeleteRangeRequest]) -> bool:
    return any(
        each.key <= key and (each.range_end == b"\0" or key < each.range_end)
        if each.range_end
        else key == each.key
        for each in deletes
    )


def plain_writes(branch: list[RequestOp]) -> tuple[set[bytes], list[DeleteRangeRequest]]:
    """Compares every pair, in the order of etcd's `checkIntervals`. Raises ValueError."""
    deletes = [op.request_delete_range for op in branch if op.HasField("request_delete_range")]
    puts: set[bytes] = set()

    def add(keys: set[bytes]) -> None:
        if keys & puts or any(is_deleted(key, deletes) for key in keys):
            raise ValueError
        puts.update(keys)

    for op in branch:
        if op.HasField("request_txn"):
            then_puts, then_deletes = plain_writes(list(op.request_txn.success))
            else_puts, else_deletes = plain_writes(list(op.request_txn.failure))
            add(then_puts | else_puts)
            deletes += then_deletes + else_deletes
    for op in branch:
        if op.HasField("request_put"):
            add({op.request_put.key})
    return puts, deletes


def random_txn(random: Random, depth: int) -> TxnRequest:
    def operation() -> RequestOp:
        kind = random.random()
        key = random.choice(_KEYS)
        if depth and kind < 0.5:
            return RequestOp(request_txn=random_txn(random, depth - 1))
        if kind < 0.85:
            return RequestOp(request_put={"key": key})
        end = random.choice((b"", random.choice(_KEYS)))
        return RequestOp(request_delete_range={"key": key, "range_end": end})

    success, failure = ([operation() for _ in range(random.randrange(4))] for _ in range(2))
    return TxnRequest(success=success, failure=failure)


@pytest.mark.medium
def test_overlaps_are_those_of_a_comparison_of_all_pairs() -> None:
    random = Random(1)
    results = []
    for _ in range(2000):
        request = random_txn(random, random.randrange(4))
        try:
            plain_writes(list(request.success))
            plain_writes(list(request.failure))
        except ValueError:
            results.append(True)
        else:
            results.append(False)
        assert has_overlapping_writes(TxnPlan(request)) == results[-1], request
    assert 400 < sum(results) < 1600


@pytest.mark.interpreted
@pytest.mark.parametrize("shape", ["wide", "deep"])
def test_each_write_is_indexed_a_few_times(monkeypatch: pytest.MonkeyPatch, shape: str) -> None:
    steps = 0

    class CountingList(SortedList):
        def bisect_right(self, value: bytes) -> int:
            nonlocal steps
            steps += 1
            return super().bisect_right(value)

        def remove(self, value: bytes) -> None:
            nonlocal steps
            steps += 1
            super().remove(value)

    monkeypatch.setattr("rusd.api.txn_overlaps.SortedList", CountingList)
    operations: list[RequestOp] = []
    for level in range(30):
        writes = [RequestOp(request_delete_range={"key": b"d%d" % n}) for n in range(50)]
        writes.append(RequestOp(request_put={"key": b"p%d" % level}))
        if shape == "wide":
            operations.append(RequestOp(request_txn={"success": writes, "failure": writes}))
        else:
            inner = TxnRequest(success=operations + writes, failure=writes)
            operations = [RequestOp(request_txn=inner)]
    assert not has_overlapping_writes(TxnPlan(TxnRequest(success=operations)))
    assert 0 < steps < 2 * (2 * 30 * 51)

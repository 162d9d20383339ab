"""Validation rejects the same requests as etcd, before any data is read."""

import pytest

from rusd.api import errors
from rusd.api.validate import (
    check_txn,
    has_too_many_fields,
)
from rusd.mvcc.execution.txn import TxnPlan
from rusd.pb.rpc_pb2 import (
    Compare,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from rusd.wire.grpc import Status
from tests.fuzz.lengths import with_huge_lengths
from tests.fuzz.targets.comparisons import plain_requests

MAX_TXN_OPS = 4


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key))


def txn(*success: RequestOp, failure: tuple[RequestOp, ...] = ()) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=success, failure=failure))


A = put(b"a")
B = put(b"b")


def test_txn_compares_are_validated_and_counted() -> None:
    compare = Compare(key=b"a")
    assert check_txn(TxnPlan(TxnRequest(compare=[compare] * MAX_TXN_OPS)), MAX_TXN_OPS) is None
    assert (
        check_txn(TxnPlan(TxnRequest(compare=[compare] * (MAX_TXN_OPS + 1))), MAX_TXN_OPS)
        == errors.TOO_MANY_OPS
    )
    assert check_txn(TxnPlan(TxnRequest(compare=[Compare()])), MAX_TXN_OPS) == errors.EMPTY_KEY


def test_only_txn_with_excessive_fields_is_rejected_before_parsing() -> None:
    full = [put(b"%d" % number) for number in range(MAX_TXN_OPS)]
    usual = TxnRequest(compare=[Compare(key=b"a")] * MAX_TXN_OPS, success=full, failure=full)
    nested = txn(txn(*full), *full)
    flood = txn(txn(*[RequestOp()] * 200))
    assert not has_too_many_fields(usual.SerializeToString(), MAX_TXN_OPS)
    assert not has_too_many_fields(TxnRequest(success=[nested]).SerializeToString(), MAX_TXN_OPS)
    assert has_too_many_fields(TxnRequest(success=[flood]).SerializeToString(), MAX_TXN_OPS)
    assert not has_too_many_fields(
        b"\xff" * 100, MAX_TXN_OPS
    )  # malformed: left for the parser to reject


def test_huge_lengths_make_no_handwritten_parser_raise() -> None:
    plain = PutRequest(key=b"k", value=b"v")
    only_put = TxnRequest(success=[RequestOp(request_put=plain)])
    compare = Compare(key=b"k", target=Compare.MOD, mod_revision=1)
    for request in plain, only_put, TxnRequest(compare=[compare], success=only_put.success):
        for message in with_huge_lengths(request.SerializeToString()):
            plain_requests(message)
            for outer in with_huge_lengths(b"\x12\0"):
                assert not has_too_many_fields(outer + message, MAX_TXN_OPS)


def test_flood_of_operations_cannot_hide_behind_an_unknown_group() -> None:
    flood = TxnRequest(success=[txn(*[RequestOp()] * 200)]).SerializeToString()
    message = flood + b"\x7b\x12\x0b" + b"\xff" * 11 + b"\x7c"
    assert TxnRequest.FromString(message).success
    assert has_too_many_fields(message, MAX_TXN_OPS)


def delete(key: bytes, range_end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range={"key": key, "range_end": range_end})


@pytest.mark.parametrize(
    ("operations", "expected"),
    [
        ([A, B], None),
        ([txn(A, failure=(A,))], None),
        ([txn(A, failure=(delete(b"a"),))], None),
        ([delete(b"a", b"b"), delete(b"a"), delete(b"c", b"a"), B], None),
        ([A, A], errors.DUPLICATE_KEY),
        ([txn(A, A)], errors.DUPLICATE_KEY),
        ([txn(A), txn(failure=(A,))], errors.DUPLICATE_KEY),
        ([A, txn(A)], errors.DUPLICATE_KEY),
        ([txn(A), delete(b"a")], errors.DUPLICATE_KEY),
        ([B, txn(delete(b"a", b"c"))], errors.DUPLICATE_KEY),
        ([B, txn(failure=(delete(b"a", b"\0"),))], errors.DUPLICATE_KEY),
        ([txn(*[delete(b"a")] * (MAX_TXN_OPS - 1))], None),
        ([txn(*[delete(b"a")] * MAX_TXN_OPS)], errors.TOO_MANY_OPS),
        ([A, RequestOp()], errors.KEY_NOT_FOUND),
        ([RequestOp(request_range={"key": b"a", "sort_order": 3})], errors.INVALID_SORT_OPTION),
        ([RequestOp(request_range={"key": b"a", "sort_target": 5})], errors.INVALID_SORT_OPTION),
    ],
)
def test_txn_branches_are_validated(operations: list[RequestOp], expected: Status | None) -> None:
    for request in TxnRequest(success=operations), TxnRequest(failure=operations):
        assert check_txn(TxnPlan(request), MAX_TXN_OPS) == expected


@pytest.mark.parametrize(
    "unknown_field", [b"\x78\xfa\x7f", b"\x79" + b"\x7a" * 8, b"\x7d" + b"\x7a" * 4, b"\x7a\2\0\0"]
)
def test_txn_fields_are_counted_past_unknown_ones(unknown_field: bytes) -> None:
    """The limit is 32 fields per operation. Five of them precede the nested operations."""
    for count in 27, 28:
        nested = TxnRequest(failure=[txn(*[RequestOp()] * count)]).SerializeToString()
        assert has_too_many_fields(b"\x7b" + unknown_field + b"\x7c" + nested, 1) == (count == 28)

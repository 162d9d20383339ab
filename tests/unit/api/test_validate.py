"""Validation rejects the same requests as etcd, before any data is read."""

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

"""Validation rejects the same requests as etcd, before any data is read."""

from rusd.api import errors
from rusd.api.validate import (
    check_txn,
    has_too_many_fields,
)
from rusd.mvcc.txn import TxnPlan
from rusd.pb.rpc_pb2 import (
    Compare,
    PutRequest,
    RequestOp,
    TxnRequest,
)

MOST = 4


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key))


def txn(*success: RequestOp, failure: tuple[RequestOp, ...] = ()) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=success, failure=failure))


A, B = put(b"a"), put(b"b")


def test_compares_are_checked_and_counted() -> None:
    compare = Compare(key=b"a")
    assert check_txn(TxnPlan(TxnRequest(compare=[compare] * MOST)), MOST) is None
    assert (
        check_txn(TxnPlan(TxnRequest(compare=[compare] * (MOST + 1))), MOST) == errors.TOO_MANY_OPS
    )
    assert check_txn(TxnPlan(TxnRequest(compare=[Compare()])), MOST) == errors.EMPTY_KEY


def test_only_a_flood_of_operations_is_refused_before_it_is_parsed() -> None:
    full = [put(b"%d" % number) for number in range(MOST)]
    usual = TxnRequest(compare=[Compare(key=b"a")] * MOST, success=full, failure=full)
    nested = txn(txn(*full), *full)
    flood = txn(txn(*[RequestOp()] * 200))
    assert not has_too_many_fields(usual.SerializeToString(), MOST)
    assert not has_too_many_fields(TxnRequest(success=[nested]).SerializeToString(), MOST)
    assert has_too_many_fields(TxnRequest(success=[flood]).SerializeToString(), MOST)
    assert not has_too_many_fields(b"\xff" * 100, MOST)  # malformed: left for the parser to reject

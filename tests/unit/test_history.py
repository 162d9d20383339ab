"""Tests that the history checker accepts linearizable responses and rejects all others."""

from typing import Any

import pytest

from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from tests.sim.history import KeyspaceHistory
from tests.sim.violation import ViolationError

ONE = KeyValue(key=b"k", value=b"1", create_revision=2, mod_revision=2, version=1)
TWO = KeyValue(key=b"k", value=b"2", create_revision=2, mod_revision=3, version=2)
READ = RangeRequest(key=b"k")
DELETE = DeleteRangeRequest(key=b"k")
UPDATE = TxnRequest(
    compare=[Compare(key=b"k", target=Compare.MOD, mod_revision=2)],
    success=[RequestOp(request_put=PutRequest(key=b"k", value=b"2"))],
    failure=[RequestOp(request_range=READ)],
)
WRITTEN = ResponseOp(response_put=PutResponse())
OLD = RangeResponse(kvs=[ONE])


def check_response(request: Any, response: Any, revision: int, known: int = 1) -> None:
    """Checks a response at `revision`, after another client has already seen the revision
    `known`.
    """
    history = KeyspaceHistory()
    for each in (ONE, TWO):
        history.add(each.mod_revision, [Event(kv=each)])
    history.add(4, [Event(type=Event.DELETE, kv=KeyValue(key=b"k", mod_revision=4))])
    history.record_response(known, 1.0)
    response.header.CopyFrom(ResponseHeader(revision=revision))
    history.check_response(request, response, 2.0, 3.0)


@pytest.mark.parametrize(
    ("request_", "response", "revision"),
    [
        (READ, OLD, 2),
        (READ, RangeResponse(), 4),
        (PutRequest(key=b"k", value=b"2"), PutResponse(), 3),
        (DELETE, DeleteRangeResponse(deleted=1), 4),
        (DELETE, DeleteRangeResponse(), 4),
        (UPDATE, TxnResponse(succeeded=True, responses=[WRITTEN]), 3),
    ],
)
def test_checker_accepts_valid_responses(request_: Any, response: Any, revision: int) -> None:
    check_response(request_, response, revision)


@pytest.mark.parametrize(
    ("request_", "response", "revision", "known"),
    [
        pytest.param(READ, OLD, 2, 3, id="a stale read"),
        pytest.param(READ, OLD, 3, 1, id="a read of an overwritten value"),
        pytest.param(READ, RangeResponse(), 5, 1, id="a read of a future revision"),
        pytest.param(PutRequest(key=b"k", value=b"3"), PutResponse(), 4, 1, id="a lost write"),
        pytest.param(PutRequest(key=b"k", value=b"2"), PutResponse(), 3, 3, id="an early write"),
        pytest.param(DELETE, DeleteRangeResponse(), 3, 1, id="a delete that left the key"),
        pytest.param(DELETE, DeleteRangeResponse(deleted=2), 4, 1, id="a delete of too much"),
        pytest.param(
            TxnRequest(compare=[Compare(key=b"k", mod_revision=1)], success=UPDATE.success),
            TxnResponse(succeeded=True, responses=[WRITTEN]), 3, 1, id="a lost update",
        ),
        pytest.param(
            UPDATE, TxnResponse(responses=[ResponseOp(response_range=OLD)]), 2, 1,
            id="an update that failed and had to succeed",
        ),
    ],
)  # fmt: skip
def test_checker_rejects_invalid_responses(
    request_: Any, response: Any, revision: int, known: int
) -> None:
    with pytest.raises(ViolationError):
        check_response(request_, response, revision, known)


def test_checker_rejects_write_applied_twice() -> None:
    history = KeyspaceHistory()
    history.add(2, [Event(kv=ONE)])
    with pytest.raises(ViolationError, match="applied twice"):
        history.add(3, [Event(kv=ONE)])

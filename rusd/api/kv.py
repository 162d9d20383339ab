"""The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.

A request takes a measured shortcut, or the general path in `api/pipeline.py`, which owns all
waiting. The shortcuts are point gets, and writes whose cost does not depend on the stored keys.
"""

from dataclasses import replace
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.batch import each_request, handle_each
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Pipeline, Read
from rusd.api.point_get import PointGets
from rusd.api.range_stream import RangeStream
from rusd.api.rpc import Audit, Rpc
from rusd.api.validate import (
    SMALL_TXN_BYTES,
    check_delete_range,
    check_put,
    check_range,
    check_range_stream,
    check_txn,
    has_too_many_fields,
)
from rusd.maintenance.compactor import Compactor
from rusd.mvcc.execution.fast_path import CompareAndWrite, parse_fast_path_txn
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.execution.read_only_txn import read_only_txn
from rusd.mvcc.execution.read_set import uncached_keys
from rusd.mvcc.execution.txn import PlainPut, TxnPlan
from rusd.node.proposer import Proposer
from rusd.node.read_barrier import ReadScope
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    RangeRequest,
    TxnRequest,
)
from rusd.runtime.steps import Steps
from rusd.statemachine.apply import parse_put
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from rusd.wire.memory_budget import (
    UNRESERVED_BYTES,
)
from rusd.wire.service import (
    Responder,
    UnaryCall,
    fail_on_bug,
)

_SERVICE: Final = "/etcdserverpb.KV/"


class KVService:
    """Implements `etcdserverpb.KV`. Each unary handler receives a batch: all calls that arrived in
    one event loop iteration.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        proposer: Proposer,
        compactor: Compactor,
        max_request_bytes: int,
        max_txn_ops: int,
    ) -> None:
        self._pipeline = pipeline
        self._keyspace = pipeline.keyspace
        self._proposer = proposer
        self._compactor = compactor
        self._max_request_bytes = max_request_bytes
        self._max_txn_ops = max_txn_ops
        authorizer = pipeline.authenticator.authorizer
        self._range: Read[RangeRequest] = Read(
            parse=RangeRequest.FromString,
            validate=check_range,
            scope=_scope_of,
            authorize=authorizer.check_range,
            execute=self._execute_range,
        )
        self._range_stream = replace(
            self._range, validate=check_range_stream, execute=self._execute_range_stream
        )
        self._read_only_txn: Read[TxnPlan] = Read(
            parse=_parse_txn,
            scope=_scope_of,
            authorize=authorizer.check_txn,
            execute=self._execute_read_only_txn,
        )
        self._point_gets = PointGets(pipeline, self._range)

    def set_limits(self, max_request_bytes: int, max_txn_ops: int) -> None:
        """Changes the limits for the requests that arrive from now on."""
        self._max_request_bytes = max_request_bytes
        self._max_txn_ops = max_txn_ops

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        compact = each_request(CompactionRequest.FromString, self._compact)
        return [
            Rpc(_SERVICE + "Range", self.range, Access.DEFERRED_READ, Audit.DENIALS, "kv/range"),
            Rpc(_SERVICE + "RangeStream", self._range_stream, Access.PER_REQUEST, Audit.DENIALS),
            Rpc(_SERVICE + "Put", self.put, Access.PER_REQUEST, Audit.ALL, "kv/put"),
            Rpc(
                _SERVICE + "DeleteRange",
                each_request(DeleteRangeRequest.FromString, self._delete_range),
                Access.PER_REQUEST,
                Audit.ALL,
                "kv/deleterange",
            ),
            Rpc(_SERVICE + "Txn", self.txn, Access.PER_REQUEST, Audit.ALL, "kv/txn"),
            Rpc(_SERVICE + "Compact", compact, Access.PER_REQUEST, Audit.ALL, "kv/compaction"),
        ]

    # The next methods serve reads. Each read sees the keyspace as of its first step, and yields to
    # the event loop about every millisecond.

    def range(self, calls: list[UnaryCall]) -> None:
        """Serves Range calls."""
        if other_calls := self._point_gets.serve(calls):
            handle_each(partial(self._pipeline.read, self._range), other_calls)

    def _execute_range(self, call: Call[RangeRequest]) -> Steps[bytes]:
        header = self._pipeline.header()
        return read_range(self._keyspace, call.request, header, call.reservation.take)

    def _execute_range_stream(self, call: Call[RangeRequest]) -> Steps[bytes]:
        stream: RangeStream = call.progress or RangeStream(self._pipeline, call.request)
        return stream.send_rest(call)

    def _execute_read_only_txn(self, call: Call[TxnPlan]) -> Steps[bytes]:
        header = self._pipeline.header()
        return read_only_txn(self._keyspace, call.request, header, call.reservation.take)

    # The next methods validate and propose writes. The state machine checks a write's permissions
    # when it applies the write, and `EntryApplier` then responds to the client.

    def put(self, calls: list[UnaryCall]) -> None:
        """Validates and proposes Put calls."""
        # This loop repeats `handle_each` for speed: mypyc cannot optimize that function's indirect
        # call of the handler.
        for call in calls:
            try:
                self._put(call)
            except Exception as bug:
                fail_on_bug(call, bug)
        self._proposer.flush()

    def _put(self, call: UnaryCall) -> None:
        client, tag, _, message = call
        try:
            request = parse_put(message)
        except DecodeError:
            client.fail(tag, errors.MALFORMED_REQUEST)
            return
        error = None if isinstance(request, PlainPut) else check_put(request)
        if error is not None:
            client.fail(tag, error)
        elif len(message) > self._max_request_bytes:
            client.fail(tag, errors.REQUEST_TOO_LARGE)
        elif isinstance(request, PlainPut) or not (request.prev_kv or request.ignore_value):
            self._proposer.propose(RequestKind.PUT, message, request, client, tag)
        else:
            self._pipeline.write(RequestKind.PUT, call, request)

    def _delete_range(self, call: UnaryCall, request: DeleteRangeRequest) -> None:
        client, tag, _, message = call
        if (error := check_delete_range(request)) is not None:
            client.fail(tag, error)
        elif len(message) > self._max_request_bytes:
            client.fail(tag, errors.REQUEST_TOO_LARGE)
        else:
            self._pipeline.write(RequestKind.DELETE_RANGE, call, request)

    def txn(self, calls: list[UnaryCall]) -> None:
        """Validates Txn calls, serves the read-only ones locally, and proposes the others."""
        # This loop repeats `handle_each` for speed: mypyc cannot optimize that function's indirect
        # call of the handler.
        for call in calls:
            try:
                self._txn(call)
            except Exception as bug:
                fail_on_bug(call, bug)
        self._proposer.flush()

    def _txn(self, call: UnaryCall) -> None:
        client, tag, _, message = call
        shortcut = parse_fast_path_txn(message, self._max_txn_ops)
        if shortcut is None:
            self._general_txn(call)
        elif len(message) > self._max_request_bytes:
            client.fail(tag, errors.REQUEST_TOO_LARGE)
        elif isinstance(shortcut, CompareAndWrite) and self._has_costly_read(shortcut, message):
            self._pipeline.write(RequestKind.TXN, call, shortcut)
        else:
            self._proposer.propose(RequestKind.TXN, message, shortcut, client, tag)

    def _has_costly_read(self, txn: CompareAndWrite, message: bytes) -> bool:
        """Returns whether the value that a failed compare returns needs memory or the disk."""
        is_large = self._keyspace.size_of(txn.failure_read_key) > UNRESERVED_BYTES + len(message)
        return is_large or bool(uncached_keys(self._keyspace, txn))

    def _general_txn(self, call: UnaryCall) -> None:
        client, tag, _, message = call
        if len(message) > SMALL_TXN_BYTES and has_too_many_fields(message, self._max_txn_ops):
            # Reject the transaction unparsed, because parsing so many fields would block the event
            # loop for too long.
            client.fail(tag, errors.TXN_TOO_COMPLEX)
            return
        try:
            plan = _parse_txn(message)
        except DecodeError:
            client.fail(tag, errors.MALFORMED_REQUEST)
            return
        if (error := check_txn(plan, self._max_txn_ops)) is not None:
            client.fail(tag, error)
        elif plan.read_only:
            self._pipeline.read(self._read_only_txn, call, plan)
        elif len(message) > self._max_request_bytes:
            client.fail(tag, errors.REQUEST_TOO_LARGE)
        else:
            self._pipeline.write(RequestKind.TXN, call, plan)

    def _compact(self, call: UnaryCall, request: CompactionRequest) -> None:
        """Proposes a compaction. With `physical`, the response waits for physical compaction."""
        client, tag, _, message = call
        caller: Responder = client
        if request.physical:
            caller = _PhysicalCompactionWaiter(client, self._compactor)
        self._proposer.propose(RequestKind.COMPACT, message, request, caller, tag)


def _scope_of(call: Call[RangeRequest] | Call[TxnPlan]) -> ReadScope | None:
    return None if call.request.serializable else ReadScope.KEYS


def _parse_txn(message: bytes) -> TxnPlan:
    return TxnPlan(TxnRequest.FromString(message))


class _PhysicalCompactionWaiter:
    """Delays the response to a Compact call until physical compaction has finished."""

    def __init__(self, caller: Responder, compactor: Compactor) -> None:
        self._caller = caller
        self._compactor = compactor
        self.identity = caller.identity
        self.identify = caller.identify
        self.remote = caller.remote
        self.is_awaiting = caller.is_awaiting

    def reply(self, tag: int, message: bytes, /) -> None:
        self._compactor.call_when_finished(
            lambda: self._caller.reply(tag, message), lambda _: self.fail(tag, errors.CORRUPT)
        )

    def fail(self, tag: int, status: Status, /) -> None:
        self._caller.fail(tag, status)

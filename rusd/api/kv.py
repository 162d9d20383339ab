"""The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact."""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.authenticator import Authenticator, identity_of
from rusd.api.decode import parse_calls
from rusd.api.prefetch_queue import PrefetchQueue, WaitingCall
from rusd.api.read_scheduler import (
    IncrementalRead,
    current_read_scheduler,
    report_internal_error,
    serve_with_memory,
)
from rusd.api.slow_log import SlowReadLog
from rusd.api.validate import (
    SMALL_TXN_BYTES,
    check_delete_range,
    check_put,
    check_range,
    check_txn,
    has_too_many_fields,
)
from rusd.auth.errors import AuthError
from rusd.auth.store import AuthIdentity
from rusd.maintenance.compactor import Compactor
from rusd.mvcc.backend import CorruptBackendError
from rusd.mvcc.encoding import varint
from rusd.mvcc.errors import KeyspaceError, ResponseTooLargeError
from rusd.mvcc.fast_path import CompareAndPut, ParsedTxn, parse_fast_path_txn
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.ranges import ReadSteps, has_revision_filters, read_range
from rusd.mvcc.txn import PlainPut, TxnPlan
from rusd.mvcc.txn_executor import has_large_compares, read_only_txn
from rusd.mvcc.write_estimate import EstimatedWrite, estimate_write
from rusd.node.proposer import Proposer
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.node.response_header import ResponseHeaderCache
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    RangeRequest,
    TxnRequest,
)
from rusd.runtime.fair_queue import Flow, flow_of
from rusd.runtime.memory_plan import plan_memory
from rusd.statemachine.apply import REQUEST_PARSERS, parse_put
from rusd.statemachine.authorizer import READ
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Code, Status
from rusd.wire.memory_budget import (
    UNRESERVED_BYTES,
    MemoryBudget,
    MemoryUnavailableError,
    Reservation,
)
from rusd.wire.service import (
    ClientIdentity,
    RequestHeaders,
    Responder,
    ServerStream,
    StreamMethod,
    UnaryCall,
    UnaryClient,
    UnaryMethod,
)

_SERVICE: Final = "/etcdserverpb.KV/"
_RANGE_PATH: Final = _SERVICE + "Range"

# The point read test. A serialized RangeRequest that has only a key of 1 to 127 bytes is
#
#     _KEY_TAG, length of the key (a one-byte varint), key
#
# and ends with _SERIALIZABLE_FIELD if that option is set too. So a message is a point read if it
# starts with the tag and the length covers the rest. The test is repeated inline because it runs
# for every read, and a function call would double its cost where this module is not compiled.
_KEY_FIELD_TAG: Final = 0x0A
_ONE_BYTE_VARINT_LIMIT: Final = 128
"""The smallest number that does not fit a one-byte varint."""
_SERIALIZABLE_FIELD: Final = b"\x38\x01"

_MAX_POINT_READ_BYTES: Final = 8 << 10
_MAX_BATCH_RESPONSE_BYTES: Final = 4 << 20
"""Point reads over `_MAX_POINT_READ_BYTES` are queued like ranges once a batch has returned this
much of them, or if memory is tight.
"""
_WRITE_RESPONSE_COPIES: Final = 3


class KVService:
    """Implements `etcdserverpb.KV`. Each unary handler receives a batch: all calls that arrived in
    one event loop iteration.
    """

    def __init__(
        self,
        proposer: Proposer,
        keyspace: Keyspace,
        reads: ReadBarrier,
        compactor: Compactor,
        headers: ResponseHeaderCache,
        slow_log: SlowReadLog,
        max_request_bytes: int,
        max_txn_ops: int,
        authenticator: Authenticator,
        memory: MemoryBudget,
    ) -> None:
        self._memory = memory
        self._prefetch = PrefetchQueue(keyspace, plan_memory().prefetch_queue_bytes)
        self._authenticator, self._authorizer = authenticator, authenticator.authorizer
        self._auth_store = self._authorizer.store
        self._proposer, self._compactor, self._headers = proposer, compactor, headers
        self._slow_log, self._reads, self._keyspace = slow_log, reads, keyspace
        self._max_request_bytes, self._max_txn_ops = max_request_bytes, max_txn_ops

    def methods(self) -> list[UnaryMethod | StreamMethod]:
        """Returns the service's gRPC methods."""
        return [
            UnaryMethod(_RANGE_PATH, self.range),
            StreamMethod(_SERVICE + "RangeStream", self._open_range_stream),
            UnaryMethod(_SERVICE + "Put", self.put),
            UnaryMethod(_SERVICE + "DeleteRange", self.delete_range),
            UnaryMethod(_SERVICE + "Txn", self.txn),
            UnaryMethod(_SERVICE + "Compact", self.compact),
        ]

    def put(self, calls: list[UnaryCall]) -> None:
        """Validates and proposes Put calls."""
        self._prefetch.begin_batch()
        propose, max_request_bytes = self._proposer.propose, self._max_request_bytes
        for connection, stream, _, message in calls:
            try:
                request = parse_put(message)
            except DecodeError:
                connection.fail(stream, errors.MALFORMED_REQUEST)
                continue
            error = None if isinstance(request, PlainPut) else check_put(request)
            if error is None and len(message) > max_request_bytes:
                error = errors.REQUEST_TOO_LARGE
            if error is not None:
                connection.fail(stream, error)
            elif isinstance(request, PlainPut) or not (request.prev_kv or request.ignore_value):
                propose(RequestKind.PUT, message, request, connection, stream)
            else:
                self._propose_estimated(RequestKind.PUT, message, request, connection, stream)
        self._proposer.flush()

    def range(self, calls: list[UnaryCall]) -> None:
        """Serves Range calls. Linearizable ones wait on the read barrier."""
        if not self._reads.is_open:
            calls = self._defer_linearizable(calls)
        self._serve_ranges(calls)

    def _defer_linearizable(self, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Returns the serializable Range calls, which can be served now, and schedules the
        linearizable ones to be served once the read barrier releases them.
        """
        serializable: list[UnaryCall] = []
        linearizable: list[UnaryCall] = []
        for call in calls:
            (serializable if _is_serializable(call[3]) else linearizable).append(call)
        if linearizable:

            def done(error: Exception | None) -> None:
                if error is None:
                    self._serve_ranges(linearizable)
                    return
                status = errors.status_of(error)
                for connection, stream, _, _ in linearizable:
                    connection.fail(stream, status)

            self._reads.wait(ReadScope.KEYS, done)
        return serializable

    def _serve_ranges(self, calls: list[UnaryCall], is_prefetched: bool = False) -> None:
        """Serves a batch of Range calls from the local keyspace. A call that must wait for the
        disk is served again later, with `is_prefetched`.
        """
        if self._auth_store.enabled:
            calls = self._authenticator.authorize_reads(_RANGE_PATH, calls, self._authorize_range)
        keyspace = self._keyspace
        prefetch, large_bytes = self._prefetch, 0
        prefetch.begin_batch()
        header = self._headers.encode(keyspace.revision)
        for connection, stream, head, message in calls:
            size = len(message)
            # Most reads are point reads. Recognizing them by their bytes (see `_KEY_FIELD_TAG`)
            # saves a third of their cost.
            try:
                if (
                    size > 2
                    and message[0] == _KEY_FIELD_TAG
                    and message[1] == size - 2 < _ONE_BYTE_VARINT_LIMIT
                ):
                    key = message[2:]
                elif (
                    size > 4
                    and message[0] == _KEY_FIELD_TAG
                    and message[1] == size - 4 < _ONE_BYTE_VARINT_LIMIT
                    and message[-2:] == _SERIALIZABLE_FIELD
                ):
                    key = message[2:-2]
                else:
                    self._serve_general_range(connection, stream, head, message, is_prefetched)
                    continue
                encoded_kv = keyspace.get_cached(key)
                if encoded_kv is None and keyspace.is_live(key):
                    if not is_prefetched and not prefetch.may_read_now():
                        self._prefetch_range((connection, stream, head, message), [key])
                        continue
                    encoded_kv = keyspace.get(key)
            except CorruptBackendError as error:
                keyspace.report_corruption(error)
                connection.fail(stream, errors.CORRUPT)
                continue
            if encoded_kv is None:
                connection.reply(stream, header)
            elif len(encoded_kv) <= _MAX_POINT_READ_BYTES or (
                (large_bytes := large_bytes + len(encoded_kv)) <= _MAX_BATCH_RESPONSE_BYTES
                and not self._memory.is_tight
            ):
                connection.reply(stream, header + encoded_kv + b"\x20\x01")
            else:
                self._serve_general_range(connection, stream, head, message, True)
                continue
            keyspace.counters.ranges += 1

    def _prefetch_range(self, call: UnaryCall, keys: list[bytes]) -> None:
        client, stream, head, message = call
        flow, resume = self._flow_of(client, head), partial(self._serve_ranges, [call], True)
        self._prefetch.add(WaitingCall(client, stream, message, flow, keys, resume))

    def _authorize_range(self, identity: AuthIdentity | None, message: bytes) -> None:
        """Raises `AuthError` if `identity` may not read the keys of the serialized RangeRequest
        `message`. An invalid request raises nothing here; validation rejects it later.
        """
        size = len(message)
        if (
            size > 2
            and message[0] == _KEY_FIELD_TAG
            and message[1] == size - 2 < _ONE_BYTE_VARINT_LIMIT
        ):
            self._auth_store.check(identity, READ, message[2:], b"")
            return
        try:
            request = RangeRequest.FromString(message)
        except DecodeError:
            return
        if check_range(request) is None:
            self._authorizer.check_range(identity, request)

    def _new_reservation(self, client: ClientIdentity, head: RequestHeaders) -> Reservation:
        return Reservation(self._memory, self._flow_of(client, head))

    def _flow_of(self, client: ClientIdentity, head: RequestHeaders) -> Flow:
        user = self._authenticator.user_of(client, head) if self._auth_store.enabled else ""
        return user, getattr(client, "remote", "")

    def _serve_general_range(
        self,
        connection: UnaryClient,
        stream: int,
        head: RequestHeaders,
        message: bytes,
        is_prefetched: bool,
    ) -> None:
        if not connection.may_build_large_response(stream):
            connection.defer(
                stream, partial(self._serve_ranges, [(connection, stream, head, message)])
            )
            return
        try:
            request = RangeRequest.FromString(message)
        except DecodeError:
            connection.fail(stream, errors.MALFORMED_REQUEST)
            return
        error = check_range(request)
        if error is not None:
            connection.fail(stream, error)
            return
        if (
            not is_prefetched
            and self._keyspace.disk.is_slow
            and (keys := self._prefetch.awaited_keys(request))
        ):
            self._prefetch_range((connection, stream, head, message), keys)
            return
        started_at = time.monotonic()

        def done(response: bytes) -> None:
            connection.reply(stream, response)
            self._slow_log.log_if_slow(request, started_at, len(response))

        keyspace, reservation = self._keyspace, self._new_reservation(connection, head)
        store = self._auth_store
        authorized_at = store.revision if store.enabled else -1

        def begin() -> ReadSteps:
            # This may run much later, and reads the revision of that time.
            if store.enabled and store.revision != authorized_at:
                self._authorizer.check_range(
                    self._authenticator.identify_call(connection, head), request
                )
            header = self._headers.encode(keyspace.revision)
            return read_range(keyspace, request, header, reservation.take)

        IncrementalRead(
            begin, connection, stream, done, keyspace.report_corruption, reservation
        ).start()

    def _open_range_stream(self, stream: ServerStream) -> "_RangeStream":
        return _RangeStream(
            stream,
            self._keyspace,
            self._headers,
            self._reads,
            self._authorize_range_stream,
            self._new_reservation(stream.connection, stream.head),
        )

    def _authorize_range_stream(self, stream: ServerStream, request: RangeRequest) -> None:
        if self._auth_store.enabled:
            try:
                self._authorizer.check_range(self._authenticator.identify_stream(stream), request)
            except AuthError as error:
                self._authenticator.report_denial(stream, error, request)
                raise

    def delete_range(self, calls: list[UnaryCall]) -> None:
        """Validates and proposes DeleteRange calls."""
        self._prefetch.begin_batch()
        for connection, stream, message, request in parse_calls(
            calls, DeleteRangeRequest.FromString
        ):
            error = check_delete_range(request)
            if error is None and len(message) > self._max_request_bytes:
                error = errors.REQUEST_TOO_LARGE
            if error is None:
                self._propose_estimated(
                    RequestKind.DELETE_RANGE, message, request, connection, stream
                )
            else:
                connection.fail(stream, error)

    def txn(self, calls: list[UnaryCall]) -> None:
        """Validates Txn calls, serves the read-only ones locally, and proposes the others to Raft.

        A read-only transaction whose compares cover many keys is proposed too.
        """
        self._prefetch.begin_batch()
        propose = self._proposer.propose
        max_request_bytes, max_txn_ops = self._max_request_bytes, self._max_txn_ops
        for connection, stream, _, message in calls:
            # Like `parse_txn`, but a message that would be slow to parse is rejected first.
            plan: ParsedTxn | None = parse_fast_path_txn(message, max_txn_ops)
            if plan is None:
                if len(message) > SMALL_TXN_BYTES and has_too_many_fields(message, max_txn_ops):
                    connection.fail(stream, errors.TOO_MANY_OPS)
                    continue
                try:
                    plan = TxnPlan(TxnRequest.FromString(message))
                except DecodeError:
                    connection.fail(stream, errors.MALFORMED_REQUEST)
                    continue
            error = check_txn(plan, max_txn_ops) if isinstance(plan, TxnPlan) else None
            if error is not None:
                connection.fail(stream, error)
            elif isinstance(plan, TxnPlan) and plan.read_only:
                if has_large_compares(self._keyspace, plan):
                    self._propose_estimated(RequestKind.TXN, message, plan, connection, stream)
                elif plan.serializable or self._reads.is_open:
                    self._read_only_txn(connection, stream, message, plan)
                else:
                    self._reads.wait(
                        ReadScope.KEYS,
                        partial(self._on_txn_read_index, connection, stream, message, plan),
                    )
            elif len(message) > max_request_bytes:
                connection.fail(stream, errors.REQUEST_TOO_LARGE)
            elif isinstance(plan, TxnPlan) or (
                isinstance(plan, CompareAndPut)
                and (
                    self._keyspace.size_of(plan.failure_read_key) > UNRESERVED_BYTES + len(message)
                    or self._prefetch.awaited_keys(plan)
                )
            ):
                self._propose_estimated(RequestKind.TXN, message, plan, connection, stream)
            else:
                propose(RequestKind.TXN, message, plan, connection, stream)
        self._proposer.flush()

    def _propose_estimated(
        self,
        kind: int,
        message: bytes,
        request: EstimatedWrite,
        connection: UnaryClient,
        stream: int,
        is_prefetched: bool = False,
    ) -> None:
        """Proposes a request whose cost depends on the keys that it covers, once there is memory
        for its response and its values are cached. After that nothing may wait, because the log
        does not.
        """
        if not is_prefetched and (keys := self._prefetch.awaited_keys(request)):
            resume = partial(self._propose_deferred, kind, message, connection, stream)
            self._prefetch.add(
                WaitingCall(connection, stream, message, flow_of(connection), keys, resume)
            )
            return
        work, size = estimate_write(self._keyspace, request)
        if size <= UNRESERVED_BYTES:
            self._proposer.propose(kind, message, request, connection, stream, work)
            return
        size *= _WRITE_RESPONSE_COPIES
        if not self._memory.has_room(size) and not connection.may_build_large_response(stream):
            connection.defer(
                stream, partial(self._propose_deferred, kind, message, connection, stream)
            )
            return
        propose = partial(self._proposer.propose, kind, message, request)
        serve_with_memory(
            self._memory, size, connection, stream, lambda caller: propose(caller, stream, work)
        )

    def _propose_deferred(
        self, kind: int, message: bytes, client: UnaryClient, stream: int
    ) -> None:
        self._propose_estimated(kind, message, REQUEST_PARSERS[kind](message), client, stream, True)

    def _on_txn_read_index(
        self,
        connection: UnaryClient,
        stream: int,
        message: bytes,
        plan: TxnPlan,
        error: Exception | None,
    ) -> None:
        if error is None:
            self._read_only_txn(connection, stream, message, plan)
        else:
            connection.fail(stream, errors.status_of(error))

    def _read_only_txn(
        self,
        connection: UnaryClient,
        stream: int,
        message: bytes,
        parsed: TxnPlan | None,
        is_prefetched: bool = False,
    ) -> None:
        if not connection.may_build_large_response(stream):
            # It waits unparsed, because only the message is accounted for.
            connection.defer(
                stream, partial(self._read_only_txn, connection, stream, message, None)
            )
            return
        plan = parsed or TxnPlan(TxnRequest.FromString(message))
        if not is_prefetched and (keys := self._prefetch.awaited_keys(plan)):
            resume = partial(self._read_only_txn, connection, stream, message, None, True)
            self._prefetch.add(
                WaitingCall(connection, stream, message, flow_of(connection), keys, resume)
            )
            return
        keyspace, reservation = self._keyspace, Reservation(self._memory, flow_of(connection))

        def begin() -> ReadSteps:
            if self._auth_store.enabled:
                self._authorizer.check_txn(identity_of(connection), plan)
            header = self._headers.encode(keyspace.revision)
            return read_only_txn(keyspace, plan, header, reservation.take)

        reply = partial(connection.reply, stream)
        IncrementalRead(
            begin, connection, stream, reply, keyspace.report_corruption, reservation
        ).start()

    def compact(self, calls: list[UnaryCall]) -> None:
        """Proposes Compact calls. With `physical`, the response waits for physical compaction."""
        for connection, stream, message, request in parse_calls(
            calls, CompactionRequest.FromString
        ):
            caller: Responder = connection
            if request.physical:
                caller = _PhysicalCompactionWaiter(connection, self._compactor)
            self._proposer.propose(RequestKind.COMPACT, message, request, caller, stream)


def _is_serializable(message: bytes) -> bool:
    """Returns whether a RangeRequest skips the read barrier: it is serializable or invalid."""
    size = len(message)
    if (
        size > 2
        and message[0] == _KEY_FIELD_TAG
        and message[1] == size - 2 < _ONE_BYTE_VARINT_LIMIT
    ):
        return False  # a point read without options
    try:
        request = RangeRequest.FromString(message)
    except DecodeError:
        return True  # it fails immediately with the parse error
    return request.serializable or check_range(request) is not None


_STREAM_SORT_UNSUPPORTED: Final = Status(
    Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders"
)
_STREAM_FILTER_UNSUPPORTED: Final = Status(
    Code.UNIMPLEMENTED, "RangeStream does not support revision filters"
)


_STREAMABLE_SORT_ORDERS: Final = {
    (RangeRequest.ASCEND, RangeRequest.KEY),
    *((RangeRequest.NONE, target) for target in RangeRequest.SortTarget.values()),
}


def _check_range_stream(request: RangeRequest) -> Status | None:
    error = check_range(request)
    if error is None and (request.sort_order, request.sort_target) not in _STREAMABLE_SORT_ORDERS:
        error = _STREAM_SORT_UNSUPPORTED
    if error is None and has_revision_filters(request):
        error = _STREAM_FILTER_UNSUPPORTED
    return error


class _RangeStream:
    """The handler of a RangeStream call, which sends chunks as fast as the client reads them."""

    def __init__(
        self,
        stream: ServerStream,
        keyspace: Keyspace,
        headers: ResponseHeaderCache,
        reads: ReadBarrier,
        check: Callable[[ServerStream, RangeRequest], None],
        reservation: Reservation,
    ) -> None:
        """`check` raises `AuthError` if the stream's user may not read the range."""
        self._stream, self._keyspace, self._headers = stream, keyspace, headers
        self._authorize, self._reservation = check, reservation
        self._request: RangeRequest | None = None
        self._reads = reads
        self._chunks: ReadSteps | None = None
        self._is_chunk_scheduled = self._closed = False

    def message(self, data: bytes) -> None:
        if self._request is not None:
            return
        try:
            self._request = request = RangeRequest.FromString(data)
        except DecodeError:
            self._stream.finish(errors.MALFORMED_REQUEST)
            return
        error = _check_range_stream(request)
        if error is not None:
            self._stream.finish(error)
            return
        if request.serializable:
            self._start_read(None)
        else:
            self._reads.wait(ReadScope.KEYS, self._start_read)

    def _start_read(self, read_error: Exception | None) -> None:
        if read_error is not None:
            self._stream.finish(errors.status_of(read_error))
        elif not self._closed:
            self._chunks = self._read()
            self._is_chunk_scheduled = True
            current_read_scheduler().start(self._reservation.flow, self._send_next_chunk)

    def _read(self) -> ReadSteps:
        """The first step may run much later, and reads the revision of that time."""
        request = self._request
        assert request is not None
        self._authorize(self._stream, request)
        header = self._headers.encode(self._keyspace.revision)
        return (
            yield from read_range(
                self._keyspace, request, header, self._reservation.take, self._send
            )
        )

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        self._closed = True
        self._chunks = None
        self._reservation.release()

    def writable(self) -> None:
        self._schedule_next_chunk()

    def _schedule_next_chunk(self) -> None:
        if not self._is_chunk_scheduled:
            self._is_chunk_scheduled = True
            current_read_scheduler().schedule_next_step(
                self._reservation.flow, self._send_next_chunk
            )

    def _send_next_chunk(self) -> None:
        """Sends the next chunk of the range's keys. If the client is not reading, it sends nothing,
        and is scheduled again once the stream is writable.
        """
        self._is_chunk_scheduled = False
        if self._chunks is None:
            return
        is_congested = self._stream.congested
        self._reservation.set_client_paced(is_congested)
        if is_congested:
            return
        try:
            next(self._chunks)
        except StopIteration as finished:
            self.closed()
            self._send(finished.value)
            self._stream.finish()
        except MemoryUnavailableError:
            self._chunks = None
            self._reservation.wait(partial(self._start_read, None), lambda: not self._closed)
        except (KeyspaceError, AuthError, ResponseTooLargeError) as error:
            self.closed()
            self._stream.finish(errors.status_of(error))
        except CorruptBackendError as error:
            self.closed()
            self._keyspace.report_corruption(error)
            self._stream.finish(errors.CORRUPT)
        except Exception as unexpected:
            self.closed()
            report_internal_error(unexpected)
            self._stream.finish(errors.INTERNAL)
        else:
            self._schedule_next_chunk()

    def _send(self, response: bytes) -> None:
        self._stream.send(b"\x0a", varint(len(response)), response)


class _PhysicalCompactionWaiter:
    """Delays the response to a Compact call until physical compaction has finished."""

    def __init__(self, caller: Responder, compactor: Compactor) -> None:
        self._caller, self._compactor = caller, compactor
        self.identity = identity_of(caller)
        self.identify = getattr(caller, "identify", None)
        self.remote = getattr(caller, "remote", "")

    def reply(self, tag: int, message: bytes, /) -> None:
        self._compactor.call_when_finished(
            lambda: self._caller.reply(tag, message), lambda _: self.fail(tag, errors.CORRUPT)
        )

    def fail(self, tag: int, status: Status, /) -> None:
        self._caller.fail(tag, status)

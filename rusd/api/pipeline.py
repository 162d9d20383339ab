"""The general path of a request: every wait between its service and its response, in order.

A request may have to wait for ReadIndex, for its client to read, for event loop time, for the disk
and for memory. During any of these waits, the client may cancel the call or the user may lose a
permission. If each RPC handled that itself, they would disagree, so they share one path (decision
0022). Point gets and writes of a known cost take shortcuts (`api/kv.py`), and some RPCs, such as
Status and Watch, do not use this path.

`Pipeline._serve_read` and `Pipeline._serve_write` are that path, with numbered steps. They are
generators (`runtime/steps.py`) that yield where they wait, so a call that need not wait runs
through them at once, without an asyncio task. An RPC describes its read with a `Read`, and each
call's state is a `Call`. Cancelling a call unwinds its generator from whichever wait it is in.

Before a call gets here, `wire/` has parsed and dispatched it within its connection's share of the
event loop's time, and `api/interceptors.py` has admitted it. Afterwards, its response counts
towards the memory budget until the client has read it. A client that stalls while others lack
memory is disconnected.

For example, a client sends a linearizable Range of many keys to a follower. Its response needs
100 MiB of a 256 MiB memory budget, of which other clients use 150 MiB:

1. The call waits for the read barrier: ReadIndex, and this member applying the log up to there.
2. If auth is enabled, the user's permission for the range is checked.
3. If the connection is already building 8 large responses, the call waits for one of them.
4. If other calls are queued, or have used up their share of this event loop iteration (at most
   5 ms), the call waits for its turn.
5. The read starts at revision 500, and estimates its size from its first 16 KiB. Reservations may
   fill only 208 MiB of the budget, so the read drops what it has built and waits. Once the usage is
   down to 108 MiB, it gets its 100 MiB. The permission is checked again, and the read starts over
   at the current revision, say 520. That is still linearizable, because the client has seen nothing
   of the first attempt. The read yields about every millisecond until the response is complete.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message

from rusd.api import errors
from rusd.api.authenticator import Authenticator
from rusd.api.batch import BatchHandler, each_request
from rusd.auth.errors import AuthError
from rusd.auth.simple_tokens import TokenAheadError
from rusd.config.go_literals import format_duration
from rusd.mvcc.execution.prefetch import load_values
from rusd.mvcc.execution.read_set import uncached_keys
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.execution.write_estimate import (
    EstimatedWrite,
    check_work_limit,
    estimate_write,
    may_exceed_work_limit,
)
from rusd.mvcc.store.disk_reader import MAX_FETCHED_BYTES, MAX_FETCHED_ROWS
from rusd.mvcc.store.errors import BackendError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.proposer import Proposer
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb.rpc_pb2 import RangeRequest
from rusd.runtime.fair_semaphore import FairSemaphore
from rusd.runtime.log import Logger
from rusd.runtime.log.throttle import LogThrottle
from rusd.runtime.steps import Scheduler, StartOperation, Steps, Task, wait_for
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.apply import REQUEST_PARSERS
from rusd.wire.grpc import Code, Status
from rusd.wire.memory_budget import (
    UNRESERVED_BYTES,
    MemoryBudget,
    MemoryUnavailableError,
    Reservation,
)
from rusd.wire.service import (
    AuthIdentity,
    ObservedClient,
    UnaryCall,
)
from rusd.wire.streamed_call import StreamedCall

R = TypeVar("R")
T = TypeVar("T")

Response: TypeAlias = bytes | Message
"""A serialized response, or a message that lacks only the header of the current revision."""

MAX_RUNNING_SCANS: Final = 4
"""How many scans of one RPC, such as HashKV, may run at once (see `Read.scan_slots`)."""
_MAX_STREAM_PAUSE_S: Final = 5.0
"""A streaming read whose client reads nothing for this long releases its memory and its RocksDB
iterators, which keep deleted database files on disk. It resumes when the client reads.
"""
_WRITE_RESPONSE_COPIES: Final = 3
"""How many copies of a write's response are in memory while the response is built."""


class RejectedError(Exception):
    """Fails a call with `status`."""

    def __init__(self, status: Status) -> None:
        self.status = status


class _ClientStalledError(Exception):
    """Unwinds a streaming read, which starts again when its client reads."""


class Call(Generic[R]):
    """One call in the pipeline, whose request has the type `R`."""

    def __init__(
        self,
        call: UnaryCall,
        request: R,
        parse: Callable[[bytes], R],
        reservation: Reservation,
        now: float,
    ) -> None:
        self.client, self.tag, self.head, self.message = call
        self.reservation = reservation
        """The call's part of the memory budget. Call `take` on it before a large allocation."""
        self.flow = reservation.flow
        self.started_at = now
        self.identity = self.client.identity
        """The user, as of the last permission check."""
        self.authorize: Callable[[AuthIdentity | None, R], None] | None = None
        self.authorized_revision: int | None = None
        """The auth revision of the last successful permission check, or None before the first."""
        self.progress: Any = None
        """The position of a streaming read, or None until it has sent something. `Read.execute`
        sets it, and must continue from there if it is started again.
        """
        self._request: R | None = request
        self._parse = parse

    @property
    def request(self) -> R:
        if self._request is None:
            self._request = self._parse(self.message)
        return self._request

    def drop_request(self) -> None:
        """Frees the parsed request before a long wait, because the memory budget counts a waiting
        call by the size of its serialized `message`. `request` parses the message again when
        needed.
        """
        self._request = None

    def wait_for_stream(self) -> Steps[None]:
        """Pauses while a stream's client is behind. If the call holds memory meanwhile, raises
        `_ClientStalledError` after `_MAX_STREAM_PAUSE_S`.
        """
        while isinstance(self.client, StreamedCall) and self.client.stream.congested:
            timeout_s = _MAX_STREAM_PAUSE_S if self.reservation.size_bytes else None
            if not (yield from wait_for(partial(self.client.wait_until_writable, timeout_s))):
                raise _ClientStalledError
            yield None


@dataclass(frozen=True, slots=True, kw_only=True)
class Read(Generic[R]):
    """Describes a read-only RPC to the pipeline: how to parse, check and execute its requests."""

    parse: Callable[[bytes], R]
    validate: Callable[[R], Status | None] = lambda _: None
    scope: Callable[[Call[R]], ReadScope | None] = lambda _: None
    """Returns which acknowledged writes the call must see, for the read barrier. None skips the
    barrier, and serves this member's state as it is.
    """
    authorize: Callable[[AuthIdentity | None, R], None] = lambda _identity, _request: None
    """Raises `AuthError` if the request needs more than its RPC's `Access`, such as permission for
    its keys, and the user lacks that. It is called only while auth is enabled.
    """
    execute: Callable[[Call[R]], Steps[Response] | Response]
    """Computes the response. It is called again, from the start, after the call has waited for
    memory, and after a stream's client has stalled.
    """
    is_small: Callable[[R], bool] = lambda _: False
    """Returns whether the response is known to be small, so that the call need not wait behind the
    large responses of its connection.
    """
    scan_slots: FairSemaphore | None = None
    """Limits how many of the RPC's calls run at once. It is for scans that can take minutes: if
    those reserved memory instead, other calls could wait that long for it.
    """


class Pipeline:
    """Serves all reads and writes that no shortcut takes."""

    def __init__(
        self,
        *,
        proposer: Proposer,
        keyspace: Keyspace,
        barrier: ReadBarrier,
        headers: ResponseHeaderEncoder,
        authenticator: Authenticator,
        memory: MemoryBudget,
        slow_request_s: float,
        log: Logger,
        throttle: LogThrottle,
        has_leader: Callable[[], bool],
    ) -> None:
        """`slow_request_s` is --warning-unary-request-duration."""
        self._proposer = proposer
        self.keyspace = keyspace
        self.barrier = barrier
        self.headers = headers
        self.authenticator = authenticator
        self.memory = memory
        self._slow_request_s = slow_request_s
        self._log = log
        self._throttle = throttle
        self._has_leader = has_leader
        self.scheduler = Scheduler(keyspace.now)
        self.disk_slots = FairSemaphore(MAX_FETCHED_BYTES)
        self.waiting: dict[Call[Any], Task] = {}
        """The calls that have paused and are not finished."""
        self._tasks = BackgroundTasks()

    # --- the steps that every read and every write goes through, in order --------------------

    def _serve_read(self, call: Call[R], read: Read[R]) -> Steps[bytes]:
        # 1. A linearizable read waits until this member has applied all acknowledged writes.
        if (scope := read.scope(call)) is not None:
            yield from wait_for(partial(self.barrier.wait, scope))

        # 2. A caller without permission is rejected now, before its call can occupy a queue. If its
        # simple token is newer than this member's state, the member first catches up.
        try:
            self._authorize(call)
        except TokenAheadError as ahead:
            yield from wait_for(partial(self.authenticator.wait_for_token, ahead.index))
            self._authorize(call)

        # 3. A call whose response may be large waits while its connection already has several large
        # responses in progress, or while its client leaves too many earlier ones unread. This
        # bounds the memory that one connection can use.
        if not read.is_small(call.request):
            yield from self._wait_for_client(call)

        # 4. If the read will fetch its values without yielding to the event loop, they are loaded
        # into the cache first, so that a slow disk does not block the loop. A read of a long range
        # skips this, and loads its values in batches while it runs.
        yield from self._wait_for_time(call)
        yield from self._prefetch(call)

        # 5. The read runs in steps, and reserves memory as it finds out its size. If too little is
        # free, it drops what it has built, waits in fair order until that much is reserved, and
        # starts again, possibly at a later revision. So no call waits for memory while it holds
        # some.
        while True:
            try:
                if read.scan_slots is None:
                    return (yield from self._execute(call, read))
                return (yield from read.scan_slots.run(call.flow, self._execute(call, read)))
            except MemoryUnavailableError:
                call.drop_request()
            except _ClientStalledError:
                call.reservation.release()
                continue
            yield call.reservation.wait

    def _execute(self, call: Call[R], read: Read[R]) -> Steps[bytes]:
        yield from self._wait_for_time(call)
        yield from call.wait_for_stream()
        # Permissions are checked here, after the last wait, so that they hold at the revision that
        # is read. A streaming read that has already sent data (`progress` is set) may continue
        # after its token expires, so `_reauthorize` checks only its user's permissions.
        if call.progress is None:
            # Safety: the user may have lost the permission while the call waited, so check again.
            self._authorize(call)
        else:
            self._reauthorize(call)
        response = read.execute(call)
        if not isinstance(response, (bytes, Message)):
            response = yield from response
            # Safety: other requests ran while this read yielded, so its user may have lost the
            # permission, and the read may have seen data that was written after that. Check the
            # permission again before the response is sent.
            self._reauthorize(call)
        if isinstance(response, bytes):
            return response
        return self.header() + response.SerializeToString()

    def _serve_write(self, call: Call[EstimatedWrite], kind: int) -> Steps[None]:
        """Gets the cached values and the memory that a write needs, and then proposes the write.

        All waiting comes before the proposal, because a write that waited in the Raft log would
        delay all later ones. The state machine checks permissions when it applies the write.
        """
        # 1. A transaction that would delay other writes for too long is rejected. A rejection tells
        # the client something about the data in its ranges. So, like a read, `_check_work_limit`
        # first waits until this member is up to date, and checks the user's permission.
        if isinstance(call.request, TxnPlan) and may_exceed_work_limit(self.keyspace, call.request):
            yield from self._check_work_limit(call)

        # 2. The values that the write reads are loaded into the cache, so that applying the write
        # does not wait for the disk.
        yield from self._prefetch(call)

        # 3. Memory for a large response is reserved now, because applying the write cannot wait for
        # it. The reservation is released when the response is passed to the client's connection.
        client = call.client
        key_count, size = estimate_write(self.keyspace, call.request)
        if size > UNRESERVED_BYTES:
            reservation = call.reservation
            if not self.memory.has_room(size * _WRITE_RESPONSE_COPIES):
                yield from self._wait_for_client(call)
                key_count, size = estimate_write(self.keyspace, call.request)
            try:
                reservation.take(size * _WRITE_RESPONSE_COPIES)
            except MemoryUnavailableError:
                yield reservation.wait
            client = ObservedClient(client, lambda _: reservation.release())

        # 4. The write is proposed, and leaves the pipeline. The slow-request log line here covers
        # only the waits before the proposal: `EntryApplier` logs the write if committing or
        # applying it is slow.
        if self.waiting.pop(call, None) is not None:
            self._log_if_slow(call, response_bytes=size)
        self._proposer.propose(kind, call.message, call.request, client, call.tag, key_count)

    # --- the checks and waits that `_serve_read` and `_serve_write` use ----------------------

    def _authorize(self, call: Call[R]) -> None:
        store = self.authenticator.store
        if store.enabled and call.authorize and call.authorized_revision != store.revision:
            if call.identity is None or call.identity.revision < store.revision:
                identity = self.authenticator.identify_call(call.client, call.head)
                call.identity = identity or call.identity
            call.authorize(call.identity, call.request)
            call.authorized_revision = store.revision

    def _check_work_limit(self, call: Call[Any]) -> Steps[None]:
        call.drop_request()
        yield from wait_for(partial(self.barrier.wait, ReadScope.KEYS))
        yield from self._wait_for_time(call)
        call.authorize = self.authenticator.authorizer.check_txn
        self._authorize(call)
        yield from check_work_limit(self.keyspace, call.request)

    def _wait_for_client(self, call: Call[R]) -> Steps[None]:
        if not call.client.may_build_large_response(call.tag):
            call.drop_request()
            yield partial(call.client.defer, call.tag)

    def _wait_for_time(self, call: Call[R]) -> Steps[None]:
        if not self.scheduler.has_time():
            call.drop_request()
            yield None

    def _prefetch(self, call: Call[R]) -> Steps[None]:
        """Loads the call's uncached values in rounds, on threads if the disk is slow."""
        keys = uncached_keys(self.keyspace, call.request)
        for loaded in range(0, len(keys), MAX_FETCHED_ROWS):
            if loaded:
                yield None
                keys = uncached_keys(self.keyspace, call.request)
            # Each round of this loop loads at most `MAX_FETCHED_ROWS` keys, and the next round
            # lists the uncached keys again. Drop the rest now, because the memory budget does not
            # count this list while the call waits for the disk.
            del keys[MAX_FETCHED_ROWS:]
            if self.disk_slots.free <= 0:
                call.drop_request()
            size = sum(map(self.keyspace.size_of, keys))
            weight = max(size, MAX_FETCHED_BYTES * len(keys) // MAX_FETCHED_ROWS)
            yield from self.disk_slots.run(call.flow, self._load(call, keys), weight)

    def _load(self, call: Call[R], keys: list[bytes]) -> Steps[None]:
        yield from self._wait_for_time(call)
        yield from load_values(self.keyspace, keys)

    # --- starting, cancelling and finishing a call -------------------------------------------

    def _start(self, call: Call[R], steps: Steps[bytes | None]) -> None:
        task = self.scheduler.create_task(call.flow, self._respond(call, steps))
        task.run_step()
        if not task.is_done:
            self.waiting[call] = task
            call.client.call_on_cancel(call.tag, partial(self._cancel, call, errors.CANCELED))

    def _respond(self, call: Call[R], steps: Steps[bytes | None]) -> Steps[None]:
        try:
            if (response := (yield from steps)) is not None:
                self._finish(call, response)
        except Exception as error:
            status = self._status_of(call, error)
        else:
            return
        if call in self.waiting:
            # A failed read barrier fails all calls that wait for it, which can be thousands. Send
            # their errors in time slices, or they would block the event loop together.
            yield from self._wait_for_time(call)
        self._finish(call, status)

    def _cancel(self, call: Call[R], status: Status) -> None:
        """Unwinds a call from whichever wait it is in."""
        if (task := self.waiting.get(call)) is not None:
            task.cancel()
            self._finish(call, status)

    def _finish(self, call: Call[R], outcome: bytes | Status) -> None:
        self.waiting.pop(call, None)
        call.reservation.release()
        if isinstance(outcome, bytes):
            call.client.reply(call.tag, outcome)
            self._log_if_slow(call, response_bytes=len(outcome))
        else:
            call.client.fail(call.tag, outcome)
            self._log_if_slow(call, response_bytes=0, failure=outcome)

    def _status_of(self, call: Call[R], error: Exception) -> Status:
        if isinstance(error, AuthError) and isinstance(call.client, StreamedCall):
            self.authenticator.report_denial(call.client.stream, error, call.request)
        if isinstance(error, errors.CLIENT_ERRORS):
            # The read barrier raises one exception object in many calls. Drop its traceback, which
            # would otherwise keep the frames and requests of all those calls in memory.
            return errors.status_of(error.with_traceback(None))
        if isinstance(error, RejectedError):
            return error.status
        if isinstance(error, TokenAheadError):
            return errors.INVALID_AUTH_TOKEN
        if isinstance(error, BackendError):
            self.keyspace.report_read_error(error)
            return errors.backend_status(error)
        context = {"message": "a read failed", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)
        return errors.INTERNAL

    def _log_if_slow(
        self, call: Call[R], *, response_bytes: int, failure: Status | None = None
    ) -> None:
        took_s = self.keyspace.now() - call.started_at
        if took_s > self._slow_request_s:
            # The request's keys are logged only for an authenticated user, or while auth is
            # disabled. An unauthenticated client must not be able to fill the log with its keys.
            is_known = call.identity is not None or not self.authenticator.store.enabled
            write: Callable[..., None] = self._log.warn
            if failure is not None and (failure.code == Code.UNAVAILABLE or not self._has_leader()):
                # During an outage many calls fail. Rate-limit these log lines, because one per
                # call would bury the lines that show the outage's cause.
                write = partial(self._throttle.event, "warn", "failed call", error=failure.message)
            write(
                "request stats",
                took=format_duration(took_s),
                expected_duration=format_duration(self._slow_request_s),
                method=call.head.path,
                remote=call.client.remote,
                response_size=response_bytes,
                **_log_fields(call.request if is_known else None),
            )

    # --- called by the services --------------------------------------------------------------

    def read(self, read: Read[R], unary: UnaryCall, request: R | None = None) -> None:
        """Validates and serves a read. `request` is its message, if that is already parsed."""
        client, tag, head, message = unary
        try:
            request = read.parse(message) if request is None else request
        except DecodeError:
            client.fail(tag, errors.MALFORMED_REQUEST)
            return
        if (rejection := read.validate(request)) is not None:
            # If a unary call's request and auth token are both invalid, the error names the
            # token. Only Range needs this check, because its token is normally checked later, after
            # ReadIndex. Other unary reads had their token checked on arrival.
            is_unary = not isinstance(client, StreamedCall)
            if is_unary and self.authenticator.has_invalid_token(client, head):
                rejection = errors.INVALID_AUTH_TOKEN
            client.fail(tag, rejection)
            return
        call = Call(unary, request, read.parse, self._new_reservation(unary), self.keyspace.now())
        call.authorize = read.authorize
        self._start(call, self._serve_read(call, read))

    def write(self, kind: int, unary: UnaryCall, request: EstimatedWrite) -> None:
        """Proposes a valid request of a `RequestKind` whose cost depends on the stored keys."""
        call = Call(
            unary, request, REQUEST_PARSERS[kind], self._new_reservation(unary), self.keyspace.now()
        )
        self._start(call, self._serve_write(call, kind))

    def proposing(self, kind: int) -> BatchHandler:
        """Returns a handler that proposes each request of a `RequestKind` as it is."""

        def propose(call: UnaryCall, request: object) -> None:
            client, tag, _, message = call
            self._proposer.propose(kind, message, request, client, tag)

        return each_request(REQUEST_PARSERS[kind], propose)

    def _new_reservation(self, unary: UnaryCall) -> Reservation:
        client, _, head, _ = unary
        identity = client.identity
        user = self.authenticator.user_of(client, head) if identity is None else identity.user
        return Reservation(self.memory, (user, client.remote))

    def wait(self, call: Call[R], start: StartOperation) -> Steps[Any]:
        """Pauses a `Read.execute` until the operation that `start` begins has finished. Returns the
        operation's result, or raises its error.

        Raises `AuthError` if the caller has lost its permission meanwhile.
        """
        return self._resume_after(call, wait_for(start))

    def run(
        self,
        call: Call[R],
        operation: Callable[[], Coroutine[Any, Any, T]],
        slots: FairSemaphore | None = None,
    ) -> Steps[T]:
        """Like `wait`, for a coroutine function. The coroutine is cancelled with the call.

        With `slots`, it runs in one of them, and must not wait for memory.
        """
        steps = self._tasks.run(operation)
        return self._resume_after(call, steps if slots is None else slots.run(call.flow, steps))

    def _resume_after(self, call: Call[R], wait: Steps[T]) -> Steps[T]:
        result = yield from wait
        yield from self._wait_for_time(call)
        self._reauthorize(call)
        return result

    def send(self, call: Call[R], *parts: bytes) -> Steps[None]:
        """Sends a message of a streaming read, and pauses until the next one may be built. The
        client decides how long that takes, so the permissions are checked again.
        """
        assert isinstance(call.client, StreamedCall)
        call.client.stream.send(*parts)
        yield None
        yield from call.wait_for_stream()
        # Safety: the user may have lost the permission while the call waited for its client to
        # read, so check again before the next message is built.
        self._reauthorize(call)

    def _reauthorize(self, call: Call[R]) -> None:
        if call.identity is not None and call.identity.revision == call.authorized_revision:
            # This call has already passed a permission check, and may continue even if its token
            # has expired since. Update its identity to the current auth revision, so that
            # `_authorize` checks the user's current permissions but not the token.
            call.identity = self.authenticator.store.identity(call.identity.user)
        self._authorize(call)

    def header(self) -> bytes:
        """Returns the encoded response header at the current revision."""
        return self.headers.encode(self.keyspace.revision)

    def close(self) -> None:
        """Fails the unfinished calls, whose open reads would keep the database locked."""
        for call in list(self.waiting):
            self._cancel(call, errors.STOPPED)


def _log_fields(request: object) -> dict[str, Any]:
    if isinstance(request, RangeRequest):
        names = "key", "range_end", "limit", "revision", "count_only"
        return {name: getattr(request, name) for name in names}
    if isinstance(request, TxnPlan) and (ranges := request.required_permissions()):
        _, key, range_end, _ = ranges[0]
        return {"key": key, "range_end": range_end, "ranges": len(ranges)}
    return {}

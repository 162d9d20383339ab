"""Batches the gRPC calls that arrive in one event loop iteration, and their responses.

Each unary method has one queue of complete calls, shared by all connections. The first call of an
iteration schedules one callback. That callback passes each method its batch, and then flushes the
responses with one write per connection.

Clients control how many requests arrive in an iteration. Each phase (frame parsing, unary calls,
stream messages) therefore has a time slice, and work that does not fit waits for the next
iteration.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final, Protocol

from rusd.wire.call_stats import CallStats
from rusd.wire.grpc import Code, Status
from rusd.wire.latency import LatencyRecorder
from rusd.wire.round_robin import RoundRobinScheduler
from rusd.wire.service import UnaryCall, UnaryClient, UnaryMethod

_CANCELLED: Final = Status(Code.CANCELLED)

CallTracer = Callable[[bytes, list[UnaryCall]], list[UnaryCall]]
"""Takes a method path and a batch of calls, and returns the calls with the traced ones wrapped."""
CallObserver = Callable[[bytes, list[UnaryCall], list[UnaryCall]], list[UnaryCall]]
"""Takes a method path, a batch of calls as they arrived, and the same calls as wrapped so far.
Returns the last of these, and may wrap them further.
"""


class Flushable(Protocol):
    """A connection that buffers its output until the dispatcher flushes it."""

    def flush(self) -> None:
        """Writes the buffered bytes to the transport."""

    def abort(self) -> None:
        """Closes the connection immediately. Called if `flush` raises."""


class _MethodQueue:
    """The queue of complete calls of one unary method that are waiting to be dispatched."""

    __slots__ = ("calls", "max_batch_size", "method")

    def __init__(self, method: UnaryMethod) -> None:
        self.method = method
        self.calls: list[UnaryCall] = []
        self.max_batch_size = 4 * _MIN_BATCH_LIMIT
        """How many calls the service can start in one time slice, estimated from earlier
        batches.
        """


_MIN_BATCH_LIMIT: Final = 32
"""The adaptive batch size limit never falls below this number of calls."""


class BatchDispatcher:
    """Dispatches unary calls in batches and flushes connections, once per event loop iteration."""

    TIME_SLICE_S: Final = 0.004
    """Time per event loop iteration for dispatching unary calls."""

    def __init__(
        self,
        methods: Sequence[UnaryMethod],
        log: logging.Logger,
        tracer: CallTracer | None = None,
        latency: LatencyRecorder | None = None,
    ) -> None:
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._queues: list[_MethodQueue] = []
        self.batches: dict[bytes, list[UnaryCall]] = {}
        """The queue of complete calls for each method path. Routers keep references to these lists,
        so they are only changed in place.
        """
        self.frame_scheduler = RoundRobinScheduler(self.wake)
        """Schedules the connections that have unparsed frames."""
        self.message_scheduler = RoundRobinScheduler(self.wake)
        """Schedules the connections and requests that have undelivered stream messages."""
        self.stats = CallStats()
        self._encoded_paths: dict[str, bytes] = {}
        self.latency = latency
        """Records call latencies, or None if they are not measured."""
        self.tracer = tracer
        """Wraps calls so that their responses are reported to the tracer, or None if tracing is
        off.
        """
        self.gate: Callable[[str, list[UnaryCall]], list[UnaryCall]] | None = None
        """The admission check, or None to admit all calls. It takes a method path and its calls,
        and returns those that may proceed. It fails the others, or keeps them and passes them to
        `requeue` later.
        """
        self.observers: list[CallObserver] = []
        self._methods: dict[str, UnaryMethod] = {}
        self._requeued: dict[str, list[UnaryCall]] = {}
        self._withdrawn: set[tuple[object, int]] = set()
        self._dirty_connections: list[Flushable] = []
        self._running = False
        self._scheduled = False
        self.register(methods)

    def register(self, methods: Sequence[UnaryMethod]) -> None:
        """Adds unary methods. Call it before the routers that use `batches` are created."""
        for method in methods:
            batch, path = _MethodQueue(method), method.path.encode()
            self._queues.append(batch)
            self.batches[path] = batch.calls
            self._encoded_paths[method.path], self._methods[method.path] = path, method

    def set_gate(self, gate: Callable[[str, list[UnaryCall]], list[UnaryCall]] | None) -> None:
        """Installs the admission check for unary calls. None removes it, and with it its cost."""
        self.gate = gate

    def add_observer(self, observer: CallObserver) -> None:
        """Shows each batch of new unary calls to `observer`, until `remove_observer`."""
        self.observers.append(observer)

    def remove_observer(self, observer: CallObserver) -> None:
        """Removes an observer. Raises ValueError if it was not added."""
        self.observers.remove(observer)

    def wake(self) -> None:
        """Schedules the dispatch callback, unless it is already scheduled."""
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._run)

    def requeue(self, path: str, call: UnaryCall) -> None:
        """Requeues a call that the admission check had held back, and that it will check again.

        The call is not counted again, and its trace and latency still start at its arrival.
        """
        self._requeued.setdefault(path, []).append(call)
        self.wake()

    def withdraw(self, connection: UnaryClient, stream_id: int) -> None:
        """Cancels a call whose stream has closed, if it has not been dispatched yet."""
        self._withdrawn.add((connection, stream_id))
        self.wake()

    def mark_dirty(self, connection: Flushable) -> None:
        """Registers a connection for the next flush. Call this at most once between flushes."""
        self._dirty_connections.append(connection)
        if not self._running:
            self.wake()

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Runs `callback` in the next event loop iteration."""
        self._loop.call_soon(callback)

    def call_later(self, delay: float, callback: Callable[[], None]) -> None:
        """Runs `callback` after `delay` seconds."""
        self._loop.call_later(delay, callback)

    def _run(self) -> None:
        self._scheduled = False
        self._running = True
        try:
            if self._requeued:
                requeued, self._requeued = self._requeued, {}
                for path, calls in requeued.items():
                    self._dispatch_batch(self._methods[path], calls, requeued=True)
            if self._dispatch_queued():
                self.frame_scheduler.run()
            else:
                # Dispatch the queued calls before parsing any more.
                self.frame_scheduler.exhaust_slice()
                self.wake()
            self.message_scheduler.run()
        finally:
            self._running = False
            self.flush()

    def _dispatch_queued(self) -> bool:
        """Dispatches queued calls for one time slice. Returns False if some remain queued."""
        deadline, has_backlog = 0.0, False
        for index, batch in enumerate(self._queues):
            if not batch.calls:
                continue
            now = monotonic()
            if not deadline:
                deadline = now + self.TIME_SLICE_S
            elif now >= deadline:
                # Start the next iteration with the methods that were skipped in this one.
                self._queues = self._queues[index:] + self._queues[:index]
                has_backlog = True
                break
            calls = batch.calls[: batch.max_batch_size]
            del batch.calls[: batch.max_batch_size]
            self._dispatch_batch(batch.method, calls)
            if len(calls) >= _MIN_BATCH_LIMIT:
                calls_per_slice = int(len(calls) * self.TIME_SLICE_S / (monotonic() - now + 1e-6))
                batch.max_batch_size = max(
                    _MIN_BATCH_LIMIT, min(calls_per_slice, 2 * batch.max_batch_size)
                )
            if batch.calls:
                has_backlog = True
        if self._withdrawn:
            if has_backlog:
                self._drop_withdrawn()
            self._withdrawn.clear()
        return not has_backlog

    def _drop_withdrawn(self) -> None:
        """Removes the withdrawn calls from the queues, and fails them with CANCELLED."""
        for batch in self._queues:
            if batch.calls:
                remaining = self._without_withdrawn(batch.calls)
                self.stats.started[self._encoded_paths[batch.method.path]] += len(
                    batch.calls
                ) - len(remaining)
                batch.calls[:] = remaining

    def _dispatch_batch(
        self, method: UnaryMethod, calls: list[UnaryCall], *, requeued: bool = False
    ) -> None:
        path, stats = self._encoded_paths[method.path], self.stats
        stats.batches[path] += 1
        try:
            if not requeued:
                stats.started[path] += len(calls)
                if self._withdrawn and not (calls := self._without_withdrawn(calls)):
                    return
                arrived = calls
                if self.tracer is not None:
                    calls = self.tracer(path, calls)
                for observer in self.observers:
                    calls = observer(path, arrived, calls)
                if self.latency is not None:
                    calls = self.latency.time_calls(path, calls)
            if self.gate is not None and not (calls := self.gate(method.path, calls)):
                return
            method.handle(calls)
        except Exception:
            self._log.exception("handler failed", extra={"path": method.path})
            for connection, stream_id, _, _ in calls:
                connection.fail(stream_id, Status(Code.INTERNAL, "internal error"))

    def _without_withdrawn(self, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Returns the calls that were not withdrawn, and fails the others with CANCELLED."""
        remaining = []
        for call in calls:
            connection, stream_id = call[0], call[1]
            if (connection, stream_id) in self._withdrawn:
                connection.fail(stream_id, _CANCELLED)
            else:
                remaining.append(call)
        return remaining

    def flush(self) -> None:
        """Flushes all dirty connections. It may be called early, to send completed responses
        sooner.
        """
        # A flush can mark more connections: a handler's `writable` may send on another connection.
        while self._dirty_connections:
            dirty, self._dirty_connections = self._dirty_connections, []
            for connection in dirty:
                try:
                    connection.flush()
                except Exception:
                    # Keep going, so that the other connections are still flushed.
                    self._log.exception("connection failed")
                    connection.abort()

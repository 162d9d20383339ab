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

from rusd.wire.call_stats import Tally
from rusd.wire.grpc import Code, Status
from rusd.wire.latency import Timer
from rusd.wire.round_robin import Rotation
from rusd.wire.service import Call, Client, UnaryMethod

_CANCELLED: Final = Status(Code.CANCELLED)

CallTracer = Callable[[bytes, list[Call]], list[Call]]
"""Takes a method path and a batch of calls, and returns the calls with the traced ones wrapped."""
CallObserver = Callable[[bytes, list[Call], list[Call]], list[Call]]
"""Takes a method path, a batch of calls as they arrived, and the same calls as wrapped so far.
Returns the last of these, and may wrap them further.
"""


class Flushable(Protocol):
    """A connection that buffers its output until the dispatcher flushes it."""

    def flush(self) -> None:
        """Writes the buffered bytes to the transport."""

    def abort(self) -> None:
        """Closes the connection immediately. Called if `flush` raises."""


class _Batch:
    """The queue of complete calls of one unary method that are waiting to be dispatched."""

    __slots__ = ("calls", "method", "most")

    def __init__(self, method: UnaryMethod) -> None:
        self.method = method
        self.calls: list[Call] = []
        self.most = 4 * _FEW
        """How many calls the service can start in one time slice, estimated from earlier
        batches.
        """


_FEW: Final = 32
"""The adaptive batch size limit never falls below this number of calls."""


class Turn:
    """Dispatches unary calls in batches and flushes connections, once per event loop iteration."""

    SLICE: Final = 0.004
    """Time per event loop iteration for dispatching unary calls."""

    def __init__(
        self,
        methods: Sequence[UnaryMethod],
        log: logging.Logger,
        tracer: CallTracer | None = None,
        timer: Timer | None = None,
    ) -> None:
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._batches: list[_Batch] = []
        self.batches: dict[bytes, list[Call]] = {}
        """The queue of complete calls for each method path. Routers keep references to these lists,
        so they are only changed in place.
        """
        self.frames = Rotation(self.wake)
        """Schedules the connections that have unparsed frames."""
        self.messages = Rotation(self.wake)
        """Schedules the connections and requests that have undelivered stream messages."""
        self.tally = Tally()
        self._counted: dict[str, bytes] = {}
        self.timer = timer
        """Records call latencies, or None if they are not measured."""
        self.tracer = tracer
        """Wraps calls so that their responses are reported to the tracer, or None if tracing is
        off.
        """
        self.gate: Callable[[str, list[Call]], list[Call]] | None = None
        """The admission check, or None to admit all calls. It takes a method path and its calls,
        and returns those that may proceed. It fails the others, or keeps them and passes them to
        `requeue` later.
        """
        self.observers: list[CallObserver] = []
        self._methods: dict[str, UnaryMethod] = {}
        self._returned: dict[str, list[Call]] = {}
        self._withdrawn: set[tuple[object, int]] = set()
        self._dirty: list[Flushable] = []
        self._running = False
        self._scheduled = False
        self.register(methods)

    def register(self, methods: Sequence[UnaryMethod]) -> None:
        """Adds unary methods. Call it before the routers that use `batches` are created."""
        for method in methods:
            batch, path = _Batch(method), method.path.encode()
            self._batches.append(batch)
            self.batches[path] = batch.calls
            self._counted[method.path], self._methods[method.path] = path, method

    def set_gate(self, gate: Callable[[str, list[Call]], list[Call]] | None) -> None:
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

    def add(self, path: str, call: Call) -> None:
        """Requeues a call that the admission check had held back, and that it will check again.

        The call is not counted again, and its trace and latency still start at its arrival.
        """
        self._returned.setdefault(path, []).append(call)
        self.wake()

    def withdraw(self, connection: Client, stream_id: int) -> None:
        """Cancels a call whose stream has closed, if it has not been dispatched yet."""
        self._withdrawn.add((connection, stream_id))
        self.wake()

    def mark(self, connection: Flushable) -> None:
        """Registers a connection for the next flush. Call this at most once between flushes."""
        self._dirty.append(connection)
        if not self._running:
            self.wake()

    def later(self, callback: Callable[[], None]) -> None:
        """Runs `callback` in the next event loop iteration."""
        self._loop.call_soon(callback)

    def after(self, delay: float, callback: Callable[[], None]) -> None:
        """Runs `callback` after `delay` seconds."""
        self._loop.call_later(delay, callback)

    def _run(self) -> None:
        self._scheduled = False
        self._running = True
        try:
            if self._returned:
                returned, self._returned = self._returned, {}
                for path, calls in returned.items():
                    self._handle(self._methods[path], calls, returned=True)
            if self._begin():
                self.frames.serve()
            else:
                # Dispatch the queued calls before parsing any more.
                self.frames.hold()
                self.wake()
            self.messages.serve()
        finally:
            self._running = False
            self.flush()

    def _begin(self) -> bool:
        """Dispatches queued calls for one time slice. Returns False if some remain queued."""
        until, behind = 0.0, False
        for number, batch in enumerate(self._batches):
            if not batch.calls:
                continue
            now = monotonic()
            if not until:
                until = now + self.SLICE
            elif now >= until:
                # Start the next iteration with the methods that were skipped in this one.
                self._batches = self._batches[number:] + self._batches[:number]
                behind = True
                break
            calls = batch.calls[: batch.most]
            del batch.calls[: batch.most]
            self._handle(batch.method, calls)
            if len(calls) >= _FEW:
                fitting = int(len(calls) * self.SLICE / (monotonic() - now + 1e-6))
                batch.most = max(_FEW, min(fitting, 2 * batch.most))
            if batch.calls:
                behind = True
        if self._withdrawn:
            if behind:
                self._drop_withdrawn()
            self._withdrawn.clear()
        return not behind

    def _drop_withdrawn(self) -> None:
        """Removes the withdrawn calls from the queues, and fails them with CANCELLED."""
        for batch in self._batches:
            if batch.calls:
                wanted = self._still_wanted(batch.calls)
                self.tally.started[self._counted[batch.method.path]] += len(batch.calls) - len(
                    wanted
                )
                batch.calls[:] = wanted

    def _handle(self, method: UnaryMethod, calls: list[Call], *, returned: bool = False) -> None:
        path, tally = self._counted[method.path], self.tally
        tally.batches[path] += 1
        try:
            if not returned:
                tally.started[path] += len(calls)
                if self._withdrawn and not (calls := self._still_wanted(calls)):
                    return
                arrived = calls
                if self.tracer is not None:
                    calls = self.tracer(path, calls)
                for observer in self.observers:
                    calls = observer(path, arrived, calls)
                if self.timer is not None:
                    calls = self.timer.time(path, calls)
            if self.gate is not None and not (calls := self.gate(method.path, calls)):
                return
            method.handle(calls)
        except Exception:
            self._log.exception("handler failed", extra={"path": method.path})
            for connection, stream_id, _, _ in calls:
                connection.fail(stream_id, Status(Code.INTERNAL, "internal error"))

    def _still_wanted(self, calls: list[Call]) -> list[Call]:
        """Returns the calls that were not withdrawn, and fails the others with CANCELLED."""
        wanted = []
        for call in calls:
            connection, stream_id = call[0], call[1]
            if (connection, stream_id) in self._withdrawn:
                connection.fail(stream_id, _CANCELLED)
            else:
                wanted.append(call)
        return wanted

    def flush(self) -> None:
        """Flushes all dirty connections. It may be called early, to send completed responses
        sooner.
        """
        # A flush can mark more connections: a handler's `writable` may send on another connection.
        while self._dirty:
            dirty, self._dirty = self._dirty, []
            for connection in dirty:
                try:
                    connection.flush()
                except Exception:
                    # Keep going, so that the other connections are still flushed.
                    self._log.exception("connection failed")
                    connection.abort()

"""One turn of the event loop: requests that arrive in it are handled together, and the answers are
written together.

Each unary method has one list of complete requests, for all connections. The first request of a
turn schedules one callback. The callback gives each method its requests, then writes the answers,
once for each connection.

Clients decide how many requests a turn has. So each of its parts (parsing, unary calls, messages of
streams) has a slice of time, and what does not fit waits for the next turn.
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
"""Takes a method's path and its calls. Returns the calls, with traced ones wrapped."""
CallObserver = Callable[[bytes, list[Call], list[Call]], list[Call]]
"""Takes a method's path, its calls as they arrived, and the same calls as wrapped so far. Returns
the latter, and may wrap them further."""


class Flushable(Protocol):
    """A connection that has bytes to write at the end of a turn."""

    def flush(self) -> None:
        """Write them."""

    def abort(self) -> None:
        """Give up the connection."""


class _Batch:
    """The requests of one unary method that have arrived."""

    __slots__ = ("calls", "method", "most")

    def __init__(self, method: UnaryMethod) -> None:
        self.method = method
        self.calls: list[Call] = []
        self.most = 4 * _FEW
        """Calls that the service can begin in a slice, by the time that it took before."""


_FEW: Final = 32
"""So many calls of a method always begin together."""


class Turn:
    """The calls and the connections of the present turn."""

    SLICE: Final = 0.004
    """Seconds that one turn spends on beginning unary calls."""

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
        """The lists that collect complete requests, by path. Always the same list objects."""
        self.frames = Rotation(self.wake)
        """Connections with frames that were not parsed."""
        self.messages = Rotation(self.wake)
        """Connections and requests with messages, for streaming calls, that were not handled."""
        self.tally = Tally()
        self._counted: dict[str, bytes] = {}
        self.timer = timer
        """Measures the time that calls take; None if calls are not timed."""
        self.tracer = tracer
        """Traces calls: takes a method's path and its calls, and returns the same calls, with
        connections that report the answers to the tracer. None if calls are not traced."""
        self.gate: Callable[[str, list[Call]], list[Call]] | None = None
        """Takes a method's path and its calls, and returns the calls that may go on to the service.
        The gate answers the others, or keeps them, and gives them to `add` later. None lets all
        calls pass."""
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
        """Schedule this turn's callback: a batch has calls, or a connection has bytes to write."""
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._run)

    def add(self, path: str, call: Call) -> None:
        """Handles a call that the gate has kept, after asking the gate again. The call is not
        counted again, and its trace and time go on from its arrival.
        """
        self._returned.setdefault(path, []).append(call)
        self.wake()

    def withdraw(self, connection: Client, stream_id: int) -> None:
        """The stream of this call is gone: if its service does not have the call yet, drop it."""
        self._withdrawn.add((connection, stream_id))
        self.wake()

    def mark(self, connection: Flushable) -> None:
        """`connection` has bytes to write. Call it once a turn."""
        self._dirty.append(connection)
        if not self._running:
            self.wake()

    def later(self, callback: Callable[[], None]) -> None:
        """Call `callback` in a following turn."""
        self._loop.call_soon(callback)

    def after(self, delay: float, callback: Callable[[], None]) -> None:
        """Call `callback` in `delay` seconds."""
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
                # Calls that have arrived come before further ones.
                self.frames.hold()
                self.wake()
            self.messages.serve()
        finally:
            self._running = False
            self.flush()

    def _begin(self) -> bool:
        """Hand the calls that have arrived to their services. False if some have to wait."""
        until, behind = 0.0, False
        for number, batch in enumerate(self._batches):
            if not batch.calls:
                continue
            now = monotonic()
            if not until:
                until = now + self.SLICE
            elif now >= until:
                # The next turn begins with the methods that had no time in this one.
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
        """Answers the withdrawn calls among those that wait."""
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
        """The calls that were not withdrawn. Withdrawn calls are answered with CANCELLED."""
        wanted = []
        for call in calls:
            connection, stream_id = call[0], call[1]
            if (connection, stream_id) in self._withdrawn:
                connection.fail(stream_id, _CANCELLED)
            else:
                wanted.append(call)
        return wanted

    def flush(self) -> None:
        """Write the bytes of all marked connections. Can be called before the end of the turn, to
        send complete answers early.
        """
        # A flush can mark more connections: a handler's `writable` may send on another connection.
        while self._dirty:
            dirty, self._dirty = self._dirty, []
            for connection in dirty:
                try:
                    connection.flush()
                except Exception:
                    # The other connections must still be written.
                    self._log.exception("connection failed")
                    connection.abort()

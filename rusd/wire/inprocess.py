"""Calls the server's gRPC methods from inside the process, for the JSON gateway and services.

These calls take the same path as calls from network clients, including the admission interceptor.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Protocol, TypeAlias

from rusd.wire.call_stats import Tally
from rusd.wire.dispatcher import Turn
from rusd.wire.grpc import Code, Status
from rusd.wire.service import RequestHead, StreamHandler, StreamMethod

_DEADLINE_EXCEEDED: Final = Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
_NO_ANSWER: Final = Status(Code.INTERNAL, "the call finished without a response")

Answered: TypeAlias = Callable[["bytes | Status"], None]
"""Callback that receives a unary call's response message or error status, exactly once."""

_SHORTEST: Final = 0.0001
"""No call completes faster than this, so a call with a shorter timeout is not dispatched."""


class Origin:
    """The identity of an in-process caller. Services use it in place of a connection."""

    __slots__ = ("common_name", "remote")

    def __init__(self, common_name: str | None = None, remote: str = "") -> None:
        self.common_name = common_name
        """The common name in the caller's client certificate, or None."""
        self.remote = remote
        """The caller's address and port, or "" if unknown."""


class Receiver(Protocol):
    """Receives the response messages and final status of an in-process streaming call."""

    @property
    def congested(self) -> bool:
        """Whether the caller cannot accept more messages. It calls
        `InProcessStream.notify_writable` when it can again.
        """

    def message(self, data: bytes, /) -> None:
        """Receives one response message."""

    def finished(self, status: Status | None, /) -> None:
        """Receives the call's final status, or None for OK. Not called after `cancel`."""


class Handle(Protocol):
    """A handle for cancelling an in-flight in-process call."""

    def cancel(self) -> None:
        """Cancels the call. No response is delivered afterwards."""


class Loopback:
    """A gRPC channel to the server's own unary and streaming methods, without a socket."""

    def __init__(self, turn: Turn, streams: Mapping[bytes, StreamMethod]) -> None:
        self._turn, self._streams = turn, dict(streams)
        self.rotation = turn.messages
        """Shares event loop time among callers that send many messages on a stream."""

    @property
    def dispatcher(self) -> Turn:
        """The dispatcher that handles this channel's unary calls."""
        return self._turn

    def register(self, streams: Iterable[StreamMethod]) -> None:
        """Adds streaming methods. Unary methods are registered with the dispatcher."""
        self._streams.update({method.path.encode(): method for method in streams})

    def knows(self, path: bytes) -> bool:
        """Returns whether the server has a method with this path."""
        return path in self._turn.batches or path in self._streams

    def call(
        self, head: RequestHead, message: bytes, answered: Answered, origin: Origin | None = None
    ) -> Handle:
        """Calls the method `head.path` with one request, and passes the response to
        `on_response`.
        """
        if head.path in self._streams:
            stream = self.stream(head, _Once(answered), origin)
            stream.message(message)
            stream.half_close()
            return stream
        call = _Call(answered, origin, head.path, self._turn.tally)
        if head.timeout is not None:
            call.expire_in(head.timeout)
            if head.timeout < _SHORTEST:
                return call  # it expires before a service could handle it
        self._turn.batches[head.path].append((call, 0, head, message))
        self._turn.wake()
        return call

    async def in_turn(self, work: Callable[[], None]) -> None:
        """Runs `work`, which sends stream messages, as soon as the scheduler has time for it."""
        if self.rotation.has_time():
            work()
            return
        waiting = _Waiting(work)
        self.rotation.wait(waiting)
        await waiting.done

    def stream(
        self, head: RequestHead, receiver: Receiver, origin: Origin | None = None
    ) -> LoopbackStream:
        """Starts a call to the streaming method `head.path`."""
        turn, timer = self._turn, self._turn.timer
        ended = None if timer is None else timer.began(head.path)
        stream = LoopbackStream(head, receiver, origin or Origin(), turn.tally, ended)
        stream.open(self._streams[head.path])
        return stream


class _Waiting:
    """A function queued in the round-robin scheduler. It is skipped if its task is cancelled."""

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def handle_next(self) -> bool:
        if not self.done.done():
            try:
                self._work()
            except Exception as error:
                self.done.set_exception(error)
            else:
                self.done.set_result(None)
        return False


class _Call(Origin):
    """An in-process unary call. The service responds to it as it would to a connection."""

    __slots__ = ("_answered", "_path", "_tally", "_timer")

    def __init__(
        self, answered: Answered, origin: Origin | None, path: bytes, tally: Tally
    ) -> None:
        origin = origin or Origin()
        super().__init__(origin.common_name, origin.remote)
        self._path, self._tally = path, tally
        tally.inside[path] += 1
        self._answered: Answered | None = answered
        self._timer: asyncio.TimerHandle | None = None

    def expire_in(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._expire)

    def _expire(self) -> None:
        self._finish(_DEADLINE_EXCEEDED, Code.DEADLINE_EXCEEDED)

    def may_make(self, _stream_id: int) -> bool:
        return True  # an in-process caller applies no backpressure

    def wants(self, _stream_id: int) -> bool:
        return self._answered is not None

    def defer(self, _stream_id: int, again: Callable[[], None]) -> None:
        again()

    def reply(self, _stream_id: int, message: bytes) -> None:
        self._finish(message, Code.OK)

    def fail(self, _stream_id: int, status: Status) -> None:
        self._finish(status, status.code)

    def cancel(self) -> None:
        if self._answered is not None:
            self._answered = _forget
            self._finish(_NO_ANSWER, Code.CANCELLED)

    def _finish(self, answer: bytes | Status, code: int) -> None:
        answered, self._answered = self._answered, None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if answered is not None:
            self._tally.inside[self._path] -= 1
            self._tally.ended(self._path, code)
            answered(answer)


def _forget(_: bytes | Status) -> None:
    pass


class LoopbackStream:
    """An in-process streaming call: both the service's `ServerStream` and the caller's handle."""

    def __init__(
        self,
        head: RequestHead,
        receiver: Receiver,
        origin: Origin,
        tally: Tally,
        ended: Callable[[], None] | None,
    ) -> None:
        """`on_finished` is called when the call finishes, for any reason."""
        self.head = head
        self._tally, self._ended = tally, ended
        tally.started[head.path] += 1
        tally.inside[head.path] += 1
        self._received = self._sent = 0
        self.connection = origin
        self.closed = False
        self.ending: Status | None = None
        """The status with which the service finished the call, or None if it has not."""
        self._receiver = receiver
        self._handler: StreamHandler | None = None
        self._timer: asyncio.TimerHandle | None = None

    # --- the service's end -------------------------------------------------------------------

    def send(self, *parts: bytes) -> None:
        if not self.closed:
            self._sent += 1
            self._receiver.message(b"".join(parts))

    def send_alike(self, starts: Sequence[bytes], rest: bytes) -> None:
        """Sends one message per prefix, each followed by the same suffix."""
        for start in starts:
            self.send(start, rest)

    def finish(self, status: Status | None = None) -> None:
        if not self.closed:
            self.ending, receiver = status or Status(Code.OK), self._receiver
            self._close(self.ending.code)
            receiver.finished(status)

    @property
    def congested(self) -> bool:
        return self._receiver.congested

    # --- the caller's end --------------------------------------------------------------------

    def open(self, method: StreamMethod) -> None:
        """Starts the call and its deadline timer."""
        if self.head.timeout is not None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self.head.timeout, self._expire)
        handler = method.open(self)
        if not self.closed:
            self._handler = handler

    def message(self, data: bytes) -> None:
        """Sends one message to the service."""
        if self._handler is not None:
            self._received += 1
            self._handler.message(data)

    def half_close(self) -> None:
        """Tells the service that the caller will send no more messages."""
        if self._handler is not None:
            self._handler.half_closed()

    def drained(self) -> None:
        """Tells the service that the caller accepts messages again."""
        if self._handler is not None:
            self._handler.writable()

    def cancel(self) -> None:
        """Cancels the call, and calls the handler's `closed`."""
        self._give_up(Code.CANCELLED)

    def _give_up(self, code: int) -> None:
        handler = self._handler
        if not self.closed:
            self._close(code)
            if handler is not None:
                handler.closed()

    def _expire(self) -> None:
        if not self.closed:
            receiver = self._receiver
            self._give_up(Code.DEADLINE_EXCEEDED)
            receiver.finished(_DEADLINE_EXCEEDED)

    def _close(self, code: int) -> None:
        self.closed = True
        self._tally.inside[self.head.path] -= 1
        self._tally.ended(self.head.path, code, self._received, self._sent)
        self._handler = None
        # The observer usually refers to this stream, so drop it to break the reference cycle.
        self._receiver = _NO_RECEIVER
        if self._ended is not None:
            self._ended()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _NoReceiver:
    """A no-op observer that replaces the real one after a stream has closed."""

    congested = False

    def message(self, data: bytes, /) -> None:
        pass

    def finished(self, status: Status | None, /) -> None:
        pass


_NO_RECEIVER: Final = _NoReceiver()


class _Once:
    """Adapts a streaming call that returns a single message to a unary response callback."""

    congested = False

    def __init__(self, answered: Answered) -> None:
        self._answered = answered
        self._message: bytes | None = None

    def message(self, data: bytes, /) -> None:
        self._message = data

    def finished(self, status: Status | None, /) -> None:
        if status is not None and status.code != Code.OK:
            self._answered(status)
        else:
            self._answered(_NO_ANSWER if self._message is None else self._message)

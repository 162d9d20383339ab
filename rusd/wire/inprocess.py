"""Calls of the server's own methods from inside the process, for the JSON gateway and services.
They are handled like calls from clients, so the gate sees them too.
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
_NO_ANSWER: Final = Status(Code.INTERNAL, "the call ended without an answer")

Answered: TypeAlias = Callable[["bytes | Status"], None]
"""Takes a unary call's answer: the message, or the error's status. Called once, at any time."""

_SHORTEST: Final = 0.0001
"""Seconds: in less time no call is answered."""


class Origin:
    """Takes the place of the connection for calls from inside the process."""

    __slots__ = ("common_name", "remote")

    def __init__(self, common_name: str | None = None, remote: str = "") -> None:
        self.common_name = common_name
        """The user that the caller's client certificate names."""
        self.remote = remote
        """The caller's address and port; empty when they are not known."""


class Receiver(Protocol):
    """The caller's side of a streaming call."""

    @property
    def congested(self) -> bool:
        """The caller takes no more messages until it has called `LoopbackStream.drained`."""

    def message(self, data: bytes, /) -> None:
        """One response message."""

    def finished(self, status: Status | None, /) -> None:
        """The call ended, None for OK. Not called after `cancel`."""


class Handle(Protocol):
    """A call under way."""

    def cancel(self) -> None:
        """Give up the call: its answer is no longer needed."""


class Loopback:
    """Makes calls of the methods that `turn` and `streams` have, by path."""

    def __init__(self, turn: Turn, streams: Mapping[bytes, StreamMethod]) -> None:
        self._turn, self._streams = turn, dict(streams)
        self.rotation = turn.messages
        """Shares the loop's time among those that have many messages for a stream."""

    @property
    def dispatcher(self) -> Turn:
        """The dispatcher that handles this channel's unary calls."""
        return self._turn

    def register(self, streams: Iterable[StreamMethod]) -> None:
        """Adds streaming methods. Unary methods are registered with the dispatcher."""
        self._streams.update({method.path.encode(): method for method in streams})

    def knows(self, path: bytes) -> bool:
        """Whether there is such a method."""
        return path in self._turn.batches or path in self._streams

    def call(
        self, head: RequestHead, message: bytes, answered: Answered, origin: Origin | None = None
    ) -> Handle:
        """Calls the method `head.path` with one message, for one answer."""
        if head.path in self._streams:
            stream = self.stream(head, _Once(answered), origin)
            stream.message(message)
            stream.half_close()
            return stream
        call = _Call(answered, origin, head.path, self._turn.tally)
        if head.timeout is not None:
            call.expire_in(head.timeout)
            if head.timeout < _SHORTEST:
                return call  # its time is over before a service could begin
        self._turn.batches[head.path].append((call, 0, head, message))
        self._turn.wake()
        return call

    async def in_turn(self, work: Callable[[], None]) -> None:
        """Does `work`, which sends messages, when the loop has time for it."""
        if self.rotation.has_time():
            work()
            return
        waiting = _Waiting(work)
        self.rotation.wait(waiting)
        await waiting.done

    def stream(
        self, head: RequestHead, receiver: Receiver, origin: Origin | None = None
    ) -> LoopbackStream:
        """Opens the streaming method `head.path`."""
        turn, timer = self._turn, self._turn.timer
        ended = None if timer is None else timer.began(head.path)
        stream = LoopbackStream(head, receiver, origin or Origin(), turn.tally, ended)
        stream.open(self._streams[head.path])
        return stream


class _Waiting:
    """Work that waits for its turn; it is dropped when its task is cancelled."""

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
    """A unary call, in the place of the connection on which the service answers."""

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
        return True  # the caller is in this process, and takes the whole answer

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
    """Both ends of a streaming call: the service's `ServerStream`, and the caller's handle."""

    def __init__(
        self,
        head: RequestHead,
        receiver: Receiver,
        origin: Origin,
        tally: Tally,
        ended: Callable[[], None] | None,
    ) -> None:
        """`ended` is called when the call ends, for any reason."""
        self.head = head
        self._tally, self._ended = tally, ended
        tally.started[head.path] += 1
        tally.inside[head.path] += 1
        self._received = self._sent = 0
        self.connection = origin
        self.closed = False
        self.ending: Status | None = None
        """How the service has finished the call."""
        self._receiver = receiver
        self._handler: StreamHandler | None = None
        self._timer: asyncio.TimerHandle | None = None

    # --- the service's end -------------------------------------------------------------------

    def send(self, *parts: bytes) -> None:
        if not self.closed:
            self._sent += 1
            self._receiver.message(b"".join(parts))

    def send_alike(self, starts: Sequence[bytes], rest: bytes) -> None:
        """A message for each start: the start and the rest."""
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
        """Begins the call."""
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
        """Says that no more messages come."""
        if self._handler is not None:
            self._handler.half_closed()

    def drained(self) -> None:
        """The caller takes messages again."""
        if self._handler is not None:
            self._handler.writable()

    def cancel(self) -> None:
        """Gives up the call; the handler's `closed` is called."""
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
        # The receiver usually refers to this stream: this breaks the cycle.
        self._receiver = _NO_RECEIVER
        if self._ended is not None:
            self._ended()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _NoReceiver:
    """The receiver of a stream that has ended: it ignores everything."""

    congested = False

    def message(self, data: bytes, /) -> None:
        pass

    def finished(self, status: Status | None, /) -> None:
        pass


_NO_RECEIVER: Final = _NoReceiver()


class _Once:
    """Takes the one answer of a streaming method."""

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

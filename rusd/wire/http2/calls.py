"""The open calls of one connection: their requests, answers, deadlines and ends. `Connection`
parses frames for `Calls`, which turns the services' answers into frames.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import islice
from time import monotonic
from typing import TYPE_CHECKING, Final

from rusd.wire.address import remote_address
from rusd.wire.grpc import Code, Status
from rusd.wire.http2.backpressure import WaitingCalls
from rusd.wire.http2.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    ConnectionFault,
    ErrorCode,
    StreamFault,
    frame,
    frame_head,
    rst_stream,
)
from rusd.wire.http2.inbound_flow import Incoming
from rusd.wire.http2.messages import PREFIX_BYTES, BodyReader, Refused
from rusd.wire.http2.outbound_flow import Outgoing
from rusd.wire.http2.responses import (
    OK_TRAILERS,
    RESPONSE_HEADERS,
    http_error,
    trailers,
    trailers_only,
)
from rusd.wire.http2.streams import (
    ABANDONED,
    ANSWERED,
    HELD,
    NEVER,
    OPENED,
    RECEIVING,
    WITH_SERVICE,
    OpenCall,
    Stream,
    Streams,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from rusd.wire.dispatcher import Turn
    from rusd.wire.http2.router import Opening
    from rusd.wire.limits import Limits

_STREAM_BYTES: Final = 1024
"""Memory of an open stream without its messages."""
_ENTRY_BYTES: Final = 100
"""Memory of an entry in the tables of streams."""
_DEADLINE_EXCEEDED: Final = Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
_INTERNAL_ERROR: Final = Status(Code.INTERNAL, "internal error")
_UNEXPECTED_END: Final = Status(Code.INTERNAL, "unexpected EOF")
_NO_MESSAGE: Final = Status(
    Code.INTERNAL, "grpc: a unary call must carry one message, received none"
)

# A unary answer is three frames: HEADERS, DATA with the message after its prefix, HEADERS. Between
# these parts of them comes the stream's id. To join such parts takes half as long as to pack them.
_BEGINNING: Final = frame_head(len(RESPONSE_HEADERS), HEADERS, END_HEADERS, 0)[:5]
_END: Final = frame_head(len(OK_TRAILERS), HEADERS, END_HEADERS | END_STREAM, 0)[:5]


def _around(size: int) -> tuple[bytes, bytes]:
    """What comes before and after the id in the DATA frame of a message of `size` bytes."""
    head = frame_head(size + PREFIX_BYTES, DATA, 0, 0)[:5]
    return RESPONSE_HEADERS + head, b"\0" + size.to_bytes(4, "big")


_SMALL: Final = [_around(size) for size in range(512)]


class _Closing:
    """A connection that is over, and has streams to close when its turn comes."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def handle_next(self) -> bool:
        return self._calls.close_some()


class _Expiring:
    """The calls of a connection whose deadline has passed. They end when their turn has come."""

    def __init__(self, calls: Calls, now: float) -> None:
        self._calls, self._now = calls, now
        self._due: list[int] | None = None

    def handle_next(self) -> bool:
        if self._due is None:
            self._due = self._calls.take_due(self._now)
        return self._calls.expire_some(self._due)


class Calls:
    """The open calls of one connection. For the services it is the `Client` of unary calls."""

    CLOSED_SLICE: Final = 50
    """Streams of a lost connection that are closed at a time. Each may have a task to cancel."""

    def __init__(
        self,
        turn: Turn,
        limits: Limits,
        log: logging.Logger,
        mark: Callable[[], None],
        expect: Callable[[float], None],
        holds: Callable[[int], None],
    ) -> None:
        """`mark` is called when a turn has its first bytes to write, `expect` with a deadline
        before all others, for `expire`, and `holds` with the bytes that wait for the client.
        """
        self.limits = limits
        self.transport: asyncio.Transport | None = None
        """None before the connection is made, and after it is lost."""
        self.outgoing = outgoing = Outgoing(mark, self._end, limits.send_ahead, holds)
        self.incoming = incoming = Incoming(outgoing, limits, holds)
        self.streams = streams = Streams(limits)
        self.waiting = WaitingCalls(streams, incoming, outgoing, limits)
        self.crowded = False
        """Too many calls are abandoned: no frame is parsed until some of them are answered."""
        self.next_deadline = NEVER
        """No call's deadline comes before this time (monotonic seconds)."""
        self._expect = expect
        self._calls = streams.calls
        self.congested: dict[Stream, None] = {}
        """Streams whose handlers are to be told when they may send again."""
        self._in_turn: dict[Stream, None] = {}
        """Streams with messages that wait for a later turn, in order."""
        self._going_on = False
        self._turn = turn
        self._log = log

    # --- for the services --------------------------------------------------------------------

    def reply(self, stream_id: int, message: bytes) -> None:
        """Answer a unary call with `message` and OK. Does nothing when the stream is gone."""
        call = self._calls.get(stream_id)
        size = len(message) + PREFIX_BYTES
        outgoing = self.outgoing
        if (
            call is None
            or call.state != WITH_SERVICE
            or size > outgoing.simple
            or size > outgoing.window
            or isinstance(call, Stream)
        ):
            stream = self._answered(stream_id)
            if stream is not None:
                stream.send(message)
                stream.finish()
            return
        del self._calls[stream_id]
        outgoing.window -= size
        number = stream_id.to_bytes(4, "big")
        size = len(message)
        head, prefix = _SMALL[size] if size < len(_SMALL) else _around(size)
        outgoing.pieces += (
            _BEGINNING,
            number,
            head,
            number,
            prefix,
            message,
            _END,
            number,
            OK_TRAILERS,
        )
        if not outgoing.dirty:
            outgoing.dirty = True
            outgoing.mark()

    def fail(self, stream_id: int, status: Status) -> None:
        """Answer a unary call with an error. Does nothing when the stream is gone."""
        if (stream := self._answered(stream_id)) is not None:
            stream.finish(status)

    def _answered(self, stream_id: int) -> Stream | None:
        """The stream of a unary call that its service answers now; None when it is gone."""
        streams, call = self.streams, self._calls.get(stream_id)
        if call is not None and call.state == WITH_SERVICE:
            stream = self._promoted(stream_id, call)
            stream.state = ANSWERED
            return stream
        if call is not None and call.state == ABANDONED:
            del self._calls[stream_id]
            streams.abandoned -= 1
        if self.waiting.deferred:
            self.go_on_later()
        if self.crowded and streams.abandoned <= self.limits.streams:
            self.crowded = False
            self.outgoing.write(size=0)  # the connection parses the next frames after this turn
        return None

    def may_make(self, stream_id: int) -> bool:
        """Whether a service may make a long answer now; if not, it calls `defer`. This bounds the
        memory of one client's answers.
        """
        if not self.outgoing.waiting and len(self._calls) <= self.limits.long_replies:
            return True  # the usual case: so few calls need no record
        return self.waiting.may_make(stream_id)

    def wants(self, stream_id: int) -> bool:
        """Whether the client still waits for the answer to a unary call."""
        call = self._calls.get(stream_id)
        return self.transport is not None and (call is None or call.state != ABANDONED)

    def defer(self, stream_id: int, again: Callable[[], None]) -> None:
        """Call `again` when the client has read, and services have made, enough other answers."""
        if self.transport is not None:
            self.waiting.deferred[stream_id] = again

    @property
    def common_name(self) -> str | None:
        """The user that the client's certificate names; None if certificates do not name users."""
        transport = self.transport
        return transport.get_extra_info("common_name") if transport is not None else None

    @property
    def local(self) -> tuple[str, int] | None:
        """The server's own address and port on this connection."""
        transport = self.transport
        name = transport.get_extra_info("sockname") if transport is not None else None
        return (name[0], name[1]) if isinstance(name, tuple) else None

    @property
    def remote(self) -> str:
        """The client's address and port; empty when they are not known."""
        return remote_address(self.transport) if self.transport is not None else ""

    # --- requests ----------------------------------------------------------------------------

    def begin(self, stream_id: int, opening: Opening, now: float, *, end_stream: bool) -> None:
        """Begin a call whose headers are here. `end_stream`: nothing else comes."""
        head, method = opening.head, opening.method
        if method is None and end_stream:
            self.answer(stream_id, trailers_only(_NO_MESSAGE), end_stream=True)
            return
        if method is not None and self.streams.draining and not method.plain:
            # It could last. gRPC's clients try such a stream again elsewhere, and tell nobody.
            self.reset(stream_id, ErrorCode.REFUSED_STREAM)
            return
        if method is None:
            call = self._calls[stream_id] = OpenCall(opening, OPENED)
        else:
            call = stream = self.streams.add(Stream(self, stream_id, opening, RECEIVING))
        if head.timeout is not None:
            self.expire_at(now + head.timeout, call)
        if method is None:
            return
        if not method.plain:
            stream.begun = True
            self._turn.tally.started[head.path] += 1
            if self._turn.timer is not None:
                stream.began = monotonic()
        try:
            handler = method.open(stream)
        except Exception:
            self._log_failure(stream)
            self.abort(stream, _INTERNAL_ERROR)
            return
        if stream.closed or stream.ending is not None:
            stream.remote_closed = end_stream
            return
        stream.handler = handler
        if end_stream:
            self.end_request(stream)

    def answer(self, stream_id: int, block: bytes, *, end_stream: bool) -> None:
        """Send a whole response in one header block, on a stream that is not kept. `end_stream`:
        the client has ended its request.
        """
        self.outgoing.headers(stream_id, block, END_STREAM)
        if not end_stream:
            self._send_reset(stream_id, ErrorCode.NO_ERROR)

    def receiving(self, stream_id: int) -> Stream | None:
        """The open stream that a DATA or HEADERS frame is for; None to ignore the frame. Raises
        StreamFault or ConnectionFault (RFC 9113 section 5.1).
        """
        streams, call = self.streams, self._calls.get(stream_id)
        if call is not None and call.state != ABANDONED:
            if call.state == OPENED or (isinstance(call, Stream) and not call.remote_closed):
                return self._promoted(stream_id, call)
            raise StreamFault(ErrorCode.STREAM_CLOSED, "stream is half-closed")
        if streams.was_reset(stream_id):
            return None
        streams.check_not_idle(stream_id)
        raise ConnectionFault(ErrorCode.STREAM_CLOSED, "stream is closed")

    def sending(self, stream_id: int) -> Stream | None:
        """The open stream that a WINDOW_UPDATE frame is for; None to ignore the frame."""
        self.streams.check_not_idle(stream_id)
        call = self._calls.get(stream_id)
        if call is None or call.state == ABANDONED:
            return None
        return self._promoted(stream_id, call)

    def _promoted(self, stream_id: int, call: OpenCall) -> Stream:
        """The `Stream` of an open call, which is made if the call had none."""
        if isinstance(call, Stream):
            return call
        state = RECEIVING if call.state == OPENED else call.state
        stream = self.streams.add(Stream(self, stream_id, call.opening, state))
        stream.deadline = call.deadline
        return stream

    def receive(self, stream: Stream, data: bytes) -> None:
        """Take a part of a request's body; raises Refused."""
        reader = stream.reader
        if stream.batch is not None:
            reader.add(data)
            while (message := reader.take()) is not None:
                if stream.request is not None:
                    text = "grpc: a unary call must carry one message, received more"
                    raise Refused(Code.INTERNAL, text)
                stream.request = message
        elif stream.handler is not None:  # else the service needs no more of the request
            reader.add(data)
            self._handle(stream)
        if not stream.closed:
            self.incoming.keep(stream)

    def end_request(self, stream: Stream) -> None:
        """The client has ended its request; raises StreamFault if it is shorter than declared."""
        stream.remote_closed = True
        declared = stream.head.content_length
        if declared is not None and stream.body_bytes != declared:
            raise StreamFault(ErrorCode.PROTOCOL_ERROR, "body shorter than content-length")
        if stream.batch is None:
            if isinstance(stream.reader, BodyReader):
                stream.reader.ready = True
            self._handle(stream)
            return
        self.incoming.release(stream)
        if stream.reader.partial:
            self.abort(stream, _UNEXPECTED_END)
        elif stream.request is None:
            self.abort(stream, _NO_MESSAGE)
        elif self.waiting.full:
            stream.state = HELD
            self.waiting.hold(stream, len(stream.request))
        else:
            self._hand_over(stream)

    # Messages of streaming calls wait as bytes, in the stream's reader. They are handled as long as
    # the turn has time for them and the client reads the answers.

    def _handle(self, stream: Stream) -> None:
        """Handle the messages that have arrived on a stream; raises Refused."""
        while not stream.waits and stream.reader.ready and stream.handler is not None:
            if stream.unread:
                stream.waits = True
            elif self._turn.messages.has_time():
                self._handle_message(stream)
            else:
                stream.waits = True
                self.handle_later(stream)
        if stream.remote_closed and not stream.waits:
            self._handle_end(stream)

    def _handle_message(self, stream: Stream) -> None:
        message = stream.reader.take()
        if message is not None and stream.handler is not None:
            stream.received += 1
            self.tell(stream, stream.handler.message, message)

    def _handle_end(self, stream: Stream) -> None:
        """The client has ended its request, and all its messages are handled."""
        self.incoming.release(stream)
        if stream.handler is None or stream.plain:
            return
        if stream.reader.partial:
            self.abort(stream, _UNEXPECTED_END)
        else:
            self.tell(stream, stream.handler.half_closed)

    def handle_later(self, stream: Stream) -> None:
        """Handle the messages that wait on a stream when its turn has come."""
        self._in_turn[stream] = None
        self._turn.messages.wait(self)

    def handle_next(self) -> bool:
        """Handle one message of the stream whose turn it is; for the rotation."""
        streams = self._in_turn
        if not streams:
            return False
        stream = next(iter(streams))
        del streams[stream]
        if stream.unread:
            return bool(streams)
        try:
            self._handle_message(stream)
            if stream.closed:
                return bool(streams)
            self.incoming.keep(stream)
        except Refused as refused:
            self.abort(stream, refused.status)
            return bool(streams)
        if stream.reader.ready and stream.handler is not None:
            streams[stream] = None
        else:
            stream.waits = False
        if not stream.remote_closed:
            self.incoming.grant(stream)
        elif not stream.waits:
            self._handle_end(stream)
        return bool(streams)

    def _hand_over(self, stream: Stream) -> None:
        """Give a unary call to its service."""
        message, stream.request = stream.request, None
        assert message is not None
        assert stream.batch is not None
        stream.begun, stream.state = True, WITH_SERVICE
        stream.batch.append((self, stream.id, stream.head, message))
        self._turn.wake()

    def tell(self, stream: Stream, callback: Callable[..., None], *arguments: bytes) -> None:
        """Call a stream's handler; its exception ends that stream alone."""
        try:
            callback(*arguments)
        except Exception:
            self._log_failure(stream)
            self.abort(stream, _INTERNAL_ERROR)

    def _log_failure(self, stream: Stream) -> None:
        path = stream.head.path.decode("latin-1")
        self._log.exception("handler failed", extra={"path": path})

    # --- the ends of calls -------------------------------------------------------------------

    def _end(self, stream: Stream) -> None:
        """Send the trailers and forget the stream: all its messages are sent."""
        assert stream.ending is not None
        if stream.ending:
            self.outgoing.headers(stream.id, stream.ending, END_STREAM)
        else:
            self.outgoing.write(frame(DATA, END_STREAM, stream.id), size=0)
        if not stream.remote_closed:
            # RFC 9113 section 8.1: the answer is complete, the rest of the request is not needed.
            self._send_reset(stream.id, ErrorCode.NO_ERROR)
        self._forget(stream)

    def abort(self, stream: Stream, status: Status) -> None:
        """End a call with an error, and drop its queued messages."""
        if stream.closed:
            return
        stream.code = status.code
        self.outgoing.discard(stream)
        if stream.plain and stream.headers_sent:
            self.reset(stream.id, ErrorCode.INTERNAL_ERROR)
            return
        if stream.plain:
            too_large = status.code == Code.RESOURCE_EXHAUSTED
            stream.ending = http_error(b"413" if too_large else b"500")
        else:
            stream.ending = trailers(status) if stream.headers_sent else trailers_only(status)
        self._end(stream)

    def _end_after(self, stream: Stream, status: Status) -> None:
        """End a call once its queued messages are sent, unless the client ends it before. A status
        after half a message would be an internal error for clients in Go.
        """
        handler = stream.handler
        stream.finish(status)
        if handler is not None:
            self.tell(stream, handler.closed)

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """End a stream with RST_STREAM."""
        self._send_reset(stream_id, code)
        self._drop(stream_id)

    def cancelled(self, stream_id: int) -> None:
        """The client has ended a stream with RST_STREAM."""
        self.streams.check_not_idle(stream_id)
        if self._drop(stream_id):
            self.streams.remember_reset(stream_id)

    def _send_reset(self, stream_id: int, code: ErrorCode) -> None:
        self.outgoing.write(rst_stream(stream_id, code), size=4)
        self.streams.remember_reset(stream_id)

    def _drop(self, stream_id: int) -> bool:
        """Forget a stream without an answer; False when it is not there."""
        call = self._calls.get(stream_id)
        if call is None or call.state == ABANDONED:
            return False
        if isinstance(call, Stream):
            self._forget(call)
            return True
        del self._calls[stream_id]
        if call.state == WITH_SERVICE:
            self._turn.tally.ended(call.opening.head.path, Code.CANCELLED)
            self._abandon(stream_id, call.opening)
        return True

    def _abandon(self, stream_id: int, opening: Opening) -> None:
        """Count a call whose stream is gone until its service answers it: else a client that resets
        streams could have any number of calls under way (CVE-2023-44487).
        """
        if self.waiting.deferred.pop(stream_id, None) is not None:
            return  # its service has deferred it, and does no work for it
        streams = self.streams
        self._calls[stream_id] = OpenCall(opening, ABANDONED)
        streams.abandoned += 1
        self._turn.withdraw(self, stream_id)
        if streams.abandoned > self.limits.streams:
            self.crowded = True

    def _forget(self, stream: Stream) -> None:
        """Close a stream. Calls the handler's `closed`, unless the service finished the call."""
        if stream.closed:
            return
        stream.closed = True
        if stream.begun:
            received, sent = (0, 0) if stream.batch is not None else (stream.received, stream.sent)
            self._turn.tally.ended(stream.head.path, stream.code, received, sent)
            if stream.began and self._turn.timer is not None:
                self._turn.timer.seconds[stream.head.path].observe(monotonic() - stream.began)
        del self._calls[stream.id]
        self.streams.objects -= 1
        self.congested.pop(stream, None)
        self._in_turn.pop(stream, None)
        self.outgoing.discard(stream)
        self.incoming.release(stream)
        if stream.state == WITH_SERVICE:
            self._abandon(stream.id, stream.opening)
        elif stream.state == HELD:
            self.waiting.release(stream)
        handler, stream.handler = stream.handler, None
        if handler is not None:
            try:
                handler.closed()
            except Exception:
                self._log_failure(stream)

    def clear(self) -> None:
        """End all calls without an answer: the connection is over."""
        streams = self.streams
        for call in self._calls.values():
            if call.state == WITH_SERVICE and not isinstance(call, Stream):
                self._turn.tally.ended(call.opening.head.path, Code.CANCELLED)
        left = {stream.id: stream for stream in streams.all()}
        self._calls.clear()
        self._calls.update(left)
        streams.abandoned = 0
        self.waiting.clear()
        self.next_deadline = NEVER
        # There may be thousands of streams, and each handler is called.
        messages = self._turn.messages
        if not messages.has_time() or self.close_some():
            messages.wait(_Closing(self))

    def close_some(self) -> bool:
        """Close some streams of a connection that is over. Returns whether others are left."""
        for stream in list(islice(self._calls.values(), self.CLOSED_SLICE)):
            assert isinstance(stream, Stream), "`clear` has left no others"
            stream.state = ANSWERED
            self._forget(stream)
        return bool(self._calls)

    def expire_at(self, deadline: float, call: OpenCall) -> None:
        """End a call at `deadline`, if it is still open then."""
        call.deadline = deadline
        if deadline < self.next_deadline:
            self.next_deadline = deadline
            self._expect(deadline)

    def expire(self, now: float) -> None:
        """End the calls whose deadline has passed, and find the next one."""
        self.next_deadline = NEVER
        # A client may have given thousands of calls the same deadline.
        messages, expiring = self._turn.messages, _Expiring(self, now)
        if not messages.has_time() or expiring.handle_next():
            messages.wait(expiring)

    def take_due(self, now: float) -> list[int]:
        """The calls whose deadline has passed: `expire_some` must end them."""
        due = []
        earliest = NEVER
        for stream_id, call in self._calls.items():
            if call.deadline <= now:
                call.deadline = NEVER
                due.append(stream_id)
            elif call.deadline < earliest:
                earliest = call.deadline
        if earliest < NEVER:
            self.next_deadline = earliest
            self._expect(earliest)
        due.reverse()
        return due

    def expire_some(self, due: list[int]) -> bool:
        """End some calls, from the end of the list. Returns whether others are left in it."""
        for _ in range(min(len(due), self.CLOSED_SLICE)):
            stream_id = due.pop()
            call = self._calls.get(stream_id)
            if isinstance(call, Stream):
                if call.queue.cut:
                    self._end_after(call, _DEADLINE_EXCEEDED)
                else:
                    self.abort(call, _DEADLINE_EXCEEDED)
            elif call is not None and call.state == OPENED:
                del self._calls[stream_id]
                self.answer(stream_id, trailers_only(_DEADLINE_EXCEEDED), end_stream=False)
            elif call is not None and call.state == WITH_SERVICE:
                self.abort(self._promoted(stream_id, call), _DEADLINE_EXCEEDED)
        return bool(due)

    # --- calls that wait ---------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        """Bytes of the connection that the kernel has not taken, without the unary answers of the
        present turn.
        """
        transport = self.transport
        waiting = transport.get_write_buffer_size() if transport is not None else 0
        return self.outgoing.unflushed + waiting

    @property
    def held(self) -> int:
        """Bytes of memory for the open calls, about."""
        requests = self.incoming.partial + sum(self.waiting.held.values())
        streams = _STREAM_BYTES * self.streams.objects + _ENTRY_BYTES * self.streams.entries
        return requests + self.outgoing.waiting + self.unsent + streams

    def congest(self, stream: Stream) -> None:
        """Call the handler's `writable` when `stream` may send again."""
        self.congested[stream] = None

    def relieve(self) -> None:
        """Call `writable` on the congested streams whose backlog has drained."""
        low = self.limits.stream_low_water
        unsent = self.unsent
        if unsent > low:
            return
        for stream in list(self.congested):
            if stream.queue.size + unsent <= low:
                del self.congested[stream]
                if stream.handler is not None:
                    self.tell(stream, stream.handler.writable)

    def go_on_later(self) -> None:
        """Schedule `_go_on` for another turn, so that other connections are served in between."""
        if not self._going_on and (self.outgoing.ready or self.waiting.ready):
            self._going_on = True
            self._turn.later(self._go_on)

    def _go_on(self) -> None:
        """Send more of the long answers, and let waiting calls begin."""
        self._going_on = False
        self.outgoing.spread()
        for stream in self.waiting.admit():
            self._hand_over(stream)
        self.waiting.resume()
        self.go_on_later()

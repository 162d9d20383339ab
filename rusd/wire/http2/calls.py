"""Tracks the open calls of one HTTP/2 connection: requests, responses, deadlines and cancellation.

`Http2Connection` parses frames and passes them to `CallTable`, which dispatches the requests and
encodes the services' responses as frames.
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
"""Estimated memory of a `Stream` object, excluding its messages."""
_ENTRY_BYTES: Final = 100
"""Estimated memory of one entry in the stream tables."""
_DEADLINE_EXCEEDED: Final = Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
_INTERNAL_ERROR: Final = Status(Code.INTERNAL, "internal error")
_UNEXPECTED_END: Final = Status(Code.INTERNAL, "unexpected EOF")
_NO_MESSAGE: Final = Status(
    Code.INTERNAL, "grpc: a unary call must carry one message, received none"
)

# A unary response is three frames: HEADERS, DATA with the length-prefixed message, and HEADERS with
# the trailers. The bytes between the stream IDs are precomputed, because joining them is twice as
# fast as packing each frame.
_BEGINNING: Final = frame_head(len(RESPONSE_HEADERS), HEADERS, END_HEADERS, 0)[:5]
_END: Final = frame_head(len(OK_TRAILERS), HEADERS, END_HEADERS | END_STREAM, 0)[:5]


def _around(size: int) -> tuple[bytes, bytes]:
    """Returns the bytes before and after the DATA frame's stream ID, for a unary response message
    of `size` bytes.
    """
    head = frame_head(size + PREFIX_BYTES, DATA, 0, 0)[:5]
    return RESPONSE_HEADERS + head, b"\0" + size.to_bytes(4, "big")


_SMALL: Final = [_around(size) for size in range(512)]


class _Closing:
    """Closes the streams of a closed connection in batches. Implements `Schedulable`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def handle_next(self) -> bool:
        return self._calls.close_some()


class _Expiring:
    """Fails a connection's expired calls in batches. Implements `Schedulable`."""

    def __init__(self, calls: Calls, now: float) -> None:
        self._calls, self._now = calls, now
        self._due: list[int] | None = None

    def handle_next(self) -> bool:
        if self._due is None:
            self._due = self._calls.take_due(self._now)
        return self._calls.expire_some(self._due)


class Calls:
    """The open calls of one HTTP/2 connection. Services see it as the `UnaryClient` of its unary
    calls.
    """

    CLOSED_SLICE: Final = 50
    """Maximum streams closed or expired per step. Each may have a task to cancel."""

    def __init__(
        self,
        turn: Turn,
        limits: Limits,
        log: logging.Logger,
        mark: Callable[[], None],
        expect: Callable[[float], None],
        holds: Callable[[int], None],
    ) -> None:
        """`mark_dirty` is called when the connection first has bytes to flush.

        `schedule_expiry` is called with each new earliest deadline, at which `expire` must be
        called. `on_buffered` is called with the size of newly buffered data.
        """
        self.limits = limits
        self.transport: asyncio.Transport | None = None
        """The transport, or None before the connection is made and after it is lost."""
        self.outgoing = outgoing = Outgoing(mark, self._end, limits.send_ahead, holds)
        self.incoming = incoming = Incoming(outgoing, limits, holds)
        self.streams = streams = Streams(limits)
        self.waiting = WaitingCalls(streams, incoming, outgoing, limits)
        self.crowded = False
        """Whether too many calls are abandoned. Frame parsing pauses until services complete some
        of them.
        """
        self.next_deadline = NEVER
        """A lower bound on the deadlines of all open calls, in monotonic seconds."""
        self._expect = expect
        self._calls = streams.calls
        self.congested: dict[Stream, None] = {}
        """Streams whose handlers must be notified when they become writable again."""
        self._in_turn: dict[Stream, None] = {}
        """Streams with received messages that are waiting for the scheduler, in
        round-robin order.
        """
        self._going_on = False
        self._turn = turn
        self._log = log

    # --- for the services --------------------------------------------------------------------

    def reply(self, stream_id: int, message: bytes) -> None:
        """Completes a unary call with `message` and status OK. Does nothing if the stream is
        closed.
        """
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
        """Completes a unary call with an error status. Does nothing if the stream is closed."""
        if (stream := self._answered(stream_id)) is not None:
            stream.finish(status)

    def _answered(self, stream_id: int) -> Stream | None:
        """Moves a unary call to `RESPONDING` and returns its stream, or returns None if the stream
        is closed.
        """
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
            self.outgoing.write(size=0)  # triggers a flush, which resumes frame parsing
        return None

    def may_make(self, stream_id: int) -> bool:
        """Returns whether the service may build a large response now. If not, it must call `defer`.

        This bounds the memory used by one client's responses.
        """
        if not self.outgoing.waiting and len(self._calls) <= self.limits.long_replies:
            return True  # common case: too few calls to reach the limit
        return self.waiting.may_make(stream_id)

    def wants(self, stream_id: int) -> bool:
        """Returns whether the client is still waiting for the response to a unary call."""
        call = self._calls.get(stream_id)
        return self.transport is not None and (call is None or call.state != ABANDONED)

    def defer(self, stream_id: int, again: Callable[[], None]) -> None:
        """Calls `resume` once enough other responses have been built and read by the client."""
        if self.transport is not None:
            self.waiting.deferred[stream_id] = again

    @property
    def common_name(self) -> str | None:
        """The common name in the client's certificate, or None unless certificates authenticate
        users.
        """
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
        """The client's address and port, or "" if unknown."""
        return remote_address(self.transport) if self.transport is not None else ""

    # --- requests ----------------------------------------------------------------------------

    def begin(self, stream_id: int, opening: Opening, now: float, *, end_stream: bool) -> None:
        """Starts a call whose request headers have arrived. `end_stream` means that it has
        no body.
        """
        head, method = opening.head, opening.method
        if method is None and end_stream:
            self.answer(stream_id, trailers_only(_NO_MESSAGE), end_stream=True)
            return
        if method is not None and self.streams.draining and not method.plain:
            # A stream could delay the shutdown indefinitely. gRPC clients transparently retry a
            # refused stream on another server.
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
        """Sends a response that consists of a single header block, on a stream that is not tracked.

        `end_stream` says whether the client has finished its request. If not, the stream is also
        reset.
        """
        self.outgoing.headers(stream_id, block, END_STREAM)
        if not end_stream:
            self._send_reset(stream_id, ErrorCode.NO_ERROR)

    def receiving(self, stream_id: int) -> Stream | None:
        """Returns the stream for a DATA or HEADERS frame, or None if the frame must be ignored.

        Raises Http2StreamError or Http2ConnectionError if the stream's state forbids the frame (RFC
        9113 section 5.1).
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
        """Returns the stream for a WINDOW_UPDATE frame, or None if the frame must be ignored."""
        self.streams.check_not_idle(stream_id)
        call = self._calls.get(stream_id)
        if call is None or call.state == ABANDONED:
            return None
        return self._promoted(stream_id, call)

    def _promoted(self, stream_id: int, call: OpenCall) -> Stream:
        """Returns the call's `Stream`, creating one if it is still a lightweight `OpenCall`."""
        if isinstance(call, Stream):
            return call
        state = RECEIVING if call.state == OPENED else call.state
        stream = self.streams.add(Stream(self, stream_id, call.opening, state))
        stream.deadline = call.deadline
        return stream

    def receive(self, stream: Stream, data: bytes) -> None:
        """Processes a chunk of a request body. Raises RequestRejectedError if it is invalid or too
        large.
        """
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
        """Handles the end of a request. Raises Http2StreamError if the body is shorter than its
        content-length.
        """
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

    # The messages of a streaming call are buffered as bytes in its reader. They are delivered while
    # the time slice lasts and the client keeps reading the responses.

    def _handle(self, stream: Stream) -> None:
        """Delivers a stream's complete messages to its handler. Raises RequestRejectedError."""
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
        """Delivers the client's half-close to the handler, after all messages have been
        delivered.
        """
        self.incoming.release(stream)
        if stream.handler is None or stream.plain:
            return
        if stream.reader.partial:
            self.abort(stream, _UNEXPECTED_END)
        else:
            self.tell(stream, stream.handler.half_closed)

    def handle_later(self, stream: Stream) -> None:
        """Schedules a stream's buffered messages for later delivery."""
        self._in_turn[stream] = None
        self._turn.messages.wait(self)

    def handle_next(self) -> bool:
        """Delivers one message of the next scheduled stream. Implements `Schedulable`."""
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
        """Adds a complete unary call to its method's batch, for dispatch to the service."""
        message, stream.request = stream.request, None
        assert message is not None
        assert stream.batch is not None
        stream.begun, stream.state = True, WITH_SERVICE
        stream.batch.append((self, stream.id, stream.head, message))
        self._turn.wake()

    def tell(self, stream: Stream, callback: Callable[..., None], *arguments: bytes) -> None:
        """Invokes a stream handler's callback. An exception aborts only that stream."""
        try:
            callback(*arguments)
        except Exception:
            self._log_failure(stream)
            self.abort(stream, _INTERNAL_ERROR)

    def _log_failure(self, stream: Stream) -> None:
        path = stream.head.path.decode("latin-1")
        self._log.exception("handler failed", extra={"path": path})

    # --- completion and cancellation ---------------------------------------------------------

    def _end(self, stream: Stream) -> None:
        """Sends the trailers and closes a stream whose messages have all been sent."""
        assert stream.ending is not None
        if stream.ending:
            self.outgoing.headers(stream.id, stream.ending, END_STREAM)
        else:
            self.outgoing.write(frame(DATA, END_STREAM, stream.id), size=0)
        if not stream.remote_closed:
            # The response is complete, so the rest of the request is not needed (RFC 9113 section
            # 8.1).
            self._send_reset(stream.id, ErrorCode.NO_ERROR)
        self._forget(stream)

    def abort(self, stream: Stream, status: Status) -> None:
        """Fails a call immediately with `status`, dropping its queued messages."""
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
        """Fails a call after its queued messages have been sent, unless the client resets it first.

        Go clients would report trailers that follow a partial message as an internal error.
        """
        handler = stream.handler
        stream.finish(status)
        if handler is not None:
            self.tell(stream, handler.closed)

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Sends RST_STREAM with `code` and closes the stream."""
        self._send_reset(stream_id, code)
        self._drop(stream_id)

    def cancelled(self, stream_id: int) -> None:
        """Handles an RST_STREAM frame from the client."""
        self.streams.check_not_idle(stream_id)
        if self._drop(stream_id):
            self.streams.remember_reset(stream_id)

    def _send_reset(self, stream_id: int, code: ErrorCode) -> None:
        self.outgoing.write(rst_stream(stream_id, code), size=4)
        self.streams.remember_reset(stream_id)

    def _drop(self, stream_id: int) -> bool:
        """Closes a stream without responding. Returns False if it was not open."""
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
        """Keeps counting a dispatched call whose stream has closed, until its service responds.

        Otherwise a client that resets streams could have unlimited calls in flight (Rapid Reset,
        CVE-2023-44487).
        """
        if self.waiting.deferred.pop(stream_id, None) is not None:
            return  # the service deferred the call, so no work is in flight
        streams = self.streams
        self._calls[stream_id] = OpenCall(opening, ABANDONED)
        streams.abandoned += 1
        self._turn.withdraw(self, stream_id)
        if streams.abandoned > self.limits.streams:
            self.crowded = True

    def _forget(self, stream: Stream) -> None:
        """Closes a stream and frees its resources. Calls the handler's `closed` unless the service
        finished the call.
        """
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
        """Cancels all calls without responding, because the connection is closing."""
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
        # Close in batches: there may be thousands of streams, each with a handler to call.
        messages = self._turn.messages
        if not messages.has_time() or self.close_some():
            messages.wait(_Closing(self))

    def close_some(self) -> bool:
        """Closes one batch of a closed connection's streams. Returns whether any remain."""
        for stream in list(islice(self._calls.values(), self.CLOSED_SLICE)):
            assert isinstance(stream, Stream), "`cancel_all` leaves only Stream objects"
            stream.state = ANSWERED
            self._forget(stream)
        return bool(self._calls)

    def expire_at(self, deadline: float, call: OpenCall) -> None:
        """Sets the deadline of a call, in monotonic seconds."""
        call.deadline = deadline
        if deadline < self.next_deadline:
            self.next_deadline = deadline
            self._expect(deadline)

    def expire(self, now: float) -> None:
        """Fails the calls whose deadline has passed, and schedules the next expiry."""
        self.next_deadline = NEVER
        # A client may have given thousands of calls the same deadline.
        messages, expiring = self._turn.messages, _Expiring(self, now)
        if not messages.has_time() or expiring.handle_next():
            messages.wait(expiring)

    def take_due(self, now: float) -> list[int]:
        """Returns the stream IDs of expired calls and clears their deadlines. The caller must pass
        them to `expire_batch`.
        """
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
        """Fails one batch of calls, popped from `due`, with DEADLINE_EXCEEDED. Returns whether any
        remain.
        """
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

    # --- backpressure ------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        """Bytes written but not yet accepted by the kernel, excluding the small unary responses of
        the current event loop iteration.
        """
        transport = self.transport
        waiting = transport.get_write_buffer_size() if transport is not None else 0
        return self.outgoing.unflushed + waiting

    @property
    def held(self) -> int:
        """Approximate bytes of memory used by the open calls."""
        requests = self.incoming.partial + sum(self.waiting.held.values())
        streams = _STREAM_BYTES * self.streams.objects + _ENTRY_BYTES * self.streams.entries
        return requests + self.outgoing.waiting + self.unsent + streams

    def congest(self, stream: Stream) -> None:
        """Arranges for the handler's `writable` to be called when `stream` may send again."""
        self.congested[stream] = None

    def relieve(self) -> None:
        """Calls `writable` on the congested streams whose backlog has drained."""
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
        """Schedules `_resume` for the next event loop iteration, so that other connections run
        first.
        """
        if not self._going_on and (self.outgoing.ready or self.waiting.ready):
            self._going_on = True
            self._turn.later(self._go_on)

    def _go_on(self) -> None:
        """Sends more queued response data, and resumes held and deferred calls."""
        self._going_on = False
        self.outgoing.spread()
        for stream in self.waiting.admit():
            self._hand_over(stream)
        self.waiting.resume()
        self.go_on_later()

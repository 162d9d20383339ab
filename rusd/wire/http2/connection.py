"""The server side of one HTTP/2 connection: parses frames and manages its lifecycle (RFC 9113).

`_parse_frames` has a fast path for the most common frames. `_handle_frame` is the general path,
which enforces every rule.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final, Protocol, cast

from rusd.wire.address import remote_address
from rusd.wire.http2.calls import Calls
from rusd.wire.http2.control import Control
from rusd.wire.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    FRAME_HEAD_BYTES,
    HEADERS,
    MAX_FRAME_BYTES,
    MAX_STREAM_ID,
    MAX_WINDOW,
    PADDED,
    PRIORITY_FLAG,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ConnectionFault,
    ErrorCode,
    Setting,
    StreamFault,
    goaway,
    settings,
    u32_at,
    unpadded,
    window_update,
)
from rusd.wire.http2.hpack import HeaderDecoder
from rusd.wire.http2.messages import PREFIX_BYTES, Refused
from rusd.wire.http2.router import Opening, Router, validate_trailers
from rusd.wire.http2.streams import OPENED, WITH_SERVICE, OpenCall, Stream
from rusd.wire.limits import Limits
from rusd.wire.transport import LINGER, end_sending

if TYPE_CHECKING:
    from rusd.wire.call_stats import Counts
    from rusd.wire.dispatcher import Turn


class Registry(Protocol):
    """The part of the server that an HTTP/2 connection depends on."""

    def joined(self, connection: Connection) -> None:
        """Registers a newly established connection."""

    def left(self, connection: Connection) -> None:
        """Unregisters a closed connection."""

    def expect(self, deadline: float) -> None:
        """Schedules a check for expired calls at `deadline` (monotonic seconds)."""

    @property
    def holds(self) -> Callable[[int], None]:
        """Callback for reporting newly buffered bytes to the memory limiter."""


# Connection states. These are plain integers, which compiled code compares without a lookup.
_BEGUN: Final = 0
"""The client's first frame, which must be SETTINGS, has not arrived yet."""
_OPEN: Final = 1
_CLOSED: Final = 2


class _Block:
    """An incomplete header block that is waiting for CONTINUATION frames."""

    __slots__ = ("data", "end_stream", "frames", "since", "stream_id")

    def __init__(self, stream_id: int, end_stream: bool, data: bytes, since: float) -> None:
        self.stream_id = stream_id
        self.end_stream = end_stream
        self.data = bytearray(data)
        self.frames = 0
        self.since = since


class Connection:
    """The server side of one HTTP/2 connection, starting after the client's preface.

    It implements the methods of `asyncio.Protocol` without inheriting from it, which makes the
    compiled code faster.

    Keep it below 30 attributes. CPython looks them up faster then, which saves 6 % of the time of
    an unbatched call.
    """

    OPENING: Final = 8
    """Scheduling cost of opening a streaming call, in units of one ordinary frame."""

    def __init__(
        self,
        turn: Turn,
        router: Router,
        registry: Registry,
        limits: Limits,
        log: logging.Logger,
    ) -> None:
        self.calls = calls = Calls(
            turn, limits, log, partial(turn.mark, self), registry.expect, registry.holds
        )
        self._streams = calls.streams
        self._incoming = calls.incoming
        self._outgoing = calls.outgoing
        self._control = Control(calls.streams, calls.outgoing, limits, monotonic())
        self._headers = HeaderDecoder(router, limits)
        self._block: _Block | None = None
        self._buffer = b""
        self._phase = _BEGUN
        self._started = self._heard = monotonic()
        self._sliced = False
        """Whether the buffer has frames whose parsing was deferred to a later time slice."""
        self._paused = False
        """Whether reading from the transport is paused."""
        self._half_closed = False
        """Whether the transport was closed for writing, so that a write would raise."""
        self._peer = ""
        """The remote address, for logs."""
        self._turn = turn
        self._registry = registry
        self._limits = limits
        self._log = log

    # --- receiving ---------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Buffers received bytes, and parses them now if the time slice allows."""
        self._heard = monotonic()
        if self._phase == _CLOSED:
            return
        self._buffer = self._buffer + data if self._buffer else data
        if self._sliced:
            return
        if self._turn.frames.has_time():
            self._parse()
        else:
            self._sliced = True
            self._pause_reading()
            self._turn.frames.wait(self)

    def _parse(self) -> None:
        try:
            self._frames()
        except ConnectionFault as fault:
            self._die(fault.code, fault.reason)
        except Exception:
            self._log.exception("connection failed", extra={"peer": self._peer})
            self._die(ErrorCode.INTERNAL_ERROR, "internal error")

    def _frames(self) -> None:
        """Parses up to `frames_per_slice` buffered frames, and schedules the rest."""
        buffer = self._buffer
        size = len(buffer)
        position = received = 0
        calls, streams, incoming = self.calls, self._streams, self._incoming
        # Frames that this slice may still parse.
        work = 0 if calls.crowded else self._limits.frames_per_slice
        room = streams.room()
        arrived = False
        # If set, the fast paths are disabled and `_handle_frame` handles the next frame.
        careful = (
            self._phase != _OPEN
            or self._block is not None
            or self._outgoing.waiting > self._limits.max_waiting_replies
        )
        open_calls = streams.calls
        known = self._headers.known
        max_message = self._limits.max_message_bytes
        while size - position >= FRAME_HEAD_BYTES:
            length = u32_at(buffer, position) >> 8
            kind, flags = buffer[position + 3], buffer[position + 4]
            stream_id = u32_at(buffer, position + 5)
            start = position + FRAME_HEAD_BYTES
            end = start + length
            if length > MAX_FRAME_BYTES:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "frame larger than allowed")
            if end > size:
                break
            if work <= 0:
                self._sliced = True
                break
            work -= 1
            position = end
            # Fast path: the HEADERS and DATA frames of a unary request, as nearly all clients send
            # them.
            if kind == DATA and not careful:
                call = open_calls.get(stream_id)
                if call is None:
                    pass
                elif call.state == OPENED:
                    head, batch = call.opening[0], call.opening[1]
                    if (
                        flags == END_STREAM
                        and batch is not None
                        and length >= PREFIX_BYTES
                        and (head[4] is None or head[4] == length)
                    ):
                        message = length - PREFIX_BYTES
                        announced = u32_at(buffer, start + 1)
                        if announced == message <= max_message and not buffer[start]:
                            call.state = WITH_SERVICE
                            received += length
                            arrived = True
                            start += PREFIX_BYTES
                            batch.append((calls, stream_id, head, buffer[start:end]))
                            continue
                elif (
                    not flags
                    and isinstance(call, Stream)
                    and self._whole_message(call, buffer, start, end)
                ):
                    continue
            elif (
                kind == HEADERS
                and flags == END_HEADERS
                and room > 0
                and streams.last < stream_id <= MAX_STREAM_ID
                and stream_id & 1
                and not careful
            ):
                block = buffer[start:end]
                if block in known:
                    opening = known[block]
                else:
                    opening = self._headers.decode(block)
                    work -= length >> 6
                if opening[1] is not None:
                    streams.last = stream_id
                    call = open_calls[stream_id] = OpenCall(opening, OPENED)
                    room -= 1
                    if opening[0][2] is not None:
                        calls.expire_at(self._heard + opening[0][2], call)
                else:
                    self._begin(stream_id, opening, False)
                    work -= self.OPENING
                    room = streams.room()
                continue
            work -= self._frame(kind, flags, stream_id & MAX_STREAM_ID, buffer[start:end])
            if calls.crowded:
                work = 0
            careful = (
                self._phase != _OPEN
                or self._block is not None
                or self._outgoing.waiting > self._limits.max_waiting_replies
            )
            room = streams.room()
        self._buffer = buffer[position:]
        if received:
            incoming.take(received)
        if incoming.uncredited:
            incoming.credit()
        if arrived:
            self._turn.wake()
        if self._sliced or calls.crowded:
            self._sliced = True
            self._pause_reading()
            if not calls.crowded:
                self._turn.frames.wait(self)

    def handle_next(self) -> bool:
        """Parses one slice of the buffered frames. Implements `Schedulable`."""
        self._sliced = False
        if self._phase != _CLOSED:
            self._parse()
            if not self._sliced:
                self._resume_reading()
        return False  # `_parse_frames` requeues the connection if needed

    def _frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> int:
        """Validates and handles a frame of any type. Returns its extra scheduling cost, in ordinary
        frames.
        """
        block = self._block
        if block is not None and (kind != CONTINUATION or stream_id != block.stream_id):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "CONTINUATION expected")
        if self._phase == _BEGUN and (kind != SETTINGS or flags & ACK):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "SETTINGS expected")
        try:
            if kind == DATA:
                return self._data(flags, stream_id, payload)
            if kind == HEADERS:
                self._headers_start(flags, stream_id, payload)
                return len(payload) >> 6
            if kind == CONTINUATION:
                self._continuation(flags, payload)
                return len(payload) >> 6
            if kind == WINDOW_UPDATE:
                self._window_update(stream_id, payload)
            elif kind == RST_STREAM:
                if len(payload) != 4:
                    text = "invalid RST_STREAM length"
                    raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, text)
                self.calls.cancelled(stream_id)
                return 1
            else:
                self._control.handle(kind, flags, stream_id, payload, self._heard)
                if kind == SETTINGS:
                    if self._phase == _BEGUN:
                        self._phase = _OPEN
                    return (len(self._streams.calls) >> 3) + (len(payload) >> 6)
        except StreamFault as fault:
            self.calls.reset(stream_id, fault.code)
        return 0

    # Frames that carry requests.

    def _headers_start(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id & 1 == 0:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "HEADERS with an even stream ID")
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & PRIORITY_FLAG:
            if len(payload) < 5:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "HEADERS too short")
            payload = payload[5:]
        end_stream = bool(flags & END_STREAM)
        if flags & END_HEADERS:
            self._headers_complete(stream_id, end_stream, payload)
        else:
            self._block = _Block(stream_id, end_stream, payload, self._heard)

    def _continuation(self, flags: int, payload: bytes) -> None:
        block = self._block
        if block is None:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        block.frames += 1
        block.data += payload
        # An encoded block can be larger than its header list, but not by much.
        if (
            block.frames > self._limits.max_continuations
            or len(block.data) > 4 * self._limits.max_header_list_bytes
        ):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "header block too long")
        if flags & END_HEADERS:
            self._block = None
            self._headers_complete(block.stream_id, block.end_stream, bytes(block.data))

    def _headers_complete(self, stream_id: int, end_stream: bool, block: bytes) -> None:
        # Decode the block even if the stream is rejected, because it may update HPACK's dynamic
        # table.
        if stream_id > self._streams.last:
            opening = self._headers.known.get(block) or self._headers.decode(block)
            self._begin(stream_id, opening, end_stream)
            return
        fields = self._headers.fields(block)
        stream = self.calls.receiving(stream_id)
        if stream is not None:
            validate_trailers(fields)
            if not end_stream:
                raise StreamFault(ErrorCode.PROTOCOL_ERROR, "trailers that do not end the stream")
            self.calls.end_request(stream)

    def _begin(self, stream_id: int, opening: Opening, end_stream: bool) -> None:
        """Starts the call that a request's headers were routed to, or rejects the request."""
        streams, calls, refusal = self._streams, self.calls, opening.refusal
        streams.last = stream_id
        if stream_id > streams.admitted:
            streams.remember_reset(stream_id)
        elif streams.room() <= 0:
            calls.reset(stream_id, ErrorCode.REFUSED_STREAM)
        elif refusal:
            calls.answer(stream_id, refusal, end_stream=end_stream)
        elif refusal is not None or (end_stream and opening.head.content_length):
            calls.reset(stream_id, ErrorCode.PROTOCOL_ERROR)
        else:
            calls.begin(stream_id, opening, self._heard, end_stream=end_stream)

    def _data(self, flags: int, stream_id: int, payload: bytes) -> int:
        self._streams.check_not_idle(stream_id)
        self._incoming.take(len(payload))
        data = unpadded(payload) if flags & PADDED else payload
        if not data and not flags & END_STREAM:
            self._control.count(self._heard)
        calls = self.calls
        stream = calls.receiving(stream_id)
        if stream is None:
            return 0
        if not stream.receive.take(len(payload)):
            raise StreamFault(ErrorCode.FLOW_CONTROL_ERROR, "stream window overrun")
        stream.body_bytes += len(data)
        declared = stream.head.content_length
        if declared is not None and stream.body_bytes > declared:
            raise StreamFault(ErrorCode.PROTOCOL_ERROR, "body longer than content-length")
        inflated = stream.reader.inflated
        try:
            calls.receive(stream, data)
        except Refused as refused:
            calls.abort(stream, refused.status)
            return 0
        if not stream.closed:
            if flags & END_STREAM:
                calls.end_request(stream)
            else:
                self._incoming.grant(stream)
        # Decompressing 2 KiB takes about as long as handling an ordinary frame.
        return (stream.reader.inflated - inflated) >> 11

    def _whole_message(self, stream: Stream, buffer: bytes, start: int, end: int) -> bool:
        """Fast path for a DATA frame that carries exactly one message of a streaming call.

        Returns False if the frame must take the general path, `_handle_data`.
        """
        handler, receive, size = stream.handler, stream.receive, end - start
        if (
            handler is None
            or stream.remote_closed
            or stream.reader.partial
            or stream.plain
            or stream.head.content_length is not None
            or size < PREFIX_BYTES
            or stream.queue.size
            or receive.available - size < DEFAULT_WINDOW // 2
        ):
            return False
        announced = u32_at(buffer, start + 1)
        if buffer[start] or announced != size - PREFIX_BYTES or not self._turn.messages.has_time():
            return False
        receive.available -= size
        self._incoming.take(size)
        stream.received += 1
        self.calls.tell(stream, handler.message, buffer[start + PREFIX_BYTES : end])
        return True

    def _window_update(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid WINDOW_UPDATE length")
        increment = u32_at(payload, 0) & MAX_WINDOW
        if not stream_id:
            if not increment:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "zero WINDOW_UPDATE increment")
            self._outgoing.widen(increment)
            return
        stream = self.calls.sending(stream_id)
        if stream is None:
            return
        if not increment:
            raise StreamFault(ErrorCode.PROTOCOL_ERROR, "zero WINDOW_UPDATE increment")
        self._outgoing.widen_stream(stream, increment)

    # --- lifecycle ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Sends the server's SETTINGS and initial window, and registers the connection."""
        # uvloop's transports have the methods of asyncio.Transport without being one.
        self.calls.transport = transport = cast(asyncio.Transport, transport)
        self._peer = remote_address(transport)
        # At the streams' low-water mark, so that `resume_writing` resumes every congested stream.
        limits = self._limits
        low = limits.stream_low_water
        transport.set_write_buffer_limits(low, low // 2)
        ours = {
            Setting.MAX_CONCURRENT_STREAMS: limits.streams,
            Setting.MAX_HEADER_LIST_SIZE: limits.max_header_list_bytes,
        }
        self._outgoing.write(settings(ours), size=0)
        if limits.receive_window > DEFAULT_WINDOW:
            self._outgoing.write(window_update(0, limits.receive_window - DEFAULT_WINDOW), size=0)
        self._registry.joined(self)

    def connection_lost(self, _exc: Exception | None) -> None:
        """Cancels all calls and unregisters the connection."""
        self.calls.transport = None
        self._clear()
        self._outgoing.end()
        self._turn.tally.gone(self)
        self._registry.left(self)

    def eof_received(self) -> bool:
        """Treats the client's half-close as a disconnect, so that asyncio closes the transport."""
        return False

    def flush(self) -> None:
        """Writes the buffered frames to the transport, then resumes any work that was waiting for
        that.
        """
        outgoing, calls = self._outgoing, self.calls
        # Streams are closed in batches, so their services may still send after the half-close.
        transport = None if self._half_closed else calls.transport
        outgoing.flush(transport)
        if (
            transport is not None
            and transport.get_write_buffer_size() > self._limits.send_buffer_high
        ):
            self._pause_reading()
        if calls.congested:
            calls.relieve()
        if outgoing.blocked or calls.waiting.held or calls.waiting.deferred:
            calls.go_on_later()
        if self._phase == _CLOSED:
            self._disconnect()
        elif self._streams.admitted != MAX_STREAM_ID and self._streams.idle:
            self.close()
        elif self._sliced and not calls.crowded:
            self._turn.frames.wait(self)

    def pause_writing(self) -> None:
        """Stops passing queued DATA to the transport, because its buffer is full."""
        self._outgoing.stuck = True
        self._registry.holds(self.calls.unsent)

    def resume_writing(self) -> None:
        """Resumes reading and sending after the transport's buffer has drained."""
        self._outgoing.stuck = False
        self._resume_reading()
        self._outgoing.spread()
        self.calls.relieve()

    def _pause_reading(self) -> None:
        transport = self.calls.transport
        if not self._paused and transport is not None:
            self._paused = True
            transport.pause_reading()

    def _resume_reading(self) -> None:
        transport = self.calls.transport
        if (
            self._paused
            and transport is not None
            and not transport.is_closing()
            and not self._sliced
            and transport.get_write_buffer_size() <= self._limits.send_buffer_high
        ):
            self._paused = False
            self._heard = monotonic()
            transport.resume_reading()

    def check(self, now: float) -> None:
        """Enforces the handshake, header block and keepalive timeouts. Called about once a
        second.
        """
        limits = self._limits
        if self._phase == _CLOSED:
            return
        if self._phase != _OPEN:
            if now - self._started > limits.handshake_timeout:
                self._die(ErrorCode.PROTOCOL_ERROR, "HTTP/2 handshake timed out")
        elif self._block is not None and now - self._block.since > limits.handshake_timeout:
            self._die(ErrorCode.ENHANCE_YOUR_CALM, "header block timed out")
        elif not self._paused and not self._control.keep_alive(now, self._heard):
            self._log.info(
                "closing connection: keepalive ping timed out", extra={"peer": self._peer}
            )
            self.abort()

    def drain(self) -> None:
        """Starts a graceful shutdown: sends GOAWAY, and closes once the open calls have
        finished.
        """
        if self._phase != _CLOSED:
            self._control.drain()

    @property
    def peer(self) -> str:
        return self._peer

    @property
    def held(self) -> int:
        """Approximate bytes buffered by the connection, or 0 once it is closed."""
        return 0 if self._phase == _CLOSED else len(self._buffer) + self.calls.held

    @property
    def bytes_received(self) -> int:
        return self._incoming.window.received

    @property
    def bytes_sent(self) -> int:
        return self._outgoing.data_sent

    def add_open(self, counts: Counts) -> None:
        self._streams.add_open(counts)

    def close(self) -> None:
        """Sends GOAWAY and closes the connection, dropping open calls."""
        if self._phase != _CLOSED:
            self._die(ErrorCode.NO_ERROR, "")

    def abort(self) -> None:
        """Closes the connection immediately, without GOAWAY."""
        self._phase = _CLOSED
        self._clear()
        if self.calls.transport is not None:
            self.calls.transport.abort()

    def _die(self, code: ErrorCode, reason: str) -> None:
        """Cancels all calls and sends GOAWAY with `code`. The next flush closes the connection."""
        if self._phase == _CLOSED:
            return
        if code != ErrorCode.NO_ERROR:
            extra = {"peer": self._peer, "code": code.name, "reason": reason}
            self._log.info("closing connection", extra=extra)
        self._clear()
        self._outgoing.write(goaway(self._streams.last, code, reason.encode()), size=0)
        self._phase = _CLOSED

    def _clear(self) -> None:
        self._buffer = b""
        self.calls.clear()

    def _disconnect(self) -> None:
        """Half-closes the transport after its buffered bytes, and aborts it after `LINGER_S`."""
        transport = self.calls.transport
        if transport is not None and not self._half_closed and end_sending(transport):
            self._half_closed = True
            self._resume_reading()
            self._turn.after(LINGER, transport.abort)

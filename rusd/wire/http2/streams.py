"""The per-stream state of the calls on an HTTP/2 connection.

A unary call whose request and response each fit in one frame needs only a lightweight `OpenCall`.
All other calls get a full `Stream`.
"""

from __future__ import annotations

from collections import OrderedDict
from struct import Struct
from typing import TYPE_CHECKING, Final

from rusd.wire.grpc import Code, Status
from rusd.wire.http2.frames import DATA, MAX_STREAM_ID, ConnectionFault, ErrorCode
from rusd.wire.http2.messages import PREFIX_BYTES, BodyReader, MessageReader
from rusd.wire.http2.responses import RESPONSE_HEADERS, trailers, trailers_only
from rusd.wire.http2.windows import ReceiveWindow, SendQueue

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rusd.wire.call_stats import Counts
    from rusd.wire.http2.calls import Calls
    from rusd.wire.http2.router import Opening
    from rusd.wire.limits import Limits
    from rusd.wire.service import Call, RequestHead, StreamHandler

_pack_prefix: Final = Struct(">BI").pack
_pack_data: Final = Struct(">HBBBIBI").pack  # frame header and message prefix

NEVER: Final = float("inf")

# Call states. These are plain integers, which compiled code compares without a lookup.
OPENED: Final = 0
"""A unary call has received its headers but no data. A `Stream` is never in this state."""
RECEIVING: Final = 1
"""The request is being received. A streaming call stays in this state."""
HELD: Final = 2
"""A unary request is complete, but is held back until the client has read earlier responses."""
WITH_SERVICE: Final = 3
"""A unary call was dispatched to its service, which has not responded yet."""
ANSWERED: Final = 4
"""The response to a unary call is being sent."""
ABANDONED: Final = 5
"""A dispatched unary call's stream closed before the service responded. A `Stream` is never in this
state.
"""


class OpenCall:
    """The minimal state of a call whose stream is open or whose service has not responded yet."""

    __slots__ = ("deadline", "opening", "state")

    def __init__(self, opening: Opening, state: int) -> None:
        self.opening = opening
        self.state = state
        self.deadline = NEVER
        """The call's deadline, in monotonic seconds."""


class Stream(OpenCall):
    """The full state of a streaming call, or of a unary call that spans several frames. Implements
    `ServerStream`.
    """

    __slots__ = (
        "_outgoing",
        "batch",
        "began",
        "begun",
        "body_bytes",
        "closed",
        "code",
        "connection",
        "ending",
        "handler",
        "head",
        "headers_sent",
        "id",
        "partial",
        "plain",
        "queue",
        "reader",
        "receive",
        "received",
        "remote_closed",
        "request",
        "sent",
        "waits",
        "window",
    )

    def __init__(
        self,
        calls: Calls,
        stream_id: int,
        opening: Opening,
        state: int,
    ) -> None:
        super().__init__(opening, state)
        self.connection = calls
        self._outgoing = outgoing = calls.outgoing
        self.id = stream_id
        self.head: RequestHead = opening.head
        self.window = outgoing.initial_window
        """The stream's send window, in bytes. It can be negative after the client lowers
        SETTINGS_INITIAL_WINDOW_SIZE.
        """
        self.queue = SendQueue()
        self.ending: bytes | None = None
        """The encoded trailers once the call has finished, or None before. Empty for a plain HTTP
        response.
        """
        self.headers_sent = False
        self.closed = False
        self.remote_closed = state == WITH_SERVICE
        """Whether the client has sent END_STREAM."""
        self.receive = ReceiveWindow()
        self.plain = plain = opening.method is not None and opening.method.plain
        limits = calls.limits
        self.reader: MessageReader | BodyReader = (
            BodyReader(limits.max_http1_body_bytes)
            if plain
            else MessageReader(opening.head.encoding, limits.max_message_bytes)
        )
        self.partial = 0
        """Buffered request bytes of this stream that `InboundFlow` has accounted for."""
        self.body_bytes = 0
        self.request: bytes | None = None
        """The request message of a unary call, until it is dispatched."""
        self.begun = state == WITH_SERVICE
        """Whether the call was dispatched to its service, and so counts in the call statistics."""
        self.began = 0.0
        """When a streaming call was opened, in monotonic seconds, or 0 if latency is not
        measured.
        """
        self.code: int = Code.CANCELLED
        """The call's gRPC status code. It is CANCELLED until the call finishes."""
        self.received = self.sent = 0
        """Numbers of messages received and sent on a streaming call."""
        self.waits = False
        """Whether delivery of messages or of the half-close to the handler has been postponed."""
        self.batch: list[Call] | None = opening.batch
        self.handler: StreamHandler | None = None

    def send(self, *parts: bytes) -> None:
        """Sends the concatenation of `parts` as one message. Does nothing if the call has
        finished.
        """
        if self.closed or self.ending is not None:
            return
        self.sent += 1
        outgoing = self._outgoing
        length = sum(len(part) for part in parts)
        size = length + PREFIX_BYTES
        if not self.headers_sent:
            self.headers_sent = True
            outgoing.headers(self.id, RESPONSE_HEADERS, 0)
        if (
            size <= self.window
            and size <= outgoing.window
            and size <= outgoing.max_frame
            and outgoing.flows
            and not self.queue.size
        ):
            self.window -= size
            outgoing.window -= size
            head = _pack_data(size >> 8, size & 0xFF, DATA, 0, self.id, 0, length)
            outgoing.write(head, *parts, size=size)
        else:
            outgoing.enqueue(self, (_pack_prefix(0, length), *parts), size)

    def send_alike(self, starts: Sequence[bytes], rest: bytes) -> None:
        """Sends one message per prefix, each followed by the same `suffix`."""
        if self.closed or self.ending is not None:
            return
        self.sent += len(starts)
        if not self.headers_sent:
            self.headers_sent = True
            self._outgoing.headers(self.id, RESPONSE_HEADERS, 0)
        length = len(rest)
        parts = [_pack_prefix(0, len(start) + length) + start + rest for start in starts]
        messages = b"".join(parts)
        self._outgoing.enqueue(self, (messages,), len(messages))

    def finish(self, status: Status | None = None) -> None:
        """Finishes the call with `status` (None for OK). Does nothing if it has already
        finished.
        """
        if self.closed or self.ending is not None:
            return
        self.code = Code.OK if status is None else status.code
        if self.headers_sent:
            self.ending = trailers(status)
        else:
            self.headers_sent = True
            self.ending = trailers_only(status or Status(Code.OK))
        self.handler = None
        if not self.queue.size:
            self._outgoing.drained(self)

    def send_plain(self, block: bytes, body: bytes, *, last: bool) -> None:
        """Sends the headers or a body chunk of a plain HTTP response. `last` completes the
        response.
        """
        if self.closed or self.ending is not None:
            return
        if block:
            self.headers_sent = True
            self._outgoing.headers(self.id, block, 0)
        if last:
            self.ending, self.handler = b"", None
        if body:
            self._outgoing.enqueue(self, (body,), len(body))
        elif last and not self.queue.size:
            self._outgoing.drained(self)

    @property
    def unread(self) -> bool:
        """Whether the client has left so many responses unread that this stream's requests must
        wait.
        """
        size = self.queue.size
        calls = self.connection
        return size > calls.limits.stream_unread or (size > 0 and calls.waiting.full)

    @property
    def backlog(self) -> int:
        """Bytes ahead of this stream's next message: its own send queue, plus the connection's
        unsent bytes.
        """
        return self.queue.size + self.connection.unsent

    @property
    def congested(self) -> bool:
        """Whether the backlog is over the high-water mark. If so, the handler's `writable` is
        called when it drains.
        """
        if self.backlog <= self.connection.limits.stream_high_water:
            return False
        self.connection.congest(self)
        return True


class Streams:
    """Tracks which streams of one connection are idle, open or reset (RFC 9113 section 5.1)."""

    __slots__ = (
        "_most",
        "_remembered",
        "_reset",
        "abandoned",
        "admitted",
        "calls",
        "draining",
        "last",
        "objects",
    )

    def __init__(self, limits: Limits) -> None:
        self._most = limits.streams
        # Every stream that could have been open may still have frames in flight.
        self._remembered = limits.stream_ceiling
        self.last = 0
        """The highest stream ID that the client has opened."""
        self.admitted = MAX_STREAM_ID
        """The highest stream ID that the server will process. GOAWAY lowers it."""
        self.draining = False
        """Whether the server is shutting down the connection, and accepts only unary calls."""
        self.calls: dict[int, OpenCall] = {}
        self.objects = 0
        """Number of entries in `calls` that are full `Stream` objects."""
        self.abandoned = 0
        """Number of entries in `calls` that are in the `ABANDONED` state."""
        self._reset: OrderedDict[int, None] = OrderedDict()
        """IDs of recently reset streams, for which frames may still be in flight."""

    def add(self, stream: Stream) -> Stream:
        """Registers and returns `stream`, replacing the call's `OpenCall` if it had one."""
        self.calls[stream.id] = stream
        self.objects += 1
        return stream

    def all(self) -> list[Stream]:
        """Returns the calls that have a full `Stream` object."""
        return [call for call in self.calls.values() if isinstance(call, Stream)]

    @property
    def idle(self) -> bool:
        """Whether the connection has no open streams."""
        return len(self.calls) == self.abandoned

    @property
    def entries(self) -> int:
        """Number of tracked streams that have no `Stream` object. A client can create these
        cheaply, so they count towards the memory limit.
        """
        return len(self.calls) - self.objects + len(self._reset)

    def room(self) -> int:
        """Returns how many more streams the client may open now."""
        if self.admitted <= self.last:
            return 0
        return self._most - len(self.calls) + self.abandoned

    def check_not_idle(self, stream_id: int) -> None:
        """Raises Http2ConnectionError if the client has never opened this stream."""
        if stream_id & 1 == 0 or stream_id > self.last:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "frame on an idle stream")

    def remember_reset(self, stream_id: int) -> None:
        """Records that a stream was reset, so that its in-flight frames are ignored."""
        self._reset[stream_id] = None
        if len(self._reset) > self._remembered:
            self._reset.popitem(last=False)

    def was_reset(self, stream_id: int) -> bool:
        """Returns whether the stream was reset recently, so that its frames must be ignored."""
        return stream_id in self._reset

    def is_unanswered(self, stream_id: int) -> bool:
        """Returns whether this unary call was dispatched and its service has not responded yet."""
        call = self.calls.get(stream_id)
        return call is not None and call.state in (WITH_SERVICE, ABANDONED)

    def add_open(self, counts: Counts) -> None:
        """Adds the open calls, and the message counts of open streams, to `counts`."""
        for call in self.calls.values():
            path = call.opening.head.path
            if not isinstance(call, Stream):
                counts.open[path] += call.state == WITH_SERVICE
            elif call.begun:
                counts.open[path] += 1
                if call.batch is None:
                    counts.received[path] += call.received
                    counts.sent[path] += call.sent

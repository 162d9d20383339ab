"""The calls of a connection, by stream. Only one whose request or answer needs more than a frame is
a `Stream`; others are an `OpenCall`.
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
_pack_data: Final = Struct(">HBBBIBI").pack  # frame head and message prefix

NEVER: Final = float("inf")

# The states of a call. Plain integers, which compiled code compares without a look-up.
OPENED: Final = 0
"""The headers of a unary call are here, and no part of its message. Not a `Stream`."""
RECEIVING: Final = 1
"""Parts of the request are here. A streaming call has this state all the time."""
HELD: Final = 2
"""The request of a unary call is here, and waits until the client has read other answers."""
WITH_SERVICE: Final = 3
"""A service has a unary call, and has not answered it."""
ANSWERED: Final = 4
"""The answer to a unary call is being sent."""
ABANDONED: Final = 5
"""As `WITH_SERVICE`, but the stream is closed. Not a `Stream`."""


class OpenCall:
    """A call whose stream is open, or whose service has not answered it."""

    __slots__ = ("deadline", "opening", "state")

    def __init__(self, opening: Opening, state: int) -> None:
        self.opening = opening
        self.state = state
        self.deadline = NEVER
        """Monotonic seconds."""


class Stream(OpenCall):
    """A streaming call, or a unary one with more than a frame each way; for services a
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
        """Bytes that the client lets us send on this stream. Negative after the client has reduced
        its initial window."""
        self.queue = SendQueue()
        self.ending: bytes | None = None
        """Header block of the trailers, once the call is finished; empty for a plain answer."""
        self.headers_sent = False
        self.closed = False
        self.remote_closed = state == WITH_SERVICE
        """The client has ended its request."""
        self.receive = ReceiveWindow()
        self.plain = plain = opening.method is not None and opening.method.plain
        limits = calls.limits
        self.reader: MessageReader | BodyReader = (
            BodyReader(limits.max_http1_body_bytes)
            if plain
            else MessageReader(opening.head.encoding, limits.max_message_bytes)
        )
        self.partial = 0
        """Bytes of an unfinished request message, as the connection has counted them."""
        self.body_bytes = 0
        self.request: bytes | None = None
        """The message of a unary call, until its service gets it."""
        self.begun = state == WITH_SERVICE
        """The call was given to its service, and is counted."""
        self.began = 0.0
        """When a streaming call was opened, in monotonic seconds; 0 if calls are not timed."""
        self.code: int = Code.CANCELLED
        """The call's status code: CANCELLED until it is known."""
        self.received = self.sent = 0
        """Messages of a streaming call."""
        self.waits = False
        """Messages of a streaming call, or its end, wait to be handled."""
        self.batch: list[Call] | None = opening.batch
        self.handler: StreamHandler | None = None

    def send(self, *parts: bytes) -> None:
        """Send one message, whose body is the parts joined, unless the stream is closed."""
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
        """Send a message for each start: the start and the rest."""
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
        """End the call with `status`, None for OK, unless the stream is closed."""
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
        """Send a part of the answer to a plain HTTP request, unless the stream is closed."""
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
        """The client leaves so many answers of this stream unread that its next messages wait."""
        size = self.queue.size
        calls = self.connection
        return size > calls.limits.stream_unread or (size > 0 and calls.waiting.full)

    @property
    def backlog(self) -> int:
        """Bytes that the kernel must take before the next message of this stream: the stream's own
        queue, and the unsent bytes of the whole connection.
        """
        return self.queue.size + self.connection.unsent

    @property
    def congested(self) -> bool:
        """The backlog is over the high-water mark: stop sending until `writable` is called."""
        if self.backlog <= self.connection.limits.stream_high_water:
            return False
        self.connection.congest(self)
        return True


class Streams:
    """The streams of one connection, by state (RFC 9113 section 5.1)."""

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
        # As many as may have been open: each can have frames on their way.
        self._remembered = limits.stream_ceiling
        self.last = 0
        """The highest stream that the client has opened."""
        self.admitted = MAX_STREAM_ID
        """The highest stream that the client may open. Less than all after a GOAWAY."""
        self.draining = False
        """Whether the server is ending the connection: only unary calls are begun."""
        self.calls: dict[int, OpenCall] = {}
        self.objects = 0
        """How many of the calls are a `Stream`."""
        self.abandoned = 0
        """How many of the calls are abandoned."""
        self._reset: OrderedDict[int, None] = OrderedDict()
        """Streams that were reset: frames of the client may still be on their way."""

    def add(self, stream: Stream) -> Stream:
        """A call is a `Stream` from now on."""
        self.calls[stream.id] = stream
        self.objects += 1
        return stream

    def all(self) -> list[Stream]:
        return [call for call in self.calls.values() if isinstance(call, Stream)]

    @property
    def idle(self) -> bool:
        return len(self.calls) == self.abandoned

    @property
    def entries(self) -> int:
        """Streams without an object that the tables remember: a client can fill them at no cost."""
        return len(self.calls) - self.objects + len(self._reset)

    def room(self) -> int:
        """How many streams the client may open now."""
        if self.admitted <= self.last:
            return 0
        return self._most - len(self.calls) + self.abandoned

    def check_not_idle(self, stream_id: int) -> None:
        """Raises ConnectionFault if the client has never opened this stream."""
        if stream_id & 1 == 0 or stream_id > self.last:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "frame on an idle stream")

    def remember_reset(self, stream_id: int) -> None:
        """The stream was reset. Further frames of the client may be on their way."""
        self._reset[stream_id] = None
        if len(self._reset) > self._remembered:
            self._reset.popitem(last=False)

    def was_reset(self, stream_id: int) -> bool:
        """Whether frames for this stream are to be ignored."""
        return stream_id in self._reset

    def is_unanswered(self, stream_id: int) -> bool:
        """Whether a service has a unary call of this id, and has not answered it."""
        call = self.calls.get(stream_id)
        return call is not None and call.state in (WITH_SERVICE, ABANDONED)

    def add_open(self, counts: Counts) -> None:
        for call in self.calls.values():
            path = call.opening.head.path
            if not isinstance(call, Stream):
                counts.open[path] += call.state == WITH_SERVICE
            elif call.begun:
                counts.open[path] += 1
                if call.batch is None:
                    counts.received[path] += call.received
                    counts.sent[path] += call.sent

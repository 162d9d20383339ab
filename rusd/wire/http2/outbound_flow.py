"""Outbound HTTP/2 flow control and write batching (RFC 9113 sections 5.2 and 6.9).

Streams that are blocked on the connection window send one frame each, in round-robin order. A
stream that is blocked on its own window is skipped until that window opens.

A large response is passed to the transport in chunks, each after the earlier ones were sent. The
transport writes in order, so if it held 100 MB of one response, small responses and PING ACKs would
wait behind it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from rusd.wire.http2.frames import (
    DATA,
    DEFAULT_WINDOW,
    END_HEADERS,
    HEADERS,
    MAX_FRAME_BYTES,
    ConnectionFault,
    ErrorCode,
    StreamFault,
    frame_head,
)
from rusd.wire.http2.windows import widened

if TYPE_CHECKING:
    from rusd.wire.http2.streams import Stream


_LARGE: Final = 128 << 10
_MEAN: Final = 1 << 10
"""A write of more than `_WRITELINES_MIN_BYTES`, in chunks that average more than this, uses
`writelines`, because joining the chunks would be slower.
"""


def _nothing(*_: object) -> None:
    pass


class Outgoing:
    """Buffers one connection's outgoing frames, and queues DATA that exceeds the send windows."""

    LARGEST_FRAME: Final = 65536
    """Maximum payload sent in one frame, even if the peer accepts more, so that streams
    interleave.
    """

    def __init__(
        self,
        mark: Callable[[], None],
        drained: Callable[[Stream], None],
        ahead: int,
        holds: Callable[[int], None],
    ) -> None:
        """`mark_dirty` is called when there first are bytes to flush, and `on_drained` when a
        finished stream has sent all its data.

        `max_flush_bytes` limits the queued data passed to the transport per flush. `on_buffered` is
        called with the size of data that stays queued.
        """
        self._holds = holds
        self.mark = mark
        self.drained = drained
        self.pieces: list[bytes | memoryview] = []
        self.dirty = False
        self.window = DEFAULT_WINDOW
        """The connection-level send window, in bytes."""
        self.initial_window = DEFAULT_WINDOW
        """The send window of a new stream, in bytes (the peer's SETTINGS_INITIAL_WINDOW_SIZE)."""
        self.max_frame = MAX_FRAME_BYTES
        self.simple = min(self.max_frame, self.initial_window)
        """Size of the largest length-prefixed message that fits in one frame and in a new stream's
        window.
        """
        self.stuck = False
        """Whether the transport's buffer is over its high-water mark, so that DATA stays queued."""
        self.waiting = 0
        """Total bytes in the streams' send queues, waiting for a window or for the transport."""
        self._longest: Stream | None = None
        """The stream with the largest send queue. This is only updated when data is enqueued."""
        self.unflushed = 0
        """Payload bytes in `chunks`, excluding unary responses that took the fast path."""
        self.blocked: OrderedDict[Stream, None] = OrderedDict()
        """Streams that have queued data and an open window, and are waiting for the connection."""
        self._ahead = ahead
        self._blocks = 0
        self._credit = DEFAULT_WINDOW

    @property
    def flows(self) -> bool:
        """Whether more DATA may be passed to the transport before the next flush."""
        return self.unflushed < self._ahead and not self.stuck

    @property
    def data_sent(self) -> int:
        """Total bytes sent in DATA frames on this connection."""
        return self._credit - self.window

    @property
    def served(self) -> int:
        """A counter that increases whenever response headers or data are sent."""
        return self._credit - self.window + self._blocks

    @property
    def waiting_beside(self) -> int:
        """Queued bytes, excluding the stream with the largest queue."""
        return self.waiting - (self._longest.queue.size if self._longest is not None else 0)

    @property
    def ready(self) -> bool:
        """Whether `send_blocked` could send data after the next flush."""
        return bool(self.blocked) and self.window > 0 and not self.stuck

    def end(self) -> None:
        """Drops the callbacks after the connection has closed. This breaks a reference cycle, which
        matters because the garbage collector runs rarely (`rusd.server.run`).
        """
        self.mark, self.drained, self._holds = _nothing, _nothing, _nothing

    def write(self, *pieces: bytes | memoryview, size: int) -> None:
        """Buffers encoded frames for the next flush. `size` is their total payload size
        in bytes.
        """
        self.pieces += pieces
        self.unflushed += size
        if not self.dirty:
            self.dirty = True
            self.mark()

    def flush(self, transport: asyncio.Transport | None) -> None:
        """Writes the buffered frames to `transport`, or discards them if it is None."""
        pieces, size = self.pieces, self.unflushed
        self.pieces, self.dirty, self.unflushed = [], False, 0
        if transport is None or not pieces:
            return
        if size > _LARGE and size > len(pieces) * _MEAN:
            transport.writelines(pieces)
        else:
            transport.write(b"".join(pieces))

    def headers(self, stream_id: int, block: bytes, flags: int) -> None:
        """Buffers a HEADERS frame. Every block fits in one frame, because status messages are
        truncated.
        """
        assert len(block) <= MAX_FRAME_BYTES
        self._blocks += 1
        head = frame_head(len(block), HEADERS, END_HEADERS | flags, stream_id)
        self.write(head, block, size=len(block))

    def enqueue(self, stream: Stream, pieces: Iterable[bytes], size: int) -> None:
        """Queues `size` bytes of a stream's data, and sends as much as flow control allows."""
        stream.queue.push(pieces, size)
        if self._longest is None or stream.queue.size > self._longest.queue.size:
            self._longest = stream
        self.waiting += size
        self.pump(stream)
        if stream.queue.size:
            self._holds(size)

    def pump(self, stream: Stream, most: int | None = None) -> None:
        """Sends up to `max_bytes` of a stream's queued data, as far as the windows and the
        transport allow.
        """
        queue = stream.queue
        if not queue.size:
            return
        left = queue.size if most is None else min(most, queue.size)
        while left > 0 and self.flows:
            size = min(left, self.max_frame, stream.window, self.window)
            if size <= 0:
                break
            head = frame_head(size, DATA, 0, stream.id)
            self.write(head, *queue.pop(size), size=size)
            stream.window -= size
            self.window -= size
            self.waiting -= size
            left -= size
        if stream.waits and not stream.unread:
            stream.connection.handle_later(stream)
        if queue.size and stream.window > 0:
            self.blocked[stream] = None
            return
        self.blocked.pop(stream, None)
        if not queue.size and stream.ending is not None:
            self.drained(stream)

    def spread(self) -> None:
        """Sends the blocked streams' data in round-robin order, one frame at a time."""
        while self.blocked and self.window > 0 and self.flows:
            stream = next(iter(self.blocked))
            self.blocked.move_to_end(stream)
            self.pump(stream, self.max_frame)

    def discard(self, stream: Stream) -> None:
        """Drops a stream's queued data."""
        self.waiting -= stream.queue.size
        stream.queue.clear()
        self.blocked.pop(stream, None)
        if stream is self._longest:
            self._longest = None

    def widen(self, increment: int) -> None:
        """Applies a connection-level WINDOW_UPDATE. Raises Http2ConnectionError on overflow."""
        window = widened(self.window, increment)
        if window is None:
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "connection window too large")
        self.window = window
        self._credit += increment
        self.spread()

    def widen_stream(self, stream: Stream, increment: int) -> None:
        """Applies a stream-level WINDOW_UPDATE. Raises Http2StreamError on overflow."""
        window = widened(stream.window, increment)
        if window is None:
            raise StreamFault(ErrorCode.FLOW_CONTROL_ERROR, "stream window too large")
        stream.window = window
        self.pump(stream)

    def settle(self, initial_window: int, max_frame: int, streams: Iterable[Stream]) -> None:
        """Applies the peer's new SETTINGS, and adjusts the windows of open streams (RFC 9113
        section 6.9.2).
        """
        change = initial_window - self.initial_window
        self.initial_window = initial_window
        self.max_frame = min(max_frame, self.LARGEST_FRAME)
        self.simple = min(self.max_frame, initial_window)
        if not change:
            return
        for stream in streams:
            window = widened(stream.window, change)
            if window is None:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "stream window too large")
            stream.window = window
            if stream.queue.size:
                self.pump(stream)

"""The sending side of one connection: the frames of the present turn, and the messages that wait
for the peer's flow-control windows (RFC 9113 sections 5.2 and 6.9).

Streams that wait for the connection's window send one frame each, in turn. A stream that waits for
its own window is skipped until that window opens.

The transport gets a long answer in portions, each when the earlier ones are sent. It writes in
order: if it had 100 MB of one answer, a short answer or a PING's acknowledgement would wait behind.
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
"""More bytes than the first, in pieces that have more than the second on average, are written as
they are: to join them would take longer.
"""


def _nothing(*_: object) -> None:
    pass


class Outgoing:
    """The sending side of a connection. `mark` is called when a turn has its first bytes to write,
    `drained` when a finished stream has sent all.
    """

    LARGEST_FRAME: Final = 65536
    """Largest frame, even if the peer accepts larger ones: other streams need their turn."""

    def __init__(
        self,
        mark: Callable[[], None],
        drained: Callable[[Stream], None],
        ahead: int,
        holds: Callable[[int], None],
    ) -> None:
        """`ahead` is how many bytes of queued answers one turn may give to the transport. `holds`
        is called with the bytes that stay queued.
        """
        self._holds = holds
        self.mark = mark
        self.drained = drained
        self.pieces: list[bytes | memoryview] = []
        self.dirty = False
        self.window = DEFAULT_WINDOW
        """Bytes that the peer lets us send on the connection."""
        self.initial_window = DEFAULT_WINDOW
        """Bytes that the peer lets us send on a new stream."""
        self.max_frame = MAX_FRAME_BYTES
        self.simple = min(self.max_frame, self.initial_window)
        """Largest message, with its prefix, that fits one frame and a new stream's window."""
        self.stuck = False
        """The transport's buffer is over its high-water mark: queued bytes stay here."""
        self.waiting = 0
        """Bytes that are queued: for windows, or for the transport."""
        self._longest: Stream | None = None
        """The stream with the most queued bytes, as far as is known."""
        self.unflushed = 0
        """Bytes in `pieces`, not counting unary answers."""
        self.blocked: OrderedDict[Stream, None] = OrderedDict()
        """Streams that could send if the connection could."""
        self._ahead = ahead
        self._blocks = 0
        self._credit = DEFAULT_WINDOW

    @property
    def flows(self) -> bool:
        """The transport takes more bytes of streams in this turn."""
        return self.unflushed < self._ahead and not self.stuck

    @property
    def data_sent(self) -> int:
        """Bytes of DATA in the life of the connection."""
        return self._credit - self.window

    @property
    def served(self) -> int:
        """Grows with every answer, or part of one, that is sent."""
        return self._credit - self.window + self._blocks

    @property
    def waiting_beside(self) -> int:
        """Bytes that are queued, without those of the longest answer."""
        return self.waiting - (self._longest.queue.size if self._longest is not None else 0)

    @property
    def ready(self) -> bool:
        """`spread` would send something in a new turn."""
        return bool(self.blocked) and self.window > 0 and not self.stuck

    def end(self) -> None:
        """The connection is gone: drop its callbacks. This breaks a reference cycle, because the
        garbage collector runs rarely (`rusd.server.run`).
        """
        self.mark, self.drained, self._holds = _nothing, _nothing, _nothing

    def write(self, *pieces: bytes | memoryview, size: int) -> None:
        """Append pieces of frames, `size` bytes in all without the frame heads."""
        self.pieces += pieces
        self.unflushed += size
        if not self.dirty:
            self.dirty = True
            self.mark()

    def flush(self, transport: asyncio.Transport | None) -> None:
        """Write what was appended, if there is a transport."""
        pieces, size = self.pieces, self.unflushed
        self.pieces, self.dirty, self.unflushed = [], False, 0
        if transport is None or not pieces:
            return
        if size > _LARGE and size > len(pieces) * _MEAN:
            transport.writelines(pieces)
        else:
            transport.write(b"".join(pieces))

    def headers(self, stream_id: int, block: bytes, flags: int) -> None:
        """Write a HEADERS frame. Every block fits one frame, since status texts are bounded."""
        assert len(block) <= MAX_FRAME_BYTES
        self._blocks += 1
        head = frame_head(len(block), HEADERS, END_HEADERS | flags, stream_id)
        self.write(head, block, size=len(block))

    def enqueue(self, stream: Stream, pieces: Iterable[bytes], size: int) -> None:
        """Send bytes of a stream as the windows allow, now and later."""
        stream.queue.push(pieces, size)
        if self._longest is None or stream.queue.size > self._longest.queue.size:
            self._longest = stream
        self.waiting += size
        self.pump(stream)
        if stream.queue.size:
            self._holds(size)

    def pump(self, stream: Stream, most: int | None = None) -> None:
        """Sends queued bytes as far as windows and transport allow, and at most `most`."""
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
        """Let the streams that wait for the connection send a frame each, in turn."""
        while self.blocked and self.window > 0 and self.flows:
            stream = next(iter(self.blocked))
            self.blocked.move_to_end(stream)
            self.pump(stream, self.max_frame)

    def discard(self, stream: Stream) -> None:
        """Drop the queued bytes of a stream."""
        self.waiting -= stream.queue.size
        stream.queue.clear()
        self.blocked.pop(stream, None)
        if stream is self._longest:
            self._longest = None

    def widen(self, increment: int) -> None:
        """The peer opened the connection's window."""
        window = widened(self.window, increment)
        if window is None:
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "connection window too large")
        self.window = window
        self._credit += increment
        self.spread()

    def widen_stream(self, stream: Stream, increment: int) -> None:
        """The peer opened a stream's window."""
        window = widened(stream.window, increment)
        if window is None:
            raise StreamFault(ErrorCode.FLOW_CONTROL_ERROR, "stream window too large")
        stream.window = window
        self.pump(stream)

    def settle(self, initial_window: int, max_frame: int, streams: Iterable[Stream]) -> None:
        """Apply new settings of the peer, also to open streams (section 6.9.2)."""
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

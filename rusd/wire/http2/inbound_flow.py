"""The receiving side of one connection: the bytes that the client may send, on each stream and in
all (RFC 9113 section 5.2), and those that unfinished messages may take.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rusd.wire.grpc import Code
from rusd.wire.http2.frames import DEFAULT_WINDOW, ConnectionFault, ErrorCode, window_update
from rusd.wire.http2.messages import PREFIX_BYTES, Refused
from rusd.wire.http2.windows import Budget, ReceiveWindow

if TYPE_CHECKING:
    from collections.abc import Callable

    from rusd.wire.http2.outbound_flow import Outgoing
    from rusd.wire.http2.streams import Stream
    from rusd.wire.limits import Limits


class Incoming:
    """The receiving side of a connection. It sends the WINDOW_UPDATE frames."""

    def __init__(self, outgoing: Outgoing, limits: Limits, holds: Callable[[int], None]) -> None:
        """`holds` is called with further bytes of unfinished messages."""
        self._holds = holds
        self._outgoing = outgoing
        self.window = ReceiveWindow(limits.receive_window)
        """Bytes that the client may send on all streams together."""
        self.uncredited = 0
        """Bytes that were processed. `credit` opens the window again by as many."""
        self.partial = 0
        """Bytes of unfinished messages."""
        self._most_partial = limits.max_partial_bytes
        self._large: Budget[Stream] = Budget(
            max(limits.large_message_budget, limits.max_message_bytes + PREFIX_BYTES)
        )

    def take(self, size: int) -> None:
        """The client has sent `size` bytes of DATA; raises ConnectionFault if it may not."""
        if not self.window.take(size):
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "connection window overrun")
        self.uncredited += size

    def credit(self) -> None:
        """Open the connection's window again by the bytes that were processed."""
        increment = self.window.consumed(self.uncredited)
        self.uncredited = 0
        if increment:
            self._outgoing.write(window_update(0, increment), size=4)

    def keep(self, stream: Stream) -> None:
        """Counts bytes of an unfinished message; raises Refused when there are too many."""
        partial = stream.reader.partial
        if partial > stream.partial:
            self._holds(partial - stream.partial)
        self.partial += partial - stream.partial
        stream.partial = partial
        if self.partial > self._most_partial:
            text = "grpc: too many bytes of unfinished messages on the connection"
            raise Refused(Code.RESOURCE_EXHAUSTED, text)

    def grant(self, stream: Stream) -> None:
        """Let the client send more on `stream`, as far as the budget for large messages allows."""
        window, reader = stream.receive, stream.reader
        missing = reader.missing
        if not missing:
            # Messages that wait keep their part of the window. A plain body is one, of any length.
            free = DEFAULT_WINDOW - (0 if stream.plain else reader.partial)
            if free > 0:
                self._release_budget(stream)
            if free - window.available > DEFAULT_WINDOW // 2:
                self._open(stream, free)
        elif missing > window.available:
            whole = reader.partial + missing
            if whole <= DEFAULT_WINDOW or self._large.ask(stream, whole):
                self._open(stream, missing)

    def release(self, stream: Stream) -> None:
        """The stream's request is over: others may take its place."""
        self.partial -= stream.partial
        stream.partial = 0
        self._release_budget(stream)

    def _release_budget(self, stream: Stream) -> None:
        for admitted in self._large.release(stream):
            self._open(admitted, admitted.reader.missing)

    def _open(self, stream: Stream, window: int) -> None:
        """Open the stream's window to so many bytes."""
        increment = window - stream.receive.available
        stream.receive.extend(increment)
        self._outgoing.write(window_update(stream.id, increment), size=4)

"""Inbound HTTP/2 flow control (RFC 9113 section 5.2), and the memory limits on incomplete
messages.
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
    """Manages one connection's receive windows, and sends its WINDOW_UPDATE frames."""

    def __init__(self, outgoing: Outgoing, limits: Limits, holds: Callable[[int], None]) -> None:
        """`on_buffered` is called with the size of newly buffered message data."""
        self._holds = holds
        self._outgoing = outgoing
        self.window = ReceiveWindow(limits.receive_window)
        """The connection-level receive window."""
        self.uncredited = 0
        """Processed bytes that `return_credit` has yet to add back to the window."""
        self.partial = 0
        """Total buffered bytes of incomplete messages, on all streams."""
        self._most_partial = limits.max_partial_bytes
        self._large: Budget[Stream] = Budget(
            max(limits.large_message_budget, limits.max_message_bytes + PREFIX_BYTES)
        )

    def take(self, size: int) -> None:
        """Charges `size` bytes of DATA to the connection window. Raises Http2ConnectionError on
        overflow.
        """
        if not self.window.take(size):
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "connection window overrun")
        self.uncredited += size

    def credit(self) -> None:
        """Adds the processed bytes back to the connection window, sending WINDOW_UPDATE when it is
        due.
        """
        increment = self.window.consumed(self.uncredited)
        self.uncredited = 0
        if increment:
            self._outgoing.write(window_update(0, increment), size=4)

    def keep(self, stream: Stream) -> None:
        """Updates the count of a stream's buffered bytes. Raises RequestRejectedError if the
        connection is over its limit.
        """
        partial = stream.reader.partial
        if partial > stream.partial:
            self._holds(partial - stream.partial)
        self.partial += partial - stream.partial
        stream.partial = partial
        if self.partial > self._most_partial:
            text = "grpc: too many bytes of unfinished messages on the connection"
            raise Refused(Code.RESOURCE_EXHAUSTED, text)

    def grant(self, stream: Stream) -> None:
        """Extends a stream's receive window, as far as the budget for large messages allows."""
        window, reader = stream.receive, stream.reader
        missing = reader.missing
        if not missing:
            # Undelivered messages keep their share of the window. A plain HTTP body does not,
            # because it is a single message that may exceed the window.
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
        """Frees the memory accounted to a stream whose request is complete or closed."""
        self.partial -= stream.partial
        stream.partial = 0
        self._release_budget(stream)

    def _release_budget(self, stream: Stream) -> None:
        for admitted in self._large.release(stream):
            self._open(admitted, admitted.reader.missing)

    def _open(self, stream: Stream, window: int) -> None:
        """Sends a WINDOW_UPDATE that extends the stream's receive window to `window` bytes."""
        increment = window - stream.receive.available
        stream.receive.extend(increment)
        self._outgoing.write(window_update(stream.id, increment), size=4)

"""Inbound HTTP/2 flow control (RFC 9113 section 5.2), and the memory limits on incomplete
messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rusd.wire.grpc import Code
from rusd.wire.http2.frames import (
    DEFAULT_WINDOW_BYTES,
    ErrorCode,
    Http2ConnectionError,
    encode_window_update,
)
from rusd.wire.http2.messages import MESSAGE_PREFIX_BYTES, RequestRejectedError
from rusd.wire.http2.windows import LargeMessageBudget, ReceiveWindow

if TYPE_CHECKING:
    from collections.abc import Callable

    from rusd.wire.http2.outbound_flow import OutboundFlow
    from rusd.wire.http2.streams import Stream
    from rusd.wire.limits import ServerLimits


class InboundFlow:
    """Manages one connection's receive windows, and sends its WINDOW_UPDATE frames."""

    def __init__(
        self, outbound: OutboundFlow, limits: ServerLimits, on_buffered: Callable[[int], None]
    ) -> None:
        """Creates the inbound flow-control state of one connection. WINDOW_UPDATE frames are
        written to `outbound`, and `on_buffered` is called with the size of newly buffered request
        data.
        """
        self._on_buffered = on_buffered
        self._outbound = outbound
        self.window = ReceiveWindow(limits.receive_window)
        """The connection-level receive window."""
        self.uncredited_bytes = 0
        """Received DATA bytes that have been processed, but not yet added back to the connection's
        flow-control window by `return_credit`.
        """
        self.buffered_bytes = 0
        """Total buffered bytes of incomplete messages, on all streams."""
        self._max_buffered_bytes = limits.max_incomplete_message_bytes
        self._large_message_budget: LargeMessageBudget[Stream] = LargeMessageBudget(
            max(limits.large_message_budget, limits.max_message_bytes + MESSAGE_PREFIX_BYTES)
        )

    def charge_window(self, size: int) -> None:
        """Subtracts `size` received DATA bytes from the connection's flow-control window. Raises
        Http2ConnectionError if the client sent more than the window allowed.
        """
        if not self.window.charge(size):
            raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "connection window overrun")
        self.uncredited_bytes += size

    def return_credit(self) -> None:
        """Adds processed DATA bytes back to the connection's flow-control window. A WINDOW_UPDATE
        is sent once they amount to half of the window.
        """
        increment = self.window.consume(self.uncredited_bytes)
        self.uncredited_bytes = 0
        if increment:
            self._outbound.write(encode_window_update(0, increment), size=4)

    def account_buffered(self, stream: Stream) -> None:
        """Updates the connection's total of buffered request bytes after `stream`'s buffer has
        grown or shrunk. Raises RequestRejectedError if the total exceeds
        `max_incomplete_message_bytes`.
        """
        buffered = stream.reader.buffered_bytes
        if buffered > stream.accounted_bytes:
            self._on_buffered(buffered - stream.accounted_bytes)
        self.buffered_bytes += buffered - stream.accounted_bytes
        stream.accounted_bytes = buffered
        if self.buffered_bytes > self._max_buffered_bytes:
            text = "grpc: too many bytes of unfinished messages on the connection"
            raise RequestRejectedError(Code.RESOURCE_EXHAUSTED, text)

    def update_stream_window(self, stream: Stream) -> None:
        """Sends a WINDOW_UPDATE for `stream` if the client needs one to continue its request. A
        message over 64 KiB must first reserve its size in the connection's memory budget for large
        messages.
        """
        window, reader = stream.receive_window, stream.reader
        missing = reader.missing_bytes
        if not missing:
            # Undelivered messages keep their share of the window. A plain HTTP body does not,
            # because it is a single message that may exceed the window.
            free = DEFAULT_WINDOW_BYTES - (0 if stream.is_plain_http else reader.buffered_bytes)
            if free > 0:
                self._release_budget(stream)
            if free - window.available > DEFAULT_WINDOW_BYTES // 2:
                self._extend_stream_window(stream, free)
        elif missing > window.available:
            message_bytes = reader.buffered_bytes + missing
            if message_bytes <= DEFAULT_WINDOW_BYTES or self._large_message_budget.reserve(
                stream, message_bytes
            ):
                self._extend_stream_window(stream, missing)

    def release(self, stream: Stream) -> None:
        """Stops counting a stream's buffered request bytes towards the connection's memory limits,
        because its request is complete or the stream has closed.
        """
        self.buffered_bytes -= stream.accounted_bytes
        stream.accounted_bytes = 0
        self._release_budget(stream)

    def _release_budget(self, stream: Stream) -> None:
        for admitted in self._large_message_budget.release(stream):
            self._extend_stream_window(admitted, admitted.reader.missing_bytes)

    def _extend_stream_window(self, stream: Stream, window: int) -> None:
        """Sends a WINDOW_UPDATE that extends the stream's receive window to `window` bytes."""
        increment = window - stream.receive_window.available
        stream.receive_window.extend(increment)
        self._outbound.write(encode_window_update(stream.id, increment), size=4)

"""Presents a server-streaming call, which has one request, as a unary call."""

from collections.abc import Callable

from rusd.wire.grpc import Status
from rusd.wire.service import ServerStream, UnaryCall


class StreamedCall:
    """A `StreamHandler` that is also a `UnaryClient`. Its `reply` is the stream's last message."""

    identity = identify = None

    def __init__(self, handle: Callable[[UnaryCall], None], stream: ServerStream) -> None:
        """`handle` is given the call when its request arrives. Further requests are ignored."""
        self.stream = stream
        self.remote = stream.connection.remote
        self.common_name = stream.connection.common_name
        self._handle = handle
        self._has_request = False
        self._is_closed = False
        self._on_writable: Callable[[], None] | None = None
        self._on_cancel: Callable[[], None] | None = None

    def message(self, data: bytes) -> None:
        if not self._has_request:
            self._has_request = True
            self._handle((self, 0, self.stream.head, data))

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        self._is_closed = True
        if self._on_cancel is not None:
            self._on_cancel()

    def writable(self) -> None:
        if (resume := self._on_writable) is not None and not self.stream.congested:
            self._on_writable = None
            resume()

    def is_awaiting(self, _tag: int) -> bool:
        return not self._is_closed

    def may_build_large_response(self, _tag: int) -> bool:
        return not self.stream.congested

    def defer(self, _tag: int, retry: Callable[[], None]) -> None:
        self._on_writable = retry

    def call_on_cancel(self, _tag: int, cancel: Callable[[], None]) -> None:
        self._on_cancel = cancel
        if self._is_closed:
            cancel()

    def reply(self, tag: int, message: bytes) -> None:
        self.stream.send(message)
        self.fail(tag, None)

    def fail(self, _tag: int, status: Status | None) -> None:
        self._on_cancel = self._on_writable = None  # breaks the reference cycles
        if not self._is_closed:  # else the caller of `closed` sets the status
            self.stream.finish(status)

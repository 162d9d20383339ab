"""Presents a server-streaming call, which has one request, as a unary call.

It thus gets the permission checks, memory reservations and cancellation of the unary pipeline.
"""

import asyncio
from collections.abc import Callable
from functools import partial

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
        self._timer: asyncio.TimerHandle | None = None

    # --- `StreamHandler`, called by the transport --------------------------------------------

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
            self._stop_waiting()
            resume()

    # --- waiting for the client to read, between the messages of a response ------------------

    def wait_until_writable(self, timeout_s: float | None, done: Callable[[bool], None]) -> None:
        """Calls `done` with True once the congested stream has drained, or with False after the
        timeout.
        """
        self._on_writable = partial(done, True)  # noqa: FBT003 - a result, not an option
        if timeout_s is not None:
            self._timer = asyncio.get_running_loop().call_later(timeout_s, self._time_out, done)

    def _time_out(self, done: Callable[[bool], None]) -> None:
        self._stop_waiting()
        done(False)  # noqa: FBT003

    def _stop_waiting(self) -> None:
        self._on_writable = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # The methods below implement `UnaryClient` for the request pipeline. This object has only one
    # call, so they ignore the tag that identifies it.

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
        # The cancel callback refers back to this call, so drop it to break the reference cycle.
        self._on_cancel = None
        self._stop_waiting()
        # The caller of `closed` sets the stream's status itself. For example, the interceptor for
        # require-leader streams calls `closed` and then finishes the stream with NO_LEADER.
        # Finishing the stream here would replace that status.
        if not self._is_closed:
            self.stream.finish(status)

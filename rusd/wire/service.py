"""The interface between the gRPC server and its services: calls, methods and streams.

A unary call is a tuple. A service receives, as one batch, all calls of a method that arrived in the
same event loop iteration. A streaming call is a `ServerStream` paired with a `StreamHandler`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, TypeAlias

from rusd.runtime.fair_queue import Flow
from rusd.wire.grpc import INTERNAL_ERROR, Status


class AuthIdentity(NamedTuple):
    """The authenticated user of a request, and the auth revision at which the user was
    authenticated.
    """

    user: str
    revision: int


Identify: TypeAlias = Callable[[], AuthIdentity | None]


ABANDONED_CALL_CHECK_S: Final = 0.25
"""How often stuck work drops the calls that are no longer awaited. The hot paths poll for them,
because `call_on_cancel` would cost more than the call itself.
"""


class Responder(Protocol):
    """The interface through which a service responds to unary gRPC calls. Each call is identified
    by an integer `tag`, which for HTTP/2 is its stream ID.
    """

    @property
    def remote(self) -> str:
        """The client's address and port, or "" if unknown."""

    @property
    def identity(self) -> AuthIdentity | None:
        """The caller's user. None if it is anonymous, or was not authenticated on arrival."""

    @property
    def identify(self) -> Identify | None:
        """Authenticates the caller again. None if it was not authenticated on arrival."""

    def is_awaiting(self, tag: int, /) -> bool:
        """Returns whether the client is still waiting for the response to the call `tag`."""

    def reply(self, tag: int, message: bytes, /) -> None:
        """Completes the call `tag` successfully, with a serialized response message."""

    def fail(self, tag: int, status: Status, /) -> None:
        """Completes the call `tag` with an error status."""


def flow_of(caller: Responder) -> Flow:
    """Returns the key under which fair queues schedule a caller's work: its user and address."""
    identity = caller.identity
    return "" if identity is None else identity.user, caller.remote


class ClientIdentity(Protocol):
    """The address and TLS identity of the client that made a call."""

    @property
    def remote(self) -> str:
        """The client's address and port, or "" if unknown."""

    @property
    def common_name(self) -> str | None:
        """The common name in the client's certificate, or None if there is none."""


class UnaryClient(Responder, ClientIdentity, Protocol):
    """The source of unary calls: a network connection or an in-process caller."""

    def may_build_large_response(self, tag: int, /) -> bool:
        """Returns whether the service may build a large response for the call `tag` now. False
        means that the client has too many responses unread or being built, and the service must
        call `defer` and wait.
        """

    def call_on_cancel(self, tag: int, cancel: Callable[[], None], /) -> None:
        """Declares that the call `tag` waits in its service, so that its memory counts against the
        connection. `cancel` is called if the client stops waiting, or at once if it already has.
        It may also be called after the response.
        """

    def defer(self, tag: int, retry: Callable[[], None], /) -> None:
        """Postpones the call `tag` after `may_build_large_response` returned False. `retry` is
        called once the client has read enough of its earlier responses.
        """


class ObservedClient:
    """A `UnaryClient` wrapper that passes each response or error status to a callback before
    forwarding it to the real client. Used for latency metrics and tracing.
    """

    __slots__ = ("_client", "_observe", "identify", "identity", "remote")

    def __init__(self, client: UnaryClient, observe: Callable[[bytes | Status], None]) -> None:
        self._client = client
        self._observe = observe
        self.remote = client.remote
        self.identity = client.identity
        self.identify = client.identify

    @property
    def common_name(self) -> str | None:
        return self._client.common_name

    def call_on_cancel(self, tag: int, cancel: Callable[[], None]) -> None:
        self._client.call_on_cancel(tag, cancel)

    def may_build_large_response(self, tag: int) -> bool:
        return self._client.may_build_large_response(tag)

    def is_awaiting(self, tag: int) -> bool:
        return self._client.is_awaiting(tag)

    def defer(self, tag: int, retry: Callable[[], None]) -> None:
        self._client.defer(tag, retry)

    def reply(self, tag: int, message: bytes) -> None:
        self._observe(message)
        self._client.reply(tag, message)

    def fail(self, tag: int, status: Status) -> None:
        self._observe(status)
        self._client.fail(tag, status)


class RequestHeaders:
    """The parsed headers of a gRPC request. Calls may share an instance, so it must not be changed.

    One is created for most calls, and a named tuple or a dataclass takes ten times as long.
    """

    __slots__ = ("content_length", "encoding", "is_json", "metadata", "path", "timeout")

    def __init__(
        self,
        path: bytes,
        metadata: Mapping[bytes, bytes],
        timeout: float | None = None,
        encoding: bytes = b"identity",
        content_length: int | None = None,
        *,
        is_json: bool = False,
    ) -> None:
        self.path = path
        self.metadata = metadata
        """The gRPC metadata: all headers except grpc-timeout and the pseudo-headers, by lowercase
        name. If a header is repeated, the first value is kept. Plain HTTP requests include the
        pseudo-headers too.
        """
        self.timeout = timeout
        """The client's grpc-timeout in seconds. The server enforces it, so services need not."""
        self.encoding = encoding
        """The grpc-encoding (compression) of the request messages."""
        self.content_length = content_length
        self.is_json = is_json
        """Whether the gateway converts the call's responses to JSON, which needs more memory."""


UnaryCall: TypeAlias = tuple[UnaryClient, int, RequestHeaders, bytes]
"""A fully received unary gRPC call: (client, integer tag that identifies the call, headers,
serialized request). The service responds at any later time with `client.reply(tag, message)` or
`client.fail(tag, status)`.
"""


def fail_on_bug(call: UnaryCall, bug: Exception) -> None:
    """Logs an unexpected exception, and fails the call that caused it with INTERNAL.

    Every loop over a batch catches its exceptions for this, so that the other calls continue.
    """
    client, tag, head, _ = call
    context = {"message": f"handler failed: {head.path.decode()}", "exception": bug}
    asyncio.get_running_loop().call_exception_handler(context)
    client.fail(tag, INTERNAL_ERROR)


@dataclass(frozen=True, slots=True)
class UnaryMethod:
    """A unary gRPC method, and the function that handles a batch of its calls."""

    path: str
    """The method's `:path`, such as "/package.Service/Method"."""
    handle: Callable[[list[UnaryCall]], None]
    """Handles a batch of calls. If it raises, the whole batch fails. See `fail_on_bug`."""


class ResponseSlot(Protocol):
    """Permission to build a large response for a stream, which counts towards the limit of the
    stream's HTTP/2 connection. The in-process calls that serve the stream use the slot one at a
    time, as a unary call uses its `UnaryClient`.
    """

    def try_acquire(self) -> bool:
        """Like `UnaryClient.may_build_large_response`."""

    def wait(self, resume: Callable[[], None], /) -> None:
        """Like `UnaryClient.defer`."""

    def release(self) -> None:
        """Frees the slot, or stops waiting for it. Does nothing if neither held nor awaited."""


class ServerStream(Protocol):
    """The sending half of a streaming gRPC call. Use it only on the event loop."""

    @property
    def head(self) -> RequestHeaders:
        """The call's request headers."""

    @property
    def connection(self) -> ClientIdentity:
        """The identity of the client that made the call."""

    @property
    def response_slot(self) -> ResponseSlot | None:
        """The stream's `ResponseSlot`, or None if its connection carries one call at a time."""

    @property
    def closed(self) -> bool:
        """Whether the stream is closed, so that nothing more can be sent."""

    @property
    def final_status(self) -> object | None:
        """None until the service has called `finish`. Afterwards its value depends on the
        implementation, so only compare it with None.
        """

    @property
    def congested(self) -> bool:
        """Whether too much response data is waiting to be sent. If so, the service should stop
        sending until `StreamHandler.writable` is called.
        """

    def send(self, *parts: bytes) -> None:
        """Sends the concatenation of `parts` as one message. Does nothing if the call has
        finished.
        """

    def send_with_common_suffix(self, prefixes: Sequence[bytes], suffix: bytes) -> None:
        """Sends the message `prefix + suffix` for each of `prefixes`.

        For many short messages this is five times faster than calling `send` for each.
        """

    def finish(self, status: Status | None = None) -> None:
        """Finishes the call with `status` (None for OK), after any queued messages."""


class StreamHandler(Protocol):
    """The receiving half of a streaming call. Called on the event loop, never concurrently."""

    def message(self, data: bytes) -> None:
        """Handles one request message."""

    def half_closed(self) -> None:
        """Called when the client has finished sending. The server may still send."""

    def closed(self) -> None:
        """Called when the client resets the stream, the deadline expires or the connection closes.

        It is called exactly once, unless the service called `finish` first.
        """

    def writable(self) -> None:
        """Called when a congested stream's unsent data has drained, so that the service may send
        again. Spurious calls are possible.
        """


ANY_PATH: Final = "*"
"""The `StreamMethod.path` that matches every call for which the server has no other method."""


@dataclass(frozen=True, slots=True)
class StreamMethod:
    """A streaming gRPC method, and the function that creates a handler for each call."""

    path: str
    open: Callable[[ServerStream], StreamHandler]
    is_plain_http: bool = False
    """Whether this method serves plain HTTP requests instead of gRPC. Its handler then receives the
    whole request body as one message, and writes the HTTP response itself.
    """

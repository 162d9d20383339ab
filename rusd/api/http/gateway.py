"""The JSON gateway: translates HTTP requests under /v3/ into calls of the gRPC services."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from functools import partial
from time import monotonic
from types import MappingProxyType
from typing import Final, TypeVar

from google.protobuf.descriptor import Descriptor

from rusd.api.http.decode import BadJsonError, first_message, messages
from rusd.api.http.encode import dumps, error_json, to_json
from rusd.api.http.routes import ROUTES, Route
from rusd.api.http.status import HTTP_STATUS
from rusd.wire.grpc import Code, Status, parse_timeout
from rusd.wire.http import HeaderFields, HttpExchange, HttpRequest, HttpResponse
from rusd.wire.inprocess import Handle, Loopback, LoopbackStream, Origin
from rusd.wire.round_robin import Rotation
from rusd.wire.service import RequestHead

T = TypeVar("T")

_JSON: Final = "application/json"
_JSON_TYPE: Final = ("Content-Type", _JSON)
_METADATA: Final = "grpc-metadata-"
_OK_HEADERS: Final[HeaderFields] = (("Grpc-Metadata-Content-Type", "application/grpc"),)
_LARGE: Final = 32 * 1024
"""JSON above this size is converted on a thread. This much takes about a millisecond."""

_MOST_WAITING: Final = 1024 * 1024
"""A stream is congested once this much of its output is waiting to be converted to JSON."""


class Gateway:
    """Serves the gRPC API as JSON over HTTP, compatible with etcd's gRPC gateway."""

    def __init__(self, calls: Loopback, background: Executor, max_message_bytes: int) -> None:
        """Large JSON bodies are converted on the executor `background`."""
        self._calls, self._max_message_bytes = calls, max_message_bytes
        self._background = background
        self._loop = asyncio.get_running_loop()

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Translates one HTTP request into a gRPC call, and writes its result to `exchange`."""
        # The prefix used before etcd 3.4, which 3.5 still accepts.
        route = ROUTES.get(request.path.replace("/v3beta/", "/v3/", 1))
        if route is None:
            respond(exchange, Status(Code.NOT_FOUND, "Not Found"))
        elif request.method != "POST":
            respond(exchange, Status(Code.UNIMPLEMENTED, "Method Not Allowed"))
        else:
            try:
                head = _head(route, request)
            except ValueError:
                text = f"invalid grpc-timeout: {request.headers.get('grpc-timeout')}"
                respond(exchange, Status(Code.INVALID_ARGUMENT, text))
            else:
                self._read(route, head, request.body, exchange)

    def off_loop(self, size: int, work: Callable[[], T], done: Callable[[T], None]) -> None:
        """Calls `done` with the result of `work`, which runs on a thread if `size` bytes
        is large.
        """
        if size <= _LARGE:
            done(work())
            return
        future = self._loop.run_in_executor(self._background, work)
        future.add_done_callback(lambda ended: done(ended.result()))

    def _read(self, route: Route, head: RequestHead, body: bytes, exchange: HttpExchange) -> None:
        read = Body(route.request, body, self._max_message_bytes, several=route.client_streaming)
        self.off_loop(read.size, read.go_on, lambda _: self._call(route, head, exchange, read))

    def _call(self, route: Route, head: RequestHead, exchange: HttpExchange, body: Body) -> None:
        if exchange.answered:
            return  # the client disconnected while its request was read
        if body.error is not None and not body.messages:
            respond(exchange, body.error)
        elif not self._calls.knows(route.method):
            respond(exchange, _unknown(route))
        elif route.server_streaming:
            _Lines(self, exchange, route.response).open(self._calls, head, body)
        else:
            answer = _Answer(self, exchange, route.response)
            # Pass the address on, so that one client's password guesses do not delay others'
            # logins.
            origin = Origin(remote=exchange.remote)
            answer.call = self._calls.call(head, body.messages[0], answer.answered, origin)


class Body:
    """Parses the messages of a request body incrementally, since there may be a million."""

    SLICE: Final = 0.001
    """How long one call of `parse_more` runs."""

    def __init__(self, descriptor: Descriptor, body: bytes, most: int, *, several: bool) -> None:
        """Unless `client_streaming` is set, only the first message is parsed."""
        self._unread = messages(descriptor, body) if several else _first(descriptor, body)
        self._most = most
        self.size = len(body)
        self.messages: deque[bytes] = deque()
        """Messages that are parsed but not yet consumed."""
        self.error: Status | None = None
        """The error that ended parsing, if any."""
        self.over = False

    def go_on(self) -> None:
        """Parses further messages for one time slice. May run on another thread."""
        until = monotonic() + self.SLICE
        try:
            for message in self._unread:
                if len(message) > self._most:
                    text = f"grpc: received message larger than max ({len(message)} vs. "
                    self.error = Status(Code.RESOURCE_EXHAUSTED, f"{text}{self._most})")
                    break
                self.messages.append(message)
                if monotonic() >= until:
                    return
        except BadJsonError as error:
            self.error = Status(Code.INVALID_ARGUMENT, f"invalid JSON: {error}")
        self.over = True


class _Requests:
    """Feeds a body's messages to a streaming service, as fast as the client reads the responses."""

    def __init__(
        self, gateway: Gateway, body: Body, stream: LoopbackStream, rotation: Rotation
    ) -> None:
        self._gateway, self._body, self.stream = gateway, body, stream
        self._rotation = rotation
        self._busy = False
        """True while more of the body is being parsed, and after the stream was half-closed."""

    def go_on(self) -> None:
        """Resumes after the client has read responses, or more of the body has been parsed."""
        while self._rotation.has_time():
            if not self.handle_next():
                return
        self._rotation.wait(self)

    def handle_next(self) -> bool:
        """Passes one message to the service, and returns whether another is ready."""
        stream, body = self.stream, self._body
        if self._busy or stream.closed or stream.congested:
            return False
        if body.messages:
            stream.message(body.messages.popleft())
        if body.messages:
            return True
        self._busy = True
        if body.over:
            # As in etcd, invalid JSON ends the request stream but not the response stream.
            stream.half_close()
        else:
            self._gateway.off_loop(body.size, body.go_on, self._read)
        return False

    def _read(self, _: None) -> None:
        self._busy = False
        self._rotation.wait(self)


class _Answer:
    """Writes the result of a unary call as an HTTP response."""

    def __init__(self, gateway: Gateway, exchange: HttpExchange, response: Descriptor) -> None:
        self._gateway, self._exchange, self._response = gateway, exchange, response
        self.call: Handle | None = None
        exchange.listener = self

    def answered(self, answer: bytes | Status) -> None:
        if isinstance(answer, Status):
            respond(self._exchange, answer)
        else:
            self._gateway.off_loop(len(answer), partial(to_json, self._response, answer), self._ok)

    def _ok(self, body: bytes) -> None:
        self._exchange.respond(HttpResponse(200, body, _JSON, _OK_HEADERS))

    def closed(self) -> None:
        if self.call is not None:
            self.call.cancel()

    def writable(self) -> None:
        pass


class _Lines:
    """Writes a server stream as newline-delimited JSON: one line per message, and one for
    an error.
    """

    def __init__(self, gateway: Gateway, exchange: HttpExchange, response: Descriptor) -> None:
        self._gateway, self._exchange, self._response = gateway, exchange, response
        self._requests: _Requests | None = None
        self._begun = False
        self._waiting: deque[bytes] = deque()
        """Messages queued behind the one that is being converted to JSON."""
        self._waiting_bytes = 0
        self._busy = False
        self._ending: list[Status | None] = []
        exchange.listener = self

    def open(self, calls: Loopback, head: RequestHead, body: Body) -> None:
        stream = calls.stream(head, self)
        self._requests = requests = _Requests(self._gateway, body, stream, calls.rotation)
        requests.go_on()

    # Called by the service.

    @property
    def congested(self) -> bool:
        return self._exchange.congested or self._waiting_bytes > _MOST_WAITING

    def message(self, data: bytes, /) -> None:
        self._waiting.append(data)
        self._waiting_bytes += len(data)
        self._go_on()

    def finished(self, status: Status | None, /) -> None:
        self._ending.append(status)
        self._go_on()

    # Called by the client's connection.

    def closed(self) -> None:
        self._waiting.clear()
        if self._requests is not None:
            self._requests.stream.cancel()

    def writable(self) -> None:
        if self._requests is not None and not self.congested:
            self._requests.stream.drained()
            self._requests.go_on()

    def _go_on(self) -> None:
        """Writes the queued messages in order, and then the end of the stream."""
        while self._waiting and not self._busy:
            message = self._waiting.popleft()
            self._busy = True
            self._gateway.off_loop(
                len(message),
                partial(to_json, self._response, message),
                partial(self._written, len(message)),
            )
        if self._ending and not self._busy:
            self._end(self._ending.pop())

    def _written(self, size: int, body: bytes) -> None:
        self._busy = False
        was_congested = self.congested
        self._waiting_bytes -= size
        self._begin(200, (_JSON_TYPE, *_OK_HEADERS))
        self._exchange.write(b'{"result":%b}\n' % body)
        if size > _LARGE:
            self._go_on()
            if was_congested:
                self.writable()

    def _begin(self, status: int, headers: HeaderFields) -> None:
        if not self._begun:
            self._begun = True
            self._exchange.begin(status, headers)

    def _end(self, status: Status | None) -> None:
        if status is not None and status.code != Code.OK:
            self._begin(HTTP_STATUS[status.code], (_JSON_TYPE,))
            self._exchange.write(dumps({"error": error_json(status.code, status.message)}) + b"\n")
        self._begin(200, ())
        self._exchange.end()


def respond(exchange: HttpExchange, status: Status) -> None:
    """Sends a gRPC error as a JSON response, with the corresponding HTTP status."""
    body = dumps(error_json(status.code, status.message))
    if status.code == Code.UNAUTHENTICATED:
        exchange.headers.append(("Www-Authenticate", status.message))
    exchange.respond(HttpResponse(HTTP_STATUS[status.code], body, _JSON))


def _first(descriptor: Descriptor, body: bytes) -> Iterator[bytes]:
    yield first_message(descriptor, body)


def _head(route: Route, request: HttpRequest) -> RequestHead:
    """Builds the gRPC headers from Authorization, `Grpc-Metadata-*` and Grpc-Timeout.

    Raises ValueError for an invalid timeout.
    """
    headers = request.headers
    metadata = {
        name.removeprefix(_METADATA).encode("latin-1"): value.encode("latin-1")
        for name, value in headers.items()
        if name.startswith(_METADATA)
    }
    if "authorization" in headers:
        metadata[b"authorization"] = headers["authorization"].encode("latin-1")
    timeout = headers.get("grpc-timeout")
    seconds = parse_timeout(timeout.encode("latin-1")) if timeout else None
    return RequestHead(route.method, MappingProxyType(metadata), seconds)


def _unknown(route: Route) -> Status:
    service, method = route.method.decode()[1:].split("/")
    return Status(Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")

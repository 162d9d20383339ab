"""The JSON gateway: translates HTTP requests and WebSockets under /v3/ into gRPC calls."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor
from functools import partial
from itertools import islice
from time import monotonic
from types import MappingProxyType
from typing import Final

from google.protobuf.descriptor import Descriptor

from rusd.api.http.decode import (
    BadJsonError,
    IncompleteJsonError,
    JsonLimitError,
    PartialRequest,
    RequestDecoder,
    decode_first_request,
)
from rusd.api.http.encode import (
    MAX_SINGLE_STEP_BYTES,
    JsonChunks,
    conversion_bytes,
    dumps,
    error_body,
    error_json,
    to_json_body,
    to_json_line,
)
from rusd.api.http.routes import GatewayRoute
from rusd.api.http.status import HTTP_STATUS
from rusd.runtime.steps import Scheduler, Steps, Task, TimeSlice, run_to_completion
from rusd.wire.grpc import Code, Status, parse_timeout
from rusd.wire.http import HeaderFields, HttpExchange, HttpRequest, HttpResponse, grpc_metadata
from rusd.wire.http1.connection import Http1Exchange
from rusd.wire.http1.websocket import WebSocket
from rusd.wire.http2.http_exchange import Http2Exchange
from rusd.wire.inprocess import CallHandle, InProcessChannel, InProcessPeer, InProcessStream
from rusd.wire.memory_budget import Reservation
from rusd.wire.refusals import Limit
from rusd.wire.round_robin import RoundRobinScheduler
from rusd.wire.service import RequestHeaders

_JSON_CONTENT_TYPE: Final = "application/json"
_JSON_CONTENT_TYPE_HEADER: Final = ("Content-Type", _JSON_CONTENT_TYPE)
_OK_HEADERS: Final[HeaderFields] = (("Grpc-Metadata-Content-Type", "application/grpc"),)
_search_token_cookie: Final = re.compile(r'(?:^|[;,]) *token="?([^";, ]*)').search
_MAX_INLINE_JSON_BYTES: Final = 32 * 1024
"""The largest message that is converted to or from JSON at once, in about a millisecond."""


class JsonGateway:
    """Serves the gRPC API as JSON over HTTP, compatible with etcd's gRPC gateway."""

    def __init__(
        self,
        routes: Mapping[str, GatewayRoute],
        channel: InProcessChannel,
        background: Executor,
        max_message_bytes: int,
        max_txn_ops: int,
    ) -> None:
        """Large request bodies are parsed on the executor `background`."""
        self._routes = routes
        self._channel = channel
        self._max_message_bytes = max_message_bytes
        self._max_txn_ops = max_txn_ops
        self._executor = background
        self._loop = asyncio.get_running_loop()
        self._encodings = Scheduler()

    def set_limits(self, max_message_bytes: int, max_txn_ops: int) -> None:
        """Changes the limits for the requests that arrive from now on."""
        self._max_message_bytes = max_message_bytes
        self._max_txn_ops = max_txn_ops

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Translates one HTTP request into a gRPC call, and writes its result to `exchange`."""
        upgraded: Http1Exchange | None = None
        if request.is_websocket_upgrade and isinstance(exchange, Http1Exchange):
            upgraded = exchange
            exchange = websocket = WebSocket(exchange, self._channel.scheduler)
            websocket.accept(request, _websocket_subprotocol(request))
            request = _websocket_request_as_post(request)
        # /v3beta/ is the path prefix from before etcd 3.4. It is served because etcd 3.5 still
        # accepts it.
        route = self._routes.get(request.path.replace("/v3beta/", "/v3/", 1))
        if route is None:
            respond_with_error(exchange, Status(Code.NOT_FOUND, "Not Found"))
        elif request.method != "POST":
            respond_with_error(exchange, Status(Code.UNIMPLEMENTED, "Method Not Allowed"))
        else:
            try:
                head = _grpc_request_headers(route, request)
            except ValueError:
                text = f"invalid grpc-timeout: {request.headers.get('grpc-timeout')}"
                respond_with_error(exchange, Status(Code.INVALID_ARGUMENT, text))
                return
            if upgraded is not None:
                # A browser's token is not in the headers that the server has already checked.
                upgraded.identify(head)
            if request.rejection is None:
                self._read_first_request(route, head, exchange, request.body)
            else:
                responder = _UnaryResponder(self, exchange, route.response_type)
                self._channel.reject(head, request.rejection, responder.on_result, responder.origin)

    def hold(self, exchange: HttpExchange, size_bytes: int) -> Reservation:
        """Counts a response that waits for its conversion towards the memory budget."""
        reservation = Reservation(self._channel.dispatcher.memory, ("", exchange.remote))
        reservation.resize(size_bytes)
        return reservation

    def parse(self, body: RequestBodyParser, on_done: Callable[[None], None]) -> None:
        """Calls `body.parse_more`, on a thread if its input is large, and then `on_done`."""
        if body.size_bytes <= _MAX_INLINE_JSON_BYTES:
            body.parse_more()
            on_done(None)
            return
        future = self._loop.run_in_executor(self._executor, body.parse_more)
        future.add_done_callback(lambda ended: on_done(ended.result()))

    def encode(
        self,
        exchange: HttpExchange,
        size_bytes: int,
        steps: Steps[bytes],
        on_done: Callable[[bytes], None],
    ) -> Task | None:
        """Runs the `steps` that convert `size_bytes` of a response, and passes on their result.
        Returns the task that does so, or None if the response was small and is already converted.

        Connections share the time for large conversions equally, so a short one does not wait for
        other clients' long ones. The caller must count the memory of an unfinished result. No
        thread is used, because each callback of the event loop would then wait for the GIL.
        """
        if size_bytes <= _MAX_INLINE_JSON_BYTES:
            on_done(run_to_completion(steps))
            return None
        task = self._encodings.create_task(("", exchange.remote), self._encode(steps, on_done))
        task.run_step()
        return task

    def _encode(self, steps: Steps[bytes], on_done: Callable[[bytes], None]) -> Steps[None]:
        # The caller runs this generator up to its first `yield` at once, outside the scheduler.
        # Yield before doing any work, so that the scheduler runs the whole conversion to JSON, and
        # shares the time fairly among connections.
        yield None
        try:
            on_done((yield from steps))
        except Exception as error:
            # Log the bug instead of raising it into the scheduler, which also runs the conversions
            # of all other clients.
            context = {"message": "a JSON response failed", "exception": error}
            self._loop.call_exception_handler(context)

    def _read_first_request(
        self, route: GatewayRoute, head: RequestHeaders, exchange: HttpExchange, data: bytes
    ) -> None:
        body = RequestBodyParser(
            route,
            self._max_message_bytes,
            self._max_txn_ops,
            is_websocket=isinstance(exchange, WebSocket),
        )
        self._on_body_data(route, head, exchange, body, data)

    def _on_body_data(
        self,
        route: GatewayRoute,
        head: RequestHeaders,
        exchange: HttpExchange,
        body: RequestBodyParser,
        data: bytes,
    ) -> None:
        body.feed(data)
        self._parse_body(route, head, exchange, body)

    def _parse_body(
        self,
        route: GatewayRoute,
        head: RequestHeaders,
        exchange: HttpExchange,
        body: RequestBodyParser,
    ) -> None:
        exchange.listener = body
        body.on_parsed = partial(self._start_call, route, head, exchange, body)
        self.parse(body, body.report_parsed)

    def _start_call(
        self,
        route: GatewayRoute,
        head: RequestHeaders,
        exchange: HttpExchange,
        body: RequestBodyParser,
    ) -> None:
        exchange.listener = None
        if exchange.is_finished:
            # The WebSocket handshake was rejected, or the client has disconnected. Start no call.
            return
        if body.error is not None:
            self._channel.dispatcher.stats.record_error(body.error, exchange.remote)
        if isinstance(exchange, WebSocket):
            if not body.is_exhausted and not body.messages:
                self._parse_body(route, head, exchange, body)
                return
            if body.error is None and not body.messages:
                on_message = partial(self._on_body_data, route, head, exchange, body)
                exchange.receive(on_message, body.partial_bytes)
                return
            if not route.client_streaming:
                exchange.discard_messages()
        if body.error is not None and not body.messages:
            respond_with_error(exchange, body.error)
        elif route.server_streaming:
            _StreamResponder(self, exchange, route).open(self._channel, head, body)
        else:
            responder = _UnaryResponder(self, exchange, route.response_type)
            responder.call = self._channel.call(
                head, body.messages[0], responder.on_result, responder.origin
            )


class RequestBodyParser:
    """Parses the JSON messages of an HTTP request body into protobuf. It works in short time
    slices, because a streaming request may contain a million messages.
    """

    def __init__(
        self, route: GatewayRoute, max_message_bytes: int, max_txn_ops: int, *, is_websocket: bool
    ) -> None:
        """As in etcd, a WebSocket's messages are the lines of one body, and a request may span
        several of them.
        """
        self._route = route
        self._max_message_bytes = max_message_bytes
        self._max_txn_ops = max_txn_ops
        self._is_websocket = is_websocket
        self._unparsed: Iterator[bytes] = iter(())
        self._partial: PartialRequest | None = None
        self._next_line = b""
        """The WebSocket message that `parse_more` is going to add to `_partial`."""
        self.size_bytes = 0
        """The size of the input that `parse_more` works on."""
        self.messages: deque[bytes] = deque()
        """Messages that are parsed but not yet consumed."""
        self.error: Status | None = None
        """The error that ended parsing, if any."""
        self.is_exhausted = False
        self.on_parsed: Callable[[], None] | None = None
        """What `report_parsed` calls, unless the client has disconnected by then."""

    @property
    def partial_bytes(self) -> int:
        """The size of the request that the next WebSocket message continues, or 0."""
        return 0 if self._partial is None else len(self._partial.text)

    def feed(self, data: bytes) -> None:
        """Takes the whole HTTP body, or the next WebSocket message once `is_exhausted`."""
        route = self._route
        self.size_bytes = len(data)
        self.is_exhausted = False
        if self._partial is not None:
            self._next_line = data
        elif route.client_streaming:
            self._unparsed = RequestDecoder(route.request_type, data, self._max_txn_ops)
        elif self._is_websocket:
            self._unparsed = islice(RequestDecoder(route.request_type, data, self._max_txn_ops), 1)
        else:
            self._unparsed = _first_request_only(route.request_type, data, self._max_txn_ops)

    def parse_more(self) -> None:
        """Parses further messages for one time slice. May run on another thread."""
        if (request := self._partial) is not None:
            self._continue_request(request)
        else:
            self._decode_requests()

    def report_parsed(self, _: None) -> None:
        """Calls `on_parsed` once. Runs on the event loop, after `parse_more`."""
        if (on_parsed := self.on_parsed) is not None:
            self.on_parsed = None
            on_parsed()

    def _continue_request(self, request: PartialRequest) -> None:
        is_complete = request.add_line(self._next_line)
        self._next_line = b""
        if is_complete:
            self._partial = None
            self.feed(bytes(request.text))
        else:
            self.is_exhausted = True

    def _decode_requests(self) -> None:
        time_slice = TimeSlice(monotonic)
        try:
            for message in self._unparsed:
                if len(message) > self._max_message_bytes:
                    text = f"grpc: received message larger than max ({len(message)} vs. "
                    self.error = Status(
                        Code.RESOURCE_EXHAUSTED, f"{text}{self._max_message_bytes})"
                    )
                    break
                self.messages.append(message)
                if time_slice.is_over():
                    return
        except BadJsonError as error:
            if self._is_websocket and isinstance(error, IncompleteJsonError):
                self._partial = PartialRequest(error.text)
            else:
                limit = Limit.REQUEST_COMPLEXITY if isinstance(error, JsonLimitError) else None
                self.error = Status(Code.INVALID_ARGUMENT, f"invalid JSON: {error}", limit)
        self._unparsed = iter(())
        self.is_exhausted = True

    def closed(self) -> None:
        """Drops the request after the client has disconnected. This parser may still be queued for
        the thread, and no connection counts its memory any more.
        """
        self.on_parsed = None
        self._unparsed = iter(())
        self._partial = None
        self._next_line = b""
        self.messages.clear()

    def writable(self) -> None:
        """Does nothing: the parser listens to its exchange only until the call starts."""


class _RequestFeeder:
    """Passes the requests of an HTTP body or a WebSocket to a streaming gRPC service. It pauses
    while the client is not reading the responses.
    """

    def __init__(
        self,
        gateway: JsonGateway,
        route: GatewayRoute,
        exchange: HttpExchange,
        body: RequestBodyParser,
        stream: InProcessStream,
        scheduler: RoundRobinScheduler,
    ) -> None:
        self._gateway = gateway
        self._route = route
        self._exchange = exchange
        self._body = body
        self.stream = stream
        self._scheduler = scheduler
        self._is_paused = False
        """Whether no messages may be passed to the service: either more of the request body is
        being received or parsed, or the whole body has been delivered.
        """
        self._is_writable_due = False

    def on_writable(self) -> None:
        """Passes on the waiting requests, and only then lets the service send again. Otherwise a
        watch that is catching up would keep them waiting.
        """
        self._is_writable_due = True
        self.resume()

    def resume(self) -> None:
        """Continues to pass request messages to the service."""
        while self._scheduler.has_time():
            if not self.run_step():
                return
        self._scheduler.enqueue(self)

    def close(self) -> None:
        """Cancels the call unless it has finished, and drops the remaining requests."""
        self.stream.cancel()
        self._body.closed()

    def run_step(self) -> bool:
        """Passes one message to the service, and returns whether another is ready."""
        has_next = self._pass_message()
        if self._is_writable_due and not self._has_requests:
            self._is_writable_due = False
            self.stream.notify_writable()
        return has_next

    @property
    def _has_requests(self) -> bool:
        if isinstance(self._exchange, WebSocket) and not self._exchange.wants_input:
            return True
        return bool(self._body.messages) or not self._body.is_exhausted

    def _pass_message(self) -> bool:
        stream = self.stream
        body = self._body
        if self._is_paused or stream.closed or stream.congested:
            return False
        if body.messages:
            stream.message(body.messages.popleft())
        if body.messages:
            return True
        self._is_paused = True
        exchange = self._exchange
        if not body.is_exhausted:
            self._parse_more()
        elif body.error is not None and body.error.code == Code.RESOURCE_EXHAUSTED:
            stream.fail(body.error)
        elif not isinstance(exchange, WebSocket):
            # The HTTP body has ended, or its remainder is invalid JSON. As in etcd, either ends
            # only the stream of requests: the client keeps receiving responses.
            stream.half_close()
        elif body.error is None and self._route.client_streaming:
            exchange.receive(self._on_websocket_message, body.partial_bytes)
        else:
            exchange.discard_messages()
            stream.half_close()
        return False

    def _on_websocket_message(self, message: bytes) -> None:
        self._body.feed(message)
        self._parse_more()

    def _parse_more(self) -> None:
        self._gateway.parse(self._body, self._on_parsed)

    def _on_parsed(self, _: None) -> None:
        self._is_paused = False
        self._scheduler.enqueue(self)


class _UnaryResponder:
    """Writes the result of a unary call as an HTTP response.

    A result that takes several steps to convert is sent in chunks, as fast as the client reads
    them. Its JSON is therefore never in memory as a whole.
    """

    def __init__(self, gateway: JsonGateway, exchange: HttpExchange, response: Descriptor) -> None:
        self._gateway = gateway
        self._exchange = exchange
        self._response_type = response
        self.origin = _origin_of(exchange)
        self.call: CallHandle | None = None
        self._reservation: Reservation | None = None
        self._chunks: JsonChunks | None = None
        """The rest of a large response, while it waits for the client to read."""
        exchange.listener = self

    def on_result(self, result: bytes | Status) -> None:
        if isinstance(result, Status):
            self._release_slot()
            respond_with_error(self._exchange, result)
            return
        self._reservation = self._gateway.hold(self._exchange, len(result))
        if len(result) <= MAX_SINGLE_STEP_BYTES:
            steps = to_json_body(self._response_type, result)
            self._gateway.encode(self._exchange, len(result), steps, self._send_ok)
            return
        self._reservation.set_client_paced(is_paced=True)
        self._exchange.begin(200, (_JSON_CONTENT_TYPE_HEADER, *_OK_HEADERS))
        self._chunks = JsonChunks(self._response_type, result)
        self.writable()

    def _send_ok(self, body: bytes) -> None:
        self._release()
        self._release_slot()
        self._exchange.respond(HttpResponse(200, body, _JSON_CONTENT_TYPE, _OK_HEADERS))

    def _send_chunk(self, chunks: JsonChunks, chunk: bytes) -> None:
        if chunk and not self._exchange.is_finished:
            self._exchange.write(chunk)
            self._chunks = chunks
            self.writable()
        else:
            self._release()
            self._release_slot()
            self._exchange.end()

    def _release(self) -> None:
        self._chunks = None
        if self._reservation is not None:
            self._reservation.release()

    def _release_slot(self) -> None:
        if self.origin.response_slot is not None:
            self.origin.response_slot.release()

    def closed(self) -> None:
        self._release_slot()
        # Release the response's memory here only if `_chunks` is set, which means that the response
        # is waiting for the client to read. While the response or a chunk of it is being converted
        # to JSON, `_chunks` is None, and the memory is released when that conversion finishes.
        if self._chunks is not None:
            self._release()
        if self.call is not None:
            self.call.cancel()

    def writable(self) -> None:
        chunks = self._chunks
        if chunks is None:
            return
        if self._exchange.congested:
            # An HTTP/2 connection may build only a few large responses at once, and this call may
            # have one of those slots. Free it before waiting for the client, who may read this
            # response only after another one that needs the slot. Keep the slot until now,
            # because only a full send queue stops the connection from building further responses.
            # They would otherwise all be in memory before the first one is queued.
            self._release_slot()
        else:
            self._chunks = None
            send = partial(self._send_chunk, chunks)
            self._gateway.encode(self._exchange, MAX_SINGLE_STEP_BYTES, chunks.read(), send)


class _StreamResponder:
    """Writes a server stream as newline-delimited JSON: one line per message, and one for
    an error.

    Each line is converted whole and then written at once, because some clients parse each HTTP
    chunk as one message.
    """

    def __init__(self, gateway: JsonGateway, exchange: HttpExchange, route: GatewayRoute) -> None:
        self._gateway = gateway
        self._exchange = exchange
        self._route = route
        self._feeder: _RequestFeeder | None = None
        self._headers_sent = False
        self._queued_messages: deque[tuple[bytes, int]] = deque()
        """Serialized response messages that wait to be converted to JSON, each with the bytes that
        are reserved for it.
        """
        self._reservation = gateway.hold(exchange, 0)
        """The memory of those messages and of the one being converted, including the JSON of the
        large ones.
        """
        self._conversion: Task | None = None
        """The conversion of a large message, while it is in progress."""
        self._final_status: list[Status | None] = []
        exchange.listener = self

    def open(
        self, channel: InProcessChannel, head: RequestHeaders, body: RequestBodyParser
    ) -> None:
        stream = channel.stream(head, self, _origin_of(self._exchange))
        if stream.closed:
            return
        self._feeder = _RequestFeeder(
            self._gateway, self._route, self._exchange, body, stream, channel.scheduler
        )
        self._feeder.resume()

    # --- `ResponseObserver`, called by the gRPC service --------------------------------------

    @property
    def congested(self) -> bool:
        """Whether the service must pause, because a message is still unconverted or the client is
        not reading. Converting ahead would waste CPU time on clients that have stopped reading.
        """
        return self._exchange.congested or self._reservation.size_bytes > 0

    def message(self, data: bytes, /) -> None:
        size = len(data) if len(data) <= _MAX_INLINE_JSON_BYTES else conversion_bytes(data)
        self._queued_messages.append((data, size))
        self._add_queued(size)
        self._flush()

    def finished(self, status: Status | None, /) -> None:
        self._final_status.append(status)
        self._flush()

    # --- `HttpStreamListener`, called by the client's connection -----------------------------

    def closed(self) -> None:
        if self._conversion is not None:
            self._conversion.cancel()
            self._conversion = None
        self._queued_messages.clear()
        self._reservation.release()
        if self._feeder is not None:
            self._feeder.close()

    def writable(self) -> None:
        if self._feeder is not None and not self.congested:
            self._feeder.on_writable()

    def _add_queued(self, size: int) -> None:
        self._reservation.resize(self._reservation.size_bytes + size)

    def _flush(self) -> None:
        """Writes the queued messages in order, and then the end of the stream."""
        while self._queued_messages and self._conversion is None:
            message, reserved_bytes = self._queued_messages.popleft()
            steps = to_json_line(self._route.response_type, message)
            write = partial(self._write_line, reserved_bytes)
            self._conversion = self._gateway.encode(self._exchange, len(message), steps, write)
        if self._final_status and self._conversion is None:
            self._end(self._final_status.pop())

    def _write_line(self, reserved_bytes: int, body: bytes) -> None:
        was_postponed = self._conversion is not None
        self._conversion = None
        self._add_queued(-reserved_bytes)
        self._send_headers(200, (_JSON_CONTENT_TYPE_HEADER, *_OK_HEADERS))
        self._exchange.write(body)
        if was_postponed:
            self._flush()
            self.writable()

    def _send_headers(self, status: int, headers: HeaderFields) -> None:
        if not self._headers_sent:
            self._headers_sent = True
            self._exchange.begin(status, headers)

    def _end(self, status: Status | None) -> None:
        if status is not None and status.code != Code.OK:
            self._send_headers(HTTP_STATUS[status.code], (_JSON_CONTENT_TYPE_HEADER,))
            self._exchange.write(dumps({"error": error_json(status.code, status.message)}) + b"\n")
        self._send_headers(200, ())
        self._exchange.end()
        if self._feeder is not None:
            self._feeder.close()


def respond_with_error(exchange: HttpExchange, status: Status) -> None:
    """Sends a gRPC error as a JSON response, with the corresponding HTTP status."""
    body = error_body(status.code, status.message)
    if status.code == Code.UNAUTHENTICATED:
        exchange.headers.append(("Www-Authenticate", status.message))
    exchange.respond(HttpResponse(HTTP_STATUS[status.code], body, _JSON_CONTENT_TYPE))


def _origin_of(exchange: HttpExchange) -> InProcessPeer:
    """Returns the HTTP client as the origin of an in-process call. It includes the client's
    address, so that one client's password guesses do not delay other clients' logins.
    """
    slot = exchange.response_slot if isinstance(exchange, Http2Exchange) else None
    return InProcessPeer(remote=exchange.remote, response_slot=slot)


def _first_request_only(descriptor: Descriptor, body: bytes, max_txn_ops: int) -> Iterator[bytes]:
    yield decode_first_request(descriptor, body, max_txn_ops)


def _websocket_subprotocol(request: HttpRequest) -> str | None:
    """Returns the subprotocol to confirm. Browsers require one if they have offered any."""
    offered = request.headers.get("sec-websocket-protocol", "")
    return "Bearer" if offered.startswith("Bearer") else None


def _websocket_request_as_post(request: HttpRequest) -> HttpRequest:
    """Returns the POST that a WebSocket handshake stands for.

    A browser cannot set Authorization on a handshake. So as in etcd, the token may be the cookie
    `token`, or else follow the subprotocol "Bearer".
    """
    headers = dict(request.headers)
    token = headers.get("sec-websocket-protocol", "").partition("Bearer,")[2].strip()
    if cookie := _search_token_cookie(headers.get("cookie", "")):
        token = cookie[1]
    if token:
        headers["authorization"] = f"Bearer {token}"
    return request._replace(method="POST", headers=headers)


def _grpc_request_headers(route: GatewayRoute, request: HttpRequest) -> RequestHeaders:
    """Builds the gRPC headers from Authorization, `Grpc-Metadata-*` and Grpc-Timeout.

    Raises ValueError for an invalid timeout.
    """
    headers = request.headers
    metadata = grpc_metadata(headers)
    timeout = headers.get("grpc-timeout")
    seconds = parse_timeout(timeout.encode("latin-1")) if timeout else None
    return RequestHeaders(route.method, MappingProxyType(metadata), seconds, is_json=True)

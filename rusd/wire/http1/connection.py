"""HTTP/1.1 connections on the client port, for health checks, metrics and the JSON gateway.

Parsing is strict (RFC 9112): an ambiguous request gets a 400 response and the connection is closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from http import HTTPStatus
from time import gmtime, monotonic, strftime
from typing import Final, Protocol, cast

from rusd.wire.address import remote_address
from rusd.wire.http import HeaderFields, HttpHandler, HttpListener, HttpRequest, HttpResponse
from rusd.wire.http1.parser import Arrived, Bad, RequestReader
from rusd.wire.limits import Limits
from rusd.wire.round_robin import Rotation
from rusd.wire.transport import LINGER, end_sending


class Registry(Protocol):
    """The part of the server that an HTTP/1.1 connection depends on."""

    def joined(self, connection: Http1Connection) -> None:
        """Registers a newly established connection."""

    def left(self, connection: Http1Connection) -> None:
        """Unregisters a closed connection."""

    @property
    def holds(self) -> Callable[[int], None]:
        """Callback for reporting newly buffered bytes to the memory limiter."""


class Http1Exchange:
    """Sends the response to one HTTP/1.1 request. Implements `HttpExchange`."""

    def __init__(self, connection: Http1Connection, arrived: Arrived) -> None:
        self.headers: list[tuple[str, str]] = []
        self.listener: HttpListener | None = None
        self.secure, self.remote = connection.secure, connection.remote
        self.keep_alive = arrived.keep_alive
        self.begun = False
        self.size = len(arrived.request.body)
        """Size of the request body, which a streaming call may retain until it finishes."""
        self._connection: Http1Connection | None = connection
        self._head_only = arrived.request.method == "HEAD"
        self._chunked = arrived.minor == "1"
        self._begun_with = b""
        """The response head, held back to share a packet with the first chunk, as in Go."""

    @property
    def answered(self) -> bool:
        return self._connection is None

    @property
    def congested(self) -> bool:
        return self._connection is not None and self._connection.write_paused

    def respond(self, response: HttpResponse) -> None:
        connection = self._connection
        if connection is None or self.begun:
            return
        fields = [
            *self.headers,
            *((("Content-Type", response.content_type),) if response.content_type else ()),
            *response.headers,
            *(() if response.status == 304 else (("Content-Length", str(len(response.body))),)),
            ("X-Content-Type-Options", "nosniff"),
        ]
        head = self._head(connection, response.status, fields)
        connection.write(head if self._head_only else head + response.body)
        self._over(connection)

    def begin(self, status: int, headers: HeaderFields) -> None:
        """Starts a chunked response. For HTTP/1.0, closing the connection ends the body instead."""
        connection = self._connection
        if connection is None or self.begun:
            return
        self.begun = True
        fields = [*self.headers, *headers]
        if self._chunked:
            fields.append(("Transfer-Encoding", "chunked"))
        else:
            self.keep_alive = False
        self._begun_with = self._head(connection, status, fields)
        asyncio.get_running_loop().call_soon(self._send_head)

    def _send_head(self) -> None:
        """Sends the response head on its own, unless a chunk has already carried it."""
        head, self._begun_with = self._begun_with, b""
        if head and self._connection is not None:
            self._connection.write(head)

    def write(self, data: bytes) -> None:
        connection = self._connection
        if connection is not None and data and not self._head_only:
            chunk = b"%x\r\n%b\r\n" % (len(data), data) if self._chunked else data
            head, self._begun_with = self._begun_with, b""
            connection.write(head + chunk)

    def end(self) -> None:
        connection = self._connection
        if connection is not None:
            last = b"0\r\n\r\n" if self._chunked and not self._head_only else b""
            head, self._begun_with = self._begun_with, b""
            connection.write(head + last)
            self._over(connection)

    def _head(self, connection: Http1Connection, status: int, fields: HeaderFields) -> bytes:
        self.keep_alive = self.keep_alive and not connection.draining
        if not self.keep_alive:
            fields = [*fields, ("Connection", "close")]
        try:
            reason = HTTPStatus(status).phrase
        except ValueError:
            reason = ""
        lines = [
            f"HTTP/1.1 {status} {reason}",
            *(f"{name}: {value}" for name, value in fields),
            strftime("Date: %a, %d %b %Y %H:%M:%S GMT", gmtime()),
        ]
        return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1", "replace")

    def _over(self, connection: Http1Connection) -> None:
        self._connection = self.listener = None
        connection.answered(self)

    def lost(self) -> None:
        """Detaches from the closed connection and notifies the listener."""
        self._connection = None
        listener, self.listener = self.listener, None
        if listener is not None:
            listener.closed()


class Http1Connection(asyncio.Protocol):
    """The server side of one HTTP/1.1 connection. Pipelined requests are handled in order."""

    FEED_BYTES: Final = 16384
    """Maximum bytes parsed per step. This bounds the queue of parsed requests."""
    LEAST_RATE: Final = 1024
    """Average upload rate that a request must sustain once it exceeds `handshake_timeout`."""

    def __init__(
        self,
        handle: HttpHandler,
        registry: Registry,
        rotation: Rotation,
        limits: Limits,
        log: logging.Logger,
    ) -> None:
        """`scheduler` shares event loop time among connections that send many requests."""
        self._handle = handle
        self._rotation = rotation
        self._registry = registry
        self._limits = limits
        self._log = log
        self._transport: asyncio.Transport | None = None
        self._unread = b""
        self._reader = RequestReader(limits)
        self._refusal: HttpResponse | None = None
        """The error response to a malformed request. The exception itself is not kept, because it
        would form a reference cycle with this connection.
        """
        self._exchange: Http1Exchange | None = None
        self._since = monotonic()
        self._served = 0
        self._serving = self._scheduled = False
        self._closing = False
        self._ended = False
        """Whether the client has half-closed the connection."""
        self.draining = False
        """Whether the connection closes after the current response."""
        self.write_paused = False
        """Whether the write buffer is full because the client is not reading."""
        self.secure = False
        """Whether the connection uses TLS."""
        self.remote = ""
        """The client's address and port."""

    # --- asyncio -----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the methods of asyncio.Transport without being one.
        self._transport = cast(asyncio.Transport, transport)
        self.secure = transport.get_extra_info("ssl_object") is not None
        self.remote = remote_address(transport)
        limits = self._limits
        self._transport.set_write_buffer_limits(limits.stream_high_water, limits.stream_low_water)
        self._registry.joined(self)

    def connection_lost(self, _exc: Exception | None) -> None:
        self._transport = None
        self._closing = True
        self._unread = b""
        self._reader.end()
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.lost()
        self._registry.left(self)

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        if not self._unread and self._reader.between:
            self._since = monotonic()
        self._registry.holds(len(data))
        self._unread = self._unread + data if self._unread else data
        self._serve()

    def eof_received(self) -> bool:
        """Handles the client's half-close: pending responses are sent, then the connection
        closes.
        """
        self._ended = True
        self._serve()
        return not self._closing and not self._is_left

    @property
    def _is_left(self) -> bool:
        """Whether the client half-closed during a streamed response, which counts as a disconnect.

        Responses without a listener finish on their own and are still sent, as in etcd.
        """
        exchange = self._exchange
        return self._ended and exchange is not None and exchange.listener is not None

    def pause_writing(self) -> None:
        """Stops handling requests until the client reads its responses."""
        self.write_paused = True
        if self._transport is not None:
            self._registry.holds(self._transport.get_write_buffer_size())
        self._read_or_not()

    def resume_writing(self) -> None:
        """Resumes the streamed response and request handling after the write buffer has drained."""
        self.write_paused = False
        exchange = self._exchange
        if exchange is not None and exchange.listener is not None:
            exchange.listener.writable()
        self._serve()

    # --- requests ----------------------------------------------------------------------------

    def _serve(self) -> None:
        """Handles requests until one does not complete synchronously or the time slice is
        used up.
        """
        if self._serving or self._scheduled:
            return
        self._serving = True
        while self._has_work():
            if not self._rotation.has_time():
                self._scheduled = True
                self._rotation.wait(self)
                break
            self._step()
        self._serving = False
        self._rest()

    def _rest(self) -> None:
        """Closes a half-closed connection that has no work left, and updates whether to read."""
        if self._ended and not (
            self._closing or self._scheduled or self.write_paused or self._exchange
        ):
            self.close()
        self._read_or_not()

    def _has_work(self) -> bool:
        if self._closing or self.write_paused or self._exchange is not None:
            return False
        return bool(self._reader.requests or self._unread or self._refusal)

    def handle_next(self) -> bool:
        """Starts the next request or parses more input. Implements `Schedulable`."""
        self._serving = True
        if self._has_work():
            self._step()
        self._serving = False
        self._scheduled = self._has_work()
        if not self._scheduled:
            self._rest()
        return self._scheduled

    def _step(self) -> None:
        """Starts the next complete request, or parses more bytes."""
        reader = self._reader
        if reader.requests:
            self._start(reader.requests.popleft())
        elif self._refusal is not None:
            self._refuse(self._refusal)
        else:
            data, self._unread = self._unread[: self.FEED_BYTES], self._unread[self.FEED_BYTES :]
            try:
                reader.feed(data)
            except Bad as bad:
                self._refusal = bad.response
            if reader.wants_continue and not reader.requests and self._refusal is None:
                reader.wants_continue = False
                self.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _start(self, arrived: Arrived) -> None:
        exchange = self._exchange = Http1Exchange(self, arrived)
        try:
            self._handle(arrived.request, exchange)
        except Exception:
            self._log.exception("handler failed", extra={"path": arrived.request.path})
            if exchange.begun:
                self.abort()
            else:
                exchange.respond(HttpResponse(500, b"internal error\n"))

    def _refuse(self, response: HttpResponse) -> None:
        self._unread = b""
        exchange = Http1Exchange(self, Arrived(HttpRequest("", ""), "1", False))
        self._exchange = exchange
        exchange.respond(response)
        self._linger()

    def answered(self, exchange: Http1Exchange) -> None:
        """Moves on to the next request, or closes, after the current response is complete."""
        self._exchange = None
        self._since = monotonic()
        self._served += 1
        if exchange.keep_alive:
            self._serve()
        elif self._refusal is None:
            self.close()

    def _linger(self) -> None:
        """Closes the connection after giving the client time to read the response."""
        self._closing = True
        transport = self._transport
        if transport is not None and end_sending(transport):
            transport.resume_reading()
            asyncio.get_running_loop().call_later(LINGER, transport.abort)

    def write(self, data: bytes) -> None:
        """Writes response bytes, unless the connection is closed."""
        if self._transport is not None:
            self._transport.write(data)

    def _read_or_not(self) -> None:
        """Pauses or resumes reading from the socket.

        Reading is paused only when necessary, because an open exchange must notice a disconnect.
        """
        transport = self._transport
        if transport is None or transport.is_closing() or self._closing or self._ended:
            return
        much = len(self._unread) > self._limits.max_http1_head_bytes
        exchange = self._exchange
        if much and exchange is not None and exchange.begun:
            self._log.info(
                "closing connection: too many requests pipelined behind a streamed response"
            )
            self.abort()
        elif self.write_paused or self._scheduled or much:
            transport.pause_reading()
        else:
            transport.resume_reading()

    # --- lifecycle ---------------------------------------------------------------------------

    @property
    def peer(self) -> str:
        return self.remote

    @property
    def held(self) -> int:
        """Approximate bytes buffered by the connection, or 0 once it is closing."""
        if self._closing or self._transport is None:
            return 0
        unsent = self._transport.get_write_buffer_size()
        served = self._exchange.size if self._exchange is not None else 0
        return len(self._unread) + self._reader.received + served + unsent

    def check(self, now: float) -> None:
        """Closes the connection if a timeout has expired. Called about once a second."""
        if self._is_left:
            self.close()
        if self._exchange is not None or self.write_paused:
            return
        limits, reader = self._limits, self._reader
        if self._served and reader.between and not self._unread:
            allowed = limits.idle_http1_timeout
        else:
            allowed = limits.handshake_timeout + reader.received / self.LEAST_RATE
        if now - self._since > allowed:
            self.close()

    def drain(self) -> None:
        """Closes the connection after the in-flight request, if any, has completed."""
        self.draining = True
        if self._exchange is None and self._reader.between and not self._unread:
            self.close()

    def close(self) -> None:
        """Closes the connection after flushing the write buffer."""
        self._closing = True
        self._unread = b""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Closes the connection immediately, discarding the write buffer."""
        self._closing = True
        if self._transport is not None:
            self._transport.abort()

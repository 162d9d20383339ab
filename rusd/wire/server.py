"""The gRPC and HTTP server: listens, detects each connection's protocol, and enforces timeouts."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Flag, auto
from functools import partial
from socket import socket
from time import monotonic
from typing import Final, cast

from rusd.wire.address import remote_address
from rusd.wire.anonymous_clients import AnonymousClient, AnonymousClients
from rusd.wire.call_stats import CallCounts
from rusd.wire.credentials import CredentialCheck
from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.http import HttpHandler
from rusd.wire.http1.connection import Http1Connection
from rusd.wire.http2.connection import Http2Connection
from rusd.wire.http2.frames import PREFACE
from rusd.wire.http2.http_exchange import plain_http_method
from rusd.wire.http2.router import Router
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.limits import ServerLimits
from rusd.wire.listener import FdQuota, Listener, TlsWrapper, with_optional_tls
from rusd.wire.service import StreamMethod, UnaryMethod
from rusd.wire.transport import LINGER_S, hand_over

__all__ = ["Server", "ServerLimits"]

_NO_DEADLINE: Final = float("inf")
_DEADLINE_RESOLUTION_S: Final = 0.02

_AnyConnection = Http2Connection | Http1Connection


class ListenerProtocols(Flag):
    """The protocols that a listener accepts."""

    GRPC = auto()
    HTTP = auto()
    ALL = GRPC | HTTP
    NO_HTTP2 = auto()
    """With `HTTP`: closes HTTP/2 connections even over TLS, so that no gRPC client can connect."""


class Server:
    """Serves gRPC methods over HTTP/2, and plain requests over HTTP/1.1, on the same ports."""

    def __init__(
        self,
        methods: Sequence[UnaryMethod | StreamMethod],
        http: HttpHandler,
        limits: ServerLimits,
        log: logging.Logger,
        in_process: InProcessChannel | None = None,
    ) -> None:
        """Creates a server for the gRPC `methods`, which passes non-gRPC requests to the handler
        `http`.

        Pass `in_process` if the services were constructed with an existing in-process channel or
        its dispatcher. The server then registers `methods` with both, instead of creating its own.
        """
        self.limits = limits
        self.limits_without_ping_policy = replace(limits, keepalive_min_time=0.0)
        self.log = log
        self.http_handler = http
        self.in_process = in_process or InProcessChannel(BatchDispatcher((), log), {})
        self.dispatcher = self.in_process.dispatcher
        self.dispatcher.register([m for m in methods if isinstance(m, UnaryMethod)])
        streams = [m for m in methods if isinstance(m, StreamMethod)]
        self.in_process.register(streams)
        # As in etcd, a client with TLS may also send plain (non-gRPC) HTTP requests over HTTP/2.
        # `plain` wraps the HTTP handler as a gRPC method, so that a router can dispatch to it.
        plain = plain_http_method(http)
        self.grpc_router = Router(self.dispatcher.batches, streams, limits)
        self.tls_routers = {
            ListenerProtocols.ALL: Router(self.dispatcher.batches, streams, limits, plain),
            ListenerProtocols.GRPC: self.grpc_router,
            ListenerProtocols.HTTP: Router({}, (), limits, plain),
        }
        """The request routers for HTTP/2 connections over TLS, keyed by what the listener serves:
        gRPC, plain HTTP or both.
        """
        self._loop = asyncio.get_running_loop()
        self._listeners: list[Listener] = []
        self._protocol_sniffers: set[_ProtocolSniffer] = set()
        self._connections: set[_AnyConnection] = set()
        self._admitted_connections: set[_AnyConnection] = set()
        self.refusals = self.dispatcher.refusals
        memory = self.dispatcher.memory
        memory.capacity_bytes = limits.max_total_buffered_bytes or memory.capacity_bytes
        memory.connections = self._admitted_connections
        self.on_buffered = memory.record_buffered
        """Callback through which connections report newly buffered bytes to the memory budget."""
        self.anonymous_clients = AnonymousClients(self.dispatcher, limits)
        memory.on_tight = self.anonymous_clients.enforce_soon
        self._all_connections_closed = asyncio.Event()
        self._all_connections_closed.set()
        self._next_deadline = _NO_DEADLINE
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._timeout_check_timer: asyncio.TimerHandle | None = None
        self._last_check_at = _NO_DEADLINE

    async def listen(
        self,
        host: str,
        port: int,
        secure: TlsWrapper | None = None,
        *,
        plain: bool = False,
        protocols: ListenerProtocols = ListenerProtocols.ALL,
        fd_quota: FdQuota | None = None,
        bound: socket | None = None,
        max_accepts: Callable[[], int] | None = None,
    ) -> None:
        """Starts listening on an address. Port 0 picks a free port.

        With `secure`, connections must use TLS, unless `plain` also allows plaintext. `bound` is an
        already listening socket to use, and `max_accepts` is as for `Listener`. Raises OSError if
        the address cannot be bound.
        """
        protocol_factory = partial(self.create_protocol, protocols, secure, plain=plain)
        listener = Listener(host, port, protocol_factory, fd_quota, bound, max_accepts)
        await listener.start()
        self._listeners.append(listener)
        if self._timeout_check_timer is None:
            self._timeout_check_timer = self._loop.call_later(
                self.limits.check_interval, self._check_timeouts
            )

    def adopt_size_limits(self, source: ServerLimits) -> None:
        """Takes the limits on the size of requests from `source`, also for open connections."""
        for limits in (self.limits, self.limits_without_ping_policy):
            limits.max_message_bytes = source.max_message_bytes
            limits.max_http1_body_bytes = source.max_http1_body_bytes

    def create_protocol(
        self, protocols: ListenerProtocols, secure: TlsWrapper | None = None, *, plain: bool = False
    ) -> asyncio.Protocol:
        """Returns the protocol for an accepted socket. The arguments are as for `listen`."""
        anonymous = AnonymousClient(self.anonymous_clients)
        sniffer = partial(_ProtocolSniffer, self, protocols, anonymous)
        timeout_s = self.limits.tls_handshake_timeout
        anonymous.protocol = with_optional_tls(sniffer, secure, plain, timeout_s)()
        return cast(asyncio.Protocol, anonymous)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Host and port of every listening socket."""
        return [listener.address for listener in self._listeners]

    @property
    def connections(self) -> list[Http2Connection]:
        """The open HTTP/2 connections."""
        return [each for each in self._connections if isinstance(each, Http2Connection)]

    @property
    def bytes_received(self) -> int:
        """Total bytes received in DATA frames, on open and closed connections."""
        on_open_connections = sum(connection.bytes_received for connection in self.connections)
        return self.dispatcher.stats.bytes_received + on_open_connections

    @property
    def bytes_sent(self) -> int:
        """Total bytes sent in DATA frames, on open and closed connections."""
        on_open_connections = sum(connection.bytes_sent for connection in self.connections)
        return self.dispatcher.stats.bytes_sent + on_open_connections

    def counts(self) -> CallCounts:
        """Returns the per-method gRPC call counters for the metrics, including calls that are still
        queued for dispatch.
        """
        return self.dispatcher.stats.counts(self.connections, self.dispatcher.batches)

    def send_goaway(self) -> None:
        """Stops listening and sends GOAWAY, so that clients move to other members.

        New streaming calls are rejected from now on. Unary calls are still served.
        """
        for listener in self._listeners:
            listener.close()
        for sniffer in list(self._protocol_sniffers):
            sniffer.abort()
        for connection in list(self._connections):
            connection.drain()

    async def drain(self, timeout: float) -> None:
        """Shuts down gracefully: sends GOAWAY, waits up to `timeout` seconds for open calls, then
        closes.
        """
        self.send_goaway()
        try:
            await asyncio.wait_for(self._all_connections_closed.wait(), timeout)
        except TimeoutError:
            self.log.info("closing connections with open calls")
        await self.close()

    async def close(self) -> None:
        """Stops listening and closes every connection, dropping open calls."""
        for listener in self._listeners:
            listener.close()
        for sniffer in list(self._protocol_sniffers):
            sniffer.abort()
        for connection in list(self._connections):
            connection.close()
        try:
            await asyncio.wait_for(self._all_connections_closed.wait(), 2 * LINGER_S)
        except TimeoutError:
            for connection in list(self._connections):
                connection.abort()
        for timer in (self._timeout_check_timer, self._deadline_timer):
            if timer is not None:
                timer.cancel()
        self._timeout_check_timer = self._deadline_timer = None

    # --- called by connections ---------------------------------------------------------------

    @property
    def is_memory_tight(self) -> bool:
        """Whether streamed responses must stop queueing."""
        return self.dispatcher.memory.is_tight

    @property
    def credentials(self) -> CredentialCheck | None:
        """Checks large requests before their bodies arrive. None while auth is disabled."""
        return self.dispatcher.credentials

    def add_sniffer(self, sniffer: "_ProtocolSniffer") -> None:
        """Tracks a new connection whose protocol has not been detected yet."""
        self._protocol_sniffers.add(sniffer)

    def remove_sniffer(self, sniffer: "_ProtocolSniffer") -> None:
        """Stops tracking a connection whose protocol was detected, or that has closed."""
        self._protocol_sniffers.discard(sniffer)

    def add_connection(self, connection: _AnyConnection) -> None:
        """Registers a connection when its protocol is detected, and again when it is admitted."""
        self._connections.add(connection)
        if connection.anonymous is None:
            self._admitted_connections.add(connection)
        self._all_connections_closed.clear()

    def remove_connection(self, connection: _AnyConnection) -> None:
        """Unregisters a closed connection."""
        self._connections.discard(connection)
        self._admitted_connections.discard(connection)
        self.dispatcher.memory.on_usage_changed()
        if not self._connections:
            self._all_connections_closed.set()

    def schedule_expiry(self, deadline: float) -> None:
        """Schedules a check, at `deadline` (monotonic seconds), that fails the gRPC calls whose
        deadline has passed.

        One timer serves all calls, and it is not rescheduled when a call completes.
        """
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            if self._deadline_timer is not None:
                self._deadline_timer.cancel()
            delay = max(deadline - monotonic(), _DEADLINE_RESOLUTION_S)
            self._deadline_timer = self._loop.call_later(delay, self._expire_calls)

    def _expire_calls(self) -> None:
        self._deadline_timer = None
        self._next_deadline = _NO_DEADLINE
        now = monotonic()
        for connection in self.connections:
            calls = connection.calls
            if calls.next_deadline <= now:
                calls.expire(now)
            elif calls.next_deadline < _NO_DEADLINE:
                self.schedule_expiry(calls.next_deadline)

    def _check_timeouts(self) -> None:
        now = monotonic()
        late = now - self._last_check_at > 2 * self.limits.check_interval
        self._last_check_at = _NO_DEADLINE if late else now
        if late:
            # The process was suspended or the event loop was blocked. Data that clients sent
            # meanwhile is still unread, so they only appear idle. Skip this check.
            self._timeout_check_timer = self._loop.call_later(
                self.limits.check_interval, self._check_timeouts
            )
            return
        self.dispatcher.memory.check_slow_clients()
        is_out_of_descriptors = any(each.is_out_of_descriptors for each in self._listeners)
        self.anonymous_clients.enforce(is_out_of_descriptors=is_out_of_descriptors)
        for sniffer in list(self._protocol_sniffers):
            sniffer.check_timeouts(now)
        for connection in list(self._connections):
            connection.check_timeouts(now)
        self._timeout_check_timer = self._loop.call_later(
            self.limits.check_interval, self._check_timeouts
        )


class _ProtocolSniffer(asyncio.Protocol):
    """Reads a new connection's first bytes to choose between HTTP/2 and HTTP/1.1."""

    def __init__(
        self, server: Server, protocols: ListenerProtocols, anonymous: AnonymousClient
    ) -> None:
        self._server = server
        self._anonymous = anonymous
        self._protocols = protocols
        self._transport: asyncio.Transport | None = None
        self._data = b""
        self._is_queued = False
        """Whether HTTP/2 or HTTP/1.1 has been detected, but handing the connection to that protocol
        is queued because the event loop is busy.
        """
        self._accepted_at = monotonic()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use a cast, not an `isinstance` check: uvloop's transports have the methods of
        # `asyncio.Transport`, but do not inherit from it.
        self._transport = cast(asyncio.Transport, transport)
        self._server.add_sniffer(self)
        self._anonymous.on_established()
        if not remote_address(transport) and isinstance(
            transport.get_extra_info("sockname"), tuple
        ):
            # A TCP connection has no remote address if the client reset it before it was accepted.
            # Its requests are still readable, but the audit log and fair queuing need the client's
            # address, so drop the connection without serving them.
            self._transport.abort()

    def connection_lost(self, _exc: Exception | None) -> None:
        self._transport = None
        self._server.remove_sniffer(self)

    def data_received(self, data: bytes) -> None:
        self._data += data
        if self._is_queued or (len(self._data) < len(PREFACE) and PREFACE.startswith(self._data)):
            return
        frames = self._server.dispatcher.frame_scheduler
        # The memory budget does not count a sniffer's input, so a large read must not wait here.
        if frames.has_time() or len(self._data) > Http1Connection.MAX_PARSE_BYTES:
            self.run_step()
        elif self._transport is not None:
            self._is_queued = True
            self._transport.pause_reading()
            frames.enqueue(self, "", len(self._data))

    def run_step(self) -> bool:
        """Hands the transport to a new `Http2Connection` or `Http1Connection`, depending on its
        first bytes. Aborts it if the listener does not serve that protocol. Implements
        `Schedulable`.
        """
        server = self._server
        transport = self._transport
        if transport is None or transport.is_closing():
            return False
        server.remove_sniffer(self)
        if self._is_queued:
            transport.resume_reading()
        protocol: _AnyConnection
        anonymous = self._anonymous if self._anonymous.is_active else None
        data = self._data
        router = server.grpc_router
        http2 = data.startswith(PREFACE)
        detected = ListenerProtocols.GRPC if http2 else ListenerProtocols.HTTP
        is_secure = http2 and transport.get_extra_info("ssl_object") is not None
        if is_secure and self._protocols in server.tls_routers:
            router = server.tls_routers[self._protocols]
            detected = self._protocols
        if detected not in self._protocols:
            transport.abort()
            return False
        if http2:
            data = data[len(PREFACE) :]
            limits = server.limits
            if ListenerProtocols.HTTP in detected:
                # Do not limit the client's pings on an HTTP/2 connection that may carry plain HTTP.
                # etcd serves such a connection with Go's net/http, which has no ping policy.
                limits = server.limits_without_ping_policy
            protocol = Http2Connection(
                server.dispatcher, router, server, limits, server.log, anonymous
            )
        else:
            protocol = Http1Connection(
                server.http_handler,
                server,
                server.dispatcher.message_scheduler,
                server.limits,
                server.log,
                anonymous,
            )
        if anonymous is not None:
            anonymous.connection = protocol
        hand_over(transport, cast(asyncio.Protocol, protocol))
        protocol.connection_made(transport)
        protocol.data_received(data)
        self._anonymous.on_buffered(0)
        return False

    def check_timeouts(self, now: float) -> None:
        """Closes the connection if it has been silent for too long."""
        if now - self._accepted_at > self._server.limits.idle_timeout:
            if self._transport is not None:
                self._server.log.info(
                    "closing connection: timed out waiting for the first request",
                    extra={"peer": remote_address(self._transport)},
                )
            self.abort()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

"""The gRPC and HTTP server: listens, detects each connection's protocol, and enforces timeouts."""

import asyncio
import logging
from collections.abc import Sequence
from enum import Flag, auto
from functools import partial
from socket import socket
from time import monotonic
from typing import Final, cast

from rusd.runtime import syscalls
from rusd.wire.address import remote_address
from rusd.wire.call_stats import Counts
from rusd.wire.dispatcher import Turn
from rusd.wire.http import HttpHandler
from rusd.wire.http1.connection import Http1Connection
from rusd.wire.http2.connection import Connection
from rusd.wire.http2.frames import PREFACE
from rusd.wire.http2.http_exchange import plain_method
from rusd.wire.http2.router import Router
from rusd.wire.inprocess import Loopback
from rusd.wire.limits import Limits
from rusd.wire.listener import Factory, Listener, Share, Wrap, accepting
from rusd.wire.memory_limit import Memory
from rusd.wire.service import StreamMethod, UnaryMethod
from rusd.wire.transport import LINGER

__all__ = ["Limits", "Server"]

_NEVER: Final = float("inf")
_DEADLINE_GRAIN: Final = 0.02

_Any = Connection | Http1Connection


class Protocols(Flag):
    """The protocols that a listener accepts."""

    GRPC = auto()
    HTTP = auto()
    ALL = GRPC | HTTP


class Server:
    """Serves gRPC methods over HTTP/2, and plain requests over HTTP/1.1, on the same ports."""

    def __init__(
        self,
        methods: Sequence[UnaryMethod | StreamMethod],
        http: HttpHandler,
        limits: Limits,
        log: logging.Logger,
        loopback: Loopback | None = None,
    ) -> None:
        """Pass `in_process` if the services were constructed with an in-process channel or its
        dispatcher. `methods` are registered with both.
        """
        self.limits = limits
        self.log = log
        self.http = http
        self.loopback = loopback or Loopback(Turn((), log), {})
        self.turn = self.loopback.dispatcher
        self.turn.register([m for m in methods if isinstance(m, UnaryMethod)])
        streams = [m for m in methods if isinstance(m, StreamMethod)]
        self.loopback.register(streams)
        # As in etcd, clients with TLS may use HTTP/2 for plain requests too.
        plain = plain_method(http)
        self.router = Router(self.turn.batches, streams, limits)
        self.routers = {
            Protocols.ALL: Router(self.turn.batches, streams, limits, plain),
            Protocols.GRPC: self.router,
            Protocols.HTTP: Router({}, (), limits, plain),
        }
        """Routers for HTTP/2 over TLS, keyed by the protocols that the listener accepts."""
        self._loop = asyncio.get_running_loop()
        self._listeners: list[Listener] = []
        self._arrivals: set[_Arrival] = set()
        self._connections: set[_Any] = set()
        most = limits.max_held_bytes or syscalls.memory_limit_bytes() // 4
        self._memory = Memory(most, lambda: self._connections, log)
        self.holds = self._memory.take
        """Callback through which connections report newly buffered bytes to the memory limiter."""
        self._empty = asyncio.Event()
        self._empty.set()
        self._next_deadline = _NEVER
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._check_timer: asyncio.TimerHandle | None = None
        self._checked = _NEVER

    async def listen(
        self,
        host: str,
        port: int,
        secure: Wrap | None = None,
        *,
        plain: bool = False,
        protocols: Protocols = Protocols.ALL,
        share: Share | None = None,
        bound: socket | None = None,
    ) -> None:
        """Starts listening on an address. Port 0 picks a free port.

        With `secure`, connections must use TLS, unless `plain` also allows plaintext. `bound` is an
        already listening socket to use. Raises OSError if the address cannot be bound.
        """
        make: Factory = partial(_Arrival, self, protocols)
        make = accepting(make, secure, plain, self.limits.handshake_timeout)
        listener = Listener(host, port, make, share, bound)
        await listener.start()
        self._listeners.append(listener)
        if self._check_timer is None:
            self._check_timer = self._loop.call_later(self.limits.check_interval, self._check)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Host and port of every listening socket."""
        return [listener.address for listener in self._listeners]

    @property
    def connections(self) -> list[Connection]:
        """The open HTTP/2 connections."""
        return [each for each in self._connections if isinstance(each, Connection)]

    @property
    def bytes_received(self) -> int:
        """Total bytes received in DATA frames, on open and closed connections."""
        here = sum(connection.bytes_received for connection in self.connections)
        return self.turn.tally.bytes_received + here

    @property
    def bytes_sent(self) -> int:
        """Total bytes sent in DATA frames, on open and closed connections."""
        here = sum(connection.bytes_sent for connection in self.connections)
        return self.turn.tally.bytes_sent + here

    def counts(self) -> Counts:
        """Returns the call counters, including calls that are queued for dispatch."""
        return self.turn.tally.counts(self.connections, self.turn.batches)

    def send_away(self) -> None:
        """Stops listening and sends GOAWAY, so that clients move to other members.

        New streaming calls are rejected from now on. Unary calls are still served.
        """
        for listener in self._listeners:
            listener.close()
        for arrival in list(self._arrivals):
            arrival.abort()
        for connection in list(self._connections):
            connection.drain()

    async def drain(self, timeout: float) -> None:
        """Shuts down gracefully: sends GOAWAY, waits up to `timeout` seconds for open calls, then
        closes.
        """
        self.send_away()
        try:
            await asyncio.wait_for(self._empty.wait(), timeout)
        except TimeoutError:
            self.log.info("closing connections with open calls")
        await self.close()

    async def close(self) -> None:
        """Stops listening and closes every connection, dropping open calls."""
        for listener in self._listeners:
            listener.close()
        for arrival in list(self._arrivals):
            arrival.abort()
        for connection in list(self._connections):
            connection.close()
        try:
            await asyncio.wait_for(self._empty.wait(), 2 * LINGER)
        except TimeoutError:
            for connection in list(self._connections):
                connection.abort()
        for timer in (self._check_timer, self._deadline_timer):
            if timer is not None:
                timer.cancel()
        self._check_timer = self._deadline_timer = None

    # --- called by connections ---------------------------------------------------------------

    def arrived(self, arrival: "_Arrival") -> None:
        """Tracks a new connection whose protocol has not been detected yet."""
        self._arrivals.add(arrival)

    def departed(self, arrival: "_Arrival") -> None:
        """Stops tracking a connection whose protocol was detected, or that has closed."""
        self._arrivals.discard(arrival)

    def joined(self, connection: _Any) -> None:
        """Registers a connection whose protocol has been detected."""
        self._connections.add(connection)
        self._empty.clear()

    def left(self, connection: _Any) -> None:
        """Unregisters a closed connection."""
        self._connections.discard(connection)
        if not self._connections:
            self._empty.set()

    def expect(self, deadline: float) -> None:
        """Schedules a check for expired calls at `deadline` (monotonic seconds).

        One timer serves all calls, and it is not rescheduled when a call completes.
        """
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            if self._deadline_timer is not None:
                self._deadline_timer.cancel()
            delay = max(deadline - monotonic(), _DEADLINE_GRAIN)
            self._deadline_timer = self._loop.call_later(delay, self._expire)

    def _expire(self) -> None:
        self._deadline_timer = None
        self._next_deadline = _NEVER
        now = monotonic()
        for connection in self.connections:
            calls = connection.calls
            if calls.next_deadline <= now:
                calls.expire(now)
            elif calls.next_deadline < _NEVER:
                self.expect(calls.next_deadline)

    def _check(self) -> None:
        now = monotonic()
        late = now - self._checked > 2 * self.limits.check_interval
        self._checked = _NEVER if late else now
        if late:
            # The process was suspended or the event loop was blocked. Data that clients sent
            # meanwhile is still unread, so they only appear idle. Skip this check.
            self._check_timer = self._loop.call_later(self.limits.check_interval, self._check)
            return
        self._memory.look()
        for arrival in list(self._arrivals):
            arrival.check(now)
        for connection in list(self._connections):
            connection.check(now)
        self._check_timer = self._loop.call_later(self.limits.check_interval, self._check)


class _Arrival(asyncio.Protocol):
    """Reads a new connection's first bytes to choose between HTTP/2 and HTTP/1.1."""

    def __init__(self, server: Server, protocols: Protocols) -> None:
        self._server, self._protocols = server, protocols
        self._transport: asyncio.Transport | None = None
        self._data = b""
        self._waits = False
        """Whether the protocol is detected, but the switch to it is waiting in the scheduler."""
        self._since = monotonic()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the methods of asyncio.Transport without being one.
        self._transport = cast(asyncio.Transport, transport)
        self._server.arrived(self)

    def connection_lost(self, _exc: Exception | None) -> None:
        self._transport = None
        self._server.departed(self)

    def data_received(self, data: bytes) -> None:
        self._data += data
        if self._waits or (len(self._data) < len(PREFACE) and PREFACE.startswith(self._data)):
            return
        frames = self._server.turn.frames
        if frames.has_time():
            self.handle_next()
        elif self._transport is not None:
            self._waits = True
            self._transport.pause_reading()
            frames.wait(self)

    def handle_next(self) -> bool:
        """Switches the transport to the detected protocol. Implements `Schedulable`."""
        server, transport = self._server, self._transport
        if transport is None or transport.is_closing():
            return False
        server.departed(self)
        if self._waits:
            transport.resume_reading()
        protocol: _Any
        data, router = self._data, server.router
        http2 = data.startswith(PREFACE)
        spoken = Protocols.GRPC if http2 else Protocols.HTTP
        if http2 and transport.get_extra_info("ssl_object") is not None:
            router, spoken = server.routers[self._protocols], self._protocols
        if spoken not in self._protocols:
            transport.abort()
            return False
        if http2:
            data = data[len(PREFACE) :]
            protocol = Connection(server.turn, router, server, server.limits, server.log)
        else:
            protocol = Http1Connection(
                server.http, server, server.turn.messages, server.limits, server.log
            )
        transport.set_protocol(cast(asyncio.Protocol, protocol))
        protocol.connection_made(transport)
        protocol.data_received(data)
        return False

    def check(self, now: float) -> None:
        """Closes the connection if the handshake timeout has expired."""
        if now - self._since > self._server.limits.handshake_timeout:
            if self._transport is not None:
                self._server.log.info(
                    "closing connection: timed out waiting for the first request",
                    extra={"peer": remote_address(self._transport)},
                )
            self.abort()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

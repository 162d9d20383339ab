"""The server: listens, detects the protocol of each connection, and enforces timeouts."""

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
        """Pass `loopback` if the services needed the in-process channel or its dispatcher for their
        own construction. `methods` are registered with both.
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
        """Routers for HTTP/2 over TLS, by the protocols of the listener."""
        self._loop = asyncio.get_running_loop()
        self._listeners: list[Listener] = []
        self._arrivals: set[_Arrival] = set()
        self._connections: set[_Any] = set()
        most = limits.max_held_bytes or syscalls.memory() // 4
        self._memory = Memory(most, lambda: self._connections, log)
        self.holds = self._memory.take
        """Takes the bytes that a connection begins to hold."""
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
        """Serve on an IP address; port 0 takes a free one. With `secure`, connections have TLS,
        with `plain` as well they may. `bound` is as in `Listener`. Raises OSError.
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
        return [each for each in self._connections if isinstance(each, Connection)]

    @property
    def bytes_received(self) -> int:
        """Bytes of DATA received until now, on open and closed connections."""
        here = sum(connection.bytes_received for connection in self.connections)
        return self.turn.tally.bytes_received + here

    @property
    def bytes_sent(self) -> int:
        """Bytes of DATA sent until now, on open and closed connections."""
        here = sum(connection.bytes_sent for connection in self.connections)
        return self.turn.tally.bytes_sent + here

    def counts(self) -> Counts:
        """The calls until now, including those that services get later in this turn."""
        return self.turn.tally.counts(self.connections, self.turn.batches)

    def send_away(self) -> None:
        """Stop listening, and ask clients to go to other members. Only unary calls are begun."""
        for listener in self._listeners:
            listener.close()
        for arrival in list(self._arrivals):
            arrival.abort()
        for connection in list(self._connections):
            connection.drain()

    async def drain(self, timeout: float) -> None:
        """Send clients away, let open calls finish for up to `timeout` seconds, then close."""
        self.send_away()
        try:
            await asyncio.wait_for(self._empty.wait(), timeout)
        except TimeoutError:
            self.log.info("closing connections with open calls")
        await self.close()

    async def close(self) -> None:
        """Stop listening and close every connection; open calls are lost."""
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
        """`arrival` is a new connection whose protocol is not known yet."""
        self._arrivals.add(arrival)

    def departed(self, arrival: "_Arrival") -> None:
        """The protocol of `arrival` is known now, or the connection is gone."""
        self._arrivals.discard(arrival)

    def joined(self, connection: _Any) -> None:
        self._connections.add(connection)
        self._empty.clear()

    def left(self, connection: _Any) -> None:
        self._connections.discard(connection)
        if not self._connections:
            self._empty.set()

    def expect(self, deadline: float) -> None:
        """Call `expire` on the connections that are due at `deadline` (monotonic seconds). One
        timer serves all calls, and is not changed when one is answered.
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
            # The process was suspended, or the loop was blocked. Bytes that clients sent meanwhile
            # are not read yet, so the clients seem silent: wait for the next check.
            self._check_timer = self._loop.call_later(self.limits.check_interval, self._check)
            return
        self._memory.look()
        for arrival in list(self._arrivals):
            arrival.check(now)
        for connection in list(self._connections):
            connection.check(now)
        self._check_timer = self._loop.call_later(self.limits.check_interval, self._check)


class _Arrival(asyncio.Protocol):
    """A connection whose first bytes are not enough to tell HTTP/2 from HTTP/1.1."""

    def __init__(self, server: Server, protocols: Protocols) -> None:
        self._server, self._protocols = server, protocols
        self._transport: asyncio.Transport | None = None
        self._data = b""
        self._waits = False
        """The protocol is known, but this turn had no time to begin it."""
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
        """Begin the protocol that the client speaks; for the rotation."""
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
        """Close the connection if its first bytes are overdue."""
        if now - self._since > self._server.limits.handshake_timeout:
            if self._transport is not None:
                self._server.log.info(
                    "no request in time", extra={"peer": remote_address(self._transport)}
                )
            self.abort()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

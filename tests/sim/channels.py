"""Simulated gRPC channels to client ports, for calls between clusters and from clients.

Messages stay in order within a call. A partition either resets a call, or stalls it until the
partition heals, as TCP does. So a request may arrive after its caller has given up or crashed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from rusd.client.errors import StatusError
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import CallHandle, InProcessPeer, InProcessStream
from rusd.wire.service import RequestHeaders

if TYPE_CHECKING:
    from rusd.client.runtime import Metadata
    from tests.sim.machines import Machine
    from tests.sim.members import SimulatedMember
    from tests.sim.network import SimulatedNetwork

_REFUSED: Final = Status(Code.UNAVAILABLE, "failed to connect to all addresses")
_RESET: Final = Status(Code.UNAVAILABLE, "connection reset by peer")
_CANCELLED: Final = Status(Code.CANCELLED, "the client closed the connection")
_END_OF_STREAM: Final = Status(Code.OK)
_RETRANSMIT_INTERVAL_S: Final = 0.2


class SimulatedChannel:
    """A `GrpcChannel` from a machine to a member, with the client certificate of `user`."""

    def __init__(
        self, network: SimulatedNetwork, machine: Machine, endpoint: str, user: str = "root"
    ) -> None:
        self.network = network
        self.machine = machine
        self.user = user
        self.callee: SimulatedMember | None = network.client_ports.get(
            int(endpoint.rpartition(":")[2])
        )
        self.calls: dict[SimulatedCall, None] = {}
        """The unfinished calls, oldest first."""

    async def call(self, path: str, message: bytes, timeout: float, metadata: Metadata) -> bytes:
        call = SimulatedCall(self, path, timeout, metadata, is_unary=True)
        call.send(message)
        try:
            async with asyncio.timeout(timeout):
                response = await call.receive()
        except TimeoutError:
            raise StatusError("DEADLINE_EXCEEDED", "Deadline Exceeded") from None
        finally:
            call.cancel()
        assert response is not None
        return response

    def open(self, path: str, timeout: float | None, metadata: Metadata) -> SimulatedCall:
        return SimulatedCall(self, path, timeout, metadata, is_unary=False)

    def close(self) -> None:
        for call in list(self.calls):
            call.cancel()


class OrderedLink:
    """One direction of a call."""

    def __init__(self, call: SimulatedCall) -> None:
        self._call = call
        self._network = call.channel.network
        self._queue: deque[tuple[float, Callable[[], None]]] = deque()
        self.extra_latency_s = 0.0
        """Added to the latency of each message."""
        self._is_held = self._is_scheduled = False

    def send(self, deliver: Callable[[], None]) -> None:
        network = self._network
        self._queue.append(
            (network.world.now + network.draw_latency() + self.extra_latency_s, deliver)
        )
        self._schedule(self._queue[0][0])

    def hold(self) -> None:
        """Delivers nothing until `release`."""
        self._is_held = True

    def release(self) -> None:
        self._is_held = False
        self._schedule(0.0)

    def _schedule(self, when: float) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._network.world.call_at(when, self._deliver_due)

    def _deliver_due(self) -> None:
        self._is_scheduled = False
        now = self._network.world.now
        if self._is_held or not self._queue:
            return
        if not self._call.is_partitioned():
            while self._queue and self._queue[0][0] <= now:
                self._queue.popleft()[1]()
            if self._queue:
                self._schedule(self._queue[0][0])
        elif self._call.survives_partitions:
            self._schedule(now + _RETRANSMIT_INTERVAL_S)
        else:
            self._queue.clear()
            self._call.reset()


class SimulatedCall:
    """Both ends of a unary or streaming call. The caller uses it as a `StreamingCall`."""

    congested = False

    def __init__(
        self,
        channel: SimulatedChannel,
        path: str,
        timeout: float | None,
        metadata: Metadata,
        *,
        is_unary: bool,
    ) -> None:
        self.channel = channel
        self.path = path
        self.is_unary = is_unary
        network = channel.network
        callee = channel.callee
        self._number = network.call_count = network.call_count + 1
        encoded = {name.encode(): value.encode() for name, value in metadata}
        self._head = RequestHeaders(path.encode(), encoded, timeout)
        self.requests, self.responses = OrderedLink(self), OrderedLink(self)
        self.survives_partitions = network.world.rng.random() < 0.5
        self.on_request: Callable[[bytes], None] = lambda _: None
        """Runs before each of the caller's messages is sent."""
        self.on_response: Callable[[], None] | None = None
        """Runs once, when the callee responds, before the response is sent."""
        self._received: deque[bytes] = deque()
        self._status: Status | None = None
        self._readable: asyncio.Future[None] | None = None
        self._server: Machine | None = None
        self._handle: CallHandle | None = None
        self._is_server_done = False
        channel.calls[self] = None
        if callee is None or not callee.is_serving:
            self._is_server_done = True
            network.world.call_later(network.draw_latency(), self._post_to_caller, _REFUSED)
        else:
            network.on_call(self)

    def __hash__(self) -> int:
        return self._number  # rusd keeps streams in a set, whose order must not vary between runs

    def is_partitioned(self) -> bool:
        channel = self.channel
        return frozenset((channel.machine.name, str(channel.callee))) in channel.network.partitions

    def reset(self) -> None:
        """Breaks the connection. Both ends notice."""
        self.fail_caller()
        self._cancel_on_server()

    def fail_caller(self) -> None:
        """Fails the call for the caller only, as a proxy does that still forwards the request."""
        self._post_to_caller(_RESET)

    # The caller's end.

    def send(self, message: bytes | None) -> None:
        if self._status is None:
            if message is not None:
                self.on_request(message)
            self.requests.send(partial(self._arrive, message))

    async def receive(self) -> bytes | None:
        while not self._received and self._status is None:
            self._readable = self.channel.machine.loop.create_future()
            await self._readable
        if self._received:
            return self._received.popleft()
        assert self._status is not None
        if self._status.code == Code.OK:
            return None
        raise StatusError(self._status.code.name, self._status.message)

    def cancel(self) -> None:
        # The garbage collector may call this for a killed process, at any time.
        if self._status is None and self.channel.machine.alive:
            self._received.clear()
            self._on_received(_CANCELLED)
            self.requests.send(self._cancel_on_server)

    def _post_to_caller(self, item: bytes | Status) -> None:
        if self.channel.machine.alive:
            self.channel.machine.post(self._on_received, item)
        elif not self.is_unary:
            self._cancel_on_server()

    def _on_received(self, item: bytes | Status) -> None:
        if self._status is not None:
            return
        if isinstance(item, bytes):
            self._received.append(item)
        if isinstance(item, Status) or self.is_unary:
            self._status = item if isinstance(item, Status) else _END_OF_STREAM
            del self.channel.calls[self]
        if self._readable is not None and not self._readable.done():
            self._readable.set_result(None)

    # The callee's end.

    def _arrive(self, message: bytes | None) -> None:
        callee = self.channel.callee
        if self._is_server_done or callee is None:
            return
        if self._server is None:
            if not callee.is_serving:
                self._is_server_done = True
                self.fail_caller()
                return
            self._server = callee.machine
            callee.in_flight[-self._number] = lambda _: self.responses.send(self.fail_caller)
        self._server.post(self._serve, callee, message)

    def _serve(self, callee: SimulatedMember, message: bytes | None) -> None:
        server = callee.server.in_process
        peer = InProcessPeer(self.channel.user)
        if self.is_unary:
            assert message is not None
            self._handle = server.call(self._head, message, self._respond_last, peer)
            return
        if self._handle is None:
            self._handle = server.stream(self._head, self, peer)
        assert isinstance(self._handle, InProcessStream)
        if message is None:
            self._handle.half_close()
        else:
            self._handle.message(message)

    def _cancel_on_server(self) -> None:
        self._is_server_done = True
        if self._server is not None:
            self._server.post(self._cancel_handler)

    def _cancel_handler(self) -> None:
        if self._handle is not None:
            self._handle.cancel()

    def message(self, data: bytes | Status, /) -> None:
        if self._server is None or not self._server.alive or self._is_server_done:
            return
        on_response = self.on_response
        self.on_response = None
        if on_response is not None:
            on_response()
        if not self._is_server_done:
            self.responses.send(partial(self._post_to_caller, data))

    def finished(self, status: Status | None, /) -> None:
        self._respond_last(status or _END_OF_STREAM)

    def _respond_last(self, response: bytes | Status) -> None:
        self.message(response)
        self._is_server_done = True
        assert self.channel.callee is not None
        self.channel.callee.in_flight.pop(-self._number, None)

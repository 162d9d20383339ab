"""Sends RPCs to one member, and matches the responses."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Protocol

from rusd.peers.connection import PeerConnection
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import PeerMethod, RpcRequest, decode_rpc_response, encode_rpc_request
from rusd.runtime.steps import Steps, wait_for


class _Link(Protocol):
    connection: PeerConnection | None


class _MethodSlots:
    """The calls of one method: how many are in flight, and those that wait, by their ID."""

    def __init__(self) -> None:
        self.admitted_count = 0
        self.queued: dict[int, Callable[[], None]] = {}


class RpcClient:
    """The RPCs to one member. Beyond `max_calls` of one method in flight, they wait in the order of
    arrival. So no flood of other calls delays a lease renewal or a link probe.
    """

    def __init__(self, member: int, limits: PeerLimits, control: _Link, bulk: _Link) -> None:
        self._member = member
        self._limits = limits
        self._control = control
        self._bulk = bulk
        self._loop = asyncio.get_running_loop()
        self._last_call_id = 0
        self._slots_by_method: defaultdict[int, _MethodSlots] = defaultdict(_MethodSlots)
        self._sent: dict[int, Callable[[bytes | Exception], None]] = {}

    def call(self, method: int, body: bytes, timeout: float) -> Steps[bytes]:
        """Implements `PeerTransport.call_in_steps`."""
        deadline = self._loop.time() + timeout
        self._last_call_id += 1
        call_id = self._last_call_id
        slots = self._slots_by_method[method]
        try:
            if slots.admitted_count < self._limits.max_calls:
                slots.admitted_count += 1
            else:
                yield from wait_for(partial(slots.queued.__setitem__, call_id))
            request = RpcRequest(call_id, method, max(0.0, deadline - self._loop.time()), body)
            response: bytes = yield from wait_for(partial(self._send, request))
            return response
        finally:
            self._forget(slots, call_id)

    def _send(self, request: RpcRequest, done: Callable[[bytes | Exception], None]) -> None:
        link = self._bulk if request.method == PeerMethod.LINK_PROBE else self._control
        connection = link.connection
        if connection is None:
            raise PeerUnreachableError(f"member {self._member:x} is not connected")
        frame = encode_rpc_request(request)
        if link is self._control and len(frame) > self._limits.max_control_frame_bytes:
            raise PeerCallError("the call is too large")
        if not connection.enqueue(frame):
            raise PeerUnreachableError(f"the send queue to member {self._member:x} is full")
        self._sent[request.number] = done
        connection.flush()

    def _forget(self, slots: _MethodSlots, call_id: int) -> None:
        self._sent.pop(call_id, None)
        queued = slots.queued
        if queued.pop(call_id, None) is not None:
            return
        # Pass this call's slot to the oldest waiting call, so `admitted_count` stays the same.
        if queued:
            self._loop.call_soon(queued.pop(next(iter(queued))))
        else:
            slots.admitted_count -= 1

    def handle_response(self, payload: memoryview) -> None:
        """Completes the RPC that a response frame belongs to, unless that was cancelled."""
        response = decode_rpc_response(payload)
        if (done := self._sent.pop(response.number, None)) is not None:
            done(response.body if response.error is None else PeerCallError(response.error))

    def fail_all(self, reason: str) -> None:
        """Fails the RPCs that were sent, because their connection is lost."""
        sent = self._sent
        self._sent = {}
        for done in sent.values():
            done(PeerUnreachableError(f"lost the connection to member {self._member:x}: {reason}"))

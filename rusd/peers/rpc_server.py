"""Handles incoming peer RPCs from other members and from non-members."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial

from rusd.peers.connection import PeerConnection, TransportContext
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import RpcRequest, RpcResponse, encode_rpc_response

RpcHandler = Callable[[int, bytes], Awaitable[bytes]]
"""An RPC handler. It takes the caller's member ID (0 for a non-member) and the request body, and
returns the response body.
"""


@dataclass(slots=True, eq=False)
class RpcDispatcher:
    """Runs the RPCs received on one connection, with limits on concurrency and memory.

    At most `max_calls` calls, with a bounded total size, run at a time. Further calls are queued,
    because the caller may have abandoned some that are still running here. When the queue reaches
    the same limits, reading from the connection pauses. Calls are also queued when too many start
    in one event loop iteration.
    """

    context: TransportContext
    all_tasks: set[asyncio.Task[None]]
    """The running RPC handler tasks of all peer connections. The set is shared, so that shutdown
    can cancel them all.
    """
    connection: PeerConnection
    member: int
    max_calls: int
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _running_bytes: int = 0
    _queue: deque[tuple[RpcRequest, RpcHandler, float]] = field(default_factory=deque)
    """Queued calls, each with its handler and the event loop time of its arrival."""
    _queued_bytes: int = 0

    def dispatch(self, call: RpcRequest, handler: RpcHandler | None) -> None:
        """Runs `handler` for an incoming RPC, or queues the call if too many are running. A
        `handler` of None means an unknown method: an error response is queued, and the caller must
        flush the connection.
        """
        if handler is None:
            self._send(RpcResponse(call.number, error=f"unknown method {call.method}"))
        elif self._queue or not self._has_capacity or not self.context.scheduler.try_start_call():
            self._queue.append((call, handler, asyncio.get_running_loop().time()))
            self._queued_bytes += len(call.body)
            if self._is_full(len(self._queue), self._queued_bytes):
                self.connection.pause()
            if self._has_capacity:
                self.context.scheduler.enqueue_dispatcher(self)
        else:
            self._start(call, handler)

    @property
    def _has_capacity(self) -> bool:
        """Whether another RPC may start, given the limits on the number and total request size of
        this connection's running RPCs.
        """
        return not self._is_full(len(self.tasks), self._running_bytes)

    def _is_full(self, calls: int, size: int) -> bool:
        return calls >= self.max_calls or size >= self.context.limits.max_queued_control_bytes

    def _start(self, call: RpcRequest, handler: RpcHandler) -> None:
        self._running_bytes += len(call.body)
        task = asyncio.create_task(self._run(call, handler))
        self.tasks.add(task)
        self.all_tasks.add(task)
        task.add_done_callback(partial(self._on_call_done, len(call.body)))

    def _on_call_done(self, size: int, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        self.all_tasks.discard(task)
        self._running_bytes -= size
        if self._queue:
            self.context.scheduler.enqueue_dispatcher(self)

    def run_step(self) -> bool:
        """Starts the oldest queued call. Returns whether another one can start now."""
        if not self._queue or not self._has_capacity:
            return False
        was_full = self._is_full(len(self._queue), self._queued_bytes)
        call, handler, arrived_at = self._queue.popleft()
        self._queued_bytes -= len(call.body)
        remaining = call.timeout - (asyncio.get_running_loop().time() - arrived_at)
        if remaining > 0:  # otherwise the caller has already timed out
            self._start(replace(call, timeout=remaining), handler)
        if was_full and not self._is_full(len(self._queue), self._queued_bytes):
            self.connection.resume()
        return bool(self._queue) and self._has_capacity

    async def _run(self, call: RpcRequest, handler: RpcHandler) -> None:
        try:
            async with asyncio.timeout(call.timeout):
                response = RpcResponse(call.number, await handler(self.member, call.body))
        except PeerCallError as error:
            response = RpcResponse(call.number, error=str(error))
        except TimeoutError:
            response = RpcResponse(call.number, error="the call took too long")
        except Exception as error:
            self.context.log.error(
                "call of remote peer failed",
                remote_peer_id=f"{self.member:x}",
                method=call.method,
                error=error,
            )
            response = RpcResponse(call.number, error="internal error")
        self._send(response)
        self.connection.flush()

    def _send(self, response: RpcResponse) -> None:
        frame = encode_rpc_response(response)
        if len(frame) > self.context.limits.max_control_frame_bytes:
            frame = encode_rpc_response(
                RpcResponse(response.number, error="the response is too large")
            )
        self.connection.enqueue(frame)

    def cancel(self) -> None:
        """Cancels all running and queued calls after the connection has closed."""
        self._queue.clear()
        for task in self.tasks:
            task.cancel()

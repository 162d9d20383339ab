"""Handles incoming peer RPCs from other members and from non-members."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from rusd.peers.connection import PeerConnection, TransportContext
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import RpcRequest, RpcResponse, encode_rpc_response
from rusd.runtime.steps import Steps, Task

_TIMED_OUT: Final = "the call took too long"

RpcHandler = Callable[[int, bytes], Steps[bytes]]
"""An RPC handler. It takes the caller's member ID (0 for a non-member) and the request body, and
returns the response body.
"""


class RpcDispatcher:
    """Runs the RPCs received on one connection, with limits on concurrency and memory.

    At most `max_calls` calls, with a bounded total size, run at a time. Further calls are queued,
    because the caller may have abandoned some that are still running here. When the queue reaches
    the same limits, a member's calls fail, and a non-member's connection pauses. Calls are also
    queued when too many start in one event loop iteration.
    """

    def __init__(
        self, context: TransportContext, connection: PeerConnection, member: int, max_calls: int
    ) -> None:
        self.context = context
        self.connection = connection
        self.member = member
        self.max_calls = max_calls
        self._loop = asyncio.get_running_loop()
        self._running: dict[int, tuple[RpcRequest, Task, asyncio.TimerHandle]] = {}
        """The calls that have paused, by their `id`, each with the timer of its deadline."""
        self._running_bytes = 0
        self._queue: deque[tuple[RpcRequest, RpcHandler, float]] = deque()
        """Queued calls, each with its handler and the event loop time of its arrival."""
        self._queued_bytes = 0

    def dispatch(self, call: RpcRequest, handler: RpcHandler | None) -> None:
        """Runs `handler` for an incoming RPC, or queues the call if too many are running. A
        `handler` of None means an unknown method. The caller must flush the connection, because an
        error response may be queued.
        """
        if handler is None:
            self._send(RpcResponse(call.number, error=f"unknown method {call.method}"))
        elif self.member and self._is_full(len(self._queue), self._queued_bytes):
            # A pause would also stop the Raft messages for which the running calls wait.
            self._send(RpcResponse(call.number, error="too many calls are waiting"))
        elif self._queue or not self._has_capacity or not self.context.scheduler.try_start_call():
            self._queue.append((call, handler, self._loop.time()))
            self._queued_bytes += len(call.body)
            if not self.member and self._is_full(len(self._queue), self._queued_bytes):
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
        return not self._is_full(len(self._running), self._running_bytes)

    def _is_full(self, calls: int, size: int) -> bool:
        return calls >= self.max_calls or size >= self.context.limits.max_queued_control_bytes

    def _start(self, call: RpcRequest, handler: RpcHandler) -> None:
        task = Task(self._run(call, handler), self._loop.call_soon)
        task.run_step()
        if not task.is_done:
            timer = self._loop.call_later(call.timeout, self._time_out, call)
            self._running[id(call)] = call, task, timer
            self._running_bytes += len(call.body)

    def _time_out(self, call: RpcRequest) -> None:
        self._respond(call, RpcResponse(call.number, error=_TIMED_OUT))

    def _respond(self, call: RpcRequest, response: RpcResponse) -> None:
        self._end(call)
        self._send(response)
        self.connection.flush()

    def _end(self, call: RpcRequest) -> None:
        if id(call) in self._running:
            _, task, timer = self._running.pop(id(call))
            task.cancel()
            timer.cancel()
            self._running_bytes -= len(call.body)
            if self._queue:
                self.context.scheduler.enqueue_dispatcher(self)

    def run_step(self) -> bool:
        """Starts the oldest queued call. Returns whether another one can start now."""
        if not self._queue or not self._has_capacity:
            return False
        was_paused = not self.member and self._is_full(len(self._queue), self._queued_bytes)
        call, handler, arrived_at = self._queue.popleft()
        self._queued_bytes -= len(call.body)
        call.timeout -= self._loop.time() - arrived_at
        if call.timeout > 0:  # otherwise the caller has already timed out
            self._start(call, handler)
        if was_paused and not self._is_full(len(self._queue), self._queued_bytes):
            self.connection.resume()
        return bool(self._queue) and self._has_capacity

    def _run(self, call: RpcRequest, handler: RpcHandler) -> Steps[None]:
        try:
            body = yield from handler(self.member, call.body)
            response = RpcResponse(call.number, body)
        except PeerCallError as error:
            response = RpcResponse(call.number, error=str(error))
        except TimeoutError:
            response = RpcResponse(call.number, error=_TIMED_OUT)
        except Exception as error:
            self.context.log.error(
                "call of remote peer failed",
                remote_peer_id=f"{self.member:x}",
                method=call.method,
                error=error,
            )
            response = RpcResponse(call.number, error="internal error")
        self._respond(call, response)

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
        for call, _, _ in list(self._running.values()):
            self._end(call)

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


class _MethodQueue:
    """The calls of one method: how many are running, and those that wait."""

    def __init__(self) -> None:
        self.running_count = 0
        self.calls: deque[tuple[RpcRequest, RpcHandler, float]] = deque()
        """Each with its handler and the event loop time of its arrival."""


class RpcDispatcher:
    """Runs the RPCs received on one connection, with limits on concurrency and memory.

    At most `max_calls` calls of each method run at a time, and the total size of all is bounded.
    Further calls are queued, because the caller may have abandoned some that are still running
    here. When the queue reaches the same limits, a member's calls fail, and a non-member's
    connection pauses. Calls are also queued when too many start in one event loop iteration.

    The methods take turns, so no flood of other calls delays a lease renewal.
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
        self._queues: dict[int, _MethodQueue] = {}
        """By method, in the order of their turns. A non-member's calls share one queue."""
        self._queued_bytes = 0

    def dispatch(self, call: RpcRequest, handler: RpcHandler | None) -> None:
        """Runs `handler` for an incoming RPC, or queues the call if too many are running. A
        `handler` of None means an unknown method. The caller must flush the connection, because an
        error response may be queued.
        """
        if handler is None:
            self._send(RpcResponse(call.number, error=f"unknown method {call.method}"))
            return
        queue = self._queue_of(call)
        scheduler = self.context.scheduler
        if self.member and self._is_queue_full(queue):
            # The queue is full. Reject the call instead of ceasing to read from the member's
            # connection, which also carries the Raft messages that the running calls wait for.
            self._send(RpcResponse(call.number, error="too many calls are waiting"))
        elif queue.calls or not self._has_capacity(queue) or not scheduler.try_start_call():
            queue.calls.append((call, handler, self._loop.time()))
            self._queued_bytes += len(call.body)
            if not self.member and self._is_queue_full(queue):
                self.connection.pause()
            if self._has_capacity(queue):
                scheduler.enqueue_dispatcher(self)
        else:
            self._start(call, handler)

    def _queue_of(self, call: RpcRequest) -> _MethodQueue:
        method = call.method if self.member else 0
        if method not in self._queues:
            self._queues[method] = _MethodQueue()
        return self._queues[method]

    def _has_capacity(self, queue: _MethodQueue) -> bool:
        """Returns whether the limits on the running calls let another call of `queue` start."""
        return not self._is_full(queue.running_count, self._running_bytes)

    def _is_queue_full(self, queue: _MethodQueue) -> bool:
        return self._is_full(len(queue.calls), self._queued_bytes)

    def _is_full(self, calls: int, size: int) -> bool:
        return calls >= self.max_calls or size >= self.context.limits.max_queued_control_bytes

    def _start(self, call: RpcRequest, handler: RpcHandler) -> None:
        task = Task(self._run(call, handler), self._loop.call_soon)
        task.run_step()
        if not task.is_done:
            timer = self._loop.call_later(call.timeout, self._time_out, call)
            self._running[id(call)] = call, task, timer
            self._running_bytes += len(call.body)
            self._queue_of(call).running_count += 1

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
            self._queue_of(call).running_count -= 1
            if self._next_method() is not None:
                self.context.scheduler.enqueue_dispatcher(self)

    def _next_method(self) -> int | None:
        """Returns the first method that has a queued call which may start."""
        for method, queue in self._queues.items():
            if queue.calls and self._has_capacity(queue):
                return method
        return None

    def run_step(self) -> bool:
        """Starts the next method's oldest queued call. Returns whether another can start now."""
        method = self._next_method()
        if method is None:
            return False
        queue = self._queues.pop(method)
        # Move this method to the end of the dictionary, so that the other methods go first next
        # time.
        self._queues[method] = queue
        was_paused = not self.member and self._is_queue_full(queue)
        call, handler, arrived_at = queue.calls.popleft()
        self._queued_bytes -= len(call.body)
        call.timeout -= self._loop.time() - arrived_at
        # Skip a call whose timeout ran out in the queue: its caller has already given up.
        if call.timeout > 0:
            self._start(call, handler)
        if was_paused and not self._is_queue_full(queue):
            self.connection.resume()
        return self._next_method() is not None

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
        for queue in self._queues.values():
            queue.calls.clear()
        for call, _, _ in list(self._running.values()):
            self._end(call)

"""Handles incoming peer RPCs from other members and from non-members."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial

from rusd.peers.connection import Connection, Local
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import Answer, Call, encode_answer

Handler = Callable[[int, bytes], Awaitable[bytes]]
"""An RPC handler. It takes the caller's member ID (0 for a non-member) and the request body, and
returns the response body.
"""


@dataclass(slots=True, eq=False)
class Answering:
    """Runs the RPCs received on one connection, with limits on concurrency and memory.

    At most `max_calls` calls, with a bounded total size, run at a time. Further calls are queued,
    because the caller may have abandoned some that are still running here. When the queue reaches
    the same limits, reading from the connection pauses. Calls are also queued when too many start
    in one event loop iteration.
    """

    local: Local
    running: set[asyncio.Task[None]]
    """The running RPC tasks of all connections."""
    connection: Connection
    member: int
    most: int
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _bytes: int = 0
    _waiting: deque[tuple[Call, Handler, float]] = field(default_factory=deque)
    """Queued calls, each with its handler and the event loop time of its arrival."""
    _waiting_bytes: int = 0

    def answer(self, call: Call, handler: Handler | None) -> None:
        """Starts or queues a call. If `handler` is None, an error response is sent with the next
        flush.
        """
        if handler is None:
            self._send(Answer(call.number, error=f"unknown method {call.method}"))
        elif self._waiting or not self._has_place or not self.local.turns.may_begin():
            self._waiting.append((call, handler, asyncio.get_running_loop().time()))
            self._waiting_bytes += len(call.body)
            if self._is_full(len(self._waiting), self._waiting_bytes):
                self.connection.hold()
            if self._has_place:
                self.local.turns.wait_to_begin(self)
        else:
            self._start(call, handler)

    @property
    def _has_place(self) -> bool:
        """Whether another call may run without exceeding the limits."""
        return not self._is_full(len(self.tasks), self._bytes)

    def _is_full(self, calls: int, size: int) -> bool:
        return calls >= self.most or size >= self.local.limits.max_waiting_control_bytes

    def _start(self, call: Call, handler: Handler) -> None:
        self._bytes += len(call.body)
        task = asyncio.create_task(self._run(call, handler))
        self.tasks.add(task)
        self.running.add(task)
        task.add_done_callback(partial(self._done, len(call.body)))

    def _done(self, size: int, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        self.running.discard(task)
        self._bytes -= size
        if self._waiting:
            self.local.turns.wait_to_begin(self)

    def handle_next(self) -> bool:
        """Starts the oldest queued call. Returns whether another one can start now."""
        if not self._waiting or not self._has_place:
            return False
        was_full = self._is_full(len(self._waiting), self._waiting_bytes)
        call, handler, since = self._waiting.popleft()
        self._waiting_bytes -= len(call.body)
        left = call.timeout - (asyncio.get_running_loop().time() - since)
        if left > 0:  # otherwise the caller has already timed out
            self._start(replace(call, timeout=left), handler)
        if was_full and not self._is_full(len(self._waiting), self._waiting_bytes):
            self.connection.resume()
        return bool(self._waiting) and self._has_place

    async def _run(self, call: Call, handler: Handler) -> None:
        try:
            async with asyncio.timeout(call.timeout):
                answer = Answer(call.number, await handler(self.member, call.body))
        except PeerCallError as error:
            answer = Answer(call.number, error=str(error))
        except TimeoutError:
            answer = Answer(call.number, error="the call took too long")
        except Exception as error:
            self.local.log.error(
                "call of remote peer failed",
                remote_peer_id=f"{self.member:x}",
                method=call.method,
                error=error,
            )
            answer = Answer(call.number, error="internal error")
        self._send(answer)
        self.connection.flush()

    def _send(self, answer: Answer) -> None:
        frame = encode_answer(answer)
        if len(frame) > self.local.limits.max_control_frame_bytes:
            frame = encode_answer(Answer(answer.number, error="the response is too large"))
        self.connection.put(frame)

    def cancel(self) -> None:
        """Cancels all running and queued calls after the connection has closed."""
        self._waiting.clear()
        for task in self.tasks:
            task.cancel()

"""Answers the calls of other members, and of processes that are no members."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial

from rusd.peers.connection import Connection, Local
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import Answer, Call, encode_answer

Handler = Callable[[int, bytes], Awaitable[bytes]]
"""Gets the calling member (0 for a process that is no member) and the call's body, and returns the
answer's body.
"""


@dataclass(slots=True, eq=False)
class Answering:
    """The calls on one connection that have no answer yet.

    At most `most` calls, with a limited number of bytes, run at a time. Further calls wait, because
    the caller may have given up some of those that still run here. When the waiting calls reach the
    same limits, the connection is not read. Calls also wait when too many begin at once.
    """

    local: Local
    running: set[asyncio.Task[None]]
    """The calls on all connections that are being answered."""
    connection: Connection
    member: int
    most: int
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _bytes: int = 0
    _waiting: deque[tuple[Call, Handler, float]] = field(default_factory=deque)
    """Waiting calls, each with the loop time of its arrival."""
    _waiting_bytes: int = 0

    def answer(self, call: Call, handler: Handler | None) -> None:
        """Answers a call with its handler; without one, with an error, at the next flush."""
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
        """Whether another call may run beside those that do."""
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
        """Begin the call that has waited longest. Returns whether another can begin now."""
        if not self._waiting or not self._has_place:
            return False
        was_full = self._is_full(len(self._waiting), self._waiting_bytes)
        call, handler, since = self._waiting.popleft()
        self._waiting_bytes -= len(call.body)
        left = call.timeout - (asyncio.get_running_loop().time() - since)
        if left > 0:  # else the caller waits no longer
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
            frame = encode_answer(Answer(answer.number, error="the answer is too large"))
        self.connection.put(frame)

    def cancel(self) -> None:
        """Ends all calls: the connection is gone."""
        self._waiting.clear()
        for task in self.tasks:
            task.cancel()

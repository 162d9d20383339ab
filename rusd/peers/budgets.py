"""Budgets that peer connections share: event loop time, and memory for large messages.

Without peer certificates, any process can impersonate a member. Inbound connections therefore share
limits on CPU time and memory. A connection that reaches a limit is throttled, not rejected.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final, Protocol

from rusd.wire.round_robin import RoundRobinScheduler, Schedulable

PEER_FRAME_TIME_S: Final = 0.002
"""How long peer frames are handled at a stretch. It is not part of the `LoopShare`s' budget, so
that client work cannot reduce Raft's time.
"""
_MIN_PAUSE_S: Final = 0.002
"""Minimum pause between two turns of frame processing for untrusted connections (`LoopTimeBudget`).
It lets the tasks that one turn started run before the next.
"""
_MIN_BYTES_PER_SECOND: Final = 1 << 20
"""Minimum rate at which a large peer message must arrive while other connections are waiting for
the memory that it occupies. A slower connection is closed.
"""
_MAX_CALLS_PER_ITERATION: Final = 16
"""Maximum incoming peer RPCs started per event loop iteration, so that they cannot stall the loop.
The slowest handlers take 0.2 ms each.
"""
_ACCOUNTING_PERIOD_S: Final = 0.01
"""How often `FrameScheduler` resets its count of the time spent on peer frames. A timed reset is
needed because the scheduler is not told when each event loop iteration starts.
"""


class ThrottledConnection(Protocol):
    """A peer connection that can be paused when it exceeds a shared CPU time or memory limit, and
    resumed later.
    """

    def process_frames(self) -> None:
        """Handles the connection's buffered frames for a bounded time. A budget calls this to
        resume a paused connection.
        """


class FrameScheduler:
    """Shares event loop time among all peer connections.

    Each event loop iteration handles frames for one time slice and starts a bounded number of RPCs.
    Remaining work is queued and served in round-robin order.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.frames = RoundRobinScheduler(self._wake)
        """The round-robin queue of peer connections whose received frames are waiting for event
        loop time.
        """
        self._period_started_at = self._batch_started_at = self._spent_s = 0.0
        """The monotonic time at which `_spent_s`, the seconds spent on handling peer frames, was
        last reset. `_batch_started_at` is when handling of the latest batch of frames began.
        """
        self._run_scheduled = False
        self._calls_started = 0
        self._waiting_dispatchers: dict[Schedulable, None] = {}
        """The `RpcDispatcher`s whose incoming RPCs are waiting for their turn to start, in
        round-robin order.
        """

    def has_time(self) -> bool:
        """Returns whether this event loop iteration has time left to handle newly received peer
        frames. If not, the caller must queue its connection in `frames`.

        No callback marks the start of an event loop iteration, because that would add 10 % to the
        cost of an unbatched message. On a busy member, some frames therefore wait one iteration
        needlessly.
        """
        self._batch_started_at = now = monotonic()
        if now > self._period_started_at + _ACCOUNTING_PERIOD_S:
            self._period_started_at = now
            self._spent_s = 0.0
        return self._spent_s < PEER_FRAME_TIME_S

    def charge_time(self) -> None:
        """Adds the time since the last `has_time` call to the time spent on peer frames. Call this
        after handling the frames that `has_time` allowed.
        """
        self._spent_s += monotonic() - self._batch_started_at

    def try_start_call(self) -> bool:
        """Returns whether another incoming peer RPC may start in this event loop iteration, and if
        so counts it. If not, wait for a turn with `enqueue_dispatcher`.
        """
        if self._calls_started >= _MAX_CALLS_PER_ITERATION:
            return False
        self._calls_started += 1
        self._wake()
        return True

    def enqueue_dispatcher(self, dispatcher: Schedulable) -> None:
        """Queues an `RpcDispatcher` that has incoming RPCs waiting. Its `run_step` is called when
        it may start one.
        """
        self._waiting_dispatchers[dispatcher] = None
        self._wake()

    def close(self) -> None:
        """Breaks the scheduler's reference cycle, so that it is freed without the garbage
        collector, which runs rarely. Call this after the last connection has closed.
        """
        self.frames = RoundRobinScheduler(lambda: None)

    def _wake(self) -> None:
        if not self._run_scheduled:
            self._run_scheduled = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._run_scheduled = False
        self._period_started_at = 0.0
        self._calls_started = 0
        while self._waiting_dispatchers and self.try_start_call():
            dispatcher = next(iter(self._waiting_dispatchers))
            del self._waiting_dispatchers[dispatcher]
            if dispatcher.run_step():
                self._waiting_dispatchers[dispatcher] = None
        self.frames.run()


class LoopTimeBudget:
    """Limits the fraction of event loop time used by untrusted peer connections, meaning those that
    are not from known members.

    The connections take turns in round-robin order. Each turn is followed by a pause, which leaves
    the loop to members and clients. With a fraction of 0.1, the pause is ten times as long as the
    turn.
    """

    def __init__(self, fraction: float) -> None:
        self._fraction = fraction
        self._loop = asyncio.get_running_loop()
        self._queue: dict[ThrottledConnection, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_slice_at = 0.0

    def enqueue(self, connection: ThrottledConnection) -> None:
        """Queues the connection, so that its `process_frames` is called when the budget allows."""
        self._queue[connection] = None
        if self._timer is None:
            self._timer = self._loop.call_at(self._next_slice_at, self._run_next)

    def remove(self, connection: ThrottledConnection) -> None:
        """Removes a connection from the queue of those waiting for event loop time, if it is
        queued.
        """
        self._queue.pop(connection, None)

    def _run_next(self) -> None:
        if self._queue:
            connection = next(iter(self._queue))
            del self._queue[connection]
            started_at = monotonic()
            connection.process_frames()
            spent = monotonic() - started_at
            self._next_slice_at = self._loop.time() + max(spent / self._fraction, _MIN_PAUSE_S)
        # Clear `_timer` only now. `process_frames` may call `enqueue`, which would otherwise start
        # a timer before `_next_slice_at` has been moved forward.
        self._timer = None
        if self._queue:
            self._timer = self._loop.call_at(self._next_slice_at, self._run_next)


class TokenBucket:
    """A token bucket that allows `burst` events immediately, then one every `interval` seconds.

    Rejected events do not use up tokens.
    """

    def __init__(self, burst: int, interval: float) -> None:
        self._burst_window_s = (burst - 1) * interval
        self._interval_s = interval
        self._next_token_at = 0.0

    def take(self, now: float) -> bool:
        """Takes a token at `now` (seconds). Returns False if none is available."""
        if now < self._next_token_at - self._burst_window_s:
            return False
        self._next_token_at = max(self._next_token_at, now) + self._interval_s
        return True


class ReceiveMemoryBudget:
    """A memory budget for partially received large messages, shared by several connections.

    When it is exhausted, only the oldest message is read further and the others wait, so every
    message eventually completes.
    """

    def __init__(self, max_bytes: int, max_message_bytes: int) -> None:
        """Creates a budget of `max_bytes` for all partially received messages together.
        `max_message_bytes` is the most that a single message may use.
        """
        self.max_message_bytes = max_message_bytes
        self._max_bytes = max_bytes
        self._loop = asyncio.get_running_loop()
        self._received_bytes: dict[ThrottledConnection, int] = {}
        """Bytes received so far of each connection's message, oldest message first."""
        self._total_bytes = 0
        self._paused_connections: set[ThrottledConnection] = set()
        self._oldest_message_since = 0.0

    def record_received(self, connection: ThrottledConnection, received_bytes: int) -> bool:
        """Records how many bytes of a large message `connection` has received so far.

        Returns False if the memory budget is exhausted and the connection must stop reading. Its
        `process_frames` is then called when it may read again.
        """
        if not self._received_bytes:
            self._oldest_message_since = self._loop.time()
        self._total_bytes += received_bytes - self._received_bytes.get(connection, 0)
        self._received_bytes[connection] = received_bytes
        if self._total_bytes <= self._max_bytes or next(iter(self._received_bytes)) is connection:
            return True
        self._paused_connections.add(connection)
        return False

    def release(self, connection: ThrottledConnection) -> None:
        """Releases the memory of a message that is complete, or whose connection has closed."""
        if connection not in self._received_bytes:
            return
        if next(iter(self._received_bytes)) is connection:
            self._oldest_message_since = self._loop.time()
        self._total_bytes -= self._received_bytes.pop(connection)
        self._paused_connections.discard(connection)
        for paused in [*self._paused_connections]:
            if self._total_bytes <= self._max_bytes or next(iter(self._received_bytes)) is paused:
                self._paused_connections.discard(paused)
                self._loop.call_soon(paused.process_frames)

    def is_too_slow(self, connection: ThrottledConnection, size: int, timeout: float) -> bool:
        """Returns whether `connection` is receiving its `size`-byte message too slowly while other
        connections wait for the memory.

        Only the oldest message can be too slow. It is allowed `timeout` seconds, plus its transfer
        time at `_MIN_BYTES_PER_SECOND`.
        """
        if not self._paused_connections or next(iter(self._received_bytes)) is not connection:
            return False
        return (
            self._loop.time() - self._oldest_message_since > timeout + size / _MIN_BYTES_PER_SECOND
        )

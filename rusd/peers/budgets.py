"""Budgets that peer connections share: event loop time, and memory for large messages.

Without peer certificates, any process can impersonate a member. Inbound connections therefore share
limits on CPU time and memory. A connection that reaches a limit is throttled, not rejected.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final, Protocol

from rusd.wire.round_robin import Rotation, Sender

_GAP: Final = 0.002
"""Minimum pause between two throttled time slices, so that the tasks that a slice started
can run.
"""
_SLOWEST: Final = 1 << 20
"""Minimum transfer rate of a large message while other connections wait for its memory."""
_CALLS: Final = 16
"""Maximum RPCs started per event loop iteration. The slowest take 0.2 ms each."""
_STEP: Final = 0.01
"""Interval after which the frame time budget resets, even if no new event loop iteration was
observed.
"""


class Waiting(Protocol):
    """A peer connection that a budget can pause and resume."""

    def take_turn(self) -> None:
        """Handles buffered frames for one time slice."""


class Turns:
    """Shares event loop time among all peer connections.

    Each event loop iteration handles frames for one time slice and starts a bounded number of RPCs.
    Remaining work is queued and served in round-robin order.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.frames = Rotation(self._wake)
        """Schedules the connections that have unprocessed frames."""
        self._since = self._began = self._spent = 0.0
        """When the current accounting period started, when the latest batch of frames started, and
        the seconds spent on frames in this period.
        """
        self._woken = False
        self._begun = 0
        self._callers: dict[Sender, None] = {}
        """RPC dispatchers with calls that are waiting to start, in round-robin order."""

    def has_time(self) -> bool:
        """Returns whether new frames may be handled immediately. If not, queue the connection in
        `frames`.

        No callback marks the start of an event loop iteration, because that would add 10 % to the
        cost of an unbatched message. On a busy member, some frames therefore wait one iteration
        needlessly.
        """
        self._began = now = monotonic()
        if now > self._since + _STEP:
            self._since, self._spent = now, 0.0
        return self._spent < Rotation.SLICE

    def handled(self) -> None:
        """Charges the time since the last `has_time` call to the budget."""
        self._spent += monotonic() - self._began

    def may_begin(self) -> bool:
        """Reserves the start of one RPC in this iteration. If it returns False, use
        `enqueue_caller`.
        """
        if self._begun >= _CALLS:
            return False
        self._begun += 1
        self._wake()
        return True

    def wait_to_begin(self, caller: Sender) -> None:
        """Queues `caller`, so that its `run_step` is called when it may start an RPC."""
        self._callers[caller] = None
        self._wake()

    def end(self) -> None:
        """Releases the scheduler after the last connection has closed. This breaks a reference
        cycle, which matters because the garbage collector runs rarely.
        """
        self.frames = Rotation(lambda: None)

    def _wake(self) -> None:
        if not self._woken:
            self._woken = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._woken = False
        self._since = 0.0
        self._begun = 0
        while self._callers and self.may_begin():
            caller = next(iter(self._callers))
            del self._callers[caller]
            if caller.handle_next():
                self._callers[caller] = None
        self.frames.serve()


class TimeShare:
    """Limits the fraction of event loop time used by connections that are not from known members.

    The connections run in round-robin order. Each time slice is followed by a pause for members and
    clients; with a fraction of 0.1, the pause is ten times as long as the slice.
    """

    def __init__(self, share: float) -> None:
        self._share = share
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Waiting, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._free_at = 0.0

    def wait(self, connection: Waiting) -> None:
        """Queues the connection, so that its `process_frames` is called when the budget allows."""
        self._waiting[connection] = None
        if self._timer is None:
            self._timer = self._loop.call_at(self._free_at, self._serve)

    def leave(self, connection: Waiting) -> None:
        """Removes the connection from the queue."""
        self._waiting.pop(connection, None)

    def _serve(self) -> None:
        if self._waiting:
            connection = next(iter(self._waiting))
            del self._waiting[connection]
            began = monotonic()
            connection.take_turn()
            spent = monotonic() - began
            self._free_at = self._loop.time() + max(spent / self._share, _GAP)
        # Clear the timer only now, so that an `enqueue` from inside `process_frames` does not start
        # one.
        self._timer = None
        if self._waiting:
            self._timer = self._loop.call_at(self._free_at, self._serve)


class Rate:
    """A token bucket that allows `burst` events immediately, then one every `interval` seconds.

    Rejected events do not use up tokens.
    """

    def __init__(self, burst: int, gap: float) -> None:
        self._ahead, self._gap = (burst - 1) * gap, gap
        self._due = 0.0

    def take(self, now: float) -> bool:
        """Takes a token at `now` (seconds). Returns False if none is available."""
        if now < self._due - self._ahead:
            return False
        self._due = max(self._due, now) + self._gap
        return True


class Arrivals:
    """A memory budget for partially received large messages, shared by several connections.

    When it is exhausted, only the oldest message is read further and the others wait, so every
    message eventually completes.
    """

    def __init__(self, most: int, largest: int) -> None:
        """`max_bytes` limits all messages together, and `max_message_bytes` limits a single one."""
        self.largest = largest
        self._most = most
        self._loop = asyncio.get_running_loop()
        self._arrived: dict[Waiting, int] = {}
        """Bytes received so far of each connection's message, oldest message first."""
        self._bytes = 0
        self._waiting: set[Waiting] = set()
        self._first_since = 0.0

    def add(self, connection: Waiting, arrived: int) -> bool:
        """Records how many bytes of a connection's message have been received.

        Returns False if the connection must pause. Its `process_frames` is then called when it may
        read again.
        """
        if not self._arrived:
            self._first_since = self._loop.time()
        self._bytes += arrived - self._arrived.get(connection, 0)
        self._arrived[connection] = arrived
        if self._bytes <= self._most or next(iter(self._arrived)) is connection:
            return True
        self._waiting.add(connection)
        return False

    def leave(self, connection: Waiting) -> None:
        """Releases the memory of a message that is complete, or whose connection has closed."""
        if connection not in self._arrived:
            return
        if next(iter(self._arrived)) is connection:
            self._first_since = self._loop.time()
        self._bytes -= self._arrived.pop(connection)
        self._waiting.discard(connection)
        for waiting in [*self._waiting]:
            if self._bytes <= self._most or next(iter(self._arrived)) is waiting:
                self._waiting.discard(waiting)
                self._loop.call_soon(waiting.take_turn)

    def is_too_slow(self, connection: Waiting, size: int, patience: float) -> bool:
        """Returns whether this connection's message of `size` bytes is overdue and is blocking
        others.
        """
        if not self._waiting or next(iter(self._arrived)) is not connection:
            return False
        return self._loop.time() - self._first_since > patience + size / _SLOWEST

"""What several peer connections share: the loop's time, and memory for large messages.

Without certificates, any process can pose as a member. So connections that others opened have a
limit for the time and the memory that they take together. At the limit a connection waits; it is
not refused.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final, Protocol

from rusd.wire.round_robin import Rotation, Sender

_GAP: Final = 0.002
"""Shortest pause between two turns, in seconds: the tasks that a turn has started need time too."""
_SLOWEST: Final = 1 << 20
"""Lowest rate of a large message, in bytes a second, while others wait for its memory."""
_CALLS: Final = 16
"""Calls that begin in one step of the loop. The longest of them take 0.2 ms each."""
_STEP: Final = 0.01
"""Seconds after which another step of the loop has begun, or this one may handle more frames."""


class Waiting(Protocol):
    """A connection with frames that wait."""

    def take_turn(self) -> None:
        """Handle frames now, for a moment."""


class Turns:
    """The loop's time for all connections between members. In each step of the loop, their frames
    have a slice of time, and a few calls begin; the others wait, and take turns.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.frames = Rotation(self._wake)
        """Connections with frames that were not read."""
        self._since = self._began = self._spent = 0.0
        """When this step began, about; when the last frames in it were handled; seconds for all."""
        self._woken = False
        self._begun = 0
        self._callers: dict[Sender, None] = {}
        """Connections with calls that have not begun."""

    def has_time(self) -> bool:
        """Whether to handle at once the frames that have arrived. If not, they wait in `frames`.

        No callback tells that a new step has begun: it would add a tenth to the cost of a message
        that comes alone. So some frames wait for a step without need, on a busy member.
        """
        self._began = now = monotonic()
        if now > self._since + _STEP:
            self._since, self._spent = now, 0.0
        return self._spent < Rotation.SLICE

    def handled(self) -> None:
        """The frames for which there was time are handled."""
        self._spent += monotonic() - self._began

    def may_begin(self) -> bool:
        """Whether to begin a call now. If not, call `wait_to_begin`."""
        if self._begun >= _CALLS:
            return False
        self._begun += 1
        self._wake()
        return True

    def wait_to_begin(self, caller: Sender) -> None:
        """Have the caller's `handle_next` called when it may begin a call."""
        self._callers[caller] = None
        self._wake()

    def end(self) -> None:
        """No connection is left. This breaks a reference cycle, because the garbage collector runs
        rarely.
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
    """A part of the loop's time, shared by all connections that are not from known members.

    The connections take turns. After each turn comes a pause for members and clients; with a share
    of 0.1 it is ten times as long as the turn.
    """

    def __init__(self, share: float) -> None:
        self._share = share
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Waiting, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._free_at = 0.0

    def wait(self, connection: Waiting) -> None:
        """Queue the connection: its `take_turn` is called when its turn has come."""
        self._waiting[connection] = None
        if self._timer is None:
            self._timer = self._loop.call_at(self._free_at, self._serve)

    def leave(self, connection: Waiting) -> None:
        """Takes the connection out of the queue."""
        self._waiting.pop(connection, None)

    def _serve(self) -> None:
        if self._waiting:
            connection = next(iter(self._waiting))
            del self._waiting[connection]
            began = monotonic()
            connection.take_turn()
            spent = monotonic() - began
            self._free_at = self._loop.time() + max(spent / self._share, _GAP)
        # Only now: `take_turn` may have called `wait` again, which must not start a timer.
        self._timer = None
        if self._waiting:
            self._timer = self._loop.call_at(self._free_at, self._serve)


class Rate:
    """Allows `burst` events at once, then one every `gap` seconds. Refused events do not count."""

    def __init__(self, burst: int, gap: float) -> None:
        self._ahead, self._gap = (burst - 1) * gap, gap
        self._due = 0.0

    def take(self, now: float) -> bool:
        """Whether an event may happen at `now` (seconds)."""
        if now < self._due - self._ahead:
            return False
        self._due = max(self._due, now) + self._gap
        return True


class Arrivals:
    """Memory for large messages of which only a part has arrived, for several connections.

    When the memory is full, only the message that began first is read further, and the others wait:
    so every message is completed in the end.
    """

    def __init__(self, most: int, largest: int) -> None:
        """`most` limits all messages together, `largest` a single one; both in bytes."""
        self.largest = largest
        self._most = most
        self._loop = asyncio.get_running_loop()
        self._arrived: dict[Waiting, int] = {}
        """Bytes that have arrived of each message, in the order in which the messages began."""
        self._bytes = 0
        self._waiting: set[Waiting] = set()
        self._first_since = 0.0

    def add(self, connection: Waiting, arrived: int) -> bool:
        """Note how many bytes of a connection's message have arrived. Returns False when the
        connection has to wait: then its `take_turn` is called when it may read further.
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
        """Frees the memory of a message that has arrived, or whose connection is gone."""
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
        """Whether others wait for this message of `size` bytes, and it has taken too long."""
        if not self._waiting or next(iter(self._arrived)) is not connection:
            return False
        return self._loop.time() - self._first_since > patience + size / _SLOWEST

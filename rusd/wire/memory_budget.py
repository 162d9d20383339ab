"""The memory for all requests and responses in transit, and the work that waits for it.

Large allocations are reserved first. Small ones, and the connections' buffers, are only measured
now and then, so that an ordinary call pays nothing (decision 0022). As the budget fills up:

1. Reservations wait, in fair order. Nothing waits while it holds one.
2. Streams pause: first those of connections with a backlog, and then all.
3. If slow clients hold the memory that is missing, their connections are closed, largest first.
4. Far beyond the budget, which only unreserved allocations can cause, any connection is closed.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final, Protocol

from rusd.runtime.fair_queue import FairQueue, Flow
from rusd.runtime.syscalls import trim_heap

UNRESERVED_BYTES: Final = 32 << 10
"""A response up to this size needs no reservation, and so never waits for memory."""

_MEASUREMENTS_PER_BUDGET: Final = 16
"""The connections are measured whenever they have buffered 1/N of the budget."""
_RECHECK_DELAY_S: Final = 0.002
_RECHECK_DELAY_PER_CONNECTION_S: Final = 20e-6
"""Changes within this delay share one measurement, which so takes at most a tenth of the time."""
_TRIM_INTERVAL_S: Final = 0.1
_BUDGET_COST_S: Final = 0.1
"""What reserving the whole budget costs in the fair queue."""
_MIN_SLOW_BUFFER_BYTES: Final = 1024
_MAX_CHECKS_TO_DRAIN: Final = 32
_SLOW_CHECKS: Final = 2
"""A client is slow if, at this many checks in a row, it would have needed more than
`_MAX_CHECKS_TO_DRAIN` check intervals to transfer what the member holds for it.
"""


class MemoryUnavailableError(Exception):
    """A reservation cannot grow now. Its owner frees what it has built, and calls `wait`."""


class MemoryConsumer(Protocol):
    """A client connection whose buffers count towards the budget."""

    @property
    def buffered_bytes(self) -> int:
        """Approximate bytes of memory that the connection uses."""

    @property
    def transferred_bytes(self) -> int:
        """The total bytes that the client has sent and accepted."""

    @property
    def peer(self) -> str:
        """The client's address, which is the connection's key in a `Flow`."""

    def abort(self) -> None:
        """Closes the connection immediately and frees its buffers."""


class Reservation:
    """One call's part of the budget. Its owner must `release` it on every path."""

    def __init__(self, budget: "MemoryBudget", flow: Flow) -> None:
        self._budget = budget
        self.flow = flow
        self.size_bytes = 0
        self.is_waiting = False
        self._needed_bytes = 0

    def take(self, size: int) -> None:
        """Covers `size` more bytes that are about to be allocated.

        Raises `MemoryUnavailableError`, and then holds nothing.
        """
        budget = self._budget
        needed = self._needed_bytes = min(self._needed_bytes + size, budget.max_reservation_bytes)
        if needed <= self.size_bytes or needed <= UNRESERVED_BYTES:
            return
        if not budget.has_room(needed, self.size_bytes):
            # Doubled, so that a read that keeps growing is restarted only a few times.
            self._needed_bytes = min(max(needed, 2 * self.size_bytes), budget.max_reservation_bytes)
            self.release()
            raise MemoryUnavailableError
        self.resize(needed)

    def wait(self, resume: Callable[[], None]) -> None:
        """Waits for the memory that `take` has failed to get, so that the same calls of `take`
        then succeed. `resume` is called with the memory, unless `release` ends the wait first.
        """
        needed = self._needed_bytes
        self._needed_bytes = 0
        self.is_waiting = True
        self._budget.enqueue(_Waiter(self, needed, resume))

    def resize(self, size: int) -> None:
        """Sets the size unconditionally, for memory that is already allocated."""
        self._budget.add_reserved(size - self.size_bytes)
        self.size_bytes = size

    def set_client_paced(self, *, is_paced: bool) -> None:
        """Sets whether the release depends on the client sending or reading. If so, the memory
        counts against its connection if that is slow.
        """
        if is_paced:
            self._budget.client_paced.add(self)
        else:
            self._budget.client_paced.discard(self)

    def release(self) -> None:
        """Returns the memory to the budget, or stops waiting for it."""
        self.set_client_paced(is_paced=False)
        if self.size_bytes:
            self.resize(0)
        if self.is_waiting:
            self.is_waiting = False
            self._budget.on_usage_changed()  # the next waiter may fit


class _Waiter:
    def __init__(self, reservation: Reservation, size: int, resume: Callable[[], None]) -> None:
        self.reservation = reservation
        self.size = size
        self.resume = resume
        self.checks_as_first = 0


class MemoryBudget:
    """Shares `capacity_bytes` among reservations and the buffers of `connections`."""

    def __init__(self, capacity_bytes: int, log: logging.Logger) -> None:
        self.capacity_bytes = capacity_bytes
        self._log = log
        self._loop = asyncio.get_running_loop()
        self.connections: Collection[MemoryConsumer] = ()
        self.client_paced: set[Reservation] = set()
        self.reserved_bytes = 0
        self.is_tight = False
        """Whether over half is used, so that a connection with a backlog may buffer no more."""
        self.is_exhausted = False
        """Whether all is used, so that every stream must pause. Reservations never cause it."""
        self.is_contended = False
        """Whether work may be waiting, so that `on_usage_changed` must be called."""
        self.closed_connections = 0
        self._measured_bytes = self._unmeasured_bytes = 0
        self._waiters: FairQueue[_Waiter] = FairQueue()
        self._paused_streams: dict[object, Callable[[], None]] = {}
        self._is_recheck_scheduled = False
        self._next_trim_at = 0.0
        self._progress: dict[MemoryConsumer, tuple[int, int, int]] = {}
        """By connection, at the last check: bytes held, bytes transferred, slow checks in a row."""

    @property
    def used_bytes(self) -> int:
        """The reserved and the buffered bytes. Some of the latter may have been sent since."""
        return self.reserved_bytes + self._measured_bytes + self._unmeasured_bytes

    @property
    def waiting_count(self) -> int:
        """The number of reservations that wait."""
        return len(self._waiters)

    @property
    def max_reservation_bytes(self) -> int:
        return self.capacity_bytes * 13 // 16

    def has_room(self, size: int, held: int = 0) -> bool:
        """Returns whether work that holds `held` bytes may have `size` bytes without waiting."""
        has_turn = held > 0 or not self.waiting_count
        return has_turn and self.used_bytes - held <= self._max_used_beside(size)

    def _max_used_beside(self, size: int) -> int:
        """Large reservations leave room for small ones, and those leave room for streams."""
        capacity = self.capacity_bytes
        return max(capacity // 8, capacity * (15 if size <= capacity // 64 else 14) // 16 - size)

    def add_reserved(self, size: int) -> None:
        """Changes the total of the reservations. For `Reservation` only."""
        self.reserved_bytes += size
        self._update_pressure()
        self.on_usage_changed()

    def enqueue(self, waiter: _Waiter) -> None:
        """Queues a reservation. For `Reservation` only."""
        flow = waiter.reservation.flow
        self._waiters.push(flow, waiter)
        # Charged in advance, so that others overtake it until they have had as much.
        self._waiters.charge(flow, _BUDGET_COST_S * waiter.size / self.capacity_bytes)
        self.is_contended = True
        self.on_usage_changed()

    def pause(self, stream: object, resume: Callable[[], None]) -> None:
        """Calls `resume`, once for each `stream`, when `is_exhausted` has become false."""
        self._paused_streams[stream] = resume

    def record_buffered(self, size: int) -> None:
        """Records that a connection has buffered `size` more bytes, or with 0, has sent some."""
        self._unmeasured_bytes += size
        if self._unmeasured_bytes * _MEASUREMENTS_PER_BUDGET >= self.capacity_bytes:
            self._measure()
        self.on_usage_changed()

    def _measure(self) -> None:
        self._measured_bytes = sum(each.buffered_bytes for each in self.connections)
        self._unmeasured_bytes = 0
        self._update_pressure()

    def _update_pressure(self) -> None:
        used = self.reserved_bytes + self._measured_bytes
        self.is_tight = 2 * used > self.capacity_bytes
        self.is_exhausted = used > self.capacity_bytes
        if self.is_tight and self._loop.time() >= self._next_trim_at:
            # The heap keeps what small buffers have freed, and large ones are mapped beside it.
            self._next_trim_at = self._loop.time() + _TRIM_INTERVAL_S
            trim_heap(2 * self.capacity_bytes)
        if self.is_exhausted:
            self.is_contended = True

    def on_usage_changed(self) -> None:
        """Lets waiting work continue soon, if there is room for it by then."""
        if self.is_contended and not self._is_recheck_scheduled:
            self._is_recheck_scheduled = True
            delay = _RECHECK_DELAY_S + _RECHECK_DELAY_PER_CONNECTION_S * len(self.connections)
            self._loop.call_later(delay, self._recheck)

    def _recheck(self) -> None:
        """Resumes the work for which there is room now."""
        self._is_recheck_scheduled = False
        self._measure()
        excess = self.used_bytes - self.capacity_bytes * 5 // 4
        if excess > 0:
            self._close_largest(self._holdings(), excess)
        if not self.is_exhausted:
            paused = self._paused_streams
            self._paused_streams = {}
            for resume in paused.values():
                self._loop.call_soon(resume)
        while self.waiting_count:
            waiter = self._waiters.peek()
            if waiter.reservation.is_waiting:
                if self.used_bytes > self._max_used_beside(waiter.size):
                    return
                waiter.reservation.resize(waiter.size)
                waiter.reservation.is_waiting = False
                self._loop.call_soon(waiter.resume)
            self._waiters.pop()
        self.is_contended = self.is_exhausted or bool(self._paused_streams)

    def check_slow_clients(self) -> None:
        """Closes slow clients' connections if they keep other work waiting. Runs every second."""
        self._measure()
        self.on_usage_changed()  # a transport does not report sending its last bytes
        self._waiters.remove(lambda waiter: not waiter.reservation.is_waiting)
        previous = self._progress
        self._progress = {}
        if self.used_bytes <= self.capacity_bytes // 8:
            return
        slow: list[tuple[int, MemoryConsumer]] = []
        for held, connection in self._holdings():
            transferred = connection.transferred_bytes
            held_before, transferred_before, checks = previous.get(connection, (0, 0, 0))
            drained = (transferred - transferred_before) * _MAX_CHECKS_TO_DRAIN
            checks = checks + 1 if drained < min(held, held_before) else 0
            self._progress[connection] = held, transferred, checks
            # With nearly empty buffers, it is the member that is slow.
            if checks >= _SLOW_CHECKS and connection.buffered_bytes >= _MIN_SLOW_BUFFER_BYTES:
                slow.append((held, connection))
        allowed = self.capacity_bytes
        if self.waiting_count:
            first = self._waiters.peek()
            allowed = self._max_used_beside(first.size)
            first.checks_as_first += 1
            if first.checks_as_first > _MAX_CHECKS_TO_DRAIN:
                # Prompt clients have drained by now. Other traffic can disguise a stalled call.
                slow = self._holdings()
        self._close_largest(slow, sum(held for held, _ in slow) - allowed)

    def _holdings(self) -> list[tuple[int, MemoryConsumer]]:
        """Returns the bytes that closing each connection would free."""
        paced: dict[object, int] = {}
        for reservation in self.client_paced:
            _, peer = reservation.flow
            paced[peer] = paced.get(peer, 0) + reservation.size_bytes
        return [(each.buffered_bytes + paced.get(each.peer, 0), each) for each in self.connections]

    def _close_largest(self, holdings: list[tuple[int, MemoryConsumer]], excess: int) -> None:
        for size, connection in sorted(holdings, key=lambda each: each[0], reverse=True):
            if excess <= 0 or not size:
                return
            extra = {
                "peer": connection.peer,
                "bytes": size,
                "all": self.used_bytes,
                "limit": self.capacity_bytes,
            }
            self._log.warning(
                "client connections exceed the memory limit; closing the largest one", extra=extra
            )
            self.closed_connections += 1
            connection.abort()
            excess -= size

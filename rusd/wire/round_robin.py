"""Fair scheduling of one kind of work, within its share of each event loop iteration."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, Protocol

from rusd.runtime.fair_queue import FairQueue, StepTimer
from rusd.runtime.steps import STEP_DURATION_S, LoopShare

_INPUT_BYTE_COST_S: Final = 1e-7
"""The estimated time to handle one byte of input, which the fair queue charges in advance."""
_MAX_BURST_SLICES: Final = 4
"""Queued work simply takes turns for this many time slices. Only a longer backlog is worth the fair
queue, which makes an interpreted get on 64 connections a tenth slower.
"""


class Schedulable(Protocol):
    """A connection or request with pending work that can be done in small steps."""

    def run_step(self) -> bool:
        """Does one small step of work. Returns whether another step is ready."""


class RoundRobinScheduler:
    """Runs pending work for a bounded time per event loop iteration. Users take turns, and so do
    the items of each user, weighted by the time that their steps take.
    """

    def __init__(self, wake: Callable[[], None], now: Callable[[], float] = monotonic) -> None:
        """Creates an empty scheduler. It calls `wake` to request that `run` be called in this event
        loop iteration or the next.
        """
        self._wake = wake
        self._now = now
        self._share: LoopShare | None = None
        """The time in which new work runs immediately; None if none has arrived since `run`."""
        self._is_exhausted = False
        self._items: dict[Schedulable, tuple[str, int]] = {}
        """The queued items in order of arrival, with the arguments of `enqueue`."""
        self._backlog_slices = 0
        self._fair_queue: FairQueue[Schedulable] | None = None
        """The same items as in `_items`, once a backlog has outlasted `_MAX_BURST_SLICES`."""

    @property
    def queued_count(self) -> int:
        """The number of items that wait for their turn."""
        return len(self._items)

    def has_time(self) -> bool:
        """Returns whether this event loop iteration's time slice has time left, so that new work
        may run immediately. If not, the caller must `enqueue` the work.
        """
        if self._is_exhausted:
            return False
        if self._share is not None:
            return not self._share.is_over(self._now())
        self._share = LoopShare(self._now())
        self._wake()
        return True

    def enqueue(self, item: Schedulable, user: str = "", input_bytes: int = 0) -> None:
        """Queues `item`, so that `run` calls its `run_step` within the share of `user`.

        `input_bytes` is the size of the item's pending input. It is charged in advance, so that a
        connection with one request goes before a connection with a burst of requests.
        """
        if item not in self._items:
            self._items[item] = user, input_bytes
            if self._fair_queue is not None:
                self._push(self._fair_queue, item)
        self._wake()

    def _push(self, queue: FairQueue[Schedulable], item: Schedulable) -> None:
        user, input_bytes = self._items[item]
        # The queue accounts time per key, and remembers a key after its item has left. So the key
        # has `id(item)`, not the item, which would keep closed connections in memory.
        queue.push((user, id(item)), item)
        queue.charge((user, id(item)), min(input_bytes * _INPUT_BYTE_COST_S, STEP_DURATION_S))

    def exhaust_slice(self) -> None:
        """Marks the time slice as used up, so that new work is queued until the next `run`."""
        self._is_exhausted = True

    def run(self) -> None:
        """Runs queued work for one time slice."""
        self._share = None
        self._is_exhausted = False
        if not self._items:
            return
        self._backlog_slices += 1
        try:
            if self._backlog_slices <= _MAX_BURST_SLICES:
                self._run_in_turn(LoopShare(self._now()))
            else:
                self._run_fairly(LoopShare(self._now()))
        finally:
            if not self._items:
                self._fair_queue = None
                self._backlog_slices = 0
            else:
                if self._fair_queue is not None:
                    # The backlog has lasted so long that time is now divided among users by the
                    # fair queue. Mark the time slice as used up, so that new work is queued too.
                    # Work that ran at once would bypass the fair queue, so a client could get more
                    # time by opening more connections.
                    self.exhaust_slice()
                self._wake()

    def _run_in_turn(self, share: LoopShare) -> None:
        while self._items:
            item = next(iter(self._items))
            arguments = self._items.pop(item)
            if item.run_step():
                self._items[item] = arguments
            if share.is_over(self._now()):
                return

    def _run_fairly(self, share: LoopShare) -> None:
        queue = self._fair_queue
        if queue is None:
            queue = self._fair_queue = FairQueue()
            for item in self._items:
                self._push(queue, item)
        timer = StepTimer(self._now())
        while self._items:
            item = queue.pop()
            user, _ = self._items.pop(item)
            has_more = item.run_step()
            queue.charge((user, id(item)), timer.lap(self._now()))
            if has_more:
                self.enqueue(item, user)
            if share.is_over(timer.now):
                return

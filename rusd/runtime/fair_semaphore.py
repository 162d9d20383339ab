"""A semaphore for `Steps`, whose waiters are admitted in the order of a `FairQueue`."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from rusd.runtime.fair_queue import FairQueue, Flow
from rusd.runtime.steps import Steps

T = TypeVar("T")

_CAPACITY_COST_S: Final = 0.01
"""What taking the whole capacity costs in the fair queue."""


class FairSemaphore:
    """Admits work while the total weight of the running work is below `capacity`."""

    def __init__(self, capacity: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._capacity = capacity
        self.free = capacity
        """The unused capacity. The last work to be admitted may make it negative."""
        self._queue: FairQueue[object] = FairQueue()
        self._waiters: dict[object, tuple[Flow, int, Callable[[], None]]] = {}
        """By ticket. The queue may also have the tickets of cancelled waiters."""

    def run(self, flow: Flow, steps: Steps[T], weight: int = 1) -> Steps[T]:
        """Waits for admission, then runs `steps` and returns their result."""
        ticket = object()
        try:
            if self.free > 0:
                self.free -= weight
            else:
                self._waiters[ticket] = flow, weight, lambda: None
                yield partial(self._enqueue, ticket, flow, weight)
            return (yield from steps)
        finally:
            if self._waiters.pop(ticket, None) is None:
                self.free += weight
            self._admit()

    def _enqueue(self, ticket: object, flow: Flow, weight: int, resume: Callable[[], None]) -> None:
        self._waiters[ticket] = flow, weight, resume
        self._queue.push(flow, ticket)

    def _admit(self) -> None:
        while self.free > 0 and len(self._queue):
            if waiter := self._waiters.pop(self._queue.pop(), None):
                flow, weight, resume = waiter
                self.free -= weight
                self._queue.charge(flow, _CAPACITY_COST_S * weight / self._capacity)
                self._loop.call_soon(resume)
        if len(self._queue) > 2 * len(self._waiters):
            self._queue.remove(lambda ticket: ticket not in self._waiters)

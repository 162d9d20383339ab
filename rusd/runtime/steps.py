"""Long work on the event loop: how it yields, how it waits, and how much time it gets.

One event loop serves a member's clients and its Raft traffic. A read of a million keys that ran in
one piece would hold up every other request, and the heartbeats too.

So long work is a generator, `Steps`. Yielding None lets other work run. Yielding a `Wait` suspends
the generator until an event, so nothing polls. Three drivers run steps, one for each kind of
caller:

* A callback starts a `Task`. Unlike an asyncio task, a `Task` that never yields costs no event loop
  iteration.
* A coroutine awaits `tasks.run_steps`.
* Code that cannot pause calls `run_to_completion`.

A step lasts about `STEP_DURATION_S`, which a scan measures with a `TimeSlice`. In each event loop
iteration, each kind of work gets a `LoopShare`: one step, plus an equal part of
`ITERATION_BUDGET_S` if it needs more.

Example: a step is 1 ms and the budget is 4 ms. While only watch events are being delivered, they
get 1 + 4 = 5 ms per iteration. If a backlog of log entries must be applied as well, each of the two
kinds gets 1 + 4 / 2 = 3 ms. The iteration thus grows from 5 to 6 ms, not to 10, before the loop
reads its sockets again. A step is never interrupted, so a share can overrun by its last step.
"""

import asyncio
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from rusd.runtime.fair_queue import FairQueue, Flow, StepTimer

T = TypeVar("T")

Wait: TypeAlias = Callable[[Callable[[], None]], object]
"""A function that a generator yields in order to wait for an event.

The driver calls it with a `resume` callback, which it must have called once, on the event loop.
"""
Steps: TypeAlias = Generator[Wait | None, None, T]
"""A long computation that returns a `T`."""
StartOperation: TypeAlias = Callable[[Callable[..., None]], object]
"""Starts an operation, which calls the given callback once: with a result, an error or nothing."""

# The next two constants are not Final, so that tests can lower them even in a compiled module.
STEP_DURATION_S = 0.001
"""How long work runs between two chances to yield."""
ITERATION_BUDGET_S = 0.004
"""The time per event loop iteration that all kinds of work share, beyond one step each."""


class TimeSlice:
    """Tells a scan when to yield, by elapsed time.

    Counting rows would not work, because any row may have to wait for the disk.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        """`now` is a monotonic clock in seconds."""
        self._now = now
        self._deadline = now() + STEP_DURATION_S

    def is_over(self) -> bool:
        """Returns whether the caller must `pause`."""
        return self._now() > self._deadline

    def restart(self) -> None:
        """Starts the next slice."""
        self._deadline = self._now() + STEP_DURATION_S

    def pause(self) -> Steps[None]:
        """Yields to the event loop, and starts the next slice."""
        yield None
        self.restart()


class LoopShare:
    """The time that one kind of work gets in one event loop iteration.

    Each kind, such as parsing frames, long reads, watch events or applying entries, gets one step
    in any case, so none can starve another. Those that need more divide `ITERATION_BUDGET_S`
    equally. Times are monotonic seconds.
    """

    def __init__(self, now: float) -> None:
        self._deadline = now + STEP_DURATION_S
        self._has_claimed = False

    def is_over(self, now: float) -> bool:
        """Returns whether the remaining work must wait for the next iteration."""
        if now >= self._deadline and not self._has_claimed:
            self._has_claimed = True
            self._deadline += _BUDGETS.setdefault(asyncio.get_running_loop(), _Budget()).claim()
        return now >= self._deadline


def in_loop_shares(steps: Steps[None], now: Callable[[], float]) -> Steps[None]:
    """Joins short steps into ones that last a `LoopShare`. `now` is a monotonic clock."""
    share = LoopShare(now())
    for wait in steps:
        if wait is not None or share.is_over(now()):
            yield wait
            share = LoopShare(now())


class _Budget:
    """Divides `ITERATION_BUDGET_S`, expecting as many claims as the previous iteration had."""

    def __init__(self) -> None:
        self._claims = 0
        self._previous_claims = 0

    def claim(self) -> float:
        if not self._claims and not self._previous_claims:
            asyncio.get_running_loop().call_soon(self._end_iteration)
        self._claims += 1
        return ITERATION_BUDGET_S / max(self._claims, self._previous_claims)

    def _end_iteration(self) -> None:
        self._previous_claims = self._claims
        self._claims = 0
        if self._previous_claims:
            asyncio.get_running_loop().call_soon(self._end_iteration)


_BUDGETS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Budget]] = WeakKeyDictionary()


class Scheduler:
    """Runs the steps of `Task`s within one `LoopShare` per event loop iteration.

    Users share that time equally, as do the connections of each user. A task that is alone takes
    one step per iteration.
    """

    def __init__(self, now: Callable[[], float] = monotonic) -> None:
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._ready: FairQueue[tuple[Flow, Callable[[], None]]] = FairQueue()
        self._share: LoopShare | None = None
        """The current iteration's time. `_run` is scheduled unless it is None."""
        self._is_running = False

    def has_time(self) -> bool:
        """Returns whether the current task may do a step of work without yielding first."""
        if self._is_running:
            return True
        return not len(self._ready) and not self._current_share().is_over(self._now())

    def create_task(self, flow: Flow, steps: Steps[None]) -> "Task":
        """Returns a task, not yet started, whose steps are charged to `flow`.

        At its start and after a `Wait`, it runs at once, outside the scheduler's time. So before
        costly work, it must yield unless `has_time`.
        """
        return Task(steps, partial(self._enqueue, flow))

    def _enqueue(self, flow: Flow, resume: Callable[[], None]) -> None:
        self._ready.push(flow, (flow, resume))
        self._current_share()

    def _current_share(self) -> LoopShare:
        if self._share is None:
            self._share = LoopShare(self._now())
            self._loop.call_soon(self._run)
        return self._share

    def _run(self) -> None:
        self._share = None
        if not len(self._ready):
            return
        share = self._current_share()
        timer = StepTimer(self._now())
        self._is_running = True
        try:
            for _ in range(len(self._ready)):
                flow, resume = self._ready.pop()
                resume()
                self._ready.charge(flow, timer.lap(self._now()))
                if share.is_over(timer.now):
                    break
        finally:
            self._is_running = False


class Task:
    """Runs steps from callbacks. The first `run_step` starts it."""

    def __init__(self, steps: Steps[None], pause: Wait) -> None:
        """`pause` is what the task waits for when it yields None, such as `loop.call_soon`."""
        self.is_done = False
        self._steps = steps
        self._pause = pause
        self._is_running = False

    def run_step(self) -> None:
        """Runs the task until it yields or ends. Does nothing after `cancel`."""
        wait: Wait | None = None
        self._is_running = True
        try:
            wait = next(self._steps)
        except StopIteration:
            self.is_done = True
        self._is_running = False
        if self.is_done:
            # If the task was cancelled during this step, `cancel` could not close the running
            # generator. Close it now, so that its `finally` clauses run.
            self._steps.close()
        else:
            (wait or self._pause)(self.run_step)

    def cancel(self) -> None:
        """Unwinds the task from its `yield`, which runs its `finally` clauses."""
        self.is_done = True
        if not self._is_running:
            self._steps.close()


class _Outcome:
    """The result of an operation, which may arrive before anything waits for it."""

    def __init__(self) -> None:
        self.results: list[Any] = []
        self._resume: Callable[[], None] | None = None

    def set(self, result: object = None) -> None:
        self.results.append(result)
        if self._resume is not None:
            self._resume()

    def wait(self, resume: Callable[[], None]) -> None:
        self._resume = resume

    def stop_waiting(self) -> None:
        self._resume = None


def wait_for(start: StartOperation) -> Steps[Any]:
    """Calls `start` with a callback, and waits for that to be called. Returns the callback's
    argument, if any, or raises it if it is an exception.
    """
    outcome = _Outcome()
    start(outcome.set)
    if not outcome.results:
        try:
            yield outcome.wait
        finally:
            # Drop the resume callback, or the pending operation would keep a cancelled task in
            # memory.
            outcome.stop_waiting()
    if isinstance(outcome.results[0], Exception):
        raise outcome.results.pop()
    return outcome.results.pop()


def run_to_completion(steps: Steps[T]) -> T:
    """Runs `steps` without pausing. They may wait only for a prefetch, which can be skipped."""
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result


def batched(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Lazily splits `items` into lists of up to `size`, like Python 3.12's `itertools.batched`."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch

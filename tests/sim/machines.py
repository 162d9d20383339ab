"""The discrete-event scheduler, and the simulated machines on which real members run.

A `World` has one clock and one random number generator. Each `Machine` has its own event loop,
threads and disk. Nothing runs concurrently: the world runs one step of one machine at a time,
earliest first. A seed therefore always gives the same run, and waiting costs no real time. Time
spent within a step passes only for that step: the messages that it sends leave afterwards.

Threads are greenlets. Each runs until it blocks on the disk, a queue, a socket or a sleep.
"""

from __future__ import annotations

import asyncio
import heapq
import os
from asyncio import events
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from queue import Empty
from random import Random
from typing import Any, Final, TypeVar

from greenlet import GreenletExit, getcurrent, greenlet

T = TypeVar("T")

DEFAULT_FSYNC_S: Final = 0.0005
"""The mean fsync latency of a healthy disk."""
_TIMER_PRECISION_S: Final = 1e-6
"""The time by which a timer may fire early, to allow for rounding in drifting clocks."""
_SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically."""
_STALL_POLL_INTERVAL_S: Final = 0.05
"""The interval at which a blocked write checks whether a disk stall is over."""
_DISK_CAPACITY_BYTES: Final = 1 << 40
"""The capacity of a simulated disk."""
_CLOCK_READ_COST_S: Final = 1e-6
"""The time that passes with each clock read, so that busy-wait loops terminate."""


class World:
    """The simulated clock, the random number generator and the queue of future events."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        """The seconds since the start of the run, as seen by the step that is running."""
        self.rng = Random(seed)
        self.salt_rng = Random(seed)
        """Draws the salts of WAL segments, which do not affect the course of a run."""
        self.machines: list[Machine] = []
        self.killed_tasks: list[asyncio.Task[Any]] = []
        """Kept from the garbage collector, which would run their cleanup on a live machine."""
        self.steps = 0
        self.counts: Counter[str] = Counter()
        """How often each event has occurred. A fault's effect is counted where it hits a member."""
        self.slow_jobs: dict[object, Callable[[Machine, Callable[[], Any]], Any]] = {}
        """For methods that members submit to threads, what runs such a job and lets time pass."""
        self.get_failure: Callable[[], Exception | None] = lambda: None
        """Returns the exception that aborts the run, if any. Members catch exceptions, including
        those of checkers, so the scheduler polls for it.
        """
        self._events: list[tuple[float, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._event_sequence = 0

    def call_at(self, when: float, action: Callable[..., Any], *arguments: Any) -> None:
        """Schedules an action at a simulated time."""
        self._event_sequence += 1
        heapq.heappush(self._events, (max(when, self.now), self._event_sequence, action, arguments))

    def call_later(self, seconds: float, action: Callable[..., Any], *arguments: Any) -> None:
        self.call_at(self.now + seconds, action, *arguments)

    def run(self, until: float, should_stop: Callable[[], object] = bool) -> None:
        """Runs all events and machines up to the simulated time `until`, or up to the first step
        after which `should_stop()` is true.
        """
        queue = self._events
        while True:
            if (failure := self.get_failure()) is not None:
                raise failure
            if should_stop():
                return
            due = until
            machine = None
            for each in self.machines:
                if (when := each.next_due_time()) < due:
                    due = when
                    machine = each
            self.steps += 1
            if queue and queue[0][0] <= due:
                when, _, action, arguments = heapq.heappop(queue)
                self.now = started_at = max(self.now, when)
                action(*arguments)
                self.now = started_at
            elif machine is not None:
                self.now = started_at = max(self.now, due)
                machine.step()
                self.now = started_at
            else:
                self.now = until
                return

    def run_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Runs until `condition()` is true, for at most `seconds`. Returns whether it
        became true.
        """
        until = self.now + seconds
        while not condition():
            if self.now >= until:
                return False
            self.run(min(until, self.now + 0.05))
        return True

    def unwind_killed_tasks(self) -> None:
        """Runs the cleanup of the closed machines' tasks. Call it once the run has ended."""
        while self.killed_tasks:
            coroutine = self.killed_tasks.pop().get_coro()
            with suppress(asyncio.CancelledError, Exception):  # it has no event loop or files left
                while coroutine:
                    coroutine.throw(asyncio.CancelledError())


class Machine:
    """A simulated host that runs one process until it is killed."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.alive = True
        self.disk = SimulatedDisk(self)
        # The monotonic clock's speed relative to simulated time, and its initial value.
        self.clock_rate = 1.0
        self.clock_offset_s = 0.0

        self.wall_clock_offset_s = 0.0
        """The error of the machine's wall clock, in seconds."""
        self.loop_interval_s = 0.0
        """The interval between event loop iterations. A longer one makes batches larger."""
        self.busy_until = 0.0
        """The time at which the current step of the event loop or of a thread finishes."""
        self.paused_until = 0.0
        self._next_iteration_at = 0.0
        self.is_loop_running = False
        self._fibers: list[Fiber] = []
        self.loop = _SimulatedLoop(self)
        world.machines.append(self)

    # Time.

    def clock(self) -> float:
        """Returns the machine's monotonic time, in seconds."""
        self.world.now += _CLOCK_READ_COST_S
        return self.clock_offset_s + self.world.now * self.clock_rate

    def spend(self, seconds: float) -> None:
        """Keeps the event loop busy or blocked for the given time."""
        self.world.now += seconds

    def next_due_time(self) -> float:
        """Returns the time at which the event loop next has work; infinity if it has none."""
        # Called for each machine before each step, so it avoids function calls.
        loop = self.loop
        if loop._ready:
            when = self._next_iteration_at
        elif loop._scheduled:
            when = (loop._scheduled[0]._when - self.clock_offset_s) / self.clock_rate
            if when < self._next_iteration_at:
                when = self._next_iteration_at
        else:
            return inf
        if when < self.busy_until:
            when = self.busy_until
        return when if when > self.paused_until else self.paused_until

    # Running.

    def step(self) -> None:
        """Runs one iteration of the event loop."""
        world = self.world
        if 0 < self.paused_until == world.now:
            world.counts["paused iterations"] += 1
        self._next_iteration_at = world.now + self.loop_interval_s
        self.is_loop_running = True
        events._set_running_loop(self.loop)
        try:
            self.loop.run_iteration()
        finally:
            events._set_running_loop(None)
            self.is_loop_running = False
            self.busy_until = world.now

    def post(self, action: Callable[..., Any], *arguments: Any) -> None:
        """Schedules a callback on the event loop, unless the process is dead."""
        if self.alive:
            self.loop.call_soon(action, *arguments)

    def kill(self) -> None:
        """Kills the process immediately, as a power loss would."""
        self.alive = False
        self.loop.set_exception_handler(lambda *_: None)
        self.disk.lose_power()
        self.world.machines.remove(self)

    def close(self) -> None:
        """Unwinds the threads of a killed process, to free their resources."""
        self.alive = False
        self.loop.set_exception_handler(lambda *_: None)
        for fiber in self._fibers:
            fiber.throw()
        for task in asyncio.all_tasks(self.loop):
            task._log_destroy_pending = False
            self.world.killed_tasks.append(task)

    # Threads.

    def spawn(self, run: Callable[[], None], name: str = "") -> Fiber:  # noqa: ARG002
        """Starts a thread."""
        fiber = Fiber(self, run)
        self._fibers = [each for each in self._fibers if not each.dead]
        self._fibers.append(fiber)
        self.wake(fiber)
        return fiber

    def wake(self, fiber: Fiber, seconds: float = 0.0) -> None:
        """Resumes a blocked thread after `seconds`."""
        fiber.wakeup_id += 1
        self.world.call_later(seconds, self._resume, fiber, fiber.wakeup_id)

    def _resume(self, fiber: Fiber, wakeup_id: int) -> None:
        if not self.alive or fiber.wakeup_id != wakeup_id or fiber.dead:
            return
        world = self.world
        if world.now < (free := max(self.paused_until, self.busy_until)):
            # Healing may end the pause early.
            world.call_at(min(free, world.now + 1), self._resume, fiber, wakeup_id)
            return
        fiber.resume()
        self.busy_until = world.now

    def block(self, seconds: float | None = None) -> None:
        """Blocks the current thread until it is woken, or until `seconds` have passed."""
        fiber = getcurrent()
        assert isinstance(fiber, Fiber), "the event loop blocks"
        if not self.alive:
            raise GreenletExit
        if seconds is not None:
            self.wake(fiber, seconds)
        fiber.suspend()
        if not self.alive:
            raise GreenletExit

    def sleep(self, seconds: float) -> None:
        """The simulated `time.sleep`."""
        if isinstance(getcurrent(), Fiber):
            self.block(seconds)
        else:
            self.spend(seconds)

    def executor(self, threads: int, name: str) -> Executor:  # noqa: ARG002
        return SimulatedExecutor(self, threads)

    def queue(self) -> Any:
        return SimulatedQueue(self)


class Fiber(greenlet):
    """A simulated thread."""

    def __init__(self, machine: Machine, run: Callable[[], None]) -> None:
        super().__init__(run)
        self.machine = machine
        self.wakeup_id = 0
        self._joiners: list[Fiber] = []

    def resume(self) -> None:
        """Runs the thread until it blocks or exits."""
        # An exiting greenlet switches to its parent, which would wake the thread that created it.
        self.parent = getcurrent()
        self.switch()
        if self.dead:
            for each in self._joiners:
                self.machine.wake(each)

    def suspend(self) -> None:
        """Switches from this thread back to the scheduler."""
        assert self.parent is not None
        self.parent.switch()

    def join(self) -> None:
        """Blocks the calling thread until this one exits."""
        while not self.dead:
            self._joiners.append(getcurrent())
            self.machine.block()


class SimulatedQueue:
    """A simulated `queue.SimpleQueue` with a single consumer."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._items = deque[Any]()
        self._consumer: Fiber | None = None

    def put(self, item: Any) -> None:
        self._items.append(item)
        if self._consumer is not None:
            self._machine.wake(self._consumer, self._machine.world.rng.random() * 0.0001)
            self._consumer = None

    def get(self, timeout: float | None = None) -> Any:
        if not self._items:
            self._consumer = getcurrent()
            self._machine.block(timeout)
            self._consumer = None
        if not self._items:
            raise Empty
        return self._items.popleft()

    def qsize(self) -> int:
        return len(self._items)


class _JobFuture(Future[T]):
    """The future of a simulated thread's job. Waiting for it lets the job run."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self._machine = machine
        self._waiting_threads: list[Fiber] = []
        self.run_now: Callable[[], None] | None = None

    def result(self, timeout: float | None = None) -> T:
        fiber = getcurrent()
        if isinstance(fiber, Fiber):
            while not self.done():
                self._waiting_threads.append(fiber)
                self._machine.block(timeout)
        elif not self.done() and self.run_now is not None:
            self.run_now()
        return super().result(0)

    def wake_waiters(self) -> None:
        for each in self._waiting_threads:
            self._machine.wake(each)


class SimulatedExecutor(Executor):
    """A simulated `ThreadPoolExecutor`."""

    def __init__(self, machine: Machine, max_workers: int) -> None:
        self._machine = machine
        self._idle_thread_count = max_workers
        self._jobs: deque[tuple[_JobFuture[Any], Callable[[], Any]]] = deque()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        result: _JobFuture[T] = _JobFuture(self._machine)
        run: Callable[[], Any] = partial(fn, *args, **kwargs)
        if run_slowly := self._machine.world.slow_jobs.get(getattr(fn, "__func__", None)):
            run = partial(run_slowly, self._machine, run)
        job = result, run
        self._jobs.append(job)
        result.run_now = lambda: self._run_inline(job)
        if self._idle_thread_count:
            self._idle_thread_count -= 1
            self._machine.spawn(self._run_worker)
        return result

    def _run_inline(self, job: tuple[_JobFuture[Any], Callable[[], Any]]) -> None:
        """Runs a job inline, because the event loop waits for it and no thread has started it."""
        self._jobs.remove(job)
        self._run_job(*job)

    def _run_worker(self) -> None:
        while self._jobs:
            self._run_job(*self._jobs.popleft())
        self._idle_thread_count += 1

    def _run_job(self, result: _JobFuture[Any], run: Callable[[], Any]) -> None:
        result.run_now = None
        if not result.set_running_or_notify_cancel():
            return
        try:
            value = run()
        except BaseException as error:
            result.set_exception(error)
        else:
            result.set_result(value)
        result.wake_waiters()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        pass


class SimulatedDisk:
    """The simulated disk of a machine's WAL. Writes take time, and a crash during one tears it."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.mean_fsync_s = DEFAULT_FSYNC_S
        """The mean fsync latency."""
        self.min_fsync_s = 0.0
        """The latency that a slow disk adds to each fsync."""
        self.stalled_until = 0.0
        """The time before which no fsync completes."""
        self.backend_stalled_until = 0.0
        """The time before which RocksDB accepts no entry, as if its flushes hung."""
        self.is_full = False
        self.failure: OSError | None = None
        """The error with which the next fsync fails."""
        self.on_next_fsync: dict[str, Callable[[], None]] = {}
        """Callbacks by fault. Each runs once, during the next fsync on a thread."""
        self.after_fsync: Callable[[], None] = lambda: None
        """Runs on the writing thread, once its data is durable."""
        self._in_flight_writes: list[tuple[int, bytes, int]] = []

    @property
    def is_writing(self) -> bool:
        """Whether a thread is waiting for an fsync."""
        return bool(self._in_flight_writes)

    def write_synced(self, descriptor: int, data: bytes, offset: int) -> None:
        """Simulates a write followed by fsync."""
        machine = self._machine
        rng = self._machine.world.rng
        latency_s = self.min_fsync_s + rng.expovariate(1 / self.mean_fsync_s)
        machine.world.counts["stalled fsyncs"] += machine.world.now < self.stalled_until
        if isinstance(getcurrent(), Fiber):
            writing = (descriptor, data, offset)
            self._in_flight_writes.append(writing)
            for callback in self.on_next_fsync.values():
                machine.world.call_later(latency_s * rng.random(), callback)
            self.on_next_fsync.clear()
            machine.block(latency_s)
            while machine.world.now < self.stalled_until:
                machine.block(_STALL_POLL_INTERVAL_S)
            self._in_flight_writes.remove(writing)
        else:
            machine.spend(latency_s + max(0.0, self.stalled_until - machine.world.now))
        if self.failure is not None:
            failure = self.failure
            self.failure = None
            machine.world.counts["failed fsyncs"] += 1
            raise failure
        os.pwrite(descriptor, data, offset)
        self.after_fsync()

    def write(self, descriptor: int, data: bytes, offset: int) -> None:
        """Writes without fsync, in no simulated time."""
        os.pwrite(descriptor, data, offset)

    def space(self, _: Path) -> tuple[int, int]:
        """Returns the free and the total bytes of the disk."""
        return 0 if self.is_full else _DISK_CAPACITY_BYTES, _DISK_CAPACITY_BYTES

    def is_backend_stalled(self, _backend: object) -> bool:
        world = self._machine.world
        is_stalled = world.now < self.backend_stalled_until
        world.counts["stalled backend writes"] += is_stalled
        return is_stalled

    def delay_read(self, seconds: float) -> None:
        """Blocks the event loop or the thread that has read from the backend."""
        is_prefetch = isinstance(getcurrent(), Fiber)
        self._machine.world.counts["slow prefetches" if is_prefetch else "slow reads"] += 1
        self._machine.sleep(seconds)

    def lose_power(self) -> None:
        """Simulates a power loss: a random subset of the sectors of in-flight writes reaches the
        disk.
        """
        rng = self._machine.world.rng
        for descriptor, data, offset in self._in_flight_writes:
            at = 0
            while at < len(data):
                end = at + _SECTOR_BYTES - (offset + at) % _SECTOR_BYTES
                if rng.random() < 0.5:
                    os.pwrite(descriptor, data[at:end], offset + at)
                at = end


class _SimulatedLoop(asyncio.BaseEventLoop):
    """The event loop of a machine."""

    _ready: deque[asyncio.Handle]
    _scheduled: list[Any]
    """The heap of timers."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        super().__init__()
        self._threads = SimulatedExecutor(machine, 8)

    def run_iteration(self) -> None:
        """Runs one iteration, like asyncio's `_run_once` but without sockets."""
        ready = self._ready
        scheduled = self._scheduled
        while scheduled and scheduled[0]._cancelled:
            heapq.heappop(scheduled)
        end = self.time() + _TIMER_PRECISION_S
        while scheduled and scheduled[0]._when < end:
            ready.append(heapq.heappop(scheduled))
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def time(self) -> float:
        return self._machine.clock()

    def _write_to_self(self) -> None:
        pass

    def _check_closed(self) -> None:
        """Never raises: finalizers of a killed process's objects may still call the loop."""

    def is_running(self) -> bool:
        return self._machine.is_loop_running

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Runs a function on the machine's simulated threads."""
        return super().run_in_executor(executor or self._threads, func, *args)

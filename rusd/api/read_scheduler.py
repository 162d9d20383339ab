"""Time-slices long reads: together they get a few milliseconds per event loop iteration, which
users and connections share equally.
"""

import asyncio
from collections.abc import Callable, Generator
from functools import partial
from time import monotonic
from typing import Final, Generic, TypeVar
from weakref import WeakKeyDictionary

from rusd.api.authenticator import AuthenticatedClient, identity_of
from rusd.api.errors import CANCELED, CORRUPT, INTERNAL, status_of
from rusd.auth.errors import AuthError
from rusd.mvcc.backend import CorruptBackendError
from rusd.mvcc.errors import KeyspaceError, ResponseTooLargeError
from rusd.runtime.fair_queue import FairQueue, Flow, StepTimer, flow_of
from rusd.wire.memory_budget import (
    MemoryBudget,
    MemoryUnavailableError,
    Reservation,
)
from rusd.wire.service import ObservedClient, UnaryClient

T = TypeVar("T")

_READ_BUDGET_S: Final = 0.004
"""The total time that long reads, such as large ranges, may use per event loop iteration. The last
step may overrun it.
"""


class ReadScheduler:
    """Runs long reads, such as large ranges, in small steps with a time budget per event loop
    iteration, so that they do not block other requests.
    """

    def __init__(self) -> None:
        self._steps: FairQueue[tuple[Flow, Callable[[], None]]] = FairQueue()
        self._deadline = 0.0
        """The monotonic time at which long reads must stop for the current event loop iteration; 0
        if none has run in it.
        """

    def start(self, flow: Flow, read: Callable[[], None]) -> None:
        """Runs the first step of a read: immediately if the budget allows, and otherwise later."""
        if not self._deadline:
            self._deadline = monotonic() + _READ_BUDGET_S
            asyncio.get_running_loop().call_soon(self._run_iteration)
        if len(self._steps) or monotonic() > self._deadline:
            self._steps.push(flow, (flow, read))
        else:
            read()

    def schedule_next_step(self, flow: Flow, read: Callable[[], None]) -> None:
        """Schedules the next step of a read for a later event loop iteration."""
        self._steps.push(flow, (flow, read))
        if not self._deadline:
            self._deadline = monotonic()  # run nothing more in this iteration
            asyncio.get_running_loop().call_soon(self._run_iteration)

    def _run_iteration(self) -> None:
        steps, now = self._steps, monotonic()
        self._deadline = now + _READ_BUDGET_S if len(steps) else 0.0
        if not self._deadline:
            return
        timer = StepTimer(now)
        try:
            for _ in range(len(steps)):
                flow, step = steps.pop()
                step()
                steps.charge(flow, timer.lap(monotonic()))
                if timer.now > self._deadline:
                    break
        finally:
            asyncio.get_running_loop().call_soon(self._run_iteration)


_SCHEDULERS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, ReadScheduler]] = (
    WeakKeyDictionary()
)


def current_read_scheduler() -> ReadScheduler:
    """Returns the read scheduler of the running event loop."""
    loop = asyncio.get_running_loop()
    scheduler = _SCHEDULERS.get(loop)
    if scheduler is None:
        scheduler = _SCHEDULERS[loop] = ReadScheduler()
    return scheduler


def drop_abandoned_reads() -> None:
    """Frees the unfinished reads of closed event loops, which would keep their database open."""
    for loop in list(_SCHEDULERS):
        if loop.is_closed():
            del _SCHEDULERS[loop]  # the weak key is not enough, because reads refer to their loop


def run_incremental_read(
    steps: Generator[None, None, T],
    client: UnaryClient,
    tag: int,
    done: Callable[[T], None],
    on_corruption: Callable[[CorruptBackendError], None],
) -> None:
    """Runs the generator `steps` in time slices, and passes its result to `done`. `client` and
    `tag` identify the RPC that the read serves.

    The read waits while the client has too many unread responses, and is abandoned if the RPC is
    cancelled. An error fails the RPC; corruption is also passed to `on_corruption`.
    """
    if client.may_build_large_response(tag):
        IncrementalRead(lambda: steps, client, tag, done, on_corruption, None).start()
    else:
        client.defer(tag, partial(run_incremental_read, steps, client, tag, done, on_corruption))


class IncrementalRead(Generic[T]):
    """A read that its client has room for. See `run_incremental_read`.

    The generator from `begin` may take memory from `reservation`, which this object releases. If
    there is too little, the read is dropped, and begins again once the memory is reserved.
    """

    def __init__(
        self,
        begin: Callable[[], Generator[None, None, T]],
        client: UnaryClient,
        tag: int,
        done: Callable[[T], None],
        on_corruption: Callable[[CorruptBackendError], None],
        reservation: Reservation | None,
    ) -> None:
        self._begin, self._client, self._tag = begin, client, tag
        self._done, self._on_corruption, self._reservation = done, on_corruption, reservation
        self._flow = flow_of(client) if reservation is None else reservation.flow
        self._steps: Generator[None, None, T] | None = None

    def start(self) -> None:
        """Runs or schedules the first step."""
        current_read_scheduler().start(self._flow, self._run_step)

    def _run_step(self) -> None:
        client, tag, reservation = self._client, self._tag, self._reservation
        steps, self._steps = self._steps, None
        try:
            if client.is_awaiting(tag):
                if steps is None:
                    steps = self._begin()
                next(steps)
                self._steps = steps
                current_read_scheduler().schedule_next_step(self._flow, self._run_step)
            else:
                if steps is not None:
                    steps.close()
                client.fail(tag, CANCELED)
        except StopIteration as finished:
            self._done(finished.value)  # the connection accounts for the response from here on
        except MemoryUnavailableError:
            assert reservation is not None
            reservation.wait(self.start, partial(client.is_awaiting, tag))
        except (KeyspaceError, AuthError, ResponseTooLargeError) as error:
            client.fail(tag, status_of(error))
        except CorruptBackendError as error:
            self._on_corruption(error)
            client.fail(tag, CORRUPT)
        except Exception as unexpected:
            report_internal_error(unexpected)
            client.fail(tag, INTERNAL)
        finally:
            if self._steps is None and reservation is not None and reservation.size_bytes:
                reservation.release()


def serve_with_memory(
    memory: MemoryBudget,
    size_bytes: int,
    client: UnaryClient,
    tag: int,
    serve: Callable[[UnaryClient], object],
) -> None:
    """Calls `serve` once `size_bytes` are reserved, with a client whose response releases them.

    `serve` must not `defer` the call, because a deferred call may be dropped without a response.
    """
    reservation = Reservation(memory, flow_of(client))
    observed = ObservedClient(client, lambda _: reservation.release())
    caller = AuthenticatedClient(observed, identity_of(client), getattr(client, "identify", None))

    def resume() -> None:
        if client.is_awaiting(tag):
            serve(caller)
        else:
            caller.fail(tag, CANCELED)

    try:
        reservation.take(size_bytes)
    except MemoryUnavailableError:
        reservation.wait(resume, partial(client.is_awaiting, tag))
    else:
        resume()


def report_internal_error(error: Exception) -> None:
    """Logs an unexpected exception from a read, through the event loop's exception handler."""
    context = {"message": "a read failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)

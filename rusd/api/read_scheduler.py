"""Time-slices long reads: together they get a few milliseconds per event loop iteration."""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from time import monotonic
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from rusd.api.errors import CANCELED, CORRUPT, INTERNAL, status_of
from rusd.auth.errors import AuthError
from rusd.mvcc.backend import CorruptBackendError
from rusd.mvcc.errors import KeyspaceError, ResponseTooLargeError
from rusd.wire.service import UnaryClient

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
        self._new_reads: deque[Callable[[], None]] = deque()
        """Reads that have not started. They have priority, because they may be short."""
        self._running_reads: deque[Callable[[], None]] = deque()
        self._deadline = 0.0
        """The monotonic time at which long reads must stop for the current event loop iteration; 0
        if none has run in it.
        """

    def start(self, read: Callable[[], None]) -> None:
        """Runs the first step of a read: immediately if the budget allows, and otherwise later."""
        if not self._deadline:
            self._deadline = monotonic() + _READ_BUDGET_S
            asyncio.get_running_loop().call_soon(self._run_iteration)
        if self._new_reads or monotonic() > self._deadline:
            self._new_reads.append(read)
        else:
            read()

    def schedule_next_step(self, read: Callable[[], None]) -> None:
        """Schedules the next step of a read for a later event loop iteration."""
        self._running_reads.append(read)
        if not self._deadline:
            self._deadline = monotonic()  # run nothing more in this iteration
            asyncio.get_running_loop().call_soon(self._run_iteration)

    def _run_iteration(self) -> None:
        new_reads, running_reads = self._new_reads, self._running_reads
        self._deadline = deadline = (
            monotonic() + _READ_BUDGET_S if new_reads or running_reads else 0.0
        )
        if not deadline:
            return
        # Run at least one of each kind, so that neither starves.
        for reads in (running_reads, new_reads):
            if reads:
                reads.popleft()()
        for reads in (new_reads, running_reads):
            for _ in range(len(reads)):
                if monotonic() > deadline:
                    break
                reads.popleft()()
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
        current_read_scheduler().start(partial(_run_step, steps, client, tag, done, on_corruption))
    else:
        client.defer(tag, partial(run_incremental_read, steps, client, tag, done, on_corruption))


def _run_step(
    steps: Generator[None, None, T],
    client: UnaryClient,
    tag: int,
    done: Callable[[T], None],
    on_corruption: Callable[[CorruptBackendError], None],
) -> None:
    if not client.is_awaiting(tag):
        steps.close()
        client.fail(tag, CANCELED)
        return
    try:
        next(steps)
    except StopIteration as finished:
        done(finished.value)
    except (KeyspaceError, AuthError, ResponseTooLargeError) as error:
        client.fail(tag, status_of(error))
    except CorruptBackendError as error:
        on_corruption(error)
        client.fail(tag, CORRUPT)
    except Exception as unexpected:
        report_internal_error(unexpected)
        client.fail(tag, INTERNAL)
    else:
        current_read_scheduler().schedule_next_step(
            partial(_run_step, steps, client, tag, done, on_corruption)
        )


def report_internal_error(error: Exception) -> None:
    """Logs an unexpected exception from a read, through the event loop's exception handler."""
    context = {"message": "a read failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)

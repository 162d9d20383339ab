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
from rusd.mvcc.backend import DamagedTableError
from rusd.mvcc.errors import AnswerTooLargeError, KeyspaceError
from rusd.wire.service import Client

T = TypeVar("T")

_TURN: Final = 0.004
"""Time for long reads per event loop iteration. The last step may overrun it."""


class Share:
    """Runs the steps of one event loop's long reads within a time budget per iteration."""

    def __init__(self) -> None:
        self._fresh: deque[Callable[[], None]] = deque()
        """Reads that have not started. They have priority, because they may be short."""
        self._begun: deque[Callable[[], None]] = deque()
        self._until = 0.0
        """When this iteration's budget runs out; 0 if the iteration has had no long read."""

    def begin(self, read: Callable[[], None]) -> None:
        """Runs the first step of a read: immediately if the budget allows, and otherwise later."""
        if not self._until:
            self._until = monotonic() + _TURN
            asyncio.get_running_loop().call_soon(self._next_turn)
        if self._fresh or monotonic() > self._until:
            self._fresh.append(read)
        else:
            read()

    def go_on(self, read: Callable[[], None]) -> None:
        """Schedules the next step of a read for a later event loop iteration."""
        self._begun.append(read)
        if not self._until:
            self._until = monotonic()  # run nothing more in this iteration
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        fresh, begun = self._fresh, self._begun
        self._until = until = monotonic() + _TURN if fresh or begun else 0.0
        if not until:
            return
        # Run at least one of each kind, so that neither starves.
        for reads in (begun, fresh):
            if reads:
                reads.popleft()()
        for reads in (fresh, begun):
            for _ in range(len(reads)):
                if monotonic() > until:
                    break
                reads.popleft()()
        asyncio.get_running_loop().call_soon(self._next_turn)


_SHARES: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Share]] = WeakKeyDictionary()


def share() -> Share:
    """Returns the read scheduler of the running event loop."""
    loop = asyncio.get_running_loop()
    found = _SHARES.get(loop)
    if found is None:
        found = _SHARES[loop] = Share()
    return found


def run_sliced(
    slices: Generator[None, None, T],
    client: Client,
    tag: int,
    done: Callable[[T], None],
    on_damage: Callable[[DamagedTableError], None],
) -> None:
    """Runs an incremental read for the call `tag`, and passes its result to `done`.

    The read waits while the client has too many unread responses, and is abandoned if the call is
    cancelled. An error fails the call; corruption is also passed to `on_corruption`.
    """
    if client.may_make(tag):
        share().begin(partial(_run, slices, client, tag, done, on_damage))
    else:
        client.defer(tag, partial(run_sliced, slices, client, tag, done, on_damage))


def _run(
    slices: Generator[None, None, T],
    client: Client,
    tag: int,
    done: Callable[[T], None],
    on_damage: Callable[[DamagedTableError], None],
) -> None:
    if not client.wants(tag):
        slices.close()
        client.fail(tag, CANCELED)
        return
    try:
        next(slices)
    except StopIteration as finished:
        done(finished.value)
    except (KeyspaceError, AuthError, AnswerTooLargeError) as error:
        client.fail(tag, status_of(error))
    except DamagedTableError as error:
        on_damage(error)
        client.fail(tag, CORRUPT)
    except Exception as defect:
        report(defect)
        client.fail(tag, INTERNAL)
    else:
        share().go_on(partial(_run, slices, client, tag, done, on_damage))


def report(defect: Exception) -> None:
    """Logs an unexpected exception from a read, through the event loop's exception handler."""
    context = {"message": "a read failed", "exception": defect}
    asyncio.get_running_loop().call_exception_handler(context)

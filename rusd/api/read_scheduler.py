"""Runs long reads between other work: together they get a few milliseconds in each turn."""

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
"""Seconds that long reads get in a turn of the event loop. The last slice may end later."""


class Share:
    """The share of one event loop's time that long reads have."""

    def __init__(self) -> None:
        self._fresh: deque[Callable[[], None]] = deque()
        """Reads that have not begun. They may be short, and go first."""
        self._begun: deque[Callable[[], None]] = deque()
        self._until = 0.0
        """When this turn's share is used up; 0 in a turn without long reads."""

    def begin(self, read: Callable[[], None]) -> None:
        """Runs the first slice of a read: at once, while the turn has time for it."""
        if not self._until:
            self._until = monotonic() + _TURN
            asyncio.get_running_loop().call_soon(self._next_turn)
        if self._fresh or monotonic() > self._until:
            self._fresh.append(read)
        else:
            read()

    def go_on(self, read: Callable[[], None]) -> None:
        """Runs the next slice of a read in a later turn."""
        self._begun.append(read)
        if not self._until:
            self._until = monotonic()  # nothing more in this turn
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        fresh, begun = self._fresh, self._begun
        self._until = until = monotonic() + _TURN if fresh or begun else 0.0
        if not until:
            return
        # At least one of each: neither kind waits for the end of the other.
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
    """Runs a read for a client's call, and ends it early when the client is gone."""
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
    """Logs an error that only a defect can cause."""
    context = {"message": "a read failed", "exception": defect}
    asyncio.get_running_loop().call_exception_handler(context)

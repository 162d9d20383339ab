"""Leader elections. A candidacy is a lock whose key has the value that the leader publishes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeVar

from rusd.client.cache import AsyncObserver, OldestKeyFollower
from rusd.client.codec import to_bytes
from rusd.client.contenders import read_oldest
from rusd.client.errors import ClientError, OutcomeUnknownError, SessionLostError
from rusd.client.lock import AsyncLock
from rusd.client.operations import Data, Put
from rusd.client.pool import log
from rusd.client.results import KeyValue
from rusd.client.session import AsyncSession
from rusd.client.store import Store

T = TypeVar("T")

_OUTAGE_ERRORS: Final = (SessionLostError, OutcomeUnknownError)


class AsyncLeadership(AsyncLock):
    """A candidate in a leader election. It works like a lock: acquiring it waits to be elected and
    publishes a value, and releasing it resigns.
    """

    async def proclaim(self, value: Data, *, timeout: float | None = None) -> None:
        """Updates the value that this leader publishes, without a new election. Raises
        LockLostError if it is no longer the leader.
        """
        self.check()
        put = Put(self.key, value, lease=self.lease)
        # Safety: the `is_owner` comparison keeps a deposed leader from publishing a value.
        if not await self._store.txn([self.is_owner], [put], timeout=timeout):
            self._require_acquisition().session._mark_lost("its key was deleted")
            raise self._lost_error()


class AsyncElection:
    """A leader election, which `etcdctl elect` and Go programs can take part in."""

    def __init__(self, store: Store, name: Data, ttl: int, session: AsyncSession | None) -> None:
        self._store = store
        self._name = to_bytes(name)
        self._ttl = ttl
        self._session = session

    def campaign(self, value: Data, *, timeout: float | None = None) -> AsyncLeadership:
        """Returns an election candidate that publishes `value`, such as this process's address.

        Enter it with a `with` statement, or call `acquire`, to wait until it is elected, for at
        most `timeout` seconds.
        """
        return AsyncLeadership(self._store, self._name, self._ttl, timeout, self._session, value)

    async def run(self, value: Data, work: Callable[[AsyncLeadership], Awaitable[T]]) -> T:
        """Campaigns with `value`, and awaits `work(leadership)` whenever this process is elected.

        If the leadership may be lost, `work` is cancelled, and this process campaigns again once
        `work` has ended. It also resigns and campaigns again if `work` raises an error of an
        outage: UnavailableError, OutcomeUnknownError or SessionLostError, or a group of only those,
        as from a TaskGroup. When `work` returns or raises anything else, it resigns and passes that
        on.

        Raises:
            SessionLostError: The election's shared `session` was lost or closed.
            ClientClosedError: The client was closed.
        """

        async def lead() -> T:
            async with self.campaign(value) as leadership:
                return await _cancel_when_lost(leadership, work)

        caller = asyncio.current_task()
        assert caller is not None
        cancellations = caller.cancelling()
        failures = 0
        while True:
            try:
                # Before Python 3.13, a TaskGroup that fails leaves its task marked as cancelled.
                # With a task for each term, only the application's cancellations mark the caller.
                return await asyncio.create_task(lead())
            except (ClientError, ExceptionGroup) as error:
                # An error during the cleanup of `work` replaces the CancelledError.
                if caller.cancelling() > cancellations and self._is_outage(error):
                    raise asyncio.CancelledError from error
                failures += 1
                await self._recover(error, failures)

    def _is_outage(self, error: Exception) -> bool:
        if isinstance(error, ExceptionGroup):
            return all(map(self._is_outage, error.exceptions))
        return isinstance(error, _OUTAGE_ERRORS) or (
            isinstance(error, ClientError) and self._store._transport.is_temporary(error)
        )

    async def _recover(self, error: Exception, failures: int) -> None:
        """Waits before the next campaign of `run`, or raises if there can be none."""
        transport = self._store._transport
        if not self._is_outage(error):
            raise error
        transport.check_open()
        if self._session is not None:
            self._session.check()
        log.warning("campaigning again in the election %r: %r", self._name, error)
        await transport.back_off(failures)

    async def leader(self, *, timeout: float | None = None) -> KeyValue | None:
        """Returns the leader's key and value, or None if there is no candidate."""
        return _first(await read_oldest(self._store, self._name + b"/", timeout))

    def observe(self) -> AsyncObserver[KeyValue | None]:
        """Yields the current leader's key and value, and again after each change; None while there
        is no leader.

        Short-lived leaders may be skipped. Iteration stops when the client is closed.
        """
        return AsyncObserver(OldestKeyFollower(self._store, self._name + b"/"), _first)


def _first(items: Iterable[KeyValue]) -> KeyValue | None:
    return next(iter(items), None)


async def _cancel_when_lost(
    leadership: AsyncLeadership, work: Callable[[AsyncLeadership], Awaitable[T]]
) -> T:
    """Awaits `work` in the caller's task. Raises LockLostError if it had to be cancelled."""
    scope = asyncio.timeout(None)
    is_running = True

    def cancel(_: object) -> None:
        if is_running:
            scope.reschedule(0)

    try:
        async with scope:
            watcher = asyncio.create_task(leadership.wait_lost(), name="rusd.client leadership")
            watcher.add_done_callback(cancel)
            try:
                return await work(leadership)
            finally:
                is_running = False
                watcher.cancel()
    except (TimeoutError, asyncio.CancelledError):
        # After a TaskGroup has failed in `work`, the scope may not recognize its own cancellation.
        if scope.expired():
            raise leadership._lost_error() from None
        raise

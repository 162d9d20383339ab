"""Locks and elections, with the key layout of etcd's clientv3/concurrency.

Each contender puts the key `<name>/<lease ID in hex>` with its lease. The key with the lowest
create revision holds the lock, and every other waits for the deletion of its predecessor.

Each acquisition has its own session, and releasing revokes that lease. So a delayed request of an
earlier acquisition can neither recreate its key nor delete that of a later one.
"""

import threading
from collections.abc import AsyncGenerator, Iterable
from contextlib import suppress
from time import monotonic
from typing import Final, NamedTuple, Self

from rusd.client import methods
from rusd.client.cache import RangeFollower, observe
from rusd.client.codec import to_bytes
from rusd.client.errors import (
    ClientError,
    LeaseNotFoundError,
    LockLostError,
    SessionLostError,
    UnavailableError,
)
from rusd.client.operations import Compare, Data, Get, Put, Txn
from rusd.client.results import KeyValue, RangeResult
from rusd.client.session import AsyncSession
from rusd.client.store import Store

_IDEMPOTENT_TXN: Final = methods.TXN._replace(repeatable=True)
_REREAD_INTERVAL_S: Final = 30.0
"""How often a client that waits for a lock re-reads the lock's keys instead of relying on its
watch.

Some etcd releases drop a delete event at the compaction revision (etcd issue 18089), which would
block all waiters.
"""


async def _wait_deleted(
    store: Store, session: AsyncSession, item: KeyValue, revision: int, deadline: float | None
) -> bool:
    """Waits for the deletion of a key that existed at `revision`. Returns False at `deadline`, or
    when the session is lost.
    """
    follower = RangeFollower(store, item.key, prefix=False)
    follower.reset(RangeResult((item,), 1, False, revision))
    unregister = session._on_loss(follower.stop)
    try:
        while await follower.advance(deadline):
            current = follower.items.get(item.key)
            if current is None or current.create_revision != item.create_revision:
                return True
        return False
    finally:
        unregister()
        follower.stop()


async def mark_session_lost_on_delete(store: Store, session: AsyncSession, item: KeyValue) -> None:
    """Watches `item`, a key attached to the session's lease, and marks `session` as lost when the
    key is deleted or the watch fails permanently.
    """
    reason = "its key was deleted"
    try:
        await _wait_deleted(store, session, item, item.mod_revision, None)
    except ClientError as error:
        reason = str(error)
    finally:
        if session.is_valid:
            session._mark_lost(reason)


class _Acquisition(NamedTuple):
    session: AsyncSession
    item: KeyValue


class AsyncLock:
    """A fair distributed lock. It is not reentrant, and each thread or task needs its own object.

    As a context manager, it waits for the lock and raises TimeoutError after the lock's `timeout`.
    On exit it releases the lock, and raises LockLostError if the lock was lost inside the block.

    A paused process can act after it has lost the lock, whatever it checked before the pause. Only
    writes that are fenced by `is_owner` or `token` are safe against that.
    """

    def __init__(
        self, store: Store, name: Data, ttl: int, timeout: float | None, value: Data = b""
    ) -> None:
        self._store, self._prefix, self._value = store, to_bytes(name) + b"/", to_bytes(value)
        self._ttl, self._timeout = ttl, timeout
        self._in_use = threading.Lock()
        """Detects concurrent use of this lock object. It is held from the start of `acquire` until
        that call fails or `release` is called.
        """
        self._acquisition: _Acquisition | None = None
        """The session and key of the last successful `acquire`; None before the first."""
        self._is_acquired = False

    def _require_acquisition(self) -> _Acquisition:
        if self._acquisition is None:
            raise RuntimeError("the lock has not been acquired")
        return self._acquisition

    @property
    def key(self) -> bytes:
        """The key that this client wrote to acquire the lock: `<name>/<lease ID in hex>`."""
        return self._require_acquisition().item.key

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder. Another system
        can reject a request whose token is lower than one that it has seen.
        """
        return self._require_acquisition().item.create_revision

    @property
    def is_owner(self) -> Compare:
        """A `Compare` for `txn` that is true only while this client still holds the lock from its
        latest `acquire`. Use it to fence writes.
        """
        key = self._store._codec.key(self.key)
        return Compare(key, "create_revision", "==", self.token, absolute=True)

    @property
    def lease(self) -> int:
        """The ID of the holder's lease. Keys that are attached to it are deleted with the lock."""
        return self._require_acquisition().session.lease

    @property
    def remaining(self) -> float:
        """For how many seconds the lock stays valid without a renewal; 0 if it is not held."""
        return 0.0 if self._acquisition is None else self._acquisition.session.remaining

    @property
    def is_valid(self) -> bool:
        """Whether the lock is held and its lease cannot have expired yet. This is a local check,
        without a request to the cluster.
        """
        return self.remaining > 0

    def check(self) -> None:
        """Raises LockLostError unless the lock is valid."""
        if not self.is_valid:
            raise self._lost_error()

    def _lost_error(self) -> LockLostError:
        name = self._prefix[:-1].decode(errors="backslashreplace")
        return LockLostError(
            f"the session of {name!r} is lost: "
            f"{self._require_acquisition().session._describe_loss()}"
        )

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released, or for `timeout` seconds. Returns whether it
        is no longer held.
        """
        return await self._require_acquisition().session.wait_lost(timeout)

    async def acquire(self, timeout: float | None = None) -> bool:
        """Waits for the lock, and returns whether it was acquired.

        Args:
            timeout: For how many seconds to wait for other holders; 0 tries once. By default it is
                the lock's own `timeout`.

        Raises:
            SessionLostError: The lease was lost while waiting, e.g. in an outage of `ttl` seconds.
            UnavailableError: The lock's key could not be written within the client's timeout.
        """
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError("this lock object is in use: create one for each thread or task")
        timeout = self._timeout if timeout is None else timeout
        deadline = None if timeout is None else monotonic() + timeout
        session = None
        try:
            session = await AsyncSession(self._store, self._ttl)
            if item := await self._contend(session, deadline):
                self._acquisition, self._is_acquired = _Acquisition(session, item), True
        finally:
            if not self._is_acquired:
                self._in_use.release()
                if session is not None:
                    await session.close()
        return item is not None

    async def _contend(self, session: AsyncSession, deadline: float | None) -> KeyValue | None:
        """Writes this client's key under the lock's prefix, and waits until it is the oldest key
        there, which means that it holds the lock.

        Returns the key, or None if the monotonic time `deadline` passes first.
        """
        store = self._store
        key = self._prefix + b"%x" % session.lease
        oldest = Get(self._prefix, prefix=True, sort="create", limit=1, keys_only=True)
        # Retrying is harmless, because this only creates a key that does not exist.
        put = Put(key, self._value, lease=session.lease)
        enqueue = Txn([Compare.missing(key)], [put, Get(key), oldest], [Get(key), oldest])
        try:
            (item,), ahead = await self._run_txn_with_two_reads(enqueue, None)
        except LeaseNotFoundError:
            raise SessionLostError("the session is lost: its lease has expired") from None
        store._transport.runtime.spawn(mark_session_lost_on_delete(store, session, item), "lock")
        predecessor = Get(
            self._prefix,
            prefix=True,
            sort="create",
            reverse=True,
            limit=1,
            keys_only=True,
            max_create_revision=item.create_revision - 1,
        )
        is_first = ahead.items[0].key == key
        while not is_first:
            store._transport.check_open()
            session.check()
            if deadline is not None and monotonic() >= deadline:
                return None
            with suppress(UnavailableError):
                # One revision must show both that the own key exists and that none is ahead of it.
                own, ahead = await self._run_txn_with_two_reads(
                    Txn(success=[Get(key), predecessor]), session.remaining
                )
                if [each.create_revision for each in own] != [item.create_revision]:
                    raise SessionLostError("the session is lost: its key was deleted")
                is_first = not ahead
                if ahead:
                    until = min(monotonic() + _REREAD_INTERVAL_S, deadline or float("inf"))
                    await _wait_deleted(store, session, ahead.items[0], ahead.revision, until)
        session.check()
        return item

    async def _run_txn_with_two_reads(
        self, txn: Txn, timeout: float | None
    ) -> tuple[RangeResult, RangeResult]:
        """Runs an idempotent transaction with retries, and returns the results of its last two
        operations, which must be range reads.
        """
        codec = self._store._codec
        response = await self._store.call(_IDEMPOTENT_TXN, codec.txn_request(txn), timeout=timeout)
        *_, first, second = codec.txn_result(txn, response, response.header.revision).results
        assert isinstance(first, RangeResult)
        assert isinstance(second, RangeResult)
        return first, second

    async def release(self) -> None:
        """Releases the lock if it was acquired. If the cluster is unavailable, the lock is released
        when its lease expires.
        """
        if self._is_acquired:
            session, self._is_acquired = self._require_acquisition().session, False
            try:
                await session.close()
            finally:
                self._in_use.release()

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise TimeoutError(f"the lock was not acquired within {self._timeout} s")
        return self

    async def __aexit__(self, exc_type: object, *_: object) -> None:
        error = self._lost_error() if self._is_acquired and not self.is_valid else None
        await self.release()
        if error is not None and exc_type is None:
            raise error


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
        if not await self._store.txn([self.is_owner], [put], timeout=timeout):
            self._require_acquisition().session._mark_lost("its key was deleted")
            raise self._lost_error()


class AsyncElection:
    """A leader election, which `etcdctl elect` and Go programs can take part in."""

    def __init__(self, store: Store, name: Data, ttl: int) -> None:
        self._store, self._name, self._ttl = store, to_bytes(name), ttl

    def campaign(self, value: Data, *, timeout: float | None = None) -> AsyncLeadership:
        """Returns an election candidate that publishes `value`, such as this process's address.

        Enter it with a `with` statement, or call `acquire`, to wait until it is elected, for at
        most `timeout` seconds.
        """
        return AsyncLeadership(self._store, self._name, self._ttl, timeout, value)

    async def leader(self, *, timeout: float | None = None) -> KeyValue | None:
        """Returns the leader's key and value, or None if there is no candidate."""
        prefix = self._name + b"/"
        found = await self._store.get_prefix(prefix, sort="create", limit=1, timeout=timeout)
        return next(iter(found), None)

    def observe(self) -> AsyncGenerator[KeyValue | None, None]:
        """Yields the current leader's key and value, and again after each change; None while there
        is no leader.

        Short-lived leaders may be skipped. Iteration stops when the client is closed.
        """
        return observe(self._store, self._name + b"/", _oldest_key)


def _oldest_key(items: Iterable[KeyValue]) -> KeyValue | None:
    return min(items, key=lambda item: item.create_revision, default=None)

"""Sessions: leases that are kept alive in the background, and whose validity can be checked without
a request.

The model is `Session` in etcd's clientv3/concurrency. etcd's client measures the TTL from the
arrival of a response, so the lease can expire before the client notices (etcd issue 19091). This
module measures it from when the request was sent.
"""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from rusd.client.errors import (
    ClientClosedError,
    ClientError,
    LeaseNotFoundError,
    SessionLostError,
)
from rusd.client.resource import AsyncResource
from rusd.client.store import Store
from rusd.client.transport import log

SAFETY_MARGIN_TTL_FRACTION: Final = 0.1
"""How early a session is treated as lost, before its lease can expire on the server, as a fraction
of the TTL.

The margin covers clock drift, and gives the application time to stop.
"""
_RENEW_AFTER_TTL_FRACTION: Final = 1 / 3
"""The time between lease renewals, as a fraction of the TTL."""
_ATTEMPT_TIMEOUT_TTL_FRACTION: Final = 1 / 5
"""The timeout of one lease renewal attempt, as a fraction of the TTL. It leaves time to try three
members before the session is lost.
"""
_MAX_SLEEP_S: Final = 1.0
"""The longest single sleep while waiting on a session. Timers do not run while the machine is
suspended, so longer waits re-read the clock this often.
"""

now: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_BOOTTIME)
    if hasattr(time, "CLOCK_BOOTTIME")
    else time.monotonic
)
"""Returns monotonic time in seconds. On Linux it includes time spent in system suspend
(CLOCK_BOOTTIME).
"""


class AsyncSession(AsyncResource):
    """A lease that is kept alive in the background until the session is closed.

    The session is lost if the lease is revoked or is not renewed in time. A lost session never
    becomes valid again.
    """

    def __init__(self, store: Store, ttl: int, timeout: float | None = None) -> None:
        if not isinstance(ttl, int) or ttl < 1:
            raise ValueError("ttl must be at least 1 second, and an integer")
        self._store, self._transport = store, store._transport
        self._ttl, self._timeout = ttl, timeout
        self._lease = 0
        self._lock = threading.Lock()
        self._renewed_at = float("-inf")
        """When the last successful lease grant or renewal request was sent. The server restarted
        the TTL later than this, so expiry computed from it is conservative.
        """
        self._loss_reason = ""
        """Why the session is lost; empty while it is not."""
        self._is_revoked = False
        self._callbacks: set[Callable[[], None]] = set()
        self._changed = self._transport.condition()

    @property
    def lease(self) -> int:
        """The ID of the lease, for `put(..., lease=session.lease)`."""
        if not self._lease:  # a put with lease 0 would create a permanent key
            raise RuntimeError("the session has not been started")
        return self._lease

    @property
    def ttl(self) -> int:
        """The TTL in seconds that the server granted."""
        return self._ttl

    @property
    def remaining(self) -> float:
        """For how many seconds the session stays valid without a renewal; 0 once it is lost."""
        with self._lock:
            return self._remaining()

    def _remaining(self) -> float:
        if self._loss_reason or not self._lease or self._transport.closed:
            return 0.0
        return max(self._renewed_at + self._ttl * (1 - SAFETY_MARGIN_TTL_FRACTION) - now(), 0.0)

    @property
    def is_valid(self) -> bool:
        """Whether the session is open and its lease cannot have expired yet, judged by the local
        clock.

        This is correct even after the process was paused. It does not detect a revocation by
        another client until the next renewal.
        """
        return self.remaining > 0

    def check(self) -> None:
        """Raises SessionLostError unless the session is valid."""
        if not self.is_valid:
            raise SessionLostError(f"the session is lost: {self._describe_loss()}")

    def _describe_loss(self) -> str:
        if self._loss_reason:
            return self._loss_reason
        if not self._lease:
            return "it has not been started"
        return "the client was closed" if self._transport.closed else "it was not renewed in time"

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the session is lost or closed, or for `timeout` seconds. Returns whether it
        is lost.
        """
        return await self._wait_lost_until(float("inf") if timeout is None else now() + timeout)

    async def _wait_lost_until(self, end: float) -> bool:
        while (remaining := self.remaining) and (pause := end - now()) > 0:
            await self._changed.wait_for(
                lambda: not self.is_valid, min(remaining, pause, _MAX_SLEEP_S)
            )
        return not self.is_valid

    async def close(self) -> None:
        """Stops the renewals and revokes the lease, which deletes its keys. If the cluster is
        unavailable, the lease is left to expire.
        """
        self._mark_lost("it was closed")  # before the revocation lets another client in
        if self._lease and not self._is_revoked:
            self._is_revoked = True
            try:
                await self._revoke()
            except BaseException:  # after a cancellation, others must not wait for the whole TTL
                self._transport.runtime.spawn(self._revoke(), "revocation")
                raise

    async def _revoke(self) -> None:
        timeout = min(self._ttl, self._transport.options.timeout)
        try:
            await self._store.revoke_lease(self._lease, timeout=timeout)
        except ClientError as error:
            log.info("lease %x is left to expire: %s", self._lease, error)

    async def _start(self) -> None:
        deadline = self._transport.deadline(self._timeout)
        while True:
            sent_at = now()
            lease = await self._store.grant_lease(self._ttl, timeout=deadline - time.monotonic())
            # After a failover the call may have used up the validity. That lease has no keys.
            if now() - sent_at < lease.ttl / 2:
                break
        with self._lock:
            self._lease, self._ttl, self._renewed_at = lease.id, lease.ttl, sent_at
        self._transport.runtime.spawn(self._keep_alive(), "session")

    async def _keep_alive(self) -> None:
        failures, failure = 0, ""
        try:
            while not await self._wait_lost_until(
                self._renewed_at + self._ttl * _RENEW_AFTER_TTL_FRACTION
            ):
                try:
                    await self._renew()
                    failures, failure = 0, ""
                except LeaseNotFoundError:
                    self._mark_lost("its lease has expired or was revoked")
                except ClientClosedError:
                    break
                except ClientError as error:
                    failures, failure = failures + 1, f" ({error})"
                    await self._transport.back_off(failures, time.monotonic() + self.remaining)
        finally:
            # The lease is not revoked here: that would take the margin away from the holder.
            self._mark_lost(self._describe_loss() + failure)

    async def _renew(self) -> None:
        sent_at = now()
        timeout = min(self._ttl * _ATTEMPT_TIMEOUT_TTL_FRACTION, self.remaining)
        await self._store.renew_lease(self._lease, timeout=timeout)
        with self._lock:
            # A late response must not revive a session that a check has already reported as lost.
            if self._remaining():
                self._renewed_at = sent_at

    def _mark_lost(self, reason: str) -> None:
        with self._lock:
            self._loss_reason = self._loss_reason or reason
            callbacks, self._callbacks = self._callbacks, set()
        self._changed.notify()
        for callback in callbacks:
            callback()

    def _on_loss(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Calls `callback` once the session is lost. Returns a function that unregisters it."""
        with self._lock:
            is_lost = bool(self._loss_reason)
            if not is_lost:
                self._callbacks.add(callback)
        if is_lost:
            callback()

        def unregister() -> None:
            with self._lock:
                self._callbacks.discard(callback)

        return unregister

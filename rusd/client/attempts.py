"""The attempts of one call: retries after failures, and hedges while a member is slow.

A write is sent again only if it provably was not applied. A repeatable call is also sent to each
new connection of the pool, while its earlier attempts stay open, and the first response wins (Dean
and Barroso, "The Tail at Scale"). Deadlines are enforced here, by cancellation, because grpcio
derives its own from the wall clock, which tests freeze.

"Database space exceeded" is no proof that a write was not applied, because etcd applies the write
that crosses the quota.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final, Generic, Protocol, TypeVar

from rusd.client import errors
from rusd.client.clock import monotonic
from rusd.client.errors import StatusError, TaskAbortedError, UnavailableError, final_error
from rusd.client.methods import AUTHENTICATE, Method
from rusd.client.options import Options
from rusd.client.pool import NO_RESPONSE, REQUIRE_LEADER, ConnectionPool, MemberConnection
from rusd.client.runtime import (
    CHANNEL_CLOSED,
    Condition,
    Metadata,
    PendingCall,
    Runtime,
    StreamingCall,
)

Call = TypeVar("Call", bound=PendingCall)

_NOT_CONNECTED_MESSAGE: Final = "failed to connect to all addresses"
"""The start of gRPC's error message when it could not connect. It proves that the request was never
sent, so even a write can be retried. If gRPC changes it, such a write has an unknown outcome.
"""
_MAX_SILENCE_BEFORE_WRITE_S: Final = 1.0
"""If a member has not responded for this long, the client probes it before sending it a write.

A member that failed while the client was idle then causes a failover, instead of a write with an
unknown outcome.
"""
_UNSUPERVISED_WAIT_S: Final = 0.05
"""How long a call waits for a healthy member before an `AttemptRace` takes over its attempt."""
_MAX_LOGINS_PER_CALL: Final = 3
_HEDGE_SPACING: Final = 3
"""After an attempt, the next hedge waits for this multiple of the oldest open attempt's age.

That limits the number of hedges, and the bandwidth that they take from a large response.
"""


class AttemptTransport(Protocol):
    """What attempts need of the `Transport` that makes them."""

    options: Options
    runtime: Runtime
    pool: ConnectionPool

    def check_open(self) -> None:
        """Raises ClientError if no call can be made any more."""

    def deadline_error(self) -> UnavailableError:
        """Builds the error for a call that timed out."""

    async def token(self, deadline: float, *, retry: bool) -> str:
        """Returns the token for a call, and authenticates if there is none."""

    def discard_token(self, token: str) -> bool:
        """Discards a rejected token. Returns whether a new one can be obtained."""

    def should_fail_over(self, status: StatusError) -> bool:
        """Returns whether another member may succeed where one has failed with `status`."""


class FirstResponse:
    """Awaits the first response of a stream like that of a unary call."""

    def __init__(
        self, runtime: Runtime, stream: StreamingCall, on_done: Callable[[], None], *, is_last: bool
    ) -> None:
        """With `is_last`, the stream is half-closed after that response, and runs to its end."""
        self.stream = stream
        self.is_done = False
        self._outcome: bytes | StatusError = b""
        self.is_empty = False
        """Whether the stream finished without a response, which is a failure with `is_last`."""
        self._on_done = on_done
        runtime.spawn(self._receive(is_last), "response", self._on_abort)

    def _on_abort(self, error: TaskAbortedError) -> None:
        self.stream.cancel()
        if not self.is_done:
            self._outcome = StatusError("UNAVAILABLE", str(error))
            self.is_done = True
            self._on_done()

    async def _receive(self, is_last: bool) -> None:
        try:
            message = await self.stream.receive()
            self._outcome = message or b""
            self.is_empty = message is None
            if self.is_empty and is_last:
                raise StatusError("UNAVAILABLE", "the stream was closed without a response")
        except StatusError as status:
            self._outcome = status
        self.is_done = True
        self._on_done()
        # Half-close the stream and let the server end it. Servers would count a cancelled stream as
        # a failed request.
        if is_last:
            self.stream.send(None)
            with suppress(StatusError):
                await self.stream.receive()
            self.stream.cancel()

    async def result(self) -> bytes:
        """Returns the response. Raises StatusError."""
        if isinstance(self._outcome, StatusError):
            raise self._outcome
        return self._outcome

    def cancel(self) -> None:
        """Cancels the stream."""
        self.stream.cancel()


@dataclass(slots=True, eq=False)
class Attempt(Generic[Call]):
    """One transmission of a request."""

    call: Call
    connection: MemberConnection
    token: str
    sent_at: float


Start = Callable[[MemberConnection, Metadata, Callable[[], None]], Call]
"""Sends a request on a connection, and calls the function when the call is done."""


async def run_attempts(
    transport: AttemptTransport,
    method: Method[Any, Any],
    start: Start[Call],
    token: str | None,
    now: float,
    deadline: float,
    retry: bool,
) -> tuple[Attempt[Call], bytes]:
    """Like `AttemptRace.run`. `token` is None if a login is necessary.

    A healthy member responds to nearly all calls at once, and a race would add a third to their
    CPU time. So the first attempt is made here, and a race adopts it if it fails or is slow.
    """
    changed = transport.runtime.condition()
    attempt = None
    max_silence = min(_MAX_SILENCE_BEFORE_WRITE_S, transport.options.keepalive_time)
    if (
        token is not None
        and now < deadline
        and method.path != AUTHENTICATE.path
        and (connection := transport.pool.acquire_if_healthy(now - max_silence))
    ):
        attempt = _send(transport, method, start, connection, token, changed, now)
        call = attempt.call
        try:
            wait_s = min(deadline - now, _UNSUPERVISED_WAIT_S)
            if call.is_done or await changed.wait_for(lambda: call.is_done, wait_s):
                return attempt, await call.result()
        except StatusError:
            pass  # The race gets the same error from the attempt, and decides what follows.
        except BaseException:
            call.cancel()
            transport.pool.release(connection)
            raise
    return await AttemptRace(transport, method, start, deadline, changed, retry).run(attempt)


def _send(
    transport: AttemptTransport,
    method: Method[Any, Any],
    start: Start[Call],
    connection: MemberConnection,
    token: str,
    changed: Condition,
    now: float,
) -> Attempt[Call]:
    """Starts an attempt on an acquired connection, which it releases if that fails."""
    try:
        metadata = call_metadata(token, requires_leader=method.requires_leader) + method.metadata
        return Attempt(start(connection, metadata, changed.notify), connection, token, now)
    except BaseException:
        transport.pool.release(connection)
        transport.check_open()
        raise


class AttemptRace(Generic[Call]):
    """Makes attempts, each with the function `start`, until one succeeds."""

    def __init__(
        self,
        transport: AttemptTransport,
        method: Method[Any, Any],
        start: Start[Call],
        deadline: float,
        changed: Condition,
        retry: bool = True,
        connect_timeout: float = inf,
    ) -> None:
        """`deadline` is a monotonic time. After `connect_timeout` seconds, the call also fails as
        soon as it has no open attempt.
        """
        self._connect_deadline = min(deadline, monotonic() + connect_timeout)
        self._transport = transport
        self._pool = transport.pool
        self._method = method
        self._start = start
        self._final_deadline = deadline
        self._retry = retry
        self._is_write = not method.repeatable
        self._changed = changed
        self._attempts: list[Attempt[Call]] = []
        self._failures = self._logins = 0
        self._next_attempt_at = monotonic()
        self._overdue_at = inf

    @property
    def _deadline(self) -> float:
        return self._final_deadline if self._attempts else self._connect_deadline

    async def run(self, first: Attempt[Call] | None = None) -> tuple[Attempt[Call], bytes]:
        """Returns the successful attempt, whose connection the caller releases, and its response.
        `first` is an attempt that has already been sent. Raises ClientError.
        """
        pool = self._pool
        if not self._retry:
            pool.failures.clear()
        if first is not None:
            self._add(first)
        try:
            pool.add_user(self._changed)
            while True:
                version = pool.version
                for attempt in [each for each in self._attempts if each.call.is_done]:
                    try:
                        response = await attempt.call.result()
                    except StatusError as status:
                        self._on_failure(attempt, status)
                    else:
                        self._attempts.remove(attempt)
                        return attempt, response
                self._check_deadline()
                wake_at = min(await self._attempt_if_due(), self._report_if_slow(), self._deadline)
                if not self._has_changed(version):
                    await self._changed.wait_for(
                        partial(self._has_changed, version), wake_at - monotonic()
                    )
        finally:
            pool.remove_user(self._changed)
            for attempt in self._attempts.copy():
                self._discard(attempt)

    def _has_changed(self, version: int) -> bool:
        return self._pool.has_changed(version) or any(each.call.is_done for each in self._attempts)

    def _discard(self, attempt: Attempt[Call]) -> None:
        self._attempts.remove(attempt)
        attempt.call.cancel()
        self._pool.release(attempt.connection)

    def _check_deadline(self) -> None:
        if self._pool.closed:
            status = StatusError("CANCELLED", CHANNEL_CLOSED)
        elif monotonic() >= self._deadline:
            status = StatusError("DEADLINE_EXCEEDED", "Deadline Exceeded")
            for attempt in self._attempts:
                self._pool.failures[attempt.connection.endpoint] = NO_RESPONSE
                self._pool.report_slow(attempt.connection)
        else:
            return
        if self._is_write and self._attempts:
            raise final_error(status, is_write=True)
        self._transport.check_open()
        raise self._transport.deadline_error()

    async def _attempt_if_due(self) -> float:
        """Starts an attempt if one is due and has a connection. Returns when to try again."""
        attempts = self._attempts
        pool = self._pool
        method = self._method
        # Safety: a write is never hedged. While one attempt is open, a second could apply the write
        # twice.
        if attempts and self._is_write:
            return inf
        if any(each.connection is pool.current for each in attempts):
            return inf
        if monotonic() < self._next_attempt_at:
            return self._next_attempt_at
        token = ""
        # Authenticate is sent without a token. Some etcd releases reject the login if it carries an
        # expired one.
        if method.path != AUTHENTICATE.path:
            token = await self._transport.token(self._deadline, retry=self._retry)
        # Safety: a write that is sent to a hung member times out with an unknown outcome, and
        # cannot be retried. So a write uses only a connection that has responded recently.
        # Otherwise it waits until the member responds to a probe request.
        max_silence = _MAX_SILENCE_BEFORE_WRITE_S if self._is_write else inf
        if (connection := pool.acquire(self._next_attempt_at - max_silence)) is None:
            return inf if self._retry or attempts else self._check_first_dial()
        transport = self._transport
        now = monotonic()
        self._add(_send(transport, method, self._start, connection, token, self._changed, now))
        return inf

    def _add(self, attempt: Attempt[Call]) -> None:
        now = attempt.sent_at
        attempts = self._attempts
        options = self._transport.options
        attempts.append(attempt)
        self._next_attempt_at = now + _HEDGE_SPACING * (now - attempts[0].sent_at)
        # If this call is still open at `_overdue_at`, its member counts as slow, and the client
        # looks for another one. That applies only to calls that require a leader. Others, such as a
        # hash of the database, can take long on a healthy member.
        if self._method.requires_leader:
            self._overdue_at = (
                self._next_attempt_at + options.keepalive_time + options.keepalive_timeout
            )

    def _check_first_dial(self) -> float:
        """Raises UnavailableError if connecting has failed. Returns when it times out."""
        timeout_at = self._next_attempt_at + self._transport.options.dial_timeout
        reasons = list(self._pool.failures.values())
        if reasons or monotonic() >= timeout_at:
            raise UnavailableError(reasons[0] if reasons else NO_RESPONSE, "UNAVAILABLE")
        return timeout_at

    def _report_if_slow(self) -> float:
        """Tells the pool if the newest attempt is overdue. Returns when to check again."""
        if not self._attempts:
            return inf
        if (now := monotonic()) >= self._overdue_at:
            self._pool.report_slow(self._attempts[-1].connection)
            self._overdue_at = now + (now - self._attempts[0].sent_at)
        return self._overdue_at

    def _on_failure(self, attempt: Attempt[Call], status: StatusError) -> None:
        """Schedules the next attempt, or raises the call's error if there must be none."""
        transport = self._transport
        method = self._method
        is_write = self._is_write
        self._discard(attempt)
        self._next_attempt_at = monotonic()
        # A certificate identifies its user anew for each attempt, so no login is needed.
        by_certificate = not (attempt.token or transport.options.user)
        if by_certificate and self._retry and status.details in errors.OLD_AUTH_REVISION_ERRORS:
            self._back_off()
            return
        if status.details in errors.STALE_TOKEN_ERRORS and method.path != AUTHENTICATE.path:
            self._logins += 1
            if self._logins <= _MAX_LOGINS_PER_CALL and transport.discard_token(attempt.token):
                return
            raise final_error(status, is_write=is_write) from None
        if transport.should_fail_over(status):
            self._pool.fail_over(attempt.connection, status)
        elif status.details != errors.OVERLOADED or is_write:
            raise final_error(status, is_write=is_write) from None
        # Safety: unless the error proves that the write was not applied, a retry could apply it
        # twice.
        if is_write and not _was_not_applied(status, method.requires_leader):
            raise final_error(status, is_write=True) from None
        if not self._retry:
            raise UnavailableError(status.details, status.code) from None
        self._back_off()

    def _back_off(self) -> None:
        self._failures += 1
        self._next_attempt_at += self._pool.retry_delay_s(self._failures)


def call_metadata(token: str, *, requires_leader: bool) -> Metadata:
    """Returns the gRPC metadata of a call."""
    leader = REQUIRE_LEADER if requires_leader else ()
    return (("token", token), *leader) if token else leader


def _was_not_applied(status: StatusError, requires_leader: bool) -> bool:
    """Returns whether a failure proves that the request was never proposed."""
    if status.details == errors.NO_LEADER:
        return requires_leader
    if status.details.startswith(_NOT_CONNECTED_MESSAGE):
        return status.code == "UNAVAILABLE"
    return status.details == errors.NOT_FOR_LEARNER

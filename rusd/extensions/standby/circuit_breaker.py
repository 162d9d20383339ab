"""Keeps a failing standby from repeating expensive requests to its source."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

from rusd.extensions.standby.errors import CredentialsRejectedError, StandbyError, describe
from rusd.runtime.backoff import Backoff


class CircuitBreaker:
    """Fails an operation without trying it, for a time that doubles with each real failure.

    A job can therefore retry often, notice soon that a cheap precondition holds again, and keep
    reporting the cause, at no cost to the source.
    """

    def __init__(
        self, now: Callable[[], float], first_s: float, max_s: float, pause_per_busy_s: float = 0.0
    ) -> None:
        """The pause grows from `first_s` to `max_s`. It is also at least `pause_per_busy_s` times
        the duration of the failed attempt.
        """
        self._now = now
        self._max_s = max_s
        self._pause_per_busy_s = pause_per_busy_s
        self._backoff = Backoff(first_s, max_s)
        self._retry_at = -inf
        self._error_type = StandbyError
        self._reason = ""

    def check(self) -> None:
        """Raises StandbyError with the last failure's text, unless an attempt is due."""
        if self._now() < self._retry_at:
            raise self._error_type(self._reason)

    def trip(self, error: BaseException, busy_s: float = 0.0) -> None:
        """Records that an attempt has failed after `busy_s` seconds."""
        if busy_s > self._max_s:
            # An attempt that ran this long, such as a watch that worked for days, does not continue
            # a series of failures. Reset the backoff. The pause below is still at least
            # `_pause_per_busy_s` times `busy_s`.
            self.reset()
        self._retry_at = self._now() + max(next(self._backoff), self._pause_per_busy_s * busy_s)
        is_rejected = isinstance(error, CredentialsRejectedError)
        self._error_type = CredentialsRejectedError if is_rejected else StandbyError
        self._reason = describe(error) if isinstance(error, Exception) else "it was interrupted"

    def reset(self) -> None:
        """Records progress, so that the next pause is the shortest."""
        self._backoff.reset()

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Runs `check`, and records the outcome of the block. A cancellation is a failure too."""
        self.check()
        started_at = self._now()
        try:
            yield
        except BaseException as error:
            self.trip(error, self._now() - started_at)
            raise
        self.reset()

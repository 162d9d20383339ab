"""Exponential backoff: the delays between the attempts of every retry loop."""

from random import Random
from typing import Final, Self

_MAX_DOUBLINGS: Final = 64
"""Keeps the delay from overflowing a float in a loop that fails for days."""


class Backoff:
    """An endless iterator of retry delays in seconds, which double from `first_s` up to `max_s`.

    With `jitter`, each delay is multiplied by a random factor from 0.5 to 1, so that callers that
    failed together do not retry together. Simulated code passes `Environment.random`.
    """

    def __init__(self, first_s: float, max_s: float, jitter: Random | None = None) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self._jitter = jitter
        self._retries = 0

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> float:
        self._retries += 1
        return self.delay_s(self._retries - 1)

    def reset(self) -> None:
        """Starts again at the first delay. Call it when an attempt has made progress."""
        self._retries = 0

    def delay_s(self, retries: int) -> float:
        """Returns the delay that follows `retries` earlier ones, without advancing the iterator."""
        delay_s = min(self._first_s * 2.0 ** min(retries, _MAX_DOUBLINGS), self._max_s)
        return delay_s if self._jitter is None else delay_s * self._jitter.uniform(0.5, 1)

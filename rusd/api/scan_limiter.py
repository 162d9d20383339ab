"""Limits how many scans of the whole keyspace run at once, and so the memory that they hold.

They reserve nothing in the memory budget, because other requests would wait for it for minutes.
"""

from collections.abc import Generator
from typing import Final, TypeVar

T = TypeVar("T")

MAX_RUNNING_SCANS: Final = 4


class ScanLimiter:
    """A semaphore for the generators that `run_incremental_read` runs."""

    def __init__(self) -> None:
        self._running = 0

    def run(self, steps: Generator[None, None, T]) -> Generator[None, None, T]:
        """Yields until fewer than `MAX_RUNNING_SCANS` run, then runs `steps` and returns its
        result. Polling leaves fairness and cancellation to the read scheduler.
        """
        while self._running >= MAX_RUNNING_SCANS:
            yield
        self._running += 1
        try:
            return (yield from steps)
        finally:
            self._running -= 1

"""Measures the time from a call's start until its answer, for `--metrics extensive`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from rusd.runtime.histogram import Histogram
from rusd.wire.service import Call, Client, ObservedClient

_BOUNDS: Final[Sequence[float]] = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Timer:
    """The times of calls, by method's path."""

    def __init__(self) -> None:
        self.seconds: defaultdict[bytes, Histogram] = defaultdict(lambda: Histogram(_BOUNDS))

    def time(self, path: bytes, calls: list[Call]) -> list[Call]:
        """The same calls, with connections that measure the time until the answer."""
        histogram, now = self.seconds[path], monotonic()

        def answered(_: object) -> None:
            histogram.observe(monotonic() - now)

        timed: dict[Client, Client] = {}
        for connection, _, _, _ in calls:
            if connection not in timed:
                timed[connection] = ObservedClient(connection, answered)
        return [
            (timed[connection], stream, head, message)
            for connection, stream, head, message in calls
        ]

    def began(self, path: bytes) -> Callable[[], None]:
        """A streaming call has begun. Call the returned function when it ends."""
        histogram, since = self.seconds[path], monotonic()
        return lambda: histogram.observe(monotonic() - since)

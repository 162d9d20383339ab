"""Measures the latency of gRPC calls, for `--metrics extensive`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from rusd.runtime.histogram import Histogram
from rusd.wire.service import Call, Client, ObservedClient

_BOUNDS: Final[Sequence[float]] = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Timer:
    """Records gRPC call latencies in one histogram per method path."""

    def __init__(self) -> None:
        self.seconds: defaultdict[bytes, Histogram] = defaultdict(lambda: Histogram(_BOUNDS))

    def time(self, path: bytes, calls: list[Call]) -> list[Call]:
        """Returns `calls` with each client wrapped so that its response records the latency."""
        histogram, now = self.seconds[path], monotonic()

        def record_latency(_: object) -> None:
            histogram.observe(monotonic() - now)

        timed: dict[Client, Client] = {}
        for connection, _, _, _ in calls:
            if connection not in timed:
                timed[connection] = ObservedClient(connection, record_latency)
        return [
            (timed[connection], stream, head, message)
            for connection, stream, head, message in calls
        ]

    def began(self, path: bytes) -> Callable[[], None]:
        """Starts timing a streaming call. Call the returned function when the call finishes."""
        histogram, since = self.seconds[path], monotonic()
        return lambda: histogram.observe(monotonic() - since)

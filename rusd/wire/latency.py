"""Measures the latency of gRPC calls, for `--metrics extensive`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from rusd.runtime.histogram import Histogram
from rusd.wire.service import ObservedClient, UnaryCall, UnaryClient

_BUCKET_BOUNDS_S: Final[Sequence[float]] = (
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)


class LatencyRecorder:
    """Records gRPC call latencies in one histogram per method path."""

    def __init__(self) -> None:
        self.histograms: defaultdict[bytes, Histogram] = defaultdict(
            lambda: Histogram(_BUCKET_BOUNDS_S)
        )

    def time_calls(self, path: bytes, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Starts timing a batch of unary calls. Returns the calls wrapped so that responding to one
        records its latency in the histogram for `path`.
        """
        histogram = self.histograms[path]
        now = monotonic()

        def record_latency(_: object) -> None:
            histogram.observe(monotonic() - now)

        timed: dict[UnaryClient, UnaryClient] = {}
        for connection, _, _, _ in calls:
            if connection not in timed:
                timed[connection] = ObservedClient(connection, record_latency)
        return [
            (timed[connection], stream, head, message)
            for connection, stream, head, message in calls
        ]

    def time_stream(self, path: bytes) -> Callable[[], None]:
        """Starts timing a streaming call. Call the returned function when the call finishes."""
        histogram = self.histograms[path]
        started_at = monotonic()
        return lambda: histogram.observe(monotonic() - started_at)

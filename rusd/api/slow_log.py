"""Logs slow reads. Slow writes are logged where they are applied."""

import time

from rusd.config.go_literals import format_duration
from rusd.pb.rpc_pb2 import RangeRequest
from rusd.runtime.log import Logger


class SlowReadLog:
    """Logs reads that took longer than --warning-unary-request-duration."""

    def __init__(self, threshold: float, log: Logger) -> None:
        self._threshold_s, self._log = threshold, log

    def log_if_slow(self, request: RangeRequest, started_at: float, response_bytes: int) -> None:
        """Logs a warning if a Range request took longer than the threshold. `started_at` is its
        start as monotonic time in seconds.
        """
        took = time.monotonic() - started_at
        if took > self._threshold_s:
            self._log.warn(
                "request stats",
                took=format_duration(took),
                expected_duration=format_duration(self._threshold_s),
                key=request.key,
                range_end=request.range_end,
                limit=request.limit,
                revision=request.revision,
                count_only=request.count_only,
                response_size=response_bytes,
            )

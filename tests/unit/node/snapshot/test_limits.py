"""The delays with which the rate limiter spaces the chunks of snapshots."""

import pytest

from rusd.node.snapshot.limits import SnapshotLimits, SnapshotRateLimiter


def test_delay_depends_on_the_last_sample_of_the_request_rate() -> None:
    limits = SnapshotLimits(1000, 100, busy_threshold_requests_per_s=8)
    now = 0.0
    served = 0
    limiter = SnapshotRateLimiter(limits, lambda: served, lambda: now)
    for pause_s, requests, size, delay_s in (
        (0, 0, 10, 0.1),  # busy until it has two samples
        (0, 0, 10, 0.2),
        (0.25, 2, 100, 0.09),  # 0.01 s of unused bandwidth was saved up
        (0.125, 3, 100, 0.09),  # no sample is due
        (0.125, 0, 10, 0.09),
        (0.5, 0, 100, 0.09),
        (0.25, 0, 1, 0),
        (0.625, 0, 10, 0.09),  # busy after a pause
    ):
        now += pause_s
        served += requests
        assert limiter.delay_after(size) == pytest.approx(delay_s)

"""The rate limiter for control frames."""

from rusd.wire.http2.control import FrameRateLimiter


def test_rate_limiter_allows_burst_then_steady_rate() -> None:
    bucket = FrameRateLimiter(5, 2.0, now=100.0)
    assert [bucket.take(100.0) for _ in range(6)] == [True] * 5 + [False]
    bucket = FrameRateLimiter(5, 2.0, now=0.0)
    assert all(bucket.take(second / 2) for second in range(1000))


def test_rate_limiter_caps_tokens_at_burst() -> None:
    bucket = FrameRateLimiter(3, 1.0, now=0.0)
    assert [bucket.take(1e6) for _ in range(4)] == [True, True, True, False]

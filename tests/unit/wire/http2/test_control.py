"""The rate limiter for control frames."""

import pytest

from rusd.wire.http2.control import FrameRateLimiter
from rusd.wire.http2.frames import Setting, encode_settings
from tests.support.wire.harness import RawClient, serving


def test_rate_limiter_allows_burst_then_steady_rate() -> None:
    bucket = FrameRateLimiter(5, 2.0, now=100.0)
    assert [bucket.take(100.0) for _ in range(6)] == [True] * 5 + [False]
    bucket = FrameRateLimiter(5, 2.0, now=0.0)
    assert all(bucket.take(second / 2) for second in range(1000))


def test_rate_limiter_caps_tokens_at_burst() -> None:
    bucket = FrameRateLimiter(3, 1.0, now=0.0)
    assert [bucket.take(1e6) for _ in range(4)] == [True, True, True, False]


@pytest.mark.parametrize("method", ["Echo", "Unknown"])
def test_first_response_announces_a_reduced_header_table(method: str) -> None:
    with serving() as running, RawClient(running.port) as client:
        for size_bytes, announced in ((4096, 4096), (1024, 0), (0, 0)):
            client.send(encode_settings({Setting.HEADER_TABLE_SIZE: size_bytes}))
            client.decoder.max_allowed_table_size = size_bytes
            response = client.read_response(client.start_call(f"/test.Test/{method}", b""))
            assert response.headers[":status"] == "200"
            assert client.decoder.header_table_size == announced
            client.assert_echo_works()

"""Failed calls are retried until a deadline, and no call starts after `close`."""

from concurrent.futures import wait
from types import SimpleNamespace
from typing import Any

import pytest

from rusd.extensions.archive.objectstore import calls
from rusd.extensions.archive.objectstore.calls import CallRunner, StoreTimeouts, TransientStoreError
from rusd.extensions.archive.objectstore.interface import StoreError


def test_retries_back_off_until_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    def skip_pause(futures: Any, timeout: float | None = None, **options: Any) -> None:
        if timeout is None:
            wait(futures, **options)
        else:
            pauses.append(timeout)

    def fail() -> None:
        assert len(pauses) < 30
        raise TransientStoreError

    pauses: list[float] = []
    monkeypatch.setattr(calls, "wait", skip_pause)
    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=lambda: 1000 + sum(pauses)))
    with pytest.raises(TransientStoreError):
        CallRunner().retry(fail, 30)
    assert sum(pauses) == pytest.approx(30)
    for pause, limit in zip(pauses[:9], (0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5, 5), strict=True):
        assert limit / 2 <= pause <= limit


def test_timeouts_are_the_documented_ones() -> None:
    assert [StoreTimeouts(each).stream_retry_s for each in (5, 500)] == [120, 500]
    assert [StoreTimeouts(5).response_s(bits // 8) for bits in (0, 5_000_000)] == [20, 30]


def test_closed_runner_starts_no_call(monkeypatch: pytest.MonkeyPatch) -> None:
    runner = CallRunner()
    runner.close()
    runner.close()
    monkeypatch.setattr(calls, "start_daemon_call", lambda _: pytest.fail("a call has started"))
    with pytest.raises(StoreError, match="has been closed"):
        runner.run(int)

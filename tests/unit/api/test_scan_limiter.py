"""A scan beyond the limit starts when another ends, in whatever way."""

from collections.abc import Generator
from contextlib import suppress

import pytest

from rusd.api.scan_limiter import MAX_RUNNING_SCANS, ScanLimiter


@pytest.mark.parametrize("ending", [None, GeneratorExit, OSError])
def test_ended_scan_admits_one_other(ending: type[BaseException] | None) -> None:
    limiter, started = ScanLimiter(), list[int]()

    def scan(number: int) -> Generator[None, None, None]:
        started.append(number)
        yield

    scans = [limiter.run(scan(number)) for number in range(MAX_RUNNING_SCANS + 3)]
    for each in scans:
        next(each)
    assert len(started) == MAX_RUNNING_SCANS
    scans.pop().close()  # it was only waiting
    with suppress(StopIteration, GeneratorExit, OSError):
        next(scans[0]) if ending is None else scans[0].throw(ending)
    for each in scans[MAX_RUNNING_SCANS:]:
        next(each)
    assert started == list(range(MAX_RUNNING_SCANS + 1))

"""Tests that corruption is logged with advice, and rate-limited."""

import errno
import json
from pathlib import Path

import pytest

from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.error_reporter import (
    CORRUPTION_ADVICE,
    DISK_FULL_ADVICE,
    CorruptionReporter,
    advice_fields,
)
from rusd.runtime.log import Logger
from rusd.storage.errors import CorruptWalError, WalDiskFullError

CORRUPTION_TEXT = "Corruption: block checksum mismatch in /data/member/keyspace/000012.sst"


def test_same_corruption_is_logged_once_per_interval(tmp_path: Path) -> None:
    now = 1000.0
    reporter = CorruptionReporter(Logger(outputs=[str(tmp_path / "log")]), lambda: now)
    assert not reporter.found
    for _ in range(5):
        reporter.report(CorruptBackendError(CORRUPTION_TEXT))
        reporter.report(CorruptBackendError("another"))
    assert reporter.found

    def logged_errors() -> list[str]:
        lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
        assert {line["advice"] for line in lines} == {CORRUPTION_ADVICE}
        return [line["error"] for line in lines]

    assert logged_errors() == [CORRUPTION_TEXT, "another"]
    now += 61
    reporter.report(CorruptBackendError(CORRUPTION_TEXT))
    assert logged_errors() == [CORRUPTION_TEXT, "another", CORRUPTION_TEXT]


def test_distinct_corruption_log_lines_are_capped(tmp_path: Path) -> None:
    reporter = CorruptionReporter(Logger(outputs=[str(tmp_path / "log")]))
    for number in range(1000):
        reporter.report(CorruptBackendError(f"block {number}"))
    assert len((tmp_path / "log").read_text().splitlines()) == 100


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (CorruptBackendError(CORRUPTION_TEXT), {"advice": CORRUPTION_ADVICE}),
        (CorruptWalError(Path("/data/1.log"), 7, "a frame"), {"advice": CORRUPTION_ADVICE}),
        (
            CorruptBackendError(f"the database in /data cannot be opened: {CORRUPTION_TEXT}"),
            {"advice": CORRUPTION_ADVICE},
        ),
        (WalDiskFullError(errno.ENOSPC, "No space left on device"), {"advice": DISK_FULL_ADVICE}),
        (
            Exception("IO error: No space left on device: While appending"),
            {"advice": DISK_FULL_ADVICE},
        ),
        (OSError(errno.EIO, "Input/output error"), {}),
    ],
)
def test_fatal_error_gets_matching_advice(error: Exception, expected: dict[str, str]) -> None:
    assert advice_fields(error) == expected

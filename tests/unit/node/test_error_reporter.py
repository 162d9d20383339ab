"""Tests that corruption is logged with advice, and rate-limited."""

import errno
import json
from pathlib import Path

import pytest

from rusd.mvcc.backend import CorruptBackendError
from rusd.node.error_reporter import (
    CORRUPTION_ADVICE,
    DISK_FULL_ADVICE,
    CorruptionReporter,
    advice_fields,
)
from rusd.runtime.log import Logger
from rusd.storage.errors import CorruptWalError, WalDiskFullError

DAMAGED = "Corruption: block checksum mismatch in /data/member/keyspace/000012.sst"


def test_damage_is_said_once_and_again_after_a_while(tmp_path: Path) -> None:
    now = 1000.0
    damage = CorruptionReporter(Logger(outputs=[str(tmp_path / "log")]), lambda: now)
    assert not damage.found
    for _ in range(5):
        damage.report(CorruptBackendError(DAMAGED))
        damage.report(CorruptBackendError("another"))
    assert damage.found

    def logged_errors() -> list[str]:
        lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
        assert {line["advice"] for line in lines} == {CORRUPTION_ADVICE}
        return [line["error"] for line in lines]

    assert logged_errors() == [DAMAGED, "another"]
    now += 61
    damage.report(CorruptBackendError(DAMAGED))
    assert logged_errors() == [DAMAGED, "another", DAMAGED]


def test_however_much_is_damaged_the_log_gets_so_many_lines(tmp_path: Path) -> None:
    damage = CorruptionReporter(Logger(outputs=[str(tmp_path / "log")]))
    for number in range(1000):
        damage.report(CorruptBackendError(f"block {number}"))
    assert len((tmp_path / "log").read_text().splitlines()) == 100


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (CorruptBackendError(DAMAGED), {"advice": CORRUPTION_ADVICE}),
        (CorruptWalError(Path("/data/1.log"), 7, "a frame"), {"advice": CORRUPTION_ADVICE}),
        (
            OSError(f"the database in /data cannot be opened: {DAMAGED}"),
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
def test_what_ended_a_member_comes_with_what_to_do(
    error: Exception, expected: dict[str, str]
) -> None:
    assert advice_fields(error) == expected

"""Tests that corruption is logged with advice, and rate-limited."""

import errno
import json
from pathlib import Path

import pytest

from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError
from rusd.node.error_reporter import (
    CORRUPTION_ADVICE,
    DISK_FULL_ADVICE,
    CorruptionReporter,
    InternalErrorReporter,
    advice_fields,
)
from rusd.pb.rpc_pb2 import AuthUserAddRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from rusd.runtime.log import Logger
from rusd.statemachine.entry import RequestKind
from rusd.storage.errors import CorruptWalError, WalDiskFullError
from tests.support.runtime.log.log_files import read_log_events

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
    now += 59.5
    reporter.report(CorruptBackendError("another"))
    now += 0.5
    reporter.report(CorruptBackendError(CORRUPTION_TEXT))
    assert logged_errors() == [CORRUPTION_TEXT, "another", CORRUPTION_TEXT]
    assert (reporter.count, reporter.last_error) == (12, CORRUPTION_TEXT)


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


def test_failed_read_is_logged_once_and_is_not_corruption(tmp_path: Path) -> None:
    reporter = CorruptionReporter(Logger(outputs=[str(tmp_path / "log")]), lambda: 0.0)
    for _ in range(2):
        reporter.report(BackendIOError("Input/output error"))
    assert [each["advice"] for each in read_log_events(tmp_path / "log")] == ["check the disk"]
    assert (reporter.found, reporter.count, reporter.last_error) == (False, 0, "")


def test_internal_error_is_logged_once_per_type_and_location(tmp_path: Path) -> None:
    reporter = InternalErrorReporter(Logger(outputs=[str(tmp_path / "log")]), lambda: 0.0)

    def fail(line: int) -> None:
        if line == 1:
            raise KeyError(line)
        raise KeyError(line)

    for line in (1, 2, 1, 3):
        with pytest.raises(KeyError) as raised:
            fail(line)
        reporter.report(raised.value, RequestKind.BATCH, b"")
    reporter.report(KeyError("never raised"), RequestKind.BATCH, b"")
    events = read_log_events(tmp_path / "log")
    assert [each["error"] for each in events] == [
        f"KeyError: {x!r}" for x in (1, 2, "never raised")
    ]
    assert ", in fail\n" in str(events[0]["stacktrace"])


PUT = RequestOp(request_put=PutRequest(key=b"k" * 81, value=b"secret", lease=7))
PUT_SUMMARY = f"success:{{request_put:{{key:b'{'k' * 80}' value:<6 bytes> lease:7}}}}"
READ = RequestOp(request_range=RangeRequest(range_end=b"z"))


@pytest.mark.parametrize(
    ("kind", "message", "summary"),
    [
        (
            RequestKind.TXN,
            TxnRequest(success=[PUT, READ]).SerializeToString(),
            f"TXN {{{PUT_SUMMARY} success:{{request_range:{{range_end:b'z'}}}}}}",
        ),
        (
            RequestKind.TXN,
            TxnRequest(success=[PUT] * 20).SerializeToString(),
            ("TXN {" + f"{PUT_SUMMARY} " * 20)[:2000],
        ),
        (
            RequestKind.USER_ADD,
            AuthUserAddRequest(hashedPassword="secret").SerializeToString(),
            "USER_ADD {hashedPassword:<6 bytes>}",
        ),
        (RequestKind.LEVEL, b"\x02", "LEVEL "),
    ],
    ids=["transaction", "long transaction", "password", "no protobuf"],
)
def test_internal_error_shows_the_keys_of_its_request_but_no_values(
    tmp_path: Path, kind: int, message: bytes, summary: str
) -> None:
    InternalErrorReporter(Logger(outputs=[str(tmp_path / "log")])).report(KeyError(), kind, message)
    (event,) = read_log_events(tmp_path / "log")
    assert (event["request"], event["size"]) == (summary, len(message))

"""Parsing of revisions, times and ages on the command line."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest

from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.time_spec import parse_time_spec


@pytest.fixture(autouse=True)
def _in_new_york(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "America/New_York")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("now", "text", "meant"),
    [
        ("2026-06-10T15:00-04:00", "14:32", "2026-06-10T14:32-04:00"),
        ("2026-06-10T00:10-04:00", "14:32", "2026-06-09T14:32-04:00"),
        ("2026-03-08T12:00-04:00", "14:32", "2026-03-07T14:32-05:00"),  # DST began in between
        ("2026-06-10T23:30-04:00", "03:10Z", "2026-06-11T03:10+00:00"),
        ("2026-06-10T15:00-04:00", "14:32-05:00", "2026-06-09T14:32-05:00"),
        ("2026-01-02T10:00-05:00", "12-31T18:00", "2025-12-31T18:00-05:00"),
        ("2026-01-02T10:00-05:00", "2025-12-31 18:00:05", "2025-12-31T18:00:05-05:00"),
        ("2026-01-02T10:00-05:00", "2026-01-02T14:59:00.123456Z", "2026-01-02T14:59+00:00"),
        ("2026-01-02T10:00-05:00", "10m", "2026-01-02T09:50-05:00"),
        ("2026-01-10T10:00-05:00", "7d", "2026-01-03T10:00-05:00"),
        ("2026-01-02T10:00-05:00", "yesterday 14:31", "2026-01-01T14:31-05:00"),
        ("2026-01-02T10:00-05:00", "yesterday", "2026-01-01T10:00-05:00"),
    ],
)
def test_time_spec_resolves_to_the_most_recent_match(now: str, text: str, meant: str) -> None:
    """The form ending in Z is the one in log lines."""
    found = parse_time_spec(text, datetime.fromisoformat(now))
    assert datetime.fromtimestamp(found.time) == datetime.fromisoformat(meant).astimezone().replace(
        tzinfo=None
    )


def test_time_spec_number_is_a_revision() -> None:
    assert parse_time_spec("1432").revision == 1432


@pytest.mark.parametrize("text", ["2027-01-01T10:00", "-10m"])
def test_time_spec_rejects_the_future(text: str) -> None:
    with pytest.raises(CommandError, match="is in the future"):
        parse_time_spec(text, datetime.fromisoformat("2026-06-10T15:00-04:00"))


@pytest.mark.parametrize(
    "text",
    ["yesterday 26:00", "25:00", "13-01T10:00", "", "9" * 19, "9999999d", "9999-12-31T23:59-23:00"],
)
def test_time_spec_rejects_invalid_text(text: str) -> None:
    with pytest.raises(CommandError, match="is not a revision, a time"):
        parse_time_spec(text)

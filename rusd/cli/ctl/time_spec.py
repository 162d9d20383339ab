"""Parses points in history from the command line: a revision, a time, or an age."""

from datetime import datetime, timedelta
from typing import Final

from rusd.cli.ctl.errors import bad_arguments
from rusd.cli.ctl.flags import MOMENT
from rusd.config.go_literals import parse_days
from rusd.pb import insight_pb2 as pb

_YESTERDAY: Final = "yesterday"


def moment(text: str, now: datetime | None = None) -> pb.Moment:
    """Parses a revision, a time or an age. Raises `CommandError` if it is invalid or later than
    `now`.
    """
    if text.isdecimal():
        return pb.Moment(revision=int(text))
    now = now or datetime.now().astimezone()
    try:
        found = now - timedelta(seconds=parse_days(text))
    except ValueError:
        found = _time(text, now)
    if found > now:
        raise bad_arguments(f"{text!r} is in the future")
    return pb.Moment(time=int(found.timestamp()))


def _time(text: str, now: datetime) -> datetime:
    """Parses a time. If its year or date is omitted, returns the most recent matching time."""
    if text.startswith(_YESTERDAY):
        time = text.removeprefix(_YESTERDAY).strip() or f"{now:%H:%M:%S}"
        text = f"{now - timedelta(days=1):%Y-%m-%d}T{time}"
    found = _read(text)
    if found is not None:
        return found
    last_days = (f"{now + timedelta(days=each):%Y-%m-%d}T" for each in (1, 0, -1))
    # Includes tomorrow, which may have begun in the time zone that the text names.
    for missing in (f"{now.year}-", f"{now.year - 1}-", *last_days):
        found = _read(missing + text)
        if found is not None and found <= now:
            return found
    raise bad_arguments(f"{text!r} is not {MOMENT}")


def _read(text: str) -> datetime | None:
    """Parses an ISO 8601 time, by default in the local time zone. Returns None if it is invalid."""
    try:
        return datetime.fromisoformat(text).astimezone()
    except ValueError:
        return None


def shown(seconds: int) -> str:
    """Formats a Unix time in the local time zone. 0 means unknown."""
    if not seconds:
        return "at an unknown time"
    return f"{datetime.fromtimestamp(seconds):%Y-%m-%d %H:%M:%S}"

"""Points in the history, as the command line names them: revisions, times, or how long ago."""

from datetime import datetime, timedelta
from typing import Final

from rusd.cli.ctl.errors import bad_arguments
from rusd.cli.ctl.flags import MOMENT
from rusd.config.go_literals import parse_days
from rusd.pb import insight_pb2 as pb

_YESTERDAY: Final = "yesterday"


def moment(text: str, now: datetime | None = None) -> pb.Moment:
    """Return the moment that a flag names; raise Exit if it names none, or one after `now`."""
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
    """Return the time that `text` names. Without a year or a date, it is the last such time."""
    if text.startswith(_YESTERDAY):
        time = text.removeprefix(_YESTERDAY).strip() or f"{now:%H:%M:%S}"
        text = f"{now - timedelta(days=1):%Y-%m-%d}T{time}"
    found = _read(text)
    if found is not None:
        return found
    last_days = (f"{now + timedelta(days=each):%Y-%m-%d}T" for each in (1, 0, -1))
    # Tomorrow, because the text may name a time zone where it has begun.
    for missing in (f"{now.year}-", f"{now.year - 1}-", *last_days):
        found = _read(missing + text)
        if found is not None and found <= now:
            return found
    raise bad_arguments(f"{text!r} is not {MOMENT}")


def _read(text: str) -> datetime | None:
    """Return a time in ISO 8601, in this machine's time zone unless it names another."""
    try:
        return datetime.fromisoformat(text).astimezone()
    except ValueError:
        return None


def shown(seconds: int) -> str:
    """Return a time in the machine's time zone."""
    if not seconds:
        return "at an unknown time"
    return f"{datetime.fromtimestamp(seconds):%Y-%m-%d %H:%M:%S}"

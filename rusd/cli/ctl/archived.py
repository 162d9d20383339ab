"""What the members say of their archive."""

import time
from collections.abc import Iterator

from rusd.cli.ctl.session import Session
from rusd.cli.ctl.upgrade import MEMBERS
from rusd.cli.table import human
from rusd.pb.overview_pb2 import MembersRequest
from rusd.upkeep.diagnostics import Check


def archive_lines(session: Session) -> Iterator[str]:
    """Yield a line for each archive: there is one, or none. Raise Failure."""
    for member in session.client.call(MEMBERS, MembersRequest()).members:
        if member.report.HasField("archive"):
            found = member.report.archive
            until, since = (time.time() - each for each in (found.complete_until, found.since))
            yield (
                f"{found.url}: "
                + (
                    f"complete until {span(until)} ago; "
                    if found.complete_until
                    else "incomplete; "
                )
                + (f"reaches back {span(since)}; " if found.since else "begins now; ")
                + human(found.size)
            )
            for each in member.report.findings:
                if each.check == Check.BACKUP:
                    yield f"{each.message}. {each.remedy}."


def span(seconds: float) -> str:
    """Return a time span, for people."""
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"

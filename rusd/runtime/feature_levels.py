"""Feature levels: what members of several releases may write for each other.

A cluster has one feature level, a number in its replicated state. A release knows all levels up to
its own, `LEVEL`. What has come with a higher level than the cluster's is not written: so an older
release never meets it, and can be started again on the same data. The level is raised, by an entry
of the log, when all members know the higher one (`rusd.membership.upgrade_finalizer`).

`SINCE` has a line for all that is new since the first release. The line is enough for a new entry
kind: the proposer rejects it below its level. Code that adds anything else, such as a request
field, a peer message or a row, must check the cluster's level first (`Level.has`).
"""

from collections.abc import Mapping
from typing import Final

LEVEL: Final = 2
"""The highest feature level that this release knows."""

RELEASES: Final = {1: "0.1.0", 2: "0.2.0"}
"""The first release that knows each level."""

_HARMLESS: Final = 1
"""For what may be written at any level: an older release ignores it, or never gets it."""

SINCE: Final[Mapping[str, int]] = {
    "row logged": 2,  # without it, a member whose tables are ahead of its log does not start
    "row level": _HARMLESS,  # a cluster of an older release has none
    "entry ARCHIVE": 2,
    "row archive/": 2,
    "row journal/": 2,  # written while the row archive/settings exists
    "call ARCHIVE_FLAGS": _HARMLESS,
    "call ARCHIVE_STATUS": _HARMLESS,
    "entry LEVEL": _HARMLESS,  # written when all members know it
    "call PREPARE": _HARMLESS,  # an older member answers that it knows no such method
    "call REJOIN": _HARMLESS,  # as above
    "call TOKEN": _HARMLESS,
    "snapshot refusal CORRUPT": _HARMLESS,  # an older member logs it with the reason
    "call PROBE": _HARMLESS,
    "call REPLACE": _HARMLESS,
    "raft entry EPOCH": 2,
    "row epoch/": 2,
    "refusal HISTORY_CONFLICT": _HARMLESS,  # an older member logs its text
    # An older member ignores these. Below level 2 there are no epochs, so they are empty anyway.
    "field rusdpeer.Hello.position": _HARMLESS,
    "field rusdpeer.Welcome.position": _HARMLESS,
    "field rusdpeer.Message.epoch": _HARMLESS,
    "field rusdpeer.Position.index": _HARMLESS,
    "field rusdpeer.Position.epoch": _HARMLESS,
    "field rusdpeer.Position.incarnation": _HARMLESS,
    "frame LEND": 2,  # sent to a member whose hello tells this level
    "purpose LENT": 2,  # for a member that has sent that frame
    "field rusdpeer.Hello.level": _HARMLESS,
    "field rusdpeer.Welcome.level": _HARMLESS,
}
"""The first level of each new part, by its sort and name."""


def later_than(level: int, sort: str) -> frozenset[str]:
    """The names of one sort ("entry", "field", "message") that need a higher level."""
    return frozenset(
        name.removeprefix(f"{sort} ")
        for name, since in SINCE.items()
        if since > level and name.startswith(f"{sort} ")
    )


def release_for(level: int) -> str:
    """The release that a member needs for a level, for messages."""
    return f"rusd {RELEASES[level]} or later" if level in RELEASES else "a later rusd"

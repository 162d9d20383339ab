"""Feature levels, rusd's analogue of etcd's cluster version. The level limits what members may
write to the Raft log, to disk and to each other while they run different versions.

A cluster has one feature level, a number in its replicated state. Each version supports all levels
up to its own, `MAX_FEATURE_LEVEL`. Nothing that belongs to a higher level than the cluster's is
written, so a member can be rolled back to the previous version on the same data. A log entry raises
the level once all members support the higher one (`rusd.membership.upgrade_finalizer`).

`FEATURE_MIN_LEVELS` lists everything that was added after the first release. For a new entry kind
that is enough: the proposer rejects it below its level. Code that adds anything else, such as a
request field, a peer message or a row, must check the cluster's level first (`FeatureLevel.has`).
"""

from collections.abc import Mapping
from typing import Final

MAX_FEATURE_LEVEL: Final = 2
"""The highest feature level (the analogue of etcd's cluster version) that this version of rusd
supports.
"""

RELEASE_BY_LEVEL: Final = {1: "0.1.0", 2: "0.2.0"}
"""The first release that supports each feature level."""

_ANY_LEVEL: Final = 1
"""The lowest feature level. It is given to features that are safe in any mixed-version cluster,
because older versions ignore them or never receive them.
"""

FEATURE_MIN_LEVELS: Final[Mapping[str, int]] = {
    "row logged": 2,  # without it, a member whose tables are ahead of its log does not start
    "row level": _ANY_LEVEL,  # a cluster of an older release has none
    "entry ARCHIVE": 2,
    "row archive/": 2,
    "entry STANDBY": 2,
    "row standby/state": 2,
    "row standby/seed/": 2,
    "row journal/": 2,  # written while the row archive/settings exists
    "call ARCHIVE_FLAGS": _ANY_LEVEL,
    "call ARCHIVE_STATUS": _ANY_LEVEL,
    "entry LEVEL": _ANY_LEVEL,  # written when all members know it
    "call PREPARE": _ANY_LEVEL,  # an older member responds that the method is unknown
    "call REJOIN": _ANY_LEVEL,  # as above
    "call TOKEN": _ANY_LEVEL,
    "snapshot refusal CORRUPT": _ANY_LEVEL,  # an older member logs it with the reason
    "call PROBE": _ANY_LEVEL,
    "call REPLACE": _ANY_LEVEL,
    "raft entry EPOCH": 2,
    "row epoch/": 2,
    "refusal HISTORY_CONFLICT": _ANY_LEVEL,  # an older member logs its text
    # An older member ignores these. Below level 2 there are no epochs, so they are empty anyway.
    "field rusdpeer.Hello.position": _ANY_LEVEL,
    "field rusdpeer.Welcome.position": _ANY_LEVEL,
    "field rusdpeer.Message.epoch": _ANY_LEVEL,
    "field rusdpeer.Position.index": _ANY_LEVEL,
    "field rusdpeer.Position.epoch": _ANY_LEVEL,
    "field rusdpeer.Position.incarnation": _ANY_LEVEL,
    "frame LEND": 2,  # sent only to a member whose hello reports this level
    "purpose LENT": 2,  # for a member that has sent that frame
    "field rusdpeer.Hello.level": _ANY_LEVEL,
    "field rusdpeer.Welcome.level": _ANY_LEVEL,
    "field etcdserverpb.Member.isReadReplica": 2,  # an older member would promote the learner
    "change PROMOTE_READ_REPLICA": 2,  # written only by a read replica
}
"""The cluster feature level that is required to use each log entry kind, database row, peer RPC or
message field added since rusd 0.1.0. A key is a category and a name, as in "entry ARCHIVE".
"""


def features_above_level(level: int, category: str) -> frozenset[str]:
    """Returns the names of the features that a cluster at feature level `level` may not use yet,
    within one category of `FEATURE_MIN_LEVELS`, such as "entry" for log entry kinds.
    """
    return frozenset(
        name.removeprefix(f"{category} ")
        for name, since in FEATURE_MIN_LEVELS.items()
        if since > level and name.startswith(f"{category} ")
    )


def release_for_level(level: int) -> str:
    """Describes the release that a member needs for a feature level, for error messages."""
    return (
        f"rusd {RELEASE_BY_LEVEL[level]} or later" if level in RELEASE_BY_LEVEL else "a later rusd"
    )

"""Chooses the revision at which a cluster continues after a recovery that may have lost writes.

The problem. Clients have seen the revisions of the lost writes. If the cluster used them again, a
watch would silently miss changes, and a fencing token would fall. So the cluster skips ahead, and
marks all earlier revisions as compacted. A fixed amount is not enough: a second restore of the same
snapshot would reuse the revisions of the first.

The model. The cluster skips to the *clock revision*, which grows faster than any cluster writes. So
it exceeds every revision of every earlier recovery, without a record of those. One member reads its
clock, and the log carries the result, so all members agree:

* A restore leaves `PENDING_BUMP_ROW` in the data. The first leader puts the revision into the ID of
  its epoch, whose entry precedes every request. Applying that entry deletes the row.
* `--force-new-cluster` and `rusd conflict resolve` log it as `Resolution.min_revision`.
* The forced promotion of a standby logs it with the change of role.

A bump cannot be undone, so code that reads the clock first asks `clock_problem`. A restored member
with a wrong clock does not campaign, and follows a member with a right one if there is any.

Example. A snapshot at revision 20 is restored on 1 January 2027 at noon, and the cluster continues
at 12,623,040,000,000. A second restore a minute later continues 12 million revisions higher.

The revision has 14 digits until 2040, which a floating-point number holds exactly. The auth
revision skips ahead too, or a JWT from the discarded history would outlive a change of password.
"""

import struct
from dataclasses import dataclass
from random import Random
from typing import Final

from rocksdict import Rdict

from rusd.mvcc.store.backend import get
from rusd.mvcc.store.encoding import U64
from rusd.raft.history import EPOCH_ID_BYTES
from rusd.runtime import replicated_rules as rules
from rusd.runtime.time_format import format_utc_time

PENDING_BUMP_ROW: Final = b"pending_bump"
"""The state table row of a restored cluster that has yet to bump its revision.

Its value is a `PendingBump`. Members that were restored at different times may have different
values, so applying an entry depends only on the row's presence.
"""

BUMP_NOTICE: Final = (
    "The revision is bumped to 14 digits and the history is compacted, so that clients reload. "
    "That cannot be undone, and breaks programs that keep revisions in 32 bits. "
    "For those, pass --bump-revision=N, which adds only N."
)
"""What each recovery command says before it bumps the revision by the clock."""
MAX_FIXED_BUMP: Final = 1 << 60
"""The highest value of --bump-revision. It leaves room below 2^63 for further recoveries."""

_CLOCK_ORIGIN_S: Final = 1_735_689_600
"""The Unix time at which the clock revision is 0: the start of 2025."""
_CLOCK_REVISIONS_PER_S: Final = 200_000
"""The rate of the clock revision. It keeps revisions within 14 digits until 2040, and so exact in
clients that handle them as floating-point numbers.
"""
_BUMPING_EPOCH_ID: Final = struct.Struct(">8sq")
"""The ID of a restored cluster's first epoch: random bytes, and the revision to skip to."""
_MAX_RELEASE_AGE_YEARS: Final = 10
"""How long after the release a clock is believed. A bump by a clock in the future puts the revision
above those of all recoveries until that time, and from late 2040 on gives it 15 digits.
"""
_YEAR_S: Final = 365.25 * 86_400


@dataclass(frozen=True, slots=True)
class PendingBump:
    """What a restore knew about the cluster that it replaces."""

    highest_seen: int
    """The highest revision that clients are known to have seen."""
    saved_at: int
    """The Unix time of the backup; 0 if it is unknown."""

    def encode(self) -> bytes:
        """Returns the value of `PENDING_BUMP_ROW`."""
        return U64.pack(self.highest_seen) + U64.pack(self.saved_at)


def read_pending_bump(state: Rdict) -> PendingBump | None:
    """Returns the bump that a restore has left in the state table `state`, if it is still due."""
    row = get(state, PENDING_BUMP_ROW)
    if row is None:
        return None
    # A restore at feature level 2 stored no time.
    return PendingBump(U64.unpack_from(row)[0], int.from_bytes(row[U64.size :], "big"))


def clock_problem(unix_time: float, release_time: float, saved_at: int = 0) -> str:
    """Returns why a clock that shows `unix_time` must not choose a revision, or "" if it may.

    `release_time` is the Unix time of this version's release, and `saved_at` that of the backup.
    """
    # Safety: a clock that is behind may choose revisions that clients have already seen.
    if unix_time < release_time:
        reason = f"before this version's release, {format_utc_time(release_time)}"
    elif unix_time < saved_at:
        reason = f"before the backup was made, {format_utc_time(saved_at)}"
    elif unix_time > release_time + _MAX_RELEASE_AGE_YEARS * _YEAR_S:
        reason = f"more than {_MAX_RELEASE_AGE_YEARS} years after this version's release"
    else:
        return ""
    return f"the revision bump needs the time, and this member's clock is wrong: it is {reason}"


def pending_bump_problem(state: Rdict, unix_time: float, release_time: float) -> str:
    """Returns the `clock_problem` of a restored member that has yet to bump, or ""."""
    pending = read_pending_bump(state)
    return "" if pending is None else clock_problem(unix_time, release_time, pending.saved_at)


def choose_revision(highest_seen: int, unix_time: float) -> int:
    """Returns the revision at which to continue after a recovery at `unix_time`, given the highest
    revision that clients are known to have seen.
    """
    clock_revision = int((unix_time - _CLOCK_ORIGIN_S) * _CLOCK_REVISIONS_PER_S)
    return bumped_revision(highest_seen, clock_revision)


def bumped_revision(revision: int, min_revision: int) -> int:
    """Returns the revision to which a store at `revision` skips. That is `min_revision`, unless the
    store has already reached it, as when the clock is wrong.
    """
    return min_revision if min_revision > revision else revision + rules.FALLBACK_BUMP_REVISIONS


def new_epoch_id(state: Rdict, random: Random, unix_time: float, revision: int = 0) -> bytes:
    """Returns the ID for an epoch that a member with the state table `state` begins. A pending bump
    goes to `revision` if the operator has chosen one.

    A member without `PENDING_BUMP_ROW` has applied an epoch since the restore. So the first epoch
    of any log was begun by a member that had the row, and its ID contains a revision.
    """
    id_ = random.randbytes(EPOCH_ID_BYTES)
    pending = read_pending_bump(state)
    if pending is None:
        return id_
    return _BUMPING_EPOCH_ID.pack(id_, revision or choose_revision(pending.highest_seen, unix_time))


def revision_in_epoch_id(id_: bytes) -> int:
    """Returns the revision that `new_epoch_id` has put into a restored cluster's first epoch."""
    revision: int = _BUMPING_EPOCH_ID.unpack(id_)[1]
    return revision

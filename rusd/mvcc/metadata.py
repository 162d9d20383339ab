"""A keyspace's revisions and its place in the log, and the rows of the state table with them."""

from struct import Struct
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.encoding import U64

APPLIED: Final = Struct(">QQQ")
LOGGED: Final = Struct(">QQ")
APPLIED_ROW, REVISION_ROW, COMPACTED_ROW, SWEPT_ROW = (
    b"applied",
    b"revision",
    b"compacted",
    b"swept",
)
LOGGED_ROW: Final = b"logged"
"""Only while the tables are ahead of the member's own log: a `Logged`."""

NEVER_COMPACTED: Final = -1
"""The compacted revision of a keyspace that was not compacted yet, as etcd reports it."""


class LogExtent(NamedTuple):
    """How much of the log the tables hold: all entries up to `position`, whose term is `term`, and
    the first `requests` requests of the next entry.
    """

    term: int = 0
    position: int = 0
    requests: int = 0


class Logged(NamedTuple):
    """How far the member's log was on disk when it applied an entry that was not."""

    up_to: int
    term: int
    """Of that entry."""


class Marks(NamedTuple):
    """A keyspace's revisions and its place in the log."""

    revision: int = 1
    compacted: int = NEVER_COMPACTED
    swept: int = NEVER_COMPACTED
    """The last compacted revision whose old rows are all removed from the tables."""
    log_extent: LogExtent = LogExtent()

    def rows(self) -> list[tuple[bytes, bytes]]:
        """The state rows, for a keyspace that is made from a backup."""
        numbers = zip((REVISION_ROW, COMPACTED_ROW, SWEPT_ROW), self[:3], strict=True)
        return [
            *((name, U64.pack(number)) for name, number in numbers if number >= 0),
            (APPLIED_ROW, APPLIED.pack(*self.log_extent)),
        ]


def marks_in(state: Rdict) -> Marks:
    """The marks of the keyspace that a state table belongs to."""
    revision, compacted, swept = (
        U64.unpack(row)[0] if (row := state.get(name)) else default
        for name, default in (
            (REVISION_ROW, 1),
            (COMPACTED_ROW, NEVER_COMPACTED),
            (SWEPT_ROW, NEVER_COMPACTED),
        )
    )
    return Marks(revision, compacted, swept, extent_in(state))


def logged_in(state: Rdict) -> Logged | None:
    """What the state table says of the member's log; None while that has all that is applied."""
    row: bytes | None = state.get(LOGGED_ROW)
    return None if row is None else Logged._make(LOGGED.unpack(row))


def extent_in(state: Rdict) -> LogExtent:
    """How much of the log a database holds, by its state table."""
    row: bytes | None = state.get(APPLIED_ROW)
    return LogExtent() if row is None else LogExtent._make(APPLIED.unpack(row))

"""A keyspace's revisions and consistent index, and the state table rows that store them."""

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
"""Holds a `DurableLogPosition`. Exists only while the backend is ahead of the member's WAL."""

NEVER_COMPACTED: Final = -1
"""The compacted revision of a keyspace that was not compacted yet, as etcd reports it."""


class LogExtent(NamedTuple):
    """How much of the Raft log the backend reflects, like etcd's consistent index.

    That is every entry up to `position`, whose term is `term`, and the first `requests` requests of
    the next entry.
    """

    term: int = 0
    position: int = 0
    requests: int = 0


class Logged(NamedTuple):
    """The last durable WAL entry at the time when the member applied an entry beyond it."""

    up_to: int
    term: int
    """The term of the entry at `last_index`."""


class Marks(NamedTuple):
    """A keyspace's current revision, compaction progress and consistent index."""

    revision: int = 1
    compacted: int = NEVER_COMPACTED
    swept: int = NEVER_COMPACTED
    """The last compacted revision whose physical compaction has finished."""
    log_extent: LogExtent = LogExtent()

    def rows(self) -> list[tuple[bytes, bytes]]:
        """Returns the state table rows that store this metadata, for restoring a backup."""
        numbers = zip((REVISION_ROW, COMPACTED_ROW, SWEPT_ROW), self[:3], strict=True)
        return [
            *((name, U64.pack(number)) for name, number in numbers if number >= 0),
            (APPLIED_ROW, APPLIED.pack(*self.log_extent)),
        ]


def marks_in(state: Rdict) -> Marks:
    """Reads a keyspace's metadata from its state table."""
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
    """Reads the durable WAL position from a state table; None if every applied entry is durable."""
    row: bytes | None = state.get(LOGGED_ROW)
    return None if row is None else Logged._make(LOGGED.unpack(row))


def extent_in(state: Rdict) -> LogExtent:
    """Reads the consistent index from a state table."""
    row: bytes | None = state.get(APPLIED_ROW)
    return LogExtent() if row is None else LogExtent._make(APPLIED.unpack(row))

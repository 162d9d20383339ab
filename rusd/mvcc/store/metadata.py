"""A keyspace's revisions and consistent index, and the state table rows that store them."""

from struct import Struct
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.store.backend import get
from rusd.mvcc.store.encoding import U64

CONSISTENT_INDEX_STRUCT: Final = Struct(">QQQ")
DURABLE_LOG_POSITION_STRUCT: Final = Struct(">QQ")
CONSISTENT_INDEX_ROW = b"applied"
REVISION_ROW = b"revision"
COMPACTED_ROW = b"compacted"
PHYSICALLY_COMPACTED_ROW = b"swept"
COMPACTION_TARGET_ROW: Final = b"sweeping"
"""The name of the row with the revision up to which an unfinished physical compaction may have
deleted events. Releases before feature level 3 do not write it.
"""
TOTALS_ROW: Final = b"totals"
TOTALS_STRUCT: Final = Struct(">qqq")
"""The number of live keys, the bytes of those keys and their values, and the number of leases."""
IMPORTED_REVISION_ROW: Final = b"imported"
SETTING_ROW_PREFIX: Final = b"setting/"
"""Followed by its name, the row of one of the cluster's settings (`rusd.Setting`)."""
DURABLE_LOG_POSITION_ROW: Final = b"logged"
"""The name of the row that stores the last log entry fsynced to this member's WAL.

The row exists only while the member has applied entries that it has not fsynced yet.
"""

NEVER_COMPACTED: Final = -1
"""The compacted revision of a keyspace that was not compacted yet, as etcd reports it."""


class ConsistentIndex(NamedTuple):
    """How much of the Raft log the backend reflects, like etcd's consistent index.

    That is every entry up to `log_index`, whose term is `term`, and the first `requests` requests
    of the next entry.
    """

    term: int = 0
    log_index: int = 0
    requests: int = 0


class DurableLogPosition(NamedTuple):
    """How far a member's WAL is fsynced, and which term the backend has reached beyond that.

    It is stored in the backend while the member applies committed entries ahead of its own fsync.
    """

    last_index: int
    """The index of the last entry that was fsynced to the WAL."""
    term: int
    """The term of the entry that was being applied, which comes after `last_index`."""


class StoreMetadata(NamedTuple):
    """A keyspace's current revision, compaction progress and consistent index."""

    revision: int = 1
    compacted_revision: int = NEVER_COMPACTED
    physically_compacted_revision: int = NEVER_COMPACTED
    """The last compacted revision whose physical compaction has finished."""
    consistent_index: ConsistentIndex = ConsistentIndex()

    def rows(self) -> list[tuple[bytes, bytes]]:
        """Returns the state table rows that store this metadata, for restoring a backup."""
        numbers = zip(
            (REVISION_ROW, COMPACTED_ROW, PHYSICALLY_COMPACTED_ROW), self[:3], strict=True
        )
        return [
            *((name, U64.pack(number)) for name, number in numbers if number >= 0),
            (CONSISTENT_INDEX_ROW, CONSISTENT_INDEX_STRUCT.pack(*self.consistent_index)),
        ]


def read_store_metadata(state: Rdict) -> StoreMetadata:
    """Reads a keyspace's metadata from its state table."""
    revision, compacted, physically_compacted = (
        U64.unpack(row)[0] if (row := get(state, name)) else default
        for name, default in (
            (REVISION_ROW, 1),
            (COMPACTED_ROW, NEVER_COMPACTED),
            (PHYSICALLY_COMPACTED_ROW, NEVER_COMPACTED),
        )
    )
    return StoreMetadata(revision, compacted, physically_compacted, read_consistent_index(state))


def read_durable_log_position(state: Rdict) -> DurableLogPosition | None:
    """Reads the last fsynced log position, which the backend stores while it is ahead of the WAL.

    Returns None if every applied entry was fsynced.
    """
    row = get(state, DURABLE_LOG_POSITION_ROW)
    return (
        None if row is None else DurableLogPosition._make(DURABLE_LOG_POSITION_STRUCT.unpack(row))
    )


def read_consistent_index(state: Rdict) -> ConsistentIndex:
    """Reads the consistent index from a state table."""
    row = get(state, CONSISTENT_INDEX_ROW)
    return (
        ConsistentIndex()
        if row is None
        else ConsistentIndex._make(CONSISTENT_INDEX_STRUCT.unpack(row))
    )

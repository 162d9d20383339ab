"""Records which user wrote each revision, while auth is enabled.

A state table row is written only when the user changes. It is keyed by the first revision that it
applies to, and covers all revisions up to the next row.
"""

from typing import Final

from rocksdict import Rdict

from rusd.mvcc.store.backend import scan_reverse
from rusd.mvcc.store.encoding import U64
from rusd.mvcc.store.keyspace import Keyspace
from rusd.runtime import replicated_rules as rules

AUTHOR_ROW_PREFIX: Final = b"writer/"


def author_of(state: Rdict, revision: int) -> str:
    """Returns the name of the user who wrote `revision`, or an empty string if it is unknown."""
    return _author_row_at(state, revision)[1]


def latest_author_row(state: Rdict) -> tuple[bytes, bytes] | None:
    """Returns the name and value of the newest state table row that records which user wrote a
    revision, or None if there is none.
    """
    name, user = _author_row_at(state, 2**64 - 1)
    return (name, user.encode()) if name else None


def _author_row_at(state: Rdict, revision: int) -> tuple[bytes, str]:
    """Finds the state table row that records who wrote `revision`. Returns its name and the user,
    or two empty values if there is none.
    """
    for name, user in scan_reverse(
        state, AUTHOR_ROW_PREFIX, AUTHOR_ROW_PREFIX + U64.pack(revision)
    ):
        return name, user.decode()
    return b"", ""


class RevisionAuthors:
    """Records the author of new revisions in the state table as requests are applied."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self.reload()

    def reload(self) -> None:
        """Rereads from the backend which user the latest revisions are attributed to, for example
        after a rollback or a snapshot.
        """
        self._user = _author_row_at(self._keyspace.backend.state, 2**64 - 1)[1]

    def record(self, user: str) -> None:
        """Records `user` as the author of the following revisions. An empty name means unknown."""
        if user != self._user:
            self._user = user
            name = AUTHOR_ROW_PREFIX + U64.pack(self._keyspace.revision + 1)
            self._keyspace.set_state_row(name, user.encode())

    def prune(self) -> None:
        """Deletes the records of who wrote revisions more than `RETAINED_AUTHOR_REVISIONS` below
        the compacted revision.

        Call it after a compaction.
        """
        oldest = max(0, self._keyspace.compacted_revision - rules.RETAINED_AUTHOR_REVISIONS)
        name, _ = _author_row_at(self._keyspace.backend.state, oldest)
        if name:
            self._keyspace.delete_state_rows(AUTHOR_ROW_PREFIX, name)

"""Records which user wrote each revision, while auth is enabled.

Each state row names the author of all revisions from its own up to that of the next row.
"""

from typing import Final

from rocksdict import Rdict

from rusd.mvcc.backend import scan_reverse
from rusd.mvcc.encoding import U64
from rusd.mvcc.keyspace import Keyspace

AUTHOR_ROW_PREFIX: Final = b"writer/"
RETAINED_AUTHOR_REVISIONS: Final = 1_000_000
"""The number of revisions before the compaction revision whose authors are kept, because live keys
may be that old. Their rows take at most 30 MB.
"""


def author_of(state: Rdict, revision: int) -> str:
    """Returns the name of the user who wrote `revision`, or an empty string if it is unknown."""
    return _row_at(state, revision)[1]


def current_row(state: Rdict) -> tuple[bytes, bytes] | None:
    """Returns the name and value of the row for the current author, or None if there is none."""
    name, user = _row_at(state, 2**64 - 1)
    return (name, user.encode()) if name else None


def _row_at(state: Rdict, revision: int) -> tuple[bytes, str]:
    """Returns the name and the user of the row that covers `revision`; both are empty
    without one.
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
        """Reads the current author from the state table, discarding any unwritten change."""
        self._user = _row_at(self._keyspace.backend.state, 2**64 - 1)[1]

    def record(self, user: str) -> None:
        """Records `user` as the author of the following revisions. An empty name means unknown."""
        if user != self._user:
            self._user = user
            name = AUTHOR_ROW_PREFIX + U64.pack(self._keyspace.revision + 1)
            self._keyspace.set_state(name, user.encode())

    def prune(self) -> None:
        """Deletes the rows that are older than the retention limit. Call it after a compaction."""
        oldest = max(0, self._keyspace.compacted_revision - RETAINED_AUTHOR_REVISIONS)
        name, _ = _row_at(self._keyspace.backend.state, oldest)
        if name:
            self._keyspace.content.pending.batch.delete_range(AUTHOR_ROW_PREFIX, name)

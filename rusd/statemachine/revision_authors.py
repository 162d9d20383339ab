"""Which user wrote which revision, noted while auth is on: a row of the state table has the user
who made all revisions from its own up to the next row's.
"""

from typing import Final

from rocksdict import Rdict

from rusd.mvcc.backend import backwards
from rusd.mvcc.encoding import U64
from rusd.mvcc.keyspace import Keyspace

ROWS: Final = b"writer/"
KEPT: Final = 1_000_000
"""Number of revisions before the last compacted one whose writers stay known, as live keys may be
that old. Their rows take 30 MB at most."""


def writer_of(state: Rdict, revision: int) -> str:
    """The name of the user who made a revision; empty when that is not known."""
    return _at(state, revision)[1]


def current_row(state: Rdict) -> tuple[bytes, bytes] | None:
    """Returns name and value of the row that names the current writer, if there is one."""
    name, user = _at(state, 2**64 - 1)
    return (name, user.encode()) if name else None


def _at(state: Rdict, revision: int) -> tuple[bytes, str]:
    for name, user in backwards(state, ROWS, ROWS + U64.pack(revision)):
        return name, user.decode()
    return b"", ""


class Writers:
    """Notes the users as their requests are applied."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self.reload()

    def reload(self) -> None:
        """Forgets what is not in the tables."""
        self._user = _at(self._keyspace.tables.state, 2**64 - 1)[1]

    def note(self, user: str) -> None:
        """Notes who makes the revisions after the present one; an empty name stands for unknown."""
        if user != self._user:
            self._user = user
            name = ROWS + U64.pack(self._keyspace.revision + 1)
            self._keyspace.set_state(name, user.encode())

    def shorten(self) -> None:
        """Removes the rows that are too old, after a compaction."""
        oldest = max(0, self._keyspace.compacted - KEPT)
        name, _ = _at(self._keyspace.tables.state, oldest)
        if name:
            self._keyspace.content.unwritten.batch.delete_range(ROWS, name)

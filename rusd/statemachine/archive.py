"""The replicated state of the backup archive: its settings and its current timeline.

The values are opaque here; `protos/archive.proto` defines them.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from rusd.mvcc.backend import get
from rusd.mvcc.journal import Journal, delete_journal, mark_at
from rusd.mvcc.keyspace import Keyspace

SETTINGS_ROW: Final = b"archive/settings"
"""Exists while the cluster has an archive."""
TIMELINE_ROW: Final = b"archive/timeline"
_ROW_NAMES: Final = (SETTINGS_ROW, TIMELINE_ROW)


class ArchiveUpdate(NamedTuple):
    """A compare-and-swap on an archive state row. An empty value stands for an absent row."""

    name: bytes
    expected: bytes
    value: bytes

    def encode(self) -> bytes:
        """Returns the message of an ARCHIVE request."""
        head = bytes((_ROW_NAMES.index(self.name),)) + len(self.expected).to_bytes(4, "big")
        return head + self.expected + self.value

    @classmethod
    def decode(cls, message: bytes) -> "ArchiveUpdate":
        """Parses the message of an ARCHIVE request."""
        end = 5 + int.from_bytes(message[1:5], "big")
        return cls(_ROW_NAMES[message[0]], message[5:end], message[end:])


class ArchiveRows:
    """Holds the archive's state rows, and keeps the keyspace's journal enabled while settings
    exist.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self.values: dict[bytes, bytes] = {}
        """The value of each row by name; empty for an absent row."""
        self.on_change: list[Callable[[], None]] = []
        """Called while an entry is being applied, so a callback must not raise or change
        the state.
        """
        self.reload()

    def reload(self) -> None:
        """Reads the rows from the state table. Raises CorruptBackendError."""
        keyspace = self._keyspace
        state = keyspace.backend.state
        self.values = {name: get(state, name) or b"" for name in _ROW_NAMES}
        keyspace.journal = None
        if self.values[SETTINGS_ROW]:
            keyspace.journal = Journal(mark_at(state, keyspace.consistent_index.position))
        self._notify()

    def apply(self, update: ArchiveUpdate) -> None:
        """Sets a row, unless it has changed since the update was proposed."""
        if self.values[update.name] != update.expected:
            return
        keyspace = self._keyspace
        self.values[update.name] = update.value
        keyspace.set_state(update.name, update.value or None)
        if not self.values[SETTINGS_ROW]:
            keyspace.journal = None
            delete_journal(keyspace.content.pending.batch)
        elif keyspace.journal is None:
            keyspace.journal = Journal(None)
        self._notify()

    def _notify(self) -> None:
        for callback in self.on_change:
            callback()

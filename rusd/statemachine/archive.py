"""The replicated state of the backup archive: its settings, and the timeline (unbroken sequence of
backups) that is being written.

The values are opaque here; `protos/archive.proto` defines them.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from rusd.mvcc.store.backend import get
from rusd.mvcc.store.journal import Journal, mark_at
from rusd.mvcc.store.keyspace import Keyspace

SETTINGS_ROW: Final = b"archive/settings"
"""The name of the state table row with the backup archive's settings. The row exists only while
archiving is configured.
"""
TIMELINE_ROW: Final = b"archive/timeline"
_ROW_NAMES: Final = (SETTINGS_ROW, TIMELINE_ROW)


class ArchiveUpdate(NamedTuple):
    """A log request that sets the backup archive's replicated row `name` to `value`, if it still
    equals `expected`.

    An empty value stands for an absent row.
    """

    name: bytes
    expected: bytes
    value: bytes

    def encode(self) -> bytes:
        """Serializes the update as the payload of an ARCHIVE request in the Raft log."""
        head = bytes((_ROW_NAMES.index(self.name),)) + len(self.expected).to_bytes(4, "big")
        return head + self.expected + self.value

    @classmethod
    def decode(cls, message: bytes) -> "ArchiveUpdate":
        """Parses the payload of an ARCHIVE request in the Raft log."""
        end = 5 + int.from_bytes(message[1:5], "big")
        return cls(_ROW_NAMES[message[0]], message[5:end], message[end:])


class ArchiveRows:
    """The backup archive's replicated settings and state, cached from the state table.

    While archiving is configured, this class also keeps the keyspace's journal on, which records
    what each log entry changed.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self.values: dict[bytes, bytes] = {}
        """The current value of each of the backup archive's replicated rows, by row name. Empty for
        an absent row.
        """
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run when the backup archive's replicated rows are changed or reloaded.

        They run while a log entry is being applied, so they must not raise or change the replicated
        state.
        """
        self.reload()

    def reload(self) -> None:
        """Reads the rows from the state table. Raises CorruptBackendError."""
        keyspace = self._keyspace
        state = keyspace.backend.state
        self.values = {name: get(state, name) or b"" for name in _ROW_NAMES}
        keyspace.journal = None
        if self.values[SETTINGS_ROW]:
            keyspace.journal = Journal(
                mark_at(state, keyspace.consistent_index.log_index), keyspace.limits
            )
        self._notify()

    def apply(self, update: ArchiveUpdate) -> None:
        """Applies a compare-and-swap to one of the backup archive's rows. Does nothing if the row
        has changed since the update was proposed.
        """
        if self.values[update.name] != update.expected:
            return
        keyspace = self._keyspace
        self.values[update.name] = update.value
        keyspace.set_state_row(update.name, update.value or None)
        if not self.values[SETTINGS_ROW]:
            keyspace.journal = None
            keyspace.clear_journal()
        elif keyspace.journal is None:
            keyspace.journal = Journal(None, keyspace.limits)
        self._notify()

    def _notify(self) -> None:
        for callback in self.on_change:
            callback()

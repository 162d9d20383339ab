"""The journal: which log entry created which revision and changed which lease, user or role.

The events table has the history of keys, but no log indexes, and the state table has no history.
The journal adds both, so that any member can archive the changes since a given log entry. It is
part of the replicated state while the cluster has an archive.

===================================================== =============================================
key in the state table                                value
===================================================== =============================================
`journal/`, index (8), next revision (8), row's name  1 and the row's value, or empty for a deletion
`journal/`, index (8), 0xff                           revision (8), checksum (4)
===================================================== =============================================

Invariant: every applied entry since the oldest marked one has a mark (the second form). So a mark
at an index proves that the journal is complete from there on.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c
from rocksdict import Rdict, WriteBatch

from rusd.mvcc.backend import get, scan_without_snapshot
from rusd.mvcc.encoding import U64
from rusd.mvcc.metadata import COMPACTED_ROW

JOURNAL_PREFIX: Final = b"journal/"
_RETAINED_ENTRIES: Final = 250_000
"""How far a new leader can be ahead of the archive without leaving a gap. Takes a few MB."""
_TRUNCATION_STEP_ENTRIES: Final = 4096
_JOURNALED_PREFIXES: Final = (b"lease/", b"auth/", b"writer/", COMPACTED_ROW)
"""Prefixes of the rows that a restore needs."""
_MARK_SUFFIX: Final = b"\xff"
_MARK: Final = Struct(">QI")
_CHANGE_KEY: Final = Struct(">QQ")


class JournalMark(NamedTuple):
    """The journal record that ends a log entry, with the revision reached by then."""

    entry: int
    """The entry's log index."""
    revision: int
    checksum: int
    """CRC-32C of the data of all entries since the journal was started."""


class StateChange(NamedTuple):
    """A write to a row of the state table."""

    entry: int
    """The log index of the entry that made it."""
    next_revision: int
    """The first revision that was completed with or after it. Orders it among the events."""
    name: bytes
    value: bytes | None
    """None for a deletion."""


class Journal:
    """Adds journal rows to the batches that apply log entries."""

    def __init__(self, last: JournalMark | None) -> None:
        """`last` is the mark of the last applied entry; None starts a new journal."""
        self._checksum = 0 if last is None else last.checksum

    def add_change(
        self, batch: WriteBatch, index: int, next_revision: int, name: bytes, row: bytes | None
    ) -> None:
        """Records a write to the state table, if a restore needs that row."""
        if name.startswith(_JOURNALED_PREFIXES):
            key = JOURNAL_PREFIX + _CHANGE_KEY.pack(index, next_revision) + name
            batch.put(key, b"" if row is None else b"\x01" + row)

    def mark_entry(self, batch: WriteBatch, index: int, revision: int, data: bytes) -> None:
        """Records the end of the entry with `data`, and drops the oldest rows."""
        self._checksum = google_crc32c.extend(self._checksum, data)
        batch.put(_first_key(index) + _MARK_SUFFIX, _MARK.pack(revision, self._checksum))
        if index % _TRUNCATION_STEP_ENTRIES == 0 and index > _RETAINED_ENTRIES:
            end = index - _RETAINED_ENTRIES
            batch.delete_range(_first_key(max(0, end - _TRUNCATION_STEP_ENTRIES)), _first_key(end))


def delete_journal(batch: WriteBatch) -> None:
    """Deletes all journal rows."""
    batch.delete_range(JOURNAL_PREFIX, _first_key(2**64 - 1))


def mark_at(state: Rdict, index: int) -> JournalMark | None:
    """Returns an entry's mark; None if the journal lacks it. Raises CorruptBackendError."""
    row = get(state, _first_key(index) + _MARK_SUFFIX)
    if row is None:
        return None
    revision, checksum = _MARK.unpack(row)
    return JournalMark(index, revision, checksum)


def read_journal(state: Rdict, after: int, last: int) -> Iterator[JournalMark | StateChange]:
    """Returns the rows of the entries in (`after`, `last`] in log order, as they are now.

    Iterating raises CorruptBackendError.
    """
    return map(_decode, scan_without_snapshot(state, _first_key(after + 1), _first_key(last + 1)))


def _first_key(index: int) -> bytes:
    return JOURNAL_PREFIX + U64.pack(index)


def _decode(row: tuple[bytes, bytes]) -> JournalMark | StateChange:
    key, value = row[0][len(JOURNAL_PREFIX) :], row[1]
    if key[U64.size :] == _MARK_SUFFIX:
        revision, checksum = _MARK.unpack(value)
        return JournalMark(U64.unpack_from(key)[0], revision, checksum)
    index, next_revision = _CHANGE_KEY.unpack_from(key)
    return StateChange(index, next_revision, key[_CHANGE_KEY.size :], value[1:] if value else None)

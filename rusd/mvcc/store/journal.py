"""The backup journal, which records the revision and the lease and auth changes of each log entry.

The events table has the history of keys, but no log indexes, and the state table has no history.
The journal adds both, so that any member can archive the changes since a given log entry. It is
part of the replicated state while the cluster has an archive, but members may keep different
amounts of it.

===================================================== =============================================
key in the state table                                value
===================================================== =============================================
`journal/`, index (8), next revision (8), row's name  1 and the row's value, or empty for a deletion
`journal/`, index (8), 0xff                           revision (8), checksum (4)
===================================================== =============================================

Invariant: every applied entry since the oldest marked one has a mark, the end-of-entry record in
the second row above. So a mark at an index proves that the journal is complete from there on.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c
from rocksdict import Rdict, WriteBatch

from rusd.mvcc.store.backend import get, scan
from rusd.mvcc.store.encoding import U64
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.mvcc.store.metadata import COMPACTED_ROW, SETTING_ROW_PREFIX
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX

JOURNAL_PREFIX: Final = b"journal/"
_JOURNALED_PREFIXES: Final = (
    b"lease/",
    b"auth/",
    b"writer/",
    QUOTA_ROW_PREFIX,
    COMPACTED_ROW,
    SETTING_ROW_PREFIX,
)
"""Name prefixes of the state table rows whose changes are journaled for backups: leases, auth,
revision authors, prefix quotas and the compacted revision.
"""
_MARK_SUFFIX: Final = b"\xff"
_MARK_VALUE_STRUCT: Final = Struct(">QI")
_CHANGE_KEY_STRUCT: Final = Struct(">QQ")


class JournalMark(NamedTuple):
    """The journal's end-of-entry record: the index of an applied log entry, the keyspace revision
    after it, and a running checksum.
    """

    entry: int
    """The Raft log index of the applied entry."""
    revision: int
    checksum: int
    """The running CRC-32C over the payloads of all log entries, from the start of the journal
    through this entry.
    """


class HeldHistory(NamedTuple):
    """The position after which the archive has yet to read this member's history. Neither physical
    compaction nor the journal deletes anything after it.
    """

    entry: int
    """The Raft log index of the last archived entry."""
    revision: int


class StateChange(NamedTuple):
    """A journaled write or deletion of a row outside the keyspace, such as a lease, user
    or role.
    """

    entry: int
    """The Raft log index of the entry that changed the row."""
    next_revision: int
    """The keyspace revision at the time of the change, plus one.

    It orders the change among the key events: the change follows those of all lower revisions.
    """
    name: bytes
    value: bytes | None
    """The row's new value, or None if the row was deleted."""


class Journal:
    """Records, for continuous backup, the revision that each log entry reached and the leases,
    users and roles that it changed.

    The records go into the same RocksDB write batch as the entry's changes.
    """

    def __init__(self, last: JournalMark | None, limits: KeyspaceLimits) -> None:
        """Continues the journal after `last`, the record of the last applied log entry. None starts
        a new journal.
        """
        self._limits = limits
        self._checksum = 0 if last is None else last.checksum
        self._trimmed_index = 0

    def add_change(
        self, batch: WriteBatch, index: int, next_revision: int, name: bytes, row: bytes | None
    ) -> None:
        """Records in `batch` that log entry `index` set the state table row `name` to `row`, or
        deleted it if `row` is None.

        Rows that a restore from backup does not need are ignored.
        """
        if name.startswith(_JOURNALED_PREFIXES):
            key = JOURNAL_PREFIX + _CHANGE_KEY_STRUCT.pack(index, next_revision) + name
            batch.put(key, b"" if row is None else b"\x01" + row)

    def mark_entry(
        self, batch: WriteBatch, index: int, revision: int, data: bytes, held: HeldHistory | None
    ) -> None:
        """Records that log entry `index` is fully applied, and adds its payload `data` to the
        running checksum.

        Periodically deletes old journal rows, except those that are `held`.
        """
        self._checksum = google_crc32c.extend(self._checksum, data)
        batch.put(
            _entry_key_prefix(index) + _MARK_SUFFIX,
            _MARK_VALUE_STRUCT.pack(revision, self._checksum),
        )
        limits = self._limits
        if index % limits.journal_step_entries == 0 and index > limits.journal_entries:
            end = index - limits.journal_entries
            if held is not None:
                end = min(end, held.entry)
            if end > self._trimmed_index:
                batch.delete_range(_entry_key_prefix(self._trimmed_index), _entry_key_prefix(end))
                self._trimmed_index = end


def delete_journal(batch: WriteBatch) -> None:
    """Deletes all journal rows."""
    batch.delete_range(JOURNAL_PREFIX, _entry_key_prefix(2**64 - 1))


def mark_at(state: Rdict, index: int) -> JournalMark | None:
    """Returns the revision and checksum that the journal recorded at the end of log entry `index`,
    or None if it has no such record.

    Raises `BackendError`.
    """
    row = get(state, _entry_key_prefix(index) + _MARK_SUFFIX)
    if row is None:
        return None
    revision, checksum = _MARK_VALUE_STRUCT.unpack(row)
    return JournalMark(index, revision, checksum)


def read_journal(state: Rdict, after: int, last: int) -> Iterator[JournalMark | StateChange]:
    """Iterates in log order over the journal records of the log entries with `after` < index <=
    `last`.

    Later writes are not seen. The iterator raises `BackendError` if a row is unreadable.
    """
    return map(
        _decode_record,
        scan(state, _entry_key_prefix(after + 1), _entry_key_prefix(last + 1)),
    )


def _entry_key_prefix(index: int) -> bytes:
    return JOURNAL_PREFIX + U64.pack(index)


def _decode_record(row: tuple[bytes, bytes]) -> JournalMark | StateChange:
    key = row[0][len(JOURNAL_PREFIX) :]
    value = row[1]
    if key[U64.size :] == _MARK_SUFFIX:
        revision, checksum = _MARK_VALUE_STRUCT.unpack(value)
        return JournalMark(U64.unpack_from(key)[0], revision, checksum)
    index, next_revision = _CHANGE_KEY_STRUCT.unpack_from(key)
    return StateChange(
        index, next_revision, key[_CHANGE_KEY_STRUCT.size :], value[1:] if value else None
    )

"""Rebuilds a consistent keyspace from the readable rows of a corrupt backend, for salvage.

A key whose value is not provably the newest one is listed among the losses.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from rocksdict import ColumnFamily

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import (
    EVENTS_TABLE,
    HISTORY_TABLE,
    LATEST_TABLE,
    Backend,
    get,
    new_batch,
    scan,
)
from rusd.mvcc.store.consistency import are_events_linked, count_totals, mismatched_keys
from rusd.mvcc.store.encoding import (
    DELETE_EVENT_TAG,
    NO_REVISION,
    REVISION_BYTES,
    REVISION_STRUCT,
    U64,
    encode_kv,
    event_key,
)
from rusd.mvcc.store.metadata import (
    COMPACTED_ROW,
    PHYSICALLY_COMPACTED_ROW,
    REVISION_ROW,
    TOTALS_ROW,
    TOTALS_STRUCT,
    read_store_metadata,
)
from rusd.mvcc.store.read_view import decode_kv
from rusd.mvcc.store.rows import (
    HISTORY_SECTIONS,
    KEY_META_BYTES,
    KEY_META_STRUCT,
    history_row,
    lease_in_meta,
    pack_meta,
)
from rusd.runtime.steps import batched

_BATCH_ROWS: Final = 100


class Gap(Protocol):
    """An inclusive range of row keys in which writes or deletions may be missing."""

    @property
    def first(self) -> bytes: ...

    @property
    def last(self) -> bytes: ...


class TableReader(Protocol):
    """Reads one table of a corrupt backend. See `rusd.storage.salvage.SalvageReader`."""

    @property
    def gaps(self) -> Sequence[Gap]: ...

    def rows(self, advance: Callable[[int], object]) -> Iterator[tuple[bytes, bytes | None, bool]]:
        """Yields each row's key, its value or None, and whether that is certainly the newest."""

    def is_unverified(self, key: bytes) -> bool:
        """Returns whether corruption may hide a newer write or deletion of the row `key`."""

    def has_gap(self, first: bytes, last: bytes) -> bool:
        """Returns whether any row from `first` to `last`, inclusive, may be unreadable."""


class KeyspaceRepair:
    """Copies the readable rows of a corrupt backend into an empty one, and repairs its keys."""

    def __init__(
        self,
        tables: Backend,
        state_reader: TableReader,
        readers: Mapping[str, TableReader],
        losses: list[str],
        advance: Callable[[int], object],
    ) -> None:
        """Copies the rows into `tables`, and calls `advance` with the number of bytes read.

        `readers` has one for each of `KEY_TABLES`. The methods append a message to `losses` for
        everything that is, or may be, missing.
        """
        self._tables = tables
        self._losses = losses
        self.lost_values: dict[bytes, int] = {}
        """The mod revision of each key whose value was unreadable. The key has an empty placeholder
        value until `finish`.
        """
        self._unverified_latest: dict[bytes, bytes] = {}
        """The metadata of each key whose row in the `latest` table may be outdated, because newer
        data was unreadable. These rows are not copied.
        """
        self._state_reader = state_reader
        self._latest_reader = readers[LATEST_TABLE]
        self._events_reader = readers[EVENTS_TABLE]
        self._history_reader = readers[HISTORY_TABLE]
        for reader, family in (
            (state_reader, None),
            (self._latest_reader, tables.latest_family),
            (self._events_reader, tables.events_family),
            (self._history_reader, tables.history_family),
        ):
            self._write(family, self._rows_to_copy(reader, advance))
        self._has_lost_events = bool(self._events_reader.gaps)
        self._has_lost_metadata = any(
            map(state_reader.is_unverified, (REVISION_ROW, COMPACTED_ROW, PHYSICALLY_COMPACTED_ROW))
        )

    def _rows_to_copy(
        self, reader: TableReader, advance: Callable[[int], object]
    ) -> Iterator[tuple[bytes, bytes]]:
        for key, value, is_verified in reader.rows(advance):
            if value is not None and reader is self._latest_reader and not is_verified:
                self._unverified_latest[key] = value[:KEY_META_BYTES]
            elif value is not None:
                yield key, value

    @property
    def may_lack_keys(self) -> bool:
        """Whether keys may be missing altogether, as opposed to only their values."""
        return bool(self._latest_reader.gaps and self._events_reader.gaps)

    def repair(self, is_lease_gone: Callable[[int], bool]) -> None:
        """Repairs the revision and the live keys, so that a `Keyspace` can be opened on them.

        `is_lease_gone` returns whether the lease with an ID certainly does not exist.
        """
        self._repair_revision()
        if self._latest_reader.gaps:
            self._write(self._tables.latest_family, self._rebuilt_latest(is_lease_gone))
        if not self._has_lost_events and not are_events_linked(self._tables):
            self._reconcile_with_events(is_lease_gone)
        self._compare_copies()
        if self._has_lost_events:
            self._write(self._tables.latest_family, self._placeholder_rows())

    def attached_leases(self) -> set[int]:
        """Returns the IDs of the leases that live keys are attached to."""
        latest = scan(self._tables.latest, b"", None)
        return {lease_in_meta(row) for _, row in latest} - {0}

    def write_state_rows(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Sets rows of the state table by name. A value of None deletes its row."""
        self._write(None, changes)

    def finish(self) -> int:
        """Deletes the keys whose values are still lost, and compacts away the history if part of it
        is missing. Call it after the WAL replay. Returns the number of live keys.
        """
        tables = self._tables
        for key, revision in self.lost_values.items():
            if _main_revision(get(tables.latest, key) or b"") == revision:
                self._write(tables.latest_family, [(key, None)])
                self._losses.append(f"key {quote_key(key)}: its value of revision {revision}")
        if self._has_lost_events or self._has_lost_metadata:
            self._drop_history()
        # Delete the stored totals. They may still count lost keys, which would fail verification.
        self._write(None, [(TOTALS_ROW, None)])
        return sum(1 for _ in scan(tables.latest, b"", None))

    def _drop_history(self) -> None:
        tables = self._tables
        losses = self._losses
        revision = read_store_metadata(tables.state).revision
        losses += [
            f"events between revisions {_main_revision(gap.first)} and {_main_revision(gap.last)}"
            for gap in self._events_reader.gaps
        ]
        losses.append(f"the history: the snapshot is compacted at revision {revision}")
        live = {row[:REVISION_BYTES] for _, row in scan(tables.latest, b"", None)}
        old = (
            (position, None)
            for position, _ in scan(tables.events, b"", None)
            if position not in live
        )
        self._write(tables.events_family, old)
        small = (row for _, row in scan(tables.latest, b"", None) if len(row) > KEY_META_BYTES)
        events = ((row[:REVISION_BYTES], NO_REVISION + row[KEY_META_BYTES:]) for row in small)
        self._write(tables.events_family, events)
        self._write(
            None,
            [(COMPACTED_ROW, U64.pack(revision)), (PHYSICALLY_COMPACTED_ROW, U64.pack(revision))],
        )

    def _repair_revision(self) -> None:
        tables = self._tables
        if self._state_reader.is_unverified(REVISION_ROW) or not get(tables.state, REVISION_ROW):
            revision = max(
                read_store_metadata(tables.state).revision,
                max(
                    (_main_revision(position) for position, _ in scan(tables.events, b"", None)),
                    default=1,
                ),
                max((_main_revision(row) for _, row in scan(tables.latest, b"", None)), default=1),
            )
            self._write(None, [(REVISION_ROW, U64.pack(revision))])
            self._losses.append(f"the current revision: it was at least {revision}")

    def _rebuilt_latest(
        self, is_lease_gone: Callable[[int], bool]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Rebuilds the unreadable or possibly outdated rows of the `latest` table (each key's
        current value) from the MVCC events, and yields them. Keys whose current value cannot be
        proved are reported as lost.
        """
        tables = self._tables
        losses = self._losses
        metadata = read_store_metadata(tables.state)
        large_deletes = tombstone_blocks.read_handles(tables.state)
        newest: dict[bytes, tuple[bytes, bool]] = {}
        for position, row in tombstone_blocks.scan_events(
            tables.events, b"", REVISION_STRUCT.pack(metadata.revision + 1, 0)
        ):
            key = event_key(row[REVISION_BYTES:])
            if self._latest_reader.is_unverified(key):
                newest[key] = position, row[REVISION_BYTES] != DELETE_EVENT_TAG
        for key in sorted(newest.keys() | self._unverified_latest.keys()):
            position, is_put = newest.get(key, (NO_REVISION, False))
            indexed = self._unverified_latest.get(key, NO_REVISION)[:REVISION_BYTES]
            if (indexed > position and self._events_reader.has_gap(indexed, indexed)) or (
                is_put
                and self._may_be_replaced(key, position, metadata.compacted_revision, large_deletes)
            ):
                losses.append(
                    f"key {quote_key(key)}: it existed at revision "
                    f"{_main_revision(max(position, indexed))}; its latest value or its deletion "
                    "is unreadable"
                )
            elif is_put:
                yield key, self._latest_row(position, is_lease_gone)
        if self._events_reader.gaps:
            losses += [
                f"keys from {quote_key(gap.first)} to {quote_key(gap.last)} that were last written "
                "in a lost revision: their names are unknown"
                for gap in self._latest_reader.gaps
            ]

    def _latest_row(self, position: bytes, is_lease_gone: Callable[[int], bool]) -> bytes:
        """Returns the row of the `latest` table for the put at `position`."""
        item = (get(self._tables.events, position) or b"")[REVISION_BYTES:]
        kv = decode_kv(item)
        # A key that was restored from a snapshot may name a lease that no longer exists. Such a key
        # is kept without a lease.
        lease = 0 if is_lease_gone(kv.lease) else kv.lease
        return pack_meta(position, item, kv.create_revision, kv.version, lease) + item

    def _reconcile_with_events(self, is_lease_gone: Callable[[int], bool]) -> None:
        """Repairs and reports keys whose rows were lost although no checksum failed.

        The stored totals show whether the `latest` table is among the tables that lost rows.
        """
        tables = self._tables
        row = get(tables.state, TOTALS_ROW)
        is_counted = row and TOTALS_STRUCT.unpack(row)[:2] == count_totals(tables, 0)[:2]
        for key, listed, newest in mismatched_keys(tables):
            if newest > listed and (listed != NO_REVISION or not is_counted):
                self._write(tables.latest_family, [(key, self._latest_row(newest, is_lease_gone))])
            self._losses.append(
                f"key {quote_key(key)} differed from its history, and may be obsolete or missing"
            )
        self._has_lost_events = not are_events_linked(tables)

    def _compare_copies(self) -> None:
        """Reports the small values whose two copies differ."""
        for key, row in scan(self._tables.latest, b"", None):
            if len(row) > KEY_META_BYTES:
                event = get(self._tables.events, row[:REVISION_BYTES])
                if event and event[REVISION_BYTES:] != row[KEY_META_BYTES:]:
                    self._losses.append(f"key {quote_key(key)} had two values, and may be wrong")

    def _may_be_replaced(
        self,
        key: bytes,
        position: bytes,
        compacted: int,
        large_deletes: list[tombstone_blocks.BlockHandle],
    ) -> bool:
        """Returns whether `key` may have been overwritten or deleted after `position`, the revision
        of its newest readable event, by an event that is now unreadable.
        """
        may_be_compacted = self._has_lost_metadata or _main_revision(position) <= compacted
        if may_be_compacted and self._events_reader.is_unverified(position):
            # The event at `position` may be one that an MVCC compaction has already deleted, with
            # RocksDB's record of that deletion lost in a corrupt block. The same compaction may
            # have removed the event of a later delete of `key`. So the key may have been deleted
            # without a trace.
            return True
        if not any(gap.last > position for gap in self._events_reader.gaps):
            return False
        # Some events after `position` are unreadable, and one may have replaced this version. That
        # event would have left a row in `history`, or be an unreadable part of a large delete whose
        # range covers `key`. Return True if either exists, or if corruption may hide it.
        later_rows = [
            (history_row(section, key, position + b"\0"), history_row(section, key, b"\xff"))
            for section in HISTORY_SECTIONS
        ]
        return (
            any(self._history_reader.has_gap(*bounds) for bounds in later_rows)
            or any(next(scan(self._tables.history, *bounds), None) for bounds in later_rows)
            or bool(self._state_reader.gaps)
            or any(
                block.row > position
                and block.first_key <= key <= block.last_key
                and self._events_reader.is_unverified(block.row)
                for block in large_deletes
            )
        )

    def _placeholder_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields a placeholder row with an empty value for each live key whose value was stored
        only in an unreadable event, and records the key in `lost_values`.
        """
        for key, row in scan(self._tables.latest, b"", None):
            if (
                len(row) == KEY_META_BYTES
                and get(self._tables.events, row[:REVISION_BYTES]) is None
            ):
                self.lost_values[key] = _main_revision(row)
                mod, _, create, version, lease = KEY_META_STRUCT.unpack(row)
                yield key, row + encode_kv(key, create, mod, version, b"", lease)

    def _write(
        self, family: ColumnFamily | None, changes: Iterable[tuple[bytes, bytes | None]]
    ) -> None:
        """Writes the key-value pairs `changes` to the column family `family`, or to the state table
        if `family` is None. A value of None deletes its key.
        """
        for chunk in batched(changes, _BATCH_ROWS):
            batch = new_batch()
            for key, value in chunk:
                if value is None:
                    batch.delete(key, family)
                else:
                    batch.put(key, value, family)
            self._tables.write(batch)


def infer_table(value: bytes) -> str:
    """Infers the table of an ingested SST file, which does not record it, from a row's value."""
    if len(value) == REVISION_BYTES:
        return HISTORY_TABLE
    return EVENTS_TABLE if value and value[REVISION_BYTES] else LATEST_TABLE


def needs_range_deletions(table: str) -> bool:
    """Returns whether deleted keys reappear if a range deletion in `table` is unreadable.

    In the other tables, range deletions only remove rows that a snapshot file does not have.
    """
    return table == LATEST_TABLE


def quote_key(key: bytes) -> str:
    """Returns a key in quotes, with unprintable bytes escaped."""
    return repr(key)[1:]


def _main_revision(row: bytes) -> int:
    """Returns the main revision in the first 8 bytes of `row`, which is a key of the `events` table
    or a value of the `latest` table.
    """
    return int.from_bytes(row[: U64.size], "big")

"""The RocksDB backend of a keyspace, and read functions that detect corruption.

A table is a RocksDB column family; `rows` describes their layout. A read through this module
returns everything that was written or raises `CorruptBackendError`. It never ends early in silence.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, compress, count
from typing import Any, Final

from rocksdict import (
    ColumnFamily,
    Rdict,
    RdictIter,
    ReadOptions,
    Snapshot,
    WriteBatch,
    WriteOptions,
)

LATEST_TABLE = "latest"
EVENTS_TABLE = "events"
HISTORY_TABLE = "history"
KEY_TABLES: Final = (LATEST_TABLE, EVENTS_TABLE, HISTORY_TABLE)
"""The tables that hold keys and their history. Only this package interprets their rows."""


class CorruptBackendError(Exception):
    """The data on disk is corrupt. If RocksDB detected it, the message names the file."""


@dataclass(frozen=True, slots=True)
class Backend:
    """An open RocksDB database with its column families.

    `state` is the default column family, which holds small named rows such as metadata, leases and
    users.
    """

    state: Rdict
    latest: Rdict
    events: Rdict
    history: Rdict
    latest_family: ColumnFamily
    events_family: ColumnFamily
    history_family: ColumnFamily
    no_wal_options: WriteOptions

    @classmethod
    def from_db(cls, db: Rdict) -> "Backend":
        """Returns the backend for an open database that has the three column families."""
        no_wal_options: Any = WriteOptions()  # in the stubs, its attributes are methods
        no_wal_options.disable_wal = True
        return cls(
            db,
            db.get_column_family(LATEST_TABLE),
            db.get_column_family(EVENTS_TABLE),
            db.get_column_family(HISTORY_TABLE),
            db.get_column_family_handle(LATEST_TABLE),
            db.get_column_family_handle(EVENTS_TABLE),
            db.get_column_family_handle(HISTORY_TABLE),
            no_wal_options,
        )

    def by_name(self) -> dict[str, Rdict]:
        """Returns all column families, for their RocksDB options and statistics."""
        return {
            "state": self.state,
            LATEST_TABLE: self.latest,
            EVENTS_TABLE: self.events,
            HISTORY_TABLE: self.history,
        }

    def write(self, batch: WriteBatch) -> None:
        """Writes a batch to RocksDB atomically, bypassing RocksDB's own WAL.

        Changes that a crash loses are applied again from the Raft log.
        """
        self.state.write(batch, self.no_wal_options)


def new_batch() -> WriteBatch:
    """Returns an empty write batch for raw byte keys and values."""
    # raw mode; a keyword argument is slower
    return WriteBatch(True)  # noqa: FBT003


def get(table: Rdict, key: bytes) -> bytes | None:
    """Returns the value of a row, or None if it is missing. Raises `CorruptBackendError`."""
    try:
        value: bytes | None = table.get(key)
    except Exception as error:
        raise translate_error(error) from error
    return value


def get_many(table: Rdict, keys: list[bytes]) -> list[bytes | None]:
    """Returns the values of several rows, with None for each missing row.

    For sorted keys this is faster than one `get` per key. Raises `CorruptBackendError`.
    """
    try:
        found: Any = table.get(keys)  # type: ignore[arg-type]  # the stubs want a list of any keys
    except Exception as error:
        raise translate_error(error) from error
    return found  # type: ignore[no-any-return]  # a list of keys gives a list of values


def require_from_snapshot(snapshot: Snapshot, key: bytes) -> bytes:
    """Returns the value of a row that must exist in a snapshot. Raises `CorruptBackendError`."""
    try:
        value: bytes = snapshot[key]
    except Exception as error:
        raise translate_error(error) from error
    return value


def get_from_snapshot(snapshot: Snapshot, key: bytes) -> bytes | None:
    """Returns the value of a row in a snapshot, or None if it is missing.

    Raises `CorruptBackendError`.
    """
    try:
        value: bytes = snapshot[key]
    except Exception as error:
        if str(error) == "key not found":  # rocksdict has no error classes
            return None
        raise translate_error(error) from error
    return value


def translate_error(error: Exception) -> Exception:
    """Returns a `CorruptBackendError` if `error` is RocksDB's report of corruption, else `error`
    itself.
    """
    if isinstance(error, CorruptBackendError) or not str(error).startswith("Corruption"):
        return error
    return CorruptBackendError(str(error))


def scan(
    table: Rdict, start: bytes, end: bytes | None, *, fill_cache: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) in key order, as of the time of the call.

    Set `fill_cache` if the rows are likely to be read again soon. Raises `CorruptBackendError`.
    """
    options: Any = _bounded_options(end)  # the stubs lack the argument of `fill_cache`
    # Filling the block cache makes a long scan up to an eighth slower, and evicts the blocks of hot
    # keys.
    options.fill_cache(fill_cache)
    # Despite the snapshot, each iterator sees the table as of that iterator's creation.
    snapshot = table.snapshot()
    items: Any = snapshot.items(from_key=start, read_opt=options)
    # The snapshot is taken here: a generator would take it only at its first step.
    return _checked_scan(items, start, snapshot.iter, options)


def _checked_scan(
    items: Iterator[tuple[bytes, bytes]], start: bytes, new_cursor: Any, options: ReadOptions
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the rows of a RocksDB scan, then raises `CorruptBackendError` if the scan ended early
    at an unreadable block.

    rocksdict's iterators do not report such errors. They also point into the upper bound stored in
    `options`, so this generator keeps `options` alive.
    """
    last: tuple[bytes, bytes] | None = None
    for last in items:
        yield last
    cursor = new_cursor(options)
    cursor.seek(start if last is None else last[0])
    if last is not None and cursor.valid():
        cursor.next()
    _raise_if_cursor_failed(cursor)


def _raise_if_cursor_failed(cursor: RdictIter) -> None:
    """Raises `CorruptBackendError` if a cursor is invalid because of corruption."""
    if not cursor.valid():
        try:
            cursor.status()
        except Exception as error:
            raise translate_error(error) from error


def scan_prefix(table: Rdict, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates in key order over the rows whose key starts with `prefix`, which must end in a
    slash.

    Raises `CorruptBackendError`.
    """
    return scan(table, prefix, prefix[:-1] + b"0")


def scan_without_snapshot(table: Rdict, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) without taking a snapshot.

    Meant for frequent short reads: it is slower per row than `scan`, but releasing a snapshot makes
    RocksDB rewrite files. Raises `CorruptBackendError`.
    """
    cursor = table.iter()
    cursor.seek(start)
    return _iterate_forward(cursor, end)


def _iterate_forward(cursor: RdictIter, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    while cursor.valid() and (key := cursor.key()) < end:
        yield key, cursor.value()
        cursor.next()
    _raise_if_cursor_failed(cursor)


def scan_reverse(table: Rdict, start: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, last] in descending key order, as of the time of the call.

    Raises `CorruptBackendError`.
    """
    # No bound is set: given a lower bound, rocksdict 0.3.29 sets the upper bound instead.
    cursor = table.iter()
    cursor.seek_for_prev(last)
    return _iterate_backward(cursor, start)


def _iterate_backward(cursor: RdictIter, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    while cursor.valid() and (key := cursor.key()) >= start:
        yield key, cursor.value()
        cursor.prev()
    _raise_if_cursor_failed(cursor)


class Cursor:
    """A position in the rows [start, end) of a table, as of its creation. It begins at the first.
    Its methods raise `CorruptBackendError`.
    """

    def __init__(self, table: Rdict, start: bytes, end: bytes | None) -> None:
        self._options = _bounded_options(end)  # rocksdict's iterator points into them
        self._cursor = table.iter(self._options)
        self._cursor.seek(start)
        self._key: Any = self._cursor.key
        self._value: Any = self._cursor.value
        self._next: Any = self._cursor.next

    def key(self) -> bytes | None:
        """Returns the current row's key, or None after the last row."""
        key: bytes | None = self._key()
        if key is None:
            _raise_if_cursor_failed(self._cursor)
        return key

    def value(self) -> bytes:
        value: bytes = self._value()
        return value

    def value_or_none(self) -> bytes | None:
        """Returns None if there is no current row. Then `key` checks for corruption."""
        value: bytes | None = self._value()
        return value

    def next(self) -> None:
        self._next()

    def seek(self, key: bytes) -> None:
        """Moves to the first row at or after `key`."""
        self._cursor.seek(key)

    def advance(self, key: bytes) -> bytes | None:
        """Moves forward to the first row at or after `key`, and returns its key. That is fastest if
        it is the current row or the next.
        """
        found = self.key()
        if found is not None and found < key:
            self.next()
            found = self.key()
        if found is not None and found < key:
            self.seek(key)
            found = self.key()
        return found

    def require(self, key: bytes) -> bytes:
        """Returns the value of a row that must exist, and moves past it. That is fastest if it is
        the current row.
        """
        if self.key() != key:
            self.seek(key)
            if self.key() != key:
                raise CorruptBackendError(f"a table lacks the row {key.hex()}")
        value = self.value()
        self.next()
        return value


def scan_values(
    table: Rdict, start: bytes, end: bytes | None, expected_count: int
) -> Iterator[bytes]:
    """Iterates over the values in [start, end), as of the time of the call.

    Raises `CorruptBackendError` if there are fewer than `expected_count`.
    """
    options = _bounded_options(end)
    found = table.values(from_key=start, read_opt=options)
    counter = count(1)
    # Counting with itertools is free, unlike running Python code for each value.
    return chain(
        compress(found, counter), _check_row_count(counter, expected_count, table, start, options)
    )


def _check_row_count(
    counter: "count[int]", expected_count: int, table: Rdict, start: bytes, options: ReadOptions
) -> Iterator[bytes]:
    """Raises `CorruptBackendError` if a finished scan returned fewer than `expected_count` values.

    This generator yields nothing, and is chained after the scan. It also keeps `options` alive,
    because rocksdict's iterator points into them.
    """
    actual_count = next(counter) - 1
    if actual_count < expected_count:
        cursor = table.iter(options)
        cursor.seek(start)
        while cursor.valid():
            cursor.next()
        _raise_if_cursor_failed(cursor)
        raise CorruptBackendError(
            f"a table has only {actual_count} rows for {expected_count} indexed keys"
        )
    yield from ()


def _bounded_options(end: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if end is not None:
        options.set_iterate_upper_bound(end)
    return options

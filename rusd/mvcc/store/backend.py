"""The RocksDB backend of a keyspace. This module makes all reads, and gives their errors types.

A table is a RocksDB column family; `rows` describes their layout. A read returns everything that
was written or raises `BackendError`. rocksdict's own `items`, `keys` and `values` end silently at
an error, and only the cursor that hit an error reports it (decision 0018).
"""

import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, compress, count, islice
from operator import itemgetter
from typing import Any, Final

from rocksdict import (
    ColumnFamily,
    DbClosedError,
    Rdict,
    RdictIter,
    ReadOptions,
    Snapshot,
    WriteBatch,
    WriteOptions,
)

from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError

LATEST_TABLE = "latest"
EVENTS_TABLE = "events"
HISTORY_TABLE = "history"
KEY_TABLES: Final = (LATEST_TABLE, EVENTS_TABLE, HISTORY_TABLE)
"""The tables that hold keys and their history. Only this package interprets their rows."""
WRITE_STALL_POLL_INTERVAL_S: Final = 0.005
"""How long a writer waits after `Backend.is_write_stalled`. RocksDB reports no end of a stall."""
_READAHEAD_BYTES: Final = 64 << 10
"""How much a bulk read fetches beyond the block that it needs. One system call for each block of
8 KiB costs HashKV a sixth more CPU time.

The event loop waits for the whole read, so this stays below the 128 KiB that Linux itself reads
ahead by default.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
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
    no_wait_options: WriteOptions

    @classmethod
    def from_db(cls, db: Rdict) -> "Backend":
        """Returns the backend for an open database that has the three column families."""
        no_wal_options: Any = WriteOptions()  # in the stubs, its attributes are methods
        no_wal_options.disable_wal = True
        no_wait_options: Any = WriteOptions()
        no_wait_options.disable_wal = True
        no_wait_options.no_slowdown = True
        return cls(
            state=db,
            latest=db.get_column_family(LATEST_TABLE),
            events=db.get_column_family(EVENTS_TABLE),
            history=db.get_column_family(HISTORY_TABLE),
            latest_family=db.get_column_family_handle(LATEST_TABLE),
            events_family=db.get_column_family_handle(EVENTS_TABLE),
            history_family=db.get_column_family_handle(HISTORY_TABLE),
            no_wal_options=no_wal_options,
            no_wait_options=no_wait_options,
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

        Changes that a crash loses are applied again from the Raft log. Raises `BackendError`.
        """
        try:
            self.state.write(batch, self.no_wal_options)
        except Exception as error:
            raise translate_error(error) from error

    def is_write_stalled(self) -> bool:
        """Returns whether `write` would block until flushes or compactions have caught up. On the
        event loop, ask before each write. Raises `BackendError` if that work has failed.
        """
        # RocksDB delays a write by the size of the previous one, so an empty write takes the delay.
        # The real batch cannot be tried instead, because rocksdict consumes it even if it fails.
        try:
            self.state.write(new_batch(), self.no_wait_options)
        except Exception as error:
            if str(error) == "Result incomplete: Write stall":  # rocksdict has no error classes
                return True
            raise translate_error(error) from error
        return False


def new_batch() -> WriteBatch:
    """Returns an empty write batch for raw byte keys and values."""
    # raw mode; a keyword argument is slower
    return WriteBatch(True)  # noqa: FBT003


def get(table: Rdict, key: bytes) -> bytes | None:
    """Returns the value of a row, or None if it is missing. Raises `BackendError`."""
    try:
        value: bytes | None = table.get(key)
    except Exception as error:
        raise translate_error(error) from error
    return value


def get_many(table: Rdict, keys: list[bytes]) -> list[bytes | None]:
    """Returns the values of several rows, with None for each missing row.

    For sorted keys this is faster than one `get` per key. Raises `BackendError`.
    """
    try:
        found: Any = table.get(keys)  # type: ignore[arg-type]  # the stubs want a list of any keys
    except Exception as error:
        raise translate_error(error) from error
    return found  # type: ignore[no-any-return]  # a list of keys gives a list of values


def require_from_snapshot(snapshot: Snapshot, key: bytes) -> bytes:
    """Returns the value of a row that must exist in a snapshot. Raises `BackendError`."""
    try:
        value: bytes = snapshot[key]
    except Exception as error:
        if str(error) == "key not found":  # rocksdict has no error classes
            raise CorruptBackendError(f"a table lacks the row {key.hex()}") from None
        raise translate_error(error) from error
    return value


def is_in_memory(table: Rdict, key: bytes) -> bool:
    """Returns whether `get` would read no file. It is only a hint, and reads no file itself."""
    found: Any = table.key_may_exist(key, True)  # noqa: FBT003
    return not found[0] or found[1] is not None


def translate_error(error: Exception, prefix: str = "") -> Exception:
    """Returns the `BackendError` for an error of rocksdict, with `prefix` before its message.

    rocksdict raises a plain `Exception` with RocksDB's status. Any other type, such as MemoryError,
    is returned unchanged.
    """
    if type(error) is not Exception and not isinstance(error, DbClosedError):
        return error
    status = str(error)
    # While it opens a database, RocksDB reports some failed system calls as corruption. Of these,
    # only a missing file is.
    has_failed_call = "IO error" in status and os.strerror(errno.ENOENT) not in status
    if status.startswith("Corruption") and not has_failed_call:
        return CorruptBackendError(prefix + status)
    return BackendIOError(prefix + status)


def scan(
    table: Rdict, start: bytes, end: bytes | None, *, fill_cache: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) in key order, as of the time of the call.

    Set `fill_cache` if the rows are likely to be read again soon. Raises `BackendError`.
    """
    options: Any = _bounded_options(end)  # the stubs lack the argument of `fill_cache`
    # Filling the block cache makes a long scan up to an eighth slower, and evicts the blocks of hot
    # keys.
    options.fill_cache(fill_cache)
    # The cursor is created here: a generator would create it only at its first step.
    return _iterate_forward(_open_cursor(table, options), start, options)


def _open_cursor(table: Rdict, options: ReadOptions | None = None) -> RdictIter:
    try:
        return table.iter(options)
    except Exception as error:
        raise translate_error(error) from error


def _iterate_forward(
    cursor: RdictIter, start: bytes, _options: ReadOptions
) -> Iterator[tuple[bytes, bytes]]:
    """The cursor points into the upper bound in its `_options`, which this keeps alive."""
    cursor.seek(start)
    read_key: Any = cursor.key
    read_value: Any = cursor.value
    advance: Any = cursor.next
    while (key := read_key()) is not None:
        yield key, read_value()
        advance()
    # Safety: a read error looks like the end of the rows.
    _raise_if_cursor_failed(cursor)


def _raise_if_cursor_failed(cursor: RdictIter) -> None:
    """Raises `BackendError` if a cursor has stopped at an error."""
    try:
        cursor.status()
    except Exception as error:
        raise translate_error(error) from error


def scan_prefix(table: Rdict, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates in key order over the rows whose key starts with `prefix`, which must end in a
    slash.

    Raises `BackendError`.
    """
    return scan(table, prefix, prefix[:-1] + b"0")


def scan_reverse(table: Rdict, start: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, last] in descending key order, as of the time of the call.

    Raises `BackendError`.
    """
    # No bound is set: given a lower bound, rocksdict 0.3.29 sets the upper bound instead.
    cursor = _open_cursor(table)
    cursor.seek_for_prev(last)
    return _iterate_backward(cursor, start)


def _iterate_backward(cursor: RdictIter, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    while cursor.valid() and (key := cursor.key()) >= start:
        yield key, cursor.value()
        cursor.prev()
    _raise_if_cursor_failed(cursor)


class Cursor:
    """A position in the rows [start, end) of a table, as of its creation. It begins at the first,
    or without `start`, reads nothing before `seek`. Its methods raise `BackendError`.
    """

    def __init__(
        self, table: Rdict, start: bytes | None, end: bytes | None, *, is_bulk_read: bool = False
    ) -> None:
        """Set `is_bulk_read` for one forward pass over a whole table. The cursor then reads ahead,
        and does not evict the blocks of hot keys from the block cache.
        """
        self._options = _bounded_options(end)  # rocksdict's iterator points into them
        if is_bulk_read:
            options: Any = self._options  # the stubs lack the argument of `fill_cache`
            options.fill_cache(False)  # noqa: FBT003
            options.set_readahead_size(_READAHEAD_BYTES)
        self._cursor = _open_cursor(table, self._options)
        if start is not None:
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
        """Returns None if there is no current row. Then `key` checks for an error."""
        value: bytes | None = self._value()
        return value

    def values(self) -> Iterator[bytes]:
        """Yields the values from the current row on, without the cost of reading their keys."""
        while (value := self.value_or_none()) is not None:
            yield value
            self.next()
        # Safety: a read error looks like the end of the rows.
        _raise_if_cursor_failed(self._cursor)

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
        the current row or the next.
        """
        if self.advance(key) != key:
            self.seek(key)
            if self.key() != key:
                raise CorruptBackendError(f"a table lacks the row {key.hex()}")
        value = self.value()
        self.next()
        return value


def scan_values(
    table: Rdict, start: bytes, end: bytes | None, row_count: int | None
) -> Iterator[bytes]:
    """Iterates over the values in [start, end), as of the time of the call.

    `row_count` is the number of rows, or None if it is not known. Raises `BackendError`, also if
    there are fewer.
    """
    rows = scan(table, start, end, fill_cache=True)
    if row_count is None:
        return map(itemgetter(1), rows)
    # `values` takes a sixth less time than a cursor. It hides errors, but the count reveals them,
    # and counting with itertools is free.
    options = _bounded_options(end)
    counter = count(1)
    values = compress(table.values(from_key=start, read_opt=options), counter)
    return chain(values, _remaining_values(rows, counter, row_count, options))


def _remaining_values(
    rows: Iterator[tuple[bytes, bytes]],
    counter: "count[int]",
    row_count: int,
    _options: ReadOptions,
) -> Iterator[bytes]:
    """Continues a scan that has ended early from `rows`, which see the same state. It keeps that
    scan's `_options` alive.
    """
    found = next(counter) - 1
    if found < row_count:
        for _, value in islice(rows, found, None):
            found += 1
            yield value
    if found < row_count:
        raise CorruptBackendError(f"a table has only {found} rows for {row_count} indexed keys")


def _bounded_options(end: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if end is not None:
        options.set_iterate_upper_bound(end)
    return options

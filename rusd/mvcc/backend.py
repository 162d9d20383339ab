"""The RocksDB backend of a keyspace, and read functions that detect corruption.

A table is a RocksDB column family; `encoding` describes their layout. A read through this module
returns everything that was written or raises `CorruptBackendError`. It never ends early in silence.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, compress, count
from typing import Any

from rocksdict import (
    ColumnFamily,
    Rdict,
    RdictIter,
    ReadOptions,
    Snapshot,
    WriteBatch,
    WriteOptions,
)

LATEST, EVENTS, HISTORY = "latest", "events", "history"


class DamagedTableError(Exception):
    """The data on disk is corrupt. If RocksDB detected it, the message names the file."""


@dataclass(frozen=True, slots=True)
class Tables:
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
    unlogged: WriteOptions

    @classmethod
    def of(cls, db: Rdict) -> "Tables":
        """Returns the backend for an open database that has the three column families."""
        unlogged: Any = WriteOptions()  # in the stubs, its attributes are methods
        unlogged.disable_wal = True
        return cls(
            db,
            db.get_column_family(LATEST),
            db.get_column_family(EVENTS),
            db.get_column_family(HISTORY),
            db.get_column_family_handle(LATEST),
            db.get_column_family_handle(EVENTS),
            db.get_column_family_handle(HISTORY),
            unlogged,
        )

    def write(self, batch: WriteBatch) -> None:
        """Writes a batch without RocksDB's WAL: the Raft log has every unflushed change."""
        self.state.write(batch, self.unlogged)


def new_batch() -> WriteBatch:
    """Returns an empty write batch for raw byte keys and values."""
    return WriteBatch(raw_mode=True)


def get(table: Rdict, key: bytes) -> bytes | None:
    """Returns the value of a row, or None if it is missing. Raises `CorruptBackendError`."""
    try:
        value: bytes | None = table.get(key)
    except Exception as error:
        raise damage_in(error) from error
    return value


def get_all(table: Rdict, keys: list[bytes]) -> list[bytes | None]:
    """Returns the values of several rows, with None for each missing row.

    For sorted keys this is faster than one `get` per key. Raises `CorruptBackendError`.
    """
    try:
        found: Any = table.get(keys)  # type: ignore[arg-type]  # the stubs want a list of any keys
    except Exception as error:
        raise damage_in(error) from error
    return found  # type: ignore[no-any-return]


def row_in(moment: Snapshot, key: bytes) -> bytes:
    """Returns the value of a row that must exist in a snapshot. Raises `CorruptBackendError`."""
    try:
        value: bytes = moment[key]
    except Exception as error:
        raise damage_in(error) from error
    return value


def row_if_any(moment: Snapshot, key: bytes) -> bytes | None:
    """Returns the value of a row in a snapshot, or None if it is missing.

    Raises `CorruptBackendError`.
    """
    try:
        value: bytes = moment[key]
    except Exception as error:
        if str(error) == "key not found":  # rocksdict has no error classes
            return None
        raise damage_in(error) from error
    return value


def damage_in(error: Exception) -> Exception:
    """Converts a rocksdict corruption error to `CorruptBackendError`; returns others unchanged."""
    if isinstance(error, DamagedTableError) or not str(error).startswith("Corruption"):
        return error
    return DamagedTableError(str(error))


def rows(
    table: Rdict, start: bytes, end: bytes | None, *, again: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) in key order, as of the time of the call.

    Set `fill_cache` if the rows are likely to be read again soon. Raises `CorruptBackendError`.
    """
    options: Any = _up_to(end)  # the stubs lack the argument of `fill_cache`
    # Filling the block cache makes a long scan up to an eighth slower, and evicts the blocks of hot
    # keys.
    options.fill_cache(again)
    # Despite the snapshot, each iterator sees the table as of that iterator's creation.
    moment = table.snapshot()
    items: Any = moment.items(from_key=start, read_opt=options)
    # The snapshot is taken here: a generator would take it only at its first step.
    return _to_the_end(items, start, moment.iter, options)


def _to_the_end(
    items: Iterator[tuple[bytes, bytes]], start: bytes, walk: Any, options: ReadOptions
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the rows, then raises if the scan stopped at an unreadable block.

    rocksdict's iterators do not report such errors. They also point into the upper bound stored in
    `options`, so this generator keeps `options` alive.
    """
    last: tuple[bytes, bytes] | None = None
    for last in items:
        yield last
    again = walk(options)
    again.seek(start if last is None else last[0])
    if last is not None and again.valid():
        again.next()
    _check(again)


def _check(walked: RdictIter) -> None:
    """Raises `CorruptBackendError` if a cursor is invalid because of corruption."""
    if not walked.valid():
        try:
            walked.status()
        except Exception as error:
            raise damage_in(error) from error


def rows_under(table: Rdict, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows with a key prefix, which must end in a slash. See `scan`."""
    return rows(table, prefix, prefix[:-1] + b"0")


def forwards(table: Rdict, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) without taking a snapshot.

    Meant for frequent short reads: it is slower per row than `scan`, but releasing a snapshot makes
    RocksDB rewrite files. Raises `CorruptBackendError`.
    """
    walked = table.iter()
    walked.seek(start)
    return _forwards(walked, end)


def _forwards(walked: RdictIter, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    while walked.valid() and (key := walked.key()) < end:
        yield key, walked.value()
        walked.next()
    _check(walked)


def backwards(table: Rdict, start: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, last] in descending key order, as of the time of the call.

    Raises `CorruptBackendError`.
    """
    # No bound is set: given a lower bound, rocksdict 0.3.29 sets the upper bound instead.
    walked = table.iter()
    walked.seek_for_prev(last)
    return _backwards(walked, start)


def _backwards(walked: RdictIter, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    while walked.valid() and (key := walked.key()) >= start:
        yield key, walked.value()
        walked.prev()
    _check(walked)


def values(table: Rdict, start: bytes, end: bytes | None, number: int) -> Iterator[bytes]:
    """Iterates over the values in [start, end), as of the time of the call.

    Raises `CorruptBackendError` if there are fewer than `expected_count`.
    """
    options = _up_to(end)
    found = table.values(from_key=start, read_opt=options)
    numbers = count(1)
    # Counting with itertools is free, unlike running Python code for each value.
    return chain(compress(found, numbers), _all(numbers, number, table, start, options))


def _all(
    numbers: "count[int]", number: int, table: Rdict, start: bytes, options: ReadOptions
) -> Iterator[bytes]:
    """Raises `CorruptBackendError` if a scan returned too few values; yields nothing.

    It also keeps `options` alive, for the reason given in `_checked_scan`.
    """
    came = next(numbers) - 1
    if came < number:
        walked = table.iter(options)
        walked.seek(start)
        while walked.valid():
            walked.next()
        _check(walked)
        raise DamagedTableError(f"a table has only {came} rows for {number} indexed keys")
    yield from ()


def _up_to(end: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if end is not None:
        options.set_iterate_upper_bound(end)
    return options

"""The RocksDB tables that a keyspace lives in; `records` has their layout. A read through this
module gives all that was written, or an error that names the file.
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
    """The data on disk is not what was written. The text is RocksDB's: it names the file."""


@dataclass(frozen=True, slots=True)
class Tables:
    """An open database. `state` is its default column family: small rows by name."""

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
        """Writes without RocksDB's own log: the Raft log has everything that is not flushed yet."""
        self.state.write(batch, self.unlogged)


def new_batch() -> WriteBatch:
    return WriteBatch(raw_mode=True)


def get(table: Rdict, key: bytes) -> bytes | None:
    """The value of a row. Raises DamagedTableError."""
    try:
        value: bytes | None = table.get(key)
    except Exception as error:
        raise damage_in(error) from error
    return value


def get_all(table: Rdict, keys: list[bytes]) -> list[bytes | None]:
    """The values of rows: for keys in order, faster than one by one. Raises DamagedTableError."""
    try:
        found: Any = table.get(keys)  # type: ignore[arg-type]  # the stubs want a list of any keys
    except Exception as error:
        raise damage_in(error) from error
    return found  # type: ignore[no-any-return]


def row_in(moment: Snapshot, key: bytes) -> bytes:
    """The value of a row that is there. Raises DamagedTableError."""
    try:
        value: bytes = moment[key]
    except Exception as error:
        raise damage_in(error) from error
    return value


def row_if_any(moment: Snapshot, key: bytes) -> bytes | None:
    """The value of a row, None if it is not there. Raises DamagedTableError."""
    try:
        value: bytes = moment[key]
    except Exception as error:
        if str(error) == "key not found":  # rocksdict has no error classes
            return None
        raise damage_in(error) from error
    return value


def damage_in(error: Exception) -> Exception:
    """A DamagedTableError if the text of a rocksdict error is about corruption, else the error."""
    if isinstance(error, DamagedTableError) or not str(error).startswith("Corruption"):
        return error
    return DamagedTableError(str(error))


def rows(
    table: Rdict, start: bytes, end: bytes | None, *, again: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """The rows of [start, end), as of this moment, in key order. `again`: who reads them may do so
    again soon. Raises DamagedTableError.
    """
    options: Any = _up_to(end)  # the stubs know no argument of `fill_cache`
    # Long scans would push the blocks of keys that are in use out of the cache, and take up to an
    # eighth longer for it.
    options.fill_cache(again)
    # An iterator shows its own moment: a later one of the same snapshot shows a later moment.
    moment = table.snapshot()
    items: Any = moment.items(from_key=start, read_opt=options)
    # The snapshot is taken here: a generator would take it only at its first step.
    return _to_the_end(items, start, moment.iter, options)


def _to_the_end(
    items: Iterator[tuple[bytes, bytes]], start: bytes, walk: Any, options: ReadOptions
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the items, then raises if an unreadable block ended them: rocksdict's iterators say
    nothing. They point into the bound of `options`, so it is kept here.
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
    """Raises DamagedTableError if damage is the reason why a cursor is at no row."""
    if not walked.valid():
        try:
            walked.status()
        except Exception as error:
            raise damage_in(error) from error


def rows_under(table: Rdict, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """The rows whose keys begin with a prefix that ends in a slash, as `rows` gives them."""
    return rows(table, prefix, prefix[:-1] + b"0")


def forwards(table: Rdict, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Like `rows`, but slower per row and without a snapshot, whose release makes RocksDB rewrite
    files. For frequent short reads. Raises DamagedTableError.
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
    """The rows of [start, last] as of now, the last first. Raises DamagedTableError."""
    # With a lower bound, rocksdict 0.3.29 sets the upper one.
    walked = table.iter()
    walked.seek_for_prev(last)
    return _backwards(walked, start)


def _backwards(walked: RdictIter, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    while walked.valid() and (key := walked.key()) >= start:
        yield key, walked.value()
        walked.prev()
    _check(walked)


def values(table: Rdict, start: bytes, end: bytes | None, number: int) -> Iterator[bytes]:
    """The `number` values in [start, end), as of this moment. Raises DamagedTableError."""
    options = _up_to(end)
    found = table.values(from_key=start, read_opt=options)
    numbers = count(1)
    # Counting the values in this way costs nothing, unlike a step in Python for each.
    return chain(compress(found, numbers), _all(numbers, number, table, start, options))


def _all(
    numbers: "count[int]", number: int, table: Rdict, start: bytes, options: ReadOptions
) -> Iterator[bytes]:
    """Yields nothing, but checks that `number` values came. Keeps `options` as `_to_the_end`."""
    came = next(numbers) - 1
    if came < number:
        walked = table.iter(options)
        walked.seek(start)
        while walked.valid():
            walked.next()
        _check(walked)
        raise DamagedTableError(f"a table has {came} rows where there are {number} keys")
    yield from ()


def _up_to(end: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if end is not None:
        options.set_iterate_upper_bound(end)
    return options

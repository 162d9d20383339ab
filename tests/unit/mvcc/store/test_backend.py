"""Backend reads on a real RocksDB database."""

import os
import random
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from rusd.mvcc.store import backend
from rusd.mvcc.store.backend import Cursor, get, scan, scan_values
from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError
from tests.support.mvcc.modelled_store import ModelledStore
from tests.support.storage.corruption import failing_reads

FIRST_SCAN_SCRIPT = """
import sys
from rocksdict import Options, Rdict
from rusd.mvcc.store.backend import {read}

table = Rdict(sys.argv[1], Options(raw_mode=True))
for i in range(30):
    table.put(b"lease/" + i.to_bytes(8, "big"), b"v" * 24)
table.put(b"member", b"v")
table.flush()
table.close()
del table
table = Rdict(sys.argv[1], Options(raw_mode=True))
print(len(list({read}(table, b"lease/", b"lease/" + bytes([255]) * 9{more}))))
"""


@pytest.mark.medium
@pytest.mark.parametrize(("read", "more"), [(scan.__name__, ""), (scan_values.__name__, ", 30")])
def test_first_scan_in_a_process_respects_its_upper_bound(
    tmp_path: Path, read: str, more: str
) -> None:
    """Unless the scan holds a reference to the bound, the blocks that it reads reuse that
    memory.
    """
    found = subprocess.run(
        [
            sys.executable,
            "-c",
            FIRST_SCAN_SCRIPT.replace("{read}", read).replace("{more}", more),
            str(tmp_path / "db"),
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert found.stdout == "30\n"


ROW_COUNT = 2000


def create_database(directory: Path) -> None:
    """Creates a database with one table, stored in one file of many blocks."""
    table = Rdict(str(directory), Options(raw_mode=True))
    for number in range(ROW_COUNT):
        table.put(b"%08d" % number, random.Random(number).randbytes(100))
    table.flush()
    table.close()


def flip_a_bit(directory: Path) -> Path:
    """Flips one bit in the middle of the database's largest file, and returns that file."""
    largest = max(directory.glob("*.sst"), key=lambda path: path.stat().st_size)
    with largest.open("r+b") as file:
        file.seek(largest.stat().st_size // 2)
        (byte,) = file.read(1)
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 1]))
    return largest


def count_by_scan(table: Rdict) -> int:
    return sum(1 for _ in scan(table, b"", None))


def count_by_value_scan(table: Rdict) -> int:
    return sum(1 for _ in scan_values(table, b"", None, ROW_COUNT))


def count_by_get(table: Rdict) -> int:
    return sum(get(table, b"%08d" % number) is not None for number in range(ROW_COUNT))


def count_last_rows(table: Rdict) -> int:
    return sum(1 for _ in scan(table, b"%08d" % (ROW_COUNT - 5), b"%08d" % (ROW_COUNT + 5)))


def count_by_cursor(table: Rdict) -> int:
    cursor = Cursor(table, b"", None)
    return sum(cursor.advance(key) is not None for key in KEYS)


def count_by_bulk_read(table: Rdict) -> int:
    cursor = Cursor(table, None, None, is_bulk_read=True)
    return len([cursor.require(key) for key in KEYS[::2]]) * 2


KEYS = [b"%08d" % number for number in range(ROW_COUNT)]
READS: dict[str, Callable[[Rdict], int]] = {
    "scan": count_by_scan,
    "values": count_by_value_scan,
    "uncounted values": lambda table: len(list(scan_values(table, b"", None, None))),
    "reverse": lambda table: len(list(backend.scan_reverse(table, b"", b"9"))),
    "cursor": count_by_cursor,
    "bulk read": count_by_bulk_read,
    "bulk values": lambda table: len(list(Cursor(table, b"", None, is_bulk_read=True).values())),
    "get": count_by_get,
    "get many": lambda table: sum(map(bool, backend.get_many(table, KEYS))),
    "snapshot": lambda table: sum(
        bool(backend.require_from_snapshot(table.snapshot(), k)) for k in KEYS
    ),
}


@pytest.fixture
def table(tmp_path: Path) -> Iterator[Rdict]:
    """A table of `create_database`, of which nothing is cached."""
    create_database(tmp_path)
    table = Rdict(str(tmp_path), Options(raw_mode=True))
    yield table
    table.close()


@pytest.mark.medium
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_failed_read_raises_an_io_error_and_can_be_repeated(
    table: Rdict, tmp_path: Path, read: Callable[[Rdict], int]
) -> None:
    with failing_reads(tmp_path), pytest.raises(BackendIOError, match=r"^IO error.*\.sst"):
        read(table)
    assert read(table) == ROW_COUNT


def test_rocksdict_reports_a_failed_read_only_through_the_cursor_that_made_it(
    table: Rdict, tmp_path: Path
) -> None:
    """`backend` is built around this behaviour."""
    cursor = table.iter()
    with failing_reads(tmp_path):
        assert [*table.items(), *table.keys(), *table.values()] == []
        assert not backend.is_in_memory(table, KEYS[0])
        cursor.seek(b"")
    assert (cursor.valid(), cursor.key(), cursor.value()) == (False, None, None)
    with pytest.raises(Exception, match=r"^IO error") as raised:
        cursor.status()
    assert raised.type is Exception
    cursor.seek(b"")
    cursor.status()


def test_value_scan_continues_after_an_error_that_has_passed(table: Rdict, tmp_path: Path) -> None:
    with failing_reads(tmp_path):
        values = scan_values(table, b"", None, ROW_COUNT)
        too_few = scan_values(table, b"", None, ROW_COUNT + 1)
    table.delete(KEYS[5])
    assert len(list(values)) == ROW_COUNT
    with pytest.raises(CorruptBackendError, match="only 1999 rows for 2000"):
        count_by_value_scan(table)
    with pytest.raises(CorruptBackendError, match="only 2000 rows for 2001"):
        list(too_few)


def test_missing_row_of_a_snapshot_is_an_error(table: Rdict) -> None:
    with pytest.raises(CorruptBackendError, match="lacks the row"):
        backend.require_from_snapshot(table.snapshot(), b"none")


@pytest.mark.parametrize("read", [count_by_scan, count_by_get, count_by_cursor])
def test_read_of_a_closed_database_is_not_corruption(
    tmp_path: Path, read: Callable[[Rdict], int]
) -> None:
    table = Rdict(str(tmp_path), Options(raw_mode=True))
    table.close()
    with pytest.raises(BackendIOError, match="closed"):
        read(table)


@pytest.mark.medium
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_read_of_corrupt_block_raises_with_file_name(
    tmp_path: Path, read: Callable[[Rdict], int]
) -> None:
    """The read must not end early as if there were no more rows."""
    create_database(tmp_path / "db")
    table = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    assert read(table) == ROW_COUNT
    table.close()
    del table
    corrupt_file = flip_a_bit(tmp_path / "db")
    table = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    with pytest.raises(CorruptBackendError, match=re.escape(str(corrupt_file))):
        read(table)
    assert count_last_rows(table) == 5, "intact blocks stay readable"
    table.close()


def test_scan_is_isolated_from_later_writes(tmp_path: Path) -> None:
    """This holds even if the last row is deleted before the scan checks why it ended."""
    table = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    for key in (b"a", b"b", b"c"):
        table.put(key, b"v")
    found = scan(table, b"", None)
    assert next(found) == (b"a", b"v")
    table.delete(b"c")
    table.put(b"d", b"v")
    table.flush()
    assert [key for key, _ in found] == [b"b", b"c"]
    assert [key for key, _ in scan(table, b"", None)] == [b"a", b"b", b"d"]
    table.close()


def test_scans_and_cursors_respect_their_bounds(tmp_path: Path) -> None:
    table = Rdict(str(tmp_path), Options(raw_mode=True))
    rows = [(key, key.upper()) for key in (b"a", b"b/", b"b/\xff", b"b0", b"c", b"d", b"e")]
    for key, value in rows:
        table.put(key, value)
    assert list(backend.scan_prefix(table, b"b/")) == rows[1:3]
    assert list(backend.scan_reverse(table, b"b0", b"d")) == rows[5:2:-1]
    for count in None, 2:
        assert list(scan_values(table, b"c", b"e", count)) == [b"C", b"D"]
    cursor = Cursor(table, b"b", b"e")
    targets = b"a", b"b/", b"b/\0", b"cc", b"dd", b"z"
    assert list(map(cursor.advance, targets)) == [b"b/", b"b/", b"b/\xff", b"d", None, None]
    assert list(map(cursor.require, (b"a", b"b/", b"c"))) == [b"A", b"B/", b"C"]
    assert cursor.key() == b"d"
    with pytest.raises(CorruptBackendError, match="lacks the row 62"):
        cursor.require(b"b")
    assert Cursor(table, None, None).key() is None
    del cursor
    table.close()


def test_row_is_in_memory_once_it_has_been_read_or_written(table: Rdict) -> None:
    assert not backend.is_in_memory(table, KEYS[0])
    get(table, KEYS[0])
    table.put(KEYS[500], b"")
    table.delete(KEYS[900])
    assert all(backend.is_in_memory(table, KEYS[number]) for number in (0, 500, 900))


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ("Corruption: bad block", CorruptBackendError),
        ("Corruption: IO error: No such file or directory", CorruptBackendError),
        ("Corruption: IO error: Too many open files", BackendIOError),
        ("IO error: No such file or directory", BackendIOError),
    ],
)
def test_status_is_corruption_only_if_the_data_is_wrong(
    status: str, expected: type[Exception]
) -> None:
    error = backend.translate_error(Exception(status), "open: ")
    assert (type(error), str(error)) == (expected, "open: " + status)
    other = MemoryError(status)
    assert backend.translate_error(other) is other


def test_writes_bypass_the_wal_of_rocksdb_and_report_a_stall(store: ModelledStore) -> None:
    store.put(b"a")
    assert not store.backend.is_write_stalled()
    assert not any(log.stat().st_size for log in store.harness.engine.path.glob("*.log"))
    store.harness.engine.flush()
    latest = store.backend.latest
    latest.set_options({"level0_slowdown_writes_trigger": "1", "level0_stop_writes_trigger": "1"})
    is_stalled = store.backend.is_write_stalled()
    latest.set_options({"level0_slowdown_writes_trigger": "9", "level0_stop_writes_trigger": "9"})
    assert is_stalled


def test_write_to_a_closed_database_raises(store: ModelledStore, tmp_path: Path) -> None:
    closed = replace(store.backend, state=Rdict(str(tmp_path), Options(raw_mode=True)))
    closed.state.close()
    for write in closed.is_write_stalled, lambda: closed.write(backend.new_batch()):
        with pytest.raises(BackendIOError, match="closed"):
            write()

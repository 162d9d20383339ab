"""Backend reads on a real RocksDB database."""

import os
import random
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from rusd.mvcc.store.backend import get, scan, scan_values
from rusd.mvcc.store.errors import CorruptBackendError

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


@pytest.mark.parametrize("read", [count_by_scan, count_by_value_scan, count_by_get])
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

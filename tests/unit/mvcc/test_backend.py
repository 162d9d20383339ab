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

from rusd.mvcc.backend import CorruptBackendError, get, scan, scan_values

FIRST_READ = """
import sys
from rocksdict import Options, Rdict
from rusd.mvcc.backend import {read}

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
def test_the_first_read_of_a_process_keeps_its_upper_bound(
    tmp_path: Path, read: str, more: str
) -> None:
    """Unless the scan holds a reference to the bound, the blocks that it reads reuse that
    memory.
    """
    found = subprocess.run(
        [
            sys.executable,
            "-c",
            FIRST_READ.replace("{read}", read).replace("{more}", more),
            str(tmp_path / "db"),
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert found.stdout == "30\n"


ROWS = 2000


def fill(folder: Path) -> None:
    """Creates a database with one table, stored in one file of many blocks."""
    table = Rdict(str(folder), Options(raw_mode=True))
    for number in range(ROWS):
        table.put(b"%08d" % number, random.Random(number).randbytes(100))
    table.flush()
    table.close()


def flip_a_bit(folder: Path) -> Path:
    """Flips one bit in the middle of the database's largest file, and returns that file."""
    largest = max(folder.glob("*.sst"), key=lambda path: path.stat().st_size)
    with largest.open("r+b") as file:
        file.seek(largest.stat().st_size // 2)
        (byte,) = file.read(1)
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 1]))
    return largest


def all_rows(table: Rdict) -> int:
    return sum(1 for _ in scan(table, b"", None))


def all_values(table: Rdict) -> int:
    return sum(1 for _ in scan_values(table, b"", None, ROWS))


def all_by_key(table: Rdict) -> int:
    return sum(get(table, b"%08d" % number) is not None for number in range(ROWS))


def around_the_end(table: Rdict) -> int:
    return sum(1 for _ in scan(table, b"%08d" % (ROWS - 5), b"%08d" % (ROWS + 5)))


@pytest.mark.parametrize("read", [all_rows, all_values, all_by_key])
def test_a_read_that_meets_a_damaged_block_names_the_file(
    tmp_path: Path, read: Callable[[Rdict], int]
) -> None:
    """The read must not end early as if there were no more rows."""
    fill(tmp_path / "db")
    table = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    assert read(table) == ROWS
    table.close()
    del table
    damaged = flip_a_bit(tmp_path / "db")
    table = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    with pytest.raises(CorruptBackendError, match=re.escape(str(damaged))):
        read(table)
    assert around_the_end(table) == 5, "intact blocks stay readable"
    table.close()


def test_rows_are_those_of_the_moment_in_which_they_were_asked_for(tmp_path: Path) -> None:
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

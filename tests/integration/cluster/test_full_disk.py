"""The storage engine recovers from a full disk without a restart, once space is available.

`test_faults.py` fills the disk of one of three members, and `tests/unit/api/test_full_disk.py`
covers how a full disk is reported.
"""

import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from rusd.mvcc.store.backend import scan
from rusd.storage.engine import Engine
from tests.support.cluster.child import HelperProcessError
from tests.support.cluster.disk import FuseDisk

FLUSH_SCRIPT = """
import os, sys, time
from pathlib import Path
from rusd.mvcc.store.backend import new_batch
from rusd.storage.engine import Engine

engine = Engine(Path(sys.argv[1]))
engine.flush()
print("open", flush=True)
sys.stdin.readline()
batch = new_batch()
for number in range(10):
    batch.put(b"%d" % number, os.urandom(1_000_000), engine.tables.events_family)
batch.put(b"number", b"10")
engine.tables.write(batch)
for attempt in range(2):
    try:
        engine.flush()
    except OSError as error:
        print("failed", flush=True)
sys.stdin.readline()
until = time.monotonic() + 60
while True:
    # A flush during RocksDB's automatic recovery would delay that recovery.
    while engine.tables.events.property_int_value("rocksdb.num-immutable-mem-table"):
        time.sleep(0.1)
        assert time.monotonic() < until
    try:
        engine.flush()
        break
    except OSError:  # all data is written, but the error is not cleared yet
        time.sleep(0.1)
        assert time.monotonic() < until
print("flushed", flush=True)
os._exit(0)
"""


def test_flush_succeeds_after_a_full_disk_is_freed(tmp_path: Path) -> None:
    """Otherwise the WAL, which is truncated only after a flush, would grow until a restart."""
    try:
        disk = FuseDisk(tmp_path / "disk", seed=1)
    except HelperProcessError as error:
        pytest.skip(str(error))
    directory = tmp_path / "disk" / "member"
    with (
        closing(disk),
        subprocess.Popen(
            [sys.executable, "-c", FLUSH_SCRIPT, str(directory)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[3],
        ) as process,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == "open\n"
        disk.fill()
        print(file=process.stdin, flush=True)
        assert [process.stdout.readline() for _ in range(2)] == ["failed\n"] * 2
        disk.fill(False)
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "flushed\n"
        shutil.copytree(directory, tmp_path / "crashed")
    engine = Engine(tmp_path / "crashed")
    assert engine.tables.state.get(b"number") == b"10"
    assert sum(1 for _ in scan(engine.tables.events, b"", None)) == 10
    engine.close()

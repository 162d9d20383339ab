"""Tests of the RocksDB engine: atomic flushes, checkpoints, size accounting and defragmentation."""

import errno
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing
from pathlib import Path
from random import Random

import pytest
from rocksdict import Options, Rdict

from rusd.mvcc.store.backend import (
    EVENTS_TABLE,
    HISTORY_TABLE,
    LATEST_TABLE,
    Backend,
    new_batch,
    scan,
)
from rusd.mvcc.store.errors import BackendIOError
from rusd.runtime.fd_limit import max_database_files
from rusd.runtime.memory_plan import plan_memory
from rusd.storage.engine import (
    SMALL_DATABASE_BYTES,
    Engine,
    SstWriter,
    destroy_database,
    has_database,
    open_read_only,
    open_state_table,
    prune_checkpoint,
)
from rusd.storage.errors import IncompleteDatabaseError
from rusd.storage.manifest import live_files
from tests.support.files import copy_consistently
from tests.support.members import wait_for
from tests.support.storage.corruption import failing_reads
from tests.support.storage.system_calls import record_syncs

BATCH_ROWS = 100
VALUE = b"v" * 20_000
BATCHES_PER_AUTO_FLUSH = 24
"""The number of calls of `write_batch` after which RocksDB has flushed automatically."""


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    opened = Engine(tmp_path / "member")
    yield opened
    opened.close()


def write_batch(tables: Backend, number: int) -> None:
    """Writes one batch to all column families. `number` identifies it in a copy of the database."""
    batch = new_batch()
    for family in (tables.latest_family, tables.events_family, tables.history_family):
        for row in range(BATCH_ROWS):
            batch.put(b"%08d%04d" % (number, row), VALUE, family)
    batch.put(b"number", b"%d" % number)
    tables.write(batch)


def stored_batches(tables: Backend) -> tuple[int, list[int]]:
    """Returns the last batch number in the state table, and the batch count of each other table."""
    number = int(tables.state.get(b"number") or b"-1")
    return number, [
        sum(1 for _ in scan(table, b"", None)) // BATCH_ROWS
        for table in (tables.latest, tables.events, tables.history)
    ]


def tables_after_crash(engine: Engine, target: Path) -> Backend:
    """Returns the tables that a crash would leave now."""
    copy_consistently(engine.path.parent, target)
    return Engine(target).tables


@pytest.mark.medium
def test_flush_persists_all_column_families(engine: Engine, tmp_path: Path) -> None:
    """A state table that is ahead of the other tables would lose writes.

    A crash must discard all unflushed data, in every column family.
    """
    for number in range(2):
        write_batch(engine.tables, number)
        engine.flush()
        expected = (number, [number + 1] * 3)
        assert stored_batches(tables_after_crash(engine, tmp_path / f"copy{number}")) == expected
    write_batch(engine.tables, 2)
    assert stored_batches(tables_after_crash(engine, tmp_path / "copy")) == (1, [2, 2, 2])


def test_flush_without_errors_creates_no_checkpoint(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A checkpoint holds the GIL, so it would stall the event loop."""
    write_batch(engine.tables, 0)
    with monkeypatch.context() as patch:
        patch.setattr(engine, "_flush_by_checkpoint", lambda *_: pytest.fail("made a checkpoint"))
        engine.flush()


@pytest.mark.medium
def test_full_memtable_flushes_all_column_families(engine: Engine, tmp_path: Path) -> None:
    for number in range(BATCHES_PER_AUTO_FLUSH):
        write_batch(engine.tables, number)
    deadline = time.monotonic() + 60
    while not engine.tables.latest.property_int_value("rocksdb.total-sst-files-size"):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    number, others = stored_batches(tables_after_crash(engine, tmp_path / "copy"))
    assert number >= 0
    assert others == [number + 1] * 3


def test_checkpoint_is_a_readable_point_in_time_copy(engine: Engine, tmp_path: Path) -> None:
    write_batch(engine.tables, 7)
    engine.checkpoint(tmp_path / "copy")
    write_batch(engine.tables, 8)
    with open_state_table(tmp_path / "copy") as state:
        assert state.get(b"number") == b"7"
    assert stored_batches(Engine(tmp_path, tmp_path / "copy").tables) == (7, [1, 1, 1])


def test_checkpoint_works_without_hard_links(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "no hard links")

    monkeypatch.setattr(os, "link", refuse)
    write_batch(engine.tables, 0)
    engine.checkpoint(tmp_path / "copy")
    with open_read_only(tmp_path / "copy") as tables:
        assert stored_batches(tables) == (0, [1, 1, 1])


@pytest.mark.soak
@pytest.mark.slow
def test_checkpoint_is_consistent_during_writes_and_compactions(
    engine: Engine, tmp_path: Path
) -> None:
    for number in range(BATCHES_PER_AUTO_FLUSH):
        write_batch(engine.tables, number)
    is_done = threading.Event()
    filled = BATCHES_PER_AUTO_FLUSH

    def work() -> None:
        nonlocal filled
        while not is_done.is_set():
            write_batch(engine.tables, filled)
            filled += 1
            if not filled % 3:
                engine.compact()

    thread = threading.Thread(target=work)
    thread.start()
    try:
        for number in range(30):
            copy = tmp_path / str(number)
            least = filled - 1
            engine.checkpoint(copy)
            if number % 2:
                with open_state_table(copy) as state:
                    prune_checkpoint(copy, state)
            with open_read_only(copy) as tables:
                last, others = stored_batches(tables)
            assert least <= last <= filled, "a batch is counted only after it is written"
            assert others == [last + 1] * 3
            shutil.rmtree(copy)
    finally:
        is_done.set()
        thread.join()


@pytest.mark.parametrize("opened", [open_state_table, open_read_only])
def test_opening_a_missing_checkpoint_reports_its_path(
    opened: Callable[[Path], AbstractContextManager[object]], tmp_path: Path
) -> None:
    message = f"the database in {tmp_path} cannot be opened"
    with pytest.raises(OSError, match=message), opened(tmp_path):
        pass


def test_swap_database_lets_in_flight_reads_finish(tmp_path: Path) -> None:
    """An in-flight read finishes on its original database, which can be destroyed afterwards."""
    engine = Engine(tmp_path / "member")
    write_batch(engine.tables, 0)
    other = Engine(tmp_path / "member", tmp_path / "member" / "keyspace-other")
    write_batch(other.tables, 1)
    write_batch(other.tables, 2)
    reading = scan(engine.tables.latest, b"", None)
    first = next(reading)
    old = engine.path
    new = other.path
    engine.swap_database(other)
    assert (engine.path, other.path) == (new, old)
    assert stored_batches(engine.tables) == (2, [2, 2, 2])
    assert stored_batches(other.tables) == (0, [1, 1, 1])
    assert engine.size() > other.size()
    engine.flush()
    other.flush()
    other.close()
    vars(other).clear()
    assert not destroy_database(old), "it is still read"
    assert len([first, *reading]) == BATCH_ROWS
    del reading
    assert destroy_database(old)
    assert destroy_database(old), "it is gone already"
    assert (has_database(old), has_database(new)) == (False, True)
    assert stored_batches(engine.tables) == (2, [2, 2, 2])
    assert not destroy_database(new), "it is open"
    engine.close()


def test_size_in_use_counts_level0_files(engine: Engine) -> None:
    """This must hold even if the key ranges of the files overlap."""
    for start in (0, 1):
        batch = new_batch()
        for row in range(start, 60, 2):
            batch.put(b"%04d" % row, os.urandom(100_000), engine.tables.events_family)
        engine.tables.write(batch)
        engine.flush()
    assert engine.size() > 5_900_000
    assert engine.size_in_use() > 0.8 * engine.size()


def test_defragmentation_reclaims_space_of_deleted_rows(engine: Engine) -> None:
    tables = engine.tables
    write_batch(tables, 0)
    engine.flush()
    before = engine.size()
    batch = new_batch()
    for row in range(BATCH_ROWS):
        batch.delete(b"%08d%04d" % (0, row), tables.latest_family)
        batch.delete(b"%08d%04d" % (0, row), tables.events_family)
        batch.delete(b"%08d%04d" % (0, row), tables.history_family)
    tables.write(batch)
    engine.compact()
    assert engine.size() < before / 2
    assert stored_batches(tables) == (0, [0, 0, 0])


@pytest.mark.parametrize("has_ended", [False, True])
def test_defragmentation_reclaims_rows_that_a_read_pinned(engine: Engine, has_ended: bool) -> None:
    """Otherwise the NOSPACE alarm would outlast the defragmentation that should clear it."""
    tables = engine.tables
    engine.is_small = True
    write_batch(tables, 0)
    reads = [tables.events.snapshot()]
    batch = new_batch()
    for family in (tables.latest_family, tables.events_family):
        batch.delete_range(b"%08d" % 0, b"%08d" % 1, family)
    batch.put(b"number", b"none")  # as in a member's writes, a state row comes last
    tables.write(batch)
    for table in (tables.latest, tables.events):
        table.compact_range(None, None)  # as RocksDB does in the background
    before = engine.size()
    if has_ended:
        reads.clear()
    engine.compact()
    reads.clear()
    wait_for(lambda: engine.size() < before / 2, 10, "the space of the deleted rows")


def test_closing_a_scan_leaves_the_deletion_of_replaced_files_to_a_thread(engine: Engine) -> None:
    for _ in range(2):
        write_batch(engine.tables, 0)
        engine.flush()
    replaced = set(engine.path.glob("*.sst"))
    rows = scan(engine.tables.latest, b"", None)
    engine.compact()
    pinned = {file for file in replaced if file.exists()}
    # RocksDB's log starts each line with the time and the thread. The first is from this thread.
    log = engine.path / "LOG"
    own_thread = log.read_text().split()[1]

    def deleting_threads() -> list[str]:
        engine.tables.write(new_batch())
        engine.flush()  # also flushes the log
        lines = log.read_text().splitlines()
        return [line.split()[1] for line in lines if "table_file_deletion" in line]

    before = len(deleting_threads())
    del rows
    wait_for(lambda: len(deleting_threads()) > before, 30, "the deletion of the replaced files")
    assert any(not file.exists() for file in pinned)
    assert own_thread not in deleting_threads()[before:]


def test_defragmentation_skips_files_without_deleted_rows(engine: Engine) -> None:
    """This matters because a member near its quota defragments repeatedly."""
    write_batch(engine.tables, 0)
    engine.compact()
    files = set(engine.path.glob("*.sst"))
    engine.compact()
    assert sum(file.exists() for file in files) >= 2, "those of latest and events"


@pytest.mark.medium
def test_scan_does_not_trigger_file_rewrites(engine: Engine) -> None:
    events = engine.tables.events

    def is_idle() -> bool:
        names = ("rocksdb.compaction-pending", "rocksdb.num-running-compactions")
        return not any(map(events.property_int_value, names))

    for number in range(9):
        write_batch(engine.tables, number)
        engine.flush()
    engine.compact()  # moves all files down; background compaction may leave up to seven
    wait_for(is_idle, 30, "new files in the last level")
    # Files with one batch each. The files of history and state have been merged.
    files = {
        file["name"]
        for file in events.live_files()
        if file["level"] and file["num_entries"] == BATCH_ROWS
    }
    assert len(files) >= 16
    write_batch(engine.tables, 9)
    stored_batches(engine.tables)
    wait_for(is_idle, 30, "the end of all merges")
    assert files <= {file["name"] for file in events.live_files()}


FAILING_FLUSH = """
import os, resource, sys
from pathlib import Path
from rusd.mvcc.store.backend import new_batch
from rusd.storage.engine import Engine

engine = Engine(Path(sys.argv[1]))
batch = new_batch()
for row in range(1000):
    batch.put(b"%08d" % row, os.urandom(1000), engine.tables.latest_family)
engine.tables.write(batch)
resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
for attempt in range(2):
    try:
        engine.flush()
    except OSError as error:
        print("refused:", error)
sys.stdout.flush()
os._exit(0)
"""


@pytest.mark.medium
def test_failed_flush_raises_on_every_attempt(tmp_path: Path) -> None:
    """A flush that falsely succeeds would let the member delete WAL segments that it needs.

    The file size limit simulates a full disk. The second attempt must fail too, although the first
    one has consumed the error.
    """
    done = subprocess.run(
        [sys.executable, "-c", FAILING_FLUSH, str(tmp_path)],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert done.stdout.count("refused: ") == 2


FAILING_DEFRAGMENTATION = """
import os, resource, sys
from pathlib import Path
from rusd.mvcc.store.backend import new_batch
from rusd.storage.engine import Engine

engine = Engine(Path(sys.argv[1]))
for _ in range(2):
    batch = new_batch()
    for row in (b"one", b"two"):
        batch.put(row, os.urandom(500_000), engine.tables.events_family)
    engine.tables.write(batch)
    engine.flush()
resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, resource.RLIM_INFINITY))
try:
    engine.compact()
except OSError as error:
    print(error, flush=True)
os._exit(0)
"""


@pytest.mark.medium
def test_defragmentation_on_full_disk_raises(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FAILING_DEFRAGMENTATION, str(tmp_path)]
    assert "could not be defragmented" in subprocess.check_output(command, text=True, timeout=60)


FAILING_CLOSE = """
import os, resource, sys
from pathlib import Path
from rusd.mvcc.store.backend import new_batch
from rusd.storage.engine import Engine

def write(number):
    batch = new_batch()
    batch.put(b"number", b"%d" % number)
    batch.put(b"%d" % number, os.urandom(1_000_000), engine.tables.events_family)
    engine.tables.write(batch)

engine = Engine(Path(sys.argv[1]))
write(1)
engine.flush()
write(2)
resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
engine.close()
os._exit(0)
"""


@pytest.mark.medium
def test_close_flushes_all_column_families_or_none(tmp_path: Path) -> None:
    """Otherwise the applied index in the state table would be ahead of the other tables.

    The state row would fit on the disk, but the event does not.
    """
    subprocess.run([sys.executable, "-c", FAILING_CLOSE, str(tmp_path)], check=True, timeout=60)
    engine = Engine(tmp_path)
    assert engine.tables.state.get(b"number") == b"1"
    assert [row for row, _ in scan(engine.tables.events, b"", None)] == [b"1"]
    engine.close()


def test_live_size_excludes_files_replaced_by_defragmentation(engine: Engine) -> None:
    """The size that counts against the quota excludes old files that a reader still holds open."""
    for _ in range(3):
        write_batch(engine.tables, 0)
        engine.flush()
    reader = scan(engine.tables.events, b"", None)
    engine.compact()
    assert engine.live_size() < 0.7 * engine.size()
    assert next(reader)


@pytest.mark.parametrize("size", [Engine.size, Engine.live_size])
def test_size_includes_a_flush_that_ends_while_it_is_measured(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, size: Callable[[Engine], int]
) -> None:
    """An undercount could clear the NOSPACE alarm of a member that is over its quota."""
    batch = new_batch()
    value = os.urandom(1 << 20)
    batch.put(b"incompressible", value)
    engine.tables.write(batch)
    read = engine._sum_property

    def read_then_flush(name: str) -> int:
        result = read(name)
        engine.flush()
        return result

    monkeypatch.setattr(engine, "_sum_property", read_then_flush)
    assert size(engine) >= len(value)


@pytest.mark.medium
def test_defragmentation_and_the_next_write_report_a_failed_read(engine: Engine) -> None:
    """The call `compact_range` itself returns normally."""
    for _ in range(2):
        write_batch(engine.tables, 0)
        engine.flush()
    with failing_reads(engine.path), pytest.raises(OSError, match="could not be defragmented"):
        engine.compact()
    with pytest.raises(BackendIOError):
        write_batch(engine.tables, 1)
    with pytest.raises(BackendIOError):
        engine.tables.is_write_stalled()


@pytest.mark.skipif(shutil.which("ionice") is None, reason="needs ionice")
def test_background_threads_keep_the_io_priority_of_the_process(engine: Engine) -> None:
    for _ in range(2):
        write_batch(engine.tables, 0)
        engine.compact()
    command = ["ionice", "-p", *os.listdir("/proc/self/task")]
    priorities = subprocess.run(command, capture_output=True, text=True).stdout.splitlines()
    assert len(set(priorities)) == 1


@pytest.mark.parametrize("name", [LATEST_TABLE, HISTORY_TABLE])
def test_tombstones_in_scanned_tables_go_without_defragmentation(engine: Engine, name: str) -> None:
    tables = engine.tables
    family = tables.state.get_column_family_handle(name)
    puts = new_batch()
    deletes = new_batch()
    for number in range(5000):
        puts.put(b"%08d" % number, b"v", family)
        deletes.delete(b"%08d" % number, family)
    tables.write(puts)
    engine.compact()
    tables.write(deletes)
    engine.flush()

    def file_bytes() -> int | None:
        return tables.by_name()[name].property_int_value("rocksdb.live-sst-files-size")

    wait_for(lambda: file_bytes() == 0, 30, "the removal of the rows and their tombstones")


def option_values(engine: Engine, name: str) -> list[str]:
    """Returns an option's values from RocksDB's OPTIONS file, sorted and without duplicates."""
    text = max(engine.path.glob("OPTIONS-*")).read_text()
    return sorted(set(re.findall(rf"^ *{name}=(.*)$", text, re.M)))


def ingest(engine: Engine, table: str, rows: list[tuple[bytes, bytes | None]]) -> None:
    path = engine.path.with_name("ingested.sst")
    writer = SstWriter(path)
    writer.write(rows)
    writer.finish()
    engine.ingest(table, path)
    assert not path.exists()


def put_random(engine: Engine, table: str, size: int) -> None:
    """Writes the rows `a` and `z`, with `size` bytes in all that cannot be compressed."""
    for key in (b"a", b"z"):
        value = Random(key).randbytes(size // 2)
        engine.tables.by_name()[table].put(key, value, engine.tables.no_wal_options)


def test_new_database_is_private_atomic_salvageable_and_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "member").mkdir()
    syncs = record_syncs(monkeypatch, tmp_path)
    expected = {
        "atomic_flush": "true",
        "format_version": "5",
        "checksum": "kXXH3",
        "compression": "kLZ4Compression",
        "index_type": "kBinarySearch",
        "cache_index_and_filter_blocks": "true",
        "max_open_files": str(max_database_files()),
    }
    with closing(Engine(tmp_path / "member")) as engine:
        assert syncs == [".: member", "member: keyspace"]
        cache_bytes = engine.tables.events.property_int_value("rocksdb.block-cache-capacity")
        assert cache_bytes == plan_memory().block_cache_bytes
        usage = "rocksdb.block-cache-usage"
        put_random(engine, EVENTS_TABLE, 10)
        engine.flush()
        usages = {table.property_int_value(usage) for table in engine.tables.by_name().values()}
        assert len(usages) == 1, "all tables share the cache"
        assert engine.path.stat().st_mode & 0o777 == 0o700
        for name, value in expected.items():
            assert option_values(engine, name) == [value], name
        for name in ("max_manifest_file_size", "max_log_file_size", "write_buffer_size"):
            assert 0 < int(*option_values(engine, name)) <= 16 << 20, name
        assert int(*option_values(engine, "keep_log_file_num")) < 10


def test_close_flushes_and_releases_the_database(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    put_random(engine, EVENTS_TABLE, 10)
    engine.close()
    assert [file.table for file in live_files(engine.path)] == [EVENTS_TABLE]
    with pytest.raises(BackendIOError):
        scan(engine.tables.events, b"", None)
    with open_state_table(engine.path) as state:
        pass
    with pytest.raises(BackendIOError):
        scan(state, b"", None)


def test_only_missing_column_families_make_a_database_incomplete(tmp_path: Path) -> None:
    with pytest.raises(BackendIOError), open_read_only(tmp_path):
        pass
    Rdict(str(tmp_path), Options(raw_mode=True)).close()
    with pytest.raises(IncompleteDatabaseError), open_read_only(tmp_path):
        pass


def test_ingested_file_overwrites_and_deletes_rows(engine: Engine, tmp_path: Path) -> None:
    ingest(engine, LATEST_TABLE, [(b"a", b"old"), (b"b", b"old"), (b"c", b"old")])
    ingest(engine, LATEST_TABLE, [(b"a", b""), (b"b", None)])
    assert list(scan(engine.tables.latest, b"", None)) == [(b"a", b""), (b"c", b"old")]
    with pytest.raises(BackendIOError, match="cannot be ingested"):
        engine.ingest(LATEST_TABLE, tmp_path / "missing")
    with pytest.raises(BackendIOError, match="cannot be written"):
        SstWriter(tmp_path / "missing" / "file")
    with pytest.raises(BackendIOError, match="cannot be written"):
        SstWriter(tmp_path / "file").write([(b"b", b""), (b"a", b"")])


def test_only_long_runs_of_small_files_are_merged(engine: Engine) -> None:
    large = Random(0).randbytes(300_000)
    for number, value in enumerate([b""] * 8 + [large] * 8 + [b""] * 2):
        ingest(engine, EVENTS_TABLE, [(b"%02d" % number, value)])
    ingest(engine, LATEST_TABLE, [(b"03", large)])  # another table's file does not end a run
    before = live_files(engine.path)
    engine.merge_small_files()
    *kept, merged = live_files(engine.path)
    assert kept == before[8:]
    assert (merged.first_key, merged.last_key) == (b"00", b"07")


def test_quota_counts_the_events_and_optionally_the_state(tmp_path: Path) -> None:
    def sizes(engine: Engine) -> list[int]:
        measures = (engine.size, engine.live_size, engine.size_in_use, engine.disk_size)
        return [round(measure() / 100_000) for measure in measures]

    with closing(Engine(tmp_path, is_small=True)) as engine:
        for shift, table in enumerate(("state", EVENTS_TABLE, LATEST_TABLE, HISTORY_TABLE)):
            put_random(engine, table, 100_000 << shift)
        assert sizes(engine) == [3, 3, 3, 15]
        engine.compact()
        assert sizes(engine) == [3, 3, 3, 15]
        engine.counts_state_table = False
        assert sizes(engine) == [2, 2, 2, 15]
        (size,) = (file.size for file in live_files(engine.path) if file.table == EVENTS_TABLE)
        memtable = engine.tables.events.property_int_value("rocksdb.cur-size-all-mem-tables") or 0
        assert engine.size() == size - size // 128 + memtable, "indexes and filters do not count"


def test_size_in_use_excludes_overwritten_rows_and_never_exceeds_the_size(engine: Engine) -> None:
    put_random(engine, EVENTS_TABLE, 600_000)
    engine.flush()
    assert engine.size_in_use() == engine.size()
    engine.compact()
    put_random(engine, EVENTS_TABLE, 100_000)
    engine.flush()
    assert engine.size_in_use() < engine.size() - 90_000


def test_state_table_compaction_drops_deleted_rows(engine: Engine) -> None:
    put_random(engine, "state", 100_000)
    engine.flush()
    for key in (b"a", b"z"):
        engine.tables.state.delete(key, engine.tables.no_wal_options)
    engine.compact_state_table()
    assert live_files(engine.path) == []


def test_cancellation_stops_defragmentation(engine: Engine) -> None:
    for _ in range(2):
        put_random(engine, EVENTS_TABLE, 10)
        engine.flush()
    before = live_files(engine.path)
    engine.cancel_background_work()
    engine.compact()
    assert live_files(engine.path) == before


def test_defragmentation_stops_delaying_rewrites_only_once_the_database_is_large(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delay belongs to the database, so one from a snapshot has it again."""
    name = "bottommost_file_compaction_delay"
    engine.compact()
    assert option_values(engine, name) == ["0", "86400"]
    monkeypatch.setattr(engine, "disk_size", lambda: SMALL_DATABASE_BYTES + 1)
    with closing(Engine(tmp_path / "other")) as other:
        for _ in range(2):
            engine.compact()
            assert option_values(engine, name) == ["0"]
            engine.swap_database(other)


def test_flush_fails_after_a_background_error(engine: Engine) -> None:
    """RocksDB then flushes nothing, and the caller must keep its WAL."""
    for _ in range(2):
        put_random(engine, EVENTS_TABLE, 10)
        engine.flush()
    put_random(engine, LATEST_TABLE, 10)
    with failing_reads(engine.path):
        engine.tables.events.compact_range(None, None)
    for _ in range(2):
        with pytest.raises(OSError, match="could not be flushed"):
            engine.flush()


def test_checkpoint_links_the_files_of_a_concurrent_compaction(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_link = os.link
    copy = tmp_path / "copy"
    linked: list[Path] = []

    def link_then_compact(source: Path, target: Path) -> None:
        real_link(source, target)
        linked.append(source)
        if len(linked) == 2:  # so at least one file that will be replaced is linked
            engine.compact()

    put_random(engine, LATEST_TABLE, 10)  # its file is not replaced
    for size in (10, 20):
        put_random(engine, EVENTS_TABLE, size)
        engine.flush()
    monkeypatch.setattr(os, "link", link_then_compact)
    engine.checkpoint(copy)
    assert copy.stat().st_mode & 0o777 == 0o700
    assert len(list(copy.glob("*.sst"))) > 2
    with open_state_table(copy) as state:
        prune_checkpoint(copy, state)
    files = live_files(engine.path)
    assert live_files(copy) == files
    assert sorted(copy.glob("*.sst")) == [copy / file.name for file in files]
    assert all((copy / file.name).samefile(engine.path / file.name) for file in files)


def test_checkpoint_does_not_wait_for_a_missing_manifest(engine: Engine, tmp_path: Path) -> None:
    put_random(engine, EVENTS_TABLE, 10)
    (engine.path / "CURRENT").write_text("MANIFEST-999\n")
    engine.checkpoint(tmp_path / "copy")
    assert [file.table for file in live_files(tmp_path / "copy")] == [EVENTS_TABLE]

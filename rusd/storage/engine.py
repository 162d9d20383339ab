"""Opens, flushes, checkpoints and defragments the RocksDB database of a member.

Durability invariants:

1. RocksDB's own WAL is disabled. A write is durable in the database only after a flush; until then,
   recovery replays it from the Raft WAL.
2. All column families are flushed atomically, so after a crash they agree on the applied index.
3. `Engine.flush` raises an error unless everything is durable, because the caller then deletes WAL
   segments.

The options favour the tail latency of writes over throughput. A WAL fsync queues behind whatever
else the disk is doing, and RocksDB fsyncs a whole file at once, so memtables and SST files are
small. Its threads have normal CPU and I/O priority: on a busy machine they would otherwise starve,
and writes would stall behind them.
"""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    Checkpoint,
    CompactOptions,
    DBCompactionStyle,
    DBCompressionType,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
)

from rusd.mvcc.store.backend import (
    EVENTS_TABLE,
    HISTORY_TABLE,
    KEY_TABLES,
    LATEST_TABLE,
    Backend,
    translate_error,
)
from rusd.runtime.fd_limit import max_database_files
from rusd.runtime.files import exists, list_directory
from rusd.runtime.memory_plan import plan_memory
from rusd.storage.datadir import current_database, make_directory, temporary_checkpoint_dir
from rusd.storage.errors import IncompleteDatabaseError
from rusd.storage.open_file import OpenFile

_MIB: Final = 1 << 20
_SST_FILE_BYTES: Final = 4 * _MIB
"""The size of memtables and of SST files.

RocksDB syncs a file when it is complete, and a WAL fsync queues behind that: for 45 ms with 32 MiB
files, on a disk that writes 780 MB/s.
"""
_SMALL_FILE_BYTES: Final = 256 << 10
_MIN_FILES_TO_MERGE: Final = 8
_MAX_MANIFEST_BYTES: Final = 8 * _MIB
"""The size at which RocksDB rewrites its MANIFEST, which grows with each flush. Checkpoints copy
it, and scrubs parse it.
"""
_L0_COMPACTION_TRIGGER: Final = 8
"""The number of level-0 files that triggers a compaction into level 1."""
_MAX_L0_SLOWDOWN_TRIGGER: Final = 120
"""The upper bound on the number of level-0 files at which RocksDB delays writes.

A million puts create 85 such files. A scan opens all of them, so the trigger is also limited to a
quarter of the allowed open files.
"""
_MIN_L0_SLOWDOWN_TRIGGER: Final = 40
"""The lower bound on the number of level-0 files at which RocksDB delays writes. It applies when
the limit on open files is low.
"""
_L1_TARGET_BYTES: Final = 64 * _MIB
"""The target size of level 1: twice the size of the level-0 files that are compacted at once."""
_SMALL_ARENA_BLOCK_BYTES: Final = 16 << 10
"""The allocation unit of memtables when the quota is small, so that the database size is known
precisely.

Other databases allocate 1 MiB at a time, because the process does not return small freed blocks to
the operating system.
"""
_BOTTOMMOST_COMPACTION_DELAY_S: Final = 24 * 3600
"""How long RocksDB waits before it compacts a file of the last level again.

When a snapshot is released, RocksDB rewrites those files in case they have rows that only the
snapshot could see. Without a delay, a startup or a scan caused all new data to be written twice.
Within a day, compactions remove most of it.
"""
SMALL_DATABASE_BYTES: Final = 64 * _MIB
"""The size below which a database counts as small.

With a quota below this, a few MiB matter, so the database size is measured more precisely. With a
database below this, the member defragments after each compaction.
"""
_SST_OVERHEAD_DIVISOR: Final = 128
"""One byte in this many of the events table is taken to be block indexes and filters, which the
quota leaves out. Values that fill etcd's pages exactly would otherwise count 0.3 % more than there.
"""
_KEY_AFTER_STATE_ROWS: Final = b"\xff" * 16
"""A key that sorts after all keys of the default column family. Compacting the empty range after it
only triggers a flush.
"""
_CURRENT_FILE: Final = "CURRENT"
"""RocksDB's file with the name of the current MANIFEST."""
_BACKGROUND_ERRORS_PROPERTY: Final = "rocksdb.background-errors"


class Engine:
    """The open RocksDB database of one member. Methods raise OSError with RocksDB's message."""

    def __init__(
        self, member_dir: Path, database_dir: Path | None = None, *, is_small: bool = False
    ) -> None:
        """Opens or creates a database.

        Args:
            member_dir: The directory `member` in the data directory.
            database_dir: The database to open. The default is the member's active one.
            is_small: Makes `size` precise to a few KiB instead of a few MiB.
        """
        self.is_small = is_small
        self.counts_state_table = True
        """Whether `size`, `live_size` and `size_in_use` include the state table."""
        self.path = current_database(member_dir) if database_dir is None else database_dir
        make_directory(member_dir)
        make_directory(self.path)
        cache = Cache(plan_memory().block_cache_bytes)
        arena_block_bytes = _SMALL_ARENA_BLOCK_BYTES if is_small else 0
        options = _column_family_options(cache, arena_block_bytes)
        options.create_if_missing(True)  # noqa: FBT003
        options.create_missing_column_families(True)  # noqa: FBT003
        # After a crash, all column families must be at the same applied index.
        options.set_atomic_flush(True)
        # Delete obsolete files on a background thread. Otherwise closing the last iterator over
        # replaced files would delete them on the event loop.
        options.set_avoid_unnecessary_blocking_io(True)
        options.set_max_manifest_file_size(_MAX_MANIFEST_BYTES)
        options.set_keep_log_file_num(2)
        options.set_max_log_file_size(8 * _MIB)
        options.set_stats_dump_period_sec(0)
        options.set_max_open_files(max_database_files())
        # By default, RocksDB starts 15 threads for each table to open its first few files.
        options.set_max_file_opening_threads(1)
        # RocksDB divides the limit on open files among the shards of its table cache. With the
        # default of 64 shards, some are full, and close files, long before the limit is reached.
        options.set_table_cache_num_shard_bits(1)
        families = {name: _column_family_options(cache, arena_block_bytes) for name in KEY_TABLES}
        # Use universal compaction for the history table, whose new rows are short and spread over
        # the whole key range. With leveled compaction, each MiB of new rows would be merged with 64
        # MiB of existing rows. That merging cost more CPU time than all the other work of a put.
        families[HISTORY_TABLE].set_compaction_style(DBCompactionStyle.universal())
        # Range reads scan these tables and step over each RocksDB tombstone. So compact a file soon
        # if any 2000 consecutive rows in it include 1000 tombstones.
        for name in (LATEST_TABLE, HISTORY_TABLE):
            families[name].add_compact_on_deletion_collector_factory(2000, 1000, 0)
        # Build no Bloom filters for the last level of the events table. A filter there speeds up
        # only lookups of missing rows, and an event that is looked up nearly always exists. The
        # filters would just displace that level's index blocks from the block cache.
        families[EVENTS_TABLE].set_optimize_filters_for_hits(True)
        # Overwriting keys in order creates level-0 files that do not overlap. RocksDB compacts each
        # of them separately, and rewrites a whole file of the level below each time. Small files in
        # that level keep those rewrites cheap.
        families[LATEST_TABLE].set_target_file_size_base(_MIB)
        with _translated_errors(f"the database in {self.path} cannot be opened"):
            self._db = Rdict(str(self.path), options, families)
            self.tables = Backend.from_db(self._db)
            self._set_bottommost_delay(_BOTTOMMOST_COMPACTION_DELAY_S)
        self.lock_file = OpenFile(str(self.path / "LOCK"), (self.path / "LOCK").stat())
        """The one file that RocksDB keeps open and never replaces."""
        self._errors_at_last_flush: dict[Path, int | None] = {}
        """RocksDB's count of background errors at the last flush that was verified to succeed, by
        database path. A different count means that the next flush must be verified too.
        """
        self._non_exclusive_compaction = CompactOptions()
        self._non_exclusive_compaction.set_exclusive_manual_compaction(False)

    def flush(self) -> None:
        """Atomically writes the memtables of all column families to disk. Blocks, releasing the
        GIL.

        Raises OSError if any of the data may not be durable.
        """
        # `Rdict.flush` flushes only one column family. A checkpoint flushes all, but holds the GIL.
        # So compact an empty range: RocksDB first flushes all families (`atomic_flush`).
        db = self._db
        path = self.path
        errors = db.property_int_value(_BACKGROUND_ERRORS_PROPERTY)
        db.compact_range(_KEY_AFTER_STATE_ROWS, None, self._non_exclusive_compaction)
        # `compact_range` reports no errors. If RocksDB has counted a new background error, the call
        # may have flushed nothing, so flush again in a way that does report failure.
        if db.property_int_value(_BACKGROUND_ERRORS_PROPERTY) != self._errors_at_last_flush.get(
            path, 0
        ):
            self._flush_by_checkpoint(db, path)
            self._errors_at_last_flush[path] = errors

    def merge_small_files(self) -> None:
        """Merges runs of adjacent small SST files. Blocks; call it on a worker thread.

        RocksDB moves a file that overlaps no other to the last level as it is. With ascending keys,
        each flush would therefore leave a file forever.
        """
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        tables = self.tables
        files = sorted(tables.state.live_files(), key=itemgetter("level", "start_key"))
        for table in self._value_tables():
            # `live_files` lists the files of all column families, without saying which family a
            # file belongs to. So take this family's file numbers from its text listing.
            listing = table.property_value("rocksdb.sstables") or ""
            names = {f"/{int(each):06}.sst" for each in re.findall(r"^ (\d+):", listing, re.M)}
            own = [file for file in files if file["level"] and file["name"] in names]
            for (_, is_small), group in groupby(
                own, lambda file: (file["level"], file["size"] < _SMALL_FILE_BYTES)
            ):
                run = list(group)
                if is_small and len(run) >= _MIN_FILES_TO_MERGE:
                    table.compact_range(run[0]["start_key"], run[-1]["end_key"], options)

    def ingest(self, table: str, path: Path) -> None:
        """Moves a file from `SstWriter` into a column family, overwriting rows with equal keys.

        Raises OSError.
        """
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        with _translated_errors(f"{path} cannot be ingested into the database"):
            self._db.get_column_family(table).ingest_external_file([str(path)], options)

    def _flush_by_checkpoint(self, db: Rdict, path: Path) -> None:
        """Flushes the memtables by creating a temporary RocksDB checkpoint. Unlike the usual flush,
        this raises OSError on failure, but it holds the GIL.
        """
        failure = f"the database in {path} could not be flushed"
        with temporary_checkpoint_dir(path.parent) as checkpoint, _translated_errors(failure):
            Checkpoint(db).create_checkpoint(str(checkpoint))

    def compact(self) -> None:
        """Defragments the database: runs a full RocksDB compaction to drop deleted rows.

        Rows that a running read can still see are dropped after it ends. Blocks; call it on a
        worker thread. Raises OSError if a file could not be written.
        """
        # RocksDB is set to wait a day before it compacts a last-level file again. Turn that delay
        # off, or deleted rows that a running read can still see would take up space for that long.
        # The exception is a database that is still small, but whose quota is not (`is_small`
        # describes the quota). By default, such a database is defragmented after every compaction
        # of the keyspace, so it would otherwise lose the delay, which saves disk writes once it has
        # grown.
        if self._bottommost_delay_s and (self.is_small or self.disk_size() > SMALL_DATABASE_BYTES):
            # Setting an option makes RocksDB write a file, which may fail on a full disk.
            # Defragment anyway.
            with suppress(Exception):
                self._set_bottommost_delay(0)
        db = self._db
        path = self.path
        errors = db.property_int_value(_BACKGROUND_ERRORS_PROPERTY)
        for table in self._column_families():
            table.compact_range(None, None)
        # `compact_range` reports no errors, so RocksDB's error count is the only sign of a failure.
        if db.property_int_value(_BACKGROUND_ERRORS_PROPERTY) != errors:
            raise OSError(
                f"the database in {path} could not be defragmented: check the free disk space, "
                "and see the file LOG in that directory for the cause"
            )

    def compact_state_table(self) -> None:
        """Drops the state table's deleted rows, if it can. Blocks; call it on a worker thread."""
        self._db.compact_range(None, None, self._non_exclusive_compaction)

    def _set_bottommost_delay(self, seconds: int) -> None:
        for table in self._value_tables():
            table.set_options({"bottommost_file_compaction_delay": str(seconds)})
        self._bottommost_delay_s = seconds

    def cancel_background_work(self) -> None:
        """Cancels RocksDB's background work, including a running `compact`. Call it before
        `close`.
        """
        self._db.cancel_all_background(wait=False)

    def checkpoint(self, path: Path) -> None:
        """Flushes, and creates a hard-linked copy of the database in the new directory `path`.

        The copy may contain extra files: see `prune_checkpoint`. Blocks, releasing the GIL. Raises
        OSError.
        """
        self.flush()
        with _translated_errors(f"cannot create a checkpoint of the database in {self.path}"):
            path.mkdir(mode=0o700)
            try:
                _link_checkpoint(Path(self._db.path()), path)
            except OSError:
                # Without hard links, fall back to RocksDB's checkpoint. It copies the files, but
                # holds the GIL until all I/O is done.
                shutil.rmtree(path)
                Checkpoint(self._db).create_checkpoint(str(path))

    def swap_database(self, other: "Engine") -> None:
        """Swaps databases with another engine. In-flight reads finish on the old database."""
        self._db, other._db = other._db, self._db
        self.path, other.path = other.path, self.path
        self.lock_file, other.lock_file = other.lock_file, self.lock_file
        self.tables, other.tables = other.tables, self.tables
        self._bottommost_delay_s, other._bottommost_delay_s = (
            other._bottommost_delay_s,
            self._bottommost_delay_s,
        )

    def disk_size(self) -> int:
        """Returns the total size of all SST files and memtables, in bytes."""
        return sum(
            table.property_int_value(name) or 0
            for table in self._column_families()
            for name in ("rocksdb.cur-size-all-mem-tables", "rocksdb.total-sst-files-size")
        )

    def size(self) -> int:
        """Returns the database size in etcd's sense, in bytes: that of the events and the state.

        The other tables are indexes of the events, which etcd keeps in memory and outside its
        quota. `disk_size` includes them.
        """
        return self._size_with_memtables("rocksdb.total-sst-files-size")

    def live_size(self) -> int:
        """Returns the size in bytes that counts against the quota.

        Unlike `size`, it excludes files that a defragmentation has replaced or is still writing.
        """
        return self._size_with_memtables("rocksdb.live-sst-files-size")

    def _size_with_memtables(self, files_property: str) -> int:
        """Returns the sum of an SST file size property and the memtables' size, in bytes."""
        # A flush that ends between the next two reads moves bytes from the memtables to the files,
        # and neither read counts them. So read both again if the file size has changed.
        file_bytes = self._sum_property(files_property)
        memtable_bytes = self._sum_property("rocksdb.cur-size-all-mem-tables")
        if self._sum_property(files_property) != file_bytes:
            file_bytes = self._sum_property(files_property)
            memtable_bytes = self._sum_property("rocksdb.cur-size-all-mem-tables")
        event_bytes = self.tables.by_name()[EVENTS_TABLE].property_int_value(files_property) or 0
        return file_bytes - event_bytes // _SST_OVERHEAD_DIVISOR + memtable_bytes

    def size_in_use(self) -> int:
        """Returns an estimate of `size` after a defragmentation, in bytes."""
        return min(
            self.size(),
            self._sum_property("rocksdb.estimate-live-data-size")
            # Add the level-0 files, because RocksDB's estimate omits those whose key range overlaps
            # that of a newer one, or of a file in a deeper level.
            + sum(map(_level0_bytes, self._counted_tables()))
            + self._sum_property("rocksdb.cur-size-all-mem-tables"),
        )

    def close(self) -> None:
        """Flushes and closes the database. If the flush fails, the last flushed state stays on
        disk.

        Release all iterators and snapshots first, or files stay open.
        """
        # `Rdict.close` flushes only its own column family. Flush all of them first, or a crash or
        # an error between two closes would leave them at different applied indexes.
        try:
            self.flush()
        except OSError:
            self._db.cancel_all_background(wait=True)
        for table in self._column_families():
            # `close` flushes the table once more, and closes it even if that flush raises an error.
            with suppress(Exception):
                table.close()

    def _sum_property(self, name: str) -> int:
        return sum(table.property_int_value(name) or 0 for table in self._counted_tables())

    def _counted_tables(self) -> list[Rdict]:
        """Returns the column families that count against the quota."""
        events = self.tables.by_name()[EVENTS_TABLE]
        return [events, self.tables.state] if self.counts_state_table else [events]

    def _value_tables(self) -> list[Rdict]:
        """Returns the column families that hold values, and so most of the data."""
        return [self.tables.by_name()[name] for name in (LATEST_TABLE, EVENTS_TABLE)]

    def _column_families(self) -> tuple[Rdict, ...]:
        return tuple(self.tables.by_name().values())


def _level0_bytes(table: Rdict) -> int:
    """Returns the size of a column family's level-0 files in bytes, rounded to a MiB."""
    lines = (table.property_value("rocksdb.levelstats") or "").splitlines()
    sizes = {level: int(size) for level, _, size in (line.split() for line in lines[2:] if line)}
    return sizes.get("0", 0) * _MIB


def _link_checkpoint(database: Path, copy: Path) -> None:
    """Hard-links the SST files of an open database into `copy`, and copies its MANIFEST.

    RocksDB appends to the MANIFEST after it completes a file and before it deletes one. So if the
    MANIFEST did not grow during the linking, every file that it lists is linked. Unlisted files may
    be linked too, some of them incomplete.
    """
    linked = set[str]()
    while True:
        manifest, size = _current_manifest(database)
        for name in {file.name for file in list_directory(database, "*.sst")} - linked:
            with suppress(FileNotFoundError):
                os.link(database / name, copy / name)
                linked.add(name)
        if _current_manifest(database) == (manifest, size):
            break
    with (database / manifest).open("rb") as source:
        (copy / manifest).write_bytes(source.read(size))
    (copy / _CURRENT_FILE).write_text(f"{manifest}\n")


def prune_checkpoint(copy: Path, state: Rdict) -> None:
    """Deletes the SST files in the RocksDB checkpoint `copy` that its MANIFEST does not list.

    `state` is the checkpoint's default column family, opened with `open_state_table`.
    """
    files = {file["name"].lstrip("/") for file in state.live_files()}
    for file in list_directory(copy, "*.sst"):
        if file.name not in files:
            file.unlink()


def _current_manifest(directory: Path) -> tuple[str, int]:
    """Returns the file name and the size of a database's current MANIFEST."""
    missing = None
    while (name := (directory / _CURRENT_FILE).read_text(errors="replace").strip()) != missing:
        # The file is missing if RocksDB has just switched to a new MANIFEST. Then read CURRENT
        # again.
        with suppress(FileNotFoundError):
            return name, (directory / name).stat().st_size
        missing = name
    raise OSError(f"{directory / _CURRENT_FILE} names {name!r}, which does not exist")


class SstWriter:
    """Writes one or more rows, in key order, to an SST file for `Engine.ingest`.

    Ingestion spares RocksDB from logging, buffering and sorting the rows. Methods raise OSError
    with RocksDB's message.
    """

    def __init__(self, path: Path) -> None:
        self._error_prefix = f"{path} cannot be written"
        self._writer = SstFileWriter(_column_family_options(Cache(0)))
        with _translated_errors(self._error_prefix):
            self._writer.open(str(path))

    def write(self, rows: list[tuple[bytes, bytes | None]]) -> None:
        """Appends rows, whose keys must sort after all earlier ones. A value of None is a
        deletion.
        """
        writer = self._writer
        with _translated_errors(self._error_prefix):
            for key, value in rows:
                if value is None:
                    del writer[key]
                else:
                    writer[key] = value

    def finish(self) -> None:
        """Completes the file and syncs it."""
        with _translated_errors(self._error_prefix):
            self._writer.finish()


@contextmanager
def _translated_errors(prefix: str) -> Iterator[None]:
    """Converts an error of rocksdict into a `BackendError` whose message starts with `prefix`."""
    try:
        yield
    except Exception as error:
        raise translate_error(error, f"{prefix}: ") from error


@contextmanager
def open_state_table(path: Path) -> Iterator[Rdict]:
    """Opens a checkpoint or another idle database read-only, and yields its default column family,
    which holds metadata such as the applied index and the membership.

    Opening holds the GIL for 20 us per file. Raises OSError.
    """
    options = _base_options()
    options.set_max_open_files(16)  # by default, RocksDB opens all files immediately
    with _open_db_read_only(path, options) as db:
        yield db


@contextmanager
def open_read_only(path: Path) -> Iterator[Backend]:
    """Opens all column families of a checkpoint, or of another idle database, read-only.

    Raises OSError.
    """
    with _open_db_read_only(path, _base_options()) as db:
        yield Backend.from_db(db)


@contextmanager
def _open_db_read_only(path: Path, options: Options) -> Iterator[Rdict]:
    families = dict.fromkeys(KEY_TABLES, _base_options())
    try:
        with _translated_errors(f"the database in {path} cannot be opened"):
            db = Rdict(str(path), options, families, AccessType.read_only())
    except OSError as error:
        # rocksdict has no error classes, so only the message identifies a missing column family.
        if "Column family not found" in str(error):
            raise IncompleteDatabaseError(str(error)) from None
        raise
    try:
        yield db
    finally:
        db.close()


def has_database(path: Path) -> bool:
    """Returns whether RocksDB has created a database in a directory."""
    return exists(path / _CURRENT_FILE)


def destroy_database(path: Path) -> bool:
    """Deletes a database unless it is open in this process. Returns whether it is gone."""
    try:
        Rdict.destroy(str(path))
    except Exception:
        # RocksDB rejects the call if the database is open, and rocksdict has no specific error
        # class for that. So check whether the directory is gone.
        return not exists(path)
    return True


def _base_options() -> Options:
    options = Options(raw_mode=True)
    # Use the kernel's readahead for scans. With a cold cache it is up to twice as fast as RocksDB's
    # own, and point reads are not affected.
    options.set_advise_random_on_open(False)
    return options


def _column_family_options(cache: Cache, arena_block_bytes: int = 0) -> Options:
    """Returns a column family's options. Memtables allocate `arena_block_bytes` at a time; 0
    selects RocksDB's default.
    """
    options = _base_options()
    options.set_write_buffer_size(_SST_FILE_BYTES)
    options.set_arena_block_size(arena_block_bytes)
    options.set_max_write_buffer_number(16)
    options.set_target_file_size_base(_SST_FILE_BYTES)
    # Double the file size at each level, so that a large database has few files.
    options.set_target_file_size_multiplier(2)
    options.set_max_bytes_for_level_base(_L1_TARGET_BYTES)
    options.set_level_zero_file_num_compaction_trigger(_L0_COMPACTION_TRIGGER)
    options.set_max_compaction_bytes(25 * _SST_FILE_BYTES)  # RocksDB's default for this file size
    slowdown_trigger = max(
        _MIN_L0_SLOWDOWN_TRIGGER, min(max_database_files() // 4, _MAX_L0_SLOWDOWN_TRIGGER)
    )
    options.set_level_zero_slowdown_writes_trigger(slowdown_trigger)
    options.set_level_zero_stop_writes_trigger(2 * slowdown_trigger)
    options.set_compression_type(DBCompressionType.lz4())
    blocks = BlockBasedOptions()
    blocks.set_block_cache(cache)
    blocks.set_block_size(8 * 1024)
    blocks.set_bloom_filter(bits_per_key=10, block_based=False)
    # Pin the SST format version: after a rollback, the previous release of rusd must be able to
    # read these files (decision 0092).
    blocks.set_format_version(5)
    blocks.set_cache_index_and_filter_blocks(True)
    options.set_block_based_table_factory(blocks)
    return options

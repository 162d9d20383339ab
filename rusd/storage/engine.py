"""Opens and tends the keyspace's RocksDB database, which has no log of its own: changes that are
not flushed are rebuilt from the Raft log. Its tables are flushed together.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    Cache,
    Checkpoint,
    CompactOptions,
    DBCompactionStyle,
    DBCompressionType,
    Env,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
)

from rusd.mvcc.backend import EVENTS, HISTORY, LATEST, Tables
from rusd.storage.datadir import checkpoint_folder, current, make_directory
from rusd.wire.fd_budget import database_files

_MIB: Final = 1 << 20
_BLOCK_CACHE: Final = 32 * _MIB
_FILE: Final = 4 * _MIB
"""Memtables and files have this size. RocksDB syncs a file when it is whole, and a sync of the Raft
log waits behind it: 45 ms with files of 32 MiB, on a disk that writes 780 MB a second.
"""
_NEW_FILES: Final = 8
"""So many are merged with the first level at a time."""
_MOST_NEW_FILES: Final = 120
"""RocksDB delays each write, and so the event loop, while a table has so many new files. A million
puts make 85. A scan opens all of them, so they are at most a quarter of the open files.
"""
_FEWEST_NEW_FILES: Final = 40
"""The same bound where the process may open few files."""
_FIRST_LEVEL: Final = 64 * _MIB
"""Twice as much as the new files that are merged with this level at a time."""
_FINE_BLOCK: Final = 16 << 10
"""Memtables of small databases grow by this many bytes, so that their size is known precisely.
Others grow by a MiB, because the process keeps memory that is freed in small blocks.
"""
_REWRITE_DELAY: Final = 24 * 3600
"""Seconds. When a snapshot ends, RocksDB writes the files of the last level anew, in case they have
rows that only a snapshot could see. Without a delay, a start or a scan had all new data written a
second time. Within a day, compactions remove most of it (decision 0059).
"""
SMALL: Final = 64 * _MIB
"""Below this quota, a few MiB matter: the database then measures its size more finely. Below this
size, a member defragments after each compaction.
"""
_LAST: Final = b"\xff" * 16
"""After all rows of the state table."""
_POINTER: Final = "CURRENT"
"""RocksDB's file with the name of its manifest."""
_ERRORS: Final = "rocksdb.background-errors"


class Engine:
    """The database of one member. Raises OSError, with RocksDB's own text."""

    def __init__(
        self, directory: Path, folder: Path | None = None, *, is_small: bool = False
    ) -> None:
        """Opens the keyspace in a member's directory, or the one in `folder`. With `is_small`,
        `size` is precise to some KiB; without, to some MiB.
        """
        self.is_small = is_small
        self.path = current(directory) if folder is None else folder
        make_directory(directory)
        make_directory(self.path)
        cache = Cache(_BLOCK_CACHE)
        block = _FINE_BLOCK if is_small else 0
        options = _options(cache, block)
        options.create_if_missing(True)
        options.create_missing_column_families(True)
        # One moment for all families after a crash: see the module's docstring.
        options.set_atomic_flush(True)
        options.set_max_background_jobs(2)
        options.set_env(_modest_threads())
        options.set_bytes_per_sync(_MIB)
        options.set_keep_log_file_num(2)
        options.set_max_log_file_size(8 * _MIB)
        options.set_stats_dump_period_sec(0)
        options.set_max_open_files(database_files())
        families = {name: _options(cache, block) for name in (LATEST, EVENTS, HISTORY)}
        # Its new rows are short, and lie between all others: levels would merge a MiB of them with
        # 64 each time, which took more of the processor's time than all else that a put needs.
        families[HISTORY].set_compaction_style(DBCompactionStyle.universal())
        # Keys that are overwritten in order make new files that do not overlap. RocksDB merges each
        # of them alone with a whole file of the first level, so these files are small.
        families[LATEST].set_target_file_size_base(_MIB)
        with _told(f"the database in {self.path} cannot be opened"):
            self._db = Rdict(str(self.path), options, families)
            self.tables = Tables.of(self._db)
            self._delay_rewrites(_REWRITE_DELAY)
        self._overcome: dict[Path, int | None] = {}
        """By database: its errors at the last flush that succeeded in spite of them."""
        self._beside_others = CompactOptions()
        self._beside_others.set_exclusive_manual_compaction(False)

    def flush(self) -> None:
        """Writes all memtables to disk, as of one moment. Blocks, without the GIL. Raises OSError
        when some of it may not be on disk.
        """
        # `Rdict.flush` writes only one family. A checkpoint writes all, but holds the GIL. So this
        # compacts an empty range: before that, RocksDB flushes all families (`atomic_flush`).
        db, path = self._db, self.path
        errors = db.property_int_value(_ERRORS)
        db.compact_range(_LAST, None, self._beside_others)
        # `compact_range` reports no error. After a new one it may have flushed nothing.
        if db.property_int_value(_ERRORS) != self._overcome.get(path, 0):
            self._flush_by_checkpoint(db, path)
            self._overcome[path] = errors

    def take(self, table: str, path: Path) -> None:
        """Moves a `SortedFile` into a table, over rows with the same keys. Raises OSError."""
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        with _told(f"{path} cannot be taken by the database"):
            self._db.get_column_family(table).ingest_external_file([str(path)], options)

    def _flush_by_checkpoint(self, db: Rdict, path: Path) -> None:
        """Flushes by making a checkpoint: that reports errors, but holds the GIL."""
        failure = f"the database in {path} could not be flushed"
        with checkpoint_folder(path.parent) as checkpoint, _told(failure):
            Checkpoint(db).create_checkpoint(str(checkpoint))

    def compact(self) -> None:
        """Rewrites the files that have deleted rows. Rows that a read can still see go when it has
        ended. Blocks; for a worker thread. Raises OSError if a file could not be written.
        """
        # Where space matters, rows that a read has kept may not stay for a day. A young database is
        # compacted unasked, and keeps the delay for when it has grown.
        if self._delay and (self.is_small or self.size() > SMALL):
            with suppress(Exception):  # a full disk must not prevent the defragmentation
                self._delay_rewrites(0)
        db, path = self._db, self.path
        errors = db.property_int_value(_ERRORS)
        for table in self._all():
            table.compact_range(None, None)
        if db.property_int_value(_ERRORS) != errors:  # `compact_range` reports no error
            raise OSError(
                f"the database in {path} could not be defragmented: is its disk full? "
                "The file LOG there has the reason"
            )

    def _delay_rewrites(self, seconds: int) -> None:
        for table in (self.tables.latest, self.tables.events):
            table.set_options({"bottommost_file_compaction_delay": str(seconds)})
        self._delay = seconds

    def interrupt(self) -> None:
        """Ends a `compact` that is under way, before the database is closed."""
        self._db.cancel_all_background(wait=False)

    def checkpoint(self, path: Path) -> None:
        """Makes a copy of the database, of hard links, in a new folder. There may be files that do
        not belong to it: see `prune`. Blocks, without the GIL. Raises OSError.
        """
        self.flush()
        with _told(f"no checkpoint of the database in {self.path}"):
            path.mkdir(mode=0o700)
            try:
                _link(Path(self._db.path()), path)
            except OSError:
                # RocksDB's own way, which holds the GIL until the disk has done all, copies files
                # where there are no hard links.
                shutil.rmtree(path)
                Checkpoint(self._db).create_checkpoint(str(path))

    def exchange(self, other: "Engine") -> None:
        """Swaps databases with another engine. Reads under way finish on the old one."""
        self._db, other._db = other._db, self._db
        self.path, other.path = other.path, self.path
        self.tables, other.tables = other.tables, self.tables
        self._delay, other._delay = other._delay, self._delay

    def size(self) -> int:
        """Bytes of all files and memtables."""
        return self._sum("rocksdb.total-sst-files-size") + self._sum(
            "rocksdb.cur-size-all-mem-tables"
        )

    def size_of_present(self) -> int:
        """The same without the files that a defragmentation has replaced, or is writing: the quota
        is not for these.
        """
        return self._sum("rocksdb.live-sst-files-size") + self._sum(
            "rocksdb.cur-size-all-mem-tables"
        )

    def size_in_use(self) -> int:
        """An estimate, in bytes, of the size after a `compact`."""
        return min(
            self.size(),
            self._sum("rocksdb.estimate-live-data-size")
            # RocksDB takes new files for dead whose keys lie between those of newer ones.
            + sum(map(_new_files, self._all()))
            + self._sum("rocksdb.cur-size-all-mem-tables"),
        )

    def close(self) -> None:
        """Flushes and closes the database. If it cannot be flushed, the disk keeps the state of the
        last flush. Iterators and snapshots must be gone, or files stay open.
        """
        # `Rdict.close` flushes only its own family. So everything must be flushed before: else a
        # crash or an error between two of them would leave the families at different moments.
        try:
            self.flush()
        except OSError:
            self._db.cancel_all_background(wait=True)
        for table in self._all():
            with suppress(Exception):  # the table is closed even if that flush fails
                table.close()

    def _sum(self, name: str) -> int:
        return sum(table.property_int_value(name) or 0 for table in self._all())

    def _all(self) -> tuple[Rdict, ...]:
        tables = self.tables
        return tables.state, tables.latest, tables.events, tables.history


def _new_files(table: Rdict) -> int:
    """The bytes of a table's files that are not merged with older ones yet, to half a MiB."""
    lines = (table.property_value("rocksdb.levelstats") or "").splitlines()
    sizes = {level: int(size) for level, _, size in (line.split() for line in lines[2:] if line)}
    return sizes.get("0", 0) * _MIB


def _link(database: Path, copy: Path) -> None:
    """Links the files of an open database, and copies the manifest, which lists them. RocksDB adds
    to it when a file is whole, and before it removes one. So all that it lists are linked if it has
    not grown meanwhile. Others may be there, too, some of them half written.
    """
    linked = set[str]()
    while True:
        manifest, size = _manifest(database)
        for name in {file.name for file in database.glob("*.sst")} - linked:
            with suppress(FileNotFoundError):
                os.link(database / name, copy / name)
                linked.add(name)
        if _manifest(database) == (manifest, size):
            break
    with (database / manifest).open("rb") as source:
        (copy / manifest).write_bytes(source.read(size))
    (copy / _POINTER).write_text(f"{manifest}\n")


def prune(copy: Path, state: Rdict) -> None:
    """Removes from a checkpoint the files that do not belong to it, by its open `state_table`."""
    files = {file["name"].lstrip("/") for file in state.live_files()}
    for file in copy.glob("*.sst"):
        if file.name not in files:
            file.unlink()


def _manifest(folder: Path) -> tuple[str, int]:
    """The name of a database's manifest, and its size."""
    missing = None
    while (name := (folder / _POINTER).read_text(errors="replace").strip()) != missing:
        with suppress(FileNotFoundError):  # RocksDB has begun a new one
            return name, (folder / name).stat().st_size
        missing = name
    raise OSError(f"{folder / _POINTER} names {name!r}, which does not exist")


class SortedFile:
    """A file of one or more rows in key order, for `Engine.take`: so RocksDB does not log the rows,
    nor hold and sort them in memory. Errors are OSErrors with RocksDB's own text.
    """

    def __init__(self, path: Path) -> None:
        self._failure = f"{path} cannot be written"
        self._writer = SstFileWriter(_options(Cache(0)))
        with _told(self._failure):
            self._writer.open(str(path))

    def write(self, rows: list[tuple[bytes, bytes | None]]) -> None:
        """Adds rows, whose keys come after those written before. None removes a row."""
        writer = self._writer
        with _told(self._failure):
            for key, value in rows:
                if value is None:
                    del writer[key]
                else:
                    writer[key] = value

    def finish(self) -> None:
        """Brings the file to disk."""
        with _told(self._failure):
            self._writer.finish()


@contextmanager
def _told(failure: str) -> Iterator[None]:
    """Turns an error of rocksdict, which has no error classes, into an OSError."""
    try:
        yield
    except Exception as error:
        raise OSError(f"{failure}: {error}") from error


@contextmanager
def state_table(path: Path) -> Iterator[Rdict]:
    """The state table of a database that is not written to: of a checkpoint. Opening it holds the
    GIL for 20 us a file. Raises OSError.
    """
    options = _reading()
    options.set_max_open_files(16)  # RocksDB would open all at once
    with _opened_to_read(path, options) as db:
        yield db


@contextmanager
def tables_of(path: Path) -> Iterator[Tables]:
    """All tables of a database that is not written to: of a checkpoint. Raises OSError."""
    with _opened_to_read(path, _reading()) as db:
        yield Tables.of(db)


@contextmanager
def _opened_to_read(path: Path, options: Options) -> Iterator[Rdict]:
    families = dict.fromkeys((LATEST, EVENTS, HISTORY), _reading())
    with _told(f"the database in {path} cannot be opened"):
        db = Rdict(str(path), options, families, AccessType.read_only())
    try:
        yield db
    finally:
        db.close()


def has_database(path: Path) -> bool:
    """Whether RocksDB has created a database in a directory."""
    return (path / _POINTER).exists()


def destroy(path: Path) -> bool:
    """Removes a database that is not open in this process. Returns whether it is gone."""
    try:
        Rdict.destroy(str(path))
    except Exception:  # rocksdict has no error classes
        return not path.exists()
    return True


def _modest_threads() -> Env:
    """Background threads whose writes give way to the log's syncs. They keep their share of the
    processor: writes wait for them in the end (decision 0060).
    """
    env = Env()
    env.lower_thread_pool_io_priority()
    env.lower_high_priority_thread_pool_io_priority()
    return env


def _reading() -> Options:
    options = Options(raw_mode=True)
    # The kernel reads ahead where a scan is on its way: on a cold store that is up to twice as fast
    # as what RocksDB does about it. Reads of single keys do not change.
    options.set_advise_random_on_open(False)
    return options


def _options(cache: Cache, block: int = 0) -> Options:
    """Memtables grow by `block` bytes; 0 for RocksDB's own choice."""
    options = _reading()
    options.set_write_buffer_size(_FILE)
    options.set_arena_block_size(block)
    options.set_max_write_buffer_number(16)
    options.set_target_file_size_base(_FILE)
    options.set_target_file_size_multiplier(2)  # for each level: a large store has few files
    options.set_max_bytes_for_level_base(_FIRST_LEVEL)
    options.set_level_zero_file_num_compaction_trigger(_NEW_FILES)
    options.set_max_compaction_bytes(25 * _FILE)  # RocksDB's own choice for files of that size
    most = max(_FEWEST_NEW_FILES, min(database_files() // 4, _MOST_NEW_FILES))
    options.set_level_zero_slowdown_writes_trigger(most)
    options.set_level_zero_stop_writes_trigger(2 * most)
    options.set_compression_type(DBCompressionType.lz4())
    blocks = BlockBasedOptions()
    blocks.set_block_cache(cache)
    blocks.set_block_size(8 * 1024)
    blocks.set_bloom_filter(10, False)
    blocks.set_format_version(5)
    blocks.set_cache_index_and_filter_blocks(True)
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(True)
    options.set_block_based_table_factory(blocks)
    return options

"""Metrics of the log, the database and its backups."""

import os
from collections.abc import Callable, Mapping
from typing import Final

from rusd.api.snapshot import BackupService
from rusd.maintenance.defrag import Defragmentation
from rusd.maintenance.scrub import Scrubber
from rusd.node.error_reporter import Damage
from rusd.server.metrics.family import Family, Reading, counter, gauge, histogram
from rusd.statemachine.apply import Applier
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal

_PROPERTIES: Final = {
    "rocksdb.estimate-num-keys": ("rusd_rocksdb_keys", "Rows, about."),
    "rocksdb.total-sst-files-size": ("rusd_rocksdb_file_bytes", "Bytes of table files."),
    "rocksdb.cur-size-all-mem-tables": (
        "rusd_rocksdb_memtable_bytes",
        "Bytes of what is not in table files yet.",
    ),
    "rocksdb.estimate-table-readers-mem": (
        "rusd_rocksdb_table_reader_bytes",
        "Memory of open table files, beside the block cache.",
    ),
    "rocksdb.estimate-pending-compaction-bytes": (
        "rusd_rocksdb_pending_compaction_bytes",
        "Bytes that are to be rewritten.",
    ),
    "rocksdb.num-files-at-level0": (
        "rusd_rocksdb_level0_files",
        "Files that wait to be merged; writes are slowed down from 40 on.",
    ),
    "rocksdb.num-immutable-mem-table": (
        "rusd_rocksdb_immutable_memtables",
        "Tables in memory that wait to be flushed.",
    ),
}
"""RocksDB's properties of each table (column family), with the metric's name and help."""

_OF_ALL: Final = {
    "rocksdb.block-cache-usage": ("rusd_rocksdb_block_cache_bytes", "Bytes in the block cache."),
    "rocksdb.num-running-flushes": ("rusd_rocksdb_running_flushes", "Flushes under way."),
    "rocksdb.num-running-compactions": (
        "rusd_rocksdb_running_compactions",
        "Compactions of the database under way.",
    ),
    "rocksdb.actual-delayed-write-rate": (
        "rusd_rocksdb_delayed_write_rate_bytes",
        "Bytes a second that writes are held to; 0 when they are not.",
    ),
    "rocksdb.is-write-stopped": ("rusd_rocksdb_write_stopped", "Whether writes have to wait."),
    "rocksdb.background-errors": ("rusd_rocksdb_background_errors", "Errors in the background."),
}
"""RocksDB's properties of the whole database, with the metric's name and help."""


def disk_families(
    wal: Wal,
    engine: Engine,
    applier: Applier,
    defragmentation: Defragmentation,
    backup: BackupService,
) -> list[Family]:
    """Sizes on disk, and durations of syncs, commits, defragmentations and backups."""
    return [
        histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Time to write and sync what was added to the log at once.",
            lambda: wal.syncs,
        ),
        gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", lambda: wal.written),
        gauge("rusd_log_segments", "Files of the log.", lambda: wal.segments),
        histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "Time to hand the changes of an entry to the database.",
            lambda: applier.commits,
        ),
        histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "Time of a defragmentation.",
            lambda: defragmentation.durations,
        ),
        gauge(
            "etcd_disk_defrag_inflight",
            "Whether a defragmentation is under way: 1, or 0.",
            lambda: defragmentation.is_under_way,
        ),
        histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "Time to make a backup and to send it.",
            lambda: backup.durations,
        ),
        gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of the database.", engine.size),
        gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Bytes that would be left after a defragmentation, about.",
            engine.size_in_use,
        ),
        *(
            gauge(name, text, _by_table(engine, key), ("table",))
            for key, (name, text) in _PROPERTIES.items()
        ),
        *(gauge(name, text, _of_all(engine, key)) for key, (name, text) in _OF_ALL.items()),
    ]


def corruption_families(damage: Damage, scrubber: Scrubber) -> list[Family]:
    """Checksum failures, and the progress of the background scrub."""
    return [
        counter(
            "rusd_checksum_failures_total",
            "Reads, compactions and scrubs that found corrupt data in the member's database.",
            lambda: damage.count,
        ),
        gauge(
            "rusd_scrub_last_success_timestamp_seconds",
            "When a scrub last verified the whole database, in seconds since 1970; 0 if none has.",
            lambda: scrubber.completed_at,
        ),
    ]


def space_family(folders: Mapping[str, str]) -> Family:
    """`folders` has paths by name. To be read on a thread: a disk may answer late."""

    def read() -> Reading:
        disks = {name: os.statvfs(folder) for name, folder in folders.items()}
        return {(name,): disk.f_bavail * disk.f_frsize for name, disk in disks.items()}

    return gauge("rusd_disk_free_bytes", "Free bytes on the disk of a folder.", read, ("folder",))


def _by_table(engine: Engine, key: str) -> Callable[[], Reading]:
    def read() -> Reading:
        tables = engine.tables  # read each time: a snapshot from the leader replaces the database
        by_name = {
            "state": tables.state,
            "latest": tables.latest,
            "events": tables.events,
            "history": tables.history,
        }
        return {(name,): table.property_int_value(key) or 0 for name, table in by_name.items()}

    return read


def _of_all(engine: Engine, key: str) -> Callable[[], Reading]:
    return lambda: engine.tables.state.property_int_value(key) or 0

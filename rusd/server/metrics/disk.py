"""Metrics of the WAL, the database, backups and disk space."""

import os
from collections.abc import Callable, Mapping
from typing import Final

from rusd.api.snapshot import SnapshotService
from rusd.maintenance.defrag import Defragmenter
from rusd.runtime.metric_family import MetricFamily, MetricReading, gauge, histogram
from rusd.statemachine.apply import Applier
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal

_COLUMN_FAMILY_PROPERTIES: Final = {
    "rocksdb.estimate-num-keys": (
        "rusd_rocksdb_keys",
        "Estimated number of rows in each column family.",
    ),
    "rocksdb.total-sst-files-size": (
        "rusd_rocksdb_file_bytes",
        "Total size of the SST files in bytes.",
    ),
    "rocksdb.cur-size-all-mem-tables": (
        "rusd_rocksdb_memtable_bytes",
        "Size of the memtables that are not flushed to SST files yet, in bytes.",
    ),
    "rocksdb.estimate-table-readers-mem": (
        "rusd_rocksdb_table_reader_bytes",
        "Estimated memory of open SST files in bytes, excluding the block cache.",
    ),
    "rocksdb.estimate-pending-compaction-bytes": (
        "rusd_rocksdb_pending_compaction_bytes",
        "Estimated bytes that RocksDB compactions have yet to rewrite.",
    ),
    "rocksdb.num-files-at-level0": (
        "rusd_rocksdb_level0_files",
        "Number of level 0 SST files. Writes are throttled at 40 or more.",
    ),
    "rocksdb.num-immutable-mem-table": (
        "rusd_rocksdb_immutable_memtables",
        "Number of immutable memtables waiting to be flushed.",
    ),
}
"""Metric name and help text for each RocksDB property that is reported per column family."""

_DATABASE_PROPERTIES: Final = {
    "rocksdb.block-cache-usage": ("rusd_rocksdb_block_cache_bytes", "Block cache usage in bytes."),
    "rocksdb.num-running-flushes": (
        "rusd_rocksdb_running_flushes",
        "Number of memtable flushes in progress.",
    ),
    "rocksdb.num-running-compactions": (
        "rusd_rocksdb_running_compactions",
        "Number of RocksDB compactions in progress.",
    ),
    "rocksdb.actual-delayed-write-rate": (
        "rusd_rocksdb_delayed_write_rate_bytes",
        "Rate to which writes are throttled, in bytes per second; 0 if they are not.",
    ),
    "rocksdb.is-write-stopped": (
        "rusd_rocksdb_write_stopped",
        "Whether RocksDB has stalled writes (1) or not (0).",
    ),
    "rocksdb.background-errors": (
        "rusd_rocksdb_background_errors",
        "Number of errors in RocksDB flushes and compactions.",
    ),
}
"""Metric name and help text for each RocksDB property of the whole database."""


def disk_families(
    wal: Wal,
    engine: Engine,
    applier: Applier,
    defragmenter: Defragmenter,
    backup: SnapshotService,
) -> list[MetricFamily]:
    """Returns the metrics of sizes on disk, of RocksDB, and of the latency of WAL fsync, backend
    commits, defragmentation and backups.
    """
    return [
        histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of writing a batch of records to the WAL, including fsync.",
            lambda: wal.fsync_seconds,
        ),
        gauge(
            "etcd_disk_wal_write_bytes_total",
            "Total bytes written to the WAL.",
            lambda: wal.bytes_written,
        ),
        gauge(
            "rusd_snapshot_saved_timestamp_seconds",
            "Unix time at which a client last saved a snapshot from this member; 0 if unknown, or "
            "if the CAs or the recovery key have changed since.",
            lambda: 0 if backup.is_backup_outdated else backup.last_backup_time,
        ),
        gauge("rusd_log_segments", "Number of WAL segment files.", lambda: wal.segment_count),
        histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "Latency of committing the changes of an applied entry to the backend.",
            lambda: applier.commit_durations,
        ),
        histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "Duration of backend defragmentation.",
            lambda: defragmenter.durations,
        ),
        gauge(
            "etcd_disk_defrag_inflight",
            "Whether a defragmentation is in progress (1) or not (0).",
            lambda: defragmenter.is_running,
        ),
        histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "Duration of creating a backup snapshot and sending it to the client.",
            lambda: backup.backup_durations,
        ),
        gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            "Size of the database in bytes, without the indexes that the quota leaves out.",
            engine.size,
        ),
        gauge(
            "rusd_mvcc_db_disk_size_in_bytes",
            "Size of the database in bytes with its indexes, but without the WAL.",
            engine.disk_size,
        ),
        gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Estimated size of the database after a defragmentation, in bytes.",
            engine.size_in_use,
        ),
        *(
            gauge(name, text, _column_family_reader(engine, key), ("table",))
            for key, (name, text) in _COLUMN_FAMILY_PROPERTIES.items()
        ),
        *(
            gauge(name, text, _database_reader(engine, key))
            for key, (name, text) in _DATABASE_PROPERTIES.items()
        ),
    ]


def free_space_family(directories: Mapping[str, str]) -> MetricFamily:
    """Returns the gauge of free disk space for `directories`, which maps Prometheus label values to
    paths.

    Read the gauge on a thread, because a stalled disk blocks the call.
    """

    def read() -> MetricReading:
        disks = {name: os.statvfs(directory) for name, directory in directories.items()}
        return {(name,): disk.f_bavail * disk.f_frsize for name, disk in disks.items()}

    return gauge(
        "rusd_disk_free_bytes",
        "Free bytes on the file system of the data or WAL directory.",
        read,
        # Do not rename this label, because the DiskFullSoon alert's message uses it.
        ("folder",),
    )


def _column_family_reader(engine: Engine, key: str) -> Callable[[], MetricReading]:
    def read() -> MetricReading:
        # Look the tables up at each scrape, because installing a snapshot replaces the database.
        by_name = engine.tables.by_name()
        return {(name,): table.property_int_value(key) or 0 for name, table in by_name.items()}

    return read


def _database_reader(engine: Engine, key: str) -> Callable[[], MetricReading]:
    return lambda: engine.tables.state.property_int_value(key) or 0

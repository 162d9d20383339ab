"""Converts the records of a snapshot file into SST files that RocksDB can ingest.

Only the search for each record's previous event must run in order. Worker processes do the rest,
each for one *run* of consecutive records.
"""

from functools import partial
from itertools import count
from operator import itemgetter
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from rusd.backup.process_pool import Forks
from rusd.backup.reader import Advance, Backup
from rusd.backup.records import Records, shown
from rusd.backup.schema import SchemaError
from rusd.mvcc.backend import EVENTS, HISTORY, LATEST
from rusd.mvcc.encoding import LARGE, NO_REVISION, U64, delete_event, escape, field, varint
from rusd.runtime import syscalls
from rusd.statemachine.lessor import Lessor
from rusd.storage.engine import SortedFile

_RUN_BYTES: Final = 64 << 20
_RECORD_BYTES: Final = 200
"""The approximate memory use of a record, excluding its value."""
_MOST_PROCESSES: Final = 4

_TAIL: Final = Struct(">QQq")
"""The part of `rusd.mvcc.encoding.META` after the revision: create revision, version, lease."""


Row = tuple[bytes, bytes | None]
Table = dict[bytes, bytes | None]
"""The rows of a column family by key. None deletes the row of an earlier run."""


class Step(NamedTuple):
    """A batch of records, with each record's key and the revision of the event that it replaced."""

    records: Records
    keys: list[bytes]
    replaced: list[bytes]


class Loading:
    """Writes the records of one snapshot to SST files in a directory."""

    def __init__(self, folder: Path, leases: Lessor) -> None:
        self._folder, self._leases = folder, leases
        self._newest: dict[bytes, bytes] = {}
        """The revision of the newest event of each live key."""

    def load(self, backup: Backup, advance: Advance) -> int:
        """Converts all records, and returns the last revision. Raises BboltError and
        SchemaError.
        """
        last = 0
        paths = map(self._path, count())
        with Forks(min(_MOST_PROCESSES, syscalls.cores())) as forks:
            run: list[Step] = []
            size = 0
            for records in backup.records(advance):
                run.append(self._step(records))
                (last,) = U64.unpack_from(records.rows[-1])
                size += sum(map(len, records.values)) + _RECORD_BYTES * len(records.values)
                if size > _RUN_BYTES:
                    forks.start(partial(_write, run, self._leases, next(paths)))
                    run, size = [], 0
            forks.start(partial(_write, run, self._leases, next(paths)))
            forks.finish()
        return last

    def _path(self, run: int) -> Path:
        return self._folder / f"{run:09}"

    def files(self, table: str) -> list[Path]:
        """Returns a column family's files in ingestion order: later files override earlier ones."""
        return sorted(self._folder.glob(f"*.{table}"))

    def _step(self, records: Records) -> Step:
        newest, keys = self._newest, records.keys()
        replaced: list[bytes] = []
        for row, is_tombstone, key in zip(records.rows, records.are_tombstones, keys, strict=True):
            if is_tombstone:
                replaced.append(newest.pop(key, NO_REVISION))
            else:
                replaced.append(newest.get(key, NO_REVISION))
                newest[key] = row
        return Step(records, keys, replaced)


def _write(run: list[Step], leases: Lessor, path: Path) -> None:
    """Writes one SST file per column family for a run: `path`, with the family's name as suffix."""
    latest: Table = {}
    history: Table = {}
    events: SortedFile | None = None
    for step in run:
        if rows := _events(step, leases, latest, history):
            events = events or SortedFile(path.with_suffix(f".{EVENTS}"))
            events.write(rows)
    if events is not None:
        events.finish()
    for name, table in ((LATEST, latest), (HISTORY, history)):
        if table:
            file = SortedFile(path.with_suffix(f".{name}"))
            # Comparing keys is three times as fast as comparing whole items.
            file.write(sorted(table.items(), key=itemgetter(0)))
            file.finish()


def _events(step: Step, leases: Lessor, latest: Table, history: Table) -> list[Row]:
    """Returns a chunk's rows for `events`, and adds its other rows to `latest` and `history`."""
    records, keys, replacements = step
    numbers = records.numbers()
    kvs = [] if numbers else records.parsed()
    heads = {size: b"\x12" + varint(size) for size in set(map(len, records.values))}
    events: list[Row] = []
    for number, (row, is_tombstone, value, key, replaced) in enumerate(
        zip(*records, keys, replacements, strict=True)
    ):
        if kvs and kvs[number].key != key:
            raise SchemaError(f"bucket key: revision {shown(row)} has two keys")
        if not key:
            continue  # a placeholder from --bump-revision
        if replaced != NO_REVISION:
            history[escape(key) + replaced[:8]] = row[:8] + replaced[8:]
        if is_tombstone:
            events.append((row, replaced + delete_event(key, *U64.unpack_from(row))))
            if replaced != NO_REVISION:
                latest[key] = None
            continue
        if numbers:
            item = heads[len(value)] + value
            create, version, lease = numbers[number]
        else:
            kv = kvs[number]
            item = field(b"\x12", kv.SerializeToString())
            create, version, lease = kv.create_revision, kv.version, kv.lease
        events.append((row, replaced + item))
        # As in etcd, a key whose lease no longer exists is kept, without a lease.
        if lease and lease not in leases:
            lease = 0
        meta = row + _TAIL.pack(create, version, lease)
        latest[key] = meta + item if len(item) < LARGE else meta
    return events

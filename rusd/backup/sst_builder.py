"""Turns a backup's records into files of a keyspace's rows, which RocksDB takes as they are. Only
to find the event that each record replaced needs an order; processes do the rest.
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
"""Bytes of memory, about, that a record takes beside its value."""
_MOST_PROCESSES: Final = 4

_TAIL: Final = Struct(">QQq")
"""The rest of `records.META` after its first 12 bytes: create revision, version, lease."""


Row = tuple[bytes, bytes | None]
Table = dict[bytes, bytes | None]
"""Rows of a table. None removes the row of an earlier run."""


class Step(NamedTuple):
    """Some records, and for each the key and the row of the event that it replaced."""

    records: Records
    keys: list[bytes]
    replaced: list[bytes]


class Loading:
    """Writes the records of one backup to files in a folder."""

    def __init__(self, folder: Path, leases: Lessor) -> None:
        self._folder, self._leases = folder, leases
        self._newest: dict[bytes, bytes] = {}
        """For every live key, the row of its newest event."""

    def load(self, backup: Backup, advance: Advance) -> int:
        """Takes all records, and returns the last revision. Raises BboltError and SchemaError."""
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
        """The files for a table, in order: of two rows for a key, the later one counts."""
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
    """Makes the files of a run, one a table: `path` with the table's name as its suffix."""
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
    """The rows of the events table; those of the others are added to `latest` and `history`."""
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
            continue  # the record stands for its revision alone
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
        # If a key's lease is not there any more, the key lives on, as in etcd.
        if lease and lease not in leases:
            lease = 0
        meta = row + _TAIL.pack(create, version, lease)
        latest[key] = meta + item if len(item) < LARGE else meta
    return events

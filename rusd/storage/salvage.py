"""Reads the intact rows of a corrupt database, and reports where rows may be missing.

An unreadable block hides more than its own rows: it may hold the newer version or the deletion of a
row that is still readable in an older file. Such rows are marked as unverified.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from heapq import merge
from itertools import chain
from pathlib import Path
from typing import Final, Generic, NamedTuple, TypeVar

from rusd.mvcc.backend import EVENTS_TABLE, HISTORY_TABLE, LATEST_TABLE, CorruptBackendError
from rusd.mvcc.encoding import REVISION
from rusd.storage.manifest import KEY_SUFFIX_BYTES, LiveFile
from rusd.storage.sst import PROPERTIES, RANGE_DELETIONS, Handle, TableFile, entries, open_table

_PUT: Final = 1
"""RocksDB's value type of a row with a value. All other types that rusd writes are deletions."""
_TRAILER_BYTES: Final = 5
_MAX_BLOCK_BYTES: Final = 16 << 20
"""Without the index, the search for the end of a block stops after this many bytes."""
_MAX_SEQUENCE: Final = 1 << 56


class Row(NamedTuple):
    """The newest readable version of a row."""

    key: bytes
    value: bytes | None
    """The value, or None if the row is deleted."""
    is_verified: bool
    """False if unreadable data may hold a newer version."""


class Gap(NamedTuple):
    """Keys from `first` to `last`, inclusive, for which `file` may have unreadable changes."""

    first: bytes
    last: bytes
    file: LiveFile


class _RangeDeletion(NamedTuple):
    first: bytes
    last: bytes
    """The end of the range, exclusive."""
    sequence: int


class _Version(NamedTuple):
    """One version of a row. Versions sort by key, and then newest first."""

    key: bytes
    negated_sequence: int
    negated_file_number: int
    level: int
    value: bytes | None


@dataclass(slots=True)
class _Survey:
    """The intact data blocks of one SST file."""

    file: LiveFile
    blocks: list[Handle] = field(default_factory=list)


class TableReader:
    """Reads one column family of an idle, possibly corrupt database, without modifying it."""

    def __init__(self, database: Path, files: Iterable[LiveFile]) -> None:
        """Verifies `files`, which must be all SST files of the column family. Raises OSError."""
        self._database = database
        self.gaps: list[Gap] = []
        self.errors: list[str] = []
        """The corruption that was found, whether or not it left a gap."""
        self._deletions: list[_RangeDeletion] = []
        self._surveys = [self._survey(file) for file in files]
        self._verified_in_gaps: set[bytes] = set()

    def rows(self, advance: Callable[[int], object]) -> Iterator[Row]:
        """Yields all rows in key order. `advance` is called with the size of each block."""
        runs: list[list[_Survey]] = []  # files that do not overlap are opened one at a time
        for survey in sorted(self._surveys, key=lambda survey: survey.file.first_key):
            run = next((run for run in runs if run[-1].file.last_key < survey.file.first_key), None)
            if run is None:
                runs.append([survey])
            else:
                run.append(survey)
        gaps, deletions, previous = _Overlaps(self.gaps), _Overlaps(self._deletions), None
        for version in merge(*(self._versions(run, advance) for run in runs)):
            key, sequence, value = version.key, -version.negated_sequence, version.value
            if key == previous:
                continue
            previous = key
            if any(key < each.last and sequence < each.sequence for each in deletions.at(key)):
                value = None
            around = gaps.at(key)
            is_verified = all(
                sequence > gap.file.last_sequence or version.level < gap.file.level
                for gap in around
            )
            if around and is_verified:
                self._verified_in_gaps.add(key)
            yield Row(key, value, is_verified)

    def is_unverified(self, key: bytes) -> bool:
        """Returns whether unreadable data may affect a key's row. Call it after exhausting
        `rows`.
        """
        return key not in self._verified_in_gaps and self.has_gap(key, key)

    def has_gap(self, first: bytes, last: bytes) -> bool:
        """Returns whether a gap overlaps the keys from `first` to `last`, inclusive."""
        return any(gap.first <= last and first <= gap.last for gap in self.gaps)

    def _versions(self, run: list[_Survey], advance: Callable[[int], object]) -> Iterator[_Version]:
        for survey in run:
            if not survey.blocks:
                continue
            file = survey.file
            with open_table(self._database / file.name) as table:
                for handle in survey.blocks:
                    for stored_key, value in entries(table.block(handle)):
                        key, sequence, kind = _split(stored_key, file.first_sequence)
                        live = value if kind == _PUT else None
                        yield _Version(key, -sequence, -file.number, file.level, live)
                    advance(handle.size)

    def _survey(self, file: LiveFile) -> _Survey:
        survey = _Survey(file)
        try:
            with open_table(self._database / file.name) as table:
                self._read_range_deletions(table, file)
                self._survey_blocks(table, survey)
        except CorruptBackendError as error:
            self.errors.append(str(error))
            self.gaps.append(Gap(file.first_key, file.last_key, file))
        return survey

    def _read_range_deletions(self, table: TableFile, file: LiveFile) -> None:
        try:
            handle = table.meta_blocks().get(RANGE_DELETIONS)
            for stored_key, end in entries(table.block(handle)) if handle else ():
                key, sequence, _ = _split(stored_key, file.first_sequence)
                self._deletions.append(_RangeDeletion(key, end, sequence))
        except CorruptBackendError as error:
            self.errors.append(str(error))
            # In other tables, range deletions only remove rows that a snapshot file does not have.
            if file.table == LATEST_TABLE:
                self.gaps.append(Gap(file.first_key, file.last_key, file))

    def _survey_blocks(self, table: TableFile, survey: _Survey) -> None:
        file, is_in_gap = survey.file, False
        try:
            handles = [handle for _, handle in table.data_blocks()]
        except CorruptBackendError as error:
            self.errors.append(str(error))
            survey.blocks = list(_blocks_without_index(table, file))
            if not survey.blocks or _keys(table, survey.blocks[-1])[-1] != file.last_key:
                self.gaps.append(Gap(_after_blocks(table, survey), file.last_key, file))
            return
        for handle in handles:
            try:
                table.verified(handle)
            except CorruptBackendError as error:
                self.errors.append(str(error))
                is_in_gap = True
                continue
            if is_in_gap:  # it may end with a newer version of this block's first key
                self.gaps.append(Gap(_after_blocks(table, survey), _keys(table, handle)[0], file))
            survey.blocks.append(handle)
            is_in_gap = False
        if is_in_gap:
            self.gaps.append(Gap(_after_blocks(table, survey), file.last_key, file))


_Range = TypeVar("_Range", Gap, _RangeDeletion)


class _Overlaps(Generic[_Range]):
    """Finds the ranges that contain each key of an ascending sequence."""

    def __init__(self, ranges: list[_Range]) -> None:
        self._ahead: list[_Range] = sorted(ranges, key=lambda each: each.first, reverse=True)
        self._active: list[_Range] = []

    def at(self, key: bytes) -> list[_Range]:
        while self._ahead and self._ahead[-1].first <= key:
            self._active.append(self._ahead.pop())
        if self._active:
            self._active = [each for each in self._active if key <= each.last]
        return self._active


def describe_file(path: Path) -> LiveFile | None:
    """Describes a table file without the MANIFEST. Returns None for a file without rows.

    Raises CorruptBackendError and OSError.
    """
    with open_table(path) as table:
        meta = table.meta_blocks()
        handles = [handle for _, handle in table.data_blocks()]
        name = dict(entries(table.block(meta[PROPERTIES]))).get(b"rocksdb.column.family.name", b"")
        keys = [] if RANGE_DELETIONS not in meta else _keys(table, meta[RANGE_DELETIONS])
        keys += chain.from_iterable(_keys(table, handle) for handle in handles[:1] + handles[-1:])
        if not keys:
            return None
        family = name.decode() or _ingested_table(next(entries(table.block(handles[0])))[1])
        number, size = int(path.stem), table.size
    return LiveFile(number, family, 0, size, min(keys), max(keys), 0, _MAX_SEQUENCE)


def _ingested_table(value: bytes) -> str:
    """Infers the column family of an ingested SST file, which does not record it, from a value.

    See `rusd.mvcc.encoding` for the value formats.
    """
    if len(value) == REVISION.size:
        return HISTORY_TABLE
    return EVENTS_TABLE if value and value[REVISION.size] else LATEST_TABLE


def _blocks_without_index(table: TableFile, file: LiveFile) -> Iterator[Handle]:
    """Yields the data blocks up to the first corrupt one. They are contiguous, and in key order."""
    offset, last = 0, file.first_key
    with suppress(CorruptBackendError, IndexError):  # the filter follows them: it has no entries
        while handle := table.find_block(offset, _MAX_BLOCK_BYTES):
            keys = [last, *_keys(table, handle), file.last_key]
            if len(keys) < 3 or keys != sorted(keys):
                return
            yield handle
            offset, last = offset + handle.size + _TRAILER_BYTES, keys[-2]
            if last == file.last_key:
                return


def _after_blocks(table: TableFile, survey: _Survey) -> bytes:
    """Returns the first key that the intact blocks found so far do not cover."""
    return _keys(table, survey.blocks[-1])[-1] + b"\0" if survey.blocks else survey.file.first_key


def _keys(table: TableFile, handle: Handle) -> list[bytes]:
    return [key[:-KEY_SUFFIX_BYTES] for key, _ in entries(table.block(handle))]


def _split(stored_key: bytes, first_sequence: int) -> tuple[bytes, int, int]:
    """Splits an internal key into user key, sequence number and value type.

    The sequence number of an ingested file is only in the MANIFEST, and is passed as
    `first_sequence`.
    """
    suffix = int.from_bytes(stored_key[-KEY_SUFFIX_BYTES:], "little")
    return stored_key[:-KEY_SUFFIX_BYTES], max(suffix >> 8, first_sequence), suffix & 0xFF

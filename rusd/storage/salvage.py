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

from rusd.mvcc.store.errors import BackendError
from rusd.mvcc.store.repair import infer_table, needs_range_deletions
from rusd.storage.manifest import KEY_SUFFIX_BYTES, LiveFile
from rusd.storage.sst import (
    PROPERTIES_BLOCK,
    RANGE_DELETIONS_BLOCK,
    SstBlockHandle,
    SstFile,
    block_entries,
    open_sst,
)

_VALUE_TYPE_PUT: Final = 1
"""RocksDB's value type of a row with a value. All other types that rusd writes are deletions."""
_TRAILER_BYTES: Final = 5
_MAX_BLOCK_BYTES: Final = 16 << 20
"""When an SST file's index is corrupt, the search for the end of a data block gives up after this
many bytes.
"""
_MAX_SEQUENCE: Final = 1 << 56


class SalvagedRow(NamedTuple):
    """The newest readable version of a row."""

    key: bytes
    value: bytes | None
    """The value, or None if the row is deleted."""
    is_verified: bool
    """Whether this is certainly the row's newest version. It is False if a corrupt block may hold a
    newer one.
    """


class UnreadableRange(NamedTuple):
    """A key range, from `first` to `last` inclusive, in which the SST file `file` is corrupt, so
    that writes or deletions may be missing.
    """

    first: bytes
    last: bytes
    file: LiveFile


class _RangeDeletion(NamedTuple):
    first: bytes
    last: bytes
    """The end of the range, exclusive."""
    sequence: int


class _RowVersion(NamedTuple):
    """One version of a row. Versions sort by key, and then newest first."""

    key: bytes
    negated_sequence: int
    negated_file_number: int
    level: int
    value: bytes | None


@dataclass(slots=True)
class _FileScan:
    """The intact data blocks of one SST file."""

    file: LiveFile
    blocks: list[SstBlockHandle] = field(default_factory=list)


class SalvageReader:
    """Reads one column family of an idle, possibly corrupt database, without modifying it."""

    def __init__(self, database: Path, files: Iterable[LiveFile]) -> None:
        """Verifies `files`, which must be all SST files of the column family. Raises OSError."""
        self._database = database
        self.gaps: list[UnreadableRange] = []
        self.errors: list[str] = []
        """A message for each corruption that was found, whether or not it made any rows
        unreadable.
        """
        self._deletions: list[_RangeDeletion] = []
        self._scans = [self._scan_file(file) for file in files]
        self._verified_keys_in_gaps: set[bytes] = set()

    def rows(self, advance: Callable[[int], object]) -> Iterator[SalvagedRow]:
        """Yields the newest readable version of each row, in key order. `advance` reports progress:
        it is called with the size in bytes of each block that was read.
        """
        # Group the files into runs whose key ranges do not overlap. The merge below then needs only
        # one open file per run.
        runs: list[list[_FileScan]] = []
        for scan in sorted(self._scans, key=lambda scan: scan.file.first_key):
            run = next((run for run in runs if run[-1].file.last_key < scan.file.first_key), None)
            if run is None:
                runs.append([scan])
            else:
                run.append(scan)
        gaps = _RangeCursor(self.gaps)
        deletions = _RangeCursor(self._deletions)
        previous = None
        for version in merge(*(self._versions(run, advance) for run in runs)):
            key = version.key
            sequence = -version.negated_sequence
            value = version.value
            if key == previous:
                continue
            previous = key
            if any(
                key < each.last and sequence < each.sequence for each in deletions.containing(key)
            ):
                value = None
            around = gaps.containing(key)
            is_verified = all(
                sequence > gap.file.last_sequence or version.level < gap.file.level
                for gap in around
            )
            if around and is_verified:
                self._verified_keys_in_gaps.add(key)
            yield SalvagedRow(key, value, is_verified)

    def is_unverified(self, key: bytes) -> bool:
        """Returns whether a corrupt block may hide a newer write or deletion of `key`. Call it only
        after iterating over all of `rows`.
        """
        return key not in self._verified_keys_in_gaps and self.has_gap(key, key)

    def has_gap(self, first: bytes, last: bytes) -> bool:
        """Returns whether any key from `first` to `last`, inclusive, is in a range that corruption
        made unreadable.
        """
        return any(gap.first <= last and first <= gap.last for gap in self.gaps)

    def _versions(
        self, run: list[_FileScan], advance: Callable[[int], object]
    ) -> Iterator[_RowVersion]:
        for scan in run:
            if not scan.blocks:
                continue
            file = scan.file
            with open_sst(self._database / file.name) as table:
                for handle in scan.blocks:
                    for stored_key, value in block_entries(table.block(handle)):
                        key, sequence, kind = _split_internal_key(stored_key, file.first_sequence)
                        live = value if kind == _VALUE_TYPE_PUT else None
                        yield _RowVersion(key, -sequence, -file.number, file.level, live)
                    advance(handle.size)

    def _scan_file(self, file: LiveFile) -> _FileScan:
        scan = _FileScan(file)
        try:
            with open_sst(self._database / file.name) as table:
                self._read_range_deletions(table, file)
                self._scan_blocks(table, scan)
        except BackendError as error:
            self.errors.append(str(error))
            self.gaps.append(UnreadableRange(file.first_key, file.last_key, file))
        return scan

    def _read_range_deletions(self, table: SstFile, file: LiveFile) -> None:
        try:
            handle = table.meta_blocks().get(RANGE_DELETIONS_BLOCK)
            for stored_key, end in block_entries(table.block(handle)) if handle else ():
                key, sequence, _ = _split_internal_key(stored_key, file.first_sequence)
                self._deletions.append(_RangeDeletion(key, end, sequence))
        except BackendError as error:
            self.errors.append(str(error))
            if needs_range_deletions(file.table):
                self.gaps.append(UnreadableRange(file.first_key, file.last_key, file))

    def _scan_blocks(self, table: SstFile, scan: _FileScan) -> None:
        file = scan.file
        is_in_gap = False
        try:
            handles = [handle for _, handle in table.data_blocks()]
        except BackendError as error:
            self.errors.append(str(error))
            scan.blocks = list(_blocks_without_index(table, file))
            if not scan.blocks or _block_keys(table, scan.blocks[-1])[-1] != file.last_key:
                self.gaps.append(
                    UnreadableRange(_first_uncovered_key(table, scan), file.last_key, file)
                )
            return
        for handle in handles:
            try:
                table.read_verified(handle)
            except BackendError as error:
                self.errors.append(str(error))
                is_in_gap = True
                continue
            # If the preceding block was corrupt, record the range of keys that it may have held.
            # That includes this intact block's first key, because the corrupt block may end with a
            # newer version of that key.
            if is_in_gap:
                self.gaps.append(
                    UnreadableRange(
                        _first_uncovered_key(table, scan), _block_keys(table, handle)[0], file
                    )
                )
            scan.blocks.append(handle)
            is_in_gap = False
        if is_in_gap:
            self.gaps.append(
                UnreadableRange(_first_uncovered_key(table, scan), file.last_key, file)
            )


_Range = TypeVar("_Range", UnreadableRange, _RangeDeletion)


class _RangeCursor(Generic[_Range]):
    """Finds the ranges that contain each key of an ascending sequence."""

    def __init__(self, ranges: list[_Range]) -> None:
        self._upcoming: list[_Range] = sorted(ranges, key=lambda each: each.first, reverse=True)
        self._active: list[_Range] = []

    def containing(self, key: bytes) -> list[_Range]:
        while self._upcoming and self._upcoming[-1].first <= key:
            self._active.append(self._upcoming.pop())
        if self._active:
            self._active = [each for each in self._active if key <= each.last]
        return self._active


def describe_file(path: Path) -> LiveFile | None:
    """Reconstructs an SST file's metadata (column family and key range) from the file itself, for
    when the MANIFEST is unreadable. Returns None for a file without rows.

    Raises CorruptBackendError and OSError.
    """
    with open_sst(path) as table:
        meta = table.meta_blocks()
        handles = [handle for _, handle in table.data_blocks()]
        name = dict(block_entries(table.block(meta[PROPERTIES_BLOCK]))).get(
            b"rocksdb.column.family.name", b""
        )
        keys = (
            []
            if RANGE_DELETIONS_BLOCK not in meta
            else _block_keys(table, meta[RANGE_DELETIONS_BLOCK])
        )
        keys += chain.from_iterable(
            _block_keys(table, handle) for handle in handles[:1] + handles[-1:]
        )
        if not keys:
            return None
        family = name.decode() or infer_table(next(block_entries(table.block(handles[0])))[1])
        number = int(path.stem)
        size = table.size
    return LiveFile(
        number=number,
        table=family,
        level=0,
        size=size,
        first_key=min(keys),
        last_key=max(keys),
        first_sequence=0,
        last_sequence=_MAX_SEQUENCE,
    )


def _blocks_without_index(table: SstFile, file: LiveFile) -> Iterator[SstBlockHandle]:
    """Finds the data blocks of an SST file whose index is corrupt, by scanning from the start of
    the file.

    The blocks are contiguous and in key order. The scan stops at the first corrupt one.
    """
    offset = 0
    last = file.first_key
    # The filter block follows the data blocks. It has no entries, so parsing it may raise an error,
    # which ends the search.
    with suppress(BackendError, IndexError):
        while handle := table.find_block(offset, _MAX_BLOCK_BYTES):
            keys = [last, *_block_keys(table, handle), file.last_key]
            if len(keys) < 3 or keys != sorted(keys):
                return
            yield handle
            new_offset = offset + handle.size + _TRAILER_BYTES
            new_last = keys[-2]
            offset = new_offset
            last = new_last
            if last == file.last_key:
                return


def _first_uncovered_key(table: SstFile, scan: _FileScan) -> bytes:
    """Returns the first key that the intact blocks found so far do not cover."""
    return _block_keys(table, scan.blocks[-1])[-1] + b"\0" if scan.blocks else scan.file.first_key


def _block_keys(table: SstFile, handle: SstBlockHandle) -> list[bytes]:
    return [key[:-KEY_SUFFIX_BYTES] for key, _ in block_entries(table.block(handle))]


def _split_internal_key(stored_key: bytes, first_sequence: int) -> tuple[bytes, int, int]:
    """Splits an internal key into user key, sequence number and value type.

    The sequence number of an ingested file is only in the MANIFEST, and is passed as
    `first_sequence`.
    """
    suffix = int.from_bytes(stored_key[-KEY_SUFFIX_BYTES:], "little")
    return stored_key[:-KEY_SUFFIX_BYTES], max(suffix >> 8, first_sequence), suffix & 0xFF

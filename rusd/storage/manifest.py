"""Reads RocksDB's MANIFEST, the log of changes to the set of table files, without RocksDB.

RocksDB mistakes a corrupt record length for an unfinished last write, and silently opens an older
state. It also cannot list the files of a database that lacks one. See "MANIFEST" and "Write Ahead
Log File Format" in RocksDB's wiki, and `db/version_edit.cc`.
"""

import errno
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final

import google_crc32c

from rusd.mvcc.store.encoding import varint_at
from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError

STATE_COLUMN_FAMILY: Final = "default"
"""The name of the RocksDB column family that holds metadata, such as the applied index, members and
leases.
"""
KEY_SUFFIX_BYTES: Final = 8
"""The size of the suffix that RocksDB appends to each stored key: the value type (1 byte) and the
sequence number (7 bytes).
"""

_BLOCK_BYTES: Final = 32 << 10
_FRAGMENT_HEADER: Final = struct.Struct("<IHB")
"""The header of a record fragment: masked CRC-32C of type and data, data length, type."""
_FULL_FRAGMENT = 1
_LAST_FRAGMENT = 4
_CRC_MASK_DELTA: Final = 0xA282EAD8
_END_OF_FILE_FIELDS: Final = 1


class _VersionEditTag(IntEnum):
    """Field tags of a MANIFEST record (a `VersionEdit`)."""

    COMPARATOR = 1
    COMPACT_CURSOR = 5
    DELETED_FILE = 6
    NEW_FILE = 103
    FAMILY = 200
    FAMILY_ADD = 201
    ATOMIC_GROUP = 300


_NUMBER_TAGS: Final = frozenset((2, 3, 4, 9, 10, 203))
"""Tags of fields that hold one varint and are ignored here, such as the next file number."""
_IGNORABLE_TAG_BIT: Final = 1 << 13
"""Set in the tags of fields with a length prefix that older readers may skip."""


@dataclass(frozen=True, slots=True)
class LiveFile:
    """An SST file that the MANIFEST lists as part of the database, with its column family
    (`table`), and its inclusive ranges of keys and sequence numbers.
    """

    number: int
    table: str
    level: int
    size: int
    first_key: bytes
    last_key: bytes
    first_sequence: int
    last_sequence: int

    @property
    def name(self) -> str:
        return f"{self.number:06}.sst"


def live_files(database: Path, pace: Callable[[], None] = lambda: None) -> list[LiveFile]:
    """Returns the table files of a database that is not being written to, the oldest first.

    `pace` is called after each record. Raises CorruptBackendError and OSError.
    """
    try:
        name = (database / "CURRENT").read_bytes().decode("ascii", "replace")
        if not (name.startswith("MANIFEST-") and name.endswith("\n") and name[9:-1].isdigit()):
            raise CorruptBackendError(f"Corruption: {database / 'CURRENT'} names no MANIFEST")
        path = database / name[:-1]
        files = _FileSet()
        for record in _read_records(path):
            files.apply(record)
            pace()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        problem = f"cannot read the MANIFEST of {database}: {error.strerror}"
        if error.errno == errno.EIO:
            raise BackendIOError(problem) from None
        raise CorruptBackendError(f"Corruption: {problem}") from None
    if not files.has_records:
        raise CorruptBackendError(f"Corruption: {path} is empty")
    return [files.live[number] for number in sorted(files.live)]


class _FileSet:
    """The set of live files that results from the MANIFEST records applied so far."""

    def __init__(self) -> None:
        self.live: dict[int, LiveFile] = {}
        self.has_records = False
        self._tables = {0: STATE_COLUMN_FAMILY}
        self._pending_changes: list[tuple[int, LiveFile | None]] = []
        """The file additions and deletions of a RocksDB atomic group, which take effect only with
        the group's last record. None stands for a deletion.
        """

    def apply(self, record: bytes) -> None:
        fields = _FieldReader(record)
        family = 0
        remaining = 0
        name = None
        added: list[tuple[int, int, int, bytes, bytes, int, int]] = []
        while fields.position < len(record):
            tag = fields.read_varint()
            if tag == _VersionEditTag.NEW_FILE:
                level = fields.read_varint()
                number = fields.read_varint()
                size = fields.read_varint()
                first, last = (fields.read_bytes()[:-KEY_SUFFIX_BYTES] for _ in range(2))
                added.append(
                    (number, level, size, first, last, fields.read_varint(), fields.read_varint())
                )
                while fields.read_varint() != _END_OF_FILE_FIELDS:
                    fields.read_bytes()
            elif tag == _VersionEditTag.DELETED_FILE:
                # Skip the deleted file's level. Its number alone identifies it.
                fields.read_varint()
                self._pending_changes.append((fields.read_varint(), None))
            elif tag == _VersionEditTag.FAMILY:
                family = fields.read_varint()
            elif tag == _VersionEditTag.FAMILY_ADD:
                name = fields.read_bytes().decode()
            elif tag == _VersionEditTag.ATOMIC_GROUP:
                remaining = fields.read_varint()
            elif tag == _VersionEditTag.COMPACT_CURSOR:
                fields.read_varint()
                fields.read_bytes()
            elif tag in _NUMBER_TAGS:
                fields.read_varint()
            elif tag == _VersionEditTag.COMPARATOR or tag & _IGNORABLE_TAG_BIT:
                fields.read_bytes()
            else:
                raise OSError(f"the MANIFEST has a field with the unsupported tag {tag}")
        if name is not None:
            self._tables[family] = name
        # Queue the additions after the deletions. A record that moves a file to another level both
        # deletes and adds it, and the file must end up live.
        for file in added:
            self._pending_changes.append(
                (file[0], LiveFile(file[0], self._tables[family], *file[1:]))
            )
        if not remaining:
            self._commit()

    def _commit(self) -> None:
        for number, file in self._pending_changes:
            if file is None:
                self.live.pop(number, None)
            else:
                self.live[number] = file
        self._pending_changes.clear()
        self.has_records = True


class _FieldReader:
    """A cursor over the varints and length-prefixed strings of one record."""

    def __init__(self, record: bytes) -> None:
        self._record = record
        self.position = 0

    def read_varint(self) -> int:
        number, self.position = varint_at(self._record, self.position, 10)
        return number

    def read_bytes(self) -> bytes:
        size = self.read_varint()
        self.position += size
        return self._record[self.position - size : self.position]


def _read_records(path: Path) -> Iterator[bytes]:
    """Yields the complete records of a MANIFEST file, and ignores a last record that a crash or a
    checkpoint has truncated. Raises CorruptBackendError on a checksum mismatch.
    """
    fragments: list[bytes] = []
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            position = 0
            while position + _FRAGMENT_HEADER.size <= len(block):
                checksum, size, kind = _FRAGMENT_HEADER.unpack_from(block, position)
                end = position + _FRAGMENT_HEADER.size + size
                checked = block[position + _FRAGMENT_HEADER.size - 1 : end]
                if len(block) < end <= _BLOCK_BYTES and not _has_prefix_with_checksum(
                    checksum, checked
                ):
                    return
                if end > len(block) or _mask_crc(google_crc32c.value(checked)) != checksum:
                    offset = file.tell() - len(block) + position
                    raise CorruptBackendError(
                        f"Corruption: record checksum mismatch in {path} offset {offset}"
                    )
                fragments.append(checked[1:])
                if kind in (_FULL_FRAGMENT, _LAST_FRAGMENT):
                    yield b"".join(fragments)
                    fragments.clear()
                position = end


def _has_prefix_with_checksum(checksum: int, data: bytes) -> bool:
    """Returns whether a prefix of `data` has the checksum.

    If so, a fragment that seems truncated is in fact complete, and its length field is corrupt.
    """
    crc = 0
    for position in range(len(data)):
        crc = google_crc32c.extend(crc, data[position : position + 1])
        if _mask_crc(crc) == checksum:
            return True
    return False


def _mask_crc(crc: int) -> int:
    return ((crc >> 15 | crc << 17) + _CRC_MASK_DELTA) & 0xFFFFFFFF

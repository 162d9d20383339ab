"""The format of the WAL's files.

A segment is named `<sequence>-<first index>-<WAL ID>-<link>-<salt>.log`, and consists of frames.
Integers are little-endian.

    frame         header, crc32 of the header and the frame's offset as 8 bytes (4), records
    header        magic (4), crc32 of the records (4), length of the frame after the header (4),
                  number of 512-byte sectors of the file in which the frame has only zeros (4)
    record        kind (1), length (4), body
    entry         term (8), index (8), data
    typed entry   entry kind (1), term (8), index (8), data: an entry whose kind is not 0
    hard state    term (8), vote (8), commit (8)
    snapshot      index (8), term (8): a snapshot that is about to be installed
    reset         index (8), term (8): a snapshot that replaces everything before this segment

The salt is two random numbers of 8 hex digits: the initial values of the header's and the records'
crc32. Clients must not learn the name of a segment that is still written to. A value then passes
for a frame only by guessing 64 bits, and a copy of a frame is invalid anywhere else.

The WAL ID says whose segment it is (`wal_dir`). The link says what it continues: the length of the
previous segment and the crc32 of its last 4 KiB, as 8 hex digits each.

The file `synced` says which frame was synced last, so that a start can tell a WAL that has lost its
end from one that a crash has torn. It is written after each fsync, and is not synced itself. So it
may lag or be missing, but it never names a frame that was not durable.

    synced        WAL ID (8), the segment's sequence (8), the frame's offset (8), crc32 of those (4)
"""

import os
import re
import struct
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final

from rusd.raft.message import Entry, HardState
from rusd.runtime.files import list_directory
from rusd.runtime.syscalls import drop_cached_pages

_SEGMENT_NAME: Final = re.compile(
    r"([0-9]{16})-([0-9]{20})-([0-9a-f]{16})-([0-9a-f]{16})-([0-9a-f]{8})([0-9a-f]{8})\.log"
)
WAL_ID_BYTES: Final = 8
_LINKED_BYTES: Final = 4 << 10
NEXT_SEGMENT_NAME: Final = "next"
"""The temporary file name of a new WAL segment, until its first write is durable."""
SYNC_MARK_NAME: Final = "synced"
AUXILIARY_FILES: Final = (NEXT_SEGMENT_NAME, SYNC_MARK_NAME)
"""The files of a WAL besides its segments."""
_SYNC_MARK: Final = struct.Struct("<8sQQ")
_MAGIC: Final = b"RWL1"
_FRAME_HEADER: Final = struct.Struct("<4sIII")
_FRAME_OFFSET: Final = struct.Struct("<Q")
_HEADER_CRC: Final = struct.Struct("<I")
RECORDS_OFFSET: Final = _FRAME_HEADER.size + _HEADER_CRC.size
RECORD_HEADER: Final = struct.Struct("<BI")
ENTRY_HEADER: Final = struct.Struct("<QQ")
TYPED_ENTRY_HEADER: Final = struct.Struct("<BQQ")
HARD_STATE: Final = struct.Struct("<QQQ")
SNAPSHOT_RECORD: Final = struct.Struct("<QQ")
KIND_ENTRY: Final = 1
KIND_HARD_STATE: Final = 2
KIND_TYPED_ENTRY: Final = 3
KIND_SNAPSHOT: Final = 4
KIND_RESET: Final = 5
_SECTOR_BYTES: Final = 512
_ZERO_SECTOR: Final = bytes(_SECTOR_BYTES)
_READ_CHUNK_BYTES: Final = 256 << 10
_MAX_FRAME_BYTES: Final = 1 << 30
_BODY_BYTES_BY_KIND: Final = {
    KIND_ENTRY: (ENTRY_HEADER.size, _MAX_FRAME_BYTES),
    KIND_TYPED_ENTRY: (TYPED_ENTRY_HEADER.size, _MAX_FRAME_BYTES),
    KIND_HARD_STATE: (HARD_STATE.size, HARD_STATE.size),
    KIND_SNAPSHOT: (SNAPSHOT_RECORD.size, SNAPSHOT_RECORD.size),
    KIND_RESET: (SNAPSHOT_RECORD.size, SNAPSHOT_RECORD.size),
}
"""The smallest and the largest body of each kind of record."""


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """The position of a snapshot in the Raft log: index and term of the last entry that it
    covers.
    """

    index: int = 0
    term: int = 0


@dataclass(slots=True)
class Segment:
    """A segment file, with the fields of its name and the index of its last entry."""

    sequence: int
    path: Path
    first_index: int
    last_index: int
    wal_id: str
    link: str
    header_salt: int
    records_salt: int


def encode_sync_mark(segment: Segment, offset: int) -> bytes:
    """Returns the content of the file `synced` for the frame at `offset`."""
    body = _SYNC_MARK.pack(bytes.fromhex(segment.wal_id), segment.sequence, offset)
    return body + _HEADER_CRC.pack(zlib.crc32(body))


def read_sync_mark(directory: Path, wal_id: str) -> tuple[int, int] | None:
    """Returns the segment sequence and the offset of the last frame that is known to have been
    synced, or None if the WAL `wal_id` has no valid record of that. Raises OSError.
    """
    try:
        mark = (directory / SYNC_MARK_NAME).read_bytes()
    except FileNotFoundError:
        return None
    body = mark[: _SYNC_MARK.size]
    if len(body) < _SYNC_MARK.size or mark != body + _HEADER_CRC.pack(zlib.crc32(body)):
        return None
    marked_id, sequence, offset = _SYNC_MARK.unpack(body)
    return (sequence, offset) if marked_id.hex() == wal_id else None


def link_to(path: Path, end: int) -> str:
    """Returns the link to a segment whose frames end at the offset `end`, or "" if the file is
    shorter or has another frame there.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size < end or any(_read_exactly(file, end, min(len(_MAGIC), size - end))):
            return ""
        start = max(0, end - _LINKED_BYTES)
        return f"{end:08x}{zlib.crc32(_read_exactly(file, start, end - start)):08x}"


def list_segments(directory: Path) -> list[Segment]:
    """Returns a directory's segments in order, without reading them. Raises OSError."""
    segments = [parse_segment(path) for path in list_directory(directory, "*.log")]
    for previous, segment in pairwise(segments):
        if previous.sequence == segment.sequence:
            raise OSError(
                f"{previous.path} and {segment.path} belong to different WALs: move away the files "
                "that were not written with this member's database"
            )
    return segments


def is_segment_name(name: str) -> bool:
    """Returns whether a file has the name of a WAL segment."""
    return _SEGMENT_NAME.fullmatch(name) is not None


def parse_segment(path: Path) -> Segment:
    """Returns the segment that a file name describes, as yet without entries. Raises OSError."""
    name = _SEGMENT_NAME.fullmatch(path.name)
    if name is None:
        raise OSError(
            f"{path} is not a WAL segment, or its format is unsupported: use the version of rusd "
            "that wrote it, or move it away if rusd did not"
        )
    first = int(name[2])
    return Segment(
        int(name[1]), path, first, first - 1, name[3], name[4], int(name[5], 16), int(name[6], 16)
    )


def encode_frame(segment: Segment, offset: int, records: bytes) -> bytes:
    header = _FRAME_HEADER.pack(
        _MAGIC,
        zlib.crc32(records, segment.records_salt),
        _HEADER_CRC.size + len(records),
        # Record how many disk sectors of the frame are all zeros. A sector that was never written
        # reads as zeros, so if recovery finds more of them, the write was interrupted. It is enough
        # to count the sectors that start within `records`. A sector that starts earlier is never
        # all zeros, because it holds `_MAGIC` or the byte with the first record's kind.
        _count_zero_sectors(records, offset + RECORDS_OFFSET),
    )
    return header + _header_crc(segment, offset, header) + records


def _header_crc(segment: Segment, offset: int, header: bytes) -> bytes:
    return _HEADER_CRC.pack(zlib.crc32(header + _FRAME_OFFSET.pack(offset), segment.header_salt))


def _count_zero_sectors(data: bytes, offset: int) -> int:
    """Returns how many sectors start within `data`, which is at `offset` of its file, and have only
    zeros of it.
    """
    count = 0
    for start in range(-offset % _SECTOR_BYTES, len(data), _SECTOR_BYTES):
        if not data[start] and _ZERO_SECTOR.startswith(data[start : start + _SECTOR_BYTES]):
            count += 1
    return count


def hard_state_record(state: HardState) -> tuple[bytes, bytes]:
    return RECORD_HEADER.pack(KIND_HARD_STATE, HARD_STATE.size), HARD_STATE.pack(*state)


def snapshot_record(kind: int, snapshot: SnapshotRecord) -> tuple[bytes, bytes]:
    return RECORD_HEADER.pack(kind, SNAPSHOT_RECORD.size), SNAPSHOT_RECORD.pack(
        snapshot.index, snapshot.term
    )


def decode_entry(kind: int, body: bytes) -> Entry:
    if kind == KIND_ENTRY:
        term, index = ENTRY_HEADER.unpack_from(body)
        return Entry(term, index, body[ENTRY_HEADER.size :])
    entry_kind, term, index = TYPED_ENTRY_HEADER.unpack_from(body)
    return Entry(term, index, body[TYPED_ENTRY_HEADER.size :], entry_kind)


def read_frames(
    segment: Segment, on_bad_frame: Callable[[bytes, int], None]
) -> Iterator[tuple[int, list[tuple[int, bytes]] | None]]:
    """Yields the end offset and the result of `decode_records` for each frame of a segment.

    At the first invalid frame, calls `on_bad_frame` with the segment's data and the offset, and
    stops.
    """
    data = read_segment(segment.path)
    offset = 0
    while offset < len(data):
        end = frame_end(segment, data, offset)
        if end is None:
            on_bad_frame(data, offset)
            return
        yield end, decode_records(data, offset, end)
        offset = end


def decode_records(data: bytes, offset: int, end: int) -> list[tuple[int, bytes]] | None:
    """Returns kind and body of each record in the intact frame from `offset` to `end`, or None if
    one is malformed.
    """
    records = []
    position = offset + RECORDS_OFFSET
    while position + RECORD_HEADER.size <= end:
        kind, size = RECORD_HEADER.unpack_from(data, position)
        position += RECORD_HEADER.size
        sizes = _BODY_BYTES_BY_KIND.get(kind)
        if sizes is None or not sizes[0] <= size <= sizes[1]:
            return None
        records.append((kind, data[position : position + size]))
        position += size
    return records if position == end else None


def has_frame(segment: Segment, offset: int) -> bool:
    """Returns whether a segment's file has an intact frame at `offset`. Raises OSError."""
    with segment.path.open("rb") as file:
        file.seek(offset)
        data = file.read(RECORDS_OFFSET)
        if (end := declared_end(segment, data, 0, offset)) is not None:
            data += file.read(end - len(data))
    return frame_end(segment, data, 0, offset) is not None


def find_cut_frame(segment: Segment) -> int | None:
    """Returns the offset of the frame within which a segment's file ends, unless a crash can
    explain that. Reads only the frames' headers. Raises OSError.

    Segments are preallocated, so a torn write leaves zeros and not a shorter file. Only a frame
    that is larger than the allocation extends the file, and such a frame is always the second.
    """
    with segment.path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        offset = number = 0
        while offset < size:
            header = _read_exactly(file, offset, min(RECORDS_OFFSET, size - offset))
            length = declared_end(segment, header, 0, offset)
            if length is None and (len(header) == RECORDS_OFFSET or not any(header)):
                return None
            if length is None or offset + length > size:
                return None if number == 1 else offset
            offset += length
            number += 1
    return None


def read_segment(path: Path) -> bytes:
    """Returns a segment's bytes, without the preallocated tail if that is all zeros.

    Every byte is read, because recovery truncates the tail. Raises OSError.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        end = 0
        while end + _FRAME_HEADER.size <= size:
            magic, _, length, _ = _FRAME_HEADER.unpack(_read_exactly(file, end, _FRAME_HEADER.size))
            if magic != _MAGIC:
                break
            end = min(size, end + _FRAME_HEADER.size + length)
        zeros = bytes(_READ_CHUNK_BYTES)
        for offset in range(end, size, len(zeros)):
            if not zeros.startswith(_read_exactly(file, offset, min(len(zeros), size - offset))):
                return _read_exactly(file, 0, size)
            # The kernel then reuses the same few pages. Filling 64 MiB of fresh ones with zeros
            # took 90 ms of CPU time instead of 14.
            drop_cached_pages(file.fileno(), end, offset + len(zeros))
        return _read_exactly(file, 0, end)


def _read_exactly(file: BinaryIO, offset: int, size: int) -> bytes:
    file.seek(offset)
    data = file.read(size)
    if len(data) < size:
        raise OSError(f"a read of {file.name} ended at byte {offset + len(data)}, before its end")
    return data


def declared_end(segment: Segment, data: bytes, offset: int, base: int = 0) -> int | None:
    """Returns where the frame at `offset` of `data` ends by its header, or None if the header is
    invalid. `base` is the offset of `data` in the segment.
    """
    header_end = offset + _FRAME_HEADER.size
    header = data[offset:header_end]
    if not data.startswith(_header_crc(segment, base + offset, header), header_end):
        return None
    length: int = _FRAME_HEADER.unpack(header)[2]
    # Safety: a header of zeros, or of erased flash (0xFF), can match its checksum by chance,
    # because the checksum starts from a random per-segment value. Reject it by its impossible
    # length.
    if not _HEADER_CRC.size < length <= _MAX_FRAME_BYTES:
        return None
    return header_end + length


def frame_end(segment: Segment, data: bytes, offset: int, base: int = 0) -> int | None:
    """Like `declared_end`, but also returns None if the records are incomplete or corrupt."""
    end = declared_end(segment, data, offset, base)
    if end is None or end > len(data):
        return None
    crc = zlib.crc32(data[offset + RECORDS_OFFSET : end], segment.records_salt)
    return end if crc == _FRAME_HEADER.unpack_from(data, offset)[1] else None


def find_frame(segment: Segment, data: bytes, after: int) -> int:
    """Returns the offset of the first valid frame that starts later than `after`, or -1.

    A valid header is not enough: a value has room for 100,000 guesses at its 32-bit salt.
    """
    offset = data.find(_MAGIC, after + 1)
    while offset >= 0 and frame_end(segment, data, offset) is None:
        offset = data.find(_MAGIC, offset + 1)
    return offset


def is_torn(segment: Segment, data: bytes, offset: int) -> bool:
    """Returns whether an invalid frame can be explained by an interrupted last write.

    Such a write leaves some of its sectors zero or missing, and nothing but zeros after its end.
    """
    # Safety: recovery discards a torn (partly written) frame, so a frame that was once durable must
    # never count as torn. Discarding it would lose acknowledged writes.
    if offset == 0 or find_frame(segment, data, offset) >= 0:
        # The frame was durable, so it is corrupt: a segment gets its name only once its first frame
        # is synced, and a later frame is written only once this one is synced.
        return False
    written = len(data.rstrip(b"\0"))
    end = declared_end(segment, data, offset)
    if end is not None:
        zero_sectors: int = _FRAME_HEADER.unpack_from(data, offset)[3]
        return written <= end and (
            end > len(data) or _count_zero_sectors(data[offset:end], offset) > zero_sectors
        )
    # The header is invalid, so the frame's length is unknown. The frame counts as torn only if a
    # part of the header was never written.
    boundary = offset - offset % _SECTOR_BYTES + _SECTOR_BYTES
    in_first_sector = data[offset : min(boundary, written)]
    if not any(in_first_sector):
        return True
    records_start = offset + RECORDS_OFFSET
    return _MAGIC.startswith(in_first_sector[: len(_MAGIC)]) and (
        written < records_start
        or (boundary < records_start and not any(data[boundary : boundary + _SECTOR_BYTES]))
    )

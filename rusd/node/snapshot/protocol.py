"""The protocol on a connection that carries a snapshot. No sockets, no disk.

1. The sender sends an OFFER: the Raft message, and the names and sizes of a checkpoint's files.
2. The receiver answers HAVE: the files that it has from an interrupted attempt, with checksums.
3. The sender sends the other files in PIECEs, then the CHECKSUMS of all files.
4. The receiver sends WORKING while it checks and opens them, and at last DONE or REFUSED.

A frame is the length of its payload (4 bytes, big endian), the payload's crc32 (4), its kind (1),
and the payload.
"""

import asyncio
import re
import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple
from zlib import crc32

from rusd.peers.errors import PeerProtocolError
from rusd.peers.protocol import HEAD_BYTES, decode_message, encode_message
from rusd.raft.message import Message

PIECE_BYTES: Final = 1 << 20
MAX_FILES: Final = 1 << 16
_MAX_FRAME: Final = 4 << 20
"""More than an offer of MAX_FILES needs."""
HEAD: Final = struct.Struct(">IIB")
"""Of a frame: length of the payload, its crc32, kind."""
_COUNT: Final = struct.Struct(">I")
_FILE: Final = struct.Struct(">BQ")
_CHECKED: Final = struct.Struct(">II")
_PIECE: Final = struct.Struct(">IQ")
_NAME: Final = re.compile(r"\d{1,20}\.(sst|log)|MANIFEST-\d{1,20}|OPTIONS-\d{1,20}|CURRENT")


class SnapshotError(Exception):
    """A snapshot could not be made, sent or received."""


class CorruptSnapshotError(SnapshotError):
    """The content of a snapshot fails RocksDB's checksums: the sender's data may be corrupt."""


class RefusalCode(IntEnum):
    """The first byte of a REFUSED frame. No UTF-8 text begins with one of these values, so a frame
    without a code is unambiguous. 0.1.0 sends no code, and logs one as a replacement character.
    """

    CORRUPT = 0xFF


class SnapshotFrame(IntEnum):
    OFFER = 1
    HAVE = 2
    PIECE = 3
    CHECKSUMS = 4
    WORKING = 5
    DONE = 6
    REFUSED = 7
    """Payload: an optional `RefusalCode`, then the reason as text."""


class FileInfo(NamedTuple):
    name: str
    size: int


class Offer(NamedTuple):
    """The Raft message of a snapshot, and the files of its content."""

    message: Message
    files: list[FileInfo]

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)


def is_database_file(name: str) -> bool:
    """Whether a file of a checkpoint belongs to its database."""
    return _NAME.fullmatch(name) is not None


def head(kind: int, *parts: bytes | memoryview) -> bytes:
    """The head of a frame. Its payload is `parts`, joined."""
    crc = 0
    for part in parts:
        crc = crc32(part, crc)
    return HEAD.pack(sum(map(len, parts)), crc, kind)


def checked_head(data: bytes | bytearray) -> tuple[int, int, int]:
    """Length and crc32 of the payload, and kind. Raises PeerProtocolError for a long payload."""
    size, crc, kind = HEAD.unpack_from(data)
    if size > _MAX_FRAME:
        raise PeerProtocolError(f"a frame of {size} bytes in a snapshot")
    return size, crc, kind


def frame(kind: int, payload: bytes = b"") -> bytes:
    return head(kind, payload) + payload


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Kind and payload of the next frame. Raises PeerProtocolError and IncompleteReadError."""
    size, crc, kind = checked_head(await reader.readexactly(HEAD.size))
    payload = await reader.readexactly(size)
    if crc32(payload) != crc:
        raise PeerProtocolError("a frame of a snapshot fails its checksum")
    return kind, payload


def encode_offer(offer: Offer) -> bytes:
    message = b"".join(encode_message(offer.message))[HEAD_BYTES:]
    parts: list[bytes] = [_COUNT.pack(len(message)), message]
    for file in offer.files:
        name = file.name.encode()
        parts += (_FILE.pack(len(name), file.size), name)
    return b"".join(parts)


def decode_offer(payload: bytes) -> Offer:
    """Raises PeerProtocolError, also for a name that no database file has."""
    try:
        (size,) = _COUNT.unpack_from(payload)
        position = _COUNT.size + size
        message = decode_message(memoryview(payload)[_COUNT.size : position])
        files = []
        while position < len(payload):
            length, size = _FILE.unpack_from(payload, position)
            position += _FILE.size
            name = payload[position : position + length].decode("ascii")
            position += length
            files.append(FileInfo(name, size))
            if len(files) > MAX_FILES:
                raise PeerProtocolError("an offer of a snapshot of too many files")
        if position > len(payload):
            raise PeerProtocolError("an offer of a snapshot that is not whole")
    except (struct.error, UnicodeDecodeError):
        raise PeerProtocolError("an offer of a snapshot that is not whole") from None
    names = {file.name for file in files}
    if len(names) < len(files) or not all(map(is_database_file, names)):
        raise PeerProtocolError("an offer of a snapshot with files that no database has")
    return Offer(message, files)


def encode_refusal(error: Exception) -> bytes:
    """Returns the payload of the REFUSED frame for a receiver's error."""
    code = bytes([RefusalCode.CORRUPT]) if isinstance(error, CorruptSnapshotError) else b""
    return code + str(error).encode(errors="replace")


def decode_refusal(payload: bytes) -> SnapshotError:
    """Returns the error that a REFUSED frame reports."""
    reason = payload.removeprefix(bytes([RefusalCode.CORRUPT]))
    kind = SnapshotError if reason == payload else CorruptSnapshotError
    return kind(f"refused: {reason.decode(errors='replace')}")


def encode_checksums(checksums: Sequence[tuple[int, int]]) -> bytes:
    """The payload for pairs of a file's number in the offer and its crc32."""
    return b"".join(_CHECKED.pack(*checked) for checked in checksums)


def decode_checksums(payload: bytes | memoryview) -> dict[int, int]:
    """The crc32 of each file, by its number in the offer. Raises PeerProtocolError."""
    if len(payload) % _CHECKED.size:
        raise PeerProtocolError("checksums of a snapshot that are not whole")
    return dict(_CHECKED.iter_unpack(payload))


def piece_head(file: int, offset: int) -> bytes:
    """The beginning of a PIECE's payload; the bytes of the file from `offset` on follow."""
    return _PIECE.pack(file, offset)


def decode_piece(payload: bytes | memoryview) -> tuple[int, int, memoryview]:
    """Number of the file, offset and bytes. Raises PeerProtocolError."""
    if len(payload) < _PIECE.size:
        raise PeerProtocolError("a piece of a snapshot that is not whole")
    file, offset = _PIECE.unpack_from(payload)
    return file, offset, memoryview(payload)[_PIECE.size :]

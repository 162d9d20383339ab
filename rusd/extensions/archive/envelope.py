"""Encodes and verifies archive objects (segments and manifests): an authenticated header, followed
by the payload.

    magic (8) | size of the header (4) | header | HMAC-SHA256 of the header (32) | content

The header (`Header` in protos/archive.proto) has the content's size and SHA-256, so the HMAC covers
both. A reader authenticates the header before it reads any content, so a forged object costs it 1
KiB. The header names its timeline, its sequence number and its predecessor's hash, so an authentic
object is valid under one name and at one position in one chain.
"""

import hmac
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from struct import Struct
from typing import Final

from google.protobuf.message import DecodeError

from rusd.extensions.archive.codec import CHUNK_BYTES, ArchiveKey, Keyring
from rusd.extensions.archive.errors import ArchiveKeyError, InvalidObjectError
from rusd.extensions.archive.layout import ARCHIVE_FORMAT, ArchiveObject
from rusd.extensions.archive.objectstore.interface import ByteReader, ByteWriter, ObjectStore
from rusd.pb.archive_pb2 import Content, Header

MAX_PAYLOAD_BYTES: Final = 128 << 20
"""The maximum size of the changes in one archive segment, both before and after compression."""
_MAGIC: Final = b"rusdarch"
_ENVELOPE_PREFIX: Final = Struct(">8sI")
_MAX_HEADER_BYTES: Final = 1024
_HMAC_BYTES: Final = 32
_MAX_TIME_MS: Final = 250_000_000_000_000
"""The latest valid Unix time, in the year 9892. Later times cannot be formatted."""


@dataclass(frozen=True, slots=True)
class SegmentRange:
    """One or more consecutive archive segments (batches of changes), represented by the first and
    the last header.

    It is usually a single segment, and then both headers are the same. For several, the hash chain
    between them has been verified.
    """

    header: Header
    """The header of the last segment in the range, which is usually the only one."""
    header_hash: bytes
    """The SHA-256 of the last segment's header. The next segment stores it in its `previous` field,
    forming a hash chain.
    """
    first: Header
    """The header of the first segment in the range; the same as `header` for a single segment."""
    payload: bytes = b""
    """The segment's changes as stored (compressed, and possibly encrypted); empty unless the reader
    was asked to keep them.
    """

    def is_linked_to(self, previous: "SegmentRange") -> bool:
        """Returns whether this segment directly follows `previous` in the hash chain."""
        return (
            # Safety: each segment names the hash of its predecessor's header. Without this check, a
            # validly signed segment of another writer could be spliced into the chain.
            self.first.previous == previous.header_hash
            and self.first.key_id == previous.header.key_id
        )

    def continues(self, previous: "SegmentRange") -> bool:
        """Returns whether this segment is linked to `previous`, with no changes missing in
        between.
        """
        return self.is_linked_to(previous) and self.first.start == previous.header.end


def sign_and_serialize(
    header: Header, key: ArchiveKey, content: bytes = b""
) -> tuple[SegmentRange, bytes]:
    """Serializes an archive object: fills in the format, key ID and checksum of `header`, signs it
    with an HMAC, and appends `content`. Returns the segment and the bytes to upload.

    `content` must already be encrypted. A base backup's manifest has no content: its header
    describes the separate snapshot object.
    """
    header.key_id = key.id
    header.format = ARCHIVE_FORMAT
    if not header.HasField("base"):
        header.content.size = len(content)
        header.content.sha256 = sha256(content).digest()
    encoded = header.SerializeToString()
    prefix = _ENVELOPE_PREFIX.pack(_MAGIC, len(encoded))
    tag = hmac.digest(key.mac_key, encoded, "sha256")
    segment = SegmentRange(header, sha256(encoded).digest(), header)
    return segment, b"".join((prefix, encoded, tag, content))


def read_segments(
    source: ByteReader,
    timeline: str,
    listed: ArchiveObject,
    keyring: Keyring,
    keep_payload: bool = False,
) -> Iterator[SegmentRange]:
    """Reads the archive object `listed` from `source`, and yields each segment in it after
    verifying its HMAC, checksum and link to the previous segment.

    Raises InvalidObjectError, ArchiveKeyError and StoreError.
    """
    previous = None
    for sequence in range(listed.first, listed.last + 1):
        header, digest = _read_header(source, keyring)
        if (header.timeline, header.sequence) != (timeline, sequence) or header.HasField("base"):
            raise InvalidObjectError("it has the content of another object")
        if max(header.content.size, header.content.raw_size) > MAX_PAYLOAD_BYTES:
            raise InvalidObjectError("a segment exceeds the size limit")
        chunks = _ChunkCollector()
        copy_and_verify(source, header.content, chunks if keep_payload else None)
        segment = SegmentRange(header, digest, header, b"".join(chunks))
        if previous is not None and not segment.is_linked_to(previous):
            raise InvalidObjectError("its segments belong to different chains")
        yield (previous := segment)


def read_manifest(
    store: ObjectStore, timeline: str, listed: ArchiveObject, keyring: Keyring
) -> Header:
    """Returns a base backup's manifest. Raises InvalidObjectError, ArchiveKeyError, StoreError."""
    with store.reader(listed.info.name) as source:
        header, _ = _read_header(source, keyring)
    stated = header.timeline, header.base.first_sequence, header.sequence
    if stated != (timeline, listed.first, listed.last):
        raise InvalidObjectError("it has the content of another object")
    return header


def copy_and_verify(source: ByteReader, content: Content, target: ByteWriter | None) -> None:
    """Reads `content.size` bytes from `source`, writes them to `target` unless that is None, and
    checks them against `content.sha256`. Raises InvalidObjectError and StoreError.
    """
    digest = sha256()
    remaining = content.size
    while remaining:
        chunk = _read_exactly(source, min(remaining, CHUNK_BYTES))
        digest.update(chunk)
        remaining -= len(chunk)
        if target is not None:
            target.write(chunk)
    if digest.digest() != content.sha256:
        raise InvalidObjectError("its checksum does not match")


def _read_header(source: ByteReader, keyring: Keyring) -> tuple[Header, bytes]:
    magic, size = _ENVELOPE_PREFIX.unpack(_read_exactly(source, _ENVELOPE_PREFIX.size))
    if magic != _MAGIC or size > _MAX_HEADER_BYTES:
        raise InvalidObjectError("it is not an archive object")
    encoded = _read_exactly(source, size)
    tag = _read_exactly(source, _HMAC_BYTES)
    try:
        header = Header.FromString(encoded)
    except DecodeError:
        raise InvalidObjectError("its header is corrupt") from None
    try:
        key = keyring.require(header.key_id)
    except ArchiveKeyError:
        if not keyring.skips_authentication:
            raise
    else:
        if not hmac.compare_digest(tag, hmac.digest(key.mac_key, encoded, "sha256")):
            raise InvalidObjectError("it is corrupt or forged: authentication failed")
    times = header.time, header.complete_until, header.base.latest_time
    if header.format != ARCHIVE_FORMAT or not all(0 <= time < _MAX_TIME_MS for time in times):
        raise InvalidObjectError("its header is invalid")
    return header, sha256(encoded).digest()


def _read_exactly(source: ByteReader, size: int) -> bytes:
    data = source.read(size)
    if len(data) != size:
        raise InvalidObjectError("it is truncated")
    return data


class _ChunkCollector(list[bytes]):
    def write(self, data: bytes, /) -> int:
        self.append(data)
        return len(data)

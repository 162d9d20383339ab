"""Reads RocksDB's table files (SSTs) without RocksDB, to verify and to salvage them.

rocksdict does not expose `VerifyChecksum`. Its iterators are no substitute: they skip filter blocks
and blocks under range deletions, which a compaction still reads, and they hold the GIL while they
pass over deleted rows.

Only the layout that `engine` configures is supported: a block-based table of format version 5 with
XXH3 checksums, LZ4 compression and a one-level index. See "Rocksdb BlockBasedTable Format" in
RocksDB's wiki.

    file    data blocks, meta blocks (filter, range deletions, properties), index, metaindex, footer
    block   contents, compression type (1), checksum of both (4)
    footer  checksum type (1), handles of metaindex and index padded to 40, version (4), magic (8)
    handle  offset and size of a block's contents, as varints
"""

import errno
import os
import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import lz4.block
from xxhash import xxh3_64, xxh3_64_intdigest

from rusd.mvcc.store.encoding import varint, varint_at
from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError

RANGE_DELETIONS_BLOCK: Final = b"rocksdb.range_del"
PROPERTIES_BLOCK: Final = b"rocksdb.properties"

_FOOTER: Final = struct.Struct("<B40sIQ")
_XXH3 = 4
_FORMAT_VERSION = 5
_MAGIC = 0x88E241B785F4CFF7
_BLOCK_TRAILER: Final = struct.Struct("<BI")
_UNCOMPRESSED = 0
_LZ4 = 4
_COMPRESSION_TYPE: Final = re.compile(b"[\0\4]")
_TYPE_MULTIPLIER: Final = 0x6B9083D9
"""RocksDB mixes the compression type into the checksum with this factor."""
_READAHEAD_BYTES: Final = 1 << 20
"""The bytes read from an SST file at a time. It is large because each read releases the GIL, and a
busy event loop is slow to give it back.
"""


class SstBlockHandle(NamedTuple):
    """The position of a block's contents in its file."""

    offset: int
    size: int


class SstFile:
    """An open table file. All methods raise CorruptBackendError for corrupt contents, or
    OSError.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor
        self.size = os.fstat(descriptor).st_size
        self._buffer = memoryview(b"")
        self._buffer_offset = 0

    def footer(self) -> tuple[SstBlockHandle, SstBlockHandle]:
        """Returns the handles of the metaindex block and of the index block."""
        offset = max(0, self.size - _FOOTER.size)
        checksum_type, handles, version, magic = _FOOTER.unpack(self._read(offset, _FOOTER.size))
        try:
            metaindex, position = _handle_at(handles, 0)
            index, _ = _handle_at(handles, position)
        except IndexError:
            raise self._corruption_error("invalid footer", offset) from None
        is_exact = handles == b"".join(map(varint, (*metaindex, *index))).ljust(len(handles), b"\0")
        if (checksum_type, version, magic) != (_XXH3, _FORMAT_VERSION, _MAGIC) or not is_exact:
            raise self._corruption_error("invalid footer", offset)
        return metaindex, index

    def meta_blocks(self) -> dict[bytes, SstBlockHandle]:
        """Returns the handles of the meta blocks, by name."""
        metaindex = self.block(self.footer()[0])
        return {name: _handle_at(value, 0)[0] for name, value in block_entries(metaindex)}

    def data_blocks(self) -> Iterator[tuple[bytes, SstBlockHandle]]:
        """Yields `(index key, handle)` for each data block, in key order. The index key is an upper
        bound on the block's keys.
        """
        index = self.block(self.footer()[1])
        position = 0
        end = _entries_end(index)
        while position < end:
            # Each index entry is a restart point: its key shares no prefix with the previous one.
            # So skip the first byte, the length of the shared prefix, which is always 0.
            length, position = varint_at(index, position + 1)
            key = index[position : position + length]
            handle, position = _handle_at(index, position + length)
            yield key, handle

    def find_block(self, offset: int, limit_bytes: int) -> SstBlockHandle | None:
        """Finds the extent of the block that starts at `offset` without using the index, by trying
        each possible length until the checksum matches.

        Returns None if no intact block of up to `limit_bytes` starts there.
        """
        size = 0
        while size < min(limit_bytes, self.size - offset):
            size = min(max(4 * size, 16 << 10), self.size - offset)
            data = self._read(offset, size)
            digest = xxh3_64()
            hashed = 0
            for match in _COMPRESSION_TYPE.finditer(
                data, 1, max(0, size - _BLOCK_TRAILER.size + 1)
            ):
                digest.update(data[hashed : match.start()])
                hashed = match.start()
                if _checksum_matches(digest.intdigest(), data, hashed):
                    return SstBlockHandle(offset, hashed)
        return None

    def read_verified(self, handle: SstBlockHandle) -> memoryview:
        """Returns a block as it is stored, with its trailer, after verifying its checksum."""
        stored = self._read(handle.offset, handle.size + _BLOCK_TRAILER.size)
        if not _checksum_matches(xxh3_64_intdigest(stored[: handle.size]), stored, handle.size):
            raise self._corruption_error("block checksum mismatch", handle.offset)
        return stored

    def block(self, handle: SstBlockHandle) -> bytes:
        """Returns a block's contents, verified and decompressed."""
        stored = self.read_verified(handle)
        contents = bytes(stored[: handle.size])
        compression = stored[handle.size]
        if compression not in (_UNCOMPRESSED, _LZ4):
            raise OSError(f"{self.path} uses the unsupported compression type {compression}")
        if compression == _UNCOMPRESSED:
            return contents
        try:
            size, start = varint_at(contents, 0)  # RocksDB's prefix: the uncompressed size
            return bytes(lz4.block.decompress(contents[start:], size))
        except (lz4.block.LZ4BlockError, IndexError, OverflowError):
            raise self._corruption_error("invalid LZ4 block", handle.offset) from None

    def _read(self, offset: int, size: int) -> memoryview:
        start = offset - self._buffer_offset
        if start < 0 or start + size > len(self._buffer):
            if offset + size > self.size:
                raise self._corruption_error("block beyond the end of the file", offset)
            self._buffer = memoryview(self._read_ahead(offset, size))
            self._buffer_offset = offset
            start = 0
        return self._buffer[start : start + size]

    def _read_ahead(self, offset: int, size: int) -> bytes:
        # If the large read fails, read only the requested bytes: the bad sector may be in a later
        # block.
        for attempt in (max(size, _READAHEAD_BYTES), size):
            try:
                data = os.pread(self._descriptor, attempt, offset)
                while len(data) < size and (
                    more := os.pread(self._descriptor, size - len(data), offset + len(data))
                ):
                    data += more
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
            else:
                if len(data) >= size:
                    return data
        raise BackendIOError(f"unreadable sector in {self.path} offset {offset}")

    def _corruption_error(self, reason: str, offset: int) -> CorruptBackendError:
        return CorruptBackendError(f"Corruption: {reason} in {self.path} offset {offset}")


@contextmanager
def open_sst(path: Path) -> Iterator[SstFile]:
    """Opens a table file. Raises CorruptBackendError if it is missing, and OSError."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        raise CorruptBackendError(f"Corruption: the table file {path} is missing") from None
    try:
        yield SstFile(path, descriptor)
    finally:
        os.close(descriptor)


def block_entries(block: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields the key-value pairs of a decompressed SST block. It cannot parse index or filter
    blocks.
    """
    key = b""
    position = 0
    end = _entries_end(block)
    while position < end:
        shared, position = varint_at(block, position)
        unshared, position = varint_at(block, position)
        value_size, position = varint_at(block, position)
        key = key[:shared] + block[position : position + unshared]
        position += unshared + value_size
        yield key, block[position - value_size : position]


def _entries_end(block: bytes) -> int:
    """Returns the offset at which a block's entries end.

    They are followed by the offsets of the restart points and by their count, four bytes each.
    """
    return len(block) - 4 * (int.from_bytes(block[-4:], "little") + 1)


def _handle_at(data: bytes, position: int) -> tuple[SstBlockHandle, int]:
    offset, position = varint_at(data, position)
    size, position = varint_at(data, position)
    return SstBlockHandle(offset, size), position


def _checksum_matches(digest: int, data: memoryview, trailer_offset: int) -> bool:
    compression, checksum = _BLOCK_TRAILER.unpack_from(data, trailer_offset)
    return bool((digest ^ compression * _TYPE_MULTIPLIER) & 0xFFFFFFFF == checksum)

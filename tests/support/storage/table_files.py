"""Encodes RocksDB's table files, for tests that must choose each block and sequence number."""

import struct
from collections.abc import Iterable

from xxhash import xxh3_64_intdigest

from rusd.mvcc.store.encoding import varint


def stored_block(contents: bytes, compression: int = 0) -> bytes:
    """Returns a block with its trailer."""
    checksum = (xxh3_64_intdigest(contents) ^ compression * 0x6B9083D9) & 0xFFFFFFFF
    return contents + struct.pack("<BI", compression, checksum)


def encode_table(
    data_blocks: Iterable[dict[bytes, bytes]], meta_blocks: dict[bytes, dict[bytes, bytes]]
) -> bytes:
    """Returns an uncompressed table file. The keys of its index are empty."""
    file = bytearray()

    def add_block(entries: bytes) -> bytes:
        contents = entries + struct.pack("<II", 0, 1)  # one restart point
        handle = varint(len(file)) + varint(len(contents))
        file.extend(stored_block(contents))
        return handle

    index = b"".join(b"\0\0" + add_block(_encode_entries(block)) for block in data_blocks)
    metaindex = {name: add_block(_encode_entries(block)) for name, block in meta_blocks.items()}
    handles = add_block(_encode_entries(metaindex)) + add_block(index)
    return bytes(file) + struct.pack("<B40sIQ", 4, handles, 5, 0x88E241B785F4CFF7)


def _encode_entries(entries: dict[bytes, bytes]) -> bytes:
    return b"".join(
        b"\0" + varint(len(key)) + varint(len(value)) + key + value
        for key, value in entries.items()
    )

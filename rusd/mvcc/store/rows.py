"""The storage format of keys and their history. It is private to this package.

`kv` is an encoded KeyValue; `encoding` explains that and the other terms. An event that created its
key has replaced `NO_REVISION`.

Tables (column families; integers are big-endian):

======== ============================== ==========================================================
table    key                            value
======== ============================== ==========================================================
latest   key                            metadata (40 bytes), kv unless it is large
events   main (8), sub (4)              the event that it replaced: main (8), sub (4); event
history  escaped key, main (8)          main of the revision that replaced it (8), metadata[8:]
======== ============================== ==========================================================

A large KeyValue is stored only in its event, which its metadata points to. A restore knows only the
revision of a replaced version, so its history rows end after the sub-revision. Bulk deletes use a
format of their own: see `tombstone_blocks`.
"""

import struct
from typing import Final

from rusd.mvcc.store.encoding import varint_at

KEY_META_STRUCT: Final = struct.Struct(">QIQQ4xq")
"""A key's metadata record: mod revision, sub-revision, create revision, version, size and lease ID.

The first 12 bytes are the row key of the key's newest event in the events table. Unpacking skips
the size, which `size_in_meta` reads.
"""

MOD_REVISION_OFFSET: Final = 0
CREATE_REVISION_OFFSET: Final = 12
VERSION_OFFSET: Final = 20
"""These 8-byte fields of a metadata record are big-endian, so they sort like their numbers."""

_META_SUFFIX_STRUCT: Final = struct.Struct(">QQIq")
KEY_META_BYTES: Final = KEY_META_STRUCT.size
LARGE_KV_BYTES: Final = 1024
"""Encoded KeyValues of this size or more are not copied into the latest table.

Smaller ones are stored twice, to save a second lookup (4 us). Copies of larger ones, such as
Kubernetes objects, made up half of a member's disk writes and delayed WAL fsyncs.
"""

NO_LEASE: Final = bytes(8)
"""Lease ID 0 as 8 bytes. The metadata record of a key without a lease ends with it."""


def pack_meta(
    packed_revision: bytes, encoded_kv: bytes, create: int, version: int, lease: int
) -> bytes:
    """Returns the metadata record of the version of a key that was put at `packed_revision`."""
    size = _logical_size(encoded_kv)
    return packed_revision + _META_SUFFIX_STRUCT.pack(create, version, size, lease)


def size_in_meta(meta: bytes | None) -> int:
    """Returns the bytes of a key plus its value, given its metadata record; 0 for None."""
    return 0 if meta is None else meta[28] << 24 | meta[29] << 16 | meta[30] << 8 | meta[31]


def _logical_size(encoded_kv: bytes) -> int:
    """Returns the bytes of a KeyValue's key and value, its only length-delimited fields."""
    _, position = varint_at(encoded_kv, 1)
    size = 0
    while position < len(encoded_kv):
        is_length_delimited = encoded_kv[position] & 7 == 2
        number, position = varint_at(encoded_kv, position + 1, 10)
        if is_length_delimited:
            size += number
            position += number
    return size


def latest_value(meta: bytes, encoded_kv: bytes) -> bytes:
    """Returns a live key's value in the latest table."""
    return meta + encoded_kv if len(encoded_kv) < LARGE_KV_BYTES else meta


def history_row(key: bytes, replaced: bytes, replaced_by: bytes) -> tuple[bytes, bytes]:
    """Returns the row key and value that record in the history table that a version of `key` was
    overwritten or deleted. `replaced` is its metadata record or its packed revision, and
    `replaced_by` a packed revision.
    """
    return escape_key(key) + replaced[:8], replaced_by[:8] + replaced[8:]


def escape_key(key: bytes) -> bytes:
    """Escapes a key for use as a row key prefix in the history table.

    Escaping preserves the order of keys, and no escaped key is a prefix of another.
    """
    return key.replace(b"\x00", b"\x00\xff") + b"\x00\x01"


def history_range(start: bytes, end: bytes | None) -> tuple[bytes, bytes | None]:
    """Converts the client key range [start, end) to row key bounds in the history table, which
    indexes old versions by key.
    """

    def bound(key: bytes) -> bytes:
        return key.replace(b"\x00", b"\x00\xff")

    return bound(start), None if end is None else bound(end)


def unescape_key(row: bytes) -> bytes:
    """Extracts the client's key from a row key of the history table."""
    return row[:-10].replace(b"\x00\xff", b"\x00")

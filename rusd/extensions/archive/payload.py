"""Encodes and decodes the payload of an archive segment: key-value events, and changes of leases
and auth data.

A payload is an `Object` message of protos/archive.proto, processed one `Changes` message at a time.
Events are framed and sliced by hand, because protobuf would copy them twice.
"""

import struct
from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError

from rusd.extensions.archive.errors import ArchiveError, InvalidObjectError
from rusd.extensions.archive.event_encoding import decode_chunk
from rusd.mvcc.store.encoding import varint, varint_at
from rusd.mvcc.store.events import Record
from rusd.pb.archive_pb2 import Changes

_CHANGES_TAG = b"\x0a"
_EVENTS_TAG = b"\x1a"
_MAX_CHANGES_BYTES: Final = 16 << 20
"""The maximum size of a `Changes` protobuf message that is written or parsed. The writer normally
starts a new message as soon as one exceeds 1 MiB.
"""


def events_prefix(size: int) -> bytes:
    """Returns the protobuf framing that precedes a chunk of `size` bytes of encoded events."""
    inner = _EVENTS_TAG + varint(size)
    return _CHANGES_TAG + varint(len(inner) + size) + inner


def encode_changes(changes: Changes) -> bytes:
    """Serializes `changes` (lease and auth changes and timestamps, but no key-value events) for a
    segment's payload. Raises ArchiveError if it is too large.
    """
    encoded = changes.SerializeToString()
    if len(encoded) > _MAX_CHANGES_BYTES:
        raise ArchiveError("a user or role is too large to be archived")
    return _CHANGES_TAG + varint(len(encoded)) + encoded


def decode_events(payload: bytes) -> Iterator[Record]:
    """Yields the key-value events (puts and deletes) in a segment's decompressed payload.
    Raises InvalidObjectError.
    """
    for message in _split_messages(payload):
        if message.startswith(_EVENTS_TAG):
            try:
                _, start = varint_at(message, 1)
                yield from decode_chunk(message[start:])
            except (IndexError, struct.error):
                raise InvalidObjectError("a segment's events are corrupt") from None


def decode_changes(payload: bytes) -> Iterator[Changes]:
    """Yields the `Changes` messages in a segment's decompressed payload that hold lease and auth
    changes and timestamps. Key-value events are skipped. Raises InvalidObjectError.
    """
    for message in _split_messages(payload):
        if message.startswith(_EVENTS_TAG):
            continue
        if len(message) > _MAX_CHANGES_BYTES:
            raise InvalidObjectError("a message in a segment exceeds the size limit")
        try:
            changes = Changes.FromString(message)
        except DecodeError:
            raise InvalidObjectError("a message in a segment is corrupt") from None
        if len(changes.entry_indexes) != len(changes.entry_revisions):
            raise InvalidObjectError("a message in a segment is corrupt")
        yield changes


def _split_messages(payload: bytes) -> Iterator[bytes]:
    position = 0
    while position < len(payload):
        try:
            size, start = varint_at(payload, position + 1)
        except IndexError:
            size = 1
            start = len(payload)
        if not payload.startswith(_CHANGES_TAG, position) or not 0 <= size <= len(payload) - start:
            raise InvalidObjectError("a segment's payload is corrupt")
        position = start + size
        yield payload[start:position]

"""Encodes KeyValues, events and revisions by hand. Unlike `rows`, any package may use this.

An *encoded KeyValue* is a serialized KeyValue preceded by its protobuf tag and length (field 2).
The same bytes are an element of RangeResponse.kvs and the body of a put's Event, so responses and
watch events are built by concatenating stored bytes. An *event* is a serialized mvccpb.Event.
`main` and `sub` are the main revision and the sub-revision, as in etcd. A *packed revision* holds
both, and sorts in revision order.
"""

import struct
from typing import Final

REVISION_STRUCT: Final = struct.Struct(">QI")
"""A packed revision: main revision (8 bytes) and sub-revision (4 bytes)."""

REVISION_BYTES: Final = 12
NO_REVISION: Final = bytes(REVISION_BYTES)
"""An all-zero (main, sub) revision that means "no previous version"."""

U64: Final = struct.Struct(">Q")
DELETE_EVENT_TAG: Final = 0x08
"""The first byte of a serialized DELETE event: the protobuf tag of its `type` field. A PUT event
omits that field.
"""

_SINGLE_BYTES: Final = [bytes((number,)) for number in range(256)]


def u32(number: int) -> bytes:
    """Encodes a number as 4 big-endian bytes."""
    return number.to_bytes(4, "big")


def u64(number: int) -> bytes:
    """Encodes a number as 8 big-endian bytes."""
    return number.to_bytes(8, "big")


def varint(number: int) -> bytes:
    """Encodes a non-negative number as a protobuf varint."""
    if number < 128:
        return _SINGLE_BYTES[number]
    return _SINGLE_BYTES[number & 0x7F | 0x80] + varint(number >> 7)


def varint_at(message: bytes, position: int, max_bytes: int = 9) -> tuple[int, int]:
    """Decodes the varint at `position`, and returns it with the position after it.

    Raises IndexError if the varint is truncated or longer than `max_bytes`. The default of 9 bytes
    keeps the result below 2^63.
    """
    # A hostile length field can make `position` huge. In compiled code, indexing with such a number
    # raises ValueError instead of the IndexError that callers expect.
    if position >= len(message):
        raise IndexError
    number = message[position]
    if number < 128:
        return number, position + 1
    number &= 127
    for shift in range(7, 7 * max_bytes, 7):
        position += 1
        byte = message[position]
        number |= (byte & 127) << shift
        if byte < 128:
            return number, position + 1
    raise IndexError


def u64_at(data: bytes, position: int) -> int:
    """Decodes 8 big-endian bytes at `position`. Compiled, this is ten times as fast as `Struct`."""
    return (
        data[position] << 56
        | data[position + 1] << 48
        | data[position + 2] << 40
        | data[position + 3] << 32
        | data[position + 4] << 24
        | data[position + 5] << 16
        | data[position + 6] << 8
        | data[position + 7]
    )


def signed_varint(number: int) -> bytes:
    """Encodes an int64 as a varint. Negative numbers take ten bytes, in two's complement."""
    return varint(number if number >= 0 else number + (1 << 64))


def encode_field(tag: bytes, body: bytes) -> bytes:
    """Encodes a length-delimited protobuf field."""
    return tag + varint(len(body)) + body


def encode_kv(key: bytes, create: int, mod: int, version: int, value: bytes, lease: int) -> bytes:
    """Serializes a KeyValue with the tag and length that make it an element of `RangeResponse.kvs`.

    As in protobuf, the fields are in order and empty ones are omitted.
    """
    return encode_field(
        b"\x12",
        b"".join(
            (
                b"\x0a" + varint(len(key)) + key if key else b"",
                b"\x10" + varint(create),
                b"\x18" + varint(mod),
                b"\x20" + varint(version),
                b"\x2a" + varint(len(value)) + value if value else b"",
                b"\x30" + signed_varint(lease) if lease else b"",
            )
        ),
    )


def delete_event(key: bytes, mod: int) -> bytes:
    """Encodes a DELETE Event, whose KeyValue has only the key and the deleting revision."""
    return b"\x08\x01" + encode_field(
        b"\x12", b"\x0a" + varint(len(key)) + key + b"\x18" + varint(mod)
    )


def event_key(event: bytes) -> bytes:
    """Extracts the key from a serialized Event or an encoded KeyValue."""
    _, position = varint_at(event, 3 if event[0] == DELETE_EVENT_TAG else 1)
    size, position = varint_at(event, position + 1)  # the key is the KeyValue's first field
    return event[position : position + size]


def range_end(end: bytes) -> bytes | None:
    r"""Converts a request's `range_end` to an exclusive upper bound. etcd's `\0`, which means no
    bound, becomes None.
    """
    return None if end == b"\x00" else end

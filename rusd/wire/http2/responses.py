"""Encodes the HTTP/2 headers and trailers of responses.

The encoding uses neither HPACK's dynamic table nor Huffman coding, so common header blocks can be
precomputed constants.
"""

from typing import Final

from rusd.wire.grpc import Code, Status

_MAX_STATUS_MESSAGE_BYTES: Final = 2048
"""Error messages are truncated to this size. Percent-encoding can triple it, and the result must
fit in one frame, and in the header list that clients accept.
"""


def encode_header_field(name: bytes, value: bytes) -> bytes:
    """Encodes a literal header field without indexing (RFC 7541 section 6.2.2)."""
    return b"\0" + _encode_hpack_string(name) + _encode_hpack_string(value)


def _encode_hpack_string(value: bytes) -> bytes:
    size = len(value)
    if size < 127:
        return bytes((size,)) + value
    size -= 127
    head = bytearray(b"\x7f")
    while size >= 128:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    head.append(size)
    return bytes(head) + value


RESPONSE_HEADERS: Final = b"\x88\x0f\x10\x10application/grpc"
"""The encoded headers of a gRPC response: `:status: 200` and `content-type: application/grpc`."""

OK_TRAILERS: Final = encode_header_field(b"grpc-status", b"0")


def encode_trailers(status: Status | None) -> bytes:
    """Encodes the gRPC trailers for `status`. None means OK."""
    if status is None or (status.code == Code.OK and not status.message):
        return OK_TRAILERS
    block = encode_header_field(b"grpc-status", b"%d" % status.code)
    if status.message:
        truncated = status.message.encode("utf-8", "replace")[:_MAX_STATUS_MESSAGE_BYTES]
        text = truncated.decode("utf-8", "ignore")
        block += encode_header_field(b"grpc-message", percent_encode(text))
    return block


def encode_trailers_only(status: Status) -> bytes:
    """Encodes a gRPC Trailers-Only response, which has a status but no message."""
    return (
        b"\x88"
        + encode_header_field(b"content-type", b"application/grpc")
        + encode_trailers(status)
    )


def encode_http_error(status: bytes) -> bytes:
    """Encodes the headers of an HTTP error response with an empty body."""
    return encode_header_field(b":status", status) + encode_header_field(b"content-length", b"0")


def percent_encode(text: str) -> bytes:
    """Percent-encodes a grpc-message value: '%' and all bytes outside printable ASCII
    become %XX.
    """
    raw = text.encode("utf-8", "replace")
    if raw.isascii() and text.isprintable() and b"%" not in raw:
        return raw
    return b"".join(
        bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte
        for byte in raw
    )

"""HTTP/2 frame encoding: types, flags, error codes and settings (RFC 9113 sections 4, 6 and 7)."""

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The client connection preface (RFC 9113 section 3.4)."""

# Frame types. These are plain integers, because an enum would cost an attribute lookup per frame.
DATA: Final = 0x0
HEADERS: Final = 0x1
PRIORITY: Final = 0x2
RST_STREAM: Final = 0x3
SETTINGS: Final = 0x4
PUSH_PROMISE: Final = 0x5
PING: Final = 0x6
GOAWAY: Final = 0x7
WINDOW_UPDATE: Final = 0x8
CONTINUATION: Final = 0x9

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

FRAME_HEADER_BYTES: Final = 9
MAX_FRAME_BYTES: Final = 16384
"""The largest HTTP/2 frame payload that the server accepts. This is the protocol's default
SETTINGS_MAX_FRAME_SIZE, which the server never raises.
"""

DEFAULT_WINDOW_BYTES: Final = 65535
"""The initial HTTP/2 flow-control window of a stream and of a connection (RFC 9113 section
6.9.2).
"""

MAX_WINDOW_BYTES: Final = 2**31 - 1
MAX_STREAM_ID: Final = 2**31 - 1

unpack_setting: Final = Struct(">HI").iter_unpack
pack_u32: Final = Struct(">I").pack
_pack_two_u32: Final = Struct(">II").pack
_pack_frame_header: Final = Struct(">HBBBI").pack
_pack_setting: Final = Struct(">HI").pack


class Setting(IntEnum):
    """Identifiers of the parameters in an HTTP/2 SETTINGS frame (RFC 9113 section 6.5.2)."""

    HEADER_TABLE_SIZE = 0x1
    ENABLE_PUSH = 0x2
    MAX_CONCURRENT_STREAMS = 0x3
    INITIAL_WINDOW_SIZE = 0x4
    MAX_FRAME_SIZE = 0x5
    MAX_HEADER_LIST_SIZE = 0x6


class ErrorCode(IntEnum):
    """Error codes of RST_STREAM and GOAWAY frames (RFC 9113 section 7)."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


class Http2ConnectionError(Exception):
    """A connection error (RFC 9113 section 5.4.1): send GOAWAY with `code`, then close."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason


class Http2StreamError(Exception):
    """A stream error (RFC 9113 section 5.4.2): send RST_STREAM with `code`. The connection stays
    open.
    """

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def read_u32(data: bytes, position: int) -> int:
    """Reads a big-endian 32-bit integer. When compiled, this is ten times faster than `Struct`."""
    return (
        data[position] << 24
        | data[position + 1] << 16
        | data[position + 2] << 8
        | data[position + 3]
    )


def encode_frame(frame_type: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Encodes a complete frame. The payload must fit the peer's maximum frame size."""
    size = len(payload)
    return _pack_frame_header(size >> 8, size & 0xFF, frame_type, flags, stream_id) + payload


def encode_frame_header(size: int, frame_type: int, flags: int, stream_id: int) -> bytes:
    """Encodes the 9-byte header of a frame with a payload of `size` bytes."""
    return _pack_frame_header(size >> 8, size & 0xFF, frame_type, flags, stream_id)


def encode_settings(values: dict[Setting, int]) -> bytes:
    """Encodes a SETTINGS frame."""
    return encode_frame(SETTINGS, 0, 0, b"".join(_pack_setting(*item) for item in values.items()))


def encode_window_update(stream_id: int, increment: int) -> bytes:
    """Encodes a WINDOW_UPDATE frame. Stream ID 0 means the whole connection."""
    return encode_frame(WINDOW_UPDATE, 0, stream_id, pack_u32(increment))


def encode_rst_stream(stream_id: int, code: ErrorCode) -> bytes:
    """Encodes an RST_STREAM frame."""
    return encode_frame(RST_STREAM, 0, stream_id, pack_u32(code))


def encode_goaway(last_stream: int, code: ErrorCode, debug: bytes = b"") -> bytes:
    """Encodes a GOAWAY frame. Streams above `last_stream` were not and will not be processed."""
    return encode_frame(GOAWAY, 0, 0, _pack_two_u32(last_stream, code) + debug)


def strip_padding(payload: bytes) -> bytes:
    """Strips the padding from a PADDED frame's payload (RFC 9113 section 6.1).

    Raises Http2ConnectionError if the padding is invalid.
    """
    if not payload:
        raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "padded frame without a pad length")
    if payload[0] >= len(payload):
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "padding longer than the frame")
    return payload[1 : len(payload) - payload[0]]

"""Decodes HPACK header blocks (RFC 7541), and caches which gRPC method each block is routed to.

A connection's cache stays valid for as long as its dynamic table does not change, so a client's
repeated calls are decoded once.

grpc-go inserts a new grpc-timeout into the dynamic table with each call, so its blocks never
repeat. Such a block has indexed fields and one or two short literals, and is decoded here in a few
microseconds. Longer or rarer fields go to the `hpack` library, which shares the same table.
"""

import re
from typing import Final

from hpack import Decoder, HPACKError, OversizedHeaderListError
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.huffman_table import (
    HUFFMAN_COMPLETE,
    HUFFMAN_EMIT_SYMBOL,
    HUFFMAN_FAIL,
    HUFFMAN_TABLE,
)
from hpack.table import HeaderTable

from rusd.wire.http2.frames import ErrorCode, Http2ConnectionError
from rusd.wire.http2.router import (
    FIELD_OVERHEAD_BYTES,
    TIMEOUT_HEADER,
    HeaderField,
    Router,
    RouteResult,
    with_timeout,
)
from rusd.wire.limits import ServerLimits

_STATIC_TABLE: Final = HeaderTable.STATIC_TABLE
_FIRST_DYNAMIC_INDEX: Final = len(_STATIC_TABLE) + 1

_huffman_encoder = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
_ENCODED_TIMEOUT_NAMES: Final = tuple(
    bytes((flag | len(name),)) + name
    for flag, name in ((0, TIMEOUT_HEADER), (0x80, _huffman_encoder.encode(TIMEOUT_HEADER)))
)
"""The two HPACK encodings of the header name `grpc-timeout`: plain and Huffman-coded."""

_INDEXED_FIELD_BYTES = bytes(range(0x81, 0xFF))
"""All byte values that are, on their own, a complete HPACK indexed header field: a one-byte
reference to a table entry (RFC 7541 section 6.1).
"""
_match_only_indexed_fields = re.compile(rb"[\x81-\xfe]*").fullmatch


# Byte values available as IDs of dynamic entries. 0x81 to 0xbd denote the static table.
_DYNAMIC_ENTRY_IDS: Final = bytes(byte for byte in range(255) if not 0x81 <= byte <= 0xBD)
_STATIC_ENTRY_IDS: Final = bytes(range(0xBE))
_UNUSED_ENTRY_IDS: Final = b"\xff" * 66
_MAX_ONE_BYTE_ENTRIES: Final = 65  # dynamic entries that a one-byte index reaches: 62 to 126


class _CachingHeaderTable(HeaderTable):
    """HPACK's dynamic table, with caches of the header blocks that were decoded against it.

    Each insertion shifts the indexes of all entries, so indexes cannot be cache keys. Instead each
    entry gets a stable one-byte ID. `entry_ids` translates one-byte indexes to these IDs, so a run
    of indexes yields the same key for as long as it refers to the same entries.

    An ID is reused after 194 insertions, and a one-byte index can address the 65 newest entries.
    The caches keyed by IDs are therefore cleared every 97 insertions, before a key could become
    ambiguous.
    """

    def __init__(self) -> None:
        super().__init__()
        self.version = 0
        self.route_cache: dict[bytes, RouteResult] = {}
        self.prefix_cache: dict[bytes, list[HeaderField]] = {}
        """The decoded header fields that start a header block, before its first literal field
        (normally grpc-timeout). The key is the stable IDs of the HPACK table entries that they
        refer to.
        """
        self.route_cache_without_timeout: dict[bytes, RouteResult] = {}
        """Cached routing results for header blocks that differ only in their grpc-timeout. The key
        is the stable IDs of the HPACK table entries that the other fields refer to.
        """
        self._newest_entry_ids = b""
        self._id_counter = 0
        self.entry_ids = _STATIC_ENTRY_IDS + _UNUSED_ENTRY_IDS

    def add(self, name: bytes, value: bytes) -> None:
        """Inserts a header field into the HPACK dynamic table, evicting old entries as needed (RFC
        7541 section 4.4). This override is three times faster than the `hpack` library's method.
        """
        entries = self.dynamic_entries
        size = self._current_size + len(name) + len(value) + FIELD_OVERHEAD_BYTES
        entries.appendleft((name, value))
        while size > self._maxsize:
            old_name, old_value = entries.pop()
            size -= len(old_name) + len(old_value) + FIELD_OVERHEAD_BYTES
        self._current_size = size
        self.version += 1
        number = self._id_counter = (self._id_counter + 1) % 194
        if number % 97 == 0:
            self.clear_id_caches()
        self._newest_entry_ids = _DYNAMIC_ENTRY_IDS[number : number + 1] + self._newest_entry_ids
        self.reindex()

    def clear_id_caches(self) -> None:
        """Clears `prefix_cache` and `route_cache_without_timeout`. Their keys are one-byte IDs of
        HPACK table entries, so they must be cleared before an ID is reused.
        """
        self.version += 1
        self.prefix_cache.clear()
        self.route_cache_without_timeout.clear()

    def reindex(self) -> None:
        """Updates the caches after the HPACK dynamic table has changed, which shifts its indexes.
        Rebuilds the map from index to stable entry ID (`entry_ids`), and clears `route_cache`.
        """
        self._newest_entry_ids = self._newest_entry_ids[
            : min(len(self.dynamic_entries), _MAX_ONE_BYTE_ENTRIES)
        ]
        self.entry_ids = _STATIC_ENTRY_IDS + (self._newest_entry_ids + _UNUSED_ENTRY_IDS)[:66]
        if self.route_cache:
            self.route_cache.clear()


class HeaderDecoder:
    """Decodes one connection's HPACK header blocks, and resolves each request to its gRPC method.
    Results are cached, because clients repeat the same headers.
    """

    MAX_CACHED_BLOCKS: Final = 256

    def __init__(self, router: Router, limits: ServerLimits) -> None:
        self._router = router
        self._table = _CachingHeaderTable()
        # A header list over the limit is still decoded, to keep the dynamic table in sync, and its
        # request is rejected. At twice the limit the connection is closed, since no ordinary
        # client sends that much.
        self._decoder = Decoder(max_header_list_size=2 * limits.max_header_bytes)
        self._decoder.header_table = self._table
        self.route_cache = self._table.route_cache
        """The routing result (gRPC method or rejection) of each recently seen HPACK header block.
        The dict is cleared in place whenever HPACK's dynamic table changes.
        """

    def decode(self, block: bytes) -> RouteResult:
        """Decodes a request's HPACK header block, and returns the method that it calls or the error
        response that rejects it. Raises Http2ConnectionError if the block is invalid.
        """
        table = self._table
        prefix_length = len(block) - len(block.lstrip(_INDEXED_FIELD_BYTES))
        prefix = block[:prefix_length].translate(table.entry_ids)
        leading_fields = table.prefix_cache.get(prefix)
        if leading_fields is not None:
            literal = self._parse_timeout_literal(block, prefix_length)
            if literal is not None:
                return self._decode_with_timeout(block, prefix, leading_fields, *literal)
        version = table.version
        fields = self.decode_fields(block)
        if len(table.prefix_cache) < self.MAX_CACHED_BLOCKS and prefix_length < len(block):
            table.prefix_cache[prefix] = fields[:prefix_length]
        timeout = None
        for index, (name, value) in enumerate(fields):
            if name == TIMEOUT_HEADER:
                timeout = value
                del fields[index]
                break
        route = self._router.route(fields)
        if timeout is not None:
            route = with_timeout(route, timeout)
        if (
            table.version == version
            and len(self.route_cache) < self.MAX_CACHED_BLOCKS
            and len(block) <= 1024
        ):
            self.route_cache[block] = route
        return route

    def _parse_timeout_literal(self, block: bytes, start: int) -> tuple[bytes, int, int] | None:
        """Parses a literal grpc-timeout field at offset `start` of an HPACK header block.

        Returns the value, the end offset, and whether the field must be added to the dynamic table.
        Returns None if it is another field, or if anything but one-byte indexed fields follows it.
        """
        try:
            byte = block[start]
            mask = 0x3F if byte & 0x40 else 0x0F
            index = byte & mask
            start += 1
            if not index:
                for name in _ENCODED_TIMEOUT_NAMES:
                    if block.startswith(name, start):
                        start += len(name)
                        break
                else:
                    return None
            else:
                if index == mask:
                    index += block[start]
                    start += 1
                if (
                    byte & 0x60 == 0x20
                    or index < _FIRST_DYNAMIC_INDEX
                    or index >= mask + 0x80
                    or self._table.dynamic_entries[index - _FIRST_DYNAMIC_INDEX][0]
                    != TIMEOUT_HEADER
                ):
                    return None
            value, end = _read_short_string(block, start)
        except (IndexError, HPACKError):
            return None
        if not _match_only_indexed_fields(block, end):
            return None
        return value, end, byte & 0x40

    def _decode_with_timeout(
        self,
        block: bytes,
        prefix: bytes,
        leading_fields: list[HeaderField],
        value: bytes,
        end: int,
        insert: int,
    ) -> RouteResult:
        table = self._table
        if insert:
            table.add(TIMEOUT_HEADER, value)
        after = block[end:]
        key = prefix + b"\xff" + after.translate(table.entry_ids)
        route = table.route_cache_without_timeout.get(key)
        if route is None:
            route = self._router.route(leading_fields + self.decode_fields(after))
            if len(table.route_cache_without_timeout) < self.MAX_CACHED_BLOCKS:
                table.route_cache_without_timeout[key] = route
        return with_timeout(route, value)

    def decode_fields(self, block: bytes) -> list[HeaderField]:
        """Decodes an HPACK header block into (name, value) pairs. Raises Http2ConnectionError if it
        is invalid.

        Common short fields are decoded here for speed. At the first field with a large index or
        length, the `hpack` library takes over for the rest of the block.
        """
        table = self._table
        dynamic = self._table.dynamic_entries
        fields: list[HeaderField] = []
        position = 0
        try:
            while position < len(block):
                byte = block[position]
                if byte >= 0x80:  # indexed field
                    index = byte & 0x7F
                    size = 1
                    if index == 0x7F:
                        index += block[position + 1]
                        size = 2
                    if not 0 < index < 0x7F + 0x80:
                        break
                    fields.append(
                        dynamic[index - _FIRST_DYNAMIC_INDEX]
                        if index >= _FIRST_DYNAMIC_INDEX
                        else _STATIC_TABLE[index - 1]
                    )
                    position += size
                    continue
                if byte & 0x60 == 0x20:  # table size update
                    break
                mask = 0x3F if byte & 0x40 else 0x0F
                index = byte & mask
                start = position + 1
                if index == mask:
                    index += block[start]
                    if block[start] & 0x80:
                        break
                    start += 1
                if not index:
                    name, start = _read_short_string(block, start)
                elif index >= _FIRST_DYNAMIC_INDEX:
                    name = dynamic[index - _FIRST_DYNAMIC_INDEX][0]
                else:
                    name = _STATIC_TABLE[index - 1][0]
                value, position_after = _read_short_string(block, start)
                if byte & 0x40:
                    table.add(name, value)
                fields.append((name, value))
                position = position_after
        except (IndexError, HPACKError):
            pass  # the library hits the same error below and describes it
        if position < len(block):
            if block[position] & 0xE0 == 0x20:
                if position:
                    text = "table size update inside a header block"
                    raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, text)
                table.clear_id_caches()
            fields += self._decode_with_library(block[position:])
            table.reindex()
        return fields

    def _decode_with_library(self, block: bytes) -> list[HeaderField]:
        try:
            # Plain tuples: hpack's are a Python class.
            return [(name, value) for name, value in self._decoder.decode(block, raw=True)]
        except OversizedHeaderListError:
            raise Http2ConnectionError(
                ErrorCode.ENHANCE_YOUR_CALM, "header list far over the limit"
            ) from None
        except (HPACKError, IndexError, ValueError) as error:
            text = f"bad header block: {error}"
            raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, text) from None


def _read_short_string(block: bytes, position: int) -> tuple[bytes, int]:
    """Decodes the HPACK string literal at `position`, and returns it with its end offset.

    Raises IndexError if it is truncated or its length does not fit in one byte.
    """
    length = block[position]
    start = position + 1
    end = start + (length & 0x7F)
    if length & 0x7F == 0x7F or end > len(block):
        raise IndexError
    value = block[start:end]
    return (_huffman_decode(value) if length & 0x80 else value), end


_huffman_transitions: Final[dict[int, tuple[int, int, bytes]]] = {}


def _huffman_step(state: int, byte: int) -> tuple[int, int, bytes]:
    """Advances the Huffman decoder by one byte. Returns its new state, its flags and the decoded
    symbols.
    """
    symbols = bytearray()
    flags = 0
    for nibble in (byte >> 4, byte & 0xF):
        state, flags, symbol = HUFFMAN_TABLE[state * 16 + nibble]
        if flags & HUFFMAN_FAIL:
            raise HPACKError("invalid Huffman string")
        if flags & HUFFMAN_EMIT_SYMBOL:
            symbols.append(symbol)
    return state << 8, flags, bytes(symbols)


def _huffman_decode(data: bytes) -> bytes:
    """Decodes a Huffman-coded string, using cached per-byte transitions. Raises HPACKError."""
    state = 0
    flags = HUFFMAN_COMPLETE
    decoded = b""
    for byte in data:
        step = _huffman_transitions.get(state | byte)
        if step is None:
            step = _huffman_transitions[state | byte] = _huffman_step(state >> 8, byte)
        state, flags, symbols = step
        decoded += symbols
    if not flags & HUFFMAN_COMPLETE:
        raise HPACKError("incomplete Huffman string")
    return decoded

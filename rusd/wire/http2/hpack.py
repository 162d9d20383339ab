"""Decodes HPACK header blocks (RFC 7541), and caches which gRPC method each block is routed to.

A connection's cache stays valid for as long as its dynamic table does not change, so a client's
repeated calls are decoded once.

grpc-go inserts a new grpc-timeout into the dynamic table with each call, so its blocks never
repeat. Such a block has indexed fields and one or two short literals, and is decoded here in a few
microseconds. Longer or rarer fields go to the `hpack` library, which shares the same table.
"""

from typing import Final

from hpack import Decoder, HPACKError, OversizedHeaderListError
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
    header_list_bytes,
    with_timeout,
)
from rusd.wire.limits import ServerLimits

_STATIC_TABLE: Final = HeaderTable.STATIC_TABLE
_FIRST_DYNAMIC_INDEX: Final = len(_STATIC_TABLE) + 1

_MAX_CACHE_BYTES: Final = 16 << 10
"""The size of the blocks and header lists that one connection caches: about 35 ordinary calls."""


class _CachingHeaderTable(HeaderTable):
    """HPACK's dynamic table, with the routes of the blocks that were decoded since it changed."""

    def __init__(self) -> None:
        super().__init__()
        self.version = 0
        self.route_cache: dict[bytes, RouteResult] = {}
        self._cache_bytes = 0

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
        self.invalidate()

    def invalidate(self) -> None:
        """Empties the cache. Call it whenever an index may refer to another entry than before."""
        self.version += 1
        if self._cache_bytes:
            self._cache_bytes = 0
            self.route_cache.clear()

    def cache_route(self, block: bytes, route: RouteResult, size_bytes: int) -> None:
        """Caches the route of a block that has left the table unchanged."""
        if self._cache_bytes + size_bytes > _MAX_CACHE_BYTES:
            self.invalidate()
        if size_bytes <= _MAX_CACHE_BYTES:
            self._cache_bytes += size_bytes
            self.route_cache[block] = route


class HeaderDecoder:
    """Decodes one connection's HPACK header blocks, and resolves each request to its gRPC method.
    Results are cached, because clients repeat the same headers.
    """

    def __init__(self, router: Router, limits: ServerLimits) -> None:
        self._router = router
        self._table = _CachingHeaderTable()
        # A header list over the limit is still decoded, to keep the dynamic table in sync, and its
        # request is rejected. At twice the limit the connection is closed, since no ordinary
        # client sends that much.
        self._max_list_bytes = 2 * limits.max_header_bytes
        self._decoder = Decoder()
        self._decoder.header_table = self._table
        self.route_cache = self._table.route_cache
        """The routing result of each recently seen HPACK header block that was not rejected.
        The dict is cleared in place whenever HPACK's dynamic table changes.
        """

    def decode(self, block: bytes) -> RouteResult:
        """Decodes a request's HPACK header block, and returns the method that it calls or the error
        response that rejects it. Raises Http2ConnectionError if the block is invalid.
        """
        table = self._table
        version = table.version
        fields = self.decode_fields(block)
        timeout = None
        for index, (name, value) in enumerate(fields):
            if name == TIMEOUT_HEADER:
                timeout = value
                del fields[index]
                break
        route = self._router.route(fields)
        if timeout is not None:
            route = with_timeout(route, timeout)
        if table.version == version and route[3] is None:  # by position, which is faster
            table.cache_route(block, route, len(block) + header_list_bytes(fields))
        return route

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
        free_bytes = self._max_list_bytes
        try:
            while position < len(block) and free_bytes >= 0:
                byte = block[position]
                if byte >= 0x80:  # indexed field
                    index = byte & 0x7F
                    size = 1
                    if index == 0x7F:
                        index += block[position + 1]
                        size = 2
                    if not 0 < index < 0x7F + 0x80:
                        break
                    field = (
                        dynamic[index - _FIRST_DYNAMIC_INDEX]
                        if index >= _FIRST_DYNAMIC_INDEX
                        else _STATIC_TABLE[index - 1]
                    )
                    fields.append(field)
                    free_bytes -= len(field[0]) + len(field[1]) + FIELD_OVERHEAD_BYTES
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
                free_bytes -= len(name) + len(value) + FIELD_OVERHEAD_BYTES
                position = position_after
        except (IndexError, HPACKError):
            pass  # the library hits the same error below and describes it
        if position < len(block):
            if block[position] & 0xE0 == 0x20:
                if position:
                    text = "table size update inside a header block"
                    raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, text)
                table.invalidate()
            self._decoder.max_header_list_size = free_bytes
            fields += self._decode_with_library(block[position:])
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

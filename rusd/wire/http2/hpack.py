"""Decodes HPACK header blocks (RFC 7541), and caches the results.

Each connection caches the route of a header block for as long as the dynamic table does not change,
so a client's repeated calls are decoded once.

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

from rusd.wire.http2.frames import ConnectionFault, ErrorCode
from rusd.wire.http2.router import FIELD_OVERHEAD, TIMEOUT, Field, Opening, Router, timed
from rusd.wire.limits import Limits

_STATIC: Final = HeaderTable.STATIC_TABLE
_FIRST_DYNAMIC: Final = len(_STATIC) + 1

_huffman = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
_TIMEOUT_NAMES: Final = tuple(
    bytes((flag | len(name),)) + name
    for flag, name in ((0, TIMEOUT), (0x80, _huffman.encode(TIMEOUT)))
)
"""The name `grpc-timeout` as a string literal, plain and Huffman-coded."""

_INDEXED = bytes(range(0x81, 0xFF))
"""The bytes that each encode a complete indexed header field (RFC 7541 section 6.1)."""
_all_indexed = re.compile(rb"[\x81-\xfe]*").fullmatch


# Byte values available as IDs of dynamic entries. 0x81 to 0xbd denote the static table.
_NUMBERS: Final = bytes(byte for byte in range(255) if not 0x81 <= byte <= 0xBD)
_STATIC_NUMBERS: Final = bytes(range(0xBE))
_NO_ENTRY: Final = b"\xff" * 66
_ADDRESSABLE: Final = 65  # dynamic entries that a one-byte index reaches: 62 to 126


class _Table(HeaderTable):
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
        self.changes = 0
        self.known: dict[bytes, Opening] = {}
        self.prefixes: dict[bytes, list[Field]] = {}
        """Cache of the header fields that precede a grpc-timeout, keyed by their entry IDs."""
        self.templates: dict[bytes, Opening] = {}
        """Cache of the routes of header blocks, ignoring their grpc-timeout, keyed by entry IDs."""
        self._recent = b""
        self._next = 0
        self.numbers = _STATIC_NUMBERS + _NO_ENTRY

    def add(self, name: bytes, value: bytes) -> None:
        """Inserts an entry (RFC 7541 section 4.4). This is three times faster than the inherited
        method.
        """
        entries = self.dynamic_entries
        size = self._current_size + len(name) + len(value) + FIELD_OVERHEAD
        entries.appendleft((name, value))
        while size > self._maxsize:
            old_name, old_value = entries.pop()
            size -= len(old_name) + len(old_value) + FIELD_OVERHEAD
        self._current_size = size
        self.changes += 1
        number = self._next = (self._next + 1) % 194
        if number % 97 == 0:
            self.forget()
        self._recent = _NUMBERS[number : number + 1] + self._recent
        self.settle()

    def forget(self) -> None:
        """Clears the caches that are keyed by entry IDs."""
        self.changes += 1
        self.prefixes.clear()
        self.templates.clear()

    def settle(self) -> None:
        """Rebuilds `entry_ids` and clears `route_cache`, because the table's indexes have
        shifted.
        """
        self._recent = self._recent[: min(len(self.dynamic_entries), _ADDRESSABLE)]
        self.numbers = _STATIC_NUMBERS + (self._recent + _NO_ENTRY)[:66]
        if self.known:
            self.known.clear()


class HeaderDecoder:
    """Decodes and routes the header blocks of one connection, caching repeated blocks."""

    KNOWN_BLOCKS: Final = 256

    def __init__(self, router: Router, limits: Limits) -> None:
        self._router = router
        self._table = _Table()
        # A header list over the limit is still decoded, to keep the dynamic table in sync, and its
        # request is rejected. At four times the limit the connection is closed, since no ordinary
        # client sends that much.
        self._decoder = Decoder(max_header_list_size=4 * limits.max_header_list_bytes)
        self._decoder.header_table = self._table
        self.known = self._table.known
        """Cached routes by encoded header block. The dict is cleared in place when the table
        changes.
        """

    def decode(self, block: bytes) -> Opening:
        """Decodes a request's header block and returns its route. Raises Http2ConnectionError."""
        table = self._table
        cut = len(block) - len(block.lstrip(_INDEXED))
        prefix = block[:cut].translate(table.numbers)
        before = table.prefixes.get(prefix)
        if before is not None:
            literal = self._timeout_literal(block, cut)
            if literal is not None:
                return self._decode_timed(block, prefix, before, *literal)
        changes = table.changes
        fields = self.fields(block)
        if len(table.prefixes) < self.KNOWN_BLOCKS and cut < len(block):
            table.prefixes[prefix] = fields[:cut]
        timeout = None
        for index, (name, value) in enumerate(fields):
            if name == TIMEOUT:
                timeout = value
                del fields[index]
                break
        opening = self._router.open(fields)
        if timeout is not None:
            opening = timed(opening, timeout)
        if table.changes == changes and len(self.known) < self.KNOWN_BLOCKS and len(block) <= 1024:
            self.known[block] = opening
        return opening

    def _timeout_literal(self, block: bytes, start: int) -> tuple[bytes, int, int] | None:
        """Parses a literal grpc-timeout field at `start`, or returns None for any other field.

        Returns the value, the end offset, and whether the field must be added to the dynamic table.
        """
        try:
            byte = block[start]
            mask = 0x3F if byte & 0x40 else 0x0F
            index = byte & mask
            start += 1
            if not index:
                for name in _TIMEOUT_NAMES:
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
                    or index < _FIRST_DYNAMIC
                    or index >= mask + 0x80
                    or self._table.dynamic_entries[index - _FIRST_DYNAMIC][0] != TIMEOUT
                ):
                    return None
            value, end = _short_string(block, start)
        except (IndexError, HPACKError):
            return None
        if not _all_indexed(block, end):
            return None
        return value, end, byte & 0x40

    def _decode_timed(
        self, block: bytes, prefix: bytes, before: list[Field], value: bytes, end: int, insert: int
    ) -> Opening:
        table = self._table
        if insert:
            table.add(TIMEOUT, value)
        after = block[end:]
        key = prefix + b"\xff" + after.translate(table.numbers)
        opening = table.templates.get(key)
        if opening is None:
            opening = self._router.open(before + self.fields(after))
            if len(table.templates) < self.KNOWN_BLOCKS:
                table.templates[key] = opening
        return timed(opening, value)

    def fields(self, block: bytes) -> list[Field]:
        """Decodes any header block into its fields. Raises Http2ConnectionError if it is invalid.

        From the first field that needs a long integer, the `hpack` library decodes the rest of the
        block.
        """
        table, dynamic = self._table, self._table.dynamic_entries
        fields: list[Field] = []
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
                        dynamic[index - _FIRST_DYNAMIC]
                        if index >= _FIRST_DYNAMIC
                        else _STATIC[index - 1]
                    )
                    position += size
                    continue
                if byte & 0x60 == 0x20:  # table size update
                    break
                mask = 0x3F if byte & 0x40 else 0x0F
                index, start = byte & mask, position + 1
                if index == mask:
                    index += block[start]
                    if block[start] & 0x80:
                        break
                    start += 1
                if not index:
                    name, start = _short_string(block, start)
                elif index >= _FIRST_DYNAMIC:
                    name = dynamic[index - _FIRST_DYNAMIC][0]
                else:
                    name = _STATIC[index - 1][0]
                value, position_after = _short_string(block, start)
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
                    raise ConnectionFault(ErrorCode.COMPRESSION_ERROR, text)
                table.forget()
            fields += self._rest(block[position:])
            table.settle()
        return fields

    def _rest(self, block: bytes) -> list[Field]:
        try:
            # Plain tuples: hpack's are a Python class.
            return [(name, value) for name, value in self._decoder.decode(block, raw=True)]
        except OversizedHeaderListError:
            raise ConnectionFault(
                ErrorCode.ENHANCE_YOUR_CALM, "header list far over the limit"
            ) from None
        except (HPACKError, IndexError, ValueError) as error:
            text = f"bad header block: {error}"
            raise ConnectionFault(ErrorCode.COMPRESSION_ERROR, text) from None


def _short_string(block: bytes, position: int) -> tuple[bytes, int]:
    """Returns the string literal at `position` and its end offset.

    Raises IndexError if it is truncated or its length does not fit in one byte.
    """
    length = block[position]
    start = position + 1
    end = start + (length & 0x7F)
    if length & 0x7F == 0x7F or end > len(block):
        raise IndexError
    value = block[start:end]
    return (_huffman_decoded(value) if length & 0x80 else value), end


_huffman_steps: Final[dict[int, tuple[int, int, bytes]]] = {}


def _huffman_step(state: int, byte: int) -> tuple[int, int, bytes]:
    """Advances the Huffman decoder by one byte. Returns its new state, its flags and the decoded
    symbols.
    """
    symbols = bytearray()
    flags = 0
    for half in (byte >> 4, byte & 0xF):
        state, flags, symbol = HUFFMAN_TABLE[state * 16 + half]
        if flags & HUFFMAN_FAIL:
            raise HPACKError("invalid Huffman string")
        if flags & HUFFMAN_EMIT_SYMBOL:
            symbols.append(symbol)
    return state << 8, flags, bytes(symbols)


def _huffman_decoded(data: bytes) -> bytes:
    """Decodes a Huffman-coded string, using cached per-byte transitions. Raises HPACKError."""
    state = 0
    flags = HUFFMAN_COMPLETE
    decoded = b""
    for byte in data:
        step = _huffman_steps.get(state | byte)
        if step is None:
            step = _huffman_steps[state | byte] = _huffman_step(state >> 8, byte)
        state, flags, symbols = step
        decoded += symbols
    if not flags & HUFFMAN_COMPLETE:
        raise HPACKError("incomplete Huffman string")
    return decoded

"""HPACK, the compression of header blocks (RFC 7541), with caches of decoded blocks.

A connection remembers the opening of a block while the dynamic table does not change, so the same
call of the same client is decoded once.

grpc-go sends a new grpc-timeout with each call, inserted into the dynamic table, so its blocks
never repeat. Such a block has indexed fields and one or two short literals, and is decoded here in
a few microseconds. Longer or rarer fields go to the `hpack` library, which uses the same table.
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
"""Each of these bytes is a whole field: an index into the table (RFC 7541 section 6.1)."""
_all_indexed = re.compile(rb"[\x81-\xfe]*").fullmatch


# Bytes that serve as numbers of dynamic entries. 0x81 to 0xbd stand for the static table.
_NUMBERS: Final = bytes(byte for byte in range(255) if not 0x81 <= byte <= 0xBD)
_STATIC_NUMBERS: Final = bytes(range(0xBE))
_NO_ENTRY: Final = b"\xff" * 66
_ADDRESSABLE: Final = 65  # dynamic entries that a one-byte index reaches: 62 to 126


class _Table(HeaderTable):
    """HPACK's dynamic table, and caches of the header blocks that were decoded with it.

    Each insertion shifts the indexes of all entries, so indexes cannot be keys of a cache. Instead
    each entry has a number of one byte, which stays the same. `numbers` translates one-byte indexes
    to these numbers: a run of indexes gives the same key as long as it means the same entries.

    A number is used again after 194 insertions, and an index reaches 65 entries back. So the caches
    with such keys are cleared every 97 insertions, before a key could mean other entries.
    """

    def __init__(self) -> None:
        super().__init__()
        self.changes = 0
        self.known: dict[bytes, Opening] = {}
        self.prefixes: dict[bytes, list[Field]] = {}
        """The fields before a grpc-timeout, by the numbers of their entries."""
        self.templates: dict[bytes, Opening] = {}
        """The opening of a block without its grpc-timeout, by the numbers of its entries."""
        self._recent = b""
        self._next = 0
        self.numbers = _STATIC_NUMBERS + _NO_ENTRY

    def add(self, name: bytes, value: bytes) -> None:
        """Insert an entry (RFC 7541 section 4.4). hpack's own takes three times as long."""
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
        """Clear the caches whose keys are numbers of entries."""
        self.changes += 1
        self.prefixes.clear()
        self.templates.clear()

    def settle(self) -> None:
        """Update `numbers` and clear `known`: an index may mean another entry now."""
        self._recent = self._recent[: min(len(self.dynamic_entries), _ADDRESSABLE)]
        self.numbers = _STATIC_NUMBERS + (self._recent + _NO_ENTRY)[:66]
        if self.known:
            self.known.clear()


class HeaderDecoder:
    """Decodes the header blocks of one connection, and remembers blocks that come again."""

    KNOWN_BLOCKS: Final = 256

    def __init__(self, router: Router, limits: Limits) -> None:
        self._router = router
        self._table = _Table()
        # Beyond the limit the request is refused, and the table stays in step. Beyond four times
        # the limit the connection ends: no ordinary client sends such a list.
        self._decoder = Decoder(max_header_list_size=4 * limits.max_header_list_bytes)
        self._decoder.header_table = self._table
        self.known = self._table.known
        """Openings by header block. Always the same dict; cleared when the table changes."""

    def decode(self, block: bytes) -> Opening:
        """The opening that a request's header block asks for; raises ConnectionFault."""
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
        """The value of a literal grpc-timeout at `start`, its end, and whether to insert it; None
        for any other field.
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
        """The fields of any header block; raises ConnectionFault. From the first field without
        short integers on, `hpack` decodes it, with the same table.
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
            pass  # hpack finds the same fault at the same place, and names it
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
    """The string literal at `position`, and its end; IndexError when it is long or cut short."""
    length = block[position]
    start = position + 1
    end = start + (length & 0x7F)
    if length & 0x7F == 0x7F or end > len(block):
        raise IndexError
    value = block[start:end]
    return (_huffman_decoded(value) if length & 0x80 else value), end


_huffman_steps: Final[dict[int, tuple[int, int, bytes]]] = {}


def _huffman_step(state: int, byte: int) -> tuple[int, int, bytes]:
    """The decoder's next state, its flags and the symbols after one more byte."""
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
    """A Huffman-coded string, a byte at a time, by remembered steps; raises HPACKError."""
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

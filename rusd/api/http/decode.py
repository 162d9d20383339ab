"""Parses JSON into protobuf messages, as strictly as etcd's gateway.

protobuf's `json_format` accepts values that etcd rejects: invalid base64, a list for a message, and
`true` for an enum.
"""

import json
import re
from base64 import b64decode
from binascii import Error as Base64Error
from collections.abc import Callable
from decimal import Decimal
from functools import cache
from typing import Any, Final, NoReturn, Self

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from rusd.pb.fields import is_repeated


class BadJsonError(Exception):
    """A request body is not valid JSON, or does not match the request's message type."""


class JsonLimitError(BadJsonError):
    """A request has more values than can be parsed in one step."""


class IncompleteJsonError(BadJsonError):
    """A request body ends between two tokens of a request, of which `text` is the beginning."""

    def __init__(self, reason: str, text: bytes) -> None:
        super().__init__(reason)
        self.text = text


class _JsonObject(list[tuple[str, Any]]):
    """A JSON object as a list of (name, value) pairs, which preserves duplicate names."""


class _JsonNumber(str):
    """A JSON float or very long integer, kept as text so that it loses no precision."""

    __slots__ = ()


def _reject_constant(name: str) -> NoReturn:
    """Rejects NaN and Infinity, which Python's `json` accepts although they are not JSON."""
    raise BadJsonError(f"unexpected {name}")


_decoder: Final = json.JSONDecoder(
    # The lambda is deliberate. The C parser holds the GIL except while it runs Python code, so
    # without a Python hook, a long parse on a thread would block the event loop.
    object_pairs_hook=lambda pairs: _JsonObject(pairs),
    parse_int=lambda text: int(text) if len(text) < 20 else _JsonNumber(text),
    parse_float=_JsonNumber,
    parse_constant=_reject_constant,
)
_MAX_NESTING_DEPTH: Final = 147
"""The maximum nesting depth of JSON objects and lists in a request. It allows a put inside 49
nested transactions.

protobuf parses at most 100 levels of nested messages, and a response has one level more than its
request.
"""
_COMMAS_PER_TXN_OP: Final = 512
"""A request may have this many commas for each of --max-txn-ops, as a cheap limit on its number of
values. That covers every transaction that `has_too_many_fields` accepts, with all fields written.

Python's `json` cannot yield, and needs 25 bytes of memory for each byte of a list of empty objects.
"""
_DEFAULT_MAX_TXN_OPS: Final = 128
_match_whitespace: Final = re.compile(rb"[ \t\r\n]*").match
_find_strings_and_brackets: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[][{}]').finditer
_DEPTH_CHANGES: Final = {b"{": 1, b"[": 1, b"}": -1, b"]": -1}


class PartialRequest:
    """The first lines of a request. It counts their brackets, so that they need not be parsed
    again until the request is complete. A JSON string cannot span lines.
    """

    def __init__(self, beginning: bytes) -> None:
        self.text = bytearray()
        self._depth = 0
        self.add_line(beginning)

    def add_line(self, line: bytes) -> bool:
        """Appends a line to `text`, and returns whether the request ends in it."""
        self.text += line
        self.text += b"\n"
        for token in _find_strings_and_brackets(line):
            self._depth += _DEPTH_CHANGES.get(token[0], 0)
            if self._depth <= 0:
                return True
        return False


class RequestDecoder:
    """Iterates over the JSON requests in a body, as serialized protobuf. Raises `BadJsonError`.

    Between two requests it holds only the body, which its connection counts towards the memory
    budget. As text, the body could be four times as large.
    """

    def __init__(
        self, descriptor: Descriptor, body: bytes, max_txn_ops: int = _DEFAULT_MAX_TXN_OPS
    ) -> None:
        self._descriptor = descriptor
        self._body = body
        self._max_commas = _COMMAS_PER_TXN_OP * max(max_txn_ops, _DEFAULT_MAX_TXN_OPS)
        self._position = 0
        self._window_bytes = len(body)
        """How many bytes of the body are decoded to text to find the next request. The window grows
        until the request fits.
        """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        start = _skip_whitespace(self._body, self._position)
        if start == len(self._body):
            raise StopIteration
        while True:
            end = start + self._window_bytes
            try:
                message, size_bytes = self._decode_first(self._body[start:end])
            except BadJsonError:
                if end >= len(self._body):
                    raise
                self._window_bytes *= 4
            else:
                self._position = start + size_bytes
                self._window_bytes = 2 * size_bytes
                return message

    def _decode_first(self, window: bytes) -> tuple[bytes, int]:
        allowed = _truncate_at_comma(window, self._max_commas)
        try:
            return _decode_message(self._descriptor, allowed)
        except IncompleteJsonError:
            if len(allowed) == len(window):
                raise
            reason = f"the request has more than {self._max_commas} values: raise --max-txn-ops"
            raise JsonLimitError(reason) from None


def decode_first_request(
    descriptor: Descriptor, body: bytes, max_txn_ops: int = _DEFAULT_MAX_TXN_OPS
) -> bytes:
    """Returns the first JSON request in `body` as serialized protobuf. Raises `BadJsonError`.

    As in etcd, an empty body is an empty request.
    """
    return next(RequestDecoder(descriptor, body, max_txn_ops), b"")


def _truncate_at_comma(text: bytes, max_commas: int) -> bytes:
    """Returns the longest prefix of `text` with at most `max_commas` commas."""
    if text.count(b",") <= max_commas:
        return text
    end = -1
    for _ in range(max_commas + 1):
        end = text.index(b",", end + 1)
    return text[:end]


def _skip_whitespace(text: bytes, position: int) -> int:
    found = _match_whitespace(text, position)
    assert found is not None
    return found.end()


def _decode_message(descriptor: Descriptor, data: bytes) -> tuple[bytes, int]:
    """Returns the request with which `data` starts, and the size of its JSON in bytes."""
    text = data.decode("utf-8", "surrogateescape")
    try:
        value, end = _decoder.raw_decode(text)
        size_bytes = len(text[:end].encode())
    except json.JSONDecodeError as error:
        if error.pos == len(text):
            raise IncompleteJsonError(str(error), data) from None
        raise BadJsonError(str(error)) from None
    except UnicodeEncodeError:
        raise BadJsonError("invalid UTF-8 in string") from None
    except RecursionError:
        raise BadJsonError("exceeded max depth") from None
    message = GetMessageClass(descriptor)()
    _fill_message(message, value, 0)
    return message.SerializeToString(), size_bytes


def _fill_message(message: Message, value: object, depth: int) -> None:
    """Sets a message's fields from a JSON object. `depth` counts the enclosing objects
    and lists.
    """
    if not isinstance(value, _JsonObject):
        raise BadJsonError(f"{message.DESCRIPTOR.name} must be an object")
    if depth > _MAX_NESTING_DEPTH:
        raise BadJsonError("exceeded max depth")
    fields = _fields_by_name(message.DESCRIPTOR)
    seen = set()
    for name, json_value in value:
        field = fields.get(name)
        if field is None:
            continue
        if field.number in seen:
            raise BadJsonError(f'duplicate field "{name}"')
        seen.add(field.number)
        if json_value is None:
            continue
        oneof = field.containing_oneof
        if oneof is not None and message.WhichOneof(oneof.name) is not None:
            raise BadJsonError(f'"{name}": oneof {oneof.full_name} is already set')
        _set_field(message, field, json_value, depth + 1)


@cache
def _fields_by_name(descriptor: Descriptor) -> dict[str, FieldDescriptor]:
    return {name: field for field in descriptor.fields for name in (field.json_name, field.name)}


def _set_field(message: Message, field: FieldDescriptor, json_value: object, depth: int) -> None:
    convert = _CONVERTERS.get(field.type)
    if is_repeated(field):
        if type(json_value) is not list:
            raise _invalid_value_error(field, json_value)
        target = getattr(message, field.name)
        for element in json_value:
            if convert is None:
                _fill_message(target.add(), element, depth + 1)
            elif (value := _convert_value(convert, field, element)) is not None:
                target.append(value)
    elif convert is None:
        target = getattr(message, field.name)
        target.SetInParent()
        _fill_message(target, json_value, depth)
    elif (value := _convert_value(convert, field, json_value)) is not None:
        setattr(message, field.name, value)


def _convert_value(
    convert: Callable[[FieldDescriptor, Any], object], field: FieldDescriptor, json_value: object
) -> object:
    """Converts a JSON value to a field's type. Returns None for an unknown enum name."""
    try:
        return convert(field, json_value)
    except (ValueError, TypeError, ArithmeticError):
        raise _invalid_value_error(field, json_value) from None


def _invalid_value_error(field: FieldDescriptor, json_value: object) -> BadJsonError:
    # The error does not quote a list or an object, because repr() of a deeply nested one could
    # overflow the stack.
    shown = "a list or an object" if isinstance(json_value, list) else f"{json_value!r:.80}"
    return BadJsonError(f"invalid value for field {field.json_name}: {shown}")


# Each converter below takes a value that `json` has parsed, and returns it as the protobuf field's
# type. It raises if the value is invalid for the field, but returns None for an unknown enum name.

_match_json_number: Final = re.compile(
    r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"
).fullmatch


def _integer_converter(low: int, high: int) -> Callable[[FieldDescriptor, Any], int]:
    def convert(_field: FieldDescriptor, value: Any) -> int:
        number = value
        if isinstance(value, str):
            if not _match_json_number(value):
                raise ValueError(value)
            exact = Decimal(value)
            exponent = int(value.lower().partition("e")[2] or 0)
            # Check the magnitude before converting, because int() of 1e999999999 would compute a
            # billion digits. A 64-bit integer has at most 20 digits. etcd limits the exponent too.
            too_large = exact and max(exact.adjusted(), exponent) > 20
            if too_large or exact != exact.to_integral_value():
                raise ValueError(value)
            number = int(exact)
        if type(number) is not int or not low <= number <= high:
            raise ValueError(value)
        return number

    return convert


def _convert_bool(_field: FieldDescriptor, value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError(value)
    return value


def _convert_string(_field: FieldDescriptor, value: Any) -> str:
    if type(value) is not str:
        raise ValueError(value)
    # JSON can escape a lone surrogate, which is not valid in a protobuf string. Encoding the value
    # raises a ValueError in that case.
    value.encode()
    return value


def _convert_bytes(_field: FieldDescriptor, value: Any) -> bytes:
    """Decodes standard or URL-safe base64, padded or not. As in Go, line breaks are ignored."""
    if type(value) is not str:
        raise ValueError(value)
    url = "-" in value or "_" in value
    if url and ("+" in value or "/" in value):
        raise ValueError(value)
    digits = value.replace("\r", "").replace("\n", "")
    if len(value) % 4:
        if "=" in digits:
            raise ValueError(value)
        digits += "=" * (-len(digits) % 4)
    try:
        return b64decode(digits, altchars=b"-_" if url else None, validate=True)
    except Base64Error as error:
        raise ValueError(value) from error


def _convert_enum(field: FieldDescriptor, value: Any) -> int | None:
    if type(value) is str:
        assert field.enum_type is not None
        known = field.enum_type.values_by_name.get(value)
        return known.number if known is not None else None
    return _integer_converter(-(2**31), 2**31 - 1)(field, value)


_CONVERTERS: Final[dict[int, Callable[[FieldDescriptor, Any], object]]] = {
    FieldDescriptor.TYPE_INT64: _integer_converter(-(2**63), 2**63 - 1),
    FieldDescriptor.TYPE_UINT64: _integer_converter(0, 2**64 - 1),
    FieldDescriptor.TYPE_INT32: _integer_converter(-(2**31), 2**31 - 1),
    FieldDescriptor.TYPE_UINT32: _integer_converter(0, 2**32 - 1),
    FieldDescriptor.TYPE_BOOL: _convert_bool,
    FieldDescriptor.TYPE_STRING: _convert_string,
    FieldDescriptor.TYPE_BYTES: _convert_bytes,
    FieldDescriptor.TYPE_ENUM: _convert_enum,
}
"""Functions that convert a JSON value to a protobuf field value, by field type. Covers every
non-message type that etcd's requests use.
"""

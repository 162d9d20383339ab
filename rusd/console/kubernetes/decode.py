"""Decodes stored Kubernetes objects from JSON, or from protobuf with the schema in fields.json."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

MOST_LINES: Final = 100_000
"""The maximum number of YAML lines of an object. Formatting this many takes one or two seconds."""
MOST_LEVELS: Final = 100

_FIELDS_JSON: Final = Path(__file__).with_name("fields.json").read_bytes()
"""Read at import, because an upgrade may replace the file. It is parsed on first use."""
_MAGIC: Final = b"k8s\0"
_VARINT, _BYTES, _GROUP = 0, 2, 3  # protobuf's wire types
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNKNOWN_KIND: Final = {"1": "metadata ObjectMeta"}


def decoded(value: bytes) -> dict[str, Any] | list[Any] | None:
    """Decodes a Kubernetes object or other JSON. Returns None for any other, corrupt or oversized
    value.

    A corrupt field of an otherwise valid object is returned as text or in base64.
    """
    with suppress(DecodeError, ValueError, RecursionError, _LimitError):
        if value.startswith(_MAGIC):
            return _Reader().stored(value[len(_MAGIC) :])
        if value.startswith((b"{", b"[")):
            found: dict[str, Any] | list[Any] = json.loads(value)
            _Reader().count(found, 0)
            return found
    return None


class _LimitError(Exception):
    """The object has too many lines or is nested too deeply."""


class _Reader:
    """Decodes the protobuf messages of one object. Raises _ObjectTooLargeError if it exceeds the
    limits.
    """

    def __init__(self) -> None:
        self._lines = 0

    def stored(self, data: bytes) -> dict[str, Any]:
        """Decodes the object inside Kubernetes' `runtime.Unknown` envelope."""
        envelope = _strings(data)
        names = _strings(envelope.get(1, b""))
        version, kind = _text(names.get(1, b"")), _text(names.get(2, b""))
        if not (version and kind):
            raise ValueError("the envelope has no apiVersion or kind")
        table = _table()
        fields = table["messages"].get(table["kinds"].get(f"{version} {kind}"), _UNKNOWN_KIND)
        content = self._message(_split(envelope.get(2, b"")), fields, 1)
        return {"apiVersion": version, "kind": kind, **content}

    def count(self, value: Any, level: int) -> None:
        """Adds a value's lines to the total. Raises ValueError for a string that is not valid
        Unicode.
        """
        self._lines += 1 + (value.encode().count(b"\n") if isinstance(value, str) else 0)
        if self._lines > MOST_LINES or level > MOST_LEVELS:
            raise _LimitError
        if isinstance(value, dict):
            for name, each in value.items():
                name.encode()
                self.count(each, level + 1)
        elif isinstance(value, list):
            for each in value:
                self.count(each, level + 1)

    def _message(self, parts: Iterable[Any], fields: dict[str, str], level: int) -> Any:
        """Decodes a message to a dict, or to a list if the message only wraps one."""
        shown: dict[str, Any] = {}
        others: dict[str, list[Any]] = {}
        for part in parts:
            number = str(part.field_number)
            name, _, form = fields.get(number, "").partition(" ")
            kind, mark = form.rstrip("[]{}?"), form[-1:]
            try:
                if mark == "}":
                    entry = {"1": "key string", "2": f"value {kind}"}
                    pair = self._message(_split(_bytes(part)), entry, level)
                    shown.setdefault(name, {})[pair.get("key", "")] = pair.get("value")
                    continue
                value = self._value(part, kind, level)
            except (DecodeError, ValueError, OverflowError):
                others.setdefault(number, []).append(self._guessed(part, level))
                continue
            if mark == "]":
                shown.setdefault(name, []).append(value)
            elif not name:
                shown.update(value)
            elif value or mark != "?":
                shown[name] = value
        shown |= {each: many if many[1:] else many[0] for each, many in others.items()}
        return shown.get("", shown)

    def _value(self, part: Any, kind: str, level: int) -> Any:
        """Decodes a field of the type `kind`. Raises ValueError or DecodeError if that is unknown
        or does not match.
        """
        if kind in _FORMS:
            value = _FORMS[kind](part)
            self.count(value, level)
            return value
        if not kind:
            raise ValueError("unknown field")
        self.count(None, level)
        return self._message(_split(_bytes(part)), _table()["messages"][kind], level + 1)

    def _guessed(self, part: Any, level: int) -> Any:
        """Decodes a field without a schema, as a number, a string, a message, or bytes in
        base64.
        """
        self.count(None, level)
        if part.wire_type == _GROUP:
            return self._message(part.data, {}, level + 1)
        if part.wire_type != _BYTES:
            return part.data
        text = _text(part.data)
        if text.isprintable() and "\ufffd" not in text:
            return text
        with suppress(DecodeError):
            return self._message(_split(part.data), {}, level + 1)
        if "".join(text.split()).isprintable() and "\ufffd" not in text:
            self.count(text, level)
            return text
        return _base64(part)


def _bytes(part: Any) -> bytes:
    if part.wire_type != _BYTES:
        raise ValueError("expected a length-delimited field")
    return part.data  # type: ignore[no-any-return]


def _int(part: Any) -> int:
    if part.wire_type != _VARINT:
        raise ValueError("expected a varint field")
    return _signed(part.data)


def _signed(number: int) -> int:
    return number - (number >> 63 << 64)


def _text(data: bytes) -> str:
    return data.decode(errors="replace")


def _base64(part: Any) -> str:
    return b64encode(_bytes(part)).decode()


def _split(data: bytes) -> Any:
    """Returns the raw fields of a protobuf message, without a schema. Raises DecodeError."""
    return UnknownFieldSet(Empty.FromString(data))


def _strings(data: bytes) -> dict[int, bytes]:
    return {each.field_number: each.data for each in _split(data) if each.wire_type == _BYTES}


def _numbers(data: bytes) -> dict[int, int]:
    return {
        each.field_number: _signed(each.data) for each in _split(data) if each.wire_type == _VARINT
    }


def _json(part: Any) -> Any:
    return json.loads(_strings(_bytes(part)).get(1, b"null"))


def _quantity(part: Any) -> str:
    return _text(_strings(_bytes(part)).get(1, b"0"))


def _int_or_string(part: Any) -> int | str:
    numbers = _numbers(_bytes(part))
    is_text = numbers.get(1, 0) == 1
    return _text(_strings(part.data).get(3, b"")) if is_text else numbers.get(2, 0)


def _time(part: Any, timespec: str = "seconds") -> str | None:
    """Formats a Kubernetes timestamp as RFC 3339. Go's zero time has no fields, and
    becomes None.
    """
    numbers = _numbers(_bytes(part))
    if not numbers:
        return None
    passed = timedelta(seconds=numbers.get(1, 0), microseconds=numbers.get(2, 0) // 1000)
    return (_EPOCH + passed).isoformat(timespec=timespec).replace("+00:00", "Z")


_FORMS: Final[dict[str, Callable[[Any], Any]]] = {
    "bool": lambda part: _int(part) != 0,
    "bytes": _base64,
    "int": _int,
    "intorstring": _int_or_string,
    "json": _json,
    "microtime": lambda part: _time(part, "microseconds"),
    "quantity": _quantity,
    "string": lambda part: _text(_bytes(part)),
    "time": _time,
}


@cache
def _table() -> Any:
    return json.loads(_FIELDS_JSON)

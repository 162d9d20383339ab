"""Encodes protobuf messages as JSON: the standard mapping, with the .proto files' field names."""

import json
from collections.abc import Generator, Iterator
from functools import lru_cache
from itertools import chain
from math import inf
from time import monotonic
from typing import Final

from google.protobuf.descriptor import Descriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from rusd.pb.fields import is_repeated
from rusd.runtime.steps import Steps, TimeSlice

MAX_SINGLE_STEP_BYTES: Final = 256 << 10
"""The largest message that is converted without yielding to the event loop."""

_RUN_BYTES: Final = 64 << 10
"""A larger message is converted in parts of about this size."""
_MIN_CHUNK_BYTES: Final = 32 << 10
"""Parts are joined until a chunk has this size. The memory budget does not count an unfinished
chunk, so it must be small.
"""
_MAX_SAMPLED_FIELDS: Final = 128
"""How many fields `conversion_bytes` reads to estimate their number, in about 0.1 ms."""
_JSON_BYTES_PER_ELEMENT: Final = 128
"""About how many bytes the field names and the numbers of one event take in JSON."""
_LENGTH_DELIMITED: Final = 2
_FIXED_BYTES_BY_WIRE_TYPE: Final = {1: 8, 5: 4}

_encode_compact_json: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def to_json(descriptor: Descriptor, message: bytes) -> bytes:
    """Converts a serialized message to JSON. A megabyte of small values takes about 25 ms."""
    parsed = GetMessageClass(descriptor).FromString(message)
    return dumps(MessageToDict(parsed, preserving_proto_field_name=True))


def to_json_body(descriptor: Descriptor, message: bytes) -> Steps[bytes]:
    """Calls `to_json` as a single step, for a message of up to `MAX_SINGLE_STEP_BYTES`."""
    yield from ()
    return to_json(descriptor, message)


def conversion_bytes(message: bytes) -> int:
    """Estimates the memory for a serialized message and its JSON together, in bytes.

    Base64 adds a third to keys and values. Field names and numbers add a fixed amount to each
    element of a list, so that the JSON of many small events is four times their size.
    """
    view = memoryview(message)
    sampled_bytes = sampled_fields = 0
    while sampled_bytes < len(view) and sampled_fields < _MAX_SAMPLED_FIELDS:
        _, _, sampled_bytes = _read_field(view, sampled_bytes)
        sampled_fields += 1
    fields = sampled_fields * len(view) // max(1, sampled_bytes)
    return len(view) + len(view) * 4 // 3 + fields * _JSON_BYTES_PER_ELEMENT


def to_json_line(descriptor: Descriptor, message: bytes) -> Steps[bytes]:
    """Converts a message of a server stream to its line in the response."""
    if len(message) <= MAX_SINGLE_STEP_BYTES:
        return _to_short_line(descriptor, message)
    parts = _json_parts(descriptor, memoryview(message))
    return (yield from _join(chain([b'{"result":'], parts, [b"}\n"])))


@lru_cache(maxsize=4)
def _to_short_line(descriptor: Descriptor, message: bytes) -> bytes:
    """Converts a small message to its line. The result is cached, because the watchers of one range
    get equal messages, one after the other.
    """
    return b'{"result":%b}\n' % to_json(descriptor, message)


class JsonChunks:
    """Converts a large message to JSON chunk by chunk. Converting it at once, with `to_json`, would
    take many times the message's size in memory.
    """

    def __init__(self, descriptor: Descriptor, message: bytes) -> None:
        self._parts = _json_parts(descriptor, memoryview(message))

    def read(self) -> Steps[bytes]:
        """Returns the next chunk, which is empty at the end."""
        return _join(self._parts, _MIN_CHUNK_BYTES)


def _join(parts: Iterator[bytes], enough_bytes: float = inf) -> Steps[bytes]:
    joined = []
    size = 0
    time_slice = TimeSlice(monotonic)
    for part in parts:
        joined.append(part)
        size += len(part)
        if size >= enough_bytes:
            break
        if time_slice.is_over():
            yield from time_slice.pause()
    return b"".join(joined)


def _json_parts(descriptor: Descriptor, message: memoryview) -> Iterator[bytes]:
    """Converts each field separately, a repeated one in runs, and a large one recursively. Each
    part takes little time, and may be empty.
    """
    separator = b""
    yield b"{"
    fields = yield from _field_runs(message)
    for number, runs in sorted(fields.items()):
        if sum(end - start for start, _, end in runs) <= _RUN_BYTES or _is_map(descriptor, number):
            whole = b"".join([message[start:end] for start, _, end in runs])
            if converted := to_json(descriptor, whole)[1:-1]:
                yield separator + converted
                separator = b","
            continue
        field = descriptor.fields_by_number[number]
        name = dumps(field.name) + b":"
        opening, closing = (b"[", b"]") if is_repeated(field) else (b"", b"")
        yield separator + name + opening
        for index, (start, payload, end) in enumerate(runs):
            yield b"," if index else b""
            if end - start > _RUN_BYTES and field.message_type is not None:
                yield from _json_parts(field.message_type, message[payload:end])
            else:
                # The result of `to_json` is not assigned to a variable, which would keep a second
                # copy of the JSON in memory while this generator is paused.
                head = b"{" + name + opening
                yield _strip(to_json(descriptor, bytes(message[start:end])), head, closing + b"}")
        yield closing
        separator = b","
    yield b"}"


def _strip(text: bytes, prefix: bytes, suffix: bytes) -> bytes:
    return text.removeprefix(prefix).removesuffix(suffix)


def _is_map(descriptor: Descriptor, number: int) -> bool:
    """Returns whether a field is a map, which is a list in protobuf but an object in JSON."""
    entry = descriptor.fields_by_number[number].message_type
    return entry is not None and bool(entry.GetOptions().map_entry)


def _field_runs(message: memoryview) -> Generator[bytes, None, dict[int, list[list[int]]]]:
    """Returns, by field number, the offsets [start, first payload, end] of its runs of adjacent
    occurrences. A run over `_RUN_BYTES` is a single occurrence. Yields an empty part for each run.
    """
    fields: dict[int, list[list[int]]] = {}
    start = 0
    while start < len(message):
        number, payload, end = _read_field(message, start)
        runs = fields.setdefault(number, [])
        run_start, run_payload, run_end = runs[-1] if runs else [0, 0, 0]
        if runs and run_end == start and end - run_start <= _RUN_BYTES:
            runs[-1] = [run_start, run_payload, end]
        else:
            runs.append([start, payload, end])
            yield b""
        start = end
    return fields


def _read_field(message: memoryview, start: int) -> tuple[int, int, int]:
    """Returns the number of the field at `start`, and the offsets of its payload and its end."""
    tag, payload = _read_varint(message, start)
    if tag & 7 in _FIXED_BYTES_BY_WIRE_TYPE:
        return tag >> 3, payload, payload + _FIXED_BYTES_BY_WIRE_TYPE[tag & 7]
    value, payload = _read_varint(message, payload)
    return tag >> 3, payload, payload + value if tag & 7 == _LENGTH_DELIMITED else payload


def _read_varint(data: memoryview, position: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[position]
        value = value | (byte & 0x7F) << shift
        shift = shift + 7
        position = position + 1
        if byte < 0x80:
            return value, position


def error_json(code: int, message: str) -> dict[str, object]:
    """Returns the JSON object for a gRPC error with `code` and `message`, in the format of
    google.rpc.Status.
    """
    return {"code": code, "message": message} if message else {"code": code}


def error_body(code: int, message: str) -> bytes:
    """Returns the body of a failed unary call. Clients for etcd 3.5 read the field `error`."""
    return dumps({"error": message, **error_json(code, message)})


def dumps(value: object) -> bytes:
    """Serializes a value as compact UTF-8 JSON."""
    return _encode_compact_json(value).encode()

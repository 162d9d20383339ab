"""Encodes protobuf messages as JSON: the standard mapping, with the .proto files' field names."""

import json
from collections.abc import Generator, Iterator
from functools import lru_cache
from itertools import chain
from math import inf
from typing import Final

from google.protobuf.descriptor import Descriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from rusd.pb.fields import is_repeated
from rusd.runtime.steps import Steps

_RUN_BYTES: Final = 64 << 10
_CHUNK_BYTES: Final = 256 << 10
_LENGTH_DELIMITED: Final = 2
_FIXED_BYTES_BY_WIRE_TYPE: Final = {1: 8, 5: 4}

_encode_compact_json: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def to_json(descriptor: Descriptor, message: bytes) -> bytes:
    """Converts a serialized message to JSON. A megabyte of small values takes about 25 ms."""
    parsed = GetMessageClass(descriptor).FromString(message)
    return dumps(MessageToDict(parsed, preserving_proto_field_name=True))


def to_json_incrementally(descriptor: Descriptor, message: bytes) -> Steps[bytes]:
    """Returns the result of `to_json`, in steps of a few milliseconds."""
    if len(message) <= _CHUNK_BYTES:
        return to_json(descriptor, message)
    return (yield from _join(_json_parts(descriptor, memoryview(message))))


def to_json_line(descriptor: Descriptor, message: bytes) -> Steps[bytes]:
    """Converts a message of a server stream to its line in the response."""
    if len(message) <= _CHUNK_BYTES:
        return _to_short_line(descriptor, message)
    parts = _json_parts(descriptor, memoryview(message))
    return (yield from _join(chain([b'{"result":'], parts, [b"}\n"])))


@lru_cache(maxsize=4)
def _to_short_line(descriptor: Descriptor, message: bytes) -> bytes:
    """Cached, because the watchers of one range get equal messages, one after the other."""
    return b'{"result":%b}\n' % to_json(descriptor, message)


class JsonChunks:
    """The result of `to_json` in chunks. Converted at once, a message takes many times its size."""

    def __init__(self, descriptor: Descriptor, message: bytes) -> None:
        self._parts = _json_parts(descriptor, memoryview(message))

    def read(self) -> Steps[bytes]:
        """Returns the next chunk, which is empty at the end."""
        return _join(self._parts, _CHUNK_BYTES)


def _join(parts: Iterator[bytes], enough_bytes: float = inf) -> Steps[bytes]:
    joined = []
    size = 0
    while size < enough_bytes and (part := next(parts, None)) is not None:
        joined.append(part)
        size += len(part)
        yield None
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
                converted = to_json(descriptor, bytes(message[start:end]))[1:-1]
                yield converted.removeprefix(name + opening).removesuffix(closing)
        yield closing
        separator = b","
    yield b"}"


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
        tag, payload = _read_varint(message, start)
        if tag & 7 in _FIXED_BYTES_BY_WIRE_TYPE:
            end = payload + _FIXED_BYTES_BY_WIRE_TYPE[tag & 7]
        else:
            value, payload = _read_varint(message, payload)
            end = payload + value if tag & 7 == _LENGTH_DELIMITED else payload
        runs = fields.setdefault(tag >> 3, [])
        run_start, run_payload, run_end = runs[-1] if runs else [0, 0, 0]
        if runs and run_end == start and end - run_start <= _RUN_BYTES:
            runs[-1] = [run_start, run_payload, end]
        else:
            runs.append([start, payload, end])
            yield b""
        start = end
    return fields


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

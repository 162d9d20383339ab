"""A message has the same JSON in chunks, as a cached line, and from protobuf's `json_format`."""

import json
import random
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from rusd.api.http.encode import JsonChunks, conversion_bytes, to_json, to_json_line
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.fields import is_repeated
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.overview_pb2 import Report
from rusd.runtime.steps import run_to_completion
from tests.support.declared_rpcs import ROUTES

LIST = rpc.RangeResponse(
    header=rpc.ResponseHeader(revision=7),
    kvs=[
        KeyValue(key=b"%d" % n, value=b"v" * (100_000 if n == 9 else n), lease=-n)
        for n in range(1200)
    ],
    more=True,
)


def to_json_chunks(descriptor: Any, message: bytes) -> list[bytes]:
    chunks = JsonChunks(descriptor, message)
    return list(iter(lambda: run_to_completion(chunks.read()), b""))


@pytest.mark.medium
@pytest.mark.parametrize(
    "message",
    [
        rpc.RangeResponse(),
        LIST,
        rpc.TxnResponse(
            succeeded=True, responses=[rpc.ResponseOp(), rpc.ResponseOp(response_range=LIST)] * 2
        ),
        rpc.LeaseTimeToLiveResponse(TTL=-1, keys=[b"k" * 999] * 999),
        Report(incomplete_checks={"disk": "e" * 70_000}),
    ],
)
def test_json_chunks_are_small_and_add_up(message: Any) -> None:
    arguments = message.DESCRIPTOR, message.SerializeToString()
    chunks = to_json_chunks(*arguments)
    assert b"".join(chunks) == to_json(*arguments)
    assert max(map(len, chunks)) < 512 << 10


@pytest.mark.medium
@pytest.mark.parametrize("has_prev_kv", [False, True])
@pytest.mark.parametrize(("count", "value_bytes"), [(1, 1_000_000), (100, 2000), (5000, 1)])
def test_conversion_estimate_is_close_to_the_real_size(
    count: int, value_bytes: int, has_prev_kv: bool
) -> None:
    kv = KeyValue(
        key=b"service/1", value=bytes(value_bytes), create_revision=9999, mod_revision=9999
    )
    response: Any = rpc.WatchResponse(
        events=[Event(kv=kv, prev_kv=kv if has_prev_kv else None)] * count
    )
    message = response.SerializeToString()
    real_bytes = len(message) + len(to_json(response.DESCRIPTOR, message))
    assert real_bytes <= conversion_bytes(message) < 2 * real_bytes


def random_value(field: Any, rng: random.Random, size_bytes: int) -> Any:
    """Returns a value for `field` with up to about `size_bytes` in each of its strings or lists."""
    if field.message_type is not None:
        return random_message(field.message_type, rng, size_bytes)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return rng.randbytes(size_bytes)
    if field.type == FieldDescriptor.TYPE_STRING:
        return rng.choice('a"]}\n\u00e9') * size_bytes
    if field.type == FieldDescriptor.TYPE_BOOL:
        return rng.random() < 0.5
    is_signed = field.type in (FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_INT64)
    return rng.choice((0, 1, 300, -1 if is_signed else 2**31 - 1))


def random_message(descriptor: Any, rng: random.Random, size_bytes: int) -> Any:
    values: dict[str, Any] = {}
    for field in descriptor.fields:
        size = rng.choice((size_bytes // 300, size_bytes // 2, size_bytes))
        if size_bytes == 0 or rng.random() < 0.2:
            continue
        count = rng.choice((1, 2, 1 + size // 5000)) if is_repeated(field) else 1
        items = [random_value(field, rng, size // count) for _ in range(count)]
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            values[field.name] = {item.key: item.value for item in items}
        else:
            values[field.name] = items if is_repeated(field) else items[0]
    return GetMessageClass(descriptor)(**values)


@pytest.mark.medium
def test_json_chunks_and_lines_agree_with_json_format() -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    descriptors = [*dict.fromkeys(route.response_type for route in ROUTES.values())]
    recent: list[tuple[Any, bytes]] = []
    for descriptor in descriptors * 2:
        size_bytes = rng.choice((1, 300, (64 << 10) - rng.randrange(9), 300_000))
        data = random_message(descriptor, rng, size_bytes).SerializeToString()
        # The same bytes as another type, and earlier messages, which may still be cached.
        recent = [(descriptor, data), *recent[:5]]
        same_bytes: list[tuple[Any, bytes]] = [
            (kind.DESCRIPTOR, b"\x10\x01") for kind in (rpc.TxnResponse, KeyValue)
        ]
        for kind, message in (recent[0], rng.choice(recent), rng.choice(same_bytes)):
            parsed = GetMessageClass(kind).FromString(message)
            expected = MessageToDict(parsed, preserving_proto_field_name=True)
            assert json.loads(b"".join(to_json_chunks(kind, message))) == expected
            line, rest = run_to_completion(to_json_line(kind, message)).split(b"\n")
            assert (json.loads(line), rest) == ({"result": expected}, b"")

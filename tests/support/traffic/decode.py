"""Decodes the requests in the bytes that a client sent on one connection without TLS."""

import http.client
import io
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import hpack
from google.protobuf import json_format
from google.protobuf.message import Message

from tests.support.methods import METHODS

# RFC 9113, sections 3.4, 4.1 and 6.
_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER_BYTES: Final = 9
_DATA: Final = 0
_HEADERS: Final = 1
_END_HEADERS: Final = 4

_GRPC_PREFIX_BYTES: Final = 5
_GATEWAY_ROUTES: Final = {
    "/v3/kv/range": "/etcdserverpb.KV/Range",
    "/v3/kv/put": "/etcdserverpb.KV/Put",
    "/v3/kv/deleterange": "/etcdserverpb.KV/DeleteRange",
    "/v3/kv/txn": "/etcdserverpb.KV/Txn",
    "/v3/watch": "/etcdserverpb.Watch/Watch",
    "/v3/lease/grant": "/etcdserverpb.Lease/LeaseGrant",
    "/v3/lease/keepalive": "/etcdserverpb.Lease/LeaseKeepAlive",
    "/v3/cluster/member/list": "/etcdserverpb.Cluster/MemberList",
}


@dataclass(frozen=True, slots=True)
class SentRequest:
    """A unary request, or one message of a stream, with the headers of its call."""

    method: str
    headers: dict[str, str]
    message: Message


def decode_requests(sent: bytes) -> list[SentRequest]:
    """Returns the complete requests of a connection to the gRPC API or the JSON gateway."""
    return list(_decode_grpc(sent) if sent.startswith(_PREFACE) else _decode_json(sent))


def _frames(sent: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yields the type, flags, stream ID and payload of each complete HTTP/2 frame."""
    source = io.BytesIO(sent.removeprefix(_PREFACE))
    while len(header := source.read(_FRAME_HEADER_BYTES)) == _FRAME_HEADER_BYTES:
        size = int.from_bytes(header[:3])
        if len(payload := source.read(size)) == size:
            yield header[3], header[4], int.from_bytes(header[5:]), payload


def _decode_grpc(sent: bytes) -> Iterator[SentRequest]:
    decoder = hpack.Decoder()
    streams: dict[int, tuple[dict[str, str], bytearray]] = {}
    for kind, flags, stream_id, payload in _frames(sent):
        if kind == _HEADERS:
            assert flags == _END_HEADERS, "padding, priorities and CONTINUATION are not decoded"
            fields = {str(name): str(value) for name, value in decoder.decode(payload)}
            streams[stream_id] = (fields, bytearray())
        elif kind == _DATA:
            headers, data = streams[stream_id]
            data += payload
            while len(data) >= (end := _GRPC_PREFIX_BYTES + int.from_bytes(data[1:5])):
                encoded = bytes(data[_GRPC_PREFIX_BYTES:end])
                del data[:end]
                message = METHODS[headers[":path"]].request.FromString(encoded)
                # Shortcuts recognize requests by their bytes, so a sample must reproduce them.
                assert message.SerializeToString() == encoded, f"unusual encoding: {encoded!r}"
                yield SentRequest(headers[":path"], headers, message)


def _decode_json(sent: bytes) -> Iterator[SentRequest]:
    source = io.BytesIO(sent)
    while request_line := source.readline():
        verb, path, _ = request_line.decode().split()
        headers = dict(http.client.parse_headers(source))
        size = int(headers.get("Content-Length", 0))
        if len(body := source.read(size)) == size and verb == "POST":
            method = METHODS[_GATEWAY_ROUTES[path]]
            message = json_format.Parse(body, method.request(), ignore_unknown_fields=True)
            yield SentRequest(method.path, headers, message)

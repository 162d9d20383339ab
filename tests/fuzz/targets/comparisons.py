"""Fuzz targets that compare a handwritten parser or a shortcut with a library."""

from contextlib import suppress
from io import BytesIO
from random import Random
from typing import Any, Final

from google.protobuf import json_format
from hpack import Decoder, HPACKError

from rusd.api.http.decode import BadJsonError, RequestDecoder
from rusd.api.point_get import OTHER_RANGE, SERIALIZABLE_GET, classify_range, key_of
from rusd.mvcc.execution.fast_path import MultiPut, parse_fast_path_txn, parse_plain_put
from rusd.pb import rpc_pb2 as rpc
from rusd.wire.http2.frames import Http2ConnectionError
from rusd.wire.http2.hpack import HeaderDecoder
from rusd.wire.http2.router import Router
from rusd.wire.limits import ServerLimits
from tests.fuzz.targets import SEPARATOR
from tests.support.wire.http2.random_connection import check_random_connection

_JSON_REQUESTS: Final[tuple[Any, ...]] = (rpc.TxnRequest, rpc.WatchRequest, rpc.MemberUpdateRequest)
"""Together they have every kind of field."""


def hpack_blocks(data: bytes) -> None:
    """Both decoders return the same fields for each block, or both reject it."""
    limits = ServerLimits(max_header_bytes=4096)
    ours = HeaderDecoder(Router({}, [], limits), limits)
    theirs = Decoder(max_header_list_size=2 * limits.max_header_bytes)
    for block in data.split(SEPARATOR):
        expected: object = None
        found: object = None
        with suppress(HPACKError):
            expected = [tuple(field) for field in theirs.decode(block, raw=True)]
        with suppress(Http2ConnectionError):
            found = [(field.name, field.value) for field in ours.decode_fields(block)]
        assert found == expected
        if found is None:
            return


def plain_requests(data: bytes) -> None:
    """Whatever a handwritten request parser accepts, protobuf parses to the same request."""
    if (put := parse_plain_put(data)) is not None:
        assert rpc.PutRequest.FromString(data) == rpc.PutRequest(key=put.key, value=put.value)
    if (kind := classify_range(data)) != OTHER_RANGE:
        get = rpc.RangeRequest.FromString(data)
        assert get.key
        assert get.limit >= 0
        assert get == rpc.RangeRequest(
            key=key_of(data), limit=get.limit, serializable=kind == SERIALIZABLE_GET
        )
    if (txn := parse_fast_path_txn(data)) is not None:
        parsed = rpc.TxnRequest()
        for key, value, lease in (
            txn.puts if isinstance(txn, MultiPut) else [(txn.key, txn.value, txn.lease)]
        ):
            parsed.success.add(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
        if not isinstance(txn, MultiPut):
            revision = txn.expected_mod_revision
            parsed.compare.add(key=txn.compare_key, target=rpc.Compare.MOD, mod_revision=revision)
            if not txn.has_puts:
                parsed.success[0].request_delete_range.key = txn.key
            if txn.failure_read_key:
                parsed.failure.add(request_range=rpc.RangeRequest(key=txn.failure_read_key))
        assert rpc.TxnRequest.FromString(data) == parsed


def json_requests(data: bytes) -> None:
    """A body is rejected or decoded, and protobuf's JSON for each request decodes to the same."""
    for kind in _JSON_REQUESTS:
        messages: list[bytes] = []
        with suppress(BadJsonError):
            messages.extend(RequestDecoder(kind.DESCRIPTOR, data))
        for message in messages:
            text = json_format.MessageToJson(kind.FromString(message), indent=None)
            assert list(RequestDecoder(kind.DESCRIPTOR, text.encode())) == [message]


class _ByteRandom(Random):
    """Takes its first decisions from bytes, so that a fuzzer can steer them."""

    def __init__(self, data: bytes) -> None:
        super().__init__(0)
        self._input = BytesIO(data)

    def random(self) -> float:
        byte = self._input.read(1)
        return ((byte[0] + super().random()) / 256) if byte else super().random()


def valid_connection(data: bytes) -> None:
    """Valid calls on one HTTP/2 connection reach their handlers, and h2 accepts the responses."""
    check_random_connection(_ByteRandom(data), work=200)

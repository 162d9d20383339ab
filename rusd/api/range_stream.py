"""The position of a RangeStream, from which it resumes after its client has stalled."""

from functools import partial
from typing import Final

from rusd.api.pipeline import Call, Pipeline
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.store.encoding import event_key, varint
from rusd.pb.rpc_pb2 import RangeRequest
from rusd.runtime.steps import Steps

_RANGE_RESPONSE_FIELD_TAG: Final = b"\x0a"


class RangeStream:
    """Sends a range at one revision. As in etcd, it fails if that revision is compacted while its
    client stalls, because it holds no iterator meanwhile.
    """

    def __init__(self, pipeline: Pipeline, request: RangeRequest) -> None:
        self._pipeline = pipeline
        self._header = pipeline.header()
        self._rest = RangeRequest()
        self._rest.CopyFrom(request)
        if request.revision <= 0:
            self._rest.revision = pipeline.keyspace.revision
        self._sent_count = 0

    def send_rest(self, call: Call[RangeRequest]) -> Steps[bytes]:
        """Sends the unsent keys, and returns the last message."""
        request = RangeRequest()
        request.CopyFrom(self._rest)
        last = yield from read_range(
            self._pipeline.keyspace,
            request,
            self._header,
            call.reservation.take,
            partial(self._send, call),
            self._sent_count,
        )
        return _RANGE_RESPONSE_FIELD_TAG + varint(len(last)) + last

    def _send(self, call: Call[RangeRequest], encoded_kvs: list[bytes]) -> Steps[None]:
        call.progress = self
        self._sent_count += len(encoded_kvs)
        self._rest.key = event_key(encoded_kvs[-1]) + b"\0"
        if self._rest.limit > 0:
            self._rest.limit -= len(encoded_kvs)
        chunk = b"".join(encoded_kvs)
        return self._pipeline.send(call, _RANGE_RESPONSE_FIELD_TAG, varint(len(chunk)), chunk)

"""Extends the differential tests to etcd 3.7, which adds the RangeStream method."""

from collections.abc import Callable, Iterator

import grpc
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.compat.client import ANSWER_SECONDS, Answer, Client, Metadata, comparable, one_line
from tests.compat.pair import Pair
from tests.compat.steps import KEYS, Call, Generator, Step
from tests.methods import METHODS


class NewerClient(Client):
    """A test client that also calls RangeStream, and drops fields that etcd 3.7 omits."""

    def begin(self, method: str, request: Message, metadata: Metadata = ()) -> Callable[[], Answer]:
        """Starts a call. Returns a function that waits for the result, merged if streamed."""
        if method == "RangeStream":
            answer = self._begin_stream(request, metadata)
        else:
            answer = super().begin(method, request, metadata)
        return lambda: _agreed(answer(), request)

    def _begin_stream(self, request: Message, metadata: Metadata) -> Callable[[], Answer]:
        begin = METHODS["/etcdserverpb.KV/RangeStream"].on(self._channel)
        parts = begin(request, timeout=ANSWER_SECONDS, metadata=metadata)

        def answer() -> Answer:
            try:
                return Answer(comparable(merged(parts)))
            except grpc.RpcError as error:
                return Answer(None, error.code().name, error.details())

        return answer


def merged(parts: Iterator[rpc.RangeStreamResponse]) -> rpc.RangeResponse:
    """Merges the messages of a RangeStream. All but the last must contain only keys."""
    whole = rpc.RangeResponse()
    for part in parts:
        response = part.range_response
        assert not whole.HasField("header"), f"after the last message: {one_line(part)}"
        assert response.kvs or not whole.kvs, f"the last message has no keys: {one_line(part)}"
        assert response.HasField("header") or not (response.more or response.count), one_line(part)
        whole.MergeFrom(response)
    assert whole.HasField("header"), "the stream ended without a header"
    return whole


_CHECKED_BY_TXN = (
    "etcdserver: key not found",
    "etcdserver: requested lease not found",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
)


def _agreed(answer: Answer, request: Message) -> Answer:
    """Removes the known differences listed in docs/decisions/0019-etcd-version-differences.md."""
    if answer.response is None:
        # If a transaction has several errors, the servers may report different ones.
        faulty = isinstance(request, rpc.TxnRequest) and answer.details in _CHECKED_BY_TXN
        return Answer(None, "rejected") if faulty else answer
    if "keys_only" in str(request):
        _forget_leases(answer.response)
    return answer


def _forget_leases(message: Message) -> None:
    for field, value in message.ListFields():
        if field.full_name == "mvccpb.KeyValue.lease":
            message.ClearField("lease")
        elif field.message_type is not None:
            for inner in (value,) if isinstance(value, Message) else value:
                _forget_leases(inner)


class NewerPair(Pair):
    """Compares two servers on the API of etcd 3.7."""

    client = NewerClient


class NewerGenerator(Generator):
    """Generates the usual steps, but turns most Range calls into RangeStream calls."""

    def step(self) -> Step:
        step = super().step()
        request = step.request if isinstance(step, Call) else None
        if not isinstance(request, rpc.RangeRequest) or self._chance(0.2):
            return step
        if request.sort_target and not request.sort_order and request.range_end:
            # etcd 3.7 sorts each message separately, then resumes and counts from its last key. A
            # small range without a limit avoids this, because it fits in one message.
            request.key, request.range_end, request.limit = KEYS[1], KEYS[5], 0
        return Call("RangeStream", request)

"""Samples this member's requests and watch events while an `Insight.Top` call is in progress.

The sampling rate falls as the load rises (decision 0027).
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from random import getrandbits, random
from time import monotonic
from typing import Any, Final

from google.protobuf.message import DecodeError

from rusd.mvcc.keyspace import Keyspace
from rusd.node.after_entry import AfterEntryHooks, AfterEntryPhase
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from rusd.wire.dispatcher import Turn
from rusd.wire.grpc import Status
from rusd.wire.service import Call, Named, ObservedClient, RequestHead

_MOST: Final = 1000
"""Above this number of samples, half are dropped at random and the sampling rate is halved."""
_MOST_CHANGES: Final = 100
"""At most this many changes of one transaction are sampled."""


class Kind(Enum):
    """The type of operation that a sample records."""

    READ = auto()
    WRITE = auto()
    EVENT = auto()


@dataclass(slots=True)
class Sample:
    """One sampled request or watch event."""

    at: float
    """When the sample was taken, in seconds on the monotonic clock."""
    weight: float
    """The number of requests or events that this sample represents."""
    kind: Kind
    key: bytes
    """The request's first key, or the event's key."""
    size: int
    """The size in bytes of a read's response, a write's request, or an event."""
    client: Named | None = None
    head: RequestHead | None = None


class Sampler:
    """Collects weighted samples of KV requests and watch events. It costs nothing while no caller
    is sampling.
    """

    def __init__(self, dispatcher: Turn, after_entry: AfterEntryHooks, keyspace: Keyspace) -> None:
        self._turn, self._after_entry, self._keyspace = dispatcher, after_entry, keyspace
        self._askers = 0
        self.samples: list[Sample] = []
        self._step = 1
        """The mean stride: one in this many requests is sampled."""
        self._requests = self._changes = 0
        """The numbers of requests and of transactions to skip before the next sample."""

    def begin(self) -> None:
        """Starts sampling for one more caller. Each call needs a matching `release`."""
        self._askers += 1
        if self._askers > 1:
            return
        self.samples = []
        self._step = max(1, self._step // 2)
        self._turn.add_observer(self._look_at_calls)
        self._after_entry.subscribe(AfterEntryPhase.OBSERVE, self._look_at_changes)

    def end(self) -> None:
        """Ends one caller's sampling. After the last caller, sampling stops and the samples are
        dropped.
        """
        self._askers -= 1
        if not self._askers:
            self._turn.remove_observer(self._look_at_calls)
            self._after_entry.unsubscribe(self._look_at_changes)
            self.samples = []

    def _gap(self) -> int:
        """Returns a random distance to the next sample. A fixed stride could always hit the same
        client.
        """
        return 1 + int(random() * (2 * self._step - 1))

    def _add(self, sample: Sample) -> None:
        self.samples.append(sample)
        if len(self.samples) > _MOST:
            self.samples = [each for each in self.samples if getrandbits(1)]
            for each in self.samples:
                each.weight *= 2
            self._step *= 2

    def _look_at_calls(self, path: bytes, calls: list[Call], passed: list[Call]) -> list[Call]:
        """Samples a batch of calls. This is a `CallObserver`."""
        at, number = self._requests, len(calls)
        if at < number:
            passed = passed.copy()
            while at < number:
                passed[at] = self._look_at_call(path, calls[at], passed[at])
                at += self._gap()
        self._requests = at - number
        return passed

    def _look_at_call(self, path: bytes, call: Call, passed: Call) -> Call:
        """Samples one call, and returns the call to dispatch. A read is wrapped to record its
        response size.
        """
        look = _REQUESTS.get(path)
        if look is None:
            return passed
        client, tag, head, message = call
        try:
            kind, key = look(message)
        except DecodeError:
            return passed  # the KV service rejects it
        sample = Sample(monotonic(), self._step, kind, key, len(message), client, head)
        self._add(sample)
        if kind is Kind.WRITE:
            return passed

        def answered(answer: bytes | Status) -> None:
            """Records the size of the read's response."""
            sample.size = 0 if isinstance(answer, Status) else len(answer)

        sample.size = 0
        return ObservedClient(passed[0], answered), tag, head, message

    def _look_at_changes(self) -> None:
        """Samples the changes that are about to be sent to watchers."""
        transactions = self._keyspace.transactions
        at, number = self._changes, len(transactions)
        while at < number:
            _, changes = transactions[at]
            if isinstance(changes, list):
                for key, event, _ in changes[:_MOST_CHANGES]:
                    weight = self._step * max(1, len(changes) / _MOST_CHANGES)
                    self._add(Sample(monotonic(), weight, Kind.EVENT, key, len(event)))
            at += self._gap()
        self._changes = at - number


def _of_txn(message: bytes) -> tuple[Kind, bytes]:
    """Returns the kind and key of a serialized TxnRequest: those of its first write, or else of its
    first read.
    """
    request = TxnRequest.FromString(message)
    read = request.compare[0].key if request.compare else b""
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_put" or name == "request_delete_range":
            return Kind.WRITE, getattr(operation, name).key
        read = read or (operation.request_range.key if name == "request_range" else b"")
    return Kind.READ, read


def _of(kind: Kind, request: Any) -> Callable[[bytes], tuple[Kind, bytes]]:
    """Returns a function that extracts the kind and key from a serialized request of one type."""
    parse = request.FromString
    return lambda message: (kind, parse(message).key)


_REQUESTS: Final[dict[bytes, Callable[[bytes], tuple[Kind, bytes]]]] = {
    b"/etcdserverpb.KV/Range": _of(Kind.READ, RangeRequest),
    b"/etcdserverpb.KV/Put": _of(Kind.WRITE, PutRequest),
    b"/etcdserverpb.KV/DeleteRange": _of(Kind.WRITE, DeleteRangeRequest),
    b"/etcdserverpb.KV/Txn": _of_txn,
}

"""Samples the requests and the events of this member, while a client asks for `Insight.Top`. The
more there are, the fewer are looked at (decision 0027).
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
"""Samples that are kept. With one more, half of them are dropped, and the next ones are rarer."""
_MOST_CHANGES: Final = 100
"""Changes of a transaction that are looked at."""


class Kind(Enum):
    READ = auto()
    WRITE = auto()
    EVENT = auto()


@dataclass(slots=True)
class Sample:
    """A request, or a change that watchers are told of."""

    at: float
    """Monotonic seconds."""
    weight: float
    """Number of requests or changes that it stands for."""
    kind: Kind
    key: bytes
    """The first key that it is about."""
    size: int
    """Bytes of a read's answer, of a write's request, or of an event."""
    client: Named | None = None
    head: RequestHead | None = None


class Sampler:
    def __init__(self, dispatcher: Turn, after_entry: AfterEntryHooks, keyspace: Keyspace) -> None:
        self._turn, self._after_entry, self._keyspace = dispatcher, after_entry, keyspace
        self._askers = 0
        self.samples: list[Sample] = []
        self._step = 1
        """One of so many requests is looked at, on average."""
        self._requests = self._changes = 0
        """Numbers of requests, and of transactions, to pass over before the next sample."""

    def begin(self) -> None:
        self._askers += 1
        if self._askers > 1:
            return
        self.samples = []
        self._step = max(1, self._step // 2)
        self._turn.add_observer(self._look_at_calls)
        self._after_entry.subscribe(AfterEntryPhase.OBSERVE, self._look_at_changes)

    def end(self) -> None:
        """A client has its answer, or is gone."""
        self._askers -= 1
        if not self._askers:
            self._turn.remove_observer(self._look_at_calls)
            self._after_entry.unsubscribe(self._look_at_changes)
            self.samples = []

    def _gap(self) -> int:
        """How far the next sample is: a regular step would always meet the same client."""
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
        """Samples a call. Returns it as it is to be passed on."""
        look = _REQUESTS.get(path)
        if look is None:
            return passed
        client, tag, head, message = call
        try:
            kind, key = look(message)
        except DecodeError:
            return passed  # its service refuses it
        sample = Sample(monotonic(), self._step, kind, key, len(message), client, head)
        self._add(sample)
        if kind is Kind.WRITE:
            return passed

        def answered(answer: bytes | Status) -> None:
            """A read's size is that of its answer."""
            sample.size = 0 if isinstance(answer, Status) else len(answer)

        sample.size = 0
        return ObservedClient(passed[0], answered), tag, head, message

    def _look_at_changes(self) -> None:
        """Samples the changes that watchers are about to be told of."""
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
    """Those of its first write, or else of its first read."""
    request = TxnRequest.FromString(message)
    read = request.compare[0].key if request.compare else b""
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_put" or name == "request_delete_range":
            return Kind.WRITE, getattr(operation, name).key
        read = read or (operation.request_range.key if name == "request_range" else b"")
    return Kind.READ, read


def _of(kind: Kind, request: Any) -> Callable[[bytes], tuple[Kind, bytes]]:
    parse = request.FromString
    return lambda message: (kind, parse(message).key)


_REQUESTS: Final[dict[bytes, Callable[[bytes], tuple[Kind, bytes]]]] = {
    b"/etcdserverpb.KV/Range": _of(Kind.READ, RangeRequest),
    b"/etcdserverpb.KV/Put": _of(Kind.WRITE, PutRequest),
    b"/etcdserverpb.KV/DeleteRange": _of(Kind.WRITE, DeleteRangeRequest),
    b"/etcdserverpb.KV/Txn": _of_txn,
}

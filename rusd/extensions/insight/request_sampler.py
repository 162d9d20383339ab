"""Samples this member's requests and watch events while an `InsightService.Top` call is in
progress.

The sampling rate falls as the load rises.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from random import getrandbits, random
from time import monotonic
from typing import Any, Final

from google.protobuf.message import DecodeError

from rusd.api.authenticator import Authenticator
from rusd.api.validate import has_too_many_fields
from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.after_entry import AfterEntryHooks, AfterEntryPhase
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.grpc import Status
from rusd.wire.service import ObservedClient, UnaryCall

_MAX_SAMPLES: Final = 1000
"""The maximum number of request and event samples kept. When it is exceeded, half are dropped at
random and the sampling rate is halved.
"""
_MAX_CHANGES_PER_TXN: Final = 100
"""The maximum number of watch events that are sampled from a single transaction."""
_MAX_KEY_BYTES: Final = 4096


class SampleKind(Enum):
    """The type of operation that a sample records."""

    READ = auto()
    WRITE = auto()
    EVENT = auto()


@dataclass(slots=True)
class LoadSample:
    """One sampled request or watch event."""

    taken_at: float
    """When the sample was taken, in seconds on the monotonic clock."""
    weight: float
    """The number of requests or events that this sample represents."""
    kind: SampleKind
    key: bytes
    """The request's first key, or the event's key, cut to `_MAX_KEY_BYTES`."""
    size: int
    """The size in bytes of a read's response, a write's request, or an event."""
    remote: str = ""
    """The address and port of a request's client."""
    user: str = ""


class RequestSampler:
    """Collects weighted samples of KV requests and watch events. It costs nothing while no caller
    is sampling.
    """

    def __init__(
        self,
        dispatcher: BatchDispatcher,
        after_entry: AfterEntryHooks,
        keyspace: Keyspace,
        authenticator: Authenticator,
        max_txn_ops: int,
    ) -> None:
        self._authenticator = authenticator
        self.max_txn_ops = max_txn_ops
        self._dispatcher = dispatcher
        self._after_entry_hooks = after_entry
        self._keyspace = keyspace
        self._active_callers = 0
        self.samples: list[LoadSample] = []
        self._sampling_interval = 1
        """The current sampling interval: on average, one in this many requests is sampled."""
        self._requests_to_skip = self._txns_to_skip = 0
        """The numbers of requests and of transactions to skip before the next sample."""

    def acquire(self) -> None:
        """Starts sampling for one more caller. Each call needs a matching `release`."""
        self._active_callers += 1
        if self._active_callers > 1:
            return
        self.samples = []
        self._sampling_interval = max(1, self._sampling_interval // 2)
        self._dispatcher.add_observer(self._sample_calls)
        self._after_entry_hooks.subscribe(AfterEntryPhase.OBSERVE, self._sample_changes)

    def release(self) -> None:
        """Ends one caller's sampling. After the last caller, sampling stops and the samples are
        dropped.
        """
        self._active_callers -= 1
        if not self._active_callers:
            self._dispatcher.remove_observer(self._sample_calls)
            self._after_entry_hooks.unsubscribe(self._sample_changes)
            self.samples = []

    def _next_gap(self) -> int:
        """Returns how many requests ahead the next sample is. The gap is random, because a fixed
        one could always hit the same client.
        """
        return 1 + int(random() * (2 * self._sampling_interval - 1))

    def _add_sample(self, sample: LoadSample) -> None:
        sample.key = sample.key[:_MAX_KEY_BYTES]
        self.samples.append(sample)
        if len(self.samples) > _MAX_SAMPLES:
            self.samples = [kept for kept in self.samples if getrandbits(1)]
            for kept in self.samples:
                kept.weight *= 2
            self._sampling_interval *= 2

    def _sample_calls(
        self, path: bytes, calls: list[UnaryCall], passed: list[UnaryCall]
    ) -> list[UnaryCall]:
        """Takes samples from a batch of incoming calls, as a `CallObserver` of the dispatcher.
        Returns `passed`, the calls to dispatch, with each sampled read wrapped to record its
        response size.
        """
        index = self._requests_to_skip
        count = len(calls)
        if index < count:
            passed = passed.copy()
            while index < count:
                passed[index] = self._sample_call(path, calls[index], passed[index])
                index += self._next_gap()
        self._requests_to_skip = index - count
        return passed

    def _sample_call(self, path: bytes, call: UnaryCall, passed: UnaryCall) -> UnaryCall:
        """Samples one call, and returns the call to dispatch. A read is wrapped to record its
        response size.
        """
        classify = _CLASSIFIERS.get(path)
        if classify is None:
            return passed
        client, tag, head, message = call
        observable = self._authenticator.observable(client, head, message)
        if classify is _classify_txn and has_too_many_fields(observable, self.max_txn_ops):
            observable = b""
        try:
            kind, key = classify(observable)
        except DecodeError:
            # A malformed request is not sampled. The KV service rejects it.
            return passed
        user = self._authenticator.user_of(client, head)
        sample = LoadSample(
            monotonic(), self._sampling_interval, kind, key, len(message), client.remote, user
        )
        self._add_sample(sample)
        if kind is SampleKind.WRITE:
            return passed

        def record_response_size(response: bytes | Status) -> None:
            """Records the size of the read's response."""
            sample.size = 0 if isinstance(response, Status) else len(response)

        sample.size = 0
        return ObservedClient(passed[0], record_response_size), tag, head, message

    def _sample_changes(self) -> None:
        """Takes samples from the key changes that are about to be sent to watchers as events."""
        transactions = self._keyspace.undelivered_txns
        index = self._txns_to_skip
        count = len(transactions)
        while index < count:
            _, changes = transactions[index]
            if isinstance(changes, list):
                for key, event, _ in changes[:_MAX_CHANGES_PER_TXN]:
                    weight = self._sampling_interval * max(1, len(changes) / _MAX_CHANGES_PER_TXN)
                    self._add_sample(
                        LoadSample(monotonic(), weight, SampleKind.EVENT, key, len(event))
                    )
            index += self._next_gap()
        self._txns_to_skip = index - count


def _classify_txn(message: bytes) -> tuple[SampleKind, bytes]:
    """Returns whether a serialized TxnRequest counts as a read or a write, and the key to attribute
    it to: that of its first write, or else of its first compare or read.
    """
    request = TxnRequest.FromString(message)
    read = request.compare[0].key if request.compare else b""
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_put" or name == "request_delete_range":
            return SampleKind.WRITE, getattr(operation, name).key
        read = read or (operation.request_range.key if name == "request_range" else b"")
    return SampleKind.READ, read


def _make_classifier(
    kind: SampleKind, request_type: Any
) -> Callable[[bytes], tuple[SampleKind, bytes]]:
    """Returns a function that parses a serialized request of `request_type`, and returns `kind`
    (read or write) with the request's key.
    """
    parse = request_type.FromString
    return lambda message: (kind, parse(message).key)


_CLASSIFIERS: Final[dict[bytes, Callable[[bytes], tuple[SampleKind, bytes]]]] = {
    b"/etcdserverpb.KV/Range": _make_classifier(SampleKind.READ, RangeRequest),
    b"/etcdserverpb.KV/Put": _make_classifier(SampleKind.WRITE, PutRequest),
    b"/etcdserverpb.KV/DeleteRange": _make_classifier(SampleKind.WRITE, DeleteRangeRequest),
    b"/etcdserverpb.KV/Txn": _classify_txn,
}

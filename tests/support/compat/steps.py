"""Steps for differential tests of KV, leases and watches, and their seeded generator.

The generator uses few keys, values, leases and revisions, so that most calls touch data from
earlier ones. It avoids requests on which etcd 3.5 is known to crash or violate its guarantees; each
case states its reason.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from tests.fuzz import calls
from tests.support.compat.client import one_line
from tests.support.methods import UNARY_METHODS

# At most twelve keys: etcd's sort is stable only up to that size, and the tests need sort ties.
KEYS = (b"\0", b"a", b"a\0", b"aa", b"ab", b"b", b"ba", b"c", b"c\xff", b"\xff", b"\xff\xff")
WATCH_STREAM_COUNT = 3
LONG_TTL_S = 100_000  # so that no lease expires during a run
# Disjoint from the IDs that servers assign from 0 up. etcd keeps the ID of a watcher cancelled by
# compaction, and an assigned ID must never collide with such an ID.
WATCH_IDS = (1000, 1001, -1, -7, 2**40)

_REQUEST_WEIGHTS: Final[dict[type[Any], float]] = {
    rpc.RangeRequest: 22,
    rpc.PutRequest: 24,
    rpc.DeleteRangeRequest: 8,
    rpc.TxnRequest: 20,
    rpc.CompactionRequest: 1.2,
    rpc.LeaseGrantRequest: 4,
    rpc.LeaseRevokeRequest: 2,
    rpc.LeaseTimeToLiveRequest: 2.5,
    rpc.LeaseLeasesRequest: 0.5,
    rpc.LeaseKeepAliveRequest: 0.8,
    rpc.WatchRequest: 8,
    rpc.HashKVRequest: 1,
}
"""Relative frequency of each request type. In addition, 2% of steps are `SettleStep`."""


@dataclass(frozen=True, slots=True)
class CallStep:
    """A step that makes a unary call."""

    method: str
    request: Message

    def __str__(self) -> str:
        return f"{self.method} {{ {one_line(self.request)} }}"


@dataclass(frozen=True, slots=True)
class KeepAliveStep:
    """A step that sends one lease keep-alive."""

    lease: int


@dataclass(frozen=True, slots=True)
class WatchStep:
    """A step that sends a request on a Watch stream, opening the stream if necessary."""

    stream: int
    request: rpc.WatchRequest

    def __str__(self) -> str:
        return f"Watch stream {self.stream} {{ {one_line(self.request)} }}"


@dataclass(frozen=True, slots=True)
class CloseStreamStep:
    """A step that closes a Watch stream."""

    stream: int


@dataclass(frozen=True, slots=True)
class SettleStep:
    """A step that waits until every watcher has all its events, and compares them."""


CompatStep = CallStep | KeepAliveStep | WatchStep | CloseStreamStep | SettleStep


class ObservedState(Protocol):
    """The server state that the step generator can see."""

    @property
    def revision(self) -> int:
        """The current revision."""

    @property
    def compacted(self) -> int:
        """The compacted revision, 0 before the first compaction."""

    def watch_ids(self, stream: int) -> list[int]:
        """Returns the IDs of a stream's active watchers."""


class StepGenerator:
    """Generates steps, reproducibly for the same seed and the same responses."""

    def __init__(self, seed: int, state: ObservedState) -> None:
        """Seeds the generator, which consults `state` before each step."""
        self._random = Random(seed)
        self._state = state
        self._pool = calls.ValuePool(
            keys=KEYS,
            values=(b"", b"1", b"2", b"3", b"\0\xff", b"x" * 40),
            range_ends=(b"", b"", b"\0", *KEYS),
            ttls=(LONG_TTL_S, LONG_TTL_S + 1, 9_000_000_000),
            watch_ids=(0, 0, *WATCH_IDS),
        )
        self._call_generator = calls.CallGenerator(seed, self._pool)

    def next_step(self) -> CompatStep:
        if self._with_probability(0.02):
            return SettleStep()
        kind = self._random.choices(list(_REQUEST_WEIGHTS), list(_REQUEST_WEIGHTS.values()))[0]
        if kind is rpc.WatchRequest:
            return self._watch_step()
        request = self.random_request(kind)
        if kind is rpc.LeaseKeepAliveRequest:
            return KeepAliveStep(request.ID)
        return CallStep(UNARY_METHODS[kind].name, request)

    def random_request(self, kind: type[Any]) -> Any:
        """Generates a request of type `kind`, retrying until it need not be skipped."""
        pool = self._pool
        state = self._state
        pool.revision, pool.compact_revision = state.revision, state.compacted
        while True:
            request = self._call_generator.random_message(kind.DESCRIPTOR, 0)
            if not self.skip_reason(request):
                return request

    def skip_reason(self, request: Any) -> str:
        if isinstance(request, rpc.HashKVRequest) and 0 < request.revision < self._state.compacted:
            return "etcd serves some compacted revisions from cached hashes"
        return request_skip_reason(request)

    def _with_probability(self, probability: float) -> bool:
        return self._random.random() < probability

    def _watch_step(self) -> CompatStep:
        stream = self._random.randrange(WATCH_STREAM_COUNT)
        ids = self._state.watch_ids(stream)
        kind = self._random.choices(
            ("create", "cancel", "progress", "close"), (50, 5 + 3 * len(ids), 8, 4)
        )[0]
        if kind == "close":
            return CloseStreamStep(stream)
        if kind == "progress":
            return WatchStep(stream, rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))
        if kind == "cancel":
            use_active_id = ids and not self._with_probability(0.1)
            watch_id = self._random.choice(ids if use_active_id else (*WATCH_IDS, 500))
            cancel = rpc.WatchCancelRequest(watch_id=watch_id)
            return WatchStep(stream, rpc.WatchRequest(cancel_request=cancel))
        create = self.random_request(rpc.WatchCreateRequest)
        return WatchStep(stream, rpc.WatchRequest(create_request=create))


def request_skip_reason(request: Message) -> str:
    """Returns why a request must be skipped, or "" if it can be compared with etcd."""
    match request:
        case rpc.LeaseGrantRequest():
            if not request.ID:
                return "each server chooses a different ID"
            if request.TTL < LONG_TTL_S:
                return "the lease would expire on one server before the other"
        case rpc.TxnRequest():
            return _txn_skip_reason(request)
    return ""


def _txn_skip_reason(request: rpc.TxnRequest) -> str:
    parts = [part.ListFields()[0][1] for part in txn_operations(request) if part.ListFields()]
    # `parts` includes the nested operations, so recursing again would take exponential time.
    leaves = (part for part in parts if not isinstance(part, rpc.TxnRequest))
    if reason := next(filter(None, map(request_skip_reason, leaves)), ""):
        return reason
    puts = any(isinstance(part, rpc.PutRequest) for part in parts)
    deletes = [part for part in parts if isinstance(part, rpc.DeleteRangeRequest)]
    if puts and any(delete.range_end == b"\0" for delete in deletes):
        return "etcd misses the overlap of put and delete, and may crash"
    return ""


def is_nested_read(request: Message) -> bool:
    """Returns whether this is a transaction that rusd serves as a read, and etcd as a write."""
    if not isinstance(request, rpc.TxnRequest):
        return False
    kinds = {each.WhichOneof("request") for each in txn_operations(request)}
    return kinds - {"request_range"} == {"request_txn"}


def txn_operations(request: rpc.TxnRequest) -> Iterator[rpc.RequestOp]:
    """Yields all operations of a transaction, including those of nested transactions."""
    for op in (*request.success, *request.failure):
        yield op
        if op.HasField("request_txn"):
            yield from txn_operations(op.request_txn)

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
from tests.compat.client import one_line
from tests.fuzz import calls
from tests.methods import UNARY

# At most twelve keys: etcd's sort is stable only up to that size, and the tests need sort ties.
KEYS = (b"\0", b"a", b"a\0", b"aa", b"ab", b"b", b"ba", b"c", b"c\xff", b"\xff", b"\xff\xff")
STREAMS = 3
FOREVER = 100_000  # so that no lease expires during a run
# Disjoint from the IDs that servers assign from 0 up. etcd keeps the ID of a watcher cancelled by
# compaction, and an assigned ID must never collide with such an ID.
WATCH_IDS = (1000, 1001, -1, -7, 2**40)

_WEIGHTS: Final[dict[type[Any], float]] = {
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
class Call:
    """A step that makes a unary call."""

    method: str
    request: Message

    def __str__(self) -> str:
        return f"{self.method} {{ {one_line(self.request)} }}"


@dataclass(frozen=True, slots=True)
class KeepAlive:
    """A step that sends one lease keep-alive."""

    lease: int


@dataclass(frozen=True, slots=True)
class Watch:
    """A step that sends a request on a Watch stream, opening the stream if necessary."""

    stream: int
    request: rpc.WatchRequest

    def __str__(self) -> str:
        return f"Watch stream {self.stream} {{ {one_line(self.request)} }}"


@dataclass(frozen=True, slots=True)
class CloseStream:
    """A step that closes a Watch stream."""

    stream: int


@dataclass(frozen=True, slots=True)
class Settle:
    """A step that waits until every watcher has all its events, and compares them."""


Step = Call | KeepAlive | Watch | CloseStream | Settle


class World(Protocol):
    """The server state that the step generator can see."""

    @property
    def revision(self) -> int:
        """The current revision."""

    @property
    def compacted(self) -> int:
        """The compacted revision, 0 before the first compaction."""

    def watch_ids(self, stream: int) -> list[int]:
        """Returns the IDs of a stream's active watchers."""


class Generator:
    """Generates steps, reproducibly for the same seed and the same responses."""

    def __init__(self, seed: int, world: World) -> None:
        """Seeds the generator, which consults `state` before each step."""
        self._random = Random(seed)
        self._world = world
        self._known = calls.World(
            keys=KEYS,
            values=(b"", b"1", b"2", b"3", b"\0\xff", b"x" * 40),
            range_ends=(b"", b"", b"\0", *KEYS),
            ttls=(FOREVER, FOREVER + 1, 9_000_000_000),
            watch_ids=(0, 0, *WATCH_IDS),
        )
        self._requests = calls.Generator(seed, self._known)

    def step(self) -> Step:
        if self._chance(0.02):
            return Settle()
        kind = self._random.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0]
        if kind is rpc.WatchRequest:
            return self._watch()
        request = self.request(kind)
        if kind is rpc.LeaseKeepAliveRequest:
            return KeepAlive(request.ID)
        return Call(UNARY[kind].name, request)

    def request(self, kind: type[Any]) -> Any:
        """Generates a request of type `kind`, retrying until it need not be skipped."""
        known, world = self._known, self._world
        known.revision, known.compacted = world.revision, world.compacted
        while True:
            request = self._requests.message(kind.DESCRIPTOR, 0)
            if not self.why_not(request):
                return request

    def why_not(self, request: Any) -> str:
        if isinstance(request, rpc.HashKVRequest) and 0 < request.revision < self._world.compacted:
            return "etcd serves some compacted revisions from cached hashes"
        return why_not(request)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _watch(self) -> Step:
        stream = self._random.randrange(STREAMS)
        ids = self._world.watch_ids(stream)
        kind = self._random.choices(
            ("create", "cancel", "progress", "close"), (50, 5 + 3 * len(ids), 8, 4)
        )[0]
        if kind == "close":
            return CloseStream(stream)
        if kind == "progress":
            return Watch(stream, rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))
        if kind == "cancel":
            known = ids and not self._chance(0.1)
            watch_id = self._random.choice(ids if known else (*WATCH_IDS, 500))
            cancel = rpc.WatchCancelRequest(watch_id=watch_id)
            return Watch(stream, rpc.WatchRequest(cancel_request=cancel))
        create = self.request(rpc.WatchCreateRequest)
        return Watch(stream, rpc.WatchRequest(create_request=create))


def why_not(request: Message) -> str:
    """Returns why a request must be skipped, or "" if it can be compared with etcd 3.5."""
    match request:
        case rpc.LeaseGrantRequest():
            if not request.ID:
                return "each server chooses a different ID"
            if request.TTL < FOREVER:
                return "the lease would expire on one server before the other"
        case rpc.RangeRequest():
            if not 0 <= request.sort_target <= 4:
                return "crashes etcd"
            if not 0 <= request.sort_order <= 2:
                return "an error since 3.6"
        case rpc.TxnRequest():
            return _why_not_txn(request)
    return ""


def _why_not_txn(request: rpc.TxnRequest) -> str:
    parts = [part.ListFields()[0][1] for part in operations(request) if part.ListFields()]
    if found := next(filter(None, map(why_not, parts)), ""):
        return found
    puts = any(isinstance(part, rpc.PutRequest) for part in parts)
    deletes = [part for part in parts if isinstance(part, rpc.DeleteRangeRequest)]
    if puts and any(delete.range_end == b"\0" for delete in deletes):
        return "etcd misses the overlap of put and delete, and may crash"
    return ""


def operations(request: rpc.TxnRequest) -> Iterator[rpc.RequestOp]:
    """Yields all operations of a transaction, including those of nested transactions."""
    for op in (*request.success, *request.failure):
        yield op
        if op.HasField("request_txn"):
            yield from operations(op.request_txn)

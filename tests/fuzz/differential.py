"""Differential fuzzing: sends random calls to etcd and rusd, and compares the responses.

Status codes and error messages must match too. `python -m tests.compat --kind any` runs it and
shrinks failures.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

import grpc
from google.protobuf.message import Message

from rusd.api.errors import MEMBER_EXIST, PEER_URL_EXIST
from rusd.pb import insight_pb2 as insight
from rusd.pb import lock_pb2 as lock
from rusd.pb import overview_pb2 as overview
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.election_pb2 import CampaignRequest, ProclaimRequest, ResignRequest
from tests.compat import steps
from tests.compat.client import WatchStream, comparable
from tests.compat.pair import DifferenceError, ReferenceStoppedError, same
from tests.compat.steps import FOREVER, KEYS, operations
from tests.fuzz.calls import Call, Generator, World, one_line
from tests.methods import METHODS, UNARY, WATCH

_WAIT: Final = 0.5
"""Timeout for a call that may block indefinitely, such as Lock."""

_WAITING: Final = (
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
)
_STABLE: Final = 12
_MARK: Final = 99_999
"""ID of a sentinel watcher that is created last. All responses up to its own are compared."""

_OTHER_IN_3_5: Final = {
    "RangeStream": "not in etcd 3.5",
    "Downgrade": "depends on the server version, which differs",
    "AuthStatus": "open to all clients since 3.6",
    "AuthEnable": "later calls would need tokens; `tests.compat --kind auth` covers it",
    "Snapshot": "the files differ byte for byte; the backup tests read both",
    **{
        method.name: "specific to rusd"
        for file in (insight.DESCRIPTOR, overview.DESCRIPTOR)
        for service in file.services_by_name.values()
        for method in service.methods
    },
}
"""Methods that are not compared, and why."""


class Side:
    """Sends fuzzed calls to one of the two compared servers."""

    def __init__(self, channel: grpc.Channel, seconds: float) -> None:
        """Uses `seconds` as the timeout of each call."""
        self.channel, self._seconds = channel, seconds

    def ask(self, call: Call) -> Callable[[], str]:
        """Starts a call. Returns a function that waits for the result, formatted as one line."""
        method = call.method
        seconds = _WAIT if method.path in _WAITING else self._seconds
        if method == WATCH:
            return partial(_watched, WatchStream(self.channel, seconds), call.messages)
        begin = method.on(self.channel)
        sent = iter(call.messages) if method.streams_requests else call.messages[0]
        if method.streams_responses:
            return partial(_streamed, begin(sent, timeout=seconds))
        return partial(_answered, begin.future(sent, timeout=seconds))

    def everything(self) -> rpc.RangeResponse:
        """Counts all keys. The response also carries the current revision."""
        everything = rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        ask = UNARY[rpc.RangeRequest].on(self.channel)
        answer: rpc.RangeResponse = ask(everything, timeout=self._seconds)
        return answer


def _error(error: grpc.RpcError) -> str:
    details = error.details()
    if details == MEMBER_EXIST.message:
        # etcd returns this error for the same URLs within one second, because it derives member IDs
        # from the URLs and the time.
        details = PEER_URL_EXIST.message
    return f"{error.code().name}: {details}"


def _answered(future: grpc.Future) -> str:
    try:
        return _shown(future.result())
    except grpc.RpcError as error:
        return _error(error)


def _streamed(responses: Iterator[Message]) -> str:
    """Formats all responses of a stream, sorted because their order may differ by server."""
    found: list[str] = []
    try:
        found.extend(_shown(response) for response in responses)
    except grpc.RpcError as error:
        return " ".join((*sorted(found), _error(error)))
    return " ".join(sorted(found))


def _watched(stream: WatchStream, requests: Sequence[Message]) -> str:
    """Sends watch requests, and formats the responses to creates and cancels.

    Cancellations caused by compaction are omitted, because their timing is not deterministic.
    """
    mark = rpc.WatchCreateRequest(key=b"mark", watch_id=_MARK)
    for request in (*requests, rpc.WatchRequest(create_request=mark)):
        stream.send(request)  # type: ignore[arg-type]
    stream.wait(
        lambda: bool(stream.faults) or any(each.watch_id == _MARK for each in stream.controls)
    )
    answers = [_shown(each) for each in stream.controls if not each.compact_revision]
    stream.close()
    return " ".join((*answers, *stream.faults))


def _shown(response: Message) -> str:
    """Formats a response without the fields that legitimately differ between servers."""
    comparable(response)
    if isinstance(response, rpc.StatusResponse | rpc.HashResponse):
        return "OK"
    members = getattr(response, "members", None)
    if members:
        members.sort(key=lambda member: member.name)
    for member in members or ():
        member.ID = 0
        if member.name:
            # This is the server itself, whose ports differ.
            del member.clientURLs[:], member.peerURLs[:]
    if isinstance(response, rpc.MemberAddResponse):
        response.member.ID = 0
    return f"OK {one_line(response)}"


def why_not(call: Call) -> str:
    """Returns why a call must be skipped, or "" if it can be compared with etcd 3.5."""
    request = call.messages[0]
    if call.method.name in _OTHER_IN_3_5:
        return _OTHER_IN_3_5[call.method.name]
    match request:
        case lock.LockRequest() | CampaignRequest():
            if not request.lease:
                return "each server chooses a different lease"
        case ProclaimRequest() | ResignRequest():
            if not request.leader.lease:
                return "etcd grants a lease, as it does for Campaign"
        case rpc.AuthUserChangePasswordRequest():
            if request.hashedPassword and not request.password:
                return "etcd accepts a password hash from the client"
        case rpc.AlarmRequest():
            is_unknown = request.action == request.ACTIVATE and not 0 <= request.alarm <= 2
            if is_unknown or not 0 <= request.action <= 2:
                return "crashes etcd"
        case rpc.AuthRoleGetRequest(role="root"):
            return "reported with permission for all keys since 3.6"
    return steps.why_not(request)


class Beside:
    """Runs fuzzed calls on etcd and the server under test, and compares the responses."""

    def __init__(self, reference: grpc.Channel, subject: grpc.Channel, seconds: float) -> None:
        """Takes ownership of channels to two fresh servers. `seconds` is the call timeout."""
        self._sides = Side(reference, seconds), Side(subject, seconds)
        self._seconds = seconds
        self._world = World(members=(1, 2), keys=KEYS, ttls=(FOREVER, FOREVER + 1))
        self._compared = 0

    def draws(self, seed: int) -> Callable[[], Call]:
        """Returns a function that generates the next random call."""
        methods = [each for each in METHODS.values() if each.name not in _OTHER_IN_3_5]
        return Generator(seed, self._world, methods).call

    def settle(self) -> None:
        """Does nothing, because no response is outstanding between calls."""

    def close(self) -> None:
        for side in self._sides:
            side.channel.close()

    def run(self, call: Call) -> None:
        """Sends a call to both servers. Raises DifferenceError or ReferenceCrashedError."""
        if why_not(call) or self._why_not_watch(call) or self._why_not_sorted(call):
            return
        expected, seen = (wait() for wait in [side.ask(call) for side in self._sides])
        if expected.startswith("UNAVAILABLE") and "etcdserver" not in expected:
            raise ReferenceStoppedError(str(call))
        if "DEADLINE_EXCEEDED" in expected + seen and call.method.path in _WAITING:
            self._even_out()
            return
        same(expected, seen)
        self._compared += 1
        self._learn(call)

    def _why_not_watch(self, call: Call) -> str:
        creates = [
            request.create_request.start_revision
            for request in call.messages
            if isinstance(request, rpc.WatchRequest)
        ]
        if len(creates) > 1 and any(0 < start < self._world.compacted for start in creates):
            return "etcd keeps the id of a watcher that compaction has cancelled"
        return ""

    def _why_not_sorted(self, call: Call) -> str:
        request = call.messages[0]
        ranges = [request] if isinstance(request, rpc.RangeRequest) else []
        parts = list(operations(request)) if isinstance(request, rpc.TxnRequest) else []
        ranges += [part.request_range for part in parts]
        if not any(each.sort_target for each in ranges):
            return ""
        if self._sides[0].everything().count + len(parts) > _STABLE:
            return "etcd's sort is stable for a few keys only"
        return ""

    def _even_out(self) -> None:
        """Waits until both servers have cleaned up after a call that timed out."""
        deadline = time.monotonic() + self._seconds
        while len(revisions := {side.everything().header.revision for side in self._sides}) > 1:
            if time.monotonic() > deadline:
                raise DifferenceError(f"the revisions differ: {revisions}")
            time.sleep(0.01)

    def _learn(self, call: Call) -> None:
        world, request = self._world, call.messages[0]
        if call.method.name in ("Put", "Txn", "DeleteRange"):
            if not self._compared % 8:
                world.revision = self._sides[0].everything().header.revision
        elif isinstance(request, rpc.CompactionRequest):
            if world.compacted < request.revision <= world.revision:
                world.compacted = request.revision
        elif isinstance(request, rpc.AlarmRequest) and request.action:
            alarm = request.memberID, int(request.alarm)
            others = [each for each in world.alarms if each != alarm]
            world.alarms = [*others, alarm] if request.action == request.ACTIVATE else others

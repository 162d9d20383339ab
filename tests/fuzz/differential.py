"""Drawn calls of the whole API to two servers: codes, texts and answers are equal.

`python -m tests.compat --kind any` runs them, and shrinks.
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
"""Seconds for a call that waits for its turn, perhaps in vain."""

_WAITING: Final = (
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
)
_STABLE: Final = 12
_MARK: Final = 99_999
"""Id of a watcher that is created last: all answers before its own are compared."""

_OTHER_IN_3_5: Final = {
    "RangeStream": "younger than etcd 3.5",
    "Downgrade": "judged by the version, which is another",
    "AuthStatus": "told to everybody since 3.6",
    "AuthEnable": "calls need tokens then: `tests.compat --kind auth` has them",
    "Snapshot": "a file that is made otherwise; the tests of backups read both",
    **{
        method.name: "rusd's own"
        for file in (insight.DESCRIPTOR, overview.DESCRIPTOR)
        for service in file.services_by_name.values()
        for method in service.methods
    },
}
"""Methods that are not compared, and why."""


class Side:
    """One of the two servers."""

    def __init__(self, channel: grpc.Channel, seconds: float) -> None:
        """A call may take so many seconds."""
        self.channel, self._seconds = channel, seconds

    def ask(self, call: Call) -> Callable[[], str]:
        """Begins a call. The function that is returned waits for the answer, on one line."""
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
        """The revision, and how many keys there are."""
        everything = rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        ask = UNARY[rpc.RangeRequest].on(self.channel)
        answer: rpc.RangeResponse = ask(everything, timeout=self._seconds)
        return answer


def _error(error: grpc.RpcError) -> str:
    details = error.details()
    if details == MEMBER_EXIST.message:
        # etcd says this of the same URLs within a second, as it makes its ids of both.
        details = PEER_URL_EXIST.message
    return f"{error.code().name}: {details}"


def _answered(future: grpc.Future) -> str:
    try:
        return _shown(future.result())
    except grpc.RpcError as error:
        return _error(error)


def _streamed(responses: Iterator[Message]) -> str:
    """All responses of a stream until it ends, sorted: servers may differ in their order."""
    found: list[str] = []
    try:
        found.extend(_shown(response) for response in responses)
    except grpc.RpcError as error:
        return " ".join((*sorted(found), _error(error)))
    return " ".join(sorted(found))


def _watched(stream: WatchStream, requests: Sequence[Message]) -> str:
    """The answers to creates and cancels; those of a cancel by compaction come when they will."""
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
    """The response, without the parts that differ between two like servers."""
    comparable(response)
    if isinstance(response, rpc.StatusResponse | rpc.HashResponse):
        return "OK"
    members = getattr(response, "members", None)
    if members:
        members.sort(key=lambda member: member.name)
    for member in members or ():
        member.ID = 0
        if member.name:
            # The server itself, at ports of its own.
            del member.clientURLs[:], member.peerURLs[:]
    if isinstance(response, rpc.MemberAddResponse):
        response.member.ID = 0
    return f"OK {one_line(response)}"


def why_not(call: Call) -> str:
    """Why a call is not made: etcd 3.5 would crash, or the answers cannot be equal."""
    request = call.messages[0]
    if call.method.name in _OTHER_IN_3_5:
        return _OTHER_IN_3_5[call.method.name]
    match request:
        case lock.LockRequest() | CampaignRequest():
            if not request.lease:
                return "each server chooses another lease"
        case ProclaimRequest() | ResignRequest():
            if not request.leader.lease:
                return "etcd makes a lease for it, as if it campaigned"
        case rpc.AuthUserChangePasswordRequest():
            if request.hashedPassword and not request.password:
                return "etcd takes a hash that the client has made"
        case rpc.AlarmRequest():
            is_unknown = request.action == request.ACTIVATE and not 0 <= request.alarm <= 2
            if is_unknown or not 0 <= request.action <= 2:
                return "crashes etcd"
        case rpc.AuthRoleGetRequest(role="root"):
            return "shown as a right to everything since 3.6"
    return steps.why_not(request)


class Beside:
    """Both servers, and their state as far as the answers have shown it."""

    def __init__(self, reference: grpc.Channel, subject: grpc.Channel, seconds: float) -> None:
        """Take over channels to two new servers; a call may take `seconds`."""
        self._sides = Side(reference, seconds), Side(subject, seconds)
        self._seconds = seconds
        self._world = World(members=(1, 2), keys=KEYS, ttls=(FOREVER, FOREVER + 1))
        self._compared = 0

    def draws(self, seed: int) -> Callable[[], Call]:
        """A function that draws the next call."""
        methods = [each for each in METHODS.values() if each.name not in _OTHER_IN_3_5]
        return Generator(seed, self._world, methods).call

    def settle(self) -> None:
        """Nothing is outstanding between calls."""

    def close(self) -> None:
        for side in self._sides:
            side.channel.close()

    def run(self, call: Call) -> None:
        """Make a call of both. Raises DifferenceError, and ReferenceStoppedError."""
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
        """Waits until both have cleaned up after a call that was given up."""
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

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
from rusd.pb import lock_pb2 as lock
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.auth_pb2 import Permission
from rusd.pb.election_pb2 import CampaignRequest, ProclaimRequest, ResignRequest
from tests.fuzz.calls import CallGenerator, FuzzCall, GrpcMethod, ValuePool, abbreviate_message
from tests.support.compat import steps
from tests.support.compat.client import CallResult, WatchRecorder, normalize_response
from tests.support.compat.etcd37 import drop_known_differences
from tests.support.compat.pair import DifferenceError, assert_same
from tests.support.compat.steps import KEYS, LONG_TTL_S, txn_operations
from tests.support.methods import METHODS, UNARY_METHODS, WATCH_METHOD

_BLOCKING_CALL_TIMEOUT_S: Final = 0.5
"""Timeout for a call that may block indefinitely, such as Lock."""

_BLOCKING_METHODS: Final = (
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
)
_MAX_STABLE_SORT_KEYS: Final = 12
_SENTINEL_WATCH_ID: Final = 99_999
"""ID of a sentinel watcher that is created last. All responses up to its own are compared."""

_EXCLUDED_METHODS: Final = {
    "RangeStream": "the messages are split differently; `tests.compat --kind kv` merges them",
    "Downgrade": "depends on the server version, which differs",
    "AuthEnable": "later calls would need tokens; `tests.compat --kind auth` covers it",
    "Snapshot": "the files differ byte for byte; the backup tests read both",
}
"""Methods that are not compared, and why."""


def _exclusion_reason(method: GrpcMethod) -> str:
    """Returns why a method is not compared, or "" if it is."""
    if method.path.startswith("/rusd"):
        return "specific to rusd"
    return _EXCLUDED_METHODS.get(method.name, "")


class FuzzClient:
    """Sends fuzzed calls to one of the two compared servers."""

    def __init__(self, channel: grpc.Channel, seconds: float) -> None:
        """Uses `seconds` as the timeout of each call."""
        self.channel = channel
        self._timeout_s = seconds

    def start_call(self, call: FuzzCall) -> Callable[[], str]:
        """Starts a call. Returns a function that waits for the result, formatted as one line."""
        method = call.method
        seconds = _BLOCKING_CALL_TIMEOUT_S if method.path in _BLOCKING_METHODS else self._timeout_s
        if method == WATCH_METHOD:
            return partial(_watch_result, WatchRecorder(self.channel, seconds), call.messages)
        stub = method.bind(self.channel)
        sent = iter(call.messages) if method.streams_requests else call.messages[0]
        if method.streams_responses:
            return partial(_stream_result, stub(sent, timeout=seconds))
        return partial(_unary_result, call.messages[0], stub.future(sent, timeout=seconds))

    def count_keys(self) -> rpc.RangeResponse:
        """Counts all keys. The response also carries the current revision."""
        request = rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        stub = UNARY_METHODS[rpc.RangeRequest].bind(self.channel)
        response: rpc.RangeResponse = stub(request, timeout=self._timeout_s)
        return response

    def permissions(self, role: str) -> list[Permission]:
        """Returns a role's permissions in their stored order, or none if it does not exist."""
        stub = UNARY_METHODS[rpc.AuthRoleGetRequest].bind(self.channel)
        try:
            return list(stub(rpc.AuthRoleGetRequest(role=role), timeout=self._timeout_s).perm)
        except grpc.RpcError as error:
            if error.details() != "etcdserver: role name not found":
                raise
            return []


def _error_result(error: grpc.RpcError) -> CallResult:
    details = error.details()
    if details == MEMBER_EXIST.message:
        # etcd returns this error for the same URLs within one second, because it derives member IDs
        # from the URLs and the time.
        details = PEER_URL_EXIST.message
    return CallResult(None, error.code().name, details)


def _unary_result(request: Message, future: grpc.Future) -> str:
    try:
        result = CallResult(future.result())
    except grpc.RpcError as error:
        result = _error_result(error)
    result = drop_known_differences(result, request)
    return str(result) if result.response is None else _format_response(result.response)


def _stream_result(responses: Iterator[Message]) -> str:
    """Formats all responses of a stream, sorted because their order may differ by server."""
    lines: list[str] = []
    try:
        lines.extend(_format_response(response) for response in responses)
    except grpc.RpcError as error:
        return " ".join((*sorted(lines), str(_error_result(error))))
    return " ".join(sorted(lines))


def _watch_result(stream: WatchRecorder, requests: Sequence[Message]) -> str:
    """Sends watch requests, and formats the responses to creates and cancels.

    Cancellations caused by compaction are omitted, because their timing is not deterministic.
    """
    sentinel = rpc.WatchCreateRequest(key=b"mark", watch_id=_SENTINEL_WATCH_ID)
    for request in (*requests, rpc.WatchRequest(create_request=sentinel)):
        stream.send(request)
    stream.wait(
        lambda: (
            bool(stream.errors)
            or any(each.watch_id == _SENTINEL_WATCH_ID for each in stream.controls)
        )
    )
    responses = [_format_response(each) for each in stream.controls if not each.compact_revision]
    stream.close()
    return " ".join((*responses, *stream.errors))


def _format_response(response: Message) -> str:
    """Formats a response without the fields that legitimately differ between servers."""
    normalize_response(response)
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
    return f"OK {abbreviate_message(response)}"


def call_skip_reason(call: FuzzCall) -> str:
    """Returns why a call must be skipped, or "" if it can be compared with etcd."""
    request = call.messages[0]
    if reason := _exclusion_reason(call.method):
        return reason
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
    return steps.request_skip_reason(request)


class FuzzPair:
    """Runs fuzzed calls on etcd and the server under test, and compares the responses."""

    def __init__(self, reference: grpc.Channel, subject: grpc.Channel, seconds: float) -> None:
        """Takes ownership of channels to two fresh servers. `seconds` is the call timeout."""
        self._clients = FuzzClient(reference, seconds), FuzzClient(subject, seconds)
        self._timeout_s = seconds
        self._pool = ValuePool(members=(1, 2), keys=KEYS, ttls=(LONG_TTL_S, LONG_TTL_S + 1))
        self._compared_count = 0
        self.skipped_count = 0
        self._compaction_revisions: list[int] = []

    def call_generator(self, seed: int) -> Callable[[], FuzzCall]:
        """Returns a function that generates the next random call."""
        methods = [each for each in METHODS.values() if not _exclusion_reason(each)]
        return CallGenerator(seed, self._pool, methods).next_call

    def settle(self) -> None:
        """Does nothing, because no response is outstanding between calls."""

    def close(self) -> None:
        for client in self._clients:
            client.channel.close()

    def run(self, call: FuzzCall) -> None:
        """Sends a call to both servers. Raises DifferenceError."""
        if self.skip_reason(call):
            self.skipped_count += 1
            return
        expected, actual = (
            wait() for wait in [client.start_call(call) for client in self._clients]
        )
        if "DEADLINE_EXCEEDED" in expected + actual and call.method.path in _BLOCKING_METHODS:
            self._wait_for_equal_revisions()
            return
        assert_same(expected, actual)
        self._compared_count += 1
        self._update_pool(call)
        request = call.messages[0]
        if isinstance(request, rpc.CompactionRequest) and expected.startswith("OK"):
            self._compaction_revisions.append(request.revision)

    def skip_reason(self, call: FuzzCall) -> str:
        """Returns why a call must be skipped in the servers' current state, or "" if it can be
        compared.
        """
        request = call.messages[0]
        match request:
            case rpc.HashKVRequest():
                if request.revision > 0 and request.revision in self._compaction_revisions[:-1]:
                    return "etcd keeps the hashes of earlier compactions"
            case rpc.AuthRoleGrantPermissionRequest():
                granted = self._clients[0].permissions(request.name)
                ends = [each.range_end for each in granted if each.key == request.perm.key]
                if request.perm.range_end in ends[1:]:
                    return "etcd updates only a key's first permission, and duplicates the others"
        return (
            call_skip_reason(call)
            or self._alarm_skip_reason(request)
            or self._watch_skip_reason(call)
            or self._sort_skip_reason(request)
        )

    def _alarm_skip_reason(self, request: Message) -> str:
        alarms = {alarm for _, alarm in self._pool.alarms}
        if rpc.CORRUPT in alarms and steps.is_nested_read(request):
            return "etcd treats a nested transaction as a write"
        return ""

    def _watch_skip_reason(self, call: FuzzCall) -> str:
        creates = [
            request.create_request.start_revision
            for request in call.messages
            if isinstance(request, rpc.WatchRequest)
        ]
        compacted = max(self._compaction_revisions, default=0)
        if len(creates) > 1 and any(0 < start < compacted for start in creates):
            return "etcd keeps the id of a watcher that compaction has cancelled"
        return ""

    def _sort_skip_reason(self, request: Message) -> str:
        ranges = [request] if isinstance(request, rpc.RangeRequest) else []
        parts = list(txn_operations(request)) if isinstance(request, rpc.TxnRequest) else []
        ranges += [part.request_range for part in parts]
        if not any(each.sort_target for each in ranges):
            return ""
        if self._clients[0].count_keys().count + len(parts) > _MAX_STABLE_SORT_KEYS:
            return "etcd's sort is stable for a few keys only"
        return ""

    def _wait_for_equal_revisions(self) -> None:
        """Waits until both servers have cleaned up after a call that timed out."""
        deadline = time.monotonic() + self._timeout_s
        while (
            len(revisions := {client.count_keys().header.revision for client in self._clients}) > 1
        ):
            if time.monotonic() > deadline:
                raise DifferenceError(f"the revisions differ: {revisions}")
            time.sleep(0.01)

    def _update_pool(self, call: FuzzCall) -> None:
        pool = self._pool
        request = call.messages[0]
        if call.method.name in ("Put", "Txn", "DeleteRange"):
            if not self._compared_count % 8:
                pool.revision = self._clients[0].count_keys().header.revision
        elif isinstance(request, rpc.CompactionRequest):
            if pool.compact_revision < request.revision <= pool.revision:
                pool.compact_revision = request.revision
        elif isinstance(request, rpc.AlarmRequest) and request.action:
            alarm = request.memberID, int(request.alarm)
            others = [each for each in pool.alarms if each != alarm]
            pool.alarms = [*others, alarm] if request.action == request.ACTIVATE else others

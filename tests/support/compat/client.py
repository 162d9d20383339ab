"""A gRPC test client that normalizes responses, so that two servers can be compared.

Member IDs, cluster IDs, Raft terms and elapsed time differ even between equivalent servers.
`normalize_response` removes these differences and keeps everything else.
"""

import queue
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import grpc
from google.protobuf.message import Message

from rusd.pb import kv_pb2 as kv
from rusd.pb import rpc_pb2 as rpc
from tests.support.methods import KEEP_ALIVE_METHOD, UNARY_METHODS, WATCH_METHOD

RESPONSE_TIMEOUT_S = 30.0

Metadata = tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class CallResult:
    """The result of a gRPC call: a response, or a status code and error message."""

    response: Message | None
    code: str = "OK"
    details: str = ""

    def __str__(self) -> str:
        if self.response is None:
            return f"{self.code}: {self.details}"
        return f"{type(self.response).__name__} {{ {one_line(self.response)} }}"


def one_line(message: Message) -> str:
    return " ".join(str(message).split())


def normalize_response(message: Message) -> Message:
    """Clears or clamps the fields that differ between equivalent servers, in place."""
    if isinstance(message, rpc.ResponseHeader):
        # Nested headers may lack the IDs, so keep whether each field was set.
        message.cluster_id = min(message.cluster_id, 1)
        message.member_id = min(message.member_id, 1)
        message.raft_term = min(message.raft_term, 1)
    elif isinstance(message, rpc.LeaseTimeToLiveResponse):
        message.TTL = min(message.TTL, 1)  # -1 means that the lease does not exist
        message.keys[:] = sorted(message.keys)
    elif isinstance(message, rpc.LeaseLeasesResponse):
        message.leases.sort(key=lambda lease: lease.ID)
    elif isinstance(message, rpc.HashKVResponse):
        # The hash depends on the storage format. etcd 3.5 has no hash_revision, and at a compacted
        # revision may return a hash that it cached before the compaction.
        message.hash = 0
        message.compact_revision = 0
        message.hash_revision = 0
    elif isinstance(message, rpc.AuthenticateResponse):
        message.token = "a token" if message.token else ""
    elif isinstance(message, rpc.MemberListResponse):
        del message.members[:]
    for descriptor, value in message.ListFields():
        if descriptor.type == descriptor.TYPE_MESSAGE:
            for inner in (value,) if isinstance(value, Message) else value:
                normalize_response(inner)
    return message


class WatchRecorder:
    """A Watch stream that sends requests, and sorts the responses by kind.

    `controls` holds the responses to creates and cancels, and `progress` the progress
    notifications. `events` holds each watch ID's events since that watcher was created. `fragments`
    counts responses that the next one continues. `errors` lists stream failures and violations of
    the watch guarantees that can be detected without a second server.
    """

    def __init__(
        self,
        channel: grpc.Channel,
        seconds: float = RESPONSE_TIMEOUT_S,
        metadata: Metadata = (),
        wait_for_ready: bool = False,
    ) -> None:
        """Opens the stream. `seconds` is the default timeout for waits."""
        self._timeout_s = seconds
        self.controls: list[rpc.WatchResponse] = []
        self.progress: list[rpc.WatchResponse] = []
        self.events: dict[int, list[kv.Event]] = {}
        self.errors: list[str] = []
        self.fragments = 0
        self._fragmented: set[int] = set()
        self._changed = threading.Condition()
        self._requests: queue.SimpleQueue[rpc.WatchRequest | None] = queue.SimpleQueue()
        self._call = WATCH_METHOD.bind(channel)(
            self._request_iterator(), metadata=metadata, wait_for_ready=wait_for_ready
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def send(self, request: rpc.WatchRequest) -> None:
        self._requests.put(request)

    def wait(self, condition: Callable[[], bool], seconds: float | None = None) -> bool:
        """Waits until `condition`, checked after each response, is true. False on timeout."""
        with self._changed:
            return self._changed.wait_for(
                condition, self._timeout_s if seconds is None else seconds
            )

    def await_controls(self, known: int, at_most: int) -> list[rpc.WatchResponse]:
        """Waits for control responses after the first `known`, and returns them.

        Stops after `at_most` responses, a cancellation or an error.
        """

        def done() -> bool:
            new = self.controls[known:]
            return len(new) >= at_most or any(each.canceled for each in new) or bool(self.errors)

        self.wait(done)
        return self.controls[known:]

    def await_events(self, watch_id: int, count: int) -> list[kv.Event]:
        """Waits for `count` events of a watcher, and returns those that arrived."""
        self.wait(lambda: len(self.events[watch_id]) >= count or bool(self.errors))
        return list(self.events[watch_id])

    def close(self) -> None:
        """Cancels the call, and waits for the reader thread."""
        self._call.cancel()
        self._requests.put(None)
        self._reader.join(self._timeout_s)

    def _request_iterator(self) -> Iterator[rpc.WatchRequest]:
        while (request := self._requests.get()) is not None:
            yield request

    def _read(self) -> None:
        try:
            for response in self._call:
                with self._changed:
                    self._record(response)
                    self._changed.notify_all()
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.CANCELLED:
                with self._changed:
                    self.errors.append(f"the stream ended: {error.code().name} {error.details()}")
                    self._changed.notify_all()

    def _record(self, response: rpc.WatchResponse) -> None:
        if response.created and not response.canceled:
            self.events[response.watch_id] = []
        if response.created or response.canceled:
            normalize_response(response)
            self.controls.append(response)
            if response.events:
                self.errors.append(f"a control response has events: {one_line(response)}")
        elif not response.events:
            self.progress.append(response)
        else:
            self._record_events(response)

    def _record_events(self, response: rpc.WatchResponse) -> None:
        events = self.events.get(response.watch_id)
        if events is None:
            self.errors.append(f"events for an unknown watcher: {one_line(response)}")
            return
        first = response.events[0].kv.mod_revision
        if response.watch_id in self._fragmented:  # continues the previous fragment
            self._fragmented.remove(response.watch_id)
        elif events and first <= events[-1].kv.mod_revision:
            self.errors.append(
                f"watcher {response.watch_id}: revision {first} is split or repeated"
            )
        if response.fragment:
            self._fragmented.add(response.watch_id)
            self.fragments += 1
        events.extend(response.events)
        if response.header.revision < events[-1].kv.mod_revision:
            self.errors.append(f"the header is older than the events: {one_line(response)}")


class CompatClient:
    """Calls one server over one channel, and returns normalized results."""

    def __init__(self, channel: grpc.Channel) -> None:
        """Takes ownership of `channel`, which `close` closes."""
        self._channel = channel
        self._is_first_call = True
        self._unary = {
            method.name: method.bind(channel)
            for method in UNARY_METHODS.values()
            if not method.path.startswith("/rusdstandby.")
        }

    def _waits_for_ready(self) -> bool:
        """Returns True for the client's first call, which must wait for the connection.

        On a busy machine, connecting may outlast the channel's timeout for one attempt.
        """
        is_first = self._is_first_call
        self._is_first_call = False
        return is_first

    def start_call(
        self, method: str, request: Message, metadata: Metadata = ()
    ) -> Callable[[], CallResult]:
        """Starts a unary call. Returns a function that waits for its result."""
        call = self._unary[method].future(
            request,
            timeout=RESPONSE_TIMEOUT_S,
            metadata=metadata,
            wait_for_ready=self._waits_for_ready(),
        )
        return lambda: _call_result(call.result)

    def call(self, method: str, request: Message, metadata: Metadata = ()) -> CallResult:
        return self.start_call(method, request, metadata)()

    def login(self, name: str, password: str) -> tuple[CallResult, str]:
        """Calls Authenticate. Returns the normalized result and the token, "" on error."""
        token = ""

        def result() -> Message:
            nonlocal token
            response = self._unary["Authenticate"](
                rpc.AuthenticateRequest(name=name, password=password),
                timeout=RESPONSE_TIMEOUT_S,
                wait_for_ready=self._waits_for_ready(),
            )
            token = response.token
            message: Message = response
            return message

        return _call_result(result), token

    def add_user(self, name: str, password: str = "") -> None:
        """Creates a user and grants it a new role of the same name, while auth is disabled.

        The password defaults to the name.
        """
        for method, request in (
            ("UserAdd", rpc.AuthUserAddRequest(name=name, password=password or name)),
            ("RoleAdd", rpc.AuthRoleAddRequest(name=name)),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=name)),
        ):
            result = self.call(method, request)
            assert result.code == "OK", (method, result)

    def keep_alive(self, lease: int, metadata: Metadata = ()) -> CallResult:
        """Sends one keep-alive for `lease` on a new stream."""
        request = rpc.LeaseKeepAliveRequest(ID=lease)
        stub = KEEP_ALIVE_METHOD.bind(self._channel)
        call = stub(iter([request]), timeout=RESPONSE_TIMEOUT_S, metadata=metadata)
        return _call_result(lambda: next(call))

    def watch_stream(
        self, seconds: float = RESPONSE_TIMEOUT_S, metadata: Metadata = ()
    ) -> WatchRecorder:
        return WatchRecorder(self._channel, seconds, metadata, self._waits_for_ready())

    def close(self) -> None:
        self._channel.close()


def _call_result(result: Callable[[], Message]) -> CallResult:
    try:
        return CallResult(normalize_response(result()))
    except grpc.RpcError as error:
        return CallResult(None, error.code().name, error.details())

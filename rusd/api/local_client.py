"""An in-process client with which a service calls this member's KV, Lease and Watch services.

Its calls carry the original caller's token and certificate name, and are checked like external
calls.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final, TypeVar

from google.protobuf.message import Message

from rusd.api import errors
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event
from rusd.wire.grpc import Status
from rusd.wire.inprocess import InProcessCall, InProcessChannel, InProcessPeer, InProcessStream
from rusd.wire.service import RequestHeaders, ServerStream

M = TypeVar("M", bound=Message)

_TXN_PATH: Final = b"/etcdserverpb.KV/Txn"
_DELETE_PATH: Final = b"/etcdserverpb.KV/DeleteRange"
_MAX_QUEUED_RESPONSES: Final = 64
"""How many unread responses an in-process watch may queue before it applies backpressure to the
Watch service.
"""


class LocalCallError(Exception):
    """An in-process call that the Lock or Election service made for a client has failed. The
    exception's text is etcd's error message.
    """


class LocalClient:
    """Calls this member's services on behalf of one client. Its methods raise `LocalCallError`."""

    def __init__(self, channel: InProcessChannel, stream: ServerStream) -> None:
        """`stream` is the external client's gRPC call. Its token and certificate name are forwarded
        with every call made through `channel`.
        """
        self._channel = channel
        self._metadata = stream.head.metadata
        self._origin = InProcessPeer(stream.connection.common_name, stream.connection.remote)
        self._latest_call: InProcessCall | None = None

    def abandon_call(self) -> None:
        """Lets the call in progress fail, unless it is already in the log."""
        if self._latest_call is not None:
            self._latest_call.abandon()

    async def _call(self, path: bytes, request: Message, response_type: type[M]) -> M:
        """Makes a unary call and returns its response. Cancellation abandons the call."""
        try:
            result = await self._start_call(path, request)
        except asyncio.CancelledError:
            self.abandon_call()
            raise
        return parse_response(result, response_type)

    def _start_call(self, path: bytes, request: Message) -> asyncio.Future[bytes | Status]:
        future: asyncio.Future[bytes | Status] = asyncio.get_running_loop().create_future()

        def on_result(result: bytes | Status) -> None:
            if not future.done():
                future.set_result(result)

        head = RequestHeaders(path, self._metadata)
        message = request.SerializeToString()
        self._latest_call = self._channel.call_unary(head, message, on_result, self._origin)
        return future

    async def range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        """Calls KV.Range."""
        return await self._call(b"/etcdserverpb.KV/Range", request, rpc.RangeResponse)

    async def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        """Calls KV.Txn."""
        return await self._call(_TXN_PATH, request, rpc.TxnResponse)

    def start_txn(self, request: rpc.TxnRequest) -> asyncio.Future[bytes | Status]:
        """Calls KV.Txn, and returns the future argument of `parse_response`."""
        return self._start_call(_TXN_PATH, request)

    async def delete(self, key: bytes) -> rpc.DeleteRangeResponse:
        """Deletes a single key."""
        request = rpc.DeleteRangeRequest(key=key)
        return await self._call(_DELETE_PATH, request, rpc.DeleteRangeResponse)

    async def clean_up(self, key: bytes) -> None:
        """Tries to delete a waiter's key, even if the task is cancelled meanwhile."""
        await self._start_call(_DELETE_PATH, rpc.DeleteRangeRequest(key=key))

    async def grant_lease(self, seconds: int) -> int:
        """Grants a lease with a TTL of `seconds`, and returns its ID."""
        request = rpc.LeaseGrantRequest(TTL=seconds)
        path = b"/etcdserverpb.Lease/LeaseGrant"
        return (await self._call(path, request, rpc.LeaseGrantResponse)).ID

    async def watch_events(
        self, *create_requests: rpc.WatchCreateRequest
    ) -> AsyncGenerator[tuple[rpc.ResponseHeader, Event], None]:
        """Creates a watcher for each request, and yields (response header, event) pairs. The
        iteration ends if a watcher's next revision has been compacted.
        """
        head = RequestHeaders(b"/etcdserverpb.Watch/Watch", self._metadata)
        stream: InProcessStream | None = None

        def resume() -> None:
            if stream is not None:
                stream.notify_writable()

        queue = _WatchResponseQueue(resume)

        def begin() -> None:
            nonlocal stream
            stream = self._channel.stream(head, queue, self._origin)
            for create in create_requests:
                stream.message(rpc.WatchRequest(create_request=create).SerializeToString())

        try:
            await self._channel.run_when_scheduled(begin)
            while True:
                response = await queue.get()
                for event in response.events:
                    yield response.header, event
                if response.canceled and response.compact_revision:
                    return
                if response.canceled:
                    raise LocalCallError(_cancel_message(response.cancel_reason))
        finally:
            if stream is not None:
                stream.cancel()


def parse_response(result: bytes | Status, response_type: type[M]) -> M:
    """Returns the response of a unary call. Raises `LocalCallError` if the call has failed."""
    if isinstance(result, Status):
        raise LocalCallError(result.message)
    return response_type.FromString(result)


def _cancel_message(reason: str) -> str:
    """Extracts the message from a cancel reason of the form "rpc error: code = ... desc = ..."."""
    return reason.rpartition(" desc = ")[2]


class _WatchResponseQueue:
    """Queues the responses of a local watch stream, with backpressure."""

    def __init__(self, on_drained: Callable[[], None]) -> None:
        self._queue: asyncio.Queue[rpc.WatchResponse | Status] = asyncio.Queue()
        self._was_congested = False
        self.on_drained = on_drained

    @property
    def congested(self) -> bool:
        self._was_congested = self._queue.qsize() >= _MAX_QUEUED_RESPONSES
        return self._was_congested

    def message(self, data: bytes, /) -> None:
        self._queue.put_nowait(rpc.WatchResponse.FromString(data))

    def finished(self, status: Status | None, /) -> None:
        self._queue.put_nowait(status or errors.WATCH_CANCELED)

    async def get(self) -> rpc.WatchResponse:
        """Returns the next response. Raises `LocalCallError` if the stream has ended."""
        response = await self._queue.get()
        if self._was_congested and not self.congested:
            self.on_drained()
        if isinstance(response, Status):
            raise LocalCallError(response.message)
        return response


async def wait_for_event(
    client: LocalClient, kind: Event.EventType, *create_requests: rpc.WatchCreateRequest
) -> tuple[rpc.ResponseHeader, Event] | None:
    """Creates the given watchers, and returns the first event of type `kind` with its response
    header. Returns None if compaction canceled a watcher, so the event may have been missed.
    """
    async with aclosing(client.watch_events(*create_requests)) as events:
        async for header, event in events:
            if event.type == kind:
                return header, event
    return None

"""Runs each call of an async handler in its own task, which is cancelled if the client
disconnects.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from rusd.api import errors
from rusd.api.authenticator import Authenticator
from rusd.api.local_client import LocalCallError, LocalClient
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc, Streaming
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.service import ServerStream, StreamHandler, UnaryClient

M = TypeVar("M", bound=Message)

_TOO_MANY_MESSAGES: Final = Status(
    Code.INTERNAL, "grpc: a unary call must carry one message, received more"
)
_NO_MESSAGE: Final = Status(
    Code.INTERNAL, "grpc: a unary call must carry one message, received none"
)

SendResponse = Callable[[Message], None]
"""Passes a response to the client's connection, which counts its memory. It never waits, because
backpressure is applied earlier, to the `LocalClient` calls that the response is built from.
"""
AsyncHandler = Callable[[LocalClient, M, SendResponse], Coroutine[Any, Any, None]]


def cancel_with_call(task: "asyncio.Task[None]", client: UnaryClient, tag: int) -> None:
    """Cancels the task that serves a unary call, and fails the call, if its client gives up."""

    def cancel() -> None:
        if task is not asyncio.current_task() and task.cancel():
            client.fail(tag, errors.CANCELED)

    client.call_on_cancel(tag, cancel)


class HandlerTasks:
    """Adapts a service's async handlers to gRPC methods, and tracks their running tasks."""

    def __init__(self, channel: InProcessChannel, authenticator: Authenticator) -> None:
        """`channel` is the in-process gRPC channel through which the handlers call this member's
        other services, such as KV and Watch.
        """
        self._channel = channel
        self._authenticator = authenticator
        self._open_calls: set[_CallTask] = set()

    def rpc(self, path: str, request_type: type[M], handler: AsyncHandler[M], route: str) -> Rpc:
        """Declares an RPC that runs `handler` in a new task for each call.

        Even a unary RPC is registered as a streaming method, because only a stream learns that its
        client has disconnected.
        """

        def open_call(stream: ServerStream) -> StreamHandler:
            client = LocalClient(self._channel, self._authenticator, stream)
            task = _CallTask(stream, client, request_type, handler, self._open_calls.discard)
            self._open_calls.add(task)
            return task

        # A Lock or Election RPC is audited only if it is denied. It makes its writes through
        # internal KV and Lease calls, and those are audited with the client's user and address.
        return Rpc(path, Streaming(open_call), Access.DELEGATED, Audit.DENIALS, route)

    def stop(self) -> None:
        """Ends all open calls with "server stopped"."""
        for task in list(self._open_calls):
            task.stop()


class _CallTask:
    """The stream handler of one call: parses its single request and runs the async handler."""

    def __init__(
        self,
        stream: ServerStream,
        client: LocalClient,
        request_type: type[Message],
        handler: AsyncHandler[Any],
        on_closed: "Callable[[_CallTask], None]",
    ) -> None:
        self._stream = stream
        self._client = client
        self._request_type = request_type
        self._handler = handler
        self._on_closed = on_closed
        self._task: asyncio.Task[None] | None = None

    def message(self, data: bytes) -> None:
        if self._task is not None:
            self._finish(_TOO_MANY_MESSAGES)
            return
        try:
            request = self._request_type.FromString(data)
        except DecodeError:
            self._finish(errors.MALFORMED_REQUEST)
        else:
            self._task = asyncio.get_running_loop().create_task(self._run(request))
            self._task.add_done_callback(self._forget_task)

    def _forget_task(self, _task: object) -> None:
        """Drops the finished task, to break a reference cycle. `_run` does that too, but never runs
        if the task is cancelled before it starts.
        """
        self._task = None

    def half_closed(self) -> None:
        if self._task is None:
            self._finish(_NO_MESSAGE)

    def closed(self) -> None:
        self._on_closed(self)
        if self._task is not None:
            self._task.cancel()

    def writable(self) -> None:
        self._client.notify_writable()

    def stop(self) -> None:
        self._finish(errors.STOPPED)

    async def _run(self, request: Message) -> None:
        status: Status | None = errors.INTERNAL
        try:
            await self._handler(self._client, request, self._send)
            status = None
        except LocalCallError as error:
            # As in etcd, an error of the handler, such as a failed in-process KV, Lease or Watch
            # call, reaches the client with its message, but with the gRPC code UNKNOWN.
            status = Status(Code.UNKNOWN, str(error))
        except asyncio.CancelledError:
            # Do not re-raise the cancellation. The task would store the exception, whose traceback
            # refers to the handler's frames, and so to the client's request.
            status = errors.CANCELED
        finally:
            self._task = None
            self._finish(status)

    def _send(self, response: Message) -> None:
        self._stream.send(response.SerializeToString())

    def _finish(self, status: Status | None) -> None:
        self.closed()
        self._stream.finish(status)

"""Runs each call of an async handler in its own task, which is cancelled if the client
disconnects.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from rusd.api import errors
from rusd.api.local_client import CallError, InnerClient
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import Loopback
from rusd.wire.service import ServerStream, StreamHandler, StreamMethod

M = TypeVar("M", bound=Message)

_ONE_MESSAGE: Final = Status(
    Code.INTERNAL, "grpc: a unary call must carry one message, received more"
)
_NO_MESSAGE: Final = Status(
    Code.INTERNAL, "grpc: a unary call must carry one message, received none"
)

Send = Callable[[Message], Coroutine[Any, Any, None]]
Answer = Callable[[InnerClient, M, Send], Coroutine[Any, Any, None]]
Begun = Callable[[], Coroutine[Any, Any, None]]


class CallTasks:
    """Adapts a service's async handlers to gRPC methods, and tracks their running tasks."""

    def __init__(self, calls: Loopback) -> None:
        """`channel` carries the calls that the handlers make to this member."""
        self._calls = calls
        self._open: set[_CallTask] = set()

    def method(self, path: str, request: type[M], answer: Answer[M]) -> StreamMethod:
        """Returns a gRPC method that runs `handler` in a new task for each call.

        Even a unary RPC is registered as a streaming method, because only a stream learns that its
        client has disconnected.
        """

        def opened(stream: ServerStream) -> StreamHandler:
            client = InnerClient(self._calls, stream)

            def begin(data: bytes, send: Send) -> Begun:
                return partial(answer, client, request.FromString(data), send)

            task = _CallTask(stream, begin, self._open.discard)
            self._open.add(task)
            return task

        return StreamMethod(path, opened)

    def stop(self) -> None:
        """Ends all open calls with "server stopped"."""
        for task in list(self._open):
            task.stop()


class _CallTask:
    """The stream handler of one call: parses its single request and runs the async handler."""

    def __init__(
        self,
        stream: ServerStream,
        begin: Callable[[bytes, Send], Begun],
        ended: "Callable[[_CallTask], None]",
    ) -> None:
        self._stream, self._begin, self._ended = stream, begin, ended
        self._task: asyncio.Task[None] | None = None
        self._room = asyncio.Event()

    def message(self, data: bytes) -> None:
        if self._task is not None:
            self._end(_ONE_MESSAGE)
            return
        try:
            begun = self._begin(data, self._send)
        except DecodeError:
            self._end(errors.MALFORMED)
        else:
            self._task = asyncio.get_running_loop().create_task(self._run(begun))

    def half_closed(self) -> None:
        if self._task is None:
            self._end(_NO_MESSAGE)

    def closed(self) -> None:
        self._ended(self)
        if self._task is not None:
            self._task.cancel()

    def writable(self) -> None:
        self._room.set()

    def stop(self) -> None:
        self._end(errors.STOPPED)

    async def _run(self, begun: Begun) -> None:
        status: Status | None = errors.INTERNAL
        try:
            await begun()
            status = None
        except CallError as error:
            # As in etcd, errors of the local client lose their gRPC code.
            status = Status(Code.UNKNOWN, str(error))
        finally:
            self._task = None
            self._end(status)

    async def _send(self, response: Message) -> None:
        while self._stream.congested:
            self._room.clear()
            await self._room.wait()
        self._stream.send(response.SerializeToString())

    def _end(self, status: Status | None) -> None:
        self.closed()
        self._stream.finish(status)

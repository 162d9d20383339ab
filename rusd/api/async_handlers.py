"""Calls that run in a task of their own: it may wait, and is cancelled when its caller goes."""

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
    """The open calls of a service, each with its task."""

    def __init__(self, calls: Loopback) -> None:
        """`calls` takes the service's own calls to this member."""
        self._calls = calls
        self._open: set[_CallTask] = set()

    def method(self, path: str, request: type[M], answer: Answer[M]) -> StreamMethod:
        """A method that runs `answer` in a task for each call. It is a streaming method, though it
        may send one answer: a unary one does not learn that its caller has gone.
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
        for task in list(self._open):
            task.stop()


class _CallTask:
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
            # As in etcd: the errors of its inner client have no gRPC code.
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

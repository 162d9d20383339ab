"""The asyncio implementation of the client's I/O primitives, based on `grpc.aio` and tasks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import grpc
import grpc.aio

from rusd.client.errors import StatusError
from rusd.client.runtime import (
    CHANNEL_CLOSED,
    ChannelOptions,
    Condition,
    GrpcChannel,
    Metadata,
    StreamingCall,
    open_channel,
    to_status_error,
)

T = TypeVar("T")


async def _await_grpc(operation: Awaitable[T], is_closed: Callable[[], bool]) -> T:
    """Awaits a gRPC operation, and converts its failure to StatusError.

    grpc.aio raises CancelledError when this client closes the channel or stream. If `is_closed()`
    is true, that also becomes StatusError, so that it is not mistaken for a cancellation of the
    caller's task.
    """
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    try:
        return await operation
    except grpc.RpcError as error:
        raise to_status_error(error) from None
    except asyncio.CancelledError:
        if not is_closed() or task.cancelling() > cancellations:
            raise
        raise StatusError("CANCELLED", CHANNEL_CLOSED) from None


class _AsyncioStream:
    def __init__(self, start: Any, timeout: float | None, metadata: Metadata) -> None:
        self._requests: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._is_cancelled = False
        self.call = start(self._iterate_requests(), timeout=timeout, metadata=metadata)

    async def _iterate_requests(self) -> AsyncIterator[bytes]:
        while (message := await self._requests.get()) is not None:
            yield message

    def send(self, message: bytes | None) -> None:
        self._requests.put_nowait(message)

    async def receive(self) -> bytes | None:
        message = await _await_grpc(self.call.read(), lambda: self._is_cancelled)
        return message if isinstance(message, bytes) else None

    def cancel(self) -> None:
        self._is_cancelled = True
        self.call.cancel()
        self._requests.put_nowait(None)


class _AsyncioChannel:
    def __init__(self, channel: Any, runtime: "AsyncioRuntime") -> None:
        self._channel, self._runtime = channel, runtime
        self._methods: dict[str, Any] = {}
        self._calls: set[Any] = set()
        self._closed = False

    async def call(self, path: str, message: bytes, timeout: float, metadata: Metadata) -> bytes:
        if self._closed:
            raise StatusError("CANCELLED", CHANNEL_CLOSED)
        method = self._methods.get(path)
        if method is None:
            method = self._methods[path] = self._channel.unary_unary(path)
        call = method(message, timeout=timeout, metadata=metadata)
        self._calls.add(call)
        try:
            response: bytes = await _await_grpc(call, lambda: self._closed)
        finally:
            self._calls.discard(call)
        return response

    def open(self, path: str, timeout: float | None, metadata: Metadata) -> StreamingCall:
        if self._closed:
            raise StatusError("CANCELLED", CHANNEL_CLOSED)
        stream = _AsyncioStream(self._channel.stream_stream(path), timeout, metadata)
        self._calls.add(stream)
        stream.call.add_done_callback(lambda _: self._calls.discard(stream))
        return stream

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            for call in list(self._calls):
                call.cancel()
            self._runtime.spawn(self._channel.close(), "close")


class _AsyncioCondition:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._event.set()  # wakes up all present waiters
        self._event.clear()

    async def wait_for(self, predicate: Callable[[], object], timeout: float | None) -> bool:
        if predicate():
            return True
        try:
            async with asyncio.timeout(timeout):
                while not predicate():
                    await self._event.wait()
        except TimeoutError:
            return bool(predicate())
        return True


class AsyncioRuntime:
    """The I/O primitives of `AsyncClient`: waits suspend the calling task, and background work runs
    in tasks on the same event loop.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def channel(self, target: str, credentials: Any, options: ChannelOptions) -> GrpcChannel:
        return _AsyncioChannel(open_channel(grpc.aio, target, credentials, options), self)

    def condition(self) -> Condition:
        return _AsyncioCondition()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.create_task(work, name=f"rusd.client {name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def run_blocking(self, work: Callable[[], T]) -> T:
        return await asyncio.to_thread(work)

    async def join(self) -> None:
        while tasks := self._tasks - {asyncio.current_task()}:
            await asyncio.wait(tasks)

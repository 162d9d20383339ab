"""The I/O primitives that let one client implementation run on either threads or asyncio.

The client's logic is written once, as coroutines that await only a `Runtime`. In `ThreadRuntime`
each of those operations blocks instead of suspending, so `run` finishes a coroutine in one step,
without an event loop. Shared state is guarded by `threading.Lock`s that are never held across an
`await`, which is correct in both runtimes.
"""

import queue
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Sequence
from typing import Any, Final, Protocol, TypeVar

import grpc

from rusd.client.errors import StatusError

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]
ChannelOptions = Sequence[tuple[str, str | int]]

CHANNEL_CLOSED: Final = "the client closed the connection"
_JOIN_TIMEOUT_S: Final = 2.0


class StreamingCall(Protocol):
    """A bidirectional gRPC stream that sends and receives serialized protobuf messages."""

    def send(self, message: bytes | None) -> None:
        """Queues a serialized message for sending. None half-closes the stream."""

    async def receive(self) -> bytes | None:
        """Returns the next message, or None after the last. Raises StatusError."""

    def cancel(self) -> None:
        """Cancels the call. A pending `receive` raises StatusError."""


class GrpcChannel(Protocol):
    """A gRPC channel to one member."""

    async def call(self, path: str, message: bytes, timeout: float, metadata: Metadata) -> bytes:
        """Makes one unary call. Raises StatusError."""

    def open(self, path: str, timeout: float | None, metadata: Metadata) -> StreamingCall:
        """Starts a streaming call. Raises StatusError."""

    def close(self) -> None:
        """Closes the channel. Its pending calls raise StatusError."""


class Condition(Protocol):
    """Wakes up callers that wait for a change of state."""

    def notify(self) -> None:
        """Wakes all waiters so that they re-evaluate their predicates. Call it after changing the
        state that they wait for.
        """

    async def wait_for(self, predicate: Callable[[], object], timeout: float | None) -> bool:
        """Waits until `predicate` is true or `timeout` seconds have passed; returns its value."""


class Runtime(Protocol):
    """The concurrency primitives of one client, based on either threads or asyncio."""

    def channel(self, target: str, credentials: Any, options: ChannelOptions) -> GrpcChannel:
        """Creates a gRPC channel to `target`, which connects on its first call. It uses TLS unless
        `credentials` is None.
        """

    def condition(self) -> Condition:
        """Returns a new condition variable."""

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs `work` in the background."""

    async def run_blocking(self, work: Callable[[], T]) -> T:
        """Calls a blocking function without blocking an event loop, and returns its result."""

    async def join(self) -> None:
        """Waits for the threads or tasks started by `spawn` to exit. Called when the client
        closes.
        """


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine of the blocking client to completion without an event loop, and returns its
    result.

    This works because `ThreadRuntime` operations block instead of suspending. Raises RuntimeError
    if the coroutine suspends.
    """
    try:
        coroutine.send(None)
    except StopIteration as finished:
        result: T = finished.value
        return result
    coroutine.close()
    raise RuntimeError("a coroutine of the blocking client was suspended")


def iterate(source: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    """Turns an async generator of the blocking client into an ordinary generator. No event loop is
    needed, because `ThreadRuntime` operations block instead of suspending.
    """
    try:
        while True:
            yield run(source.__anext__())
    except StopAsyncIteration:
        return
    finally:
        run(source.aclose())


def to_status_error(error: Any) -> StatusError:
    """Converts a `grpc.RpcError` to a StatusError."""
    return StatusError(error.code().name, error.details() or "")


def open_channel(module: Any, target: str, credentials: Any, options: ChannelOptions) -> Any:
    """Returns a channel of `module`, which is `grpc` or `grpc.aio`."""
    if credentials is None:
        return module.insecure_channel(target, options=options)
    return module.secure_channel(target, credentials, options=options)


class _ThreadStream:
    def __init__(self, start: Any, timeout: float | None, metadata: Metadata) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._call = start(iter(self._requests.get, None), timeout=timeout, metadata=metadata)

    def send(self, message: bytes | None) -> None:
        self._requests.put(message)

    async def receive(self) -> bytes | None:
        try:
            return next(self._call, None)
        except grpc.RpcError as error:
            raise to_status_error(error) from None
        except ValueError:
            raise StatusError("CANCELLED", CHANNEL_CLOSED) from None

    def cancel(self) -> None:
        self._call.cancel()
        self._requests.put(None)  # lets gRPC's sending thread exit


class _ThreadChannel:
    """A blocking gRPC channel. It converts grpcio's ValueError for a closed channel to
    StatusError.
    """

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._methods: dict[str, Any] = {}

    async def call(self, path: str, message: bytes, timeout: float, metadata: Metadata) -> bytes:
        try:
            method = self._methods.get(path)
            if method is None:
                method = self._methods[path] = self._channel.unary_unary(path)
            response: bytes = method(message, timeout=timeout, metadata=metadata)
        except grpc.RpcError as error:
            raise to_status_error(error) from None
        except ValueError as error:
            raise _map_closed_error(error) from None
        return response

    def open(self, path: str, timeout: float | None, metadata: Metadata) -> StreamingCall:
        try:
            return _ThreadStream(self._channel.stream_stream(path), timeout, metadata)
        except ValueError as error:
            raise _map_closed_error(error) from None

    def close(self) -> None:
        self._channel.close()


def _map_closed_error(error: ValueError) -> Exception:
    return StatusError("CANCELLED", CHANNEL_CLOSED) if "closed" in str(error) else error


class _ThreadCondition:
    def __init__(self) -> None:
        self._condition = threading.Condition()

    def notify(self) -> None:
        with self._condition:
            self._condition.notify_all()

    async def wait_for(self, predicate: Callable[[], object], timeout: float | None) -> bool:
        if timeout is not None:
            timeout = min(timeout, threading.TIMEOUT_MAX)
        with self._condition:
            return bool(self._condition.wait_for(predicate, timeout))


class ThreadRuntime:
    """The I/O primitives of the blocking `Client`: waits block the calling thread, and background
    work runs in daemon threads.
    """

    def __init__(self) -> None:
        self._threads: set[threading.Thread] = set()

    def channel(self, target: str, credentials: Any, options: ChannelOptions) -> GrpcChannel:
        return _ThreadChannel(open_channel(grpc, target, credentials, options))

    def condition(self) -> Condition:
        return _ThreadCondition()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        def main() -> None:
            self._threads.add(thread)
            try:
                run(work)
            finally:
                self._threads.discard(thread)

        thread = threading.Thread(target=main, name=f"rusd.client {name}", daemon=True)
        thread.start()

    async def run_blocking(self, work: Callable[[], T]) -> T:
        return work()

    async def join(self) -> None:
        deadline = time.monotonic() + _JOIN_TIMEOUT_S
        for thread in self._threads - {threading.current_thread()}:
            thread.join(max(deadline - time.monotonic(), 0))

"""Lets a test play the other end of a snapshot connection, and observe the worker threads."""

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from threading import Lock
from typing import ParamSpec, TypeVar

from rusd.node.environment import Environment
from rusd.node.snapshot.protocol import SnapshotFrame, encode_frame, read_frame
from rusd.node.snapshot.sender import StreamPair
from tests.support.inprocess_member import WAIT_TIMEOUT_S

P = ParamSpec("P")
T = TypeVar("T")


class RemoteEnd:
    """The test's end of a snapshot connection."""

    def __init__(self, streams: StreamPair) -> None:
        self._reader, self._writer = streams

    def send(self, kind: SnapshotFrame, payload: bytes = b"") -> None:
        self._writer.write(encode_frame(kind, payload))

    async def receive(self) -> tuple[int, bytes]:
        return await asyncio.wait_for(read_frame(self._reader), WAIT_TIMEOUT_S)

    async def receive_rest(self) -> list[tuple[int, bytes]]:
        """Waits until the other end closes the connection. Returns its frames, except WORKING."""
        frames: list[tuple[int, bytes]] = []
        try:
            while True:
                frames.append(await self.receive())
        except (EOFError, ConnectionError):
            self._writer.close()
        return [each for each in frames if each[0] != SnapshotFrame.WORKING]


async def connect() -> tuple[StreamPair, RemoteEnd]:
    local, remote = [await asyncio.open_unix_connection(sock=x) for x in socket.socketpair()]
    return local, RemoteEnd(remote)


class _ObservedExecutor(ThreadPoolExecutor):
    def __init__(self, threads: int, name: str, environment: "ObservedEnvironment") -> None:
        super().__init__(threads, name)
        self._pool_name = name
        self._environment = environment
        environment.open_pools.append(name)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        for callback in self._environment.on_submit:
            callback(getattr(fn, "func", fn).__name__)

        def run() -> T:
            with self._environment.start_lock:
                pass
            return fn(*args, **kwargs)

        return super().submit(run)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        assert not wait, "that would block the event loop"
        self._environment.open_pools.remove(self._pool_name)
        super().shutdown(wait, cancel_futures=cancel_futures)


@dataclass(frozen=True)
class ObservedEnvironment(Environment):
    """The real environment, with a record of its thread pools."""

    open_pools: list[str] = field(default_factory=list)
    on_submit: list[Callable[[str], None]] = field(default_factory=list)
    """Called with the name of each function that is about to go to a thread."""
    start_lock: Lock = field(default_factory=Lock)
    """While a test holds it, no thread starts a function."""

    def create_executor(self, threads: int, name: str) -> Executor:
        return _ObservedExecutor(threads, name, self)

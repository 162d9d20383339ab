"""What a member gets from outside: clocks, chance, threads, its disk's writes, the other members.
The simulation (`tests/sim`) runs the same members with another environment.
"""

import os
import threading
import time as clocks
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from random import Random, SystemRandom
from typing import Any, Final, Protocol

from rusd.client.options import Options
from rusd.peers.bootstrap_client import ask
from rusd.peers.transport import Peers
from rusd.runtime import syscalls
from rusd.runtime.feature_levels import LEVEL
from rusd.storage.objectstore.connect import open_store
from rusd.storage.objectstore.interface import Store

_RANDOM: Final = SystemRandom()
_TO_WAKE: Final = 0.0002
"""Seconds in which a thread wakes up, unless all cores are busy."""


def _hand_over(queue: SimpleQueue[Any], item: Any) -> None:
    queue.put(item)
    # Compiled modules keep the interpreter for as long as they run. So the thread would begin half
    # a millisecond later.
    until = clocks.monotonic() + _TO_WAKE
    while not queue.empty() and clocks.monotonic() < until:
        clocks.sleep(0)


def silence_grpc() -> None:
    """Keeps grpcio's log lines out of the member's JSON log. Call it before importing grpcio."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")


def _connect_client(options: Options) -> Any:
    # Imported here, because only a member that joins needs grpcio.
    silence_grpc()
    from rusd.client.connection import SingleConnection

    return SingleConnection(options)


class Thread(Protocol):
    def join(self) -> None:
        """Waits for its end."""


@dataclass(frozen=True)
class Environment:
    """One member's. Times are in seconds."""

    now: Callable[[], float] = clocks.monotonic
    """A clock that only goes forward."""
    lease_clock: Callable[[], float] = clocks.monotonic
    """The clock by which leases end: tests move it by hand."""
    time: Callable[[], float] = clocks.time
    """Seconds since 1970."""
    thread_time: Callable[[], float] = clocks.thread_time
    """CPU time that the calling thread has used."""
    sleep: Callable[[float], None] = clocks.sleep
    """Pauses a thread, never the event loop."""
    ticks: bool = True
    """Whether a timer ticks the Raft core; otherwise the caller does."""
    random: Random = _RANDOM
    write: Callable[[int, bytes, int], None] = syscalls.write
    """Writes to a file: descriptor, data, offset."""
    write_synced: Callable[[int, bytes, int], None] = syscalls.write_synced
    """The same, and returns when the data is on disk."""
    disk_space: Callable[[Path], tuple[int, int]] = syscalls.disk_space
    """Bytes that are free on a folder's disk, and bytes of the whole disk."""
    peers: Callable[..., Peers] = Peers
    """Makes the connections with the other members."""
    ask: Callable[..., Any] = ask
    """Asks a member before this one belongs to the cluster."""
    connect_client: Callable[[Options], Any] = _connect_client
    """Opens a blocking gRPC connection to a member's client port, for `--join`."""
    queue: Callable[[], SimpleQueue[Any]] = SimpleQueue
    hand_over: Callable[[SimpleQueue[Any], Any], None] = _hand_over
    """Puts an item into a queue, and lets the thread that waits for one take it at once."""
    store: Callable[[str, float, bool], Store] = open_store
    """Opens the object store at a URL, for the archive."""
    level: int = LEVEL
    """The highest feature level that the member's program knows."""

    def executor(self, threads: int, name: str) -> Executor:
        """Threads for work that blocks, and that no write waits for at once."""
        return ThreadPoolExecutor(threads, name)

    def thread(self, run: Callable[[], None], name: str) -> Thread:
        """Starts a thread that does not keep the process from ending."""
        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        return thread


REAL: Final = Environment()

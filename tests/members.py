"""Members of real etcd and of rusd as processes of their own: start, stop, kill, always reaped.

Every test that needs a server takes one from here, so that "ready", "free port" and "gone" mean
the same thing everywhere.
"""

import os
import random
import signal
import socket
import sys
import time
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, Self

import grpc

from rusd.pb import rpc_pb2 as rpc
from rusd.testing import NotReadyError
from rusd.testing.member_process import START_SECONDS, Launched, initial_cluster
from rusd.testing.processes import Process, Program
from tests.certificates import Certificates
from tests.methods import UNARY

ISOLATED: Final = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
"""Before a command: it gets a network, mounts and processes of its own. Needs root."""
_POLL_SECONDS = 0.02
_direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(done: Callable[[], bool], seconds: float, what: str) -> None:
    """Poll `done` until it holds; raise TimeoutError naming `what` after `seconds`."""
    deadline = time.monotonic() + seconds
    while not done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what}: not within {seconds} s")
        time.sleep(_POLL_SECONDS)


_given: deque[int] = deque(maxlen=800)


@cache
def _own_range() -> tuple[range, socket.socket]:
    """A thousand ports that no other run of tests takes: this process holds the first."""
    for first in random.SystemRandom().sample(range(16000, 32000, 1000), 16):
        holder = socket.socket()
        with suppress(OSError):
            holder.bind(("127.0.0.1", first))
            return range(first + 1, first + 1000), holder
        holder.close()
    return range(16000, 32000), holder


def free_ports(count: int) -> list[int]:
    """Ports of 127.0.0.1 that nothing listens on.

    They lie below the range that the kernel gives to outgoing connections (32768 on), and are not
    given twice soon, so that nothing else takes one of them before its member listens, or while
    that is down between kill and restart. Runs beside each other have ranges of their own.
    """
    ports: list[int] = []
    while len(ports) < count:
        port = random.SystemRandom().choice(_own_range()[0])
        if port in _given:
            continue
        with socket.socket() as candidate:
            try:
                candidate.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
        _given.append(port)
    return ports


def rusd_command() -> tuple[str, ...]:
    """The `rusd` script of the environment that runs the tests."""
    return (str(Path(sys.executable).with_name("rusd")),)


@dataclass(eq=False)
class Member(Launched):
    """One server process, with a data directory, two ports and a log file.

    `command` is the program with its leading arguments; etcd's flags are added to it. Without
    `initial_cluster` it is the only member of its cluster.
    """

    command: Sequence[str]
    folder: Path
    flags: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    name: str = "default"
    initial_cluster: str = ""
    initial_cluster_state: str = "new"
    certificates: Certificates | None = None
    """Serves clients and members with TLS alone, and asks both for certificates."""

    def __post_init__(self) -> None:
        """Take the ports; they stay the member's own over restarts."""
        self.port, self.peer_port = free_ports(2)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.data_dir, self.log_file = self.folder / "data", self.folder / "log"
        self._scheme = "https" if self.certificates else "http"

    def arguments(self) -> list[str]:
        """The whole command line."""
        # No cluster can have a member at new ports, so one that is alone need not wait for contact.
        is_alone = self.command == rusd_command() and not self.initial_cluster
        return [
            *self.command,
            *self._place(),
            *("--initial-cluster-state", self.initial_cluster_state),
            *(("--initial-cluster-bootstrap=quorum",) if is_alone else ()),
            *(self.certificates.flags if self.certificates else ()),
            *self.flags,
        ]

    def wait_ready(self, seconds: float = START_SECONDS, healthy: bool = True) -> Self:
        """Waits until the log says that the launched process serves, and /health answers true; one
        with an alarm is never `healthy`.
        """
        super().wait_ready(seconds)
        try:
            wait_for(lambda: not healthy or self._healthy(), seconds, "/health")
        except TimeoutError as error:
            self.close()
            raise NotReadyError(f"{self.name}: {error}; log:\n{self.log[-4000:]}") from None
        return self

    def terminate(self) -> None:
        """SIGTERM: ask the process to end; return at once."""
        self._running().send_signal(signal.SIGTERM)

    def channel(self) -> grpc.Channel:
        """A new gRPC channel to the member; the caller closes it."""
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.max_send_message_length", -1),
            ("grpc.min_reconnect_backoff_ms", 1000),  # the time that a connection has to open
            ("grpc.initial_reconnect_backoff_ms", 50),
            ("grpc.max_reconnect_backoff_ms", 200),
        ]
        if self.certificates is None:
            return grpc.insecure_channel(self.endpoint, options)
        return grpc.secure_channel(self.endpoint, self.certificates.credentials(), options)

    def _start_process(self) -> Process | Program:
        # A process that has loaded rusd forks the members of tests, in a quarter of the processor
        # time. Benchmarks start the program itself.
        is_plain = self.command == rusd_command() and not self.environment
        if is_plain and "PYTEST_VERSION" in os.environ:
            return Process(self.arguments()[1:], self.folder)
        return Program(self.arguments(), self.log_file, self.environment, cwd=self.folder)

    def get(self, path: str) -> bytes:
        """Returns the body of a successful HTTP GET at the client URL. Raises OSError."""
        opener = _direct
        if self.certificates is not None:
            handler = urllib.request.HTTPSHandler(context=self.certificates.context())
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), handler)
        with opener.open(f"{self.client_url}{path}", timeout=5) as response:
            return bytes(response.read())

    def _healthy(self) -> bool:
        with suppress(OSError):
            return b'"true"' in self.get("/health")
        return False


@contextmanager
def running(
    command: Sequence[str],
    folder: Path,
    flags: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
) -> Iterator[Member]:
    """A member that is ready inside the `with` block and gone after it."""
    member = Member(command, folder, flags, environment or {})
    try:
        yield member.start()
    finally:
        member.close()


class Cluster:
    """Members that form one cluster, by static bootstrap. `members` may be changed by a test."""

    def __init__(
        self,
        command: Sequence[str],
        folder: Path,
        size: int = 3,
        flags: Sequence[str] = (),
        certificates: Certificates | None = None,
    ) -> None:
        """Make the members, named m1 to m<size>; none is started."""
        self.certificates = certificates
        self.members = [
            Member(
                command, folder / f"m{number}", flags, name=f"m{number}", certificates=certificates
            )
            for number in range(1, size + 1)
        ]
        self.name_members()

    def name_members(self) -> None:
        """Give every member the list of all members, to begin a new cluster with."""
        everyone = initial_cluster(self.members)
        for member in self.members:
            member.initial_cluster = everyone

    @property
    def running(self) -> list[Member]:
        """The members that have a process."""
        return [member for member in self.members if member._process is not None]

    @property
    def endpoints(self) -> str:
        """As `etcdctl --endpoints` takes them."""
        return ",".join(member.endpoint for member in self.members)

    def start(self, seconds: float = START_SECONDS) -> Self:
        """Start all members that are not running, and wait until every one serves."""
        for member in self.members:
            if member._process is None:
                member.launch()
        for member in self.members:
            member.wait_ready(seconds)
        return self

    def leader(self, seconds: float = START_SECONDS) -> Member:
        """The running member that leads, as it says itself; waits until there is one."""
        found: list[tuple[int, Member]] = []

        def leads() -> bool:
            for member in self.running:
                with suppress(grpc.RpcError), member.channel() as channel:
                    ask = UNARY[rpc.StatusRequest].on(channel)
                    status: rpc.StatusResponse = ask(rpc.StatusRequest(), timeout=1)
                    if status.leader == status.header.member_id:
                        found.append((status.raftTerm, member))
            return bool(found)

        wait_for(leads, seconds, "a leader")
        return max(found, key=lambda each: each[0])[1]

    def close(self) -> None:
        """Leave no process behind."""
        for member in self.members:
            member.close()


@contextmanager
def running_cluster(
    command: Sequence[str],
    folder: Path,
    size: int = 3,
    flags: Sequence[str] = (),
    certificates: Certificates | None = None,
) -> Iterator[Cluster]:
    """A cluster that is ready inside the `with` block and gone after it."""
    cluster = Cluster(command, folder, size, flags, certificates)
    try:
        yield cluster.start()
    finally:
        cluster.close()

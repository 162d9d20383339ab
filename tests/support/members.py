"""Runs etcd and rusd members as subprocesses, and always reaps them.

Every test that needs a server process gets it from here, so that readiness checks, port allocation
and cleanup work the same way everywhere.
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
from rusd.testing.member_process import START_TIMEOUT_S, MemberProcess
from rusd.testing.process_cluster import ProcessCluster
from rusd.testing.processes import ExternalProcess, ForkedProcess
from tests.support.certificates import Certificates
from tests.support.methods import UNARY_METHODS
from tests.support.requirements import COMPILED_RUN_VARIABLE

UNSHARE_COMMAND: Final = (
    "unshare",
    "--net",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
)
"""Command prefix that creates network, mount and PID namespaces. Requires root."""
_POLL_INTERVAL_S = 0.02
_no_proxy_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(
    condition: Callable[[], object],
    seconds: float,
    description: str,
    interval_s: float = _POLL_INTERVAL_S,
    retry_on: tuple[type[Exception], ...] = (),
) -> None:
    """Polls `condition` until it is true. The errors in `retry_on` count as false.

    Raises TimeoutError after `seconds`. `inprocess_member.until` does the same in a coroutine.
    """
    deadline = time.monotonic() + seconds
    cause = None
    while True:
        try:
            if condition():
                return
        except retry_on as error:
            cause = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds} s waiting for: {description}") from cause
        time.sleep(interval_s)


_recent_ports: deque[int] = deque(maxlen=800)


@cache
def _reserve_port_range() -> tuple[range, socket.socket]:
    """Reserves 1,000 ports against concurrent test runs by binding the first one."""
    for first in random.SystemRandom().sample(range(16000, 32000, 1000), 16):
        holder = socket.socket()
        with suppress(OSError):
            holder.bind(("127.0.0.1", first))
            return range(first + 1, first + 1000), holder
        holder.close()
    return range(16000, 32000), holder


def free_ports(count: int) -> list[int]:
    """Returns `count` unused ports on 127.0.0.1.

    The ports are below the kernel's ephemeral range (32768 and up) and were not returned recently,
    so nothing takes one before its member listens, or between a kill and a restart. Concurrent test
    runs use separate ranges.
    """
    ports: list[int] = []
    while len(ports) < count:
        port = random.SystemRandom().choice(_reserve_port_range()[0])
        if port in _recent_ports:
            continue
        with socket.socket() as candidate:
            try:
                candidate.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
        _recent_ports.append(port)
    return ports


def rusd_command() -> tuple[str, ...]:
    """Returns the command that starts rusd in the tests' virtual environment."""
    return (str(Path(sys.executable).with_name("rusd")),)


@dataclass(eq=False)
class Member(MemberProcess):
    """One server process, with a data directory, two ports and a log file.

    `command` is the program with its leading arguments; etcd's flags are added to it. Without
    `initial_cluster` it is the only member of its cluster.
    """

    command: Sequence[str]
    directory: Path
    flags: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    name: str = "default"
    initial_cluster: str = ""
    initial_cluster_state: str = "new"
    certificates: Certificates | None = None
    """If set, the member requires mutual TLS from clients and peers."""

    def __post_init__(self) -> None:
        """Allocates the ports, which the member keeps across restarts."""
        self.port, self.peer_port = free_ports(2)
        self.directory.mkdir(parents=True, exist_ok=True)
        self.data_dir, self.log_file = self.directory / "data", self.directory / "log"
        self._scheme = "https" if self.certificates else "http"
        self._http_url = ""

    def separate_http_port(self) -> None:
        """Moves the HTTP endpoints to a port of their own. Call it before `start`."""
        (port,) = free_ports(1)
        self._http_url = f"{self._scheme}://{self.host}:{port}"
        self.flags = (*self.flags, "--listen-client-http-urls", self._http_url)

    def arguments(self) -> list[str]:
        """Returns the full command line."""
        # No existing cluster can include a member on fresh ports, so a single member need not wait
        # to be contacted before it bootstraps.
        is_alone = self.command == rusd_command() and not self.initial_cluster
        return [
            *self.command,
            *self._identity_flags(),
            *("--initial-cluster-state", self.initial_cluster_state),
            *(("--initial-cluster-bootstrap=quorum",) if is_alone else ()),
            *(self.certificates.mutual_tls_flags if self.certificates else ()),
            *self.flags,
        ]

    def wait_ready(self, seconds: float = START_TIMEOUT_S, healthy: bool = True) -> Self:
        """Waits until the member logs that it is ready and /health returns true.

        Pass `healthy=False` to skip the /health check, which a member with an alarm never passes.
        Raises NotReadyError on timeout.
        """
        super().wait_ready(seconds)
        if COMPILED_RUN_VARIABLE in os.environ and self.command == rusd_command():
            _, _, last_start = self.log.rpartition("rusd-version")
            assert "running interpreted" not in last_start, "this job must test the compiled build"
        try:
            wait_for(lambda: not healthy or self._is_healthy(), seconds, "/health")
        except TimeoutError as error:
            self.close()
            raise NotReadyError(f"{self.name}: {error}; log:\n{self.log[-4000:]}") from None
        return self

    def terminate(self) -> None:
        """Sends SIGTERM without waiting for the process to exit."""
        self._require_process().send_signal(signal.SIGTERM)

    def channel(self, certificate: str | None = None) -> grpc.Channel:
        """Opens a gRPC channel, with the named or the default certificate. The caller closes it."""
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.max_send_message_length", -1),
            # The timeout for connecting, including the HTTP/2 handshake with a stalled member.
            ("grpc.min_reconnect_backoff_ms", 5000),
            ("grpc.initial_reconnect_backoff_ms", 50),
            ("grpc.max_reconnect_backoff_ms", 200),
        ]
        if self.certificates is None:
            return grpc.insecure_channel(self.endpoint, options)
        return grpc.secure_channel(
            self.endpoint, self.certificates.grpc_credentials(certificate), options
        )

    def leader_term(self) -> int:
        """Uses gRPC, which also works with TLS and without the JSON gateway."""
        with suppress(grpc.RpcError), self.channel() as channel:
            get_status = UNARY_METHODS[rpc.StatusRequest].bind(channel)
            status: rpc.StatusResponse = get_status(rpc.StatusRequest(), timeout=1)
            if status.leader == status.header.member_id:
                return status.raftTerm
        return 0

    def _start_process(self) -> ForkedProcess | ExternalProcess:
        # Tests fork members from a process that has preloaded rusd, which takes a quarter of the
        # CPU time. Benchmarks execute the real program.
        is_plain = self.command == rusd_command() and not self.environment
        if is_plain and "PYTEST_VERSION" in os.environ:
            return ForkedProcess(self.arguments()[1:], self.directory)
        return ExternalProcess(
            self.arguments(), self.log_file, self.environment, cwd=self.directory
        )

    def get(self, path: str) -> bytes:
        """Returns the body of a successful HTTP GET at the client URL. Raises OSError."""
        opener = _no_proxy_opener
        if self.certificates is not None:
            handler = urllib.request.HTTPSHandler(context=self.certificates.ssl_context())
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), handler)
        with opener.open(f"{self._http_url or self.client_url}{path}", timeout=5) as response:
            return bytes(response.read())

    def _is_healthy(self) -> bool:
        with suppress(OSError):
            return b'"true"' in self.get("/health")
        return False


@contextmanager
def running_member(
    command: Sequence[str],
    directory: Path,
    flags: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
) -> Iterator[Member]:
    """Starts a member, yields it once it is ready, and closes it on exit."""
    member = Member(command, directory, flags, environment or {})
    try:
        yield member.start()
    finally:
        member.close()


class Cluster(ProcessCluster[Member]):
    """A cluster of etcd or rusd processes on free ports."""

    def __init__(
        self,
        command: Sequence[str],
        directory: Path,
        size: int = 3,
        flags: Sequence[str] = (),
        certificates: Certificates | None = None,
    ) -> None:
        """Creates members m1 to m<size> without starting them."""
        self.certificates = certificates
        super().__init__(
            Member(
                command,
                directory / f"m{number}",
                flags,
                name=f"m{number}",
                certificates=certificates,
            )
            for number in range(1, size + 1)
        )


@contextmanager
def running_cluster(
    command: Sequence[str],
    directory: Path,
    size: int = 3,
    flags: Sequence[str] = (),
    certificates: Certificates | None = None,
) -> Iterator[Cluster]:
    """Starts a cluster, yields it once it is ready, and closes it on exit."""
    cluster = Cluster(command, directory, size, flags, certificates)
    try:
        yield cluster.start()
    finally:
        cluster.close()

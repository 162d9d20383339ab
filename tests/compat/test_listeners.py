"""Listen addresses, including dual-stack wildcards and Unix sockets, work as in etcd."""

import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.compat.client import Client
from tests.members import Cluster, Member, free_ports
from tests.unit.config.test_listen_addresses import has_ipv6

SECONDS = 30.0
ASK = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"
Start = Callable[..., Member]


@pytest.fixture(params=["etcd_command", "subject_command"], ids=["etcd", "subject"])
def command(request: pytest.FixtureRequest) -> Sequence[str]:
    """The command that starts etcd, then the one for the server under test."""
    found: Sequence[str] = request.getfixturevalue(request.param)
    return found


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts a member whose flags may refer to its ports: `start(command, "--flag={client}")`."""
    with ExitStack() as stack:

        def begin(command: Sequence[str], *flags: str) -> Member:
            member = stack.enter_context(closing(Member(command, tmp_path)))
            (metrics,) = free_ports(1)
            ports = {"client": member.port, "peer": member.peer_port, "metrics": metrics}
            member.flags = [flag.format(**ports) for flag in flags]
            return member.start()

        yield begin


@pytest.mark.skipif(not has_ipv6(), reason="IPv6 is not available")
@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_any_address_serves_both_families(start: Start, command: Sequence[str], host: str) -> None:
    kinds = ("client", "peer", "metrics")
    flags = [f"--listen-{kind}-urls=http://{host}:{{{kind}}}" for kind in kinds]
    member = start(command, *flags)
    for flag in member.flags:
        for address in ("127.0.0.1", "::1"):
            port = int(flag.rpartition(":")[2])
            socket.create_connection((address, port), SECONDS).close()


def test_a_unix_socket_serves_clients(
    start: Start, command: Sequence[str], etcd_programs: Path, tmp_path: Path
) -> None:
    path = tmp_path / "socket"
    member = start(command, f"--listen-client-urls=http://127.0.0.1:{{client}},unix://{path}")
    member.kill()  # the file is left behind
    member.start()
    for words in (["put", "greeting", "hello"], ["get", "greeting", "--print-value-only"]):
        called = [f"{etcd_programs}/etcdctl", f"--endpoints=unix://{path}", *words]
        said = subprocess.check_output(called, text=True)
    assert said == "hello\n"


class Local(Member):
    """A member whose peer URL is a Unix socket."""

    @property
    def peer_url(self) -> str:
        """The URL of a Unix socket with TLS."""
        return f"unixs://{self.folder}/peers"


def test_members_talk_over_unix_sockets(subject_command: Sequence[str], tmp_path: Path) -> None:
    """In etcd this works only with names like `localhost:2380`, in the working directory."""
    cluster = Cluster(subject_command, tmp_path, 0)
    cluster.members = [
        Local(subject_command, tmp_path / name, ["--peer-auto-tls"], name=name)
        for name in ("a", "b")
    ]
    cluster.name_members()
    with closing(cluster), cluster.start().leader().channel() as channel:
        assert Client(channel).call("Put", rpc.PutRequest(key=b"greeting")).code == "OK"

"""Tests `cluster.local`, which starts a local cluster, reports its status, and stops all
members.
"""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from benchmarks.machine import descendants
from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.members import wait_for
from tests.support.methods import UNARY_METHODS

_ROOT = Path(__file__).parents[3]
_TIMEOUT_S = 90.0


def call(port: int, request: Message, seconds: float = 30) -> Any:
    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        return UNARY_METHODS[type(request)].bind(channel)(
            request, timeout=seconds, wait_for_ready=True
        )


def free_port_pairs(count: int) -> list[int]:
    """Returns free ports whose successors are also free, below the range of `free_ports`."""
    found: list[int] = []
    for port in range(14000, 16000, 2):
        with (
            suppress(OSError),
            closing(socket.socket()) as first,
            closing(socket.socket()) as next_,
        ):
            first.bind(("127.0.0.1", port))
            next_.bind(("127.0.0.1", port + 1))
            found.append(port)
        if len(found) == count:
            return found
    raise RuntimeError("no free ports")


@dataclass
class Launcher:
    """A running `cluster.local` process and its output."""

    process: subprocess.Popen[bytes]
    output: Path
    ports: list[int]

    @property
    def text(self) -> str:
        return self.output.read_text()

    def latest_table(self) -> dict[str, list[str]]:
        """Returns the cells of the last status table, by member name."""
        rows = self.text.rpartition("NAME  ")[2].splitlines()[1:]
        cells = [re.split("  +", line) for line in rows]
        return {row[0]: row for row in cells if len(row) == 9}

    def wait_for_members(self, count: int = 3) -> None:
        """Waits until the table shows `count` healthy members, one of them the leader."""

        def all_serve() -> bool:
            assert self.process.poll() is None, self.text
            rows = self.latest_table().values()
            roles = [row[2] for row in rows]
            healths = [row[3] for row in rows]
            return (
                roles.count("leader") == 1 and sum(map(healths.count, ("ok", "warning"))) == count
            )

        wait_for(all_serve, _TIMEOUT_S, f"{count} members:\n{self.text}")

    def members(self) -> list[int]:
        """The process ids of the running members, in order."""
        return [pid for pid in descendants(self.process.pid) if pid != self.process.pid]


Launch = Callable[..., Launcher]


@pytest.fixture
def launch(subject_command: Sequence[str], tmp_path: Path) -> Iterator[Launch]:
    """Starts launchers with `launch(ports, *flags)`, and kills any that remain after the test."""
    started: list[Launcher] = []

    def start(ports: list[int], *flags: str) -> Launcher:
        output = tmp_path / f"output{len(started)}"
        with output.open("wb") as file:
            process = subprocess.Popen(
                [
                    *(sys.executable, "-m", "cluster.local", "--data", str(tmp_path / "cluster")),
                    *("--client-ports", ",".join(map(str, ports))),
                    *("--command", shlex.join(subject_command), *flags),
                ],
                stdout=file,
                stderr=file,
                cwd=_ROOT,
                start_new_session=True,
            )
        started.append(Launcher(process, output, ports))
        return started[-1]

    yield start
    for launcher in started:
        if launcher.process.poll() is None:
            launcher.process.kill()
            launcher.process.wait()


def exists(pid: int) -> bool:
    """Returns whether a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def stop(launcher: Launcher, send: Callable[[int, int], None], number: int) -> None:
    """Signals the launcher, and asserts that all members shut down gracefully."""
    members = launcher.members()
    assert len(members) == 3
    send(launcher.process.pid, number)
    assert launcher.process.wait(_TIMEOUT_S) == 0, launcher.text
    assert launcher.text.endswith("all members are stopped\n")
    assert "killed" not in launcher.text
    assert not any(map(exists, members))


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_launcher_tls_flag_secures_all_connections(launch: Launch, tmp_path: Path) -> None:
    ports = free_port_pairs(3)
    launcher = launch(ports, "--tls")
    launcher.wait_for_members()
    directory = tmp_path / "cluster" / "certificates"
    (suggested_command,) = re.findall(r"^  (\S+ ctl .+)$", launcher.text, re.MULTILINE)
    result = subprocess.run(
        shlex.split(suggested_command), cwd=_ROOT, capture_output=True, text=True, check=True
    )
    assert all(str(port) in result.stdout for port in ports)
    certificates = Certificates(directory)
    with pytest.raises(grpc.RpcError):
        call(ports[0], rpc.PutRequest(key=b"a"), seconds=2)
    with grpc.secure_channel(f"127.0.0.1:{ports[0]}", certificates.grpc_credentials()) as channel:
        status = channel.unary_unary("/etcdserverpb.Maintenance/Status")
        assert status(b"", timeout=_TIMEOUT_S)
    for port in ports:
        secured = certificates.ssl_context("peer")
        with (
            socket.create_connection(("127.0.0.1", port + 1), _TIMEOUT_S) as plain,
            secured.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
        ):
            assert connection.version() is not None
    stop(launcher, os.kill, signal.SIGINT)


@pytest.mark.timeout(300)
def test_launcher_stops_members_on_signal_and_restarts_with_their_data(
    launch: Launch,
) -> None:
    ports = free_port_pairs(3)
    first = launch(ports)
    first.wait_for_members()
    call(ports[1], rpc.PutRequest(key=b"kept", value=b"here"))
    stop(first, os.kill, signal.SIGTERM)
    second = launch(ports)
    second.wait_for_members()
    assert [row[-1] for row in second.latest_table().values()] == [
        row[-1] for row in first.latest_table().values()
    ]
    found = call(ports[2], rpc.RangeRequest(key=b"kept"))
    assert found.kvs[0].value == b"here"
    stop(second, os.killpg, signal.SIGINT)  # as Ctrl-C does it


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_launcher_reports_member_changes_and_no_member_outlives_it(
    launch: Launch,
) -> None:
    launcher = launch(free_port_pairs(3), "--", "--strict-reconfig-check=false")
    launcher.wait_for_members()
    learner = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
    call(launcher.ports[0], learner)
    wait_for(lambda: "(added)" in launcher.latest_table(), _TIMEOUT_S, "the learner")
    assert launcher.latest_table()["(added)"][1:4] == ["127.0.0.1:1", "-", "not started"]

    members = launcher.members()
    os.kill(members[1], signal.SIGKILL)
    wait_for(lambda: "infra2 exited (killed by SIGKILL)" in launcher.text, _TIMEOUT_S, "the report")
    launcher.wait_for_members(2)
    assert launcher.latest_table()["infra2"][2:4] == ["-", "exited: killed by SIGKILL"]
    assert launcher.members() == [members[0], members[2]], "it is not started again"

    os.kill(members[0], signal.SIGSTOP)
    launcher.process.kill()
    try:
        wait_for(lambda: not any(map(exists, members)), _TIMEOUT_S, "the members exit")
    finally:
        for pid in filter(exists, members):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("which", [2, 5], ids=["a client port", "a peer port"])
def test_launcher_reports_a_port_in_use_before_starting(
    launch: Launch, which: int, tmp_path: Path
) -> None:
    ports = free_port_pairs(3)
    taken = ports[which // 2] + which % 2
    with closing(socket.socket()) as holder:
        holder.bind(("127.0.0.1", taken))
        holder.listen()
        launcher = launch(ports)
        assert launcher.process.wait(_TIMEOUT_S) == 1
    assert f"port {taken} of 127.0.0.1 is unavailable for infra{which // 2 + 1}" in launcher.text
    assert not (tmp_path / "cluster").exists()


def test_launcher_reports_a_missing_server_command(launch: Launch) -> None:
    launcher = launch(free_port_pairs(1), "--command", "/no/such/server")
    assert launcher.process.wait(_TIMEOUT_S) == 1
    assert "cannot start /no/such/server" in launcher.text


@pytest.mark.timeout(300)
def test_launcher_passes_flags_to_all_members_and_shows_their_errors(launch: Launch) -> None:
    launcher = launch(free_port_pairs(3), "--", "--no-such-flag")
    assert launcher.process.wait(_TIMEOUT_S) == 1
    for member in ("infra1", "infra2", "infra3"):
        assert f"{member} exited (status 2)" in launcher.text
    assert "no-such-flag" in launcher.text

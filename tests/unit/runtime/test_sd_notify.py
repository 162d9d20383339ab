"""A member notifies systemd when it is ready and when it stops."""

import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from rusd.diagnosis.findings import DoctorCheck, Finding, Severity
from rusd.runtime.sd_notify import READY, STOPPING, WAITING_FOR_OPERATOR, notify_wait, sd_notify
from tests.support.inprocess_member import running
from tests.support.members import Member, free_ports, rusd_command
from tests.unit.server.test_side_paths import serving

_TIMEOUT_S = 60.0


@pytest.fixture
def notify_socket(tmp_path: Path) -> Iterator[socket.socket]:
    """The socket that systemd would listen on."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.settimeout(_TIMEOUT_S)
        yield listener


def _next_state(listener: socket.socket) -> bytes:
    """Returns the next message that is no status. A slow start sends more of those."""
    while (message := listener.recv(4096)).startswith(b"STATUS="):
        pass
    return message


@pytest.mark.medium
def test_member_notifies_ready_and_stopping(notify_socket: socket.socket, tmp_path: Path) -> None:
    environment = {"NOTIFY_SOCKET": notify_socket.getsockname()}
    member = Member(rusd_command(), tmp_path / "member", environment=environment)
    try:
        member.launch()
        assert _next_state(notify_socket) == READY.encode()
        socket.create_connection((member.host, member.port), _TIMEOUT_S).close()
        member.terminate()
        assert _next_state(notify_socket) == STOPPING.encode()
        member.wait_exit()
    finally:
        member.close()


@pytest.mark.medium
def test_waiting_member_notifies_its_reason_and_clears_it(
    notify_socket: socket.socket, tmp_path: Path
) -> None:
    archive = tmp_path / "archive"
    archive.symlink_to(archive)
    member = Member(
        rusd_command(),
        tmp_path / "member",
        flags=[f"--archive-url=file://{archive}"],
        environment={"NOTIFY_SOCKET": notify_socket.getsockname()},
    )
    try:
        member.launch()
        status = notify_socket.recv(4096).decode()
        assert status.startswith(f"STATUS={WAITING_FOR_OPERATOR}not bootstrapping an empty cluster")
        archive.unlink()
        messages = list(iter(lambda: notify_socket.recv(4096), READY.encode()))
        assert messages[-1] == b"STATUS="
    finally:
        member.close()


async def test_open_member_that_needs_an_operator_notifies_that(
    notify_socket: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", notify_socket.getsockname())
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    flags = f"--listen-client-urls={url}", f"--advertise-client-urls={url}"
    async with running(tmp_path / "data", *flags) as member, serving(member) as ports:
        monitor = member.jobs.history_monitor
        finding = Finding(DoctorCheck.HISTORY, Severity.CRITICAL, "a conflict", "Resolve it")
        monkeypatch.setattr(monitor, "findings", lambda: [finding])
        monitor.needs_operator.set()
        await ports.listeners.listen_for_clients({})
    assert (
        notify_socket.recv(4096) == f"STATUS={WAITING_FOR_OPERATOR}a conflict. Resolve it".encode()
    )


def test_status_is_one_line_that_systemd_accepts(
    notify_socket: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", notify_socket.getsockname())
    notify_wait("a\nREADY=1" + "é" * 4096)
    message = notify_socket.recv(1 << 16)
    assert len(message) <= 4096
    assert message.decode().startswith("STATUS=starting: a\\nREADY=1é")


@pytest.mark.medium
def test_missing_notify_socket_does_not_stop_the_member(tmp_path: Path) -> None:
    environment = {"NOTIFY_SOCKET": str(tmp_path / "missing")}
    member = Member(rusd_command(), tmp_path / "member", environment=environment)
    try:
        member.start()
        member.stop()
    finally:
        member.close()
    assert member.log.count("failed to notify systemd") == 2


def test_sd_notify_supports_abstract_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"rusd-{os.getpid()}-{threading.get_ident()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}")
        listener.settimeout(_TIMEOUT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
        sd_notify(READY)
        assert listener.recv(4096) == READY.encode()


def test_sd_notify_does_nothing_without_a_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    sd_notify(READY)

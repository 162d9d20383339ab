"""The server shuts down in a fixed order, and a failed start leaves nothing open."""

import asyncio
import gc
import socket
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rusd.config import load
from rusd.membership.local import RestartRequest
from rusd.pb.rpc_pb2 import PutRequest, RangeRequest
from rusd.runtime.log import Logger
from rusd.server import run
from rusd.server.member import Member
from rusd.server.services import Services
from rusd.wire.server import Server
from tests.support.gc_cycles import open_files
from tests.support.inprocess_member import WAIT_TIMEOUT_S, running, until
from tests.support.members import free_ports
from tests.support.mvcc.slow_disk import SlowDisk

SHUTDOWN_STEPS: tuple[tuple[type, Callable[..., Any]], ...] = (
    (Member, Member.step_down),  # leadership is transferred; requests without a leader fail
    (Services, Services.stop),  # streams end, and their clients move to another member
    (Member, Member.stop_background_jobs),
    (Server, Server.drain),  # no new calls; those in flight get their responses
    (Member, Member.drain),  # proposals are applied, and lease TTLs are checkpointed
    (Member, Member.disconnect),  # peers can reach this member until here
    (Services, Services.close),
    (Member, Member.close),  # the WAL and the database, once nothing uses them
)
"""The methods that a shutdown calls, in order."""
SKIPPED_AFTER_FAILURE = (Member.step_down, Member.drain)


class ServerHarness:
    """A server in this process that records its shutdown steps. The test triggers the shutdown."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, *flags: str) -> None:
        self.stop_callbacks: list[Callable[[int | Exception], None]] = []
        self.steps: list[str] = []
        client, self.peer_port = free_ports(2)
        self.config = load(
            [
                f"--data-dir={directory}",
                f"--listen-client-urls=http://127.0.0.1:{client}",
                f"--advertise-client-urls=http://127.0.0.1:{client}",
                f"--listen-peer-urls=http://127.0.0.1:{self.peer_port}",
                *flags,
            ],
            {},
        )
        monkeypatch.setattr(
            run, "stop_on_signals", lambda *given: self.stop_callbacks.append(given[2])
        )
        # These would change the whole test process.
        monkeypatch.setattr(run, "raise_limit", lambda: None)
        monkeypatch.setattr(run, "tune_process", lambda: None)
        for owner, method in SHUTDOWN_STEPS:
            monkeypatch.setattr(owner, method.__name__, self._recording(method))

    def _recording(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def record(*arguments: Any) -> Any:
            self.steps.append(method.__qualname__)
            return method(*arguments)

        return record

    async def serve(self) -> object:
        return await run._serve(self.config, Logger(outputs=()))


@pytest.mark.parametrize("code", [0, 1])
def test_server_shutdown_steps_run_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """After a failure, the server neither transfers leadership nor waits for proposals."""
    running = ServerHarness(tmp_path, monkeypatch)

    async def test() -> None:
        ready: list[str] = []
        monkeypatch.setattr(run, "sd_notify", ready.append)
        served = asyncio.ensure_future(running.serve())
        await until(lambda: ready or served.done(), "it is ready")
        running.stop_callbacks[0](OSError("a failed write") if code else 0)
        assert await asyncio.wait_for(served, WAIT_TIMEOUT_S) == code

    asyncio.run(test())
    assert running.steps == [
        method.__qualname__
        for _, method in SHUTDOWN_STEPS
        if not (code and method in SKIPPED_AFTER_FAILURE)
    ]


@pytest.mark.medium
@pytest.mark.parametrize("command", ["false", "/no/such/program"])
async def test_failed_warm_up_is_logged_and_the_member_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    async with running(tmp_path / "data"):
        pass
    server = ServerHarness(tmp_path / "data", monkeypatch)
    monkeypatch.setattr(run, "SMALL_DATABASE_BYTES", 0)
    monkeypatch.setattr("rusd.runtime.worker_process.worker_command", lambda *_: [command])
    path = tmp_path / "log"
    with closing(Logger(outputs=[str(path)])) as log:
        served = asyncio.create_task(run._serve(server.config, log))
        try:
            await until(lambda: "serving client traffic" in path.read_text(), "it serves")
            await until(lambda: "failed to warm the page cache" in path.read_text(), "it warns")
        finally:
            server.stop_callbacks[0](0)
            assert await served == 0


@pytest.mark.medium
@pytest.mark.parametrize("is_at_risk", [False, True])
async def test_start_warns_about_tokens_only_with_auth_and_about_tls_only_beyond_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_at_risk: bool
) -> None:
    (tmp_path / "password").write_text("secret")
    flags = (
        f"--root-password-file={tmp_path / 'password'}",
        f"--listen-client-urls=http://0.0.0.0:{free_ports(1)[0]}",
    )
    server = ServerHarness(tmp_path / "data", monkeypatch, *(flags if is_at_risk else ()))
    path = tmp_path / "log"
    with closing(Logger(outputs=[str(path)])) as log:
        served = asyncio.create_task(run._serve(server.config, log))
        try:
            await until(lambda: "ready to serve" in path.read_text(), "it is ready")
        finally:
            server.stop_callbacks[0](0)
            assert await served == 0
    text = path.read_text()
    assert "serving client traffic insecurely" in text
    assert ("strongly discouraged" in text) == ("simple token" in text) == is_at_risk


def test_server_that_cannot_listen_leaves_nothing_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = ServerHarness(tmp_path, monkeypatch)
    with socket.create_server(("127.0.0.1", running.peer_port)):
        with pytest.raises(OSError, match="in use"):
            asyncio.run(running.serve())
        assert running.steps[-1] == "Member.close"
        # RocksDB's files are closed with the last reference to a table.
        assert [path for path in open_files(tmp_path) if "/keyspace" not in path] == []


@pytest.mark.medium
def test_restart_reopens_a_database_that_reads_were_waiting_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(*_: object) -> int:
        async with running(tmp_path) as member:
            await member.request(PutRequest(key=b"a"))
            disk = SlowDisk(member.keyspace)
            backend = member.keyspace.backend
            gets = asyncio.create_task(member.request_all(*[RangeRequest(key=b"a")] * 3000))
            await until(lambda: disk.held, "a thread reads")
            gets.cancel()
        member.keyspace.state.backend = backend  # only the harness detaches it
        disk.release()
        return 0

    monkeypatch.setattr(run, "_serve", serve)
    for _ in range(2):
        assert (
            run._run_once(load([], {}), Logger(outputs=()), (), lambda: None, RestartRequest()) == 0
        )
        gc.collect()

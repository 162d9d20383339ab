"""rusd/server/run.py: a server stops in a fixed order, and a start that fails leaves
nothing open.
"""

import asyncio
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rusd.config import load
from rusd.runtime.log import Logger
from rusd.server import run
from rusd.server.member import Member
from rusd.server.services import Services
from rusd.wire.server import Server
from tests.members import free_ports
from tests.unit.running import SECONDS, until
from tests.unit.server.test_member import open_files

STEPS = (
    (Member, "resign"),  # clients that wait for a leader are refused, another member leads
    (Services, "stop"),  # streams end: their clients go on at another member
    (Member, "rest"),
    (Server, "drain"),  # no new calls; those that were taken are answered
    (Member, "settle"),  # proposals are applied, and the log has the leases' remaining time
    (Member, "disconnect"),  # other members hear this one until here
    (Services, "close"),
    (Member, "close"),  # the log and the database, when nothing uses them any more
)
"""The calls of a server that stops, in order."""


class Running:
    """A server in this process, which stops when it is told to."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.stops: list[Callable[[int | Exception], None]] = []
        self.steps: list[str] = []
        client, self.peer_port = free_ports(2)
        self.config = load(
            [
                f"--data-dir={directory}",
                f"--listen-client-urls=http://127.0.0.1:{client}",
                f"--advertise-client-urls=http://127.0.0.1:{client}",
                f"--listen-peer-urls=http://127.0.0.1:{self.peer_port}",
            ],
            {},
        )
        monkeypatch.setattr(run, "stop_on_signals", lambda *given: self.stops.append(given[2]))
        # They are the process's, which goes on here.
        for name in (
            "raise_limit",
            "_calm_garbage_collector",
            "_share_the_interpreter",
            "_keep_freed_memory",
        ):
            monkeypatch.setattr(run, name, lambda: None)
        for kind, name in STEPS:
            monkeypatch.setattr(kind, name, self._noting(kind, name))

    def _noting(self, kind: type, name: str) -> Callable[..., Any]:
        step = getattr(kind, name)

        def noting(*given: Any) -> Any:
            self.steps.append(f"{kind.__name__}.{name}")
            return step(*given)

        return noting

    async def serve(self) -> object:
        return await run._serve(self.config, Logger(outputs=()))


@pytest.mark.parametrize("code", [0, 1])
def test_a_server_stops_from_its_clients_to_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """A server whose member has failed hands nothing over, and waits for nothing."""
    running = Running(tmp_path, monkeypatch)

    async def test() -> None:
        ready: list[str] = []
        monkeypatch.setattr(run, "tell", ready.append)
        served = asyncio.ensure_future(running.serve())
        await until(lambda: ready or served.done(), "it is ready")
        running.stops[0](OSError("a failed write") if code else 0)
        assert await asyncio.wait_for(served, SECONDS) == code

    asyncio.run(test())
    in_order = [f"{kind.__name__}.{name}" for kind, name in STEPS]
    skipped = {"Member.resign", "Member.settle"} if code else set()
    assert running.steps == [step for step in in_order if step not in skipped]


def test_a_server_that_cannot_listen_leaves_nothing_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = Running(tmp_path, monkeypatch)
    with socket.create_server(("127.0.0.1", running.peer_port)):
        with pytest.raises(OSError, match="in use"):
            asyncio.run(running.serve())
        assert running.steps[-1] == "Member.close"
        # RocksDB's files are closed with the last reference to a table.
        assert [path for path in open_files(tmp_path) if "/keyspace" not in path] == []

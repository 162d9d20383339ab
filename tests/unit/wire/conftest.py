"""Fixtures for the tests of rusd/wire."""

from collections.abc import Iterator

import pytest

from tests.support.node.virtual_time import now
from tests.support.wire.harness import RawClient, RunningServer, serving


@pytest.fixture(scope="module")
def running() -> Iterator[RunningServer]:
    """One server with the default limits, shared by all tests of a module."""
    with serving() as started:
        yield started


@pytest.fixture
def shared_server(running: RunningServer) -> RunningServer:
    """The module's server, with its service's records reset."""
    running.service.reset()
    return running


@pytest.fixture
def client(shared_server: RunningServer) -> Iterator[RawClient]:
    """A new connection to the shared server, which must still serve other clients afterwards."""
    with RawClient(shared_server.port) as raw:
        yield raw
    with RawClient(shared_server.port) as other:
        other.assert_echo_works()


@pytest.fixture
def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the server read the event loop's clock."""
    for module in ("server", "latency", "http1.connection", "http2.connection", "http2.calls"):
        monkeypatch.setattr(f"rusd.wire.{module}.monotonic", now)

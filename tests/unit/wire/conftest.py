"""Fixtures for the tests of rusd/wire."""

from collections.abc import Iterator

import pytest

from .harness import RawClient, Serving, serving


@pytest.fixture(scope="module")
def running() -> Iterator[Serving]:
    """One server with the default limits, shared by all tests of a module."""
    with serving() as started:
        yield started


@pytest.fixture
def shared_server(running: Serving) -> Serving:
    """The module's server, with its service's records reset."""
    running.service.forget()
    return running


@pytest.fixture
def client(shared_server: Serving) -> Iterator[RawClient]:
    """A new connection to the shared server, which must still serve other clients afterwards."""
    with RawClient(shared_server.port) as raw:
        yield raw
    with RawClient(shared_server.port) as other:
        other.works()

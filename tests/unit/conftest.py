"""Runs coroutine tests, and provides shared fixtures."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest
import uvloop

if TYPE_CHECKING:
    from tests.support.dns_server import SrvZone
    from tests.support.inprocess_cluster import InProcessCluster, SharedCluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator["SharedCluster"]:
    """The three-member cluster behind `cluster` with its event loop, shared by a module's tests."""
    from tests.support.inprocess_cluster import SharedCluster

    opened = SharedCluster(tmp_path_factory.mktemp("cluster"))
    yield opened
    opened.close()


@pytest.fixture
def cluster(shared_cluster: "SharedCluster") -> "InProcessCluster":
    """A healthy three-member cluster with member 1 as the leader, shared by a module's tests."""
    return shared_cluster.cluster


@pytest.fixture
def zone(monkeypatch: pytest.MonkeyPatch) -> Iterator["Callable[[SrvZone], None]"]:
    """A function that makes this process resolve the SRV records of a zone, and no other names."""
    import dns.resolver

    from tests.support.dns_server import loopback_resolver, serving_dns

    with ExitStack() as stack:

        def serve_zone(zone: "SrvZone") -> None:
            port = stack.enter_context(serving_dns(zone))
            monkeypatch.setattr(dns.resolver, "default_resolver", loopback_resolver(port))

        yield serve_zone


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a coroutine test in a new event loop, or that of its `cluster`. An unhandled exception
    in the loop fails the test.
    """
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    test = pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names})
    shared_cluster: Any = pyfuncitem.funcargs.get("shared_cluster")
    if shared_cluster is not None:
        shared_cluster.run_test(test)
        return True
    unhandled: list[dict[str, Any]] = []
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        runner.run(test)
    assert unhandled == []
    return True

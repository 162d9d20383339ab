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
    from tests.support.inprocess_cluster import SharedTrio, Trio


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator["SharedTrio"]:
    """The three-member cluster behind `trio` with its event loop, shared by a module's tests."""
    from tests.support.inprocess_cluster import SharedTrio

    opened = SharedTrio(tmp_path_factory.mktemp("trio"))
    yield opened
    opened.close()


@pytest.fixture
def trio(stage: "SharedTrio") -> "Trio":
    """A healthy three-member cluster with member 1 as the leader, shared by a module's tests."""
    return stage.trio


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
    """Runs a coroutine test in a new event loop, or in that of its `trio`. An unhandled exception
    in the loop fails the test.
    """
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    test = pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names})
    stage: Any = pyfuncitem.funcargs.get("stage")
    if stage is not None:
        stage.run_test(test)
        return True
    unhandled: list[dict[str, Any]] = []
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        runner.run(test)
    assert unhandled == []
    return True

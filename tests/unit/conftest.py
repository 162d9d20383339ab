"""Tests that are coroutines, and how much the property tests try: HYPOTHESIS_PROFILE=long tries a
hundred times as much.
"""

import asyncio
import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest
import uvloop
from hypothesis import Phase, settings

from rusd.storage import wal

if TYPE_CHECKING:
    from tests.unit.dns_server import Zone
    from tests.unit.trio import Stage, Trio

PHASES = (Phase.explicit, Phase.reuse, Phase.generate, Phase.target, Phase.shrink)
settings.register_profile("short", deadline=None, max_examples=60, print_blob=True, phases=PHASES)
settings.register_profile("long", settings.get_profile("short"), max_examples=6000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "short"))


@pytest.fixture(scope="session", autouse=True)
def _short_logs() -> Iterator[None]:
    """Many tests make a log, in memory or to be copied, and none needs 64 MiB for it."""
    with pytest.MonkeyPatch.context() as patch:
        # Not `setattr`, for which tests/compiled.py would skip every test. Compiled code reads
        # this variable from the module's dictionary too.
        patch.setitem(vars(wal), "SEGMENT_BYTES", 1 << 20)
        yield


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator["Stage"]:
    """The event loop of `trio`."""
    from tests.unit.trio import Stage

    opened = Stage(tmp_path_factory.mktemp("trio"))
    yield opened
    opened.close()


@pytest.fixture
def trio(stage: "Stage") -> "Trio":
    """Three members, healthy and led by member 1, which the tests of a module use in turn."""
    return stage.trio


@pytest.fixture
def zone(monkeypatch: pytest.MonkeyPatch) -> Iterator["Callable[[Zone], None]"]:
    """Lets this process know of these names, and of no others."""
    import dns.resolver

    from tests.unit.dns_server import answering, resolver

    with ExitStack() as ending:

        def know(zone: "Zone") -> None:
            port = ending.enter_context(answering(zone))
            monkeypatch.setattr(dns.resolver, "default_resolver", resolver(port))

        yield know


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a coroutine in an event loop of its own, or in that of its `trio`. No exception may end
    in the loop.
    """
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    test = pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names})
    stage: Any = pyfuncitem.funcargs.get("stage")
    if stage is not None:
        stage.play(test)
        return True
    unhandled: list[dict[str, Any]] = []
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        runner.run(test)
    assert unhandled == []
    return True

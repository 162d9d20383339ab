"""Fixtures for shared servers and for sync and async clients. Each test has its own key
namespace.
"""

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any, Final, cast

import pytest

from rusd.client import AsyncClient, Client, session
from tests.support.client.bridge import LoopThread
from tests.support.members import Member, running_member, rusd_command
from tests.support.proxy import FaultProxy

WAIT_S: Final = 60.0
"""The deadline for any event that a test expects."""
LONG_TTL: Final = 3000
"""A lease TTL, in seconds, that is long enough to survive any stall of the machine."""
ClientFactory = Callable[..., Client]

_LONG_TIMEOUTS: Final = {"timeout": WAIT_S, "dial_timeout": WAIT_S, "keepalive_timeout": WAIT_S}
_namespaces: Final = (f"test{number}/" for number in itertools.count())


@pytest.fixture(
    scope="session",
    params=[
        "rusd",
        pytest.param("etcd-3.7", marks=pytest.mark.slow),
        pytest.param("etcd-3.5", marks=[pytest.mark.slow, pytest.mark.soak]),
    ],
)
def command(request: pytest.FixtureRequest) -> tuple[str, ...]:
    if request.param == "rusd":
        return rusd_command()
    fixture = "etcd37_command" if request.param == "etcd-3.7" else "etcd_command"
    return cast(tuple[str, ...], request.getfixturevalue(fixture))


FAST_FLAGS: Final = (
    "--unsafe-no-fsync",
    "--bcrypt-cost=4",
    "--heartbeat-interval=10",
    "--election-timeout=100",
)


@pytest.fixture(scope="session")
def member(command: tuple[str, ...], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with running_member(command, tmp_path_factory.mktemp("client"), FAST_FLAGS) as started:
        yield started


@pytest.fixture(scope="session")
def loop() -> LoopThread:
    return LoopThread()


@pytest.fixture
def namespace() -> str:
    return next(_namespaces)


@pytest.fixture(params=["sync", "async"])
def connect(
    request: pytest.FixtureRequest, loop: LoopThread, namespace: str
) -> Iterator[ClientFactory]:
    """Creates clients that are closed after the test. A stall does not make them fail over."""
    with ExitStack() as clients:

        def create(endpoints: Any, **overrides: Any) -> Client:
            options: dict[str, Any] = {"namespace": namespace, **_LONG_TIMEOUTS, **overrides}
            if request.param == "sync":
                return clients.enter_context(Client(endpoints, **options))
            client: Client = loop.wrap(AsyncClient(endpoints, **options))
            return clients.enter_context(client)

        yield create
    errors = loop.errors
    loop.errors = []
    assert errors == []


@pytest.fixture
def db(connect: ClientFactory, member: Member) -> Client:
    return connect(member.endpoint)


@pytest.fixture
def proxies(member: Member) -> Iterator[tuple[FaultProxy, FaultProxy]]:
    """Two endpoints of the same server."""
    with (
        closing(FaultProxy(member.host, member.port)) as first,
        closing(FaultProxy(member.host, member.port)) as second,
    ):
        yield first, second


@pytest.fixture
def background() -> Iterator[ThreadPoolExecutor]:
    pool = ThreadPoolExecutor(8)
    yield pool
    pool.shutdown(wait=False)  # a failed test may leave calls that end when their client closes


class ManualSessionClock:
    """A fake clock for sessions, which only the test advances."""

    def __init__(self) -> None:
        self.now = 0.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualSessionClock:
    clock = ManualSessionClock()
    monkeypatch.setattr(session, "now", lambda: clock.now)
    monkeypatch.setattr(session, "_MAX_SLEEP_S", 0.02)
    return clock

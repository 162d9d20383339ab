"""The pytest plugin, with the fixtures `rusd_server`, `rusd_shared_server`, `rusd_cluster`,
`rusd_machine`, `rusd_client` and `rusd_async_client`.

    @pytest.mark.rusd("--max-txn-ops=10", size=5, tls=True)

gives the arguments of `rusd.testing.cluster` for the members of one test. The report of a failed
test shows what its members logged during the test.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from typing import TYPE_CHECKING, Any, Final

import pytest

from rusd import unsupported_python_message
from rusd.testing import Cluster, Machine, Member, cluster, fork_server, machine, server
from rusd.testing.machines import cluster_variables

if TYPE_CHECKING:
    from rusd.client import AsyncClient, Client

_MEMBER_FIXTURES: Final = ("rusd_cluster", "rusd_machine", "rusd_shared_server", "rusd_server")
"""The fixtures that have members. A test's client connects to the first one that the test uses."""
_MAX_REPORTED_LOG_CHARS: Final = 4000
"""The number of characters from the end of each member's log that a failed test's report
includes.
"""
_LOG_OFFSETS_KEY = pytest.StashKey[dict[str, int]]()
"""The pytest stash key for the length of each member's log at the start of a test, so that a
failure report shows only later output. The lengths are keyed by report section title.
"""


def pytest_configure(config: pytest.Config) -> None:
    """Registers the marker `rusd`."""
    config.addinivalue_line(
        "markers",
        "rusd(*flags, size=3, fsync=False, tls=False, auth=False, partitions=False): etcd's flags "
        "and the other settings for the members of the rusd fixtures",
    )


def pytest_collection_finish(session: pytest.Session) -> None:
    """Starts the fork server (a process that preloads rusd so that members start quickly) in the
    background, if any collected test uses a rusd fixture.
    """
    if session.config.option.collectonly:
        return
    if unsupported_python_message():
        return  # an error in this hook would also abort the tests that need no member
    names = {*_MEMBER_FIXTURES, "rusd_client", "rusd_async_client"}
    if any(not names.isdisjoint(getattr(item, "fixturenames", ())) for item in session.items):
        fork_server()


@pytest.fixture
def rusd_server(request: pytest.FixtureRequest) -> Iterator[Member]:
    """A dedicated member for one test, which may stop, kill and restart it."""
    flags, options = _server_arguments(request)
    with server(*flags, **options) as member:
        yield member


@pytest.fixture(scope="session")
def _rusd_session_servers() -> Iterator[Callable[..., Member]]:
    with ExitStack() as members:
        yield cache(lambda *flags, **options: members.enter_context(server(*flags, **options)))


@pytest.fixture
def rusd_shared_server(
    request: pytest.FixtureRequest, _rusd_session_servers: Callable[..., Member]
) -> Member:
    """A member shared by all tests with the same `rusd` marker, and emptied before each. Its
    revision is not reset.
    """
    flags, options = _server_arguments(request)
    member = _rusd_session_servers(*flags, **options)
    member.reset()
    return member


@pytest.fixture
def rusd_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A dedicated cluster for one test. It has three members, unless the `rusd` marker sets
    `size`.
    """
    flags, options = _marker_arguments(request)
    with cluster(options.pop("size", 3), *flags, **options) as members:
        yield members


@pytest.fixture
def rusd_machine(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Machine]:
    """A dedicated member from `rusd init`, whose `add_user` gives a user a certificate and a
    context. During the test, the contexts are this machine's, and no variable names a cluster.
    """
    flags, options = _server_arguments(request)
    for name in ("tls", "auth"):  # a machine always has both
        options.pop(name, None)
    with machine(*flags, **options) as member:
        monkeypatch.setenv("XDG_CONFIG_HOME", str(member.config_home))
        for name in cluster_variables():
            monkeypatch.delenv(name)
        yield member


@pytest.fixture
def rusd_client(request: pytest.FixtureRequest) -> Iterator["Client"]:
    """A `rusd.client.Client` for one test. It connects to the `rusd_cluster`, `rusd_machine` or
    `rusd_shared_server` fixture if the test uses one of them, and otherwise to `rusd_server`.
    """
    with _client_target(request).client() as client:
        yield client


@pytest.fixture
def rusd_async_client(request: pytest.FixtureRequest) -> Iterator["AsyncClient"]:
    """Like `rusd_client`, but an `AsyncClient`. It uses the event loop of its first call, so it
    works with pytest-asyncio, AnyIO's plugin and `asyncio.run`.
    """
    # Imported here because pytest loads this module in every session, even one without rusd.
    from rusd.client import AsyncClient
    from rusd.client.asyncio_runtime import AsyncioRuntime

    target = _client_target(request)
    client = AsyncClient(target.client_urls, **target.client_options)
    runtime = client._transport.runtime
    assert isinstance(runtime, AsyncioRuntime)
    yield client
    # Close the client only if its event loop is still open. Runners such as `asyncio.run` cancel
    # the client's tasks before they close the loop.
    if runtime.loop is not None and not runtime.loop.is_closed():
        runtime.loop.run_until_complete(client.close())


def _client_target(request: pytest.FixtureRequest) -> Cluster | Machine | Member:
    name = next((each for each in _MEMBER_FIXTURES if each in request.fixturenames), "rusd_server")
    target: Cluster | Machine | Member = request.getfixturevalue(name)
    # `getfixturevalue` does not add the fixture to `funcargs`, where the report of a failed test
    # looks for the members whose logs it shows.
    request.node.funcargs.setdefault(name, target)
    return target


def _members_of_test(item: pytest.Item) -> Iterator[tuple[str, Machine | Member]]:
    """Yields (title, member) for each member in the test's rusd fixtures. The title heads that
    member's log in a failure report.
    """
    used: dict[str, Any] = getattr(item, "funcargs", {})
    for name in sorted(used.keys() & _MEMBER_FIXTURES):
        fixture = used[name]
        for member in fixture.members if isinstance(fixture, Cluster) else [fixture]:
            yield f"log of {name} {member.name}", member


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Any:
    """Adds what the members have logged since the test began to the report of a failed test."""
    report: pytest.TestReport = yield
    if report.failed:
        offsets = item.stash.get(_LOG_OFFSETS_KEY, {})
        for title, member in _members_of_test(item):
            logged = member.log[offsets.get(title, 0) :]
            report.sections.append(
                (title, logged[-_MAX_REPORTED_LOG_CHARS:] or "nothing since the test began")
            )
    return report


def pytest_runtest_call(item: pytest.Item) -> None:
    """Records the length of each member's log before the test runs."""
    item.stash[_LOG_OFFSETS_KEY] = {
        title: len(member.log) for title, member in _members_of_test(item)
    }


def _server_arguments(request: pytest.FixtureRequest) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns the marker's arguments for a single member. A marker on the whole module may also
    have some for the tests that use a cluster.
    """
    flags, options = _marker_arguments(request)
    return flags, {name: options[name] for name in options if name not in ("size", "partitions")}


def _marker_arguments(request: pytest.FixtureRequest) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns the flags and the keyword arguments of the test's closest `rusd` marker."""
    marker = request.node.get_closest_marker("rusd")
    return (marker.args, dict(marker.kwargs)) if marker else ((), {})

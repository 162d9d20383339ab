"""The client package's public API: sync and async parity, imports, validation and the fixture."""

import asyncio
import inspect
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

import rusd.client
from rusd.client import AsyncClient, Client, Compare, Put, RejectedError, UnavailableError
from rusd.client.runtime import run_isolated
from rusd.testing import Member
from tests.integration.client.conftest import LONG_TTL, WAIT_S
from tests.support.client.bridge import LoopThread
from tests.support.members import free_ports

pytestmark = pytest.mark.quick


def _public_names(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


@pytest.mark.parametrize("name", [name for name in dir(rusd.client) if name.startswith("Async")])
def test_blocking_class_has_the_api_of_its_asyncio_class(name: str) -> None:
    asynchronous, blocking = (getattr(rusd.client, each) for each in (name, name[len("Async") :]))
    assert _public_names(blocking) == _public_names(asynchronous) - {"cancel"}
    for member in _public_names(blocking):
        assert inspect.getdoc(getattr(blocking, member)), member


@pytest.mark.parametrize("name", [name for name in dir(rusd.client) if name.startswith("Async")])
def test_blocking_class_looks_blocking_to_mock_and_help(name: str) -> None:
    kind = getattr(rusd.client, name.removeprefix("Async"))
    for member, function in inspect.getmembers(kind, inspect.isfunction):
        if not member.startswith("_"):
            assert not isinstance(getattr(Mock(spec=kind), member), AsyncMock), member
            assert inspect.unwrap(function) is function, member
            assert "Async" not in str(inspect.signature(function).return_annotation), member


def test_mock_of_the_client_checks_arguments_and_has_all_attributes() -> None:
    db = create_autospec(Client, instance=True)
    db.get.return_value = None
    assert db.get("k", revision=1) is None
    with pytest.raises(TypeError):
        db.get("k", unknown=1)
    with Client("127.0.0.1:1") as real:
        assert {name for name in dir(real) if name[0] != "_"} <= set(dir(db))


@pytest.mark.slow
def test_client_and_plugin_load_no_server_module_and_coexist_with_other_clients() -> None:
    program = """if True:
        import sys, aetcd, rusd.testing.plugin
        from rusd.client import *
        print(*sys.modules)"""
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    packages = {name.split(".")[1] for name in loaded if name.startswith("rusd.")}
    # They use the PEM reader of `tls`, and the quorum size of `raft`.
    assert packages == {"client", "pb", "raft", "runtime", "testing", "tls"}
    assert {"rocksdict", "uvloop", "cryptography"}.isdisjoint(loaded)
    program = "from rusd.client import Client; import pyetcd"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"endpoints": []}, "at least one"),
        ({"endpoints": "htps://a:1"}, "scheme"),
        ({"endpoints": "a:1", "user": "ann"}, "together"),
        ({"endpoints": "a:1", "cert": "file"}, "both be present"),
        ({"endpoints": "a:1", "timeout": 0}, "positive"),
    ],
)
def test_invalid_options_are_rejected(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Client(**arguments)


def test_endpoint_of_a_maintenance_call_with_a_misspelled_scheme_is_rejected() -> None:
    with Client("a:1", timeout=0.01) as db, pytest.raises(ValueError, match="scheme"):
        db.maintenance.status("htps://a:1")


def test_ambiguous_requests_are_rejected_before_they_are_sent() -> None:
    nothing: Any = None
    with Client("127.0.0.1:1", namespace="n/") as db:
        with pytest.raises(ValueError, match="empty"):
            db.delete("")
        with pytest.raises(ValueError, match="empty"):
            db.delete("a", end="")
        with pytest.raises(TypeError, match="str or bytes"):
            db.put("k", nothing)
        with pytest.raises(TypeError, match="integer"):
            db.txn([Compare("k", "mod_revision", "==", nothing)])


def test_rusd_client_fixture_connects_to_shared_server(
    rusd_client: Client, rusd_shared_server: Member
) -> None:
    rusd_client.put("k", "v", timeout=WAIT_S)
    with rusd_shared_server.client(timeout=WAIT_S) as other:
        assert other.get("k") is not None


def test_cancelled_task_leaves_the_queue_and_no_task_outlives_the_client(
    rusd_shared_server: Member, loop: LoopThread
) -> None:
    async def main() -> None:
        async with (
            AsyncClient(
                rusd_shared_server.endpoint, timeout=WAIT_S, keepalive_timeout=WAIT_S
            ) as db,
            db.lock("q", LONG_TTL) as held,
            db.watch("q/", prefix=True) as watch,
        ):
            waiter = asyncio.create_task(db.lock("q", LONG_TTL).acquire())
            async for _ in watch:
                break
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
            assert [item.key async for item in db.scan("q/")] == [held.key]
        assert not [task for task in asyncio.all_tasks() if "rusd.client" in task.get_name()]

    loop.call(main)


@pytest.mark.medium
def test_server_and_health_check_do_not_load_grpcio() -> None:
    program = "import sys, rusd.server.run, rusd.cli.ctl.healthcheck; print(*sys.modules)"
    assert "grpc" not in subprocess.check_output([sys.executable, "-c", program], text=True).split()


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    """An event loop that outlives the test's other fixtures, which must leave no task in it."""
    with asyncio.Runner() as runner:
        yield runner
        assert not [
            task for task in asyncio.all_tasks(runner.get_loop()) if "rusd" in task.get_name()
        ]


@pytest.mark.rusd("--max-txn-ops=1")
@pytest.mark.usefixtures("rusd_shared_server")
def test_async_fixture_connects_to_a_shared_server_with_the_flags_of_the_marker(
    runner: asyncio.Runner, rusd_async_client: AsyncClient
) -> None:
    async def main() -> None:
        await rusd_async_client.cache("c/", timeout=WAIT_S)
        with pytest.raises(RejectedError, match="too many operations"):
            await rusd_async_client.txn(success=[Put("a", ""), Put("b", "")], timeout=WAIT_S)

    runner.run(main())


def test_option_of_another_client_library_is_rejected_with_an_example() -> None:
    with pytest.raises(TypeError, match=r'option host, port; .* Client\(\["127.0.0.1:2379"\]\)'):
        Client(host="127.0.0.1", port=2379)


def test_traceback_of_a_refused_connection_omits_the_clients_frames() -> None:
    with Client([f"127.0.0.1:{free_ports(1)[0]}"], timeout=0.05) as db:
        for call in (lambda: db.get("key"), lambda: db.lock("name").acquire()):
            with pytest.raises(UnavailableError) as caught:
                call()
            assert {each.frame.f_globals["__name__"] for each in caught.traceback} == {
                __name__,
                "rusd.client.sync_client",
            }


def test_traceback_of_an_unexpected_error_is_complete() -> None:
    async def fail() -> None:
        raise KeyError

    with pytest.raises(KeyError) as caught:
        run_isolated(fail)
    assert caught.traceback[-1].name == "fail"


def test_variables_are_parsed_as_etcdctl_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "1m500000\u00b5s")
    monkeypatch.setenv("ETCDCTL_INSECURE_TRANSPORT", "F")
    options = Client()._core._transport.options
    assert (options.timeout, options.insecure_transport) == (60.5, False)
    monkeypatch.setenv("ETCDCTL_DIAL_TIMEOUT", "5")
    with pytest.raises(ValueError, match=r"ETCDCTL_DIAL_TIMEOUT=5: .*invalid duration"):
        Client()

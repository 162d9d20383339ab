"""Connections without credentials stay within their own share, and cost the users nothing."""

import asyncio
from typing import Any

import pytest

from rusd.runtime.memory_plan import plan_memory
from rusd.wire.http2 import frames
from rusd.wire.limits import KIB, MIB
from rusd.wire.memory_budget import Reservation
from rusd.wire.refusals import Limit
from tests.support.node.virtual_time import in_virtual_time
from tests.support.wire.credentials import FakeCredentials
from tests.support.wire.harness import prefixed
from tests.support.wire.http2.scripted_client import ScriptedClient, call, data, headers
from tests.support.wire.memory_socket import MemorySocket, connect
from tests.support.wire.virtual_server import VirtualServer, settle

pytestmark = pytest.mark.usefixtures("virtual_clock")

_GREETING = frames.PREFACE + frames.encode_settings({})
_SHARE_BYTES = MIB
_BUDGET_BYTES = 8 * MIB
_MAX_BYTES = _SHARE_BYTES + _BUDGET_BYTES // 2


@pytest.fixture(autouse=True)
def _small_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.wire.memory_budget.resident_bytes", lambda: 0)


def new_server(**limits: Any) -> tuple[VirtualServer, FakeCredentials]:
    server = VirtualServer(
        anonymous_bytes=_SHARE_BYTES, max_total_buffered_bytes=_BUDGET_BYTES, **limits
    )
    return server, FakeCredentials(server.dispatcher)


def upload_start(protocol: str, token: str) -> bytes:
    if protocol == "http2":
        head = headers(1, "Echo", ("authorization", token))
        return _GREETING + head + data(1, prefixed(bytes(70_000))[:60_000])
    text = f"POST / HTTP/1.1\r\nHost: x\r\n{protocol}: {token}\r\nContent-Length: 70000\r\n\r\n"
    return text.encode() + bytes(60_000)


def open_count(clients: list[MemorySocket]) -> int:
    return sum(not each.closed for each in clients)


@pytest.mark.parametrize("protocol", ["http2", "Authorization", "Grpc-Metadata-Authorization"])
@pytest.mark.parametrize("token", ["valid", "late", "expired"])
@in_virtual_time
async def test_connection_is_admitted_by_its_first_valid_token(protocol: str, token: str) -> None:
    server, credentials = new_server()
    client = await server.dial(upload_start(protocol, token)[:1000])
    assert len(server.anonymous_clients.members) == (token != "valid")
    credentials.catch_up()
    is_admitted = token != "expired"
    assert len(server.dispatcher.memory.connections) == is_admitted
    assert bool(server.anonymous_clients.held_bytes) != is_admitted
    assert isinstance(client.protocol, asyncio.BufferedProtocol) != is_admitted
    await client.disconnect()
    assert not server.anonymous_clients.held_bytes
    assert not server.dispatcher.memory.connections


@in_virtual_time
async def test_plain_request_over_http2_admits_its_connection() -> None:
    client = ScriptedClient()
    FakeCredentials(client.dispatcher)
    anonymous: Any = client.server.create_protocol(next(iter(client.server.tls_routers)))
    socket = MemorySocket(anonymous)
    socket.extra_info["ssl_object"] = object()
    fields = ("content-type", "application/json"), ("grpc-metadata-authorization", "valid")
    await socket.deliver(_GREETING)
    assert anonymous.is_active
    await socket.deliver(headers(1, "Any", *fields))
    assert not anonymous.is_active


@pytest.mark.parametrize("has_users", [False, True])
@in_virtual_time
async def test_without_auth_a_connection_is_admitted_at_once(has_users: bool) -> None:
    server = VirtualServer(has_users=has_users)
    connect(server)
    assert len(server.anonymous_clients.members) == (not has_users)


_PADDING = [(f"x{number}", "y" * 50) for number in range(250)]
_FLOODS = {
    "large headers": _GREETING + call(1, "Echo", b"", ("x", "y" * 15_000)),
    "open calls": _GREETING + b"".join(headers(n, "Echo") for n in range(1, 60, 2)),
    "unread responses": _GREETING + call(1, "Large", b"200000"),
    "a large message on a stream": (
        _GREETING + headers(1, "Bidi") + data(1, prefixed(bytes(MIB))[:60_000])
    ),
    "unfinished HTTP/1.1 headers": (
        "GET / HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in _PADDING)
    ).encode(),
}


@pytest.mark.medium
@pytest.mark.parametrize("flood", _FLOODS)
@in_virtual_time
async def test_flood_stays_within_the_share_and_outside_the_budget(flood: str) -> None:
    server, _ = new_server()
    budget = server.dispatcher.memory
    user = await server.dial(_GREETING + call(1, "Echo", b"", ("authorization", "valid")))
    user_bytes = budget.used_bytes
    clients = []
    for _ in range(120):
        clients.append(await server.dial(_FLOODS[flood]))
        assert server.anonymous_clients.held_bytes <= _MAX_BYTES
        assert budget.used_bytes <= user_bytes
    assert 0 < open_count(clients) == 120 - server.refusals.counts[Limit.MEMORY] < 120
    assert not user.closed


@pytest.mark.parametrize("protocol", ["http2", "Authorization"])
@in_virtual_time
async def test_burst_of_uploads_waits_in_the_kernel_for_its_turn(protocol: str) -> None:
    """The uploads are larger than the anonymous clients' memory, but their first reads are not."""
    server, _ = new_server()
    server.dispatcher.frame_scheduler.exhaust_slice()
    clients = [connect(server) for _ in range(100)]
    for client in clients:
        assert client._read(upload_start(protocol, "valid"))
        assert not client.reading
    await settle()
    assert len(server.dispatcher.memory.connections) == open_count(clients) == 100


@pytest.mark.medium
@in_virtual_time
async def test_burst_is_limited_within_one_event_loop_iteration() -> None:
    server, _ = new_server()
    server.dispatcher.frame_scheduler.exhaust_slice()
    clients = [connect(server) for _ in range(1000)]
    assert open_count(clients) == 1000, "a silent connection costs next to nothing"
    for client in clients:
        if not client.closed:
            client._read(upload_start("http2", "expired"))
    assert open_count(clients) * 16 * KIB < _MAX_BYTES


@pytest.mark.parametrize("need", ["a user's call", "the memory limit"])
@in_virtual_time
async def test_anonymous_clients_give_back_what_they_borrowed(
    monkeypatch: pytest.MonkeyPatch, need: str
) -> None:
    server, _ = new_server()
    clients = [await server.dial(_GREETING) for _ in range(250)]
    assert open_count(clients) == 250
    assert server.anonymous_clients.held_bytes > 2 * _SHARE_BYTES
    if need == "a user's call":
        memory = server.dispatcher.memory
        Reservation(memory, ("alice", "")).take(6 * MIB)
        await settle()
        assert memory.is_tight
        assert open_count(clients) == 250, "the user and the crowd both fit"
        memory.add_reserved(2 * MIB)
        await settle()
    else:
        full_bytes = plan_memory().total_bytes
        monkeypatch.setattr("rusd.wire.memory_budget.resident_bytes", lambda: full_bytes)
        server._check_timeouts()
    assert server.anonymous_clients.held_bytes <= _SHARE_BYTES
    assert (clients[0].closed, clients[-1].closed) == (True, False)


@in_virtual_time
async def test_anonymous_client_is_admitted_instead_of_closed_if_auth_was_disabled() -> None:
    server, _ = new_server()
    client = await server.dial(_GREETING + headers(1, "Large"))
    server.dispatcher.credentials = None
    await client.deliver(data(1, prefixed(b"6000000"), end=True))
    assert not client.closed
    assert server.dispatcher.memory.used_bytes > 5_000_000


@in_virtual_time
async def test_only_overdue_anonymous_clients_give_up_their_descriptors() -> None:
    server, _ = new_server()
    user = await server.dial(_GREETING + call(1, "Echo", b"", ("authorization", "valid")))
    old, recent = [await server.dial(_GREETING) for _ in range(2)]
    old.protocol.accepted_at -= 11
    server.anonymous_clients.enforce()
    assert not old.closed
    for _ in range(2):
        server.anonymous_clients.enforce(is_out_of_descriptors=True)
        assert (user.closed, old.closed, recent.closed) == (False, True, False)
    assert server.refusals.counts[Limit.FILE_DESCRIPTORS] == 1

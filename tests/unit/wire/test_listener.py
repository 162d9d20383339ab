"""Listeners: binding, pausing while file descriptors are exhausted, and detecting TLS."""

import asyncio
import os
import resource
import socket
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import uvloop

from rusd.config.url import parse_url
from rusd.runtime.syscalls import private_files
from rusd.wire.listener import FdQuota, Listener, ProtocolFactory, bind_tcp, with_optional_tls
from tests.support.inprocess_member import until
from tests.support.node.virtual_time import in_virtual_time
from tests.support.wire.memory_socket import MemorySocket


class Echo(asyncio.Protocol):
    """Sends a greeting to each connection, and then echoes what it receives."""

    def __init__(self, greeting: bytes) -> None:
        self._greeting = greeting

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.write(self._greeting)

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


async def test_listener_pauses_while_fd_quota_is_exhausted() -> None:
    pauses: list[int] = []
    quota = FdQuota(fd_ceiling=0, on_exhausted=lambda: pauses.append(1))
    listener = Listener("127.0.0.1", 0, lambda: Echo(b"x"), quota)
    await listener.start()
    clients = [await asyncio.open_connection(*listener.address) for _ in range(20)]
    greetings = [asyncio.ensure_future(reader.read(1)) for reader, _ in clients]
    while not quota.paused_seconds:
        await asyncio.sleep(0.01)
    # A few were accepted before the listener paused. The others wait in the backlog.
    assert sum(greeting.done() for greeting in greetings) <= 4
    assert pauses == [1]
    quota.fd_ceiling = sys.maxsize
    assert await asyncio.gather(*greetings) == [b"x"] * 20
    listener.close()
    for _, writer in clients:
        writer.close()


@pytest.mark.skipif(sys.platform != "linux", reason="reads a Linux sysctl")
async def test_burst_of_connections_is_queued_up_to_the_kernel_limit() -> None:
    limit = int(Path("/proc/sys/net/core/somaxconn").read_text())
    with bind_tcp("127.0.0.1", 0) as listening:
        listener = Listener("127.0.0.1", 0, asyncio.Protocol, bound=listening)
        for number in range(min(limit, 1500)):
            if number == min(limit, 1500) - 50:
                await listener.start()
            # It stays in the queue. If that is full, the kernel drops the SYN.
            socket.create_connection(listening.getsockname(), timeout=5).close()
        listener.close()


@pytest.mark.parametrize("full", [False, True])
async def test_closed_listener_refuses_connections(full: bool) -> None:
    quota = FdQuota(fd_ceiling=0 if full else sys.maxsize)
    listener = Listener("127.0.0.1", 0, lambda: Echo(b"x"), quota)
    await listener.start()
    address = listener.address
    reader, writer = await asyncio.open_connection(*address)
    assert await reader.read(1) == b"x"
    while full and not quota.paused_seconds:
        await asyncio.sleep(0.01)
    listener.close()
    await asyncio.sleep(0)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(*address)
    writer.write(b"stays")
    assert await reader.read(5) == b"stays"
    writer.close()


async def test_bind_error_names_address() -> None:
    listener = Listener("127.0.0.1", 0, lambda: Echo(b""))
    host, port = listener.address
    with pytest.raises(OSError, match=f"listen tcp {host}:{port}: Address already in use"):
        Listener(host, port, lambda: Echo(b""))
    listener.close()


async def test_listener_replaces_only_stale_unix_socket(tmp_path: Path) -> None:
    path = f"{tmp_path}/socket"
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(path)
    os.umask(umask := os.umask(0))
    quota = FdQuota(fd_ceiling=0)
    with private_files():
        listener = Listener(path, 0, lambda: Echo(b"x"), quota)
    assert Path(path).stat().st_mode & 0o777 == 0o777 & ~umask, "the original umask applies"
    await listener.start()
    first = await asyncio.open_unix_connection(path)
    while not quota.paused_seconds:
        await asyncio.sleep(0.01)
    second = await asyncio.open_unix_connection(path)  # the path stays while it is paused
    quota.fd_ceiling = sys.maxsize
    assert await first[0].read(1) + await second[0].read(1) == b"xx"
    with pytest.raises(OSError, match=f"listen unix {path}: Address already in use"):
        Listener(path, 0, lambda: Echo(b""))
    listener.close()
    assert not Path(path).exists()
    successor = Listener(path, 0, lambda: Echo(b""))
    listener.close()
    assert (successor.address, Path(path).exists()) == ((path, 0), True)
    successor.close()


async def test_relative_unix_socket_works_in_long_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux allows 107 bytes for the path of a socket."""
    directory = tmp_path / ("long" * 30)
    directory.mkdir()
    monkeypatch.chdir(directory)
    url = parse_url("unix://localhost:2379")
    listener = Listener(url.host, url.port, lambda: Echo(b"x"))
    await listener.start()
    reader, writer = await asyncio.open_unix_connection("localhost:2379")
    assert await reader.read(1) == b"x"
    writer.close()
    listener.close()


async def test_listener_detects_tls_from_first_byte() -> None:
    def secure(_make: ProtocolFactory) -> ProtocolFactory:
        return lambda: Echo(b"tls ")

    async def listen(timeout: float) -> Listener:
        make = with_optional_tls(lambda: Echo(b"plain "), secure, True, timeout)
        listener = Listener("127.0.0.1", 0, make)
        await listener.start()
        return listener

    listener = await listen(60.0)
    for first, response in ((b"\x16\x03\x01", b"tls \x16\x03\x01"), (b"GET", b"plain GET")):
        reader, writer = await asyncio.open_connection(*listener.address)
        writer.write(first)
        assert await reader.readexactly(len(response)) == response
        writer.close()
    listener.close()
    listener = await listen(0.2)
    reader, writer = await asyncio.open_connection(*listener.address)
    with suppress(ConnectionResetError):
        assert await reader.read(1) == b"", "a silent connection is closed in time"
    writer.close()
    listener.close()


@pytest.mark.parametrize(("plain", "response"), [(True, b"plain GET"), (False, b"tls GET")])
@in_virtual_time
async def test_tls_listener_keeps_serving_plaintext_only_if_allowed(
    plain: bool, response: bytes
) -> None:
    factory = with_optional_tls(lambda: Echo(b"plain "), lambda _: lambda: Echo(b"tls "), plain, 1)
    client = MemorySocket(factory())
    for data in (b"G", b"ET"):
        await client.deliver(data)
        await asyncio.sleep(2)
    assert client.written == response


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_KEEPIDLE")
def test_listener_has_etcds_tcp_keepalive() -> None:
    options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
    with bind_tcp("127.0.0.1", 0) as listening:
        assert listening.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert [listening.getsockopt(socket.IPPROTO_TCP, each) for each in options] == [30, 30, 9]


@pytest.mark.medium
async def test_listener_counts_each_pause_until_it_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rusd.wire.listener.monotonic", count(1000).__next__)
    paused = asyncio.Event()
    quota = FdQuota(on_exhausted=paused.set)
    listener = Listener("127.0.0.1", 0, lambda: Echo(b"x"), quota)
    await listener.start()
    for ceiling in (sys.maxsize, 0, sys.maxsize, 0):
        paused.clear()
        quota.fd_ceiling = ceiling
        reader, writer = await asyncio.open_connection(*listener.address)
        assert await reader.read(1) == b"x"
        writer.close()
        assert paused.is_set() == (ceiling == 0)
    before = quota.paused_seconds
    while quota.paused_seconds < before + 2:  # each poll takes a second on the patched clock
        await asyncio.sleep(0)
    listener.close()
    await asyncio.sleep(0.2)
    assert quota.paused_seconds == before + 2 < 1000


@pytest.mark.medium
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_listener_pauses_at_the_descriptor_limit_and_loses_no_connection(run: Any) -> None:
    async def serve() -> None:
        quota = FdQuota()
        listener = Listener("127.0.0.1", 0, lambda: Echo(b"x"), quota)
        reader, writer = await asyncio.open_connection(*listener.address)
        await listener.start()
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            await until(lambda: quota.paused_seconds)
            before_s = quota.paused_seconds
            await until(lambda: quota.paused_seconds > before_s)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert await asyncio.wait_for(reader.read(1), 20) == b"x"
        writer.close()
        listener.close()

    run(serve())


async def test_listener_accepts_as_many_per_iteration_as_its_protocol_can_take() -> None:
    allowances = [0, 1, 0, 20]
    accepted: list[Echo] = []

    def create_protocol() -> Echo:
        accepted.append(Echo(b""))
        return accepted[-1]

    def max_accepts() -> int:
        return allowances.pop(0) if allowances else 0

    listener = Listener("127.0.0.1", 0, create_protocol, max_accepts=max_accepts)
    clients = [await asyncio.open_connection(*listener.address) for _ in range(30)]
    await listener.start()
    await until(lambda: len(accepted) >= 21, "two iterations have accepted connections")
    assert len(accepted) == 21
    allowances.append(100)
    for reader, writer in clients:
        writer.write(b"x")
        assert await reader.read(1) == b"x"
    listener.close()
    for _, writer in clients:
        writer.close()


def test_port_can_be_bound_again_while_its_connections_linger() -> None:
    with bind_tcp("127.0.0.1", 0) as listening:
        address = listening.getsockname()
        listening.settimeout(20)
        with socket.create_connection(address):
            listening.accept()[0].close()
    bind_tcp(*address).close()

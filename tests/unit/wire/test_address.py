"""Connecting to addresses, and grouping client addresses into networks."""

import asyncio
import fcntl
import gc
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import uvloop

from rusd.runtime.resolver import look_up_host
from rusd.wire.address import client_network, connect, remote_address
from tests.support.fake_dns import fake_dns
from tests.support.node.virtual_time import in_virtual_time, now


@pytest.mark.parametrize(
    ("remote", "expected"),
    [
        ("10.0.0.1:4711", "10.0.0.1"),
        ("[2001:db8:1:2:3:4:5:6]:4711", "2001:db8:1:2::"),
        ("[::ffff:10.0.0.1]:4711", "::ffff:10.0.0.1"),
        ("[fe80::1%eth0]:4711", "fe80::"),
        ("/run/rusd.sock", "/run/rusd.sock"),
        ("", ""),
    ],
)
def test_client_network_is_ipv4_address_or_ipv6_prefix(remote: str, expected: str) -> None:
    assert client_network(remote) == expected


async def test_dial_error_names_the_address_and_the_reason() -> None:
    with pytest.raises(ConnectionRefusedError, match=r"^dial 127.0.0.1:1: Connection refused$"):
        await connect(asyncio.Protocol, "127.0.0.1", 1, 20)
    with pytest.raises(FileNotFoundError, match=r"^dial /absent: No such file or directory$"):
        await connect(asyncio.Protocol, "/absent", 0, 20)
    for source in ("no-address", "fe80::1%.."):
        with pytest.raises(OSError, match=r"^dial 127.0.0.1:1: (?!Unknown error)"):
            await connect(asyncio.Protocol, "127.0.0.1", 1, 20, source)


def test_lookup_that_fails_after_a_timeout_is_not_an_unhandled_exception() -> None:
    unhandled: list[object] = []

    async def dial() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: unhandled.append(context))
        with pytest.raises(TimeoutError, match="lookup peer: no DNS response"):
            await connect(asyncio.Protocol, "peer", 1, 0)
        dns.released.set()
        with pytest.raises(OSError, match="lookup peer: server failure"):
            await connect(asyncio.Protocol, "peer", 1, 20)
        gc.collect()

    with fake_dns() as dns:
        dns.stalled.add("peer")
        uvloop.run(dial())
    assert not unhandled


async def test_retries_share_a_slow_lookup_and_try_each_address() -> None:
    with fake_dns() as dns, socket.create_server(("127.0.0.1", 0)) as server:
        dns.records["slow"] = ("::1", "127.0.0.1")
        dns.stalled.add("slow")
        for _ in range(3):
            with pytest.raises(TimeoutError):
                await connect(asyncio.Protocol, "slow", 1, 0)
        asyncio.get_running_loop().call_soon(dns.released.set)
        transport, _ = await connect(asyncio.Protocol, "slow", server.getsockname()[1], 20)
        transport.close()
    assert dns.queries == ["slow"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2, and Linux's backlog")
async def test_silent_address_does_not_hide_the_next() -> None:
    with fake_dns() as dns, socket.create_server(("127.0.0.1", 0)) as server:
        silent = ("127.0.0.2", port := server.getsockname()[1])
        # With its backlog full, a listener drops packets like a firewall.
        with socket.create_server(silent, backlog=0), socket.create_connection(silent):
            dns.records["peer"] = ("127.0.0.2",)
            # The result of a slow lookup is reused, so only the dial can use up the short timeout.
            dns.stalled.add("peer")
            dns.released.set()
            await look_up_host("peer").wait()
            with pytest.raises(TimeoutError, match=r"dial peer:\d+ at 127\.0\.0\.2: i/o timeout"):
                await connect(asyncio.Protocol, "peer", port, 0.1)
            dns.records["both"] = ("127.0.0.2", "127.0.0.1")
            transport, _ = await connect(asyncio.Protocol, "both", port, 20)
            transport.close()


@pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize("ending", ["reset", "aborted", "cancelled", "closed"])
def test_descriptor_is_closed_exactly_once(
    loop_factory: Callable[[], asyncio.AbstractEventLoop], ending: str
) -> None:
    transports: list[asyncio.Transport] = []
    opened: dict[int, os.stat_result] = {}

    class Client(asyncio.Protocol):
        def __init__(self) -> None:
            self._dialing_task = asyncio.current_task()

        def connection_made(self, transport: Any) -> None:
            transports.append(transport)
            descriptor = transport.get_extra_info("socket").fileno()
            opened[descriptor] = os.fstat(descriptor)
            if ending == "reset":  # as when a peer exits before a TLS client's first message
                server.close()
                transport.write(b"hello")
            elif ending == "aborted":
                transport.abort()
            elif ending == "cancelled":
                assert self._dialing_task is not None
                self._dialing_task.cancel()

    async def dial_and_close() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.create_task(connect(Client, "127.0.0.1", server.getsockname()[1], 20))
        transports[0].close()

    with socket.create_server(("127.0.0.1", 0)) as server, open(os.devnull, "rb") as other_file:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(dial_and_close())
        ((descriptor, status),) = opened.items()
        reused = fcntl.fcntl(other_file, fcntl.F_DUPFD, descriptor)
        assert reused == descriptor or not os.path.samestat(os.fstat(descriptor), status)
        transports.clear()
        gc.collect()
        os.close(reused)  # raises if the connection has closed it again


@pytest.mark.parametrize(
    ("name", "text"), [(("::1", 9, 0, 0), "[::1]:9"), ("/a", "/a"), (None, "")]
)
def test_remote_address_of_each_family(name: object, text: str) -> None:
    assert remote_address(asyncio.Transport({"peername": name})) == text


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")
@in_virtual_time
async def test_last_address_gets_the_whole_timeout() -> None:
    """No attempt completes, because this event loop does not poll sockets."""
    with fake_dns() as dns:
        dns.records["peer"] = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
        dialing = asyncio.create_task(connect(asyncio.Protocol, "peer", 1, 2))
        while len(asyncio.all_tasks()) < 3 and not dialing.done():  # stops the clock for the lookup
            await asyncio.sleep(0)
        with pytest.raises(TimeoutError, match=" and ".join(dns.records["peer"])):
            await dialing
    assert now() == 2.5

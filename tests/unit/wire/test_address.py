"""Connecting to addresses, and grouping client addresses into networks."""

import asyncio
import gc
import socket

import pytest
import uvloop

from rusd.wire.address import client_network, connect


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


def test_lookup_that_fails_after_a_timeout_is_not_an_unhandled_exception() -> None:
    unhandled: list[object] = []
    host = "no such host"  # the C library rejects it without asking a DNS server

    async def dial() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: unhandled.append(context))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await connect(asyncio.Protocol, host, 1)
        for _ in range(10):  # the first lookup is done by then
            with pytest.raises(socket.gaierror):
                await connect(asyncio.Protocol, host, 1)
        gc.collect()

    uvloop.run(dial())
    assert not unhandled


async def test_retries_share_a_slow_lookup_and_try_each_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    lookups = []
    resolved = asyncio.Event()

    async def getaddrinfo(host: str, *_: object, **__: object) -> list[tuple[tuple[str, int]]]:
        lookups.append(host)
        await resolved.wait()
        return [(("::1", 0),), (("127.0.0.1", 0),)]

    monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(3):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await connect(asyncio.Protocol, "slow", 1)
        loop.call_soon(resolved.set)
        transport, _ = await connect(asyncio.Protocol, "slow", server.getsockname()[1])
        transport.close()
    assert lookups == ["slow"]

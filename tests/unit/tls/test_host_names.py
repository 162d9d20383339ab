"""Each kind of outbound connection verifies the host name before it sends any data."""

import asyncio
import re
import socket
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress

import pytest

from rusd.tls.context import server_context
from rusd.tls.trust import client_ssl_context
from tests.support.tls.certificates import TIMEOUT_S, CertificateDirectory, create_dialer

Dial = Callable[[CertificateDirectory, str, int], Awaitable[None]]


class _Greeter(asyncio.Protocol):
    def connection_made(self, transport: asyncio.Transport) -> None:
        transport.write(b"secret")
        transport.close()


async def dial_as_peer(certs: CertificateDirectory, host: str, port: int) -> None:
    await create_dialer(certs.peer_config()).connect(host, port, _Greeter(), "127.0.0.1")


async def dial_as_tool(certs: CertificateDirectory, host: str, port: int) -> None:
    context = client_ssl_context(certs.path("ca.crt"), "", "")
    with (
        socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=host) as secured,
    ):
        secured.sendall(b"secret")


@pytest.mark.medium
@pytest.mark.parametrize("dial", [dial_as_peer, dial_as_tool])
@pytest.mark.parametrize(
    ("names", "host", "is_valid"),
    [
        (["*.etcd"], "m1.etcd", True),
        (["*.etcd.test"], "m_1.etcd.test", True),
        (["m1.etcd"], "M1.etcd.", True),
        (["::1"], "::1", True),
        (["*.etcd"], "a.m1.etcd", False),
        (["m*.etcd.test"], "m1.etcd.test", False),
        (["*.0.0.1"], "127.0.0.1", False),
        (["m1.etcd\0.other"], "m1.etcd", False),
        ([], "m1.etcd", False),
        (["m1.etcd", "10.0.0.1"], "10.0.0.2", False),
    ],
)
async def test_data_is_sent_only_to_a_valid_name(
    certs: CertificateDirectory, dial: Dial, names: list[str], host: str, is_valid: bool
) -> None:
    certs.issue("server", host, names)
    context = server_context(certs.client_config())
    context.num_tickets = 0  # an unread ticket would turn the client's close into a reset

    def receive() -> bytes:
        with suppress(OSError), context.wrap_socket(server.accept()[0], True) as accepted:
            return accepted.recv()
        return b""

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        received = asyncio.get_running_loop().run_in_executor(None, receive)
        error = re.escape(f"is valid for {', '.join(names) or 'no names'}, not {host}")
        with nullcontext() if is_valid else pytest.raises(OSError, match=error):
            await dial(certs, host, server.getsockname()[1])
        assert await received == (b"secret" if is_valid else b"")

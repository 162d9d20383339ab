"""Helpers for network addresses. A host that contains a slash is the path of a Unix socket."""

import asyncio
import ipaddress
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import aiohappyeyeballs

from rusd.runtime.resolver import look_up_host
from rusd.runtime.sockets import for_event_loop

_ATTEMPT_DELAY_S: Final = 0.25
"""The time after which the next address is tried too (RFC 8305, section 5)."""


def is_unix_socket_path(host: str) -> bool:
    """Returns whether `host` is the path of a Unix socket."""
    return "/" in host


async def connect(
    protocol_factory: Callable[[], Any], host: str, port: int, timeout_s: float, source: str = ""
) -> tuple[Any, Any]:
    """Opens a TCP or Unix socket connection, and returns its transport and protocol.

    The lookup gets `timeout_s`, and so does each of the staggered attempts. `source` is the local
    IP address to bind; if it is empty, the OS chooses one. Raises OSError, which names the lookup
    or the addresses. The error is a TimeoutError if the addresses or the name server gave no
    result.
    """
    loop = asyncio.get_running_loop()
    operation = f"dial {join_host_port(host, port)}"
    if is_unix_socket_path(host):
        async with _naming_errors(operation, timeout_s):
            return await loop.create_unix_connection(protocol_factory, host)
    found = await look_up_host(host).wait(timeout_s)
    if found.error:
        raise (OSError if found.is_conclusive else TimeoutError)(f"{operation}: {found}")
    if found.records != (host,):
        operation += f" at {' and '.join(found.records)}"
    async with _naming_errors(operation, timeout_s + _ATTEMPT_DELAY_S * (len(found.records) - 1)):
        connected = await aiohappyeyeballs.start_connection(
            [_address_info(each, port) for each in found.records],
            local_addr_infos=[_address_info(source, 0)] if source else None,
            happy_eyeballs_delay=_ATTEMPT_DELAY_S,
        )
    return await loop.create_connection(protocol_factory, sock=for_event_loop(connected))


def _address_info(address: str, port: int) -> Any:
    # With AI_NUMERICHOST, `getaddrinfo` only parses the IP address and its IPv6 zone. It makes no
    # DNS query, so it cannot block the event loop.
    flags = socket.AI_NUMERICHOST
    return socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=flags)[0]


@asynccontextmanager
async def _naming_errors(operation: str, timeout_s: float) -> AsyncIterator[None]:
    """Applies a timeout to the block, and prefixes the message of its OSError with `operation`. The
    error keeps its type.
    """
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except OSError as error:
        # The traceback holds a frame of aiohappyeyeballs that refers back to the error. Drop the
        # traceback to break this reference cycle.
        error.__traceback__ = None
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        raise type(error)(f"{operation}: {reason or 'i/o timeout'}") from None
    except (RuntimeError, UnicodeError) as error:
        # uvloop reports some failures as RuntimeError, and a malformed IPv6 zone raises
        # UnicodeError. Callers expect an OSError for every failure to connect.
        raise OSError(f"{operation}: {error}") from None


def join_host_port(host: str, port: int) -> str:
    """Formats an address as `host:port`, as `[host]:port` for IPv6, or as a Unix socket path."""
    if is_unix_socket_path(host):
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def remote_address(transport: asyncio.BaseTransport) -> str:
    """Returns the address of the connection's remote end, or "" if it is unknown."""
    address = transport.get_extra_info("peername")
    return join_host_port(*address[:2]) if isinstance(address, tuple) else str(address or "")


def client_network(remote: str) -> str:
    """Returns the IPv4 address, or the IPv6 /64 prefix, of the `host:port` string `remote`.

    The result identifies a client. IPv6 uses the prefix because one client can use any address in
    it. Input that is not an IP address is returned unchanged.
    """
    host = remote.rpartition(":")[0].strip("[]")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return remote
    if isinstance(address, ipaddress.IPv4Address) or address.ipv4_mapped:
        return host
    return str(ipaddress.IPv6Address(int(address) >> 64 << 64))

"""Helpers for network addresses. A host that contains a slash is the path of a Unix socket."""

import asyncio
import ipaddress
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

_lookups: Final[
    dict[tuple[asyncio.AbstractEventLoop, str], "asyncio.Task[list[str] | Exception]"]
] = {}
"""The DNS lookups in progress, by event loop and host name."""


def is_unix_socket_path(host: str) -> bool:
    """Returns whether `host` is the path of a Unix socket."""
    return "/" in host


async def connect(
    protocol_factory: Callable[[], Any], host: str, port: int, source: str = ""
) -> tuple[Any, Any]:
    """Opens a TCP or Unix socket connection, and returns its transport and protocol.

    `source` is the local IP address to bind; if it is empty, the OS chooses one. Raises OSError.
    """
    loop = asyncio.get_running_loop()
    if is_unix_socket_path(host):
        return await loop.create_unix_connection(protocol_factory, host)
    local = (source, 0) if source else None
    *others, last = await _resolve(host)
    for address in others:
        with suppress(OSError):
            return await loop.create_connection(protocol_factory, address, port, local_addr=local)
    return await loop.create_connection(protocol_factory, last, port, local_addr=local)


async def _resolve(host: str) -> list[str]:
    """Returns the IP addresses of a host, at least one. Raises OSError.

    A lookup cannot be cancelled. If `create_connection` made it, uvloop would report a failure
    after the caller's timeout as an unhandled exception, and each retry would queue another lookup
    ahead of those for other hosts. Here, retries share the lookup that is in progress.
    """
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return [host]
    loop = asyncio.get_running_loop()
    key = loop, host

    async def look_up() -> list[str] | Exception:
        try:
            found = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            return [str(address[0]) for *_, address in found]
        except (OSError, UnicodeError) as error:
            return error
        finally:
            del _lookups[key]

    if key not in _lookups:
        _lookups[key] = loop.create_task(look_up())
    result = await asyncio.shield(_lookups[key])
    if isinstance(result, Exception):
        raise result
    return result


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

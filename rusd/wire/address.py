"""Helpers for network addresses. A host that contains a slash is the path of a Unix socket."""

import asyncio
import ipaddress
from collections.abc import Callable
from typing import Any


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
    return await loop.create_connection(
        protocol_factory, host, port, local_addr=(source, 0) if source else None
    )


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

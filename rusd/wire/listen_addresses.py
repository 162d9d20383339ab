"""Resolves listen URLs to socket addresses, by the rules of Go's net package."""

import ipaddress
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from rusd.config.url import Url
from rusd.wire.address import join_host_port

_WILDCARD_ADDRESSES: Final = ("0.0.0.0", "::")
"""The IPv4 and IPv6 wildcard addresses. As in Go, a listen URL with either of them listens
on both.
"""


class ListenAddress(NamedTuple):
    """A socket address to listen on, with the schemes that it serves."""

    host: str
    """The IP address to bind, or the path of a Unix socket, in which case `port` is 0."""
    port: int
    schemes: frozenset[str]
    """The schemes served on this socket: http, https, or both. With both, the first byte of each
    connection tells whether it uses TLS.
    """

    @property
    def is_plain(self) -> bool:
        """Whether the socket accepts connections without TLS."""
        return "http" in self.schemes

    @property
    def is_secure(self) -> bool:
        """Whether the socket accepts TLS connections."""
        return "https" in self.schemes

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


def resolve_listen_addresses(urls: Iterable[Url]) -> list[ListenAddress]:
    """Returns the sockets to open for `urls`. Each address and port appears once."""
    schemes: dict[tuple[str, int], set[str]] = {}
    for url in urls:
        for host in [url.host] if url.is_unix else _resolve_host(url.host):
            schemes.setdefault((host, url.port), set()).add("https" if url.is_secure else "http")
    return [ListenAddress(host, port, frozenset(found)) for (host, port), found in schemes.items()]


def _resolve_host(host: str) -> list[str]:
    if host == "localhost":
        results = []
        # In a container, "localhost" may not resolve. 127.0.0.1 is then used instead.
        with suppress(OSError):
            results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return _bindable_addresses(dict.fromkeys(str(address[0]) for *_, address in results)) or [
            "127.0.0.1"
        ]
    address = ipaddress.ip_address(host)
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return _bindable_addresses(_WILDCARD_ADDRESSES) if address.is_unspecified else [str(address)]


def _bindable_addresses(addresses: Iterable[str]) -> list[str]:
    """Returns those of `addresses` that this machine can bind, since it may lack IPv4 or IPv6."""
    bindable = []
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.bind((address, 0))
        except OSError:
            continue
        bindable.append(address)
    return bindable

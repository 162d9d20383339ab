"""Default flag values that depend on this machine's addresses.

With `--join`, the member's name defaults to the host name, and its URLs to the local address
through which it reaches the cluster. It also listens for clients on loopback.
"""

import ipaddress
import socket
from collections.abc import Iterable
from itertools import product
from typing import Any, Final

from rusd.config.errors import ConfigError
from rusd.config.flags import DEFAULTS, FLAGS
from rusd.config.url import Url, parse_url
from rusd.runtime.resolver import look_up_host

_URL_FLAGS: Final = (
    ("listen-peer-urls", "initial-advertise-peer-urls", 2380, ("peer-cert-file", "peer-auto-tls")),
    ("listen-client-urls", "advertise-client-urls", 2379, ("cert-file", "auto-tls")),
)
"""The URL flags that get defaults under `--join`, as one row for peers and one for clients: (listen
flag, advertise flag, default port, flags that imply TLS).
"""
_WILDCARD_ADDRESSES: Final = ("0.0.0.0", "::")

_CONNECT_TIMEOUT_S: Final = 2.0
"""The timeout for a connection that finds the local address. It equals that of a peer dial."""
_UNROUTED_ADDRESS: Final = ("192.88.99.1", 9)
"""An address that is out of use (RFC 7526), so that only a default route leads to it."""


def add_join_defaults(values: dict[str, Any]) -> None:
    """Fills in the missing name, listen URLs and advertised URLs in `values`. Raises
    ConfigError.
    """
    values.setdefault("name", socket.gethostname())
    for listen, advertise, port, tls_flags in _URL_FLAGS:
        if listen in values and advertise in values:
            continue
        address = _local_address(values["join"])
        scheme = "https" if any(flag in values for flag in tls_flags) else "http"
        configured = (
            values.get(advertise) or values.get(listen) or (_make_url(scheme, address, port),)
        )
        local_urls = tuple(_make_url(each.scheme, address, each.port) for each in configured)
        has_wildcard = any(each.host in _WILDCARD_ADDRESSES for each in configured)
        values.setdefault(advertise, local_urls if has_wildcard else configured)
        if listen == "listen-client-urls" and not ipaddress.ip_address(address).is_loopback:
            # Also listen on loopback, because health checks and etcdctl connect to 127.0.0.1 by
            # default.
            local_urls += tuple(_make_url(url.scheme, "127.0.0.1", url.port) for url in configured)
        values.setdefault(listen, local_urls)


def advertise_default_host(values: dict[str, Any]) -> list[str]:
    """Replaces a default advertised URL with the address of the default route, if the first listen
    URL is on 0.0.0.0, as etcd does. Returns the names of the flags that it has changed.
    """
    changed = []
    for listen, advertise, *_ in _URL_FLAGS:
        default = getattr(DEFAULTS, FLAGS[advertise].field)
        first = values.get(listen, default)[0]
        if first.host == "0.0.0.0" and values.get(advertise, default) == default:
            try:
                address = _source_address(socket.AF_INET, socket.SOCK_DGRAM, _UNROUTED_ADDRESS)
            except OSError:
                # There is no default route, so keep the default URL. Any OSError counts, because
                # the errno depends on how the route is blocked.
                continue
            values[advertise] = (_make_url("http", address, first.port),)
            changed.append(advertise)
    return changed


def _source_address(family: int, kind: int, target: tuple[Any, ...]) -> str:
    with socket.socket(family, kind) as probe:
        probe.settimeout(_CONNECT_TIMEOUT_S)
        probe.connect(target)
        return str(probe.getsockname()[0])


def _make_url(scheme: str, address: str, port: int) -> Url:
    return parse_url(f"{scheme}://{f'[{address}]' if ':' in address else address}:{port}")


def _local_address(urls: Iterable[Url]) -> str:
    """Returns the source IP address that this machine would use to connect to the first of `urls`
    that it has a route to. Raises ConfigError.
    """
    reason = ""
    for url, lookup in [(url, look_up_host(url.host)) for url in urls]:
        found = lookup.result()
        reason = f"{url}: {found}"
        # If the host has several addresses, try TCP first: a firewall may drop one of them, which
        # only a real connection shows. Then fall back to a UDP socket, which sends nothing and so
        # finds the route even if the member is down.
        kinds = [socket.SOCK_STREAM] * (len(found.records) > 1) + [socket.SOCK_DGRAM]
        for kind, address in product(kinds, found.records):
            try:
                family, *_, target = socket.getaddrinfo(address, url.port, type=kind)[0]
                return _source_address(family, kind, target)
            except OSError as error:
                reason = f"{url}: {error}"
    raise ConfigError(f"--join: {reason}")

"""Defaults for a member started with `--join`.

Its name is the host name, and its URLs use the local address through which it reaches the cluster.
"""

import socket
from collections.abc import Iterable
from typing import Any, Final

from rusd.config.errors import ConfigError
from rusd.config.url import Url, parse_url

_PORTS: Final = (
    ("listen-peer-urls", "initial-advertise-peer-urls", 2380, ("peer-cert-file", "peer-auto-tls")),
    ("listen-client-urls", "advertise-client-urls", 2379, ("cert-file", "auto-tls")),
)
"""For peers and for clients: the listen flag, the advertise flag, the default port, and the flags
that imply TLS.
"""
_ANY: Final = ("0.0.0.0", "::")


def add_defaults(values: dict[str, Any]) -> None:
    """Fills in the missing name, listen URLs and advertised URLs in `values`. Raises
    ConfigError.
    """
    values.setdefault("name", socket.gethostname())
    for listen, advertise, port, tls in _PORTS:
        if listen in values and advertise in values:
            continue
        address = _own_address(values["join"])
        scheme = "https" if any(flag in values for flag in tls) else "http"
        given = values.get(advertise) or values.get(listen) or (_url(scheme, address, port),)
        here = tuple(_url(each.scheme, address, each.port) for each in given)
        is_elsewhere = any(each.host in _ANY for each in given)
        values.setdefault(advertise, here if is_elsewhere else given)
        values.setdefault(listen, here)


def _url(scheme: str, address: str, port: int) -> Url:
    return parse_url(f"{scheme}://{f'[{address}]' if ':' in address else address}:{port}")


def _own_address(urls: Iterable[Url]) -> str:
    """Returns the local IP address that routes to the first routable URL. Raises ConfigError."""
    reason = ""
    for url in urls:
        try:
            for family, kind, _, _, place in socket.getaddrinfo(
                url.host, url.port, type=socket.SOCK_DGRAM
            ):
                with socket.socket(family, kind) as probe:
                    probe.connect(place)  # sends nothing
                    return str(probe.getsockname()[0])
        except (OSError, UnicodeError) as error:
            reason = f"{url}: {error}"
    raise ConfigError(f"--join: {reason}")

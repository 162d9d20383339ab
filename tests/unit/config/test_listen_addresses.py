"""Resolution of listen URLs to socket addresses."""

import socket

import pytest

from rusd.config.listen_addresses import resolve_listen_addresses
from rusd.config.url import parse_urls


def has_ipv6() -> bool:
    """Returns whether this machine has an IPv6 loopback address."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def shown(urls: str) -> dict[str, str]:
    """Returns the schemes served at each socket address."""
    return {
        str(place): " ".join(sorted(place.schemes))
        for place in resolve_listen_addresses(parse_urls(urls))
    }


@pytest.mark.skipif(not has_ipv6(), reason="there is no IPv6")
@pytest.mark.parametrize(
    "urls", ["http://0.0.0.0:1", "http://[::]:1", "http://[::]:1,http://0.0.0.0:1"]
)
def test_any_address_is_one_of_each_family(urls: str) -> None:
    assert shown(urls) == {"0.0.0.0:1": "http", "[::]:1": "http"}


def test_without_ipv6_any_address_is_of_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    class NoIpv6(socket.socket):
        def __init__(self, family: int, *rest: int) -> None:
            if family == socket.AF_INET6:
                raise OSError("Address family not supported by protocol")
            super().__init__(family, *rest)

    monkeypatch.setattr(socket, "socket", NoIpv6)
    assert shown("http://[::]:1") == {"0.0.0.0:1": "http"}


@pytest.mark.parametrize(
    ("urls", "sockets"),
    [
        ("http://127.0.0.1:1,http://127.0.0.1:1", {"127.0.0.1:1": "http"}),
        ("http://127.0.0.1:1,https://127.0.0.1:1", {"127.0.0.1:1": "http https"}),
        ("http://127.0.0.1:1,http://127.0.0.1:2", {"127.0.0.1:1": "http", "127.0.0.1:2": "http"}),
        ("http://[::ffff:127.0.0.1]:1,http://127.0.0.1:1", {"127.0.0.1:1": "http"}),
        ("http://[0::1]:1", {"[::1]:1": "http"}),
    ],
)
def test_an_address_and_port_is_one_socket(urls: str, sockets: dict[str, str]) -> None:
    assert shown(urls) == sockets


def test_localhost_is_no_other_socket_than_its_addresses() -> None:
    by_name = shown("http://localhost:1")
    assert "127.0.0.1:1" in by_name
    assert shown("http://localhost:1,https://127.0.0.1:1") == by_name | {
        "127.0.0.1:1": "http https"
    }

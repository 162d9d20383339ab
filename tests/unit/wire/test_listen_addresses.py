"""Resolution of listen URLs to socket addresses."""

import socket

import pytest

from rusd.config.url import parse_urls
from rusd.wire.listen_addresses import resolve_listen_addresses
from tests.support.storage.system_calls import failing_with


def has_ipv6() -> bool:
    """Returns whether this machine has an IPv6 loopback address."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def schemes_by_address(urls: str) -> dict[str, str]:
    """Returns the schemes served at each socket address."""
    return {
        str(address): " ".join(sorted(address.schemes))
        for address in resolve_listen_addresses(parse_urls(urls))
    }


@pytest.mark.skipif(not has_ipv6(), reason="there is no IPv6")
@pytest.mark.parametrize(
    "urls", ["http://0.0.0.0:1", "http://[::]:1", "http://[::]:1,http://0.0.0.0:1"]
)
def test_wildcard_listens_on_ipv4_and_ipv6(urls: str) -> None:
    assert schemes_by_address(urls) == {"0.0.0.0:1": "http", "[::]:1": "http"}


def test_wildcard_falls_back_to_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    class NoIpv6(socket.socket):
        def __init__(self, family: int, *rest: int) -> None:
            if family == socket.AF_INET6:
                raise OSError("Address family not supported by protocol")
            super().__init__(family, *rest)

    monkeypatch.setattr(socket, "socket", NoIpv6)
    assert schemes_by_address("http://[::]:1") == {"0.0.0.0:1": "http"}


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
def test_urls_with_the_same_address_share_a_socket(urls: str, sockets: dict[str, str]) -> None:
    assert schemes_by_address(urls) == sockets


def test_localhost_shares_sockets_with_its_addresses() -> None:
    by_name = schemes_by_address("http://localhost:1")
    assert "127.0.0.1:1" in by_name
    assert schemes_by_address("http://localhost:1,https://127.0.0.1:1") == by_name | {
        "127.0.0.1:1": "http https"
    }


def test_localhost_needs_no_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", failing_with(socket.EAI_NONAME))
    addresses = resolve_listen_addresses(parse_urls("http://localhost:1,https://localhost:2"))
    found = [(str(each), each.is_plain, each.is_secure) for each in addresses]
    assert found == [("127.0.0.1:1", True, False), ("127.0.0.1:2", False, True)]

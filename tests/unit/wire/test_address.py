"""Grouping client addresses into networks."""

import pytest

from rusd.wire.address import client_network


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

"""The peer transport keeps its guarantees over TLS, and rejects peers with invalid certificates."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cluster.tls.authority import LOCAL_HOSTS, CertificateAuthority
from rusd.peers.bootstrap_client import call_as_non_member
from rusd.peers.errors import PeerUnreachableError
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import PeerMethod
from rusd.raft.message import Entry, Message, MessageKind
from rusd.tls.config import TlsConfig
from tests.unit.gc_cycles import uncollected
from tests.unit.peers import harness, test_reference_cycles, test_transport
from tests.unit.peers.harness import (
    ELSEWHERE,
    Node,
    connect,
    echo,
    eventually,
    members,
)
from tests.unit.tls.certificates import SECONDS, Site, dialing


@pytest.fixture
def certs(tmp_path: Path) -> Site:
    """Certificates issued by a fresh CA."""
    certs = Site(tmp_path, CertificateAuthority.create("peers"))
    certs.write("member", "member", (*LOCAL_HOSTS, ELSEWHERE))
    return certs


def settings(certs: Site, name: str = "member", *flags: str) -> TlsConfig:
    """Returns the peer TLS settings of a member that uses the certificate `name`."""
    pair = f"--peer-cert-file={certs.path(name)}.crt", f"--peer-key-file={certs.path(name)}.key"
    return certs.peers(*pair, *flags)


@pytest.mark.parametrize(
    "scenario",
    [
        test_transport.test_messages_of_a_lane_arrive_in_order_both_ways,
        test_transport.test_a_call_is_answered_with_its_own_body_or_error,
        test_transport.test_a_stream_carries_bytes_both_ways_from_the_first_one,
        test_transport.test_stop_ends_the_streams_and_calls_that_others_made,
        test_transport.test_a_member_that_has_moved_is_dialed_where_it_comes_from,
        test_transport.test_stop_at_any_moment_of_connecting_leaves_nothing_open,
        test_transport.test_a_member_that_cannot_be_dialed_gets_all_that_others_get,
        test_reference_cycles.test_a_connection_that_was_made_is_freed_when_it_ends,
    ],
    ids=lambda test: test.__name__,
)
async def test_with_tls_too(
    scenario: Callable[[], Awaitable[None]],
    certs: Site,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(harness, "default_tls", settings(certs))
    await scenario()


def rejected(node: Node) -> list[Mapping[str, Any]]:
    """Returns the node's log entries about failed TLS handshakes."""
    return node.logged("rejected connection on peer endpoint")


def bad_settings(certs: Site) -> list[tuple[TlsConfig, str]]:
    """Returns TLS settings that must be rejected, each with the reason that the acceptor logs."""
    CertificateAuthority.create("peers").issue("member", LOCAL_HOSTS).write(
        certs.folder, "untrusted"
    )
    certs.write("renamed", "other", LOCAL_HOSTS)
    certs.write("elsewhere", "member", ["192.0.2.7"])
    certs.write("serves", "member", LOCAL_HOSTS, client=False)
    certs.authority.revoke(certs.write("revoked", "member", LOCAL_HOSTS))
    (certs.folder / "crl").write_bytes(certs.authority.build_crl())
    return [
        (settings(certs, "untrusted"), "unable to get local issuer certificate"),
        (settings(certs, "renamed"), "client certificate authentication failed"),
        (settings(certs, "elsewhere"), "valid for 192.0.2.7, not 127.0.0.1"),
        (settings(certs, "serves"), "unsuitable certificate purpose"),
        (settings(certs, "revoked"), "revoked"),
    ]


def hears(node: Node, reason: str) -> bool:
    """Returns whether the node has logged a rejected handshake with this reason."""
    return any(reason in each["error"] for each in rejected(node))


async def test_who_has_not_the_right_certificate_is_not_heard(certs: Site) -> None:
    refused = bad_settings(certs)
    crl = f"--peer-crl-file={certs.path('crl')}"
    strict = settings(certs, "member", "--peer-cert-allowed-cn=member", crl)
    one, two = Node(1, tls=strict), Node(2, tls=strict)
    async with members(one, two):
        connect([one, two])
        await eventually(lambda: one.active(two))
        for tls, reason in refused:
            bad = Node(3, tls=tls)
            async with members(bad):
                connect([one, two, bad])
                for good in (one, two):  # a loaded machine may log other reasons too
                    await eventually(partial(hears, good, reason))
                # The rejected member logs the reason too.
                await eventually(partial(bad.logged, "remote error: tls: "))
                assert one.peers.active_since(3) is bad.peers.active_since(1) is None
                assert bad.received == []
        one.peers.send([test_transport.heartbeat(2, 1)])
        await eventually(lambda: two.received)
        assert one.received == []


async def test_one_who_has_no_certificate_cannot_even_ask(certs: Site) -> None:
    member = settings(certs)
    one = Node(1, tls=member)
    one.peers.register_rpc_handler(PeerMethod.MEMBERS, echo, public=True)
    async with members(one):
        nobody = dialing(replace(member, cert_file="", key_file=""))
        with pytest.raises(PeerUnreachableError):
            await call_as_non_member([one.url], PeerMethod.MEMBERS, b"", SECONDS, nobody)
        assert (
            await call_as_non_member([one.url], PeerMethod.MEMBERS, b"x", SECONDS, dialing(member))
            == b"x"
        )


@pytest.mark.parametrize("asks", [True, False])
async def test_a_certificate_lets_a_visitor_send_large_messages(asks: bool, certs: Site) -> None:
    tls = settings(certs)
    if not asks:
        tls = replace(tls, client_cert_auth=False, trusted_ca_file="", self_signed=True)
    limits = PeerLimits(max_control_frame_bytes=10_000, max_unknown_member_frame_bytes=30_000)
    one, two = Node(1, limits=limits, tls=tls), Node(2, limits=limits, tls=tls)
    async with members(one, two):
        two.peers.set_advertised_urls([two.url])
        two.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.active(two))
        entries = (Entry(1, 1, bytes(5 << 20)),)
        two.peers.send([Message(MessageKind.APPEND, 1, 2, entries=entries)])
        if asks:
            await eventually(lambda: one.received)
        else:
            await eventually(lambda: two.unreachable)
            assert not one.received


async def test_a_handshake_that_fails_leaves_nothing(certs: Site) -> None:
    """Port probes make failed handshakes common, and the garbage collector rarely runs."""
    CertificateAuthority.create("untrusted CA").issue("member", LOCAL_HOSTS).write(
        certs.folder, "untrusted"
    )
    one = Node(1, tls=settings(certs))
    stranger = dialing(settings(certs, "untrusted"))
    async with members(one):
        with uncollected() as found:
            for said in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x00\xff", b""):
                reader, writer = await asyncio.open_connection("127.0.0.1", one.port)
                writer.write(said)
                writer.write_eof()
                await reader.read()
                writer.close()
            with suppress(PeerUnreachableError):
                await call_as_non_member([one.url], PeerMethod.MEMBERS, b"", SECONDS, stranger)
            await eventually(lambda: len(rejected(one)) == 3)
            await asyncio.sleep(0)
        assert found == {}

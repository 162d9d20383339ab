"""Open connections are verified again when the CA file or a revocation list changes."""

import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from rusd.pki.authority import CertificateAuthority, Credential
from rusd.tls.context import dial_context
from rusd.tls.listeners import TlsEndpoints
from tests.support.tls.certificates import CertificateDirectory
from tests.unit.tls.test_listeners import Connection, mutual_tls
from tests.unit.tls.test_trust_store import NEW_KEY_ID, renew
from tests.unit.tls.test_verify import client_cert_flags


class DrainableConnection(Connection):
    def drain(self) -> None:
        self.events.append("GOAWAY")


async def connect(
    certs: CertificateDirectory, tls: TlsEndpoints, leaf: Credential, *sent: CertificateAuthority
) -> Connection:
    certificate, _ = leaf.write(certs.directory, "dial")
    certificate.write_bytes(leaf.certificate_pem + bundle(*sent))
    # The client trusts no CA, from which OpenSSL would complete the chain that it sends.
    pinned = f"--peer-trusted-ca-file={certs.path('server.crt')}"
    context = dial_context(certs.peer_config(*client_cert_flags(certs, "dial"), pinned))
    connection = DrainableConnection(tls.clients)
    await connection.handshake(context)
    assert not connection.socket.is_closing()
    return connection


def bundle(*authorities: CertificateAuthority) -> bytes:
    return b"".join(each.credential.certificate_pem for each in authorities)


def poll(tls: TlsEndpoints, count: int = 10) -> None:
    for _ in range(count):
        tls.clients.verifier.connections.verify_again()
        tls.clients.verifier.connections.close_distrusted()


async def test_removed_ca_drains_and_then_closes_its_connections(certs) -> None:
    other = CertificateAuthority.create("other")
    ca_file = certs.directory / "ca.crt"
    ca_file.write_bytes(bundle(certs.authority, other))
    tls = mutual_tls(certs)
    kept = await connect(certs, tls, certs.authority.issue("kept"))
    removed = await connect(certs, tls, other.issue("removed"))
    for half_written in (b"", bundle(certs.authority)):
        ca_file.write_bytes(half_written)
        poll(tls, 1)
    ca_file.write_bytes(bundle(certs.authority, other))
    poll(tls)
    assert removed.events == []

    ca_file.write_bytes(bundle(certs.authority))
    poll(tls, 2)
    assert removed.events == ["GOAWAY"]
    assert not removed.socket.is_closing()
    poll(tls, 2)
    assert removed.socket.is_closing()
    assert kept.events == []
    removed.tls.connection_lost(None)
    assert [each.ca for each in tls.client_connections()] == [
        certs.authority.credential.certificate
    ]


async def test_connection_stays_while_a_new_one_would_be_accepted(certs) -> None:
    issuing = certs.authority.create_intermediate("issuing")
    ca_file = certs.directory / "ca.crt"
    ca_file.write_bytes(bundle(issuing))
    tls = mutual_tls(certs)
    with_chain = await connect(certs, tls, issuing.issue("with chain"), issuing)
    alone = await connect(certs, tls, issuing.issue("alone"))
    ca_file.write_bytes(bundle(certs.authority))
    poll(tls)
    assert alone.socket.is_closing()
    direct = await connect(certs, tls, certs.authority.issue("direct"))
    renew(certs, NEW_KEY_ID)
    poll(tls)
    assert with_chain.events == direct.events == []


@pytest.mark.medium
@pytest.mark.parametrize("revoked", ["policy", "issuing", "leaf", "namesake", "unrelated"])
async def test_list_covers_the_whole_chain_but_only_for_its_issuer(
    certs: CertificateDirectory, tmp_path: Path, revoked: str
) -> None:
    root = certs.authority
    policy = root.create_intermediate("policy")
    issuing = policy.create_intermediate("issuing")
    leaf = issuing.issue("leaf")
    (certs.directory / "ca.crt").write_bytes(bundle(root, policy, issuing))
    crl = tmp_path / "crl"
    crl.write_bytes(root.build_crl())
    tls = mutual_tls(certs, f"--client-crl-file={crl}")
    connection = await connect(certs, tls, leaf)
    signer, credential = {
        "policy": (root, policy.credential),
        "issuing": (policy, issuing.credential),
        "leaf": (issuing, leaf),
        "namesake": (CertificateAuthority.create("issuing"), leaf),
        "unrelated": (root, leaf),
    }[revoked]
    signer.revoke(credential)
    crl.write_bytes(signer.build_crl())
    poll(tls, 1)
    assert connection.socket.is_closing() == (revoked in ("policy", "issuing", "leaf"))


async def test_cut_ends_a_snapshot_transfer_on_a_thread(certs) -> None:
    connection = await connect(certs, mutual_tls(certs), certs.authority.issue("peer"))
    near, far = socket.socketpair()
    with near, far:
        connection.socket.get_extra_info = Mock(return_value=near)
        blocking = connection.tls.to_blocking_socket()
        connection.tls.cut("revoked")
        with pytest.raises(BrokenPipeError):
            blocking.sendmsg([b"data"])
        blocking.close()

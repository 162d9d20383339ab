"""Certificate checks after the handshake: allowed names, wildcards, source addresses and
revocation.
"""

import asyncio
import re
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from rusd.pki.authority import CertificateAuthority
from rusd.tls import verify
from rusd.tls.chain import matches_host
from rusd.tls.context import dial_context, server_context
from rusd.tls.handshake_errors import CertificateRejectedError
from rusd.tls.verify import PeerCertVerifier
from tests.support.fake_dns import fake_dns
from tests.support.tls.certificates import CapturedLog, CertificateDirectory
from tests.support.tls.handshake import connect_contexts, handshake_in_memory


@pytest.mark.parametrize(
    ("hosts", "host", "good"),
    [
        (["a.example"], "a.example", True),
        (["a.example"], "A.Example.", True),
        (["A.example."], "a.example.", True),
        (["A.example."], "a.example", False),
        (["a.example"], "b.example", False),
        (["a.example"], "x.a.example", False),
        (["*.example"], "a.example", True),
        (["*.example"], "a.b.example", False),
        (["*.example"], "example", False),
        (["*.example"], ".example", False),
        (["a.*.example"], "a.b.example", False),
        (["*"], "a", False),
        (["*."], "a", False),
        (["."], ".", False),
        (["k"], "\N{KELVIN SIGN}", False),
        (["::1"], "[::11", False),
        (["::1"], "1::1]", False),
        (["a*.example"], "ab.example", False),
        (["127.0.0.1"], "127.0.0.1", True),
        (["127.0.0.1"], "127.0.0.2", False),
        (["::1"], "::1", True),
        (["::1"], "[::1]", True),
        (["::1"], "0:0:0:0:0:0:0:1", True),
        (["127.0.0.1", "a.example"], "a.example", True),
        ([], "cn.example", False),
    ],
)
def test_host_matching_uses_subject_alt_names(
    authority: CertificateAuthority, hosts: list[str], host: str, good: bool
) -> None:
    assert matches_host(authority.issue("cn.example", hosts).certificate, host) is good


def test_dns_name_does_not_match_ip_address(authority: CertificateAuthority) -> None:
    key = authority.issue("x").key
    named = x509.SubjectAlternativeName([x509.DNSName("127.0.0.1")])
    issued = authority.issue("x").certificate
    certificate = (
        x509.CertificateBuilder()
        .subject_name(issued.subject)
        .issuer_name(issued.issuer)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(issued.not_valid_before_utc)
        .not_valid_after(issued.not_valid_after_utc)
        .add_extension(named, critical=False)
        .sign(key, issued.signature_hash_algorithm)
    )
    assert not matches_host(certificate, "127.0.0.1")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flags", "client", "error"),
    [
        ((), "client", None),
        (("--peer-cert-allowed-cn=client",), "client", None),
        (("--peer-cert-allowed-cn=other,client",), "client", None),
        (("--peer-cert-allowed-cn=Client",), "client", "client certificate authentication failed"),
        (("--peer-cert-allowed-cn=clien",), "client", "client certificate authentication failed"),
        (("--peer-cert-allowed-hostname=localhost",), "server", None),
        (("--peer-cert-allowed-hostname=a,127.0.0.1",), "server", None),
        (("--peer-cert-allowed-hostname=server",), "server", "certificate authentication failed"),
        (("--peer-cert-allowed-hostname=client",), "client", "certificate authentication failed"),
    ],
)
def test_verifier_enforces_allowed_names(
    certs: CertificateDirectory, logs: CapturedLog, flags: list[str], client: str, error: str | None
) -> None:
    settings = certs.peer_config(*flags)
    verifier = PeerCertVerifier(settings, logs.log)
    server, dialer = handshake_in_memory(
        settings, certs.peer_config(*client_cert_flags(certs, client))
    )
    with pytest.raises(CertificateRejectedError, match=error) if error else nullcontext():
        verifier.check_inbound(server)
    # The same allowed names apply to a dialed server.
    is_rejected = error or (flags and client == "client")
    rejection = pytest.raises(CertificateRejectedError, match="authentication failed")
    with rejection if is_rejected else nullcontext():
        verifier.check_outbound(dialer, "localhost")


def client_cert_flags(certs: CertificateDirectory, name: str) -> tuple[str, str]:
    return (
        f"--peer-client-cert-file={certs.path(name)}.crt",
        f"--peer-client-key-file={certs.path(name)}.key",
    )


def test_verifier_rejects_certificate_after_crl_update(
    certs: CertificateDirectory, logs: CapturedLog, tmp_path: Path
) -> None:
    path = tmp_path / "crl"
    path.write_bytes(certs.authority.build_crl())
    settings = certs.peer_config(f"--peer-crl-file={path}")
    verifier = PeerCertVerifier(settings, logs.log)
    bad = certs.issue("bad", "bad")
    revoked, _ = handshake_in_memory(settings, certs.peer_config(*client_cert_flags(certs, "bad")))
    good, _ = handshake_in_memory(settings, certs.peer_config(*client_cert_flags(certs, "client")))
    verifier.check_inbound(revoked)
    certs.authority.revoke(bad)
    path.write_bytes(certs.authority.build_crl())
    serial = f"{bad.certificate.serial_number:x}"
    with pytest.raises(
        CertificateRejectedError, match=f"transport: certificate serial {serial} revoked"
    ):
        verifier.check_inbound(revoked)
    verifier.check_inbound(good)
    path.write_bytes(b"a list that is being written")
    with pytest.raises(CertificateRejectedError):
        verifier.check_inbound(revoked)
    verifier.check_inbound(good)


def test_verifier_rejects_a_revoked_peer_that_it_has_dialed(certs, logs, tmp_path) -> None:
    """One connection in either direction gives a peer the log and a vote."""
    path = tmp_path / "crl"
    path.write_bytes(certs.authority.build_crl())
    settings = certs.peer_config(f"--peer-crl-file={path}")
    verifier = PeerCertVerifier(settings, logs.log)
    peer = certs.issue("dialed", "dialed", ["localhost"])
    flags = (
        f"--peer-cert-file={certs.path('dialed.crt')}",
        f"--peer-key-file={certs.path('dialed.key')}",
    )
    _, dialed = handshake_in_memory(certs.peer_config(*flags), settings)
    verifier.check_outbound(dialed, "localhost")
    certs.authority.revoke(peer)
    path.write_bytes(certs.authority.build_crl())
    with pytest.raises(CertificateRejectedError, match="revoked"):
        verifier.check_outbound(dialed, "localhost")


def test_verifier_rejects_revoked_intermediate_ca(
    certs: CertificateDirectory, logs: CapturedLog, tmp_path: Path
) -> None:
    intermediate = certs.authority.create_intermediate("between")
    issued = intermediate.issue("client of between")
    issued.write(certs.directory, "far")
    with Path(certs.path("far.crt")).open("ab") as file:
        file.write(intermediate.credential.certificate_pem)
    certs.authority.revoke(intermediate.credential)
    path = tmp_path / "crl"
    path.write_bytes(certs.authority.build_crl())
    settings = certs.peer_config(f"--peer-crl-file={path}")
    server, _ = handshake_in_memory(settings, certs.peer_config(*client_cert_flags(certs, "far")))
    with pytest.raises(CertificateRejectedError, match="revoked"):
        PeerCertVerifier(settings, logs.log).check_inbound(server)


@pytest.mark.parametrize(
    ("hosts", "address", "good"),
    [
        ([], "192.0.2.1", True),
        (["127.0.0.1"], "127.0.0.1", True),
        (["127.0.0.1"], "192.0.2.1", False),
        (["127.0.0.1", "localhost"], "127.0.0.1", True),
        (["localhost"], "127.0.0.1", True),
        (["192.0.2.1", "localhost"], "127.0.0.1", True),
        (["nowhere.invalid"], "127.0.0.1", False),
        (["*.invalid"], "127.0.0.1", False),
        (["127.0.0.1"], "", False),
    ],
)
def test_source_address_must_match_subject_alt_names(
    authority: CertificateAuthority, hosts: list[str], address: str, good: bool
) -> None:
    certificate = authority.issue("x", hosts).certificate
    if good:
        asyncio.run(verify._check_address(certificate, address))
    else:
        with pytest.raises(CertificateRejectedError):
            asyncio.run(verify._check_address(certificate, address))


async def test_stalled_lookups_neither_reject_nor_admit_a_peer(
    authority: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate = authority.issue("x", ["stopped.test", "*.test", "running.test"]).certificate
    with fake_dns() as dns:
        dns.records["running.test"] = ("10.0.0.1",)
        dns.stalled = {"10.0.0.1", "10.0.0.2", "stopped.test"}
        monkeypatch.setattr(verify, "_DNS_TIMEOUT_S", None)
        await asyncio.wait_for(verify._check_address(certificate, "10.0.0.1"), 20)
        monkeypatch.setattr(verify, "_DNS_TIMEOUT_S", 0.01)
        with pytest.raises(CertificateRejectedError, match=r"stopped\.test: no DNS response"):
            await verify._check_address(certificate, "10.0.0.2")


def test_verifier_rejects_expired_certificate(
    authority: CertificateAuthority,
) -> None:
    verify._check_not_expired(authority.issue("x").certificate)
    with pytest.raises(CertificateRejectedError, match="certificate has expired"):
        verify._check_not_expired(authority.issue("x", days=-1).certificate)


async def test_name_that_is_not_ascii_matches_no_address() -> None:
    """Python would normalize it to "localhost" for the lookup."""
    with pytest.raises(CertificateRejectedError):
        await verify._check_address_in_dns("127.0.0.1", ["\uff4cocalhost"])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("host", "address", "error"),
    [
        ("m1.etcd", "10.0.0.1", None),
        ("*.etcd", "10.0.0.1", None),
        (
            "*.tcd",
            "10.0.0.1",
            'does not match any of DNSNames ["*.tcd"] (lookup 10.0.0.1: m1.etcd)',
        ),
        ("m2.etcd", "10.0.0.1", 'cannot be checked against DNSNames ["m2.etcd"]'),
        ("m1.etcd", "", 'tls: "" is not an IP address'),
    ],
)
async def test_source_address_may_match_by_reverse_lookup(
    certs: CertificateDirectory, logs: CapturedLog, host: str, address: str, error: str | None
) -> None:
    certs.issue("server", "server", [host])
    config = certs.peer_config()
    accepted, _ = handshake_in_memory(config, config)
    with fake_dns() as dns:
        dns.records["10.0.0.1"] = ("m1.etcd",)
        with pytest.raises(OSError, match=re.escape(error)) if error else nullcontext():
            await PeerCertVerifier(config, logs.log).check_address(accepted, address)


def test_session_is_not_resumed_once_its_chain_has_expired(
    certs: CertificateDirectory, logs: CapturedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = certs.peer_config("--tls-max-version=TLS1.2")
    verifier = PeerCertVerifier(config, logs.log)
    contexts = server_context(config), dial_context(config)
    first, dialed = connect_contexts(*contexts)
    resumed, _ = connect_contexts(*contexts, session=dialed.session)
    verifier.check_inbound(first)
    future = SimpleNamespace(now=lambda zone: datetime.max.replace(tzinfo=zone))
    monkeypatch.setattr(verify, "datetime", SimpleNamespace(datetime=future, UTC=UTC))
    with pytest.raises(CertificateRejectedError, match="certificate has expired"):
        verifier.check_inbound(resumed)


@pytest.mark.medium
def test_verifier_remembers_only_the_most_recent_resumable_clients(
    certs: CertificateDirectory, logs: CapturedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect_another(version: str) -> None:
        certs.issue("server", "another")
        client = dial_context(certs.peer_config(f"--tls-max-version={version}"))
        verifier.check_inbound(connect_contexts(server, client)[0])

    monkeypatch.setattr(verify, "_MAX_SESSIONS", 2)
    verifier = PeerCertVerifier(certs.peer_config(), logs.log)
    server = server_context(certs.peer_config())
    client = dial_context(certs.peer_config("--tls-max-version=TLS1.2"))
    first, dialed = connect_contexts(server, client)
    resumed, _ = connect_contexts(server, client, session=dialed.session)
    for accepted in (first, resumed, resumed):
        verifier.check_inbound(accepted)
        connect_another("TLS1.2")
        connect_another("TLS1.3")
    connect_another("TLS1.2")
    with pytest.raises(CertificateRejectedError):
        verifier.check_inbound(resumed)

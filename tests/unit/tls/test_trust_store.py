"""The renewal of a CA keeps its certificates valid, and its removal or restriction does not."""

import ssl
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster.tls.authority import CertificateAuthority
from rusd.maintenance.member_checks import check_ca_renewals
from rusd.tls.context import dial_context, server_context
from rusd.tls.errors import TlsError
from rusd.tls.verify import PeerCertVerifier
from tests.support.tls.certificates import CapturedLog, CertificateDirectory
from tests.support.tls.handshake import connect_contexts, handshake_in_memory

NEW_KEY_ID = x509.SubjectKeyIdentifier(b"another identifier")


def renew(
    certs: CertificateDirectory,
    *changed: x509.ExtensionType,
    days: int = 100,
    without: object = None,
) -> None:
    """Replaces the CA file by a certificate with the same subject and key, valid for `days`."""
    credential = certs.authority.credential
    old = credential.certificate
    extensions = {each.oid: each for each in old.extensions if each.oid != without}
    extensions |= {each.oid: x509.Extension(each.oid, False, each) for each in changed}
    now = datetime.now(UTC).replace(tzinfo=None)
    renewed = x509.CertificateBuilder(
        old.issuer,
        old.subject,
        old.public_key(),
        x509.random_serial_number(),
        now - timedelta(days=2),
        now + timedelta(days=days),
        list(extensions.values()),
    ).sign(credential.key, SHA256())
    replace(credential, certificate=renewed).write(certs.directory, "ca")


def connect(certs: CertificateDirectory, verifier: PeerCertVerifier) -> None:
    config = certs.peer_config()
    accepted, dialed = handshake_in_memory(config, config, trust=verifier.trust)
    verifier.check_inbound(accepted)
    verifier.check_outbound(dialed, "localhost")


@pytest.fixture
def verifier(certs: CertificateDirectory, logs: CapturedLog) -> PeerCertVerifier:
    """The verifier of a running member."""
    running = PeerCertVerifier(certs.peer_config(), logs.log)
    connect(certs, running)
    return running


def test_renewal_with_a_new_key_identifier_is_survived_and_explained(
    certs: CertificateDirectory, verifier: PeerCertVerifier, logs: CapturedLog
) -> None:
    for _ in range(2):
        renew(certs, NEW_KEY_ID)
        connect(certs, verifier)
    assert "previous certificate is kept" in logs.entries("warn")[0]["msg"]
    assert "key identifier" in next(check_ca_renewals(verifier.trust.problems)).message


def test_compatible_renewal_is_no_problem(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs)
    connect(certs, verifier)
    assert not verifier.trust.problems()


def test_startup_explains_a_renewal_and_its_remedy_works(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    renew(certs, NEW_KEY_ID)
    verifier = PeerCertVerifier(certs.peer_config(), logs.log)
    verifier.trust.load()
    assert "has another key identifier" in logs.entries("warn")[0]["msg"]
    with (certs.directory / "ca.crt").open("ab") as file:
        file.write(certs.authority.credential.certificate_pem)
    connect(certs, verifier)
    assert not verifier.trust.problems()


def test_removal_of_a_renewed_ca_takes_effect(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, NEW_KEY_ID)
    connect(certs, verifier)
    *_, common_name = certs.authority.credential.certificate.subject
    CertificateAuthority.create(str(common_name.value)).credential.write(certs.directory, "ca")
    with pytest.raises(OSError, match="verify"):
        connect(certs, verifier)


@pytest.mark.parametrize(
    "constraint",
    [
        x509.NameConstraints([x509.DNSName("other.test")], None),
        x509.BasicConstraints(ca=False, path_length=None),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING]),
    ],
)
def test_new_constraint_takes_effect(
    certs: CertificateDirectory, verifier: PeerCertVerifier, constraint: x509.ExtensionType
) -> None:
    renew(certs, NEW_KEY_ID, constraint)
    with pytest.raises(OSError, match="verify"):
        connect(certs, verifier)


def test_kept_certificate_does_not_outlive_its_renewal(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, NEW_KEY_ID, days=-1)
    with pytest.raises(OSError, match="its CA has expired"):
        connect(certs, verifier)


def test_removal_takes_effect_although_the_key_pair_is_unusable(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    config = certs.peer_config()
    previous = server_context(config), dial_context(config)
    certs.issue("server", "server", days=-1)
    CertificateAuthority.create("other").credential.write(certs.directory, "ca")
    with pytest.raises(TlsError):
        server_context(config, trust=verifier.trust)
    with pytest.raises(OSError, match="no longer trusted"):
        verifier.check_inbound(connect_contexts(*previous)[0])


def test_rejected_session_cannot_be_resumed(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    client = dial_context(certs.peer_config())
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    renew(certs, NEW_KEY_ID, days=-1)
    server = server_context(certs.peer_config(), trust=verifier.trust)
    first, dialed = connect_contexts(server, client)
    resumed, _ = connect_contexts(server, client, session=dialed.session)
    assert resumed.session_reused
    for accepted in (resumed, first, resumed):
        with pytest.raises(OSError, match="its CA has expired"):
            verifier.check_inbound(accepted)


@pytest.mark.parametrize(
    ("name", "is_valid"),
    [("m2.etcd", True), ("*.m2.etcd", True), ("*.etcd", False), ("m1.etcd.", False)],
)
def test_excluded_name_cannot_be_evaded(
    certs: CertificateDirectory, verifier: PeerCertVerifier, name: str, is_valid: bool
) -> None:
    renew(certs, x509.NameConstraints(None, [x509.DNSName("m1.etcd")]))
    certs.issue("server", "server", ["localhost", name])
    with nullcontext() if is_valid else pytest.raises(OSError, match="verify"):
        connect(certs, verifier)


def test_root_must_be_marked_as_a_ca(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, without=x509.BasicConstraints.oid)
    with pytest.raises(OSError, match="verify"):
        connect(certs, verifier)

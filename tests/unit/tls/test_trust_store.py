"""The renewal of a CA keeps its certificates valid, and its removal or restriction does not."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_network
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from rusd.maintenance.member_checks import check_tls_files
from rusd.pki.authority import CertificateAuthority, Credential
from rusd.tls.context import dial_context, server_context
from rusd.tls.errors import TlsError
from rusd.tls.listeners import setup_tls
from rusd.tls.trust import client_ssl_context
from rusd.tls.verify import PeerCertVerifier
from tests.support.tls.certificates import CapturedLog, CertificateDirectory
from tests.support.tls.handshake import connect_contexts, handshake_in_memory

NEW_KEY_ID = x509.SubjectKeyIdentifier(b"another identifier")


def renew(
    certs: CertificateDirectory,
    *changed: x509.ExtensionType,
    days: int = 100,
    without: object = None,
    file: str = "ca",
    subject: x509.Name | None = None,
) -> None:
    """Replaces `file` by a certificate with the same subject and key, valid for `days`."""
    credential = Credential.read(certs.directory, file)
    old = credential.certificate
    extensions = {each.oid: each for each in old.extensions if each.oid != without}
    extensions |= {each.oid: x509.Extension(each.oid, False, each) for each in changed}
    now = datetime.now(UTC).replace(tzinfo=None)
    renewed = x509.CertificateBuilder(
        old.issuer,
        subject or old.subject,
        old.public_key(),
        x509.random_serial_number(),
        now - timedelta(days=2),
        now + timedelta(days=days),
        list(extensions.values()),
    ).sign(certs.authority.credential.key, SHA256())
    replace(credential, certificate=renewed).write(certs.directory, file)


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
    tls = SimpleNamespace(ca_problems=verifier.trust.problems, reload_errors=list)
    assert "key identifier" in next(check_tls_files(tls)).message


@pytest.mark.parametrize("without", [None, x509.SubjectKeyIdentifier.oid])
def test_compatible_renewal_is_no_problem(
    certs: CertificateDirectory, verifier: PeerCertVerifier, without: object
) -> None:
    renew(certs, without=without)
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


@pytest.mark.medium
@pytest.mark.parametrize(
    "constraint",
    [
        x509.NameConstraints([x509.DNSName("other.test")], None),
        x509.BasicConstraints(ca=False, path_length=None),
        x509.KeyUsage(True, *8 * [False]),
        x509.UnrecognizedExtension(x509.NameConstraints.oid, b"malformed"),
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


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "is_valid"),
    [("m2.etcd", True), ("*.m2.etcd", True), ("*.etcd", False), ("m1.etcd.", False)],
)
def test_excluded_name_cannot_be_evaded(
    certs: CertificateDirectory, verifier: PeerCertVerifier, name: str, is_valid: bool
) -> None:
    renew(
        certs,
        x509.NameConstraints(None, [x509.IPAddress(ip_network("::/0")), x509.DNSName("m1.etcd")]),
    )
    certs.issue("server", "server", ["localhost", name])
    with nullcontext() if is_valid else pytest.raises(OSError, match="verify"):
        connect(certs, verifier)


def test_root_must_be_marked_as_a_ca(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, without=x509.BasicConstraints.oid)
    with pytest.raises(OSError, match="verify"):
        connect(certs, verifier)


def test_cli_rejects_wildcard_that_evades_an_excluded_name(certs: CertificateDirectory) -> None:
    renew(certs, x509.NameConstraints(None, [x509.DNSName("m1.etcd")]))
    certs.issue("server", "server", ["*.etcd"])
    client = client_ssl_context(certs.path("ca.crt"), "", "")
    server = server_context(certs.client_config())
    dialed, accepted = socket.socketpair()
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: server.wrap_socket(accepted, server_side=True).close())
        with pytest.raises(OSError, match="verify"):
            client.wrap_socket(dialed, server_hostname="m1.etcd")


def test_certificate_that_names_the_serial_number_of_its_ca_survives_the_renewal(
    certs: CertificateDirectory, verifier: PeerCertVerifier, logs: CapturedLog
) -> None:
    old = certs.authority.credential.certificate
    named = x509.AuthorityKeyIdentifier(None, [x509.DirectoryName(old.issuer)], old.serial_number)
    renew(certs, named, file="server")
    assert not verifier.trust.problems()
    renew(certs, without=x509.KeyUsage.oid)
    (own,) = verifier.trust.problems()
    assert "has another serial number than that certificate names" in own
    connect(certs, verifier)
    _, kept = [line["msg"] for line in logs.entries("warn")]
    assert "was renewed with another serial number" in kept
    assert verifier.trust.problems() == [kept, own]


def test_trust_store_reports_no_mismatch_that_it_cannot_prove(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, without=x509.AuthorityKeyIdentifier.oid, file="server")
    assert not verifier.trust.problems()
    CertificateAuthority.create("other").issue("server").write(certs.directory, "server")
    assert not verifier.trust.problems()


def test_malformed_certificate_that_openssl_accepts_is_rejected(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, x509.UnrecognizedExtension(x509.TLSFeature.oid, b"malformed"), file="server")
    with pytest.raises(OSError, match="x509: malformed certificate"):
        connect(certs, verifier)


@pytest.mark.medium
def test_handshake_that_spans_a_compatible_renewal_is_no_problem(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    accepted, _ = handshake_in_memory(certs.peer_config(), certs.peer_config())
    renew(certs)
    verifier.trust.load()
    verifier.check_inbound(accepted)
    assert verifier.trust.admits([certs.authority.credential.certificate])
    assert not verifier.trust.problems()


@pytest.mark.medium
def test_renewal_that_adds_a_key_identifier_is_no_problem(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    trust = PeerCertVerifier(certs.peer_config(), logs.log).trust
    renew(certs, without=x509.SubjectKeyIdentifier.oid)
    trust.load()
    certs.authority.credential.write(certs.directory, "ca")
    assert not trust.problems()


@pytest.mark.parametrize("is_ca", [False, True])
def test_renamed_ca_or_replaced_pinned_certificate_is_not_kept(
    certs: CertificateDirectory, logs: CapturedLog, is_ca: bool
) -> None:
    file = "ca" if is_ca else "client"
    config = certs.peer_config(f"--peer-trusted-ca-file={certs.path(file)}.crt")
    trust = PeerCertVerifier(config, logs.log).trust
    (old,) = trust.load()
    renew(certs, file=file, subject=x509.Name.from_rfc4514_string("CN=new") if is_ca else None)
    assert old not in trust.load()
    assert not trust.admits([old])


@pytest.mark.medium
@pytest.mark.parametrize("prefixes", [[""], ["peer-"], ["", "peer-"]])
async def test_endpoints_check_their_own_chain_up_to_its_first_trusted_issuer(
    certs: CertificateDirectory, logs: CapturedLog, prefixes: list[str]
) -> None:
    def append_intermediate(name: str) -> None:
        with (certs.directory / name).open("ab") as file:
            file.write((certs.directory / "intermediate.crt").read_bytes())

    intermediate = certs.authority.create_intermediate("intermediate")
    intermediate.issue("server").write(certs.directory, "server")
    intermediate.credential.write(certs.directory, "intermediate")
    renew(certs, x509.AuthorityKeyIdentifier(b"earlier root", None, None), file="intermediate")
    append_intermediate("server.crt")
    flags = [f"--{prefix}trusted-ca-file={certs.path('ca.crt')}" for prefix in prefixes]
    flags += ["--listen-metrics-urls=https://127.0.0.1:1"] if "" in prefixes else []
    endpoints = setup_tls(certs.config(*flags), logs.log)
    (problem,) = endpoints.ca_problems()
    assert "server.crt, but has another key identifier" in problem
    append_intermediate("ca.crt")
    assert endpoints.ca_problems() == []


@pytest.mark.medium
def test_version_1_root_needs_no_basic_constraints(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    root = certs.authority.credential
    name = root.certificate.subject
    validity = datetime(2020, 1, 1), datetime(2120, 1, 1)
    builder = x509.CertificateBuilder(name, name, root.key.public_key(), 1, *validity)
    der = builder.sign(root.key, SHA256()).public_bytes(Encoding.DER)
    # A longer serial number takes the place of the version. A root's signature is not checked.
    der = der.replace(bytes.fromhex("a003020102 020101"), b"\2\6serial", 1)
    replace(root, certificate=x509.load_der_x509_certificate(der)).write(certs.directory, "ca")
    connect(certs, verifier)


@pytest.mark.medium
def test_ca_may_issue_its_permitted_names(
    certs: CertificateDirectory, verifier: PeerCertVerifier
) -> None:
    renew(certs, x509.NameConstraints([x509.DNSName("localhost")], None))
    connect(certs, verifier)

"""What the SSL contexts of a member and of the CLI negotiate and trust."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA256

from rusd.tls.context import dial_context, server_context
from rusd.tls.error_messages import describe_tls_error
from rusd.tls.errors import TlsError
from rusd.tls.trust import client_ssl_context
from tests.support.tls.certificates import CertificateDirectory
from tests.support.tls.handshake import connect_contexts, handshake_in_memory


def test_server_chooses_the_cipher_suite_and_protocol(certs: CertificateDirectory) -> None:
    suites = [f"TLS_ECDHE_ECDSA_WITH_AES_{name}" for name in ("128_GCM_SHA256", "256_GCM_SHA384")]
    server = server_context(certs.client_config(f"--cipher-suites={','.join(suites)}"))
    assert ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET in server.options
    peer = dial_context(certs.peer_config("--tls-max-version=TLS1.2", "--tls-min-version="))
    accepted, _ = connect_contexts(server, peer)
    assert accepted.cipher() == ("ECDHE-ECDSA-AES128-GCM-SHA256", "TLSv1.2", 128)
    accepted, _ = connect_contexts(server, client_ssl_context("", "", "", verify=False))
    assert accepted.selected_alpn_protocol() == "h2"


def test_settings_that_openssl_rejects_raise_tls_error(certs: CertificateDirectory) -> None:
    with pytest.raises(TlsError, match="supports none of these cipher suites"):
        server_context(certs.peer_config("--cipher-suites=TLS_RSA_WITH_RC4_128_SHA"))
    weak = replace(certs.authority.issue("weak"), key=rsa.generate_private_key(65537, 1024))
    fields = weak.certificate
    certificate = x509.CertificateBuilder(
        *(fields.issuer, fields.subject, weak.key.public_key(), fields.serial_number),
        *(fields.not_valid_before_utc, fields.not_valid_after_utc),
    ).sign(certs.authority.credential.key, SHA256())
    replace(weak, certificate=certificate).write(certs.directory, "server")
    with pytest.raises(TlsError, match=r"server\.crt.*key too small"):
        server_context(certs.peer_config())


@pytest.mark.medium
def test_intermediate_ca_is_a_trust_anchor_also_in_the_system_store(
    certs: CertificateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = certs.peer_config()
    intermediate = certs.authority.create_intermediate("intermediate")
    intermediate.issue("server").write(certs.directory, "server")
    with pytest.raises(ssl.SSLError) as caught:
        handshake_in_memory(config, config)
    assert "issuer certificate (its CA is not trusted" in describe_tls_error(caught.value)
    intermediate.credential.write(certs.directory, "ca")
    monkeypatch.setenv("SSL_CERT_FILE", certs.path("ca.crt"))
    handshake_in_memory(config, replace(config, trusted_ca_file=""))


def test_server_enforces_its_minimum_version(certs: CertificateDirectory) -> None:
    server = certs.peer_config("--tls-min-version=TLS1.3")
    with pytest.raises(ssl.SSLError, match="UNSUPPORTED_PROTOCOL"):
        handshake_in_memory(server, certs.peer_config("--tls-max-version=TLS1.2"))


def test_cli_explains_a_host_name_mismatch(certs: CertificateDirectory) -> None:
    client = client_ssl_context(certs.path("ca.crt"), "", "")
    server = server_context(certs.client_config())
    dialed, accepted = socket.socketpair()
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: server.wrap_socket(accepted, server_side=True).close())
        with pytest.raises(ssl.SSLError) as caught:
            client.wrap_socket(dialed, server_hostname="other")
    assert describe_tls_error(caught.value).endswith("valid for localhost, 127.0.0.1, not other")


def test_every_file_of_ssl_cert_dir_is_trusted(
    certs: CertificateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted = certs.directory / "mounted"
    (mounted / "..data").mkdir(parents=True)
    (mounted / "corrupt").write_text("-----BEGIN CERTIFICATE-----\nYQ==\n-----END CERTIFICATE-----")
    (mounted / "ca.crt").symlink_to(certs.path("ca.crt"))
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")
    monkeypatch.setenv("SSL_CERT_DIR", f"{certs.path('absent')}:{mounted}")
    config = certs.peer_config()
    handshake_in_memory(config, replace(config, trusted_ca_file=""))

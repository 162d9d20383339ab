"""What the SSL contexts of a member and of the CLI negotiate and trust."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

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
    with (certs.directory / "server.crt").open("a") as file:
        file.write("-----BEGIN CERTIFICATE-----\ntruncated")
    with pytest.raises(TlsError, match=r"server\.crt"):
        server_context(certs.peer_config())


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

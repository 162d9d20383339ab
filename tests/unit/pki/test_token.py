"""The token's parser, and the check that a server is the cluster that a token names."""

import socket
import ssl
import textwrap
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from rusd.config.url import parse_url
from rusd.pki.authority import CertificateAuthority, Credential
from rusd.pki.state import PkiError, key_digest
from rusd.pki.token import Token, fetch_anchor, format_token, parse_token, verify_server

CA = CertificateAuthority.create("cluster")
INVITATION = CA.issue("invitation:1", server=False)
TOKEN = Token(
    key_digest(CA.credential.certificate),
    parse_url("https://[::1]:2379"),
    INVITATION.certificate,
    INVITATION.key,
)
TEXT = format_token(TOKEN)


@pytest.mark.parametrize(
    "text",
    [
        *(TEXT, f" {TEXT}\r\n", textwrap.fill(TEXT, 80), f'TOKEN="{TEXT}"'),
        f"{textwrap.fill(TEXT, 80)}\n\nThis token is a secret. It works once.",
    ],
    ids=["plain", "padded", "wrapped", "quoted", "with the hint"],
)
def test_token_is_parsed_as_it_is_pasted(text: str) -> None:
    assert format_token(parse_token(text)) == TEXT


def test_every_bad_copy_of_a_token_is_rejected_without_being_repeated() -> None:
    # The last character may have bits that the encoding does not use.
    for index in range(len(TEXT) - 1):
        other = "B" if TEXT[index] == "A" else "A"
        for text in (TEXT[:index], TEXT[:index] + other + TEXT[index + 1 :]):
            with pytest.raises(PkiError, match=r"^(this is not a token|the token is incomplete)"):
                parse_token(text)


@contextmanager
def serving(directory: Path, leaf: Credential, ca: CertificateAuthority) -> Iterator[Token]:
    """Yields a token for a server that sends `leaf` and the certificate of `ca`."""
    certificate, key = leaf.write(directory, "server")
    certificate.write_bytes(leaf.certificate_pem + ca.credential.certificate_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    def serve() -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                with connection, suppress(OSError):
                    context.wrap_socket(connection, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield replace(TOKEN, url=parse_url(f"https://127.0.0.1:{listener.getsockname()[1]}"))
        listener.shutdown(socket.SHUT_RDWR)


OTHER = CertificateAuthority.create("cluster")


@pytest.mark.parametrize(
    ("leaf", "ca"),
    [
        pytest.param(OTHER.issue("root", ["127.0.0.1"]), OTHER, id="another-cluster"),
        pytest.param(OTHER.issue("root", ["127.0.0.1"]), CA, id="only-a-copy-of-the-ca"),
        pytest.param(CA.issue("127.0.0.1", server=False), CA, id="a-clients-certificate"),
        pytest.param(CA.issue("root", ["127.0.0.2"]), CA, id="another-host"),
    ],
)
def test_server_that_is_not_the_cluster_is_rejected(
    tmp_path: Path, leaf: Credential, ca: CertificateAuthority
) -> None:
    with serving(tmp_path, leaf, ca) as token, pytest.raises(PkiError, match="is not the cluster"):
        verify_server(token, fetch_anchor(token)[0])


def test_cluster_is_recognized_by_its_ca(tmp_path: Path) -> None:
    with serving(tmp_path, CA.issue("root", ["127.0.0.1"]), CA) as token:
        assert fetch_anchor(token) == (CA.credential.certificate, "127.0.0.1")
        verify_server(token, CA.credential.certificate)

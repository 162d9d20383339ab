"""PEM files are read as Go reads them, and as editors save them."""

import base64
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rusd.pki.authority import CertificateAuthority
from rusd.tls.errors import TlsError
from rusd.tls.pem import find_blocks
from rusd.tls.reload import check_key_pair, read_certificates, read_crls
from rusd.tls.trust import client_ssl_context
from tests.support.tls.certificates import CertificateDirectory
from tests.support.tls.handshake import handshake_in_memory

FIRST = b"-----BEGIN CERTIFICATE-----\nZmlyc3Q=\n-----END CERTIFICATE-----\n"
SECOND = b"-----BEGIN CERTIFICATE-----\nc2Vjb25k\n-----END CERTIFICATE-----\n"


def commented(pem: bytes) -> bytes:
    return b"".join(b"# " + line for line in pem.splitlines(keepends=True))


@pytest.mark.parametrize(
    "disabled",
    [
        b"#" + FIRST,
        b" " + FIRST,
        commented(FIRST),
        FIRST.replace(b"-----END", b"#-----END"),
        FIRST.replace(b"Zml", b"#Zml"),
        FIRST.replace(b"c3Q=", b"c3Q"),
        FIRST.replace(b"END CERTIFICATE", b"END X509 CRL"),
        FIRST.replace(b"CERTIFICATE", b"CERTIFICATE REQUEST"),
        FIRST.replace(b"END CERTIFICATE-----", b"END CERTIFICATE----- retired"),
    ],
)
def test_disabled_block_is_skipped_and_the_others_count(disabled: bytes) -> None:
    assert find_blocks(SECOND + disabled + SECOND, "CERTIFICATE") == [SECOND, SECOND]


@pytest.mark.parametrize(
    "save",
    [
        lambda pem: b"\xef\xbb\xbf" + pem,
        lambda pem: pem.replace(b"\n", b"\r\n"),
        lambda pem: pem.replace(b"\n", b" \t\n\n"),
        lambda pem: pem.replace(b"Zml", b"Zm\n  l"),
        lambda pem: b"subject=caf\xe9\n" + pem.rstrip(),
    ],
)
def test_saved_forms_give_the_same_blocks(save: Callable[[bytes], bytes]) -> None:
    assert find_blocks(save(FIRST + SECOND), "CERTIFICATE") == [FIRST, SECOND]


def test_commented_out_key_and_certificate_do_not_count(certs: CertificateDirectory) -> None:
    for suffix in ("crt", "key"):
        old, new = (Path(certs.path(f"{name}.{suffix}")) for name in ("client", "server"))
        new.write_bytes(b"#" + old.read_bytes() + commented(old.read_bytes()) + new.read_bytes())
    check_key_pair(certs.path("server.crt"), certs.path("server.key"))
    (certificate,) = read_certificates(certs.path("server.crt"))
    assert "CN=server" in certificate.subject.rfc4514_string()


def test_every_revocation_list_of_a_file_counts(tmp_path: Path) -> None:
    retired, *current = (CertificateAuthority.create(name).build_crl() for name in "abc")
    commented = b"".join(b"# " + line for line in retired.splitlines(keepends=True))
    notes = "# BEGIN X509 CRL of b\r\n\tGrün\n".encode()
    (tmp_path / "crl").write_bytes(b"#" + retired + notes + commented.join(current))
    issuers = [each.issuer.rfc4514_string() for each in read_crls(str(tmp_path / "crl"))]
    assert issuers == ["CN=b,O=rusd", "CN=c,O=rusd"]


def test_corrupt_revocation_list_beside_a_good_one_is_an_error(tmp_path: Path) -> None:
    good, other = (CertificateAuthority.create(name).build_crl() for name in "ab")
    for content in (
        good + other[:-60],
        other.rstrip() + other + good,
        good + other[1:],
        good + other.partition(b"\n")[2],
        good + b"a note without a line end" + other,
        good + other.decode().encode("utf-16"),
        good + CertificateAuthority.create("c").build_crl(Encoding.DER),
    ):
        (tmp_path / "crl").write_bytes(content)
        with pytest.raises(TlsError, match="truncated or corrupt"):
            read_crls(str(tmp_path / "crl"))


@pytest.mark.medium
@pytest.mark.parametrize("key_format", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
@pytest.mark.parametrize("label", [b"PRIVATE KEY", b"RSA PRIVATE KEY", b"EC PRIVATE KEY"])
def test_key_pair_that_go_reads_is_served(certs, key_format, label) -> None:
    issued = certs.issue("server", "server")
    key = issued.key.private_bytes(Encoding.PEM, key_format, NoEncryption())
    Path(certs.path("server.key")).write_bytes(re.sub(rb"(EC )?PRIVATE KEY", label, key))
    Path(certs.path("server.crt")).write_bytes(issued.certificate_pem.replace(b"\n", b"\n\n"))
    handshake_in_memory(certs.peer_config(), certs.peer_config())
    client_ssl_context(*map(certs.path, ("ca.crt", "server.crt", "server.key")))


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"\n", "is empty"),
        (FIRST.decode().encode("utf-16"), "UTF-16"),
        (b"\x30\x82\x01\x00", "DER"),
        (base64.b64encode(FIRST), "base64 once more"),
        (FIRST.replace(b"\n", b"\\n"), "line breaks are missing"),
        (FIRST.replace(b"\n", b" "), "line breaks are missing"),
        (FIRST.replace(b"\n", b"\r"), "carriage return"),
        (b"    " + FIRST.replace(b"\n", b"\n    "), "does not start a line"),
        (FIRST[:-20], "truncated"),
        (FIRST.replace(b"CERTIFICATE", b"CERTIFICATE REQUEST"), "only 'CERTIFICATE REQUEST'"),
    ],
)
def test_unusable_file_is_explained(tmp_path: Path, content: bytes, cause: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(content)
    with pytest.raises(TlsError, match=f"PEM: .*{cause}"):
        read_certificates(str(file))
    with pytest.raises(OSError, match=f"PEM format: .*{cause}"):
        client_ssl_context(file, "", "")

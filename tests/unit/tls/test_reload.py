"""Loading certificate and key files: errors name the file, and changes are reloaded."""

import os
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
)

from rusd.tls.errors import TlsError
from rusd.tls.reload import FileReloader, check_key_pair, read_certificates, read_crl
from tests.unit.tls.certificates import Lines, Site


def test_a_certificate_and_its_key_are_a_pair(certs: Site) -> None:
    check_key_pair(certs.path("server.crt"), certs.path("server.key"))


def refusal(certificate: str, key: str) -> str:
    with pytest.raises(TlsError) as caught:
        check_key_pair(certificate, key)
    return str(caught.value)


def test_a_file_that_cannot_be_used_is_named_with_what_is_wrong(
    certs: Site, tmp_path: Path
) -> None:
    certificate, key = certs.path("server.crt"), certs.path("server.key")
    missing, garbage = str(tmp_path / "none"), str(tmp_path / "garbage")
    Path(garbage).write_text("no PEM at all\n")
    assert refusal(missing, key) == f"open {missing}: no such file or directory"
    assert refusal(certificate, missing) == f"open {missing}: no such file or directory"
    assert refusal(str(tmp_path), key) == f"open {tmp_path}: is a directory"
    assert refusal(garbage, key).startswith(f"{garbage}: tls: failed to find any certificate")
    assert refusal(certificate, garbage).startswith(f"{garbage}: tls: failed to find a private key")
    assert refusal(key, key).startswith(f"{key}: tls: failed to find any certificate")
    other = certs.path("client.key")
    assert refusal(certificate, other) == (
        f"{certificate}, {other}: tls: private key does not match public key"
    )


def test_an_expired_certificate_is_refused_and_its_end_is_said(certs: Site) -> None:
    until = certs.write("old", "old", days=-1).certificate.not_valid_after_utc
    text = refusal(certs.path("old.crt"), certs.path("old.key"))
    assert text == (
        f"{certs.path('old.crt')}: the certificate has expired, on {until:%Y-%m-%dT%H:%M:%SZ}"
    )


def test_an_encrypted_key_is_refused_and_nobody_is_asked_for_its_password(certs: Site) -> None:
    made = certs.authority.issue("x")
    locked = Path(certs.path("locked.key"))
    locked.write_bytes(
        made.key.private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")
        )
    )
    Path(certs.path("locked.crt")).write_bytes(made.certificate_pem)
    text = refusal(certs.path("locked.crt"), str(locked))
    assert text == f"{locked}: the private key is encrypted"
    assert "secret" not in text


def test_revocations_are_read_as_pem_and_as_der(certs: Site, tmp_path: Path) -> None:
    revoked = certs.authority.issue("revoked")
    certs.authority.revoke(revoked)
    for encoding in (Encoding.PEM, Encoding.DER):
        path = tmp_path / "crl"
        path.write_bytes(certs.authority.build_crl(encoding))
        read = read_crl(str(path))
        serial = revoked.certificate.serial_number
        assert read.get_revoked_certificate_by_serial_number(serial) is not None
        assert read.get_revoked_certificate_by_serial_number(serial + 1) is None
    for content in (b"", b"-----BEGIN nothing", b"\x30\x03\x02\x01\x01"):
        path.write_bytes(content)
        with pytest.raises(TlsError, match="not a certificate revocation list"):
            read_crl(str(path))


def subject(file: str) -> str:
    return read_certificates(file)[0].subject.rfc4514_string()


def test_what_is_made_of_files_is_made_again_when_they_change(certs: Site, logs: Lines) -> None:
    file = certs.path("client.crt")
    made: list[str] = []

    def make() -> str:
        made.append(subject(file))
        return made[-1]

    reloaded = FileReloader(make, [file], logs.log)
    assert reloaded.get() == reloaded.get() == "CN=client,O=rusd"
    assert len(made) == 1
    certs.write("client", "another")
    assert reloaded.get() == reloaded.get() == "CN=another,O=rusd"
    assert len(made) == 2
    assert [line["msg"] for line in logs.all()] == ["loaded changed TLS files"]


def test_what_cannot_be_used_leaves_the_former_in_use_and_is_logged_once(
    certs: Site, logs: Lines
) -> None:
    file = certs.path("client.crt")
    reloaded = FileReloader(lambda: subject(file), [file], logs.log)
    Path(file).write_text("half of a certi")
    assert [reloaded.get() for _ in range(3)] == 3 * ["CN=client,O=rusd"]
    os.unlink(file)
    assert [reloaded.get() for _ in range(3)] == 3 * ["CN=client,O=rusd"]
    errors = logs.all("error")
    assert len(errors) == 2
    assert file in errors[0]["error"]
    assert "no such file" in errors[1]["error"]
    certs.write("client", "again")
    assert reloaded.get() == "CN=again,O=rusd"


def test_an_expired_certificate_is_used_if_there_is_no_other(certs: Site, logs: Lines) -> None:
    pair = certs.path("server.crt"), certs.path("server.key")

    def make() -> str:
        check_key_pair(*pair)
        return subject(pair[0])

    certs.write("server", "old", days=-1)
    reloaded = FileReloader(make, pair, logs.log, lambda: "expired")
    assert reloaded.get() == "expired"
    assert "the certificate has expired" in logs.all("warn")[0]["error"]
    certs.write("server", "renewed")
    assert reloaded.get() == "CN=renewed,O=rusd"
    certs.write("server", "old", days=-1)
    assert reloaded.get() == "CN=renewed,O=rusd"


def test_a_link_to_another_file_is_a_change(certs: Site, logs: Lines, tmp_path: Path) -> None:
    """This is how Kubernetes updates a mounted secret."""
    link = tmp_path / "current.crt"
    link.symlink_to(certs.path("client.crt"))
    reloaded = FileReloader(lambda: subject(str(link)), [str(link)], logs.log)
    link.unlink()
    link.symlink_to(certs.path("server.crt"))
    assert reloaded.get() == "CN=server,O=rusd"

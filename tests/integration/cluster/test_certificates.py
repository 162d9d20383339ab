"""`python -m cluster.tls` generates each kind of test certificate with the intended properties."""

import subprocess
import sys
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import NameOID

from rusd.tls.errors import TlsError
from rusd.tls.reload import check_key_pair, read_certificates, read_crl
from rusd.tls.verify import matches_host
from tests.support.certificates import Certificates


def test_tls_command_generates_all_test_certificates(tmp_path: Path) -> None:
    out = tmp_path / "certs"
    command = [sys.executable, "-m", "cluster.tls", "--out", str(out)]
    result = subprocess.run(
        [*command, "--host", "10.9.8.7", "--host", "m1.lab", "--user", "alice"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert str(out) in result.stdout
    pairs = {path.stem for path in out.glob("*.key")}
    assert pairs == {path.stem for path in out.glob("*.crt")}
    assert pairs == {"ca", "server", "peer", "client", "user-root", "user-alice"}
    for path in out.glob("*.key"):
        assert path.stat().st_mode & 0o777 == 0o600

    def certificate(name: str) -> x509.Certificate:
        return read_certificates(str(out / f"{name}.crt"))[0]

    ca = certificate("ca")
    for name in pairs:
        check_key_pair(str(out / f"{name}.crt"), str(out / f"{name}.key"))
        certificate(name).verify_directly_issued_by(ca)
    for name in ("server", "peer"):
        for host in ("localhost", "127.0.0.1", "::1", "10.9.8.7", "m1.lab"):
            assert matches_host(certificate(name), host)
    for name, user in (("user-alice", "alice"), ("user-root", "root")):
        (found,) = certificate(name).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        assert found.value == user
    assert not certificate("client").subject.get_attributes_for_oid(NameOID.COMMON_NAME)


def test_invalid_certificates_of_the_tests_are_invalid_as_named(tmp_path: Path) -> None:
    files = Certificates.generate(tmp_path)
    ca, wrong, revoked = (
        read_certificates(files[f"{name}.crt"])[0] for name in ("ca", "wrong", "revoked")
    )
    for name in ("wrong", "wrong-ca", "revoked"):
        check_key_pair(files[f"{name}.crt"], files[f"{name}.key"])
    with pytest.raises(TlsError, match="expired"):
        check_key_pair(files["expired.crt"], files["expired.key"])
    assert wrong.issuer == ca.subject
    with pytest.raises(InvalidSignature):
        wrong.verify_directly_issued_by(ca)
    revoked.verify_directly_issued_by(ca)
    serial = revoked.serial_number
    for file in ("crl.pem", "crl.der"):
        revocations = read_crl(files[file])
        assert revocations.get_revoked_certificate_by_serial_number(serial) is not None
        assert len(list(revocations)) == 1

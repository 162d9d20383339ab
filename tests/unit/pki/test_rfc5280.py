"""Certificates and revocation lists follow RFC 5280 in every state of a rotation."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import CertificateAuthority
from rusd.pki.directory import PkiDirectory
from rusd.tls.pem import find_blocks
from tests.unit.pki.test_state import YEAR_S, contents, new_record, set_up


def extension(signed, kind):
    found = signed.extensions.get_extension_for_class(kind)
    assert found.critical == (kind in (x509.BasicConstraints, x509.KeyUsage))
    return found.value


def check_certificate(certificate: x509.Certificate, issuer: x509.Certificate) -> None:
    """Checks the rules of sections 4.1.2.2 and 4.2.1."""
    certificate.verify_directly_issued_by(issuer)
    assert 0 < certificate.serial_number < 1 << 159
    assert extension(certificate, x509.SubjectKeyIdentifier).digest
    is_ca = extension(certificate, x509.BasicConstraints).ca
    usage = extension(certificate, x509.KeyUsage)
    assert usage.key_cert_sign == usage.crl_sign == is_ca
    if certificate != issuer:
        named = extension(certificate, x509.AuthorityKeyIdentifier).key_identifier
        assert named == extension(issuer, x509.SubjectKeyIdentifier).digest


def check_crl(crl: x509.CertificateRevocationList, issuer: x509.Certificate) -> None:
    """Checks the rules of sections 5.1.2.5, 5.2.1 and 5.2.3."""
    assert crl.is_signature_valid(issuer.public_key())
    assert crl.next_update_utc > crl.last_update_utc
    named = extension(crl, x509.AuthorityKeyIdentifier).key_identifier
    assert named == extension(issuer, x509.SubjectKeyIdentifier).digest
    assert 0 <= extension(crl, x509.CRLNumber).crl_number < 1 << 159


def read_crls(path: Path) -> list[x509.CertificateRevocationList]:
    return [x509.load_pem_x509_crl(each) for each in find_blocks(path.read_bytes(), "X509 CRL")]


def check_files(path: Path, state: pb.State) -> None:
    for port, stems in (("client", ("client-ca", "server", "root")), ("peer", ("peer-ca", "peer"))):
        cas = (pki.decode(each.certificate) for each in pki.authorities(state, port))
        issuers = {each.subject: each for each in cas}
        for stem in stems:
            for certificate in pki.decode_all((path / f"{stem}.crt").read_text()):
                check_certificate(certificate, issuers[certificate.issuer])
        crls = read_crls(path / f"{port}.crl")
        assert len(crls) == len(pki.trusted(state, port))
        for crl in crls:
            check_crl(crl, issuers[crl.issuer])


def two_rotations(state: pb.State) -> Iterator[pb.State]:
    yield state
    for _ in range(2):
        yield (state := pki.with_new_generation(state))
        yield (state := pki.with_previous_retired(state))


def test_files_conform_in_every_state_of_a_rotation(tmp_path: Path) -> None:
    for state in two_rotations(pki.create_state(YEAR_S)):
        set_up(tmp_path, state)
        check_files(tmp_path, state)


def test_crl_of_0_4_0_is_replaced_once(tmp_path: Path) -> None:
    state = pki.create_state(YEAR_S)
    directory = set_up(tmp_path, state)
    (crl,) = read_crls(tmp_path / "client.crl")
    old = x509.CertificateRevocationListBuilder(
        crl.issuer, crl.last_update_utc, crl.next_update_utc
    ).sign(pki.signer(state, "client").credential.key, SHA256())
    (tmp_path / "client.crl").write_bytes(old.public_bytes(Encoding.PEM))
    directory.refresh(directory.load(), "m1", ["10.0.0.11"])
    check_files(tmp_path, state)
    repaired = contents(tmp_path)
    directory.refresh(directory.load(), "m1", ["10.0.0.11"])
    assert contents(tmp_path) == repaired


def test_crl_number_grows_although_the_clock_is_set_back(tmp_path: Path) -> None:
    state = pki.create_state(YEAR_S)
    set_up(tmp_path, state)
    (before,) = read_crls(tmp_path / "client.crl")
    record = new_record(state)
    record.is_revoked = True
    earlier = before.last_update_utc.timestamp() + 60
    directory = PkiDirectory(tmp_path, lambda: earlier)
    directory.refresh(pki.with_records(state, record), "m1", ["10.0.0.11"])
    (after,) = read_crls(tmp_path / "client.crl")
    numbers = [extension(each, x509.CRLNumber).crl_number for each in (before, after)]
    assert numbers[0] < numbers[1]


def as_from_0_4_0(cross: x509.Certificate, issuer: CertificateAuthority) -> x509.Certificate:
    """Returns a cross certificate without its authority key identifier."""
    kept = [x for x in cross.extensions if not isinstance(x.value, x509.AuthorityKeyIdentifier)]
    validity = cross.not_valid_before_utc, cross.not_valid_after_utc
    return x509.CertificateBuilder(
        cross.issuer, cross.subject, cross.public_key(), cross.serial_number, *validity, kept
    ).sign(issuer.credential.key, SHA256())


def test_chains_are_valid_in_a_rotation_that_0_4_0_has_begun() -> None:
    state = pki.with_new_generation(pki.create_state(3600))
    previous, last = pki.trusted(state, "client")
    issuer = pki.load(previous)
    last.cross_certificate = pki.encode(as_from_0_4_0(pki.decode(last.cross_certificate), issuer))
    leaf = pki.load(last).issue("leaf").certificate
    for chain in pki.chain(state, "client", leaf), pki.server_chain(state, leaf):
        check_certificate(pki.decode_all(chain)[1], issuer.credential.certificate)


def test_cross_certificate_of_0_4_0_is_repaired_with_the_same_bytes_each_time() -> None:
    previous = CertificateAuthority.create("previous")
    cross = previous.cross_sign(CertificateAuthority.create("new"))
    assert previous.with_key_identifier(cross) == cross
    old = as_from_0_4_0(cross, previous)
    with pytest.raises(x509.ExtensionNotFound):
        check_certificate(old, previous.credential.certificate)
    repaired = previous.with_key_identifier(old)
    check_certificate(repaired, previous.credential.certificate)
    assert repaired.public_key() == old.public_key()
    assert repaired.not_valid_after_utc == old.not_valid_after_utc
    assert repaired.serial_number != old.serial_number
    assert repaired == previous.with_key_identifier(old)

"""A certificate authority (CA), which issues and revokes certificates.

New keys are ECDSA P-256, because signing is fast. Their files are readable only by their owner.
Certificates and revocation lists follow RFC 5280, which Python 3.13 and later enforce by default.
"""

import datetime
import ipaddress
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rusd.runtime.files import atomic_output_file

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
"""The names and addresses of a member on this machine."""

VALIDITY_DAYS = 365
"""The default lifetime of a certificate that a CA issues."""

_PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
_PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey
_DAY = datetime.timedelta(days=1)
_CLOCK_SKEW = datetime.timedelta(hours=1)
"""Certificates are backdated by this much, to tolerate clock skew."""


@dataclass(frozen=True, slots=True)
class Credential:
    """A certificate with its private key."""

    certificate: x509.Certificate
    key: _PrivateKey

    @classmethod
    def read(cls, directory: Path, name: str) -> Self:
        """Loads `name`.key from `directory`, and its certificate from `name`.crt.

        Of several certificates for the key, it takes the last to expire. Raises OSError and
        ValueError.
        """
        certificates = x509.load_pem_x509_certificates((directory / f"{name}.crt").read_bytes())
        try:
            key = decode_key((directory / f"{name}.key").read_bytes())
        except ValueError as error:
            raise ValueError(f"{name}.key {error}") from None
        matching = [each for each in certificates if each.public_key() == key.public_key()]
        if not matching:
            raise ValueError(f"{name}.key does not match {name}.crt")
        return cls(max(matching, key=lambda each: each.not_valid_after_utc), key)

    @property
    def certificate_pem(self) -> bytes:
        """The certificate in PEM format."""
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        """The unencrypted private key in PEM format."""
        return encode_key(self.key)

    def write(self, directory: Path, name: str) -> tuple[Path, Path]:
        """Writes `name`.crt and `name`.key into `directory`, and returns both paths."""
        certificate = directory / f"{name}.crt"
        key = directory / f"{name}.key"
        write_file(key, self.key_pem, 0o600)
        write_file(certificate, self.certificate_pem, 0o644)
        return certificate, key


@dataclass(slots=True)
class CertificateAuthority:
    """A certificate authority that issues and revokes certificates."""

    credential: Credential
    revoked_serials: list[int] = field(default_factory=list)
    """Serial numbers of the revoked certificates."""
    now: float | None = None
    """The Unix time with which the CA dates what it signs; None for the system's clock."""

    @classmethod
    def create(cls, name: str, days: float = 3650, now: float | None = None) -> Self:
        """Creates a root CA with a self-signed certificate."""
        key = generate_key()
        subject = _distinguished_name(name)
        builder = _ca_builder(subject, subject, key.public_key(), _date(now), days)
        return cls(Credential(builder.sign(key, SHA256()), key), now=now)

    def create_intermediate(self, name: str, days: float = 3650) -> "CertificateAuthority":
        """Creates an intermediate CA, signed by this one."""
        other = CertificateAuthority.create(name)
        return CertificateAuthority(Credential(self.cross_sign(other, days), other.credential.key))

    def cross_sign(self, other: "CertificateAuthority", days: float = 3650) -> x509.Certificate:
        """Returns a certificate through which a client of this CA also trusts `other`."""
        issuer = self.credential
        names = other.credential.certificate.subject, issuer.certificate.subject
        return (
            _ca_builder(*names, other.credential.key.public_key(), _date(self.now), days)
            .add_extension(_key_identifier(issuer), critical=False)
            .sign(issuer.key, SHA256())
        )

    def with_key_identifier(self, cross: x509.Certificate) -> x509.Certificate:
        """Returns a cross certificate of this CA with the authority key identifier that 0.4.0 left
        out. Every call gives the same bytes, so the result need not be stored.
        """
        with suppress(x509.ExtensionNotFound):
            cross.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
            return cross
        builder = x509.CertificateBuilder(
            issuer_name=cross.issuer,
            subject_name=cross.subject,
            public_key=cross.public_key(),
            # Firefox rejects two different certificates with the same issuer and serial number.
            serial_number=cross.serial_number ^ 1,
            not_valid_before=cross.not_valid_before_utc,
            not_valid_after=cross.not_valid_after_utc,
            extensions=list(cross.extensions),
        ).add_extension(_key_identifier(self.credential), critical=False)
        return builder.sign(self.credential.key, SHA256(), ecdsa_deterministic=True)

    def issue(
        self,
        common_name: str,
        hosts: Sequence[str] = (),
        *,
        days: float = VALIDITY_DAYS,
        server: bool = True,
        client: bool = True,
        any_usage: bool = False,
    ) -> Credential:
        """Issues a certificate for `hosts` (DNS names and IP addresses) that is valid for `days`.

        With negative `days`, it expired that long ago, after being valid for one day. `server`,
        `client` and `any_usage` select its extended key usages.
        """
        key = generate_key()
        usages = {"server": server, "client": client, "any_usage": any_usage}
        return Credential(self.sign(key.public_key(), common_name, hosts, days=days, **usages), key)

    def sign(
        self,
        key: _PublicKey,
        common_name: str,
        hosts: Sequence[str] = (),
        *,
        days: float,
        server: bool,
        client: bool = True,
        any_usage: bool = False,
        serial: int = 0,
    ) -> x509.Certificate:
        """Like `issue`, for a key whose private half stays with its owner. Without a `serial`, the
        serial number is random.
        """
        usages = [ExtendedKeyUsageOID.SERVER_AUTH] * server
        usages += [ExtendedKeyUsageOID.CLIENT_AUTH] * client
        usages += [ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE] * any_usage
        authority = self.credential
        names = _distinguished_name(common_name), authority.certificate.subject
        builder = (
            _certificate_builder(*names, key, _date(self.now), days, serial)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(_key_identifier(authority), critical=False)
        )
        if hosts:
            alternatives = x509.SubjectAlternativeName(map(_general_name, hosts))
            builder = builder.add_extension(alternatives, critical=False)
        return builder.sign(authority.key, SHA256())

    def revoke(self, credential: Credential) -> None:
        """Adds a certificate to the revocation list."""
        self.revoked_serials.append(credential.certificate.serial_number)

    def build_crl(
        self, encoding: Encoding = Encoding.PEM, days: float = 30, previous_number: int = 0
    ) -> bytes:
        """Returns a signed certificate revocation list (CRL) that is valid for `days`.

        Its number is the Unix time in microseconds, because every member signs lists of the same
        CA, and they share no counter. It exceeds `previous_number` even if the clock was set back.
        """
        now = _date(self.now)
        number = max(int(now.timestamp() * 1e6), previous_number + 1)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.credential.certificate.subject)
            .last_update(now - _CLOCK_SKEW)
            .next_update(now + days * _DAY)
            .add_extension(_key_identifier(self.credential), critical=False)
            .add_extension(x509.CRLNumber(number), critical=False)
        )
        for serial in self.revoked_serials:
            builder = builder.add_revoked_certificate(
                x509.RevokedCertificateBuilder()
                .serial_number(serial)
                .revocation_date(now - _CLOCK_SKEW)
                .build()
            )
        return builder.sign(self.credential.key, SHA256()).public_bytes(encoding)


def generate_key() -> ec.EllipticCurvePrivateKey:
    """Returns a new private key."""
    return ec.generate_private_key(ec.SECP256R1())


def encode_key(key: _PrivateKey) -> bytes:
    """Returns an unencrypted private key in PEM format, as PKCS #8. Java reads no other kind."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def decode_key(pem: bytes) -> _PrivateKey:
    """Returns the key in a result of `encode_key`. Raises ValueError."""
    try:
        key = load_pem_private_key(pem, None)
    except (TypeError, ValueError):
        raise ValueError("is not an unencrypted key in PEM format") from None
    if not isinstance(key, _PrivateKey):
        raise ValueError("is neither an ECDSA key nor an RSA key")
    return key


def write_file(path: Path, content: bytes, mode: int) -> None:
    """Replaces a file atomically and durably. Raises OSError."""
    with atomic_output_file(path, mode=mode) as file:
        file.write(content)


def _key_identifier(authority: Credential) -> x509.AuthorityKeyIdentifier:
    """Returns the identifier that a CA gave its key. OpenSSL rejects any other."""
    try:
        own = authority.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)


def _distinguished_name(common_name: str) -> x509.Name:
    organization = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "rusd")
    if not common_name:
        return x509.Name([organization])
    return x509.Name([organization, x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _date(now: float | None) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(time.time() if now is None else now, datetime.UTC)


def _certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: _PublicKey,
    now: datetime.datetime,
    days: float,
    serial: int = 0,
) -> x509.CertificateBuilder:
    expires_at = now + days * _DAY
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(min(now - _CLOCK_SKEW, expires_at - _DAY))
        .not_valid_after(expires_at)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _ca_builder(
    subject: x509.Name, issuer: x509.Name, key: _PublicKey, now: datetime.datetime, days: float
) -> x509.CertificateBuilder:
    return (
        _certificate_builder(subject, issuer, key, now, days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )

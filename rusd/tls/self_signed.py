"""Generates self-signed certificates for `--auto-tls` and `--peer-auto-tls`.

They are stored at the same paths as etcd's. They provide encryption, but prove no identity.
"""

import datetime
import ipaddress
import os
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rusd.runtime import syscalls
from rusd.runtime.log import Logger
from rusd.tls.config import Settings
from rusd.tls.errors import TlsError
from rusd.tls.reload import check_pair


def self_signed(
    settings: Settings, data_dir: Path, hosts: Iterable[str], years: int, log: Logger
) -> Settings:
    """Returns `settings` with the stored self-signed certificate, generating one if none is usable.

    A new certificate is valid for `hosts` and for `years` years. Raises TlsError.
    """
    folder = data_dir.absolute() / "fixtures" / settings.side
    certificate, key = folder / "cert.pem", folder / "key.pem"
    if not _is_usable(certificate, key, log):
        try:
            _make(folder, certificate, key, hosts, years, log)
        except OSError as error:
            raise TlsError(f"cannot write a self-signed certificate: {error}") from None
        except (ValueError, OverflowError) as error:
            raise TlsError(f"cannot generate a self-signed certificate: {error}") from None
    return settings.with_self_signed(str(certificate), str(key))


def _is_usable(certificate: Path, key: Path, log: Logger) -> bool:
    if not (certificate.exists() and key.exists()):
        return False
    try:
        check_pair(str(certificate), str(key))
    except TlsError as error:
        log.warn(
            "the stored self-signed certificate is unusable; generating a new one", error=error
        )
        return False
    return True


def _make(
    folder: Path, certificate: Path, key: Path, hosts: Iterable[str], years: int, log: Logger
) -> None:
    now = datetime.datetime.now(datetime.UTC)
    until = now + datetime.timedelta(days=365 * years)
    log.warn(
        "automatically generate certificates",
        **{"certificate-validity-bound-not-after": f"{until:%Y-%m-%dT%H:%M:%SZ}"},
    )
    private = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "etcd")])
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    signed = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([*map(_name, dict.fromkeys(hosts))]), False)
        .sign(private, SHA256())
    )
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Write the key first: if the certificate is missing at the next start, both are generated
    # again.
    certificate.unlink(missing_ok=True)
    pem = private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    _write(key, pem, 0o600)
    log.info("created key file", path=str(key))
    _write(certificate, signed.public_bytes(Encoding.PEM), 0o644)
    log.info("created cert file", path=str(certificate))


def _write(path: Path, content: bytes, mode: int) -> None:
    """Writes a file atomically, through a synced temporary file and a rename."""
    part = path.with_suffix(".part")
    part.unlink(missing_ok=True)
    descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        syscalls.sync(descriptor)
    part.rename(path)


def _name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)

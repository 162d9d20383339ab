"""Creates and renews the certificates in a directory, whose files README.md describes.

A running cluster may trust the directory's CA, so `ca.crt` and `ca.key` are never replaced.
"""

import datetime
import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
from cryptography import x509
from cryptography.x509.oid import NameOID

from rusd.pki.authority import LOCAL_HOSTS, VALIDITY_DAYS, CertificateAuthority, Credential
from rusd.runtime.files import exists, list_directory
from rusd.tls.chain import CERTIFICATE_PARSE_ERRORS
from rusd.tls.errors import TlsError
from rusd.tls.reload import read_certificates

CA_NAME = "rusd lab CA"
_MEMBER_COMMON_NAMES = {"server": "rusd server", "peer": "rusd peer"}
_NEW_CA_ADVICE = "create a new CA in an empty directory (docs/security/tls.md#replace-your-ca)"


def write_certificates(
    directory: Path, hosts: Sequence[str] = (), users: Sequence[str] = ()
) -> CertificateAuthority:
    """Issues all certificates in `directory`, and returns its CA, which the first call creates.

    `hosts` and `users` are added to those of the existing certificates. Raises ClickException. If
    the CA or an existing certificate is unusable, no file has changed.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with _locked(directory):
            names = _certificate_names(directory, users)
            files = {f"{name}.{suffix}" for name in ("ca", *names) for suffix in ("crt", "key")}
            if files.isdisjoint(file.name for file in list_directory(directory)):
                CertificateAuthority.create(CA_NAME).credential.write(directory, "ca")
            authority = _read_authority(directory)
            days = _validity_days(authority)
            issued = {
                name: _issue(authority, directory / f"{name}.crt", common_name, hosts, days)
                for name, common_name in names.items()
            }
            for name, credential in issued.items():
                credential.write(directory, name)
    except (OSError, TlsError, *CERTIFICATE_PARSE_ERRORS) as error:
        raise click.ClickException(f"cannot issue certificates in {directory}: {error}") from None
    return authority


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Excludes other runs, which could otherwise each create a CA."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _certificate_names(directory: Path, users: Sequence[str]) -> dict[str, str]:
    """Returns the file stem and the default common name of each certificate to issue.

    `client` is last, so that its existence shows that a run has completed.
    """
    existing = [file.stem.removeprefix("user-") for file in list_directory(directory, "user-*.crt")]
    user_names = {f"user-{user}": user for user in ("root", *existing, *users)}
    return {**_MEMBER_COMMON_NAMES, **user_names, "client": ""}


def _read_authority(directory: Path) -> CertificateAuthority:
    try:
        credential = Credential.read(directory, "ca")
        if not _is_root_ca(credential.certificate):
            raise ValueError("ca.crt is not the certificate of a root CA")
    except (OSError, *CERTIFICATE_PARSE_ERRORS) as error:
        raise ValueError(
            f"its CA is unusable: {error}. Restore ca.crt and ca.key, or {_NEW_CA_ADVICE}"
        ) from None
    return CertificateAuthority(credential)


def _is_root_ca(certificate: x509.Certificate) -> bool:
    try:
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    except x509.ExtensionNotFound:
        return False
    return constraints.value.ca and certificate.issuer == certificate.subject


def _validity_days(authority: CertificateAuthority) -> float:
    """Returns the lifetime of a new certificate, which is of no use after its CA has expired."""
    expires_at = authority.credential.certificate.not_valid_after_utc
    days = (expires_at - datetime.datetime.now(datetime.UTC)) / datetime.timedelta(days=1)
    if days <= 0:
        raise ValueError(f"its CA expired on {expires_at:%Y-%m-%d}; {_NEW_CA_ADVICE}")
    if days < VALIDITY_DAYS:
        click.echo(
            f"Warning: the CA expires on {expires_at:%Y-%m-%d}, and so do the new certificates. "
            f"Before then, {_NEW_CA_ADVICE}.",
            err=True,
        )
    return min(days, VALIDITY_DAYS)


def _issue(
    authority: CertificateAuthority, file: Path, common_name: str, hosts: Sequence[str], days: float
) -> Credential:
    """Issues the certificate for `file`. If that exists, its common name and hosts are kept."""
    is_member = file.stem in _MEMBER_COMMON_NAMES
    all_hosts = [*LOCAL_HOSTS, *hosts] if is_member else []
    if exists(file):
        previous = read_certificates(str(file))[0]
        common_names = previous.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        common_name = str(common_names[-1].value) if common_names else ""
        all_hosts += _hosts(previous)
    return authority.issue(common_name, list(dict.fromkeys(all_hosts)), days=days, server=is_member)


def _hosts(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]

"""Loads certificates, keys and revocation lists, and reloads them when their files change."""

import datetime
import os
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)

from rusd.runtime.log import Logger
from rusd.tls.errors import ExpiredError, TlsError

T = TypeVar("T")
_Stamp = tuple[int, int, int, int] | None


class Reloaded(Generic[T]):
    """Caches an object built from files, and rebuilds it in `get` when one of them has changed.

    If the new contents are unusable, the previous object stays in use and the error is logged once.
    """

    def __init__(
        self,
        make: Callable[[], T],
        files: Sequence[str],
        log: Logger,
        make_expired: Callable[[], T] | None = None,
    ) -> None:
        """Builds the first object, and raises any TlsError from `build`.

        If a certificate has already expired, `build_expired` is used instead when it is given, so
        that the member still serves clients that do not verify it.
        """
        self._make, self._files, self._log = make, files, log
        self._stamps = self._look()
        try:
            self._made = make()
        except ExpiredError as error:
            if make_expired is None:
                raise
            log.warn("starting with an expired certificate until its file is renewed", error=error)
            self._made = make_expired()

    def get(self) -> T:
        """Returns the object built from the latest usable contents of the files."""
        stamps = self._look()
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._made = self._make()
                self._log.info("loaded changed TLS files", files=list(self._files))
            except TlsError as error:
                self._log.error(
                    "failed to reload changed TLS files; keeping the previous contents",
                    files=list(self._files),
                    error=error,
                )
        return self._made

    def _look(self) -> list[_Stamp]:
        return [_stamp(file) for file in self._files]


def _stamp(file: str) -> _Stamp:
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


def read(file: str) -> bytes:
    """Returns a file's contents. Raises TlsError, naming the file, if it cannot be read."""
    try:
        with open(file, "rb") as opened:
            return opened.read()
    except OSError as error:
        raise TlsError(f"open {file}: {(error.strerror or str(error)).lower()}") from None


def read_certificates(file: str) -> list[x509.Certificate]:
    """Returns all certificates in a PEM file. Raises TlsError if there are none."""
    content = read(file)
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        raise TlsError(f"{file}: tls: failed to find any certificate in PEM") from None


def check_pair(cert_file: str, key_file: str) -> None:
    """Checks that the files hold a certificate and its private key.

    Raises TlsError if they do not, and CertificateExpiredError if the certificate has expired.
    """
    certificate = read_certificates(cert_file)[0]
    content = read(key_file)
    try:
        key = load_pem_private_key(content, None)
    except TypeError:
        raise TlsError(f"{key_file}: the private key is encrypted") from None
    except (ValueError, UnsupportedAlgorithm):
        raise TlsError(f"{key_file}: tls: failed to find a private key in PEM") from None
    form = Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    if key.public_key().public_bytes(*form) != certificate.public_key().public_bytes(*form):
        raise TlsError(f"{cert_file}, {key_file}: tls: private key does not match public key")
    until = certificate.not_valid_after_utc
    if until < datetime.datetime.now(datetime.UTC):
        raise ExpiredError(
            f"{cert_file}: the certificate has expired, on {until:%Y-%m-%dT%H:%M:%SZ}"
        )


def read_revocations(file: str) -> x509.CertificateRevocationList:
    """Loads a certificate revocation list (CRL) from a PEM or DER file. Raises TlsError."""
    content = read(file)
    try:
        if b"-----BEGIN" in content:
            return x509.load_pem_x509_crl(content)
        return x509.load_der_x509_crl(content)
    except ValueError as error:
        raise TlsError(f"{file}: not a certificate revocation list: {error}") from None

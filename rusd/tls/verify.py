"""Applies etcd's certificate checks after a TLS handshake: key usage, allowed names, source address
and revocation.
"""

import asyncio
import datetime
import ipaddress
import socket
import ssl
import sys
from collections.abc import Sequence
from typing import Any, cast

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rusd.runtime.log import Logger
from rusd.tls.config import TlsConfig
from rusd.tls.key_usage import allows_usage
from rusd.tls.reload import FileReloader, read_crl

_DNS_TIMEOUT_S = 5.0
_ENCODING_DER = 2  # ENCODING_DER in Python's module _ssl


class CertificateRejectedError(OSError):
    """The remote certificate was rejected. The message gives the reason."""


class PeerCertVerifier:
    """Checks the certificate of the remote side of a TLS connection, client or peer, after OpenSSL
    has verified it: key usage, allowed names, source address and revocation.
    """

    def __init__(self, settings: TlsConfig, log: Logger) -> None:
        """Loads the certificate revocation list, if `settings` names one. Raises TlsError if the
        file cannot be read.
        """
        self._settings = settings
        self._crl: FileReloader[x509.CertificateRevocationList] | None = None
        if settings.crl_file:
            file = settings.crl_file
            self._crl = FileReloader(lambda: read_crl(file), [file], log)

    @property
    def requires_address_check(self) -> bool:
        """Whether the certificate of an inbound connection must also match its source IP address
        (see `check_address`).
        """
        return self._settings.verify_client_address and self._settings.requires_client_certificate

    def check_inbound(self, connection: ssl.SSLObject) -> None:
        """Checks an inbound certificate's expiry, key usage, names and revocation status.

        Raises CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is not None:
            _check_not_expired(certificate)
            _check_usage(connection, ExtendedKeyUsageOID.CLIENT_AUTH)
            self._check_names(certificate)
            self._check_revoked(connection)

    async def check_address(self, connection: ssl.SSLObject, address: str) -> None:
        """Checks that an inbound certificate matches the source IP address. Raises
        CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is not None:
            await _check_address(certificate, address)

    def check_outbound(self, connection: ssl.SSLObject) -> None:
        """Checks the key usage and names of a dialed server's certificate, as etcd does.

        Raises CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is not None:
            if not self._settings.self_signed:
                _check_usage(connection, ExtendedKeyUsageOID.SERVER_AUTH)
            self._check_names(certificate)

    def _check_names(self, certificate: x509.Certificate) -> None:
        names = self._settings.allowed_common_names
        hostnames = self._settings.allowed_hostnames
        if (names and _common_name(certificate) not in names) or (
            hostnames and not any(matches_host(certificate, name) for name in hostnames)
        ):
            raise CertificateRejectedError("client certificate authentication failed")

    def _check_revoked(self, connection: ssl.SSLObject) -> None:
        if self._crl is None:
            return
        revocations = self._crl.get()
        for certificate in _peer_chain(connection, "unverified"):
            serial = certificate.serial_number
            if revocations.get_revoked_certificate_by_serial_number(serial) is not None:
                raise CertificateRejectedError(f"transport: certificate serial {serial:x} revoked")


def _peer_certificate(connection: ssl.SSLObject) -> x509.Certificate | None:
    der = connection.getpeercert(binary_form=True)
    return None if der is None else x509.load_der_x509_certificate(der)


def _check_not_expired(certificate: x509.Certificate) -> None:
    """Raises CertificateRejectedError if the certificate has expired. Only resumed TLS sessions
    need this check, because OpenSSL does it in a full handshake.
    """
    if certificate.not_valid_after_utc < datetime.datetime.now(datetime.UTC):
        raise CertificateRejectedError("tls: failed to verify certificate: certificate has expired")


def _check_usage(connection: ssl.SSLObject, usage: x509.ObjectIdentifier) -> None:
    chain = _peer_chain(connection, "verified") or _peer_chain(connection, "unverified")
    if not allows_usage(chain, usage):
        raise CertificateRejectedError(
            "tls: failed to verify certificate: unsuitable certificate purpose"
        )


def _common_name(certificate: x509.Certificate) -> str:
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""


def _peer_chain(connection: ssl.SSLObject, which: str) -> list[x509.Certificate]:
    """Returns the remote certificate chain, leaf first.

    `which` is "unverified" for the chain as it was sent, or "verified" for the chain up to the
    trusted CA.
    """
    if sys.version_info >= (3, 13):
        chain = getattr(connection, f"get_{which}_chain")()
    else:
        inner = cast(Any, connection)._sslobj
        chain = getattr(inner, f"get_{which}_chain")()
        chain = [each.public_bytes(_ENCODING_DER) for each in chain or ()]
    return [x509.load_der_x509_certificate(each) for each in chain]


def matches_host(certificate: x509.Certificate, host: str) -> bool:
    """Returns whether a certificate's subject alternative names match a hostname or IP address (RFC
    6125).
    """
    names, addresses = _subject_alt_names(certificate)
    try:
        return ipaddress.ip_address(host.strip("[]")) in addresses
    except ValueError:
        return any(_matches_dns_pattern(name, host) for name in names)


def _subject_alt_names(
    certificate: x509.Certificate,
) -> tuple[list[str], list[ipaddress.IPv4Address | ipaddress.IPv6Address]]:
    try:
        value = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return [], []
    addresses = value.get_values_for_type(x509.IPAddress)
    return value.get_values_for_type(x509.DNSName), [
        each
        for each in addresses
        if isinstance(each, ipaddress.IPv4Address | ipaddress.IPv6Address)
    ]


def _matches_dns_pattern(pattern: str, host: str) -> bool:
    """Returns whether `host` matches a DNS name pattern. A wildcard matches only the whole first
    label.
    """
    wanted = host.lower().removesuffix(".").split(".")
    given = pattern.lower().removesuffix(".").split(".")
    if len(wanted) != len(given) or "" in wanted:
        return False
    if given[0] == "*" and len(given) > 1:
        return wanted[1:] == given[1:]
    return wanted == given


async def _check_address(certificate: x509.Certificate, address: str) -> None:
    """Raises CertificateRejectedError if the certificate has subject alternative names and none
    matches `address`.
    """
    names, addresses = _subject_alt_names(certificate)
    if not names and not addresses:
        return
    try:
        if ipaddress.ip_address(address) in addresses:
            return
    except ValueError:
        raise CertificateRejectedError(f'tls: "{address}" is not an IP address') from None
    if not names:
        valid_for = ", ".join(map(str, addresses))
        raise CertificateRejectedError(f"x509: certificate is valid for {valid_for}, not {address}")
    try:
        async with asyncio.timeout(_DNS_TIMEOUT_S):
            found = await _address_matches_names(address, names)
    except TimeoutError:
        found = False
    if not found:
        quoted = " ".join(f'"{name}"' for name in names)
        raise CertificateRejectedError(
            f'tls: "{address}" does not match any of DNSNames [{quoted}]'
        )


async def _address_matches_names(address: str, names: Sequence[str]) -> bool:
    """Returns whether `address` reverse-resolves to one of `names`, or one of `names` resolves to
    it.
    """
    loop = asyncio.get_running_loop()
    try:
        host, _ = await loop.getnameinfo((address, 0), socket.NI_NAMEREQD)
    except OSError:
        host = ""
    reverse_name = host.removesuffix(".")
    if reverse_name and any(
        reverse_name.endswith(name[1:]) if name.startswith("*.") else reverse_name == name
        for name in names
    ):
        return True
    wanted = ipaddress.ip_address(address)
    for name in names:
        if name.startswith("*."):
            continue
        try:
            found = await loop.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            continue
        if any(ipaddress.ip_address(host) == wanted for *_, (host, *_) in found):
            return True
    return False

"""Applies etcd's certificate checks after a TLS handshake: key usage, allowed names, source address
and revocation.
"""

import asyncio
import datetime
import ssl
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rusd.runtime.log import Logger
from rusd.runtime.resolver import LookupResult, look_up_address, look_up_host, parse_ip_address
from rusd.tls.config import TlsConfig
from rusd.tls.host_names import describe_mismatch, is_valid_for
from rusd.tls.key_usage import allows_usage
from rusd.tls.reload import CERTIFICATE_PARSE_ERRORS, FileReloader, read_crl
from rusd.tls.trust_store import TrustStore, find_extension

_DNS_TIMEOUT_S = 5.0
"""How long an inbound peer connection waits for the DNS lookups that check its address. A slower
lookup continues, and its result serves the peer's next attempt.
"""
# The verified chain of a TLS 1.2 client is kept for when it resumes its session. This many chains
# are kept, which is the size of OpenSSL's session cache.
_MAX_SESSIONS = 20 * 1024
# This is ENCODING_DER of Python's private module `_ssl`, which `peer_chain` needs before 3.13.
_ENCODING_DER = 2


class CertificateRejectedError(OSError):
    """The remote certificate was rejected. The message gives the reason."""


@contextmanager
def _rejecting_malformed() -> Iterator[None]:
    try:
        yield
    except CERTIFICATE_PARSE_ERRORS as error:
        raise CertificateRejectedError(f"x509: malformed certificate: {error}") from None


class PeerCertVerifier:
    """Checks the certificate of the remote side of a TLS connection, client or peer, after OpenSSL
    has verified it: key usage, allowed names, source address and revocation.
    """

    def __init__(self, settings: TlsConfig, log: Logger) -> None:
        """Loads the certificate revocation list, if `settings` names one. Raises TlsError if the
        file cannot be read.
        """
        self._settings = settings
        self.trust = TrustStore(settings, log)
        self._resumable_chains: dict[x509.Certificate, list[x509.Certificate]] = {}
        """The verified chains of recent TLS 1.2 clients, by their leaf."""
        self.crl: FileReloader[x509.CertificateRevocationList] | None = None
        if settings.crl_file:
            file = settings.crl_file
            self.crl = FileReloader(lambda: read_crl(file), [file], log)

    @property
    def requires_address_check(self) -> bool:
        """Whether the certificate of an inbound connection must also match its source IP address
        (see `check_address`).
        """
        return self._settings.verify_client_address and self._settings.requires_client_certificate

    @_rejecting_malformed()
    def check_inbound(self, connection: ssl.SSLObject) -> None:
        """Checks an inbound certificate's expiry, key usage, names and revocation status.

        Raises CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is not None:
            chain = self._client_chain(connection, certificate)
            for each in chain:
                _check_not_expired(each)
            self._check_chain(chain, ExtendedKeyUsageOID.CLIENT_AUTH)
            self._check_names(certificate)
            self._check_revoked(connection)

    async def check_address(self, connection: ssl.SSLObject, address: str) -> None:
        """Checks that an inbound certificate matches the source IP address. Raises
        CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is not None:
            await _check_address(certificate, address)

    @_rejecting_malformed()
    def check_outbound(self, connection: ssl.SSLObject, host: str) -> None:
        """Checks that a dialed server's certificate is valid for `host`, which OpenSSL has not
        done, and its key usage and allowed names. Raises CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is None:
            raise CertificateRejectedError("tls: the server has sent no certificate")
        if not self._settings.self_signed:
            if not matches_host(certificate, host):
                names, addresses = _subject_alt_names(certificate)
                mismatch = describe_mismatch(host, names + addresses)
                raise CertificateRejectedError(f"tls: failed to verify certificate: {mismatch}")
            self._check_chain(peer_chain(connection, "verified"), ExtendedKeyUsageOID.SERVER_AUTH)
        self._check_names(certificate)

    def _client_chain(
        self, connection: ssl.SSLObject, leaf: x509.Certificate
    ) -> list[x509.Certificate]:
        """Returns the verified chain. OpenSSL has none for a resumed session, and lets a client
        resume even one that these checks have rejected.
        """
        chains = self._resumable_chains
        if connection.version() != "TLSv1.2":
            return peer_chain(connection, "verified")
        earlier = chains.pop(leaf, [])
        chains[leaf] = peer_chain(connection, "verified") or earlier
        if len(chains) > _MAX_SESSIONS:
            del chains[next(iter(chains))]
        return chains[leaf]

    def _check_chain(self, chain: list[x509.Certificate], usage: x509.ObjectIdentifier) -> None:
        if not allows_usage(chain, usage):
            raise CertificateRejectedError(
                "tls: failed to verify certificate: unsuitable certificate purpose"
            )
        if not chain or not self.trust.admits(chain):
            raise CertificateRejectedError(
                "tls: failed to verify certificate: its CA has expired, or is no longer trusted"
            )
        check_issuers(chain)

    def _check_names(self, certificate: x509.Certificate) -> None:
        names = self._settings.allowed_common_names
        hostnames = self._settings.allowed_hostnames
        if (names and _common_name(certificate) not in names) or (
            hostnames and not any(matches_host(certificate, name) for name in hostnames)
        ):
            raise CertificateRejectedError("client certificate authentication failed")

    def _check_revoked(self, connection: ssl.SSLObject) -> None:
        if self.crl is None:
            return
        revocations = self.crl.get()
        for certificate in peer_chain(connection, "unverified"):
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


def _common_name(certificate: x509.Certificate) -> str:
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[-1].value) if names else ""


def peer_chain(connection: ssl.SSLObject | ssl.SSLSocket, which: str) -> list[x509.Certificate]:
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


@_rejecting_malformed()
def check_issuers(chain: Sequence[x509.Certificate]) -> None:
    """Raises CertificateRejectedError for the verified chains that only Go rejects: a root is not
    marked as a CA, or a wildcard or a final dot evades a name that a CA excludes.
    """
    names, _ = _subject_alt_names(chain[0])
    for issuer in chain[1:]:
        is_ca = issuer.version is x509.Version.v1 or find_extension(issuer, x509.BasicConstraints)
        constraints = find_extension(issuer, x509.NameConstraints)
        subtrees = (constraints.excluded_subtrees or ()) if constraints else ()
        is_evaded = any(
            name.endswith(".") or is_valid_for(excluded.value, [name], ())
            for excluded in subtrees
            if isinstance(excluded, x509.DNSName)
            for name in names
        )
        if is_evaded or not is_ca:
            raise CertificateRejectedError(
                f"tls: failed to verify certificate: {issuer.subject.rfc4514_string()} is not "
                "authorized to sign it"
            )


def matches_host(certificate: x509.Certificate, host: str) -> bool:
    """Returns whether a certificate is valid for a host name or an IP address."""
    return is_valid_for(host, *_subject_alt_names(certificate))


def _subject_alt_names(certificate: x509.Certificate) -> tuple[list[str], list[str]]:
    """Returns a certificate's DNS names and IP addresses."""
    if (value := find_extension(certificate, x509.SubjectAlternativeName)) is None:
        return [], []
    addresses = value.get_values_for_type(x509.IPAddress)
    return value.get_values_for_type(x509.DNSName), list(map(str, addresses))


async def _check_address(certificate: x509.Certificate, address: str) -> None:
    """Raises CertificateRejectedError if the certificate has subject alternative names and none
    matches `address`.
    """
    names, addresses = _subject_alt_names(certificate)
    if not names and not addresses:
        return
    if parse_ip_address(address) is None:
        raise CertificateRejectedError(f'tls: "{address}" is not an IP address')
    if is_valid_for(address, (), addresses):
        return
    if not names:
        raise CertificateRejectedError(describe_mismatch(address, addresses))
    await _check_address_in_dns(address, names)


async def _check_address_in_dns(address: str, names: Sequence[str]) -> None:
    """Raises CertificateRejectedError unless one of `names` resolves to `address`, or `address` to
    one of them (etcd's `isHostInDNS`). All lookups run at once, and the first match ends the wait.
    """
    exact = [name for name in names if name.isascii() and not name.startswith("*.")]
    suffixes = tuple(name[1:] for name in names if name.startswith("*."))
    lookups = [look_up_address(address), *map(look_up_host, exact)]
    reverse, *forward = [asyncio.create_task(each.wait(_DNS_TIMEOUT_S)) for each in lookups]

    def matches(task: "asyncio.Task[LookupResult]") -> bool:
        records = task.result().records
        if task is reverse:
            return any(name in exact or name.endswith(suffixes) for name in records)
        return is_valid_for(address, (), records)

    pending = {reverse, *forward}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(map(matches, done)):
                return
    finally:
        for task in pending:
            task.cancel()
    results = [task.result() for task in (reverse, *forward)]
    failed = [each for each in results if not each.is_conclusive]
    verdict = "cannot be checked against" if failed else "does not match any of"
    quoted = " ".join(f'"{name}"' for name in names)
    raise CertificateRejectedError(
        f'tls: "{address}" {verdict} DNSNames [{quoted}] ({"; ".join(map(str, results))})'
    )

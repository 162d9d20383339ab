"""Applies etcd's certificate checks after a TLS handshake: key usage, allowed names, source address
and revocation.
"""

import asyncio
import datetime
import ssl
from collections.abc import Sequence

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from rusd.runtime.log import Logger
from rusd.runtime.resolver import LookupResult, look_up_address, look_up_host, parse_ip_address
from rusd.tls.chain import (
    RemoteChain,
    check_issuers,
    check_server,
    common_name,
    matches_host,
    rejecting_malformed,
    subject_alt_names,
)
from rusd.tls.config import TlsConfig
from rusd.tls.connections import OpenConnections
from rusd.tls.handshake_errors import CertificateRejectedError
from rusd.tls.host_names import describe_mismatch, is_valid_for
from rusd.tls.key_usage import allows_usage
from rusd.tls.reload import FileReloader
from rusd.tls.revocation import RevocationLists
from rusd.tls.trust_store import TrustStore

_DNS_TIMEOUT_S = 5.0
"""How long an inbound peer connection waits for the DNS lookups that check its address. A slower
lookup continues, and its result serves the peer's next attempt.
"""
# The verified chain of a TLS 1.2 client is kept for when it resumes its session. This many chains
# are kept, which is the size of OpenSSL's session cache.
_MAX_SESSIONS = 20 * 1024


class PeerCertVerifier:
    """Checks the certificate of the remote side of a TLS connection, client or peer, after OpenSSL
    has verified it: key usage, allowed names, source address and revocation.
    """

    def __init__(self, settings: TlsConfig, log: Logger) -> None:
        """Loads the certificate revocation list, if `settings` names one. Raises TlsError if the
        file cannot be read.
        """
        self.settings = settings
        self.trust = TrustStore(settings, log)
        self._resumable_chains: dict[x509.Certificate, RemoteChain] = {}
        """The verified chains of recent TLS 1.2 clients, by their leaf."""
        self.crl: FileReloader[RevocationLists] | None = None
        if settings.crl_file:
            file = settings.crl_file
            self.crl = FileReloader(lambda: RevocationLists(file), [file], log)
        self.connections = OpenConnections(settings.endpoint, self.trust, self.crl, log)

    @property
    def requires_address_check(self) -> bool:
        """Whether the certificate of an inbound connection must also match its source IP address
        (see `check_address`).
        """
        return self.settings.verify_client_address and self.settings.requires_client_certificate

    @rejecting_malformed()
    def check_inbound(self, connection: ssl.SSLObject) -> RemoteChain | None:
        """Checks an inbound certificate's expiry, key usage, names and revocation status, and
        returns its chain, or None without a certificate. Raises CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is None:
            return None
        chain = self._client_chain(connection, certificate)
        for each in chain.verified:
            _check_not_expired(each)
        self._check_chain(chain.verified, ExtendedKeyUsageOID.CLIENT_AUTH)
        check_issuers(chain.verified)
        self._check_names(certificate)
        self._check_revoked(chain)
        # The peer port lets such a caller learn that it was removed (`rusd.peers.inbound`).
        if self.settings.endpoint == "client" and (why := self.connections.key_status(chain).value):
            raise CertificateRejectedError(f"tls: failed to verify certificate: {why}")
        return chain

    async def check_address(self, connection: ssl.SSLObject, address: str) -> None:
        """Checks that an inbound certificate matches the source IP address. Raises
        CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is not None:
            await _check_address(certificate, address)

    @rejecting_malformed()
    def check_outbound(self, connection: ssl.SSLObject, host: str) -> RemoteChain:
        """Checks that a dialed server's certificate is valid for `host`, which OpenSSL has not
        done, and its key usage, allowed names and revocation status. Returns its chain. Raises
        CertificateRejectedError.
        """
        certificate = _peer_certificate(connection)
        if certificate is None:
            raise CertificateRejectedError("tls: the server has sent no certificate")
        chain = RemoteChain.of(connection)
        if self.settings.self_signed:
            chain = chain._replace(verified=())
        else:
            check_server(chain.verified, host)
            self._check_chain(chain.verified, ExtendedKeyUsageOID.SERVER_AUTH)
        self._check_names(certificate)
        # Safety: a peer needs no connection of its own. Over the one that this member has dialed,
        # a revoked peer would get the log and a vote.
        self._check_revoked(chain)
        return chain

    def _client_chain(self, connection: ssl.SSLObject, leaf: x509.Certificate) -> RemoteChain:
        """Returns the verified chain. OpenSSL has none for a resumed session, and lets a client
        resume even one that these checks have rejected.
        """
        chains = self._resumable_chains
        chain = RemoteChain.of(connection)
        if connection.version() != "TLSv1.2":
            return chain
        earlier = chains.pop(leaf, chain)
        chains[leaf] = chain if chain.verified else earlier
        if len(chains) > _MAX_SESSIONS:
            del chains[next(iter(chains))]
        return chains[leaf]

    def _check_chain(self, chain: Sequence[x509.Certificate], usage: x509.ObjectIdentifier) -> None:
        if not allows_usage(chain, usage):
            raise CertificateRejectedError(
                "tls: failed to verify certificate: unsuitable certificate purpose"
            )
        if not chain or not self.trust.admits(chain):
            raise CertificateRejectedError(
                "tls: failed to verify certificate: its CA has expired, or is no longer trusted"
            )

    def _check_names(self, certificate: x509.Certificate) -> None:
        names = self.settings.allowed_common_names
        hostnames = self.settings.allowed_hostnames
        if (names and common_name(certificate) not in names) or (
            hostnames and not any(matches_host(certificate, name) for name in hostnames)
        ):
            raise CertificateRejectedError("client certificate authentication failed")

    def _check_revoked(self, chain: RemoteChain) -> None:
        if self.crl is not None:
            self.crl.get().check(chain, self.trust.certificates)


def _peer_certificate(connection: ssl.SSLObject) -> x509.Certificate | None:
    der = connection.getpeercert(binary_form=True)
    return None if der is None else x509.load_der_x509_certificate(der)


def _check_not_expired(certificate: x509.Certificate) -> None:
    """Raises CertificateRejectedError if the certificate has expired. Only resumed TLS sessions
    need this check, because OpenSSL does it in a full handshake.
    """
    if certificate.not_valid_after_utc < datetime.datetime.now(datetime.UTC):
        raise CertificateRejectedError("tls: failed to verify certificate: certificate has expired")


async def _check_address(certificate: x509.Certificate, address: str) -> None:
    """Raises CertificateRejectedError if the certificate has subject alternative names and none
    matches `address`.
    """
    names, addresses = subject_alt_names(certificate)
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

"""The entry point for a member's TLS setup. The TLS libraries are imported only if a URL
uses TLS.
"""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rusd.config import Config
from rusd.runtime.log import Logger
from rusd.wire.listen_addresses import ListenAddress
from rusd.wire.listener import TlsWrapper

if TYPE_CHECKING:
    from rusd.tls.acceptor import TlsAcceptor
    from rusd.tls.connections import CertifiedConnection
    from rusd.tls.dialer import TlsDialer
    from rusd.tls.expiry import CertExpiryMonitor


class TlsEndpoints(NamedTuple):
    """A member's TLS acceptors, peer dialer and expiry monitor. Each is None if it is not
    needed.
    """

    clients: "TlsAcceptor | None" = None
    peers: "TlsAcceptor | None" = None
    dialer: "TlsDialer | None" = None
    expiry: "CertExpiryMonitor | None" = None

    def client_wrapper(self, address: ListenAddress) -> TlsWrapper | None:
        """Returns the function that adds TLS to a client listener's protocol factory, or None if
        `address` is plaintext.
        """
        return _wrapper_for(self.clients, address)

    def peer_wrapper(self, address: ListenAddress, rejection: bytes) -> TlsWrapper | None:
        """Returns the function that adds TLS to a peer listener's protocol factory, or None if
        `address` is plaintext.

        `rejection` is the message sent to peers whose certificate is not accepted.
        """
        return _wrapper_for(self.peers, address, rejection)

    def client_connections(self) -> "list[CertifiedConnection]":
        """Returns the open connections of the clients that have presented a certificate."""
        return [] if self.clients is None else self.clients.verifier.connections.certified()

    def next_expiry(self) -> int:
        """Returns the Unix time at which the first certificate expires, or 0 if there is none."""
        return 0 if self.expiry is None else self.expiry.next_expiry()

    def ca_problems(self) -> list[str]:
        """Returns the `TrustStore.problems` of the client and the peer endpoint."""
        stores = [each.verifier.trust for each in (self.clients, self.dialer) if each is not None]
        return list(dict.fromkeys(problem for store in stores for problem in store.problems()))

    def reload_errors(self) -> list[str]:
        """Returns why changed certificates, keys, CAs or revocation lists are not in use."""
        errors = (
            files.reload_error()
            for each in (self.clients, self.peers, self.dialer)
            if each is not None
            for files in (each.contexts, each.verifier.crl)
            if files is not None
        )
        return list(dict.fromkeys(filter(None, errors)))

    def stop(self) -> None:
        """Aborts all pending handshakes."""
        for acceptor in (self.clients, self.peers):
            if acceptor is not None:
                acceptor.stop()


def _wrapper_for(
    acceptor: "TlsAcceptor | None", address: ListenAddress, rejection: bytes = b""
) -> TlsWrapper | None:
    if not address.is_secure:
        return None
    assert acceptor is not None, f"{address} would be served in plain text"
    return partial(acceptor.wrap, rejection=rejection)


def setup_tls(config: Config, log: Logger) -> TlsEndpoints:
    """Validates the TLS flags and loads the certificates and keys. Raises TlsError."""
    if not config.uses_tls:
        return TlsEndpoints()
    # These imports take 0.1 s, so a member without TLS skips them at startup.
    from rusd.tls.config import validate_tls_flags
    from rusd.tls.endpoint import setup_client_tls, setup_peer_tls
    from rusd.tls.expiry import CertExpiryMonitor

    validate_tls_flags(config)
    files = (
        config.cert_file,
        config.client_cert_file,
        config.peer_cert_file,
        config.peer_client_cert_file,
    )
    endpoints = TlsEndpoints(setup_client_tls(config, log), *setup_peer_tls(config, log))
    own = [
        each
        for each in (config.cert_file, config.peer_cert_file)
        if config.pki_dir and Path(each).parent == Path(config.pki_dir)
    ]
    expiry = CertExpiryMonitor(files, endpoints.reload_errors, log, own)
    return endpoints._replace(expiry=expiry)

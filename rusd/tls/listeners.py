"""The entry point for a member's TLS setup. The TLS libraries are imported only if a URL
uses TLS.
"""

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from rusd.config import Config
from rusd.config.listen_addresses import ListenAddress
from rusd.runtime.log import Logger
from rusd.wire.listener import Wrap

if TYPE_CHECKING:
    from rusd.tls.acceptor import Handshakes
    from rusd.tls.dialer import Dialing
    from rusd.tls.expiry import Expiry


class Tls(NamedTuple):
    """A member's TLS acceptors, peer dialer and expiry monitor. Each is None if it is not
    needed.
    """

    clients: "Handshakes | None" = None
    peers: "Handshakes | None" = None
    dial: "Dialing | None" = None
    expiry: "Expiry | None" = None

    def for_clients(self, place: ListenAddress) -> Wrap | None:
        """Returns the TLS wrapper for a client listener, or None if `address` is plaintext."""
        return _wrap(self.clients, place)

    def for_peers(self, place: ListenAddress, refusal: bytes) -> Wrap | None:
        """Returns the TLS wrapper for a peer listener, or None if `address` is plaintext.

        `rejection` is sent to peers whose certificate is not accepted.
        """
        return _wrap(self.peers, place, refusal)

    def stop(self) -> None:
        """Aborts all pending handshakes."""
        for handshakes in (self.clients, self.peers):
            if handshakes is not None:
                handshakes.stop()


def _wrap(
    handshakes: "Handshakes | None", place: ListenAddress, refusal: bytes = b""
) -> Wrap | None:
    if not place.is_secure:
        return None
    assert handshakes is not None, f"{place} would be served in plain text"
    return partial(handshakes.wrap, refusal=refusal)


def open_tls(config: Config, log: Logger) -> Tls:
    """Validates the TLS flags and loads the certificates and keys. Raises TlsError."""
    if not config.uses_tls:
        return Tls()
    from rusd.tls.config import check
    from rusd.tls.endpoint import open_clients, open_peers
    from rusd.tls.expiry import Expiry  # these imports take 0.1 s

    check(config)
    files = config.cert_file, config.client_cert_file, config.peer_cert_file
    clients, peers = open_clients(config, log), open_peers(config, log)
    return Tls(clients, *peers, Expiry((*files, config.peer_client_cert_file), log))

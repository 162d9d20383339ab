"""TLS for a member's listeners and connections. What it needs is imported only where URLs ask for
it.
"""

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from rusd.config import Config
from rusd.config.listen_addresses import Place
from rusd.runtime.log import Logger
from rusd.wire.listener import Wrap

if TYPE_CHECKING:
    from rusd.tls.acceptor import Handshakes
    from rusd.tls.dialer import Dialing
    from rusd.tls.expiry import Expiry


class Tls(NamedTuple):
    """TLS where URLs ask for it."""

    clients: "Handshakes | None" = None
    peers: "Handshakes | None" = None
    dial: "Dialing | None" = None
    expiry: "Expiry | None" = None

    def for_clients(self, place: Place) -> Wrap | None:
        """The TLS side of a client listener; None where it has no TLS."""
        return _wrap(self.clients, place)

    def for_peers(self, place: Place, refusal: bytes) -> Wrap | None:
        """The same for members. One whose certificate is not accepted gets `refusal`."""
        return _wrap(self.peers, place, refusal)

    def stop(self) -> None:
        for handshakes in (self.clients, self.peers):
            if handshakes is not None:
                handshakes.stop()


def _wrap(handshakes: "Handshakes | None", place: Place, refusal: bytes = b"") -> Wrap | None:
    if not place.is_secure:
        return None
    assert handshakes is not None, f"{place} would be served in plain text"
    return partial(handshakes.wrap, refusal=refusal)


def open_tls(config: Config, log: Logger) -> Tls:
    """Reads certificates and keys. Raises TlsError."""
    if not config.uses_tls:
        return Tls()
    from rusd.tls.config import check
    from rusd.tls.endpoint import open_clients, open_peers
    from rusd.tls.expiry import Expiry  # a tenth of a second

    check(config)
    files = config.cert_file, config.client_cert_file, config.peer_cert_file
    clients, peers = open_clients(config, log), open_peers(config, log)
    return Tls(clients, *peers, Expiry((*files, config.peer_client_cert_file), log))

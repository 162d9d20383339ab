"""Keeps the certificate chain of each open connection, to verify it again when trust changes."""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Final, NamedTuple, Protocol, runtime_checkable

from cryptography import x509

from rusd.runtime.log import Logger
from rusd.tls.chain import RemoteChain, common_name
from rusd.tls.handshake_errors import CertificateRevokedError
from rusd.tls.key_status import KeyStatus
from rusd.tls.reload import FileReloader
from rusd.tls.revocation import RevocationLists
from rusd.tls.transport import TlsTransport
from rusd.tls.trust_store import TrustStore

_DRAIN_AFTER_POLLS: Final = 2
"""A CA must be missing at this many polls in a row. One poll may catch a half-written file."""
_CLOSE_AFTER_POLLS: Final = 4
"""Until then, a client that has a certificate from the new CA can move without a failed call."""


@runtime_checkable
class _Drainable(Protocol):
    def drain(self) -> None:
        """Asks the client to use another connection, and closes once its calls have ended."""


class CertifiedConnection(NamedTuple):
    """An open connection whose remote certificate was verified."""

    leaf: x509.Certificate
    ca: x509.Certificate
    """The trusted CA that has verified `leaf`."""
    remote: str
    """The remote address and port."""


class OpenConnections:
    """The open connections of the client or the peer endpoint, by their remote chain."""

    def __init__(
        self,
        endpoint: str,
        trust: TrustStore,
        crl: FileReloader[RevocationLists] | None,
        log: Logger,
    ) -> None:
        self._endpoint = endpoint
        self._trust = trust
        self._crl = crl
        self._log = log
        self._by_chain: dict[RemoteChain, set[TlsTransport]] = {}
        self._checked_against: object = None
        self._distrusted_polls: dict[RemoteChain, int] = {}
        """For each chain whose CA was removed, how often `close_distrusted` has not kept it."""
        self.key_rule: Callable[[x509.Certificate, x509.Certificate], KeyStatus] | None = None
        """Judges a certificate and the CA that has verified it. None admits every key."""

    def key_status(self, chain: RemoteChain) -> KeyStatus:
        """Returns the current status of a chain's key."""
        if self.key_rule is None or not chain.verified:
            return KeyStatus.ADMITTED
        return self.key_rule(chain.verified[0], chain.verified[-1])

    def close_unadmitted(self) -> None:
        """Closes the connections whose keys are no longer admitted."""
        for chain in list(self._by_chain):
            if reason := self.key_status(chain).value:
                self._close(chain, reason)

    def add(self, transport: TlsTransport, chain: RemoteChain) -> None:
        """Tracks a connection that has just passed its checks, until it closes."""
        self._by_chain.setdefault(chain, set()).add(transport)
        transport.on_closed = partial(self._remove, chain)
        transport.key_status = partial(self.key_status, chain)

    def _remove(self, chain: RemoteChain, transport: TlsTransport) -> None:
        transports = self._by_chain[chain]
        transports.remove(transport)
        if not transports:
            del self._by_chain[chain]
            self._distrusted_polls.pop(chain, None)

    def certified(self) -> list[CertifiedConnection]:
        """Returns the connections with a verified certificate."""
        return [
            CertifiedConnection(chain.verified[0], chain.verified[-1], transport.remote)
            for chain, transports in self._by_chain.items()
            if chain.verified
            for transport in transports
        ]

    def verify_again(self) -> None:
        """If the CAs or the revocation lists have changed, closes the revoked connections, and
        finds those whose CA was removed.
        """
        self._trust.refresh()
        lists = None if self._crl is None else self._crl.get()
        if (self._trust.generation, lists) == self._checked_against:
            return
        self._checked_against = self._trust.generation, lists
        trusted = self._trust.certificates
        for chain in list(self._by_chain):
            try:
                if lists is not None:
                    lists.check(chain, trusted)
            except CertificateRevokedError as error:
                self._close(chain, str(error))
                continue
            if self._trust.still_admits(chain):
                self._distrusted_polls.pop(chain, None)
            else:
                self._distrusted_polls.setdefault(chain, 0)

    def distrusted(self) -> Iterator[tuple[object, RemoteChain]]:
        """Yields the protocol and the chain of each connection whose CA was removed."""
        for chain in self._distrusted_polls:
            for transport in self._by_chain[chain]:
                yield transport.protocol, chain

    def close_distrusted(self, keep: Collection[RemoteChain] = ()) -> None:
        """Takes the next step in closing the connections whose CA was removed, except those with a
        chain in `keep`. Call it after each `verify_again`.
        """
        for chain, polls in list(self._distrusted_polls.items()):
            polls = 0 if chain in keep else polls + 1
            self._distrusted_polls[chain] = polls
            if polls == _DRAIN_AFTER_POLLS:
                ca = chain.verified[-1].subject.rfc4514_string()
                self._log_closing(chain, f"the CA {ca} is no longer trusted")
                for transport in list(self._by_chain[chain]):
                    if isinstance(transport.protocol, _Drainable):
                        transport.protocol.drain()
            elif polls >= _CLOSE_AFTER_POLLS:
                self._close(chain)

    def _close(self, chain: RemoteChain, reason: str = "") -> None:
        if reason:
            self._log_closing(chain, reason)
        for transport in list(self._by_chain[chain]):
            transport.cut(reason or "the remote certificate's CA is no longer trusted")

    def _log_closing(self, chain: RemoteChain, reason: str) -> None:
        self._log.warn(
            f"closing the {self._endpoint} connections of a certificate that is no longer valid",
            common_name=common_name((chain.verified or chain.sent)[0]),
            remote_addrs=sorted({each.address for each in self._by_chain[chain]}),
            error=reason,
        )

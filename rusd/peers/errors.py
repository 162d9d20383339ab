"""Errors raised by the peer transport."""

from typing import Final


class PeerProtocolError(Exception):
    """The remote side violated the peer protocol, so the connection must be closed."""


class HandshakeRejectedError(Exception):
    """A peer handshake was rejected by either side, for example because of a cluster ID
    mismatch.
    """

    def __init__(self, reason: int, text: str) -> None:
        """Creates the error from a `RejectReason` code and a human-readable message."""
        super().__init__(text)
        self.reason = reason


class PeerCallError(Exception):
    """A peer RPC failed with the error that the remote member returned."""


class PeerUnreachableError(Exception):
    """The member is unreachable, or the connection was lost before it responded."""


PEER_CALL_ERRORS: Final = (PeerCallError, PeerUnreachableError, TimeoutError)
"""The errors of `PeerTransport.call`."""

"""Blocking calls to exactly one server, without failover, retries or login."""

from rusd.client.dialing import channel_arguments, diagnose_key_types
from rusd.client.errors import StatusError, is_handshake_failure, is_transient
from rusd.client.methods import PROBE_METHOD
from rusd.client.options import Options
from rusd.client.runtime import Metadata, ThreadRuntime, run


class SingleConnection:
    """A connection for a sequence of calls that must all reach the same server."""

    def __init__(self, options: Options, *addresses: str) -> None:
        """Connects to the first endpoint within the dial timeout, at one of its `ip:port`
        `addresses` if they are given. Raises OSError.
        """
        arguments = channel_arguments(options.endpoints[0], options, *addresses)
        self._channel = ThreadRuntime().channel(*arguments)
        try:
            self.call(PROBE_METHOD, b"", options.dial_timeout)
        except StatusError as status:
            if is_transient(status):
                self.close()
                reason = ""
                if is_handshake_failure(status):
                    reason = diagnose_key_types(options.endpoints[0], options, *addresses)
                raise ConnectionError(reason or status.details) from None

    def call(self, path: str, message: bytes, timeout: float, metadata: Metadata = ()) -> bytes:
        """Makes a unary call with serialized messages. Raises StatusError."""
        return run(self._channel.call(path, message, timeout, metadata))

    def close(self) -> None:
        """Closes the connection."""
        self._channel.close()

"""Performs TLS handshakes in memory, without sockets."""

import ssl
from contextlib import suppress

from rusd.tls.config import TlsConfig
from rusd.tls.context import dial_context, server_context


def handshake_in_memory(
    server: TlsConfig, client: TlsConfig, host: str = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Returns the server and client SSL objects after a handshake. Raises ssl.SSLError."""
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    accepted = server_context(server).wrap_bio(up, down, server_side=True)
    dialed = dial_context(client).wrap_bio(down, up, server_hostname=host)
    for _ in range(3):
        for end in (dialed, accepted):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    assert accepted.version() is not None
    assert dialed.version() is not None
    return accepted, dialed

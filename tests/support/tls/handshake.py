"""Performs TLS handshakes in memory, without sockets."""

import ssl
from contextlib import suppress

from rusd.tls.config import TlsConfig
from rusd.tls.context import dial_context, server_context
from rusd.tls.trust_store import TrustStore


def handshake_in_memory(
    server: TlsConfig, client: TlsConfig, host: str = "localhost", trust: TrustStore | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Returns the server and client SSL objects after a handshake. Raises ssl.SSLError."""
    contexts = server_context(server, trust=trust), dial_context(client, trust=trust)
    return connect_contexts(*contexts, host)


def connect_contexts(
    server: ssl.SSLContext,
    client: ssl.SSLContext,
    host: str = "localhost",
    session: ssl.SSLSession | None = None,
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Like `handshake_in_memory`, for existing contexts. The client offers to resume `session`."""
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    accepted = server.wrap_bio(up, down, server_side=True)
    dialed = client.wrap_bio(down, up, server_hostname=host, session=session)
    for _ in range(3):
        for end in (dialed, accepted):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    assert accepted.version() is not None
    assert dialed.version() is not None
    return accepted, dialed

"""Graceful shutdown of asyncio transports, shared by HTTP/1.1 and HTTP/2."""

import asyncio
from typing import Final

LINGER_S: Final = 1.0
"""How long the server waits for the client to close a half-closed connection."""


def half_close_transport(transport: asyncio.Transport) -> bool:
    """Half-closes the transport after the buffered bytes have been sent.

    If the server closed the socket immediately, in-flight bytes from the client would make the
    kernel reset the connection, and the last response would be lost. So the client gets time to
    close first.

    Returns True if the connection is still open for reading, in which case the caller must abort it
    after `LINGER_S`. Returns False if it is closed or closing.
    """
    if transport.is_closing():
        return False
    if not transport.can_write_eof():
        transport.close()
        return False
    try:
        transport.write_eof()
    except OSError:  # the peer has reset the connection, and asyncio has yet to notice
        transport.abort()
        return False
    return True

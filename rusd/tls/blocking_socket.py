"""Lets a thread take over a TLS connection, for a snapshot transfer."""

import socket
import ssl
from collections.abc import Iterable
from threading import Lock
from typing import Final, cast

_IO_CHUNK_BYTES: Final = 256 << 10


class TlsSocket:
    """A blocking TLS socket for use by one thread. Other threads may call only `shutdown` and
    `close`.
    """

    def __init__(
        self,
        connection: socket.socket,
        ssl_object: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        lock: Lock,
    ) -> None:
        self._socket = connection
        self._ssl_object = ssl_object
        self._incoming_bio = incoming
        self._outgoing_bio = outgoing
        self._lock = lock
        self._buffer = bytearray(_IO_CHUNK_BYTES)

    def settimeout(self, seconds: float | None) -> None:
        """Sets the timeout of each blocking operation, or None for no timeout."""
        self._socket.settimeout(seconds)

    def sendmsg(self, buffers: Iterable[bytes | memoryview]) -> int:
        """Sends all buffers, and returns their total size in bytes. Raises OSError."""
        size = 0
        for data in buffers:
            view = memoryview(data)
            size += len(view)
            while view:
                with self._lock:
                    while view and self._outgoing_bio.pending < _IO_CHUNK_BYTES:
                        view = view[self._ssl_object.write(view) :]
                if self._outgoing_bio.pending >= _IO_CHUNK_BYTES:
                    self._flush()
        self._flush()
        return size

    def _flush(self) -> None:
        with self._lock:
            encrypted = memoryview(self._outgoing_bio.read())
        # Loop over `send`, so that the timeout applies to each call. `sendall` applies it to the
        # whole buffer, and could time out on a slow link that still makes progress.
        while encrypted:
            encrypted = encrypted[self._socket.send(encrypted) :]

    def recv_into(self, view: memoryview) -> int:
        """Reads at least one byte into `view`, and returns the count, or 0 at EOF. Raises
        OSError.
        """
        while True:
            try:
                with self._lock:
                    # Given a buffer, `SSLObject.read` returns the number of bytes, although its
                    # type annotation says `bytes`.
                    return cast(int, self._ssl_object.read(len(view), view))
            except ssl.SSLWantReadError:
                count = self._socket.recv_into(self._buffer)
            except ssl.SSLZeroReturnError:
                return 0
            if not count:
                return 0
            with self._lock:
                self._incoming_bio.write(memoryview(self._buffer)[:count])

    def shutdown(self, how: int) -> None:
        """Shuts down the underlying TCP socket, which interrupts a blocked read or write."""
        self._socket.shutdown(how)

    def close(self) -> None:
        """Closes this socket. The transport has its own file descriptor, which stays open."""
        self._socket.close()

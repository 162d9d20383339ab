"""A TLS layer between a TCP transport and its protocol.

Unlike asyncio's, it lets the caller observe and abort handshakes, lets a thread take over the
connection, and keeps all unsent bytes in one buffer.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable, Iterable
from enum import Enum
from threading import Lock
from typing import Any, Final, cast

from rusd.tls.error_messages import reason_of
from rusd.wire.address import remote_address
from rusd.wire.round_robin import Rotation

_READ_BYTES: Final = 256 << 10


class _Phase(Enum):
    HANDSHAKE = 0
    SHAKEN = 1
    OPEN = 2
    CLOSED = 3


class TlsTransport(asyncio.Protocol, asyncio.Transport):
    """Acts as the protocol of a TCP transport, and as the transport of the protocol inside TLS.

    It reports the result of the handshake once, and then reads nothing until `open` is called.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        made: Callable[["TlsTransport"], None],
        shaken: Callable[["TlsTransport", Exception | None], None],
        server_hostname: str | None = None,
        rotation: Rotation | None = None,
    ) -> None:
        """`on_connected` is called when TCP connects. `on_handshake_done` is called with None on
        success, or with the error after which the connection is closed.

        `scheduler` shares event loop time among handshakes. With `server_hostname`, this is the
        client side. Raises ssl.SSLError or ValueError.
        """
        super().__init__()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.ssl = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=server_hostname is None,
            server_hostname=server_hostname,
        )
        self.address = self.remote = ""
        """`address` is the remote IP address. `remote` also includes the port, for logs."""
        self.names_user = False
        """Whether the common name in the remote certificate authenticates a user."""
        self._made, self._shaken, self._rotation = made, shaken, rotation
        self._phase = _Phase.HANDSHAKE
        self._raw: asyncio.Transport
        self._protocol: asyncio.Protocol | None = None
        self._error: Exception | None = None
        self._sends = True
        self._ended = self._stays = False
        # An SSL object must not be used by two threads at a time; see `to_blocking_socket`.
        self._lock = Lock()

    def open(self, protocol: asyncio.Protocol) -> None:
        """Attaches `protocol` and starts delivering data, after the remote certificate has been
        accepted.
        """
        if self._phase is not _Phase.SHAKEN:
            return
        self._phase = _Phase.OPEN
        self._protocol = protocol
        protocol.connection_made(self)
        if not self.is_closing():
            self._raw.resume_reading()
            self._read()

    # --- towards the network -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the methods of asyncio.Transport without being one.
        self._raw = cast(asyncio.Transport, transport)
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple):
            self.address = name[0].partition("%")[0]
            self.remote = remote_address(transport)
        self._made(self)
        self._shake()

    def data_received(self, data: bytes) -> None:
        with self._lock:
            self._incoming.write(data)
        if self._phase is _Phase.OPEN:
            self._read()
        elif self._phase is _Phase.HANDSHAKE:
            if self._rotation is None or self._rotation.has_time():
                self._shake()
            else:
                self._rotation.wait(self)

    def handle_next(self) -> bool:
        """Continues the handshake. Implements `Schedulable`."""
        self._shake()
        return False

    def eof_received(self) -> bool:
        """Passes a TLS close_notify or a TCP EOF to the protocol, at most once."""
        if not self._ended and self._phase is _Phase.OPEN and self._protocol is not None:
            self._ended = True
            self._stays = bool(self._protocol.eof_received())
        return self._stays

    def connection_lost(self, exc: Exception | None) -> None:
        phase, self._phase = self._phase, _Phase.CLOSED
        error = self._error or exc
        if self._protocol is not None:
            self._protocol.connection_lost(error)
        elif phase is _Phase.HANDSHAKE:
            self._shaken(self, error or ConnectionResetError("closed during the TLS handshake"))

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def _shake(self) -> None:
        if self._phase is not _Phase.HANDSHAKE or self._raw.is_closing():
            return
        try:
            self.ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except (OSError, ValueError) as error:
            self._flush()  # sends the TLS alert
            self._phase = _Phase.CLOSED
            self._raw.close()
            # The traceback refers to this object. If the error is kept, that is a reference cycle,
            # and its 70 KB are freed only when the garbage collector runs, after thousands of them.
            self._shaken(self, error.with_traceback(None))
            return
        self._flush()
        self._phase = _Phase.SHAKEN
        self._raw.pause_reading()
        self._shaken(self, None)

    def _read(self) -> None:
        pieces: list[bytes] = []
        ended = False
        try:
            with self._lock:
                # A check before each read is cheaper than an exception after the last one.
                while self._incoming.pending or self.ssl.pending():
                    piece = self.ssl.read(_READ_BYTES)
                    if not piece:
                        ended = True
                        break
                    pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            ended = True
        except ssl.SSLError as error:
            self._error = ConnectionResetError(reason_of(error))
            self._flush()
            self._raw.abort()
            return
        if self._outgoing.pending:
            self._flush()
        if pieces and self._protocol is not None:
            self._protocol.data_received(b"".join(pieces) if len(pieces) > 1 else pieces[0])
        if ended and not self.eof_received():
            self.close()

    def _flush(self) -> None:
        with self._lock:
            data = self._outgoing.read()
        if data and not self._raw.is_closing():
            self._raw.write(data)

    # --- towards the protocol ----------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not data or not self._sends or self._raw.is_closing():
            return
        with self._lock:
            sent, size = self.ssl.write(data), len(data)
            if sent < size:  # each call writes one TLS record
                view = memoryview(data)
                while sent < size:
                    sent += self.ssl.write(view[sent:])
        self._flush()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def can_write_eof(self) -> bool:
        return self._raw.can_write_eof()

    def write_eof(self) -> None:
        self._end_sending()
        if not self._raw.is_closing():
            self._raw.write_eof()

    def close(self) -> None:
        """Sends close_notify and closes once the buffer is flushed, without waiting for the peer's
        close_notify.
        """
        self._end_sending()
        self._raw.close()

    def abort(self) -> None:
        self._sends = False
        self._raw.abort()

    def _end_sending(self) -> None:
        if not self._sends or self._phase is not _Phase.OPEN or self._raw.is_closing():
            return
        self._sends = False
        try:
            with self._lock:
                self.ssl.unwrap()
        except OSError:
            pass  # the other end has not sent its close_notify yet, or has sent data instead
        self._flush()

    def is_closing(self) -> bool:
        return self._phase is _Phase.CLOSED or self._raw.is_closing()

    def pause_reading(self) -> None:
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._raw.resume_reading()

    def is_reading(self) -> bool:
        return self._raw.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._raw.get_write_buffer_limits()

    def get_write_buffer_size(self) -> int:
        """Returns the number of encrypted bytes that the kernel has not accepted yet."""
        return self._raw.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Returns transport information. The extra key `common_name` gives the user in the client's
        certificate.
        """
        if name == "ssl_object":
            return self.ssl
        if name == "common_name":
            return self._common_name() if self.names_user else default
        return self._raw.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self._protocol is not None
        return self._protocol

    def _common_name(self) -> str | None:
        subject = (self.ssl.getpeercert() or {}).get("subject", ())
        for parts in reversed(cast(tuple[tuple[tuple[str, str], ...], ...], subject)):
            for key, value in reversed(parts):
                if key == "commonName":
                    return value
        return None

    # --- for a thread ------------------------------------------------------------------------

    def take_over(self) -> "TlsSocket":
        """Pauses reading, and returns a blocking socket through which a thread can use the
        connection.
        """
        self._raw.pause_reading()
        connection = socket.socket(fileno=os.dup(self._raw.get_extra_info("socket").fileno()))
        return TlsSocket(connection, self.ssl, self._incoming, self._outgoing, self._lock)


class TlsSocket:
    """A blocking TLS socket for use by one thread. Other threads may call only `shutdown` and
    `close`.
    """

    def __init__(
        self,
        connection: socket.socket,
        inside: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        lock: Lock,
    ) -> None:
        self._connection, self._inside = connection, inside
        self._incoming, self._outgoing, self._lock = incoming, outgoing, lock
        self._buffer = bytearray(_READ_BYTES)

    def settimeout(self, seconds: float | None) -> None:
        """Sets the timeout of each blocking operation, or None for no timeout."""
        self._connection.settimeout(seconds)

    def sendmsg(self, buffers: Iterable[bytes | memoryview]) -> int:
        """Sends all buffers, and returns their total size in bytes. Raises OSError."""
        size = 0
        for data in buffers:
            view = memoryview(data)
            size += len(view)
            while view:
                with self._lock:
                    while view and self._outgoing.pending < _READ_BYTES:
                        view = view[self._inside.write(view) :]
                if self._outgoing.pending >= _READ_BYTES:
                    self._flush()
        self._flush()
        return size

    def sendall(self, data: bytes | memoryview) -> None:
        """Sends all of `data`. Raises OSError."""
        self.sendmsg((data,))

    def _flush(self) -> None:
        with self._lock:
            encrypted = self._outgoing.read()
        self._connection.sendall(encrypted)

    def recv_into(self, view: memoryview) -> int:
        """Reads at least one byte into `view`, and returns the count, or 0 at EOF. Raises
        OSError.
        """
        while True:
            try:
                with self._lock:
                    # With a buffer, `read` returns the number of bytes.
                    return cast(int, self._inside.read(len(view), view))
            except ssl.SSLWantReadError:
                count = self._connection.recv_into(self._buffer)
            except ssl.SSLZeroReturnError:
                return 0
            if not count:
                return 0
            with self._lock:
                self._incoming.write(memoryview(self._buffer)[:count])

    def shutdown(self, how: int) -> None:
        """Shuts down the underlying TCP socket, which interrupts a blocked read or write."""
        self._connection.shutdown(how)

    def close(self) -> None:
        """Closes this socket. The transport has its own file descriptor, which stays open."""
        self._connection.close()

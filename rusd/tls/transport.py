"""An asyncio TLS layer between a TCP transport and its application protocol.

Unlike asyncio's own TLS layer, it lets the caller observe and abort handshakes, lets a thread take
over the connection, and keeps all unsent bytes in one buffer.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from ssl import SSLObject
from threading import Lock
from typing import Any, Final, cast

from rusd.tls.blocking_socket import TlsSocket
from rusd.tls.error_messages import describe_tls_error, tls_error_reason
from rusd.tls.handshake_errors import TlsHandshakeError
from rusd.tls.key_status import KeyStatus
from rusd.wire.address import remote_address
from rusd.wire.listener import TLS_HANDSHAKE_RECORD_TYPE
from rusd.wire.transport import SmallReads, replace_protocol

_MAX_RECORD_BYTES: Final = 16 << 10
"""The largest plaintext of a TLS record (RFC 8446, section 5.1). A read returns at most one record,
but allocates as much as it asks for. A `MemoryBIO` never shrinks, so data also passes through the
BIOs in chunks of this size.
"""
_RECORD_HEADER_BYTES: Final = 5
_MESSAGE_HEADER_BYTES: Final = 4
_HELLO_PREFIX_BYTES: Final = _RECORD_HEADER_BYTES + _MESSAGE_HEADER_BYTES
_MAX_HANDSHAKE_MESSAGE_BYTES: Final = 131_396
"""The largest handshake message that OpenSSL accepts from a client."""


def handshake_buffer_bytes(prefix: bytes, input_bytes: int) -> int:
    """Returns the most that OpenSSL has allocated for a handshake message, after `input_bytes` from
    a client whose first bytes are `prefix`.

    OpenSSL allocates and clears a message's announced size, plus a third, as soon as it has read
    the header. So nine bytes can cost 170 KiB. Only the ClientHello's header is known here, because
    later ones may be encrypted. An ordinary client sends all of those at once, and is then done.
    """
    if input_bytes < _HELLO_PREFIX_BYTES:
        return 0
    size = _MAX_HANDSHAKE_MESSAGE_BYTES
    record_bytes = int.from_bytes(prefix[3:5], "big")
    hello_bytes = _MESSAGE_HEADER_BYTES + int.from_bytes(prefix[6:9], "big")
    is_plain_hello = prefix[0] == TLS_HANDSHAKE_RECORD_TYPE and record_bytes == hello_bytes
    if is_plain_hello and input_bytes < _RECORD_HEADER_BYTES + hello_bytes + _HELLO_PREFIX_BYTES:
        size = hello_bytes
    return size * 4 // 3


class _TlsState(Enum):
    HANDSHAKE = 0
    HANDSHAKE_DONE = 1
    OPEN = 2
    CLOSED = 3


class TlsTransport:
    """An asyncio TLS layer: it is the protocol of the TCP transport below it, and the transport of
    the application protocol above it.

    It reports the result of the handshake once, and then reads nothing until `open` is called.
    Being compiled, it has the methods of asyncio's two classes without inheriting from them.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        on_connected: Callable[["TlsTransport"], None],
        on_handshake_done: Callable[["TlsTransport", Exception | None], None],
        server_hostname: str | None = None,
        on_handshake_data: Callable[["TlsTransport"], None] | None = None,
    ) -> None:
        """`on_connected` is called when TCP connects. `on_handshake_done` is called with None on
        success, or with the error after which the connection is closed.

        If `on_handshake_data` is given, it is called when handshake data arrives, and decides when
        to process that data with `run_step`. With `server_hostname`, this is the client side.
        Raises ssl.SSLError or ValueError.
        """
        self._incoming_bio = ssl.MemoryBIO()
        self._outgoing_bio = ssl.MemoryBIO()
        self._received = b""
        """Encrypted input, of which the first `_fed_bytes` were passed to `_incoming_bio`."""
        self._fed_bytes = 0
        self._context = context
        self._server_hostname = server_hostname
        self._ssl: SSLObject | None = None
        self._has_own_reader = False
        self._handshake_prefix = b""
        self._handshake_input_bytes = 0
        if server_hostname is not None:
            self._create_ssl()
        self.address = self.remote = ""
        """`address` is the remote IP address. `remote` also includes the port, for logs."""
        self.common_name_is_user = False
        """Whether the common name in the remote certificate authenticates a user."""
        self._common_name: str | None = None
        self.key_status: Callable[[], KeyStatus] | None = None
        """Returns the current status of the remote certificate's key."""
        self._on_connected = on_connected
        self._on_handshake_done = on_handshake_done
        self._on_handshake_data = on_handshake_data
        self.is_trickling = False
        """Whether the latest handshake data was incomplete, so that no response was due."""
        self._state = _TlsState.HANDSHAKE
        self._tcp_transport: asyncio.Transport
        self._protocol: asyncio.Protocol | None = None
        self._error: Exception | None = None
        self._can_send = True
        self._eof_delivered = self._keep_open_after_eof = False
        # An SSL object must not be used by two threads at a time. This lock guards it once
        # `to_blocking_socket` has shared it with another thread.
        self._lock = Lock()
        self._blocking_socket: TlsSocket | None = None
        self.on_closed: Callable[[TlsTransport], None] | None = None

    @property
    def protocol(self) -> asyncio.Protocol | None:
        """The application protocol, or None before `open`."""
        return self._protocol

    @property
    def ssl(self) -> SSLObject:
        """OpenSSL's state. A server creates it only when the client has sent something, so that a
        silent connection takes little memory.
        """
        return self._create_ssl() if self._ssl is None else self._ssl

    def _create_ssl(self) -> SSLObject:
        self._ssl = created = self._context.wrap_bio(
            self._incoming_bio,
            self._outgoing_bio,
            server_side=self._server_hostname is None,
            server_hostname=self._server_hostname,
        )
        return created

    def open(self, protocol: asyncio.Protocol) -> None:
        """Attaches `protocol` and starts delivering data, after the remote certificate has been
        accepted.
        """
        if self._state is not _TlsState.HANDSHAKE_DONE:
            return
        self._state = _TlsState.OPEN
        self._protocol = protocol
        if self._has_own_reader:
            replace_protocol(self._tcp_transport, cast(asyncio.Protocol, self))
        if self.common_name_is_user:
            self._common_name = self._decode_common_name()
        protocol.connection_made(cast(asyncio.Transport, self))
        if not self.is_closing():
            self._tcp_transport.resume_reading()
            self._decrypt_and_deliver()

    def read_handshake_through(self, buffer: memoryview) -> None:
        """Reads through a `SmallReads` with `buffer` until `open`, unless the TCP transport already
        has one.
        """
        if not isinstance(self._tcp_transport.get_protocol(), SmallReads):
            self._has_own_reader = True
            replace_protocol(self._tcp_transport, SmallReads(cast(asyncio.Protocol, self), buffer))

    # --- `asyncio.Protocol`, called by the underlying TCP transport --------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use a cast, not an `isinstance` check: uvloop's transports have the methods of
        # `asyncio.Transport`, but do not inherit from it.
        self._tcp_transport = cast(asyncio.Transport, transport)
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple):
            self.address = name[0].partition("%")[0]
            self.remote = remote_address(transport)
        self._on_connected(self)
        if self._server_hostname is not None:
            self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._state is _TlsState.OPEN:
            self._decrypt_and_deliver()
        elif self._state is _TlsState.HANDSHAKE:
            if self._on_handshake_data is None:
                self._continue_handshake()
            else:
                self._on_handshake_data(self)

    def run_step(self) -> bool:
        """Processes the handshake data that has arrived, and resumes reading. Returns False,
        because the next step needs more data from the network. Implements `Schedulable`.
        """
        if self._state is _TlsState.HANDSHAKE and not self._tcp_transport.is_closing():
            self._tcp_transport.resume_reading()
            self._continue_handshake()
        return False

    def eof_received(self) -> bool:
        """Passes a TLS close_notify or a TCP EOF to the protocol, at most once."""
        if not self._eof_delivered and self._state is _TlsState.OPEN and self._protocol is not None:
            self._eof_delivered = True
            self._keep_open_after_eof = bool(self._protocol.eof_received())
        return self._keep_open_after_eof

    def connection_lost(self, exc: Exception | None) -> None:
        state = self._state
        self._state = _TlsState.CLOSED
        error = self._error or exc
        on_closed = self.on_closed
        if on_closed is not None:
            self.on_closed = None
            on_closed(self)
        if self._protocol is not None:
            self._protocol.connection_lost(error)
        elif state is _TlsState.HANDSHAKE:
            self._on_handshake_done(
                self, error or ConnectionResetError("closed during the TLS handshake")
            )

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def _continue_handshake(self) -> None:
        if self._state is not _TlsState.HANDSHAKE or self._tcp_transport.is_closing():
            return
        has_input = bool(self._received)
        self._handshake_input_bytes += len(self._received)
        missing_bytes = _HELLO_PREFIX_BYTES - len(self._handshake_prefix)
        self._handshake_prefix += self._received[:missing_bytes]
        try:
            while not self._try_handshake():
                if not self._received:
                    if has_input:
                        self.is_trickling = not self._outgoing_bio.pending
                    self._flush()
                    self._report_handshake_memory()
                    return
        except (OSError, ValueError) as error:
            # OpenSSL may have queued a TLS alert that tells the peer why the handshake failed.
            self._flush()
            self._state = _TlsState.CLOSED
            self._tcp_transport.close()
            # Drop the traceback, which refers to this transport. If the error is kept, they form a
            # reference cycle, and thousands of failed handshakes of 70 KB each could pile up before
            # the garbage collector runs.
            self._on_handshake_done(self, error.with_traceback(None))
            return
        self._flush()
        self._state = _TlsState.HANDSHAKE_DONE
        self._tcp_transport.pause_reading()
        self._on_handshake_done(self, None)

    def _report_handshake_memory(self) -> None:
        reader = self._tcp_transport.get_protocol()
        if isinstance(reader, SmallReads):
            size = handshake_buffer_bytes(self._handshake_prefix, self._handshake_input_bytes)
            reader.on_tls_handshake(size)

    def _try_handshake(self) -> bool:
        """Processes one chunk of input, and returns whether the handshake is complete."""
        self._feed_chunk()
        try:
            self.ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def _feed_chunk(self) -> None:
        start = self._fed_bytes
        end = start + _MAX_RECORD_BYTES
        self._incoming_bio.write(self._received[start:end])
        if end < len(self._received):
            self._fed_bytes = end
        else:
            self._received = b""
            self._fed_bytes = 0

    def _decrypt_and_deliver(self) -> None:
        chunks: list[bytes] = []
        saw_eof = False
        try:
            with self._lock:
                # Check for remaining input before each read. That is cheaper than reading until
                # OpenSSL raises SSLWantReadError.
                while self._received or self._incoming_bio.pending or self.ssl.pending():
                    if not self._incoming_bio.pending:
                        self._feed_chunk()
                    try:
                        chunk = self.ssl.read(_MAX_RECORD_BYTES)
                    except ssl.SSLWantReadError:
                        if self._received:
                            continue
                        break
                    if not chunk:
                        saw_eof = True
                        break
                    chunks.append(chunk)
        except ssl.SSLZeroReturnError:
            saw_eof = True
        except ssl.SSLError as error:
            # In TLS 1.3, the alert that rejects a client's certificate arrives after its handshake.
            if " alert " in tls_error_reason(error):
                self._error = TlsHandshakeError(describe_tls_error(error))
            else:
                self._error = ConnectionResetError(describe_tls_error(error))
            self._flush()
            self._tcp_transport.abort()
            return
        if self._outgoing_bio.pending:
            self._flush()
        if chunks and self._protocol is not None:
            self._protocol.data_received(b"".join(chunks) if len(chunks) > 1 else chunks[0])
        if saw_eof and not self.eof_received():
            self.close()

    def _flush(self) -> None:
        with self._lock:
            data = self._outgoing_bio.read()
        if data and not self._tcp_transport.is_closing():
            self._tcp_transport.write(data)

    # --- `asyncio.Transport`, called by the application protocol that runs over TLS ----------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not data or not self._can_send or self._tcp_transport.is_closing():
            return
        with self._lock:
            sent = self.ssl.write(data[:_MAX_RECORD_BYTES])
            encrypted = self._outgoing_bio.read()
            if sent < len(data):
                records = [encrypted]
                view = memoryview(data)
                while sent < len(data):
                    sent += self.ssl.write(view[sent : sent + _MAX_RECORD_BYTES])
                    records.append(self._outgoing_bio.read())
                encrypted = b"".join(records)
        self._tcp_transport.write(encrypted)

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def can_write_eof(self) -> bool:
        return self._tcp_transport.can_write_eof()

    def write_eof(self) -> None:
        self._send_close_notify()
        if not self._tcp_transport.is_closing():
            self._tcp_transport.write_eof()

    def close(self) -> None:
        """Sends close_notify and closes once the buffer is flushed, without waiting for the peer's
        close_notify.
        """
        self._send_close_notify()
        self._tcp_transport.close()

    def abort(self) -> None:
        self._can_send = False
        self._tcp_transport.abort()

    def cut(self, reason: str) -> None:
        """Aborts the connection with an error, even if a thread has taken it over."""
        self._error = ConnectionResetError(reason)
        # Safety: the thread has its own descriptor, and would continue to send a snapshot.
        if self._blocking_socket is not None:
            with suppress(OSError):
                self._blocking_socket.shutdown(socket.SHUT_RDWR)
        self.abort()

    def _send_close_notify(self) -> None:
        if (
            not self._can_send
            or self._state is not _TlsState.OPEN
            or self._tcp_transport.is_closing()
        ):
            return
        self._can_send = False
        try:
            with self._lock:
                self.ssl.unwrap()
        except OSError:
            # `unwrap` has queued our close_notify, and raises because the peer has not sent its own
            # yet, or has sent data instead. There is no need to wait for the peer's.
            pass
        self._flush()

    def is_closing(self) -> bool:
        return self._state is _TlsState.CLOSED or self._tcp_transport.is_closing()

    def pause_reading(self) -> None:
        self._tcp_transport.pause_reading()

    def resume_reading(self) -> None:
        self._tcp_transport.resume_reading()

    def is_reading(self) -> bool:
        return self._tcp_transport.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp_transport.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._tcp_transport.get_write_buffer_limits()

    def get_write_buffer_size(self) -> int:
        """Returns the number of encrypted bytes that the kernel has not accepted yet."""
        return self._tcp_transport.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Returns transport information, as in asyncio. The additional name "common_name" gives the
        common name of the client's certificate, if that authenticates a user, and "key_status" its
        `KeyStatus`.
        """
        if name == "ssl_object":
            return self.ssl
        if name == "key_status":
            return default if self.key_status is None else self.key_status()
        if name == "common_name":
            return self._common_name if self.common_name_is_user else default
        return self._tcp_transport.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self._protocol is not None
        return self._protocol

    def _decode_common_name(self) -> str | None:
        """Returns the common name in the remote certificate, or None. The caller caches it, because
        decoding costs as much as a get, and it cannot change without renegotiation.
        """
        subject = (self.ssl.getpeercert() or {}).get("subject", ())
        for parts in reversed(cast(tuple[tuple[tuple[str, str], ...], ...], subject)):
            for key, value in reversed(parts):
                if key == "commonName":
                    return value
        return None

    # --- handing the connection to a thread that uses blocking I/O ---------------------------

    def to_blocking_socket(self) -> TlsSocket:
        """Pauses reading, and returns a blocking socket through which a thread can use the
        connection.
        """
        self._tcp_transport.pause_reading()
        connection = socket.socket(
            fileno=os.dup(self._tcp_transport.get_extra_info("socket").fileno())
        )
        self._blocking_socket = TlsSocket(
            connection, self.ssl, self._incoming_bio, self._outgoing_bio, self._lock
        )
        return self._blocking_socket

"""A blocking connection for snapshot frames, so that a worker thread can transfer the data without
the event loop.
"""

import asyncio
import os
import socket
from collections.abc import Iterable
from typing import Final, Protocol, TypeVar, cast, runtime_checkable
from zlib import crc32

from rusd.node.snapshot.protocol import (
    CHUNK_BYTES,
    FRAME_HEADER,
    decode_frame_header,
    encode_frame_header,
)
from rusd.peers.errors import PeerProtocolError, PeerUnreachableError

T = TypeVar("T")

CONNECTION_ERRORS: Final = (
    OSError,
    EOFError,
    TimeoutError,
    PeerProtocolError,
    PeerUnreachableError,
)
"""The errors that mean that a snapshot's connection failed. A retry may succeed."""

_RECEIVE_BUFFER_BYTES: Final = CHUNK_BYTES + 64


class BlockingSocket(Protocol):
    """The methods of a blocking socket that `SnapshotChannel` uses."""

    def settimeout(self, seconds: float | None, /) -> None:
        """Sets the timeout of each blocking call."""

    def sendmsg(self, buffers: Iterable[bytes | memoryview], /) -> int:
        """Sends as many bytes as possible in one call, and returns their number."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Receives into `buffer` and returns the number of bytes, which is 0 at end of stream."""

    def shutdown(self, how: int, /) -> None:
        """Shuts down the connection, which wakes any blocked call."""

    def close(self) -> None:
        """Closes the socket."""


@runtime_checkable
class DetachableTlsTransport(Protocol):
    """An asyncio transport with TLS, whose raw socket carries only ciphertext."""

    def to_blocking_socket(self) -> BlockingSocket:
        """Stops reading on the event loop, and returns a blocking plaintext socket for a thread."""


class SnapshotChannel:
    """Sends and receives snapshot frames with blocking calls from one thread.

    `abort` and `close` do not block, and may be called from the event loop.
    """

    def __init__(self, connection: BlockingSocket, timeout: float) -> None:
        """A send or receive raises TimeoutError after `timeout` seconds without progress."""
        connection.settimeout(timeout)
        self._connection = connection
        self._buffer = bytearray(_RECEIVE_BUFFER_BYTES)

    @classmethod
    def from_stream(cls, writer: asyncio.StreamWriter, timeout: float) -> "SnapshotChannel":
        """Takes over the connection of an asyncio stream. Raises OSError if it is closed.

        Call it only when the peer is not sending, or the stream's reader would consume those bytes.
        """
        transport = cast(asyncio.Transport, writer.transport)
        if transport.is_closing():
            raise ConnectionResetError("the connection is closed")
        if isinstance(transport, DetachableTlsTransport):
            return cls(transport.to_blocking_socket(), timeout)
        transport.pause_reading()
        return cls(socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())), timeout)

    def send(self, kind: int, *parts: bytes | memoryview) -> None:
        """Sends one frame. Raises OSError."""
        header = encode_frame_header(kind, *parts)
        sent = self._connection.sendmsg((header, *parts))
        for part in (header, *parts):
            # Loop instead of calling `sendall`, whose timeout covers the whole call. On a slow link
            # it would expire although the transfer makes progress.
            while sent < len(part):
                sent += self._connection.sendmsg((memoryview(part)[sent:],))
            sent -= len(part)

    def receive(self) -> tuple[int, memoryview]:
        """Returns the kind and payload of the next frame. The next call overwrites the payload.

        Raises PeerProtocolError for an invalid frame, EOFError if the connection is closed, and
        OSError.
        """
        view = memoryview(self._buffer)
        self._read_exactly(view[: FRAME_HEADER.size])
        size, crc, kind = decode_frame_header(self._buffer)
        if size > len(view):
            view = memoryview(bytearray(size))
        payload = view[:size]
        self._read_exactly(payload)
        if crc32(payload) != crc:
            raise PeerProtocolError("snapshot frame has a checksum mismatch")
        return kind, payload

    def _read_exactly(self, view: memoryview) -> None:
        while view:
            count = self._connection.recv_into(view)
            if not count:
                raise EOFError("the peer closed the connection")
            view = view[count:]

    async def wait_for_worker(self, work: "asyncio.Future[T]") -> T:
        """Returns the result of `work`, the future of the worker thread that uses this channel.

        If the awaiting task is cancelled, aborts the connection and waits for that thread to
        finish.
        """
        try:
            # `asyncio.wait` leaves `work` running if this task is cancelled. So does `shield`, but
            # in Python 3.14 it logs an error that the work raises after the cancellation.
            await asyncio.wait((work,))
            return work.result()
        except asyncio.CancelledError:
            self.abort()
            await asyncio.wait((work,))
            work.exception()
            raise
        finally:
            # If the work failed, the future holds the error, whose traceback references this frame.
            # Break the cycle, or only the garbage collector could free what the work used.
            del work

    def abort(self) -> None:
        """Shuts down the connection, so that the thread that uses it fails immediately."""
        try:
            self._connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            # The connection is already closed, so there is nothing to abort.
            return

    def close(self) -> None:
        """Closes the socket."""
        self._connection.close()

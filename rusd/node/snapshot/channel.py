"""A snapshot's connection, used by a thread, so that its bytes do not burden the event loop."""

import asyncio
import os
import socket
from collections.abc import Iterable
from typing import Final, Protocol, TypeVar, cast, runtime_checkable
from zlib import crc32

from rusd.node.snapshot.protocol import HEAD, PIECE_BYTES, checked_head, head
from rusd.peers.errors import PeerProtocolError, PeerUnreachableError

T = TypeVar("T")

CUT_OFF: Final = (OSError, EOFError, TimeoutError, PeerProtocolError, PeerUnreachableError)
"""Errors that end a snapshot's connection; another attempt may succeed."""

_ROOM: Final = PIECE_BYTES + 64


class Blocking(Protocol):
    """The methods of a socket that a channel uses."""

    def settimeout(self, seconds: float | None, /) -> None:
        """Limit each wait."""

    def sendmsg(self, buffers: Iterable[bytes | memoryview], /) -> int:
        """Send as many bytes as can be sent at once, and return their number."""

    def sendall(self, data: bytes | memoryview, /) -> None:
        """Send all bytes."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Receive, and return the number of bytes; 0 at the end of the connection."""

    def shutdown(self, how: int, /) -> None:
        """End the connection."""

    def close(self) -> None:
        """Free the socket."""


@runtime_checkable
class Secured(Protocol):
    """A transport with TLS. Its socket alone carries only encrypted bytes."""

    def take_over(self) -> Blocking:
        """Stop reading, and return an object with which a thread reads and writes."""


class Channel:
    """Sends and receives frames. One thread uses it, and may block; `abort` and `close` do not."""

    def __init__(self, connection: Blocking, timeout: float) -> None:
        """Without progress for `timeout` seconds, TimeoutError is raised."""
        connection.settimeout(timeout)
        self._connection = connection
        self._buffer = bytearray(_ROOM)

    @classmethod
    def of(cls, writer: asyncio.StreamWriter, timeout: float) -> "Channel":
        """Takes a connection over from its stream. Call it only when no more bytes are on their way
        to the stream's reader. Raises OSError when the connection is gone.
        """
        transport = cast(asyncio.Transport, writer.transport)
        if transport.is_closing():
            raise ConnectionResetError("the connection is closed")
        if isinstance(transport, Secured):
            return cls(transport.take_over(), timeout)
        transport.pause_reading()
        return cls(socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())), timeout)

    def send(self, kind: int, *parts: bytes | memoryview) -> None:
        """Sends one frame. Raises OSError."""
        first = head(kind, *parts)
        sent = self._connection.sendmsg((first, *parts))
        for part in (first, *parts):
            if sent < len(part):
                self._connection.sendall(memoryview(part)[sent:])
            sent = max(0, sent - len(part))

    def receive(self) -> tuple[int, memoryview]:
        """Kind and payload of the next frame; the next call overwrites the payload.

        Raises PeerProtocolError when the frame is invalid, EOFError when the connection ends,
        and OSError.
        """
        view = memoryview(self._buffer)
        self._fill(view[: HEAD.size])
        size, crc, kind = checked_head(self._buffer)
        if size > len(view):
            view = memoryview(bytearray(size))
        payload = view[:size]
        self._fill(payload)
        if crc32(payload) != crc:
            raise PeerProtocolError("a frame of a snapshot fails its checksum")
        return kind, payload

    def _fill(self, view: memoryview) -> None:
        while view:
            count = self._connection.recv_into(view)
            if not count:
                raise EOFError("the connection ended")
            view = view[count:]

    async def finished(self, work: "asyncio.Future[T]") -> T:
        """Waits for the thread that uses this channel; to cancel the wait ends its work."""
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            self.abort()
            await asyncio.wait((work,))
            work.exception()
            raise
        finally:
            # The work's error refers to this frame. If the frame referred back, only the garbage
            # collector would free them, with everything that the work has used.
            del work

    def abort(self) -> None:
        """Ends the connection, so that the thread that uses it fails at once."""
        try:
            self._connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            return  # it is closed already

    def close(self) -> None:
        self._connection.close()

"""A frame-level WebSocket client, which can also send what a library would not."""

import json
import socket
from collections.abc import Mapping
from http.client import parse_headers
from typing import Any

from websockets.frames import Frame, Opcode


def handshake(path: str, headers: Mapping[str, str] | None = None) -> bytes:
    """Returns an opening handshake with the key of RFC 6455 section 1.3."""
    fields = {
        "Host": "127.0.0.1",
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
        **(headers or {}),
    }
    lines = [f"GET {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


def encode_frame(data: bytes, opcode: Opcode = Opcode.TEXT, *, fin: bool = True) -> bytes:
    return Frame(opcode, data, fin).serialize(mask=True)


class WebSocketClient:
    """Sends `request` on a connected socket, and reads the head of the response."""

    def __init__(self, connected: socket.socket, request: bytes) -> None:
        self.socket = connected
        self.input = connected.makefile("rb")
        connected.sendall(request)
        self.status = int(self.input.readline().split()[1])
        self.headers = parse_headers(self.input)

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def send(self, data: bytes, opcode: Opcode = Opcode.TEXT, *, fin: bool = True) -> None:
        self.socket.sendall(encode_frame(data, opcode, fin=fin))

    def read_frame(self) -> Frame:
        flags, size = self.input.read(2)
        if size >= 126:
            size = int.from_bytes(self.input.read(2 if size == 126 else 8))
        return Frame(Opcode(flags & 0xF), self.input.read(size), bool(flags & 0x80))

    def read_message(self) -> bytes:
        frames = [self.read_frame()]
        assert frames[0].opcode is Opcode.TEXT, frames[0]
        while not frames[-1].fin:
            frames.append(self.read_frame())
            assert frames[-1].opcode is Opcode.CONT
        return b"".join(frame.data for frame in frames)

    def read_json(self) -> Any:
        return json.loads(self.read_message())

    def read_close_code(self) -> int:
        """Reads a close frame and the end of the connection."""
        frame = self.read_frame()
        assert frame.opcode is Opcode.CLOSE, frame
        assert self.input.read() == b""
        return int.from_bytes(frame.data[:2])

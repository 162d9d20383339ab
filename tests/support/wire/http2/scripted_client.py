"""A frame-level client of a server in virtual time, for tests of exactly what the server sends."""

import asyncio
import logging
from typing import Any

from hpack import Decoder, Encoder

from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.grpc import Code
from rusd.wire.http import HttpHandler
from rusd.wire.http2 import frames
from rusd.wire.http2.connection import Http2Connection
from rusd.wire.http2.frames import ErrorCode, Setting
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.server import ListenerProtocols, Server, ServerLimits
from rusd.wire.service import StreamMethod
from tests.support.node.virtual_time import block_loop, now
from tests.support.wire.harness import FakeService, http, prefixed
from tests.support.wire.http2.in_memory import GRPC_HEADERS, PSEUDO_HEADERS, FakeTransport


def headers(stream_id: int, method: str, *more: tuple[str, str], flags: int = 4) -> bytes:
    """Returns the HEADERS frame of a call. `more` adds or replaces fields."""
    fields = dict([*PSEUDO_HEADERS, (":path", f"/test.Test/{method}"), *GRPC_HEADERS, *more])
    block = Encoder().encode([(*field, True) for field in fields.items()], huffman=False)
    return frames.encode_frame(frames.HEADERS, flags, stream_id, block)


def data(stream_id: int, body: bytes, *, end: bool = False) -> bytes:
    """Returns as few DATA frames as `body` fits in."""
    first = frames.encode_frame(frames.DATA, end and len(body) <= 16384, stream_id, body[:16384])
    return first + data(stream_id, body[16384:], end=end) if len(body) > 16384 else first


def call(stream_id: int, method: str, message: bytes = b"", *more: tuple[str, str]) -> bytes:
    return headers(stream_id, method, *more) + data(stream_id, prefixed(message), end=True)


def cancel(stream_id: int) -> bytes:
    return frames.encode_rst_stream(stream_id, ErrorCode.CANCEL)


def response(stream_id: int, *frame_sizes: int) -> list[str]:
    """Returns a successful response, as `ScriptedClient.send` describes it."""
    body = [f"DATA {stream_id} {size}" for size in frame_sizes]
    return [f"HEADERS {stream_id} 200", *body, f"HEADERS {stream_id} OK end"]


class ScriptedClient:
    """One connection to its own server. Needs `in_virtual_time` and the `virtual_clock` fixture."""

    def __init__(
        self,
        *methods: StreamMethod,
        window: int | None = frames.DEFAULT_WINDOW_BYTES,
        handler: HttpHandler = http,
        **limits: Any,
    ) -> None:
        """`window` is the client's initial stream window, or None to skip the handshake."""
        block_loop(10_000)  # so that no point in time equals a duration
        log = logging.getLogger("wire")
        self.service = FakeService()
        self.dispatcher = BatchDispatcher((), log, now=now)
        self.memory = self.dispatcher.memory
        served = [*self.service.methods(), *methods]
        channel = InProcessChannel(self.dispatcher, {})
        self.server = server = Server(served, handler, ServerLimits(**limits), log, channel)
        router = server.tls_routers[ListenerProtocols.ALL]
        self.connection = Http2Connection(self.dispatcher, router, server, server.limits, log)
        self.calls = self.connection.calls
        self.transport = FakeTransport()
        self.fields: dict[str, str] = {}
        """The last header block that the server has sent."""
        self.connection.connection_made(self.transport)
        if window is not None:
            settings = frames.encode_settings({Setting.INITIAL_WINDOW_SIZE: window})
            self.connection.data_received(settings)
            self.dispatcher.flush()
            self.transport.written.clear()

    async def send(self, *chunks: bytes) -> list[str]:
        """Delivers the chunks together, and then calls `read`."""
        self.connection.data_received(b"".join(chunks))
        return await self.read()

    async def read(self, after_s: float = 1e-6) -> list[str]:
        """Waits until the server is idle. Returns the type, stream and content of new frames."""
        await asyncio.sleep(after_s)
        written = self.transport.written
        described = []
        while written:
            end = 9 + int.from_bytes(written[:3])
            text = self._describe(written[3], int.from_bytes(written[5:9]), bytes(written[9:end]))
            flag = " end" if written[3] in (frames.DATA, frames.HEADERS) else " ack"
            described.append(text.strip() + flag * (written[4] & 1))
            del written[:end]
        return described

    def _describe(self, kind: int, stream_id: int, payload: bytes) -> str:
        number = int.from_bytes(payload[:4])
        if kind == frames.HEADERS:
            self.fields = fields = {str(k): str(v) for k, v in Decoder().decode(payload)}
            code = fields.get("grpc-status")
            status = [fields.get(":status"), code and Code(int(code)).name]
            return f"HEADERS {stream_id} {' '.join(filter(None, status))}"
        if kind == frames.RST_STREAM:
            return f"RST_STREAM {stream_id} {ErrorCode(number).name}"
        if kind == frames.GOAWAY:
            return f"GOAWAY {number} {ErrorCode(payload[7]).name} {payload[8:].decode()}"
        if kind == frames.WINDOW_UPDATE:
            return f"WINDOW_UPDATE {stream_id} {number}"
        if kind == frames.DATA:
            return f"DATA {stream_id} {len(payload)}"
        assert stream_id == 0
        return (
            f"PING {payload.decode()}" if kind == frames.PING else f"SETTINGS {payload.hex(' ', 6)}"
        )

    def events(self) -> list[str]:
        """Returns the service's new events."""
        events = self.service.events
        return [" ".join(events.get()).strip() for _ in range(events.qsize())]

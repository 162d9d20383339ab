"""Test harness for rusd/wire: a server that runs in a thread, and a frame-level HTTP/2 client."""

import asyncio
import contextlib
import logging
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import uvloop
from hpack import Decoder, Encoder

from rusd.wire.grpc import Code, Status
from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode, Setting
from rusd.wire.http2.streams import Stream
from rusd.wire.server import Server, ServerLimits
from rusd.wire.service import StreamMethod, UnaryCall, UnaryMethod

TIMEOUT_S = 20.0
"""Maximum wait for an event that should happen immediately."""

Event = tuple[str, str]


class FakeService:
    """The gRPC methods that the tests call, and a record of their calls.

    Method paths are derived from the names of the handler methods and stream classes.
    """

    def __init__(self) -> None:
        self.events: queue.Queue[Event] = queue.Queue()
        self.held: list[UnaryCall] = []
        self.streams: list[Stream] = []

    def reset(self) -> None:
        self.events = queue.Queue()
        self.held = []
        self.streams = []

    def methods(self) -> list[UnaryMethod | StreamMethod]:
        unary = [self.echo, self.fail, self.hold, self.broken, self.large, self.metadata]
        unary.append(self.listing)
        stream = [Bidi, Silent, Push, Raising]
        return [
            *(UnaryMethod(f"/test.Test/{m.__name__.capitalize()}", m) for m in unary),
            *(StreamMethod(f"/test.Test/{k.__name__}", partial(k, self)) for k in stream),
        ]

    def echo(self, calls: list[UnaryCall]) -> None:
        self.events.put(("batch", str(len(calls))))
        for connection, stream_id, _, message in calls:
            connection.reply(stream_id, message)

    def fail(self, calls: list[UnaryCall]) -> None:
        for connection, stream_id, _, message in calls:
            connection.fail(stream_id, Status(Code.ABORTED, message.decode()))

    def hold(self, calls: list[UnaryCall]) -> None:
        """Keeps the calls in `held`, for the test to complete."""
        self.held += calls
        self.events.put(("held", str(len(calls))))

    def broken(self, calls: list[UnaryCall]) -> None:
        raise RuntimeError(f"broken for {len(calls)}")

    def large(self, calls: list[UnaryCall]) -> None:
        """Responds with the number of bytes that the request specifies in decimal."""
        for connection, stream_id, _, message in calls:
            connection.reply(stream_id, bytes(int(message)))

    def listing(self, calls: list[UnaryCall]) -> None:
        """Responds like `large`, but respects the client's backpressure on large responses."""
        for connection, stream_id, head, message in calls:
            if connection.may_build_large_response(stream_id):
                self.events.put(("made", str(stream_id)))
                connection.reply(stream_id, bytes(int(message)))
            else:
                resume = partial(self.listing, [(connection, stream_id, head, message)])
                connection.defer(stream_id, resume)

    def metadata(self, calls: list[UnaryCall]) -> None:
        """Responds with the value of the header that the request names."""
        for connection, stream_id, head, message in calls:
            connection.reply(stream_id, head.metadata.get(message, b"-"))

    def expect(self, *wanted: Event) -> None:
        """Waits for these events, in this order, skipping any others."""
        deadline = time.monotonic() + TIMEOUT_S
        for event in wanted:
            while self.events.get(timeout=max(0.01, deadline - time.monotonic())) != event:
                pass


class Silent:
    """A stream handler that sends nothing, and records each callback as an event."""

    def __init__(self, service: FakeService, stream: Stream) -> None:
        self.service = service
        self.stream = stream
        service.streams.append(stream)
        self.record("open", "")

    def record(self, event: str, detail: str) -> None:
        self.service.events.put((event, detail))

    def message(self, data: bytes) -> None:
        self.record("message", str(len(data)))

    def half_closed(self) -> None:
        self.record("half_closed", "")

    def closed(self) -> None:
        self.record("closed", "")

    def writable(self) -> None:
        self.record("writable", "")


class Bidi(Silent):
    """A stream handler that echoes each message, and finishes when the client half-closes."""

    def message(self, data: bytes) -> None:
        self.stream.send(data[: len(data) // 2], data[len(data) // 2 :])

    def half_closed(self) -> None:
        self.stream.finish()


class Push(Silent):
    """A stream handler that responds to "COUNT SIZE" with that many messages, pausing while
    congested.
    """

    remaining = 0
    size = 0

    def message(self, data: bytes) -> None:
        self.remaining, self.size = map(int, data.split())
        self.writable()

    def writable(self) -> None:
        while self.remaining and not self.stream.congested:
            self.remaining -= 1
            self.stream.send(bytes(self.size))
        self.record("pushed", str(self.remaining))
        if not self.remaining:
            self.stream.finish()


class Raising(Silent):
    def message(self, data: bytes) -> None:
        raise RuntimeError(f"no {len(data)} bytes for me")


def http(request: HttpRequest, exchange: HttpExchange) -> None:
    if request.path == "/broken":
        raise RuntimeError("broken")
    text = f"{request.method} {request.path} {request.query} {request.body.decode('latin-1')}"
    exchange.respond(HttpResponse(200 if request.path != "/missing" else 404, text.encode()))


class RunningServer(NamedTuple):
    """A running test server, with its service, event loop and port."""

    server: Server
    service: FakeService
    loop: asyncio.AbstractEventLoop
    port: int

    def run(self, action: Callable[[], Any]) -> Any:
        """Calls `action` on the server's event loop, and returns its result."""

        async def call() -> Any:
            return action()

        return asyncio.run_coroutine_threadsafe(call(), self.loop).result(TIMEOUT_S)

    def dial_and_send(self, data: bytes) -> socket.socket:
        """Connects and sends a little `data` before the server can accept the connection, so that
        none of its timeouts can expire in between.
        """

        def connect() -> socket.socket:
            raw = dial(self.port)
            raw.sendall(data)
            return raw

        raw: socket.socket = self.run(connect)
        return raw

    def start(self, coroutine: Any) -> Any:
        """Runs `coroutine` on the server's event loop, and returns its future."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)


@contextlib.contextmanager
def serving(
    limits: ServerLimits | None = None,
    http: HttpHandler = http,
) -> Iterator[RunningServer]:
    """Runs a server on a free port, with its event loop in a separate thread."""
    loop = uvloop.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    service = FakeService()

    async def start() -> Server:
        server = Server(
            service.methods(), http, limits or ServerLimits(), logging.getLogger("wire")
        )
        await server.listen("127.0.0.1", 0)
        return server

    server = asyncio.run_coroutine_threadsafe(start(), loop).result(TIMEOUT_S)
    try:
        yield RunningServer(server, service, loop, server.addresses[0][1])
    finally:
        asyncio.run_coroutine_threadsafe(server.close(), loop).result(TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(TIMEOUT_S)
        loop.close()


def dial(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), TIMEOUT_S)


def read_until_closed(raw: socket.socket) -> bytes:
    """Reads and returns all bytes until the server closes the connection."""
    data = b""
    try:
        while chunk := raw.recv(1 << 16):
            data += chunk
    except ConnectionResetError:
        pass
    return data


class Frame(NamedTuple):
    kind: int
    flags: int
    stream_id: int
    payload: bytes


class GrpcResponse(NamedTuple):
    messages: list[bytes]
    headers: dict[str, str]
    """The response's headers and trailers, merged."""


class RawClient:
    """An HTTP/2 client that can send arbitrary frames, including invalid ones."""

    def __init__(self, port: int, *, greet: bool = True, **settings: int) -> None:
        self.socket = dial(port)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.encoder = Encoder()
        self.decoder = Decoder()
        self.decoder.max_header_list_size = 1 << 20
        self.received: list[Frame] = []
        self._buffer = b""
        self._headers: dict[int, dict[str, str]] = {}
        self._next_stream = 1
        if greet:
            wanted = {Setting[name.upper()]: value for name, value in settings.items()}
            self.send(frames.PREFACE, frames.encode_settings(wanted), frames.encode_frame(4, 1, 0))
            # Consume the handshake, so that later frames are responses to the test.
            self.read_until(lambda f: f.kind == frames.SETTINGS and f.flags == 1)

    def close(self) -> None:
        self.socket.close()

    def __enter__(self) -> "RawClient":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, *chunks: bytes) -> None:
        self.socket.sendall(b"".join(chunks))

    def header_block(
        self, target: str = "/test.Test/Echo", *more: tuple[str, str], **changes: str
    ) -> bytes:
        """Encodes a request's header block. `changes` overrides pseudo-headers."""
        pseudo = {"method": "POST", "scheme": "http", "path": target, "authority": "test"}
        pseudo |= changes
        fields = [(f":{name}", value) for name, value in pseudo.items() if value]
        names = {name for name, _ in more}
        usual = [("content-type", "application/grpc"), ("te", "trailers")]
        fields += [field for field in usual if field[0] not in names]
        return self.encoder.encode([*fields, *more])

    def new_stream_id(self) -> int:
        """Allocates a new stream ID."""
        self._next_stream += 2
        return self._next_stream - 2

    def open(self, path: str = "/test.Test/Echo", *more: tuple[str, str], flags: int = 4) -> int:
        stream_id = self.new_stream_id()
        self.send(frames.encode_frame(1, flags, stream_id, self.header_block(path, *more)))
        return stream_id

    def data(self, stream_id: int, payload: bytes, *, end: bool = True) -> None:
        self.send(frames.encode_frame(0, int(end), stream_id, payload))

    def start_call(
        self, path: str, message: bytes, *more: tuple[str, str], end: bool = True
    ) -> int:
        """Starts a call, and returns its stream ID. The headers and the message are sent together,
        so that a deadline cannot expire between them.
        """
        stream_id = self.new_stream_id()
        self.send(
            frames.encode_frame(1, 4, stream_id, self.header_block(path, *more)),
            frames.encode_frame(0, int(end), stream_id, prefixed(message)),
        )
        return stream_id

    def call(self, path: str, message: bytes, *more: tuple[str, str]) -> GrpcResponse:
        stream_id = self.open(path, *more)
        self.data(stream_id, prefixed(message))
        return self.read_response(stream_id)

    def read_frame(self) -> Frame | None:
        """Reads the next frame, or returns None if the server has closed the connection."""
        while True:
            if len(self._buffer) >= 9:
                length = int.from_bytes(self._buffer[:3], "big")
                if len(self._buffer) >= 9 + length:
                    kind = self._buffer[3]
                    flags = self._buffer[4]
                    stream_id = int.from_bytes(self._buffer[5:9], "big")
                    frame = Frame(kind, flags, stream_id, self._buffer[9 : 9 + length])
                    self._buffer = self._buffer[9 + length :]
                    self.received.append(frame)
                    if kind == frames.HEADERS:
                        fields = self.decoder.decode(frame.payload)
                        self._headers.setdefault(stream_id, {}).update(
                            {str(k): str(v) for k, v in fields}
                        )
                    return frame
            try:
                data = self.socket.recv(1 << 16)
            except ConnectionResetError:
                data = b""
            if not data:
                return None
            self._buffer += data

    def read_until(self, wanted: Callable[[Frame], object]) -> Frame:
        """Reads frames until one satisfies `wanted`, and returns it."""
        while (frame := self.read_frame()) is not None:
            if wanted(frame):
                return frame
        raise AssertionError(f"connection closed after {self.received[-5:]}")

    def read_response(self, stream_id: int) -> GrpcResponse:
        """Reads a stream's complete response, without sending WINDOW_UPDATE frames."""
        if not any(f.stream_id == stream_id and self._ends_stream(f) for f in self.received):
            self.read_until(lambda f: f.stream_id == stream_id and self._ends_stream(f))
        own = [f for f in self.received if f.stream_id == stream_id]
        data = b"".join(f.payload for f in own if f.kind == frames.DATA)
        return GrpcResponse(split_messages(data), self._headers[stream_id])

    @staticmethod
    def _ends_stream(frame: Frame) -> bool:
        if frame.kind == frames.RST_STREAM:
            raise AssertionError(f"stream reset: {frame}")
        return frame.kind in (frames.HEADERS, frames.DATA) and bool(frame.flags & 1)

    def reset_code(self, stream_id: int) -> ErrorCode:
        """Waits for the server to reset a stream, and returns the error code."""
        frame = self.read_until(lambda f: f.kind == frames.RST_STREAM and f.stream_id == stream_id)
        return ErrorCode(int.from_bytes(frame.payload, "big"))

    def goaway(self) -> tuple[ErrorCode, str]:
        """Waits for GOAWAY and for the connection to close. Returns the error code and
        debug data.
        """
        frame = self.read_until(lambda f: f.kind == frames.GOAWAY)
        while (rest := self.read_frame()) is not None:
            assert rest.kind != frames.DATA
        code = ErrorCode(int.from_bytes(frame.payload[4:8], "big"))
        return code, frame.payload[8:].decode()

    def sync(self) -> None:
        """Waits until the server has handled everything sent so far, using a PING."""
        self.send(frames.encode_frame(frames.PING, 0, 0, bytes(8)))
        self.read_until(lambda f: f.kind == frames.PING)

    def sync_or_goaway(self) -> None:
        """Sends a PING, and waits for its ACK or for GOAWAY."""
        self.send(frames.encode_frame(frames.PING, 0, 0, bytes(8)))
        self.read_until(lambda f: f.kind in (frames.PING, frames.GOAWAY))

    def remaining_frame_types(self) -> list[int]:
        """Returns the types of the frames received until the server closes the connection."""
        kinds = []
        while (frame := self.read_frame()) is not None:
            kinds.append(frame.kind)
        return kinds

    def assert_echo_works(self) -> None:
        assert self.call("/test.Test/Echo", b"works").messages == [b"works"]


def prefixed(message: bytes, compressed: int = 0) -> bytes:
    """Returns a gRPC message with its length prefix."""
    return bytes((compressed,)) + len(message).to_bytes(4, "big") + message


def split_messages(data: bytes) -> list[bytes]:
    """Splits a response body into its gRPC messages."""
    found = []
    position = 0
    while position < len(data):
        start = position + 5
        assert data[position] == 0
        position = start + int.from_bytes(data[position + 1 : start], "big")
        assert position <= len(data)
        found.append(data[start:position])
    return found

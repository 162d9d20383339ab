"""WebSocket framing, back-pressure and closing, over real sockets."""

import socket
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from queue import Queue

import pytest
from websockets.frames import CloseCode, Frame, Opcode

from rusd.wire.http import HttpExchange, HttpRequest
from rusd.wire.http1.connection import Http1Connection, Http1Exchange
from rusd.wire.http1.websocket import WebSocket
from rusd.wire.limits import ServerLimits
from tests.support.heap import allocated_bytes
from tests.support.members import wait_for
from tests.support.wire.harness import TIMEOUT_S, RunningServer, dial, http, serving
from tests.support.wire.websocket import WebSocketClient, encode_frame, handshake

MAX_MESSAGE_BYTES = 100_000


class Peer:
    """Accepts one WebSocket at /ws, and lets the test act as its handler."""

    running: RunningServer
    websocket: WebSocket

    def __init__(self) -> None:
        self.events: Queue[bytes | str] = Queue()
        self.endless_line = b""
        """What to write whenever the socket is writable."""

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        if request.path != "/ws":
            http(request, exchange)
            return
        assert isinstance(exchange, Http1Exchange)
        self.websocket = WebSocket(exchange, self.running.server.dispatcher.message_scheduler)
        self.websocket.listener = self
        self.websocket.accept(request, None)

    def closed(self) -> None:
        self.events.put("closed")

    def writable(self) -> None:
        while self.endless_line and not (self.websocket.congested or self.websocket.is_finished):
            self.websocket.write(self.endless_line)

    def receive(self, held_bytes: int = 0) -> bytes | str:
        self.running.run(lambda: self.websocket.receive(self.events.put, held_bytes))
        return self.events.get(timeout=TIMEOUT_S)

    def buffered_bytes(self) -> int:
        memory = self.running.server.dispatcher.memory
        return int(self.running.run(lambda: sum(c.buffered_bytes for c in memory.connections)))


@pytest.fixture
def peer() -> Iterator[Peer]:
    peer = Peer()
    with serving(ServerLimits(max_http1_body_bytes=MAX_MESSAGE_BYTES), peer.handle) as running:
        peer.running = running
        yield peer


@pytest.fixture
def client(peer: Peer) -> Iterator[WebSocketClient]:
    with closing(WebSocketClient(dial(peer.running.port), handshake("/ws"))) as client:
        assert client.status == 101
        yield client


def test_websocket_accepts_frames_sent_with_the_handshake(peer: Peer) -> None:
    request = handshake("/ws", {"Connection": "keep-alive, upgrade", "Upgrade": "WebSocket"})
    with closing(WebSocketClient(dial(peer.running.port), request + encode_frame(b"a"))) as client:
        assert client.headers["sec-websocket-accept"] == "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        assert peer.receive() == b"a"


@pytest.mark.parametrize(
    "headers",
    [{"Sec-WebSocket-Version": "8"}, {"Sec-WebSocket-Key": "YQ=="}, {"Sec-WebSocket-Key": "é"}],
)
def test_invalid_websocket_handshake_gets_400(peer: Peer, headers: dict[str, str]) -> None:
    with closing(WebSocketClient(dial(peer.running.port), handshake("/ws", headers))) as client:
        assert (client.status, client.headers["sec-websocket-version"]) == (400, "13")


def test_declined_websocket_upgrade_continues_as_http(peer: Peer) -> None:
    after = b"GET /after HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    with closing(WebSocketClient(dial(peer.running.port), handshake("/other") + after)) as client:
        assert client.status == 200
        assert client.input.read().endswith(b"GET /after  ")


def test_websocket_joins_fragments_around_a_ping(peer: Peer, client: WebSocketClient) -> None:
    client.send(b"a", Opcode.BINARY, fin=False)
    client.send(b"hello", Opcode.PING)
    assert client.read_frame() == Frame(Opcode.PONG, b"hello")
    client.send(bytes(MAX_MESSAGE_BYTES - 1), Opcode.CONT)
    assert peer.receive() == b"a" + bytes(MAX_MESSAGE_BYTES - 1)


def test_websocket_sends_each_line_as_one_message(peer: Peer, client: WebSocketClient) -> None:
    for data in (b"one\n", b"t", b"wo"):
        peer.running.run(partial(peer.websocket.write, data))
    peer.running.run(peer.websocket.end)
    assert [client.read_message(), client.read_message()] == [b"one", b"two"]
    assert client.read_close_code() == CloseCode.NORMAL_CLOSURE
    assert peer.events.empty()


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (encode_frame((4000).to_bytes(2), Opcode.CLOSE), 4000),
        (b"\x81\x01a", CloseCode.PROTOCOL_ERROR),
        (b"\x81\xff" + (1 << 40).to_bytes(8) + bytes(4), CloseCode.MESSAGE_TOO_BIG),
        (
            encode_frame(bytes(MAX_MESSAGE_BYTES), fin=False) + encode_frame(b"a", Opcode.CONT),
            CloseCode.MESSAGE_TOO_BIG,
        ),
    ],
    ids=["close", "unmasked", "large frame", "large fragments"],
)
def test_websocket_closes_with_the_reason(
    peer: Peer, client: WebSocketClient, data: bytes, code: int
) -> None:
    client.socket.sendall(data)
    assert client.read_close_code() == code
    assert peer.events.get(timeout=TIMEOUT_S) == "closed"


def test_websocket_held_bytes_count_towards_the_size_limit(
    peer: Peer, client: WebSocketClient
) -> None:
    client.send(b"b")
    assert peer.receive(MAX_MESSAGE_BYTES - 1) == b"b"
    client.send(b"b")
    assert peer.receive(MAX_MESSAGE_BYTES) == "closed"
    assert client.read_close_code() == CloseCode.MESSAGE_TOO_BIG


def test_websocket_reports_a_disconnect(peer: Peer, client: WebSocketClient) -> None:
    client.close()
    assert peer.events.get(timeout=TIMEOUT_S) == "closed"


@pytest.mark.parametrize("is_fragment", [False, True])
def test_incomplete_websocket_message_counts_as_buffered(
    peer: Peer, client: WebSocketClient, is_fragment: bool
) -> None:
    frame = encode_frame(bytes(90_000), fin=not is_fragment)
    client.socket.sendall(frame if is_fragment else frame[:-1])
    wait_for(lambda: peer.buffered_bytes() >= 90_000, TIMEOUT_S, "the message to be counted")
    client.socket.sendall(encode_frame(b"", Opcode.CONT) if is_fragment else frame[-1:])
    assert peer.receive() == bytes(90_000)
    peer.running.run(lambda: peer.websocket.receive(peer.events.put))
    assert peer.buffered_bytes() == 0


@pytest.mark.parametrize("opcode", [Opcode.TEXT, Opcode.PING])
def test_websocket_stops_reading_when_nothing_is_consumed(
    peer: Peer, client: WebSocketClient, opcode: Opcode
) -> None:
    """The handler takes no message, and the client reads no pong."""
    flood = encode_frame(bytes(125), opcode) * 1000
    client.socket.settimeout(0.3)
    with pytest.raises(TimeoutError):  # noqa: PT012
        for _ in range(1000):
            client.socket.sendall(flood)
    assert peer.buffered_bytes() < 2 << 20


def test_websocket_stops_reading_while_it_waits_for_a_time_slice(
    peer: Peer, client: WebSocketClient
) -> None:
    """The time slice ends when the backlog is still too short to pause reading."""
    pongs = encode_frame(b"", Opcode.PONG) * 100

    def is_reading_after_flood() -> bool:
        (connection,) = peer.running.server.dispatcher.memory.connections
        assert isinstance(connection, Http1Connection)
        while connection.buffered_bytes < 2 * connection.MAX_PARSE_BYTES:
            connection.data_received(pongs)
        assert connection._transport is not None
        return connection._transport.is_reading()

    assert not peer.running.run(is_reading_after_flood)
    client.send(b"", Opcode.PING)
    assert client.read_frame().opcode is Opcode.PONG


def test_websocket_responds_to_ping_during_an_endless_response(
    peer: Peer, client: WebSocketClient
) -> None:
    peer.endless_line = bytes(1 << 20) + b"\n"
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    peer.running.run(peer.writable)
    client.send(b"", Opcode.PING)
    assert any(client.read_frame().opcode is Opcode.PONG for _ in range(100))


def test_slow_reader_that_pings_gets_the_end_of_the_response(
    peer: Peer, client: WebSocketClient
) -> None:
    peer.running.run(lambda: peer.websocket.write(bytes(500_000) + b"\n"))
    peer.running.run(peer.websocket.end)
    for _ in range(3):
        client.send(b"", Opcode.PING)
        peer.running.run(lambda: None)
    assert client.read_message() == bytes(500_000)
    assert client.read_close_code() == CloseCode.NORMAL_CLOSURE


def test_shutdown_closes_a_websocket_without_a_call(peer: Peer, client: WebSocketClient) -> None:
    peer.websocket.listener = None
    peer.running.run(peer.running.server.send_goaway)
    assert client.read_close_code() == CloseCode.GOING_AWAY


def test_websocket_keeps_no_buffer_after_a_large_message(
    peer: Peer, client: WebSocketClient
) -> None:
    def echo(size: int) -> None:
        client.send(bytes(size))
        assert peer.receive() == bytes(size)
        peer.running.run(lambda: peer.websocket.write(bytes(size) + b"\n"))
        assert client.read_message() == bytes(size)

    echo(1)
    before = allocated_bytes()
    echo(MAX_MESSAGE_BYTES)
    assert allocated_bytes() - before < MAX_MESSAGE_BYTES / 2

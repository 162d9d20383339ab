"""WebSocket framing, back-pressure and closing, over real sockets."""

import socket
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from queue import Queue

import pytest
from websockets.frames import CloseCode, Frame, Opcode

from rusd.wire.http import HttpExchange, HttpRequest, HttpResponse
from rusd.wire.http1.connection import Http1Connection, Http1Exchange
from rusd.wire.http1.websocket import WebSocket
from rusd.wire.limits import ServerLimits
from tests.support.heap import allocated_bytes
from tests.support.members import wait_for
from tests.support.node.virtual_time import in_virtual_time
from tests.support.wire.harness import TIMEOUT_S, RunningServer, dial, http, serving
from tests.support.wire.memory_socket import MemorySocket
from tests.support.wire.virtual_server import VirtualServer, settle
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
        assert client.headers.keys() == ["Upgrade", "Connection", "Sec-WebSocket-Accept", "Date"]
        assert peer.receive() == b"a"


@pytest.mark.parametrize(
    "headers",
    [{"Sec-WebSocket-Version": "8"}, {"Sec-WebSocket-Key": "YQ=="}, {"Sec-WebSocket-Key": "é"}],
)
def test_invalid_websocket_handshake_gets_400(peer: Peer, headers: dict[str, str]) -> None:
    with closing(WebSocketClient(dial(peer.running.port), handshake("/ws", headers))) as client:
        assert (client.status, client.headers["sec-websocket-version"]) == (400, "13")
        assert peer.websocket.is_finished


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


@pytest.mark.medium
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
    assert all(client.read_frame().opcode is Opcode.TEXT for _ in range(3))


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


async def open_in_memory(*, draining: bool = False) -> tuple[MemorySocket, WebSocket]:
    """Returns both ends of a WebSocket whose handler has accepted it after a delay."""
    requests: list[tuple[HttpRequest, HttpExchange]] = []
    server = VirtualServer(lambda *request: requests.append(request))
    client = await server.dial(handshake("/") + encode_frame(b"", Opcode.PING))
    client.can_half_close = True
    if draining:
        server.send_goaway()
    ((request, exchange),) = requests
    assert isinstance(exchange, Http1Exchange)
    websocket = WebSocket(exchange, server.dispatcher.message_scheduler)
    websocket.accept(request, "chat")
    head, _, client.written = client.written.partition(b"\r\n\r\n")
    assert b"\r\nSec-WebSocket-Protocol: chat\r\n" in head
    return client, websocket


@in_virtual_time
async def test_websocket_reads_on_once_its_messages_are_received_or_discarded() -> None:
    client, websocket = await open_in_memory()
    assert (client.take_written(), websocket.buffered_bytes) == (b"\x8a\x00", 0)
    client.protocol.resume_writing()
    assert (websocket.remote, websocket.secure, websocket.congested) == (
        "192.0.2.1:99",
        False,
        False,
    )
    await client.deliver(encode_frame(b"a") + encode_frame(b"bc"))
    await client.deliver(encode_frame(b"1", Opcode.PING) + encode_frame(b"def"))
    received: list[bytes] = []
    for expected in (([b"a"], 1 + 2, b""), ([b"a", b"bc"], 2 + 3, b"\x8a\x011")):
        websocket.receive(received.append)
        await settle()
        assert (received, websocket.buffered_bytes, client.take_written()) == expected
    await client.deliver(encode_frame(bytes(20_000)) + encode_frame(b"2", Opcode.PING))
    assert not client.reading
    websocket.receive(received.append)
    websocket.discard_messages()
    await settle()
    assert (len(received), websocket.buffered_bytes, client.reading) == (2, 0, True)
    assert client.written == b"\x8a\x012"


@in_virtual_time
async def test_finished_websocket_half_closes_and_discards_its_input() -> None:
    client, websocket = await open_in_memory()
    await client.deliver(encode_frame(b"a") + encode_frame(bytes(20_000)))
    for _ in range(2):
        websocket.respond(HttpResponse(404, b"no"))
    await client.deliver(handshake("/"))
    assert client.written == b"\x8a\x00" + b"\x81\x02no" + b"\x88\x02" + (1000).to_bytes(2)
    assert (client.half_closed, client.reading, client.closed) == (True, True, False)
    assert client.protocol.buffered_bytes == 0


@in_virtual_time
async def test_shutdown_waits_only_for_a_websocket_with_a_call() -> None:
    client, _ = await open_in_memory(draining=True)
    assert (client.take_written(), client.closed) == (b"\x88\x02" + (1001).to_bytes(2), True)
    client, websocket = await open_in_memory()
    websocket.listener = Peer()
    client.protocol.drain()
    assert not client.closed
    websocket.end()
    assert client.closed

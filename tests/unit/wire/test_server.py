"""The server's lifecycle: protocol detection, keepalive, timeouts, drain and close."""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection

import pytest

from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.limits import KIB, MIB
from rusd.wire.refusals import Limit
from rusd.wire.server import ServerLimits
from rusd.wire.transport import half_close_transport
from tests.support.heap import allocated_bytes
from tests.support.node.virtual_time import block_loop, in_virtual_time, now
from tests.support.wire.harness import (
    TIMEOUT_S,
    RawClient,
    RunningServer,
    dial,
    prefixed,
    read_until_closed,
    serving,
)
from tests.support.wire.http2.scripted_client import call
from tests.support.wire.memory_socket import MemorySocket, connect
from tests.support.wire.virtual_server import VirtualServer, settle

SHORT_TIMEOUTS = ServerLimits(
    check_interval=0.02,
    keepalive_interval=0.1,
    keepalive_timeout=1.0,
    idle_timeout=0.5,
)
FREQUENT_PINGS = replace(SHORT_TIMEOUTS, idle_timeout=TIMEOUT_S, keepalive_timeout=TIMEOUT_S)
"""Limits for the tests in which the connection must stay open."""


def connect_and_send(running: RunningServer, send: Callable[[RawClient], object]) -> RawClient:
    """Sends the handshake and calls `send` before the server can accept the connection, so that
    none of its timeouts can expire in between.
    """

    def connect() -> RawClient:
        client = RawClient(running.port, greet=False)
        client.send(frames.PREFACE, frames.encode_settings({}), frames.encode_frame(4, 1, 0))
        send(client)
        return client

    client: RawClient = running.run(connect)
    client.read_until(lambda f: f.kind == frames.SETTINGS and f.flags == 1)
    return client


def test_server_detects_protocol_from_single_bytes() -> None:
    with serving() as running:
        with RawClient(running.port, greet=False) as client:
            for byte in frames.PREFACE + frames.encode_settings({}):
                client.send(bytes((byte,)))
            client.assert_echo_works()
        with dial(running.port) as raw:
            # Shares two bytes with the preface.
            for byte in b"PROPFIND / HTTP/1.0\r\n\r\n":
                raw.sendall(bytes((byte,)))
            assert read_until_closed(raw).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    ("sent", "response"),
    [
        (b"", b""),
        (b"PRI * HT", b""),
        (frames.PREFACE, b""),
        (b"GET / HTTP/1.1\r\nHost:", b""),
        (b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n", b"HTTP/1.1 200"),
    ],
    ids=["nothing", "half a preface", "a preface", "half a request", "a request"],
)
def test_server_closes_stalled_connection(sent: bytes, response: bytes) -> None:
    with serving(SHORT_TIMEOUTS) as running, running.dial_and_send(sent) as raw:
        assert read_until_closed(raw).startswith(response)


def test_server_serves_client_that_never_acks_settings() -> None:
    with serving(FREQUENT_PINGS) as running, RawClient(running.port, greet=False) as client:
        client.send(frames.PREFACE, frames.encode_settings({}))
        client.read_until(
            lambda f: f.kind == frames.PING and not f.flags
        )  # a timeout check has run
        client.assert_echo_works()


def test_timeout_check_is_skipped_after_blocked_loop() -> None:
    """Data that clients sent while the event loop was blocked has not been read yet."""

    class Silent:
        checks = buffered_bytes = shared_bytes = 0

        def check_timeouts(self, _now: float) -> None:
            self.checks += 1

    def run_checks() -> list[int]:
        server = running.server
        silent = Silent()
        server._connections = {silent}
        server._last_check_at = time.monotonic() - 60.0
        seen = []
        for _ in range(2):
            server._check_timeouts()
            seen.append(silent.checks)
        server._connections = set()
        return seen

    with serving() as running:
        assert running.run(run_checks) == [0, 1]


def test_incomplete_header_block_times_out() -> None:
    incomplete = frames.encode_frame(1, 0, 1, b"\x82")
    with (
        serving(SHORT_TIMEOUTS) as running,
        connect_and_send(running, lambda new: new.send(incomplete)) as client,
    ):
        assert client.goaway() == (ErrorCode.ENHANCE_YOUR_CALM, "header block timed out")


def test_keepalive_closes_connection_only_without_ping_ack() -> None:
    with serving(FREQUENT_PINGS) as running, RawClient(running.port) as client:
        for _ in range(3):
            ping = client.read_until(lambda f: f.kind == frames.PING and not f.flags)
            client.send(frames.encode_frame(frames.PING, 1, 0, ping.payload))
        client.assert_echo_works()
    with (
        serving(SHORT_TIMEOUTS) as running,
        connect_and_send(running, lambda new: new.open("/test.Test/Silent")) as client,
    ):
        running.service.expect(("open", ""), ("closed", ""))
        assert client.remaining_frame_types() == [frames.PING]


def test_drain_finishes_open_calls_and_rejects_new_ones() -> None:
    with serving() as running, RawClient(running.port) as client:
        held = client.open("/test.Test/Hold")
        client.data(held, prefixed(b""))
        running.service.expect(("held", "1"))
        drained = running.start(running.server.drain(TIMEOUT_S))
        first = client.read_until(lambda f: f.kind == frames.GOAWAY)
        assert int.from_bytes(first.payload[:4], "big") == 2**31 - 1
        ping = client.read_until(lambda f: f.kind == frames.PING)
        stream = client.open("/test.Test/Silent")  # could delay the shutdown
        refusal = client.read_until(lambda f: f.kind == frames.RST_STREAM and f.stream_id == stream)
        assert int.from_bytes(refusal.payload, "big") == ErrorCode.REFUSED_STREAM
        client.assert_echo_works()  # an in-flight unary call is still served
        client.send(frames.encode_frame(frames.PING, 1, 0, ping.payload))
        second = client.read_until(lambda f: f.kind == frames.GOAWAY)
        last = int.from_bytes(second.payload[:4], "big")
        assert last > stream
        late = client.open()
        assert late > last
        client.data(late, prefixed(b"too late"))
        with pytest.raises(OSError, match="refused"):
            dial(running.port)
        call = running.service.held.pop()
        running.run(lambda: call[0].reply(call[1], b"finished"))
        assert client.read_response(held).messages == [b"finished"]
        while client.read_frame() is not None:
            pass
        assert not [f for f in client.received if f.stream_id == late]
        client.close()
        drained.result(TIMEOUT_S)


def test_drain_closes_streams_after_timeout() -> None:
    with serving() as running, RawClient(running.port) as client:
        client.open("/test.Test/Silent")
        running.service.expect(("open", ""))
        drained = running.start(running.server.drain(0.1))
        running.service.expect(("closed", ""))
        while client.read_frame() is not None:
            pass
        client.close()
        drained.result(TIMEOUT_S)


def test_close_sends_goaway() -> None:
    with serving() as running, RawClient(running.port) as client:
        client.assert_echo_works()
        closed = running.start(running.server.close())
        assert client.goaway() == (ErrorCode.NO_ERROR, "")
        client.close()
        closed.result(TIMEOUT_S)


def test_server_listens_on_several_addresses() -> None:
    with serving() as running:
        running.start(running.server.listen("127.0.0.1", 0)).result(TIMEOUT_S)
        ports = [port for _, port in running.server.addresses]
        assert len(set(ports)) == 2
        for port in ports:
            with RawClient(port) as client:
                client.assert_echo_works()


def test_http1_connection_keeps_no_buffer_after_a_large_request() -> None:
    def echo(size: int) -> None:
        client.request("POST", "/" + "a" * size, bytes(10 * size))
        assert len(client.getresponse().read()) > 11 * size
        running.run(lambda: None)  # the handler has returned

    with serving() as running, closing(HTTPConnection("127.0.0.1", running.port)) as client:
        echo(1)
        before = allocated_bytes()
        echo(60_000)
        assert allocated_bytes() - before < 40_000


def test_open_http2_stream_keeps_no_buffer_after_a_large_message() -> None:
    def echo(size: int) -> None:
        data = prefixed(bytes(size))
        for start in range(0, len(data), frames.MAX_FRAME_BYTES):
            client.data(stream_id, data[start : start + frames.MAX_FRAME_BYTES], end=False)
        missing = len(data)
        while missing:
            missing -= len(client.read_until(lambda f: f.kind == frames.DATA).payload)
        client.sync()
        client.received.clear()

    with serving() as running, RawClient(running.port) as client:
        stream_id = client.open("/test.Test/Bidi")
        echo(1)
        before = allocated_bytes()
        echo(60_000)
        assert allocated_bytes() - before < 40_000


GREETING = frames.PREFACE + frames.encode_settings({})


@pytest.mark.usefixtures("virtual_clock")
@in_virtual_time
async def test_calls_on_different_connections_expire_at_their_own_deadlines() -> None:
    server = VirtualServer()
    await server.dial(b"GET")
    for timeout in ("2S", "1S", "3S"):
        await server.dial(GREETING + call(1, "Hold", b"", ("grpc-timeout", timeout)))
    for delay_s, still_open in ((0.9, 3), (0.2, 2), (0.8, 2), (0.2, 1), (1, 0)):
        await asyncio.sleep(delay_s)
        assert server.counts().open.total() == still_open


@pytest.mark.usefixtures("virtual_clock")
@in_virtual_time
async def test_timeout_checks_resume_after_a_blocked_loop(caplog: pytest.LogCaptureFixture) -> None:
    server = VirtualServer(idle_timeout=5)
    await server.listen("127.0.0.1", 0)
    await asyncio.sleep(1.5)
    caplog.set_level("INFO", "wire")
    await connect(server).disconnect()
    silent = connect(server)
    served = await server.dial(GREETING)
    await asyncio.sleep(4)
    block_loop(2)
    await asyncio.sleep(0.9)
    assert not silent.closed
    block_loop(2)  # a loop that is always late skips only every other check
    await settle()
    assert (silent.closed, served.closed) == (True, False)
    assert caplog.messages == ["closing connection: timed out waiting for the first request"]
    await server.close()


@pytest.mark.parametrize("is_graceful", [False, True])
@pytest.mark.usefixtures("virtual_clock")
@in_virtual_time
async def test_shutdown_waits_for_the_last_connection_but_not_forever(is_graceful: bool) -> None:
    server = VirtualServer()
    await server.listen("127.0.0.1", 0)
    ((_, port),) = server.addresses
    undecided, leaving, staying = [
        await server.dial(data) for data in (b"P", GREETING, frames.PREFACE)
    ]
    await leaving.disconnect()
    assert staying.written, "the preface alone starts HTTP/2"
    started_at = now()
    stopping = asyncio.create_task(server.drain(5) if is_graceful else server.close())
    await settle()
    assert (undecided.closed, staying.closed) == (True, not is_graceful)
    with pytest.raises(ConnectionRefusedError):
        dial(port)
    staying.closed = False  # as while its client does not read the rest
    await stopping
    assert staying.closed
    assert now() - started_at == pytest.approx(7 if is_graceful else 2)
    await staying.disconnect()
    for without_connections in (server, VirtualServer()):
        await asyncio.wait_for(without_connections.drain(5), 0.1)


@in_virtual_time
async def test_busy_server_postpones_new_connections() -> None:
    server = VirtualServer()
    server.dispatcher.frame_scheduler.exhaust_slice()
    clients = served, closing, lost = [connect(server) for _ in range(3)]
    for client in clients:
        client.protocol.data_received(GREETING + call(1, "Echo"))
        assert (client.reading, client.take_written()) == (False, b"")
    closing.close()
    await lost.disconnect()
    await settle()
    assert (served.reading, len(server.connections), server.events()) == (True, 1, ["batch 1"])


@pytest.mark.usefixtures("virtual_clock")
@in_virtual_time
async def test_server_closes_a_stalled_client_that_exhausts_the_memory() -> None:
    server = VirtualServer()
    server.dispatcher.memory.resize(MIB)
    for _ in range(2):  # more listeners do not make the checks more frequent
        await server.listen("127.0.0.1", 0)
    client = await server.dial(GREETING + call(1, "Large", b"1100000"))
    await asyncio.sleep(14.5)
    assert not client.closed
    await asyncio.sleep(2)
    assert (client.closed, server.refusals.counts[Limit.SLOW_CLIENT]) == (True, 1)
    await server.close()


@pytest.mark.parametrize(
    ("sent", "limits"),
    [(GREETING, (16 * KIB, 4 * KIB)), (b"GET", (64 * KIB, 16 * KIB))],
    ids=["HTTP/2", "HTTP/1.1"],
)
@in_virtual_time
async def test_transport_pauses_at_the_water_marks_of_streams(sent: bytes, limits: object) -> None:
    assert (await VirtualServer().dial(sent)).write_buffer_limits == limits


@in_virtual_time
async def test_half_close_disconnects_an_http2_client_whose_traffic_stays_counted() -> None:
    server = VirtualServer()
    client = await server.dial(GREETING + call(1, "Large", b"10"))
    assert not client.protocol.eof_received()
    await client.disconnect()
    assert (server.bytes_received, server.bytes_sent) == (7, 15)


@in_virtual_time
async def test_http2_connection_discards_input_for_a_second_after_goaway() -> None:
    client = await VirtualServer().dial(GREETING)
    client.can_half_close = True
    client.unread = 3 * MIB
    await client.deliver(call(1, "Echo"))
    assert not client.reading
    client.unread = 0
    client.protocol.close()
    await asyncio.sleep(0.9)
    assert (client.half_closed, client.reading, client.closed) == (True, True, False)
    assert client.protocol.buffered_bytes == 0
    await asyncio.sleep(0.2)
    assert client.closed


def test_half_close_aborts_a_connection_that_was_reset() -> None:
    class ResetSocket(MemorySocket):
        def write_eof(self) -> None:
            raise ConnectionResetError

    transport = ResetSocket(asyncio.Protocol())
    transport.can_half_close = True
    assert (half_close_transport(transport), transport.closed) == (False, True)

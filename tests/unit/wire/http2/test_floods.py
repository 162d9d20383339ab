"""Abusive clients against each limit that keeps one client from monopolising the server."""

import ssl
import time
from pathlib import Path

import pytest

from rusd.config import load
from rusd.pki.authority import CertificateAuthority
from rusd.runtime.log import NULL_LOGGER
from rusd.tls.endpoint import setup_client_tls
from rusd.wire.grpc import Code
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode, Setting
from rusd.wire.refusals import Limit
from rusd.wire.server import ListenerProtocols, ServerLimits
from tests.support.tls.certificates import CertificateDirectory
from tests.support.wire.harness import RawClient, RunningServer, prefixed, serving
from tests.support.wire.http2.in_memory import InMemoryConnection, run_pending

CALM = ErrorCode.ENHANCE_YOUR_CALM
STRICT_LIMITS = ServerLimits(control_frame_burst=50, control_frames_per_second=0.1)


@pytest.fixture(scope="module")
def strict() -> "RunningServer":
    """A server with a low limit on control frames."""
    with serving(STRICT_LIMITS) as running:
        yield running


def rapid_reset_frames(memory: InMemoryConnection, count: int) -> bytes:
    """Returns the frames of `count` calls that are each reset immediately."""
    ids = range(1, 2 * count, 2)
    cancel = ErrorCode.CANCEL
    return b"".join(memory.call(i, b"", "Hold") + frames.encode_rst_stream(i, cancel) for i in ids)


async def test_immediately_reset_call_is_not_dispatched() -> None:
    memory = InMemoryConnection()
    await memory.feed(rapid_reset_frames(memory, 50))
    assert memory.service.held == []
    assert memory.dispatcher.stats.started == {b"/test.Test/Hold": 50}
    assert memory.dispatcher.stats.failed == {(b"/test.Test/Hold", Code.CANCELLED): 50}


async def test_incomplete_and_reset_streams_count_as_memory() -> None:
    memory = InMemoryConnection()
    ids = range(1, 201, 2)
    await memory.feed(*(memory.headers(each, "Echo") for each in ids))
    assert memory.connection.buffered_bytes >= 100_000  # each may have headers of its own
    await memory.feed(*(frames.encode_rst_stream(each, ErrorCode.CANCEL) for each in ids))
    assert memory.connection.buffered_bytes >= 10_000  # their ids are remembered


async def test_abandoned_calls_count_until_service_responds() -> None:
    """Otherwise a client could have unlimited calls in flight, despite the limit on open
    streams.
    """
    memory = InMemoryConnection(ServerLimits(max_open_streams=10))
    held = memory.service.held
    for number in range(1, 41):
        assert memory.transport.reading
        stream_id = 2 * number - 1
        await memory.feed(memory.call(stream_id, b"", "Hold"))
        await memory.feed(frames.encode_rst_stream(stream_id, ErrorCode.CANCEL))
        assert len(held) == number
        if number > 10:
            assert not memory.transport.reading
            connection, tag, _, _ = held[number - 11]
            connection.reply(tag, b"too late")
            await run_pending()
    assert b"too late" not in memory.transport.written


@pytest.mark.parametrize("provoked", [False, True])
@pytest.mark.medium
def test_mass_stream_reset_keeps_connection_open(strict: RunningServer, provoked: bool) -> None:
    """Thousands of watches may close or expire together. As with etcd, the connection and its other
    streams survive.
    """
    with RawClient(strict.port) as client:
        other = client.open("/test.Test/Bidi")
        ids = [client.open("/test.Test/Silent") for _ in range(1500)]
        client.sync()
        client.send(
            *(
                frames.encode_window_update(each, 0)
                if provoked
                else frames.encode_rst_stream(each, ErrorCode.CANCEL)
                for each in ids
            )
        )
        client.data(other, prefixed(b"lives"))
        assert client.read_response(other).messages == [b"lives"]
        client.assert_echo_works()


def test_resets_of_completed_calls_are_not_limited(strict: RunningServer) -> None:
    with RawClient(strict.port) as client:
        for _ in range(100):
            stream_id = client.open()
            client.data(stream_id, prefixed(b""))
            client.read_response(stream_id)
            client.send(frames.encode_rst_stream(stream_id, ErrorCode.CANCEL))
        client.assert_echo_works()


@pytest.mark.parametrize(
    "flood",
    [
        frames.encode_settings({Setting.MAX_FRAME_SIZE: 20000}),
        frames.encode_frame(0, 0, 1),
        frames.encode_frame(0, 8, 1, b"\x05" + bytes(5)),
        frames.encode_frame(2, 0, 1, bytes(5)),
        frames.encode_frame(0xEE, 0, 0),
    ],
    ids=["settings", "empty data", "data of padding", "priority", "unknown"],
)
def test_control_frame_flood_closes_connection(strict: RunningServer, flood: bytes) -> None:
    with RawClient(strict.port) as client:
        client.open()
        client.send(flood * 60)
        assert client.goaway() == (CALM, "too many control frames")


@pytest.mark.parametrize(
    "flood", [frames.encode_frame(9, 0, 1) * 10_000, frames.encode_frame(9, 0, 1, bytes(16384)) * 6]
)
def test_continuation_flood_closes_connection(strict: RunningServer, flood: bytes) -> None:
    with RawClient(strict.port) as client:
        client.send(frames.encode_frame(1, 0, 1, b"\x82") + flood)
        assert client.goaway() == (CALM, "header block too long")


@pytest.mark.medium
def test_oversized_header_list_gets_431_and_keeps_hpack_in_sync(
    strict: RunningServer,
) -> None:
    with RawClient(strict.port) as client:
        stream_id = client.new_stream_id()
        block = client.header_block("/test.Test/Echo", ("large", "y" * 70_000))
        client.send(frames.encode_frame(1, 0, stream_id, block[:10_000]))
        for start in range(10_000, len(block), 10_000):
            flags = frames.END_HEADERS if start + 10_000 >= len(block) else 0
            client.send(frames.encode_frame(9, flags, stream_id, block[start : start + 10_000]))
        assert client.read_response(stream_id).headers[":status"] == "431"
        client.call("/test.Test/Unknown", b"")
        assert strict.server.refusals.counts[Limit.HEADER_SIZE] == 1
        client.assert_echo_works()


def test_hpack_bomb_closes_connection(strict: RunningServer) -> None:
    with RawClient(strict.port) as client:
        # One entry of 4,000 bytes in the table, then named 10,000 times: 40 MB in 14 KB.
        entry = b"\x40\x01a\x7f\xa1\x1e" + b"b" * 4000
        client.send(frames.encode_frame(1, 4, 1, entry + b"\xbe" * 10_000))
        assert client.goaway() == (CALM, "header list far over the limit")


def test_ping_flood_closes_connection(strict: RunningServer) -> None:
    with RawClient(strict.port) as client:
        client.open("/test.Test/Hold")
        for _ in range(4):
            client.send(frames.encode_frame(6, 0, 0, bytes(8)))
        assert client.goaway() == (CALM, "too_many_pings")


@pytest.mark.parametrize("kind", [frames.PING, frames.SETTINGS, 0xEE])
def test_control_frames_between_responses_are_allowed(strict: RunningServer, kind: int) -> None:
    """grpc-go sends one PING per round trip while data flows, to estimate the bandwidth."""
    with RawClient(strict.port) as client:
        for _ in range(100):
            client.send(frames.encode_frame(kind, 0, 0, bytes(8) if kind == frames.PING else b""))
            client.assert_echo_works()


def test_response_resets_ping_strikes(strict: RunningServer) -> None:
    with RawClient(strict.port) as client:
        client.open("/test.Test/Hold")
        for _ in range(4):
            for _ in range(2):
                client.sync()
            client.assert_echo_works()


def test_pings_without_open_calls_close_connection() -> None:
    with (
        serving(ServerLimits(keepalive_min_time=0.001)) as running,
        RawClient(running.port) as client,
    ):
        for _ in range(4):
            client.sync_or_goaway()
            time.sleep(0.002)  # this pace is under test
        assert client.received[-1].payload.endswith(b"too_many_pings")


def test_pings_at_allowed_rate_are_accepted_during_call() -> None:
    with (
        serving(ServerLimits(keepalive_min_time=0.001)) as running,
        RawClient(running.port) as client,
    ):
        client.open("/test.Test/Hold")
        for _ in range(10):
            client.sync()
            time.sleep(0.002)
        client.assert_echo_works()


@pytest.mark.medium
def test_uploads_within_the_granted_windows_are_all_served() -> None:
    """Their beginnings fill half of the budget. A larger flood is in `test_memory_budget.py`."""
    limits = ServerLimits(max_total_buffered_bytes=40 << 20, keepalive_min_time=0)
    with serving(limits) as running, RawClient(running.port) as client:
        body = prefixed(bytes(64_000))
        ids = [client.open("/test.Test/Fail") for _ in range(320)]
        for start in range(0, len(body), 16_000):
            for stream_id in ids:
                client.data(stream_id, body[start : start + 16_000], end=start == 64_000)
                if stream_id % 100 == 1:
                    client.sync()  # the connection's window is renewed meanwhile
        assert "8" not in {client.read_response(each).headers["grpc-status"] for each in ids}


def test_large_messages_are_admitted_one_at_a_time() -> None:
    limits = ServerLimits(large_message_budget=2_100_000)
    with serving(limits) as running, RawClient(running.port) as client:
        client.send(frames.encode_window_update(0, 1 << 30))
        body = prefixed(bytes(2_000_000))
        ids = [client.open() for _ in range(3)]
        window = dict.fromkeys(ids, 65535)
        sent = dict.fromkeys(ids, 0)
        while any(sent[i] < len(body) for i in ids):
            for i in ids:
                while sent[i] < len(body) and window[i]:
                    size = min(16384, window[i], len(body) - sent[i])
                    last = sent[i] + size == len(body)
                    client.data(i, body[sent[i] : sent[i] + size], end=last)
                    sent[i] += size
                    window[i] -= size
            admitted = [i for i in ids if window[i] + sent[i] > 65535 and sent[i] < len(body)]
            assert len(admitted) <= 1
            if any(sent[i] < len(body) for i in ids):
                update = client.read_until(lambda f: f.kind == frames.WINDOW_UPDATE and f.stream_id)
                window[update.stream_id] += int.from_bytes(update.payload, "big")
        client.send(*(frames.encode_window_update(i, 1 << 30) for i in ids))
        remaining = set(ids)
        while remaining:
            frame = client.read_until(lambda f: f.kind == frames.HEADERS and bool(f.flags & 1))
            remaining.remove(frame.stream_id)


@pytest.mark.parametrize("protocols", [ListenerProtocols.ALL, ListenerProtocols.GRPC])
def test_tls_port_has_a_ping_policy_unless_it_serves_http(
    tmp_path: Path, protocols: ListenerProtocols
) -> None:
    certs = CertificateDirectory(tmp_path, CertificateAuthority.create("test CA"))
    flags = [
        "--listen-client-urls=https://127.0.0.1:0",
        "--advertise-client-urls=https://127.0.0.1:1",
        f"--cert-file={certs.path('server.crt')}",
        f"--key-file={certs.path('server.key')}",
    ]
    context = ssl.create_default_context(cafile=certs.path("ca.crt"))
    with serving() as running:
        acceptor = running.run(lambda: setup_client_tls(load(flags, {}), NULL_LOGGER))
        listen = running.server.listen("127.0.0.1", 0, acceptor.wrap, protocols=protocols)
        running.start(listen).result()
        with RawClient(running.server.addresses[-1][1], greet=False) as client:
            client.socket = context.wrap_socket(client.socket, server_hostname="localhost")
            client.send(frames.PREFACE, frames.encode_settings({}))
            for _ in range(4):
                client.sync_or_goaway()
            is_closed = client.received[-1].kind == frames.GOAWAY
            assert is_closed == (protocols is ListenerProtocols.GRPC)

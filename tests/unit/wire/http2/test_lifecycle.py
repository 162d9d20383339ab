"""The life of a connection: its handshake, timeouts, pings, time slices and shutdown."""

import logging

import pytest

from rusd.wire.http2 import frames
from rusd.wire.http2.frames import Setting, encode_frame, encode_settings, encode_window_update
from tests.support.node.virtual_time import in_virtual_time, now
from tests.support.wire.harness import prefixed
from tests.support.wire.http2.scripted_client import (
    ScriptedClient,
    call,
    cancel,
    data,
    headers,
    response,
)

pytestmark = pytest.mark.usefixtures("virtual_clock")

PING = encode_frame(frames.PING, 0, 0, b"12345678")
PONG = "PING 12345678 ack"


async def check_timeouts(client: ScriptedClient, after_s: float) -> list[str]:
    assert await client.read(after_s) == []
    client.connection.check_timeouts(now())
    return await client.read()


@pytest.mark.parametrize(("size", "more"), [(65_535, []), (65_536, ["WINDOW_UPDATE 0 1"])])
@pytest.mark.parametrize("first", [headers(1, "Echo"), encode_frame(4, 1, 0)], ids=["call", "ack"])
@in_virtual_time
async def test_server_announces_its_limits_and_expects_settings(
    size: int, more: list[str], first: bytes
) -> None:
    client = ScriptedClient(window=None, max_open_streams=7, receive_window=size)
    assert await client.read() == ["SETTINGS 000300000007 000600010000", *more]
    assert await client.send(first) == ["GOAWAY 0 PROTOCOL_ERROR SETTINGS expected"]


@pytest.mark.parametrize(
    ("sent", "code", "reason"),
    [
        (b"", "PROTOCOL_ERROR", "HTTP/2 handshake timed out"),
        (
            encode_settings({}) + encode_frame(1, 0, 1),
            "ENHANCE_YOUR_CALM",
            "header block timed out",
        ),
    ],
)
@in_virtual_time
async def test_stalled_connection_is_closed_after_the_idle_timeout(
    sent: bytes, code: str, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "wire")
    client = ScriptedClient(window=None)
    await client.send(sent)
    assert await check_timeouts(client, 899) == []
    assert await check_timeouts(client, 2) == [f"GOAWAY 0 {code} {reason}"]
    assert await check_timeouts(client, 1) == []
    (logged,) = map(vars, caplog.records)
    assert (logged["peer"], logged["code"], logged["reason"]) == ("192.0.2.1:99", code, reason)


@in_virtual_time
async def test_keepalive_counts_from_the_last_received_frame(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "wire")
    assert await check_timeouts(ScriptedClient(keepalive_interval=0.0), 1e5) == []
    client = ScriptedClient()
    for stream_id in (1, 3):
        await client.send(headers(stream_id, "Silent"))
        for after_s, sent in ((1, []), (7198, []), (2, ["PING rusdkeep"]), (19, [])):
            assert await check_timeouts(client, after_s) == sent
        assert not client.transport.closed
    assert await check_timeouts(client, 2) == []
    assert (client.transport.closed, client.events().count("closed")) == (True, 2)
    assert caplog.messages == ["closing connection: keepalive ping timed out"]
    assert await client.send(PING) == []


@in_virtual_time
async def test_keepalive_restarts_when_reading_resumes() -> None:
    client = ScriptedClient(max_write_buffer_bytes=1000)
    client.transport.unread = 1001
    await client.send(PING)
    for unread in (1001, 1000):
        await client.read(after_s=8000)
        client.transport.unread = unread
        client.connection.resume_writing()
        assert client.transport.reading == (unread == 1000)
        assert await check_timeouts(client, 1) == []


@in_virtual_time
async def test_third_early_ping_since_the_last_response_closes_the_connection() -> None:
    client = ScriptedClient()
    assert await client.send(headers(1, "Silent"), PING * 3) == [PONG] * 3
    for stream_id, method in ((3, "Echo"), (5, "Fail")):
        await client.send(call(stream_id, method))
        assert await client.send(PING * 3) == [PONG] * 3
    await client.read(after_s=5.1)
    assert await client.send(PING, encode_frame(frames.PING, 1, 0, b"rusdbye!")) == [PONG]
    await client.read(after_s=4.9)
    assert await client.send(PING) == ["GOAWAY 5 ENHANCE_YOUR_CALM too_many_pings"]
    assert client.events()[-1] == "closed"


@in_virtual_time
async def test_response_renews_the_burst_of_control_frames() -> None:
    client = ScriptedClient(control_frame_burst=5, keepalive_min_time=0.0)
    for each in (1, 3):
        await client.send(headers(each, "Echo"), data(each, b"\0") * 5, data(each, b"", end=True))
        assert await client.send(PING * 5) == [PONG] * 5
    assert await client.send(PING) == ["GOAWAY 3 ENHANCE_YOUR_CALM too many control frames"]


@pytest.mark.parametrize("by_client", [False, True])
@in_virtual_time
async def test_connection_closes_after_goaway_once_its_calls_have_finished(
    by_client: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "wire")
    client = ScriptedClient()
    await client.send(call(1, "Hold"))
    if by_client:
        assert await client.send(call(3, "Echo"), encode_frame(7, 0, 0, bytes(8))) == response(3, 5)
    else:
        for sent in (["GOAWAY 2147483647 NO_ERROR", "PING rusdbye!"], []):
            client.connection.drain()
            assert await client.send(encode_frame(6, 1, 0, b"rusdkeep")) == sent
        assert "HEADERS 3 200" in await client.send(headers(3, "", (":method", "GET"), flags=5))
        assert await client.send(encode_frame(6, 1, 0, b"rusdbye!") * 2) == ["GOAWAY 3 NO_ERROR"]
    await client.send(call(5, "Echo"))  # too late
    await client.send(encode_frame(7, 0, 0, bytes(8)))  # a further GOAWAY does not accept it either
    client.calls.reply(1, b"")
    assert await client.read() == [*response(1, 5), "GOAWAY 3 NO_ERROR"]
    client.connection.drain()
    assert (await client.read(), client.transport.closed, caplog.messages) == ([], True, [])


@pytest.mark.parametrize(
    "costly",
    [
        pytest.param(encode_window_update(0, 1) * 8, id="frames"),
        pytest.param(cancel(1) * 4, id="resets"),
        pytest.param(headers(3, "Silent"), id="stream"),
        pytest.param(headers(3, "Echo", ("x", "y" * 400)), id="headers"),
        pytest.param(headers(3, "Echo", ("x", "y" * 400), flags=5), id="headers without a body"),
        pytest.param(encode_frame(1, 0, 3) + encode_frame(9, 4, 3, b"\x90" * 400), id="continued"),
        pytest.param(encode_frame(4, 0, 0, bytes(480)), id="settings"),
    ],
)
@in_virtual_time
async def test_parsing_yields_after_a_slice_of_work(costly: bytes) -> None:
    client = ScriptedClient(frames_per_slice=8)
    client.connection.data_received(call(1, "Hold") + encode_window_update(0, 1) * 5)
    assert client.transport.reading
    client.connection.data_received(costly + PING)
    client.dispatcher.flush()
    assert (client.transport.reading, b"12345678" in client.transport.written) == (False, False)
    assert (await client.read())[-1] == PONG
    assert client.transport.reading


@pytest.mark.parametrize("stream_id", [1, 3])
@in_virtual_time
async def test_header_block_cannot_be_interrupted_by_a_later_read(stream_id: int) -> None:
    client = ScriptedClient()
    await client.send(headers(1, "Echo"), headers(3, "Echo", flags=0))
    sent = await client.send(data(stream_id, prefixed(b""), end=True))
    assert sent == ["GOAWAY 1 PROTOCOL_ERROR CONTINUATION expected"]


@in_virtual_time
async def test_idle_connection_closes_on_the_goaway_of_its_client() -> None:
    client = ScriptedClient()
    assert await client.send(encode_frame(7, 0, 0, bytes(8))) == ["GOAWAY 0 NO_ERROR"]


@pytest.mark.parametrize(
    ("setting", "value", "first_byte"),
    [
        (Setting.ENABLE_PUSH, 1, 0x88),
        (Setting.MAX_CONCURRENT_STREAMS, 0, 0x88),
        (Setting.HEADER_TABLE_SIZE, 0, 0x20),
    ],
)
@in_virtual_time
async def test_only_a_smaller_header_table_is_announced_and_only_once(
    setting: Setting, value: int, first_byte: int
) -> None:
    """0x20 sets the table's size to 0, and 0x88 is `:status: 200` (RFC 7541 section 6)."""
    client = ScriptedClient()
    await client.send(call(1, "Hold"), call(3, "Hold"), encode_settings({setting: value}))
    for stream_id, expected in ((1, first_byte), (3, 0x88)):
        client.calls.reply(stream_id, b"")
        client.dispatcher.flush()
        assert client.transport.written[9] == expected
        assert await client.read() == response(stream_id, 5)


@pytest.mark.parametrize(
    ("empty_frames", "expected"),
    [(0, "HEADERS 1 431 end"), (2000, "GOAWAY 0 ENHANCE_YOUR_CALM header block too long")],
)
@in_virtual_time
async def test_continued_header_block_may_exceed_the_limit_only_slightly(
    empty_frames: int, expected: str
) -> None:
    client = ScriptedClient(max_header_bytes=1000)
    first = headers(1, "Echo", ("x", "y" * 1100), flags=1)
    assert await client.send(
        first, encode_frame(9, 0, 1) * empty_frames, encode_frame(9, 4, 1)
    ) == [expected]


@in_virtual_time
async def test_bug_in_parsing_is_logged_and_closes_the_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    client = ScriptedClient(frames_per_slice=1)
    client.dispatcher.user_of = lambda _, head: head.metadata[b"absent"].decode()
    assert await client.send(call(1, "Echo")) == ["GOAWAY 1 INTERNAL_ERROR internal error"]
    assert caplog.messages == ["connection failed"]

"""Abusive clients against each limit that keeps one client from monopolising the server."""

import time

import pytest

from rusd.wire.grpc import Code
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode, Setting
from rusd.wire.server import ServerLimits

from ..harness import RawClient, Serving, prefixed, serving
from .in_memory import Memory, settle

CALM = ErrorCode.ENHANCE_YOUR_CALM
FEW = ServerLimits(control_frame_burst=50, control_frames_per_second=0.1)


@pytest.fixture(scope="module")
def strict() -> "Serving":  # type: ignore[misc]
    """A server with a low limit on control frames."""
    with serving(FEW) as running:
        yield running


def reset_at_once(memory: Memory, count: int) -> bytes:
    """Returns the frames of `count` calls that are each reset immediately."""
    ids = range(1, 2 * count, 2)
    cancel = ErrorCode.CANCEL
    return b"".join(memory.call(i, b"", "Hold") + frames.encode_rst_stream(i, cancel) for i in ids)


async def test_a_call_that_is_reset_as_it_comes_is_never_begun() -> None:
    memory = Memory()
    await memory.feed(reset_at_once(memory, 50))
    assert memory.service.held == []
    assert memory.turn.stats.started == {b"/test.Test/Hold": 50}
    assert memory.turn.stats.failed == {(b"/test.Test/Hold", Code.CANCELLED): 50}


async def test_calls_that_never_begin_count_as_memory() -> None:
    memory = Memory()
    ids = range(1, 201, 2)
    await memory.feed(*(memory.headers(each, "Echo") for each in ids))
    opened = memory.connection.buffered_bytes
    assert opened >= 10_000
    await memory.feed(*(frames.encode_rst_stream(each, ErrorCode.CANCEL) for each in ids))
    assert memory.connection.buffered_bytes >= opened  # their ids are remembered


async def test_calls_that_were_reset_count_until_they_are_answered() -> None:
    """Otherwise a client could have unlimited calls in flight, despite the limit on open
    streams.
    """
    memory = Memory(ServerLimits(max_concurrent_streams=10))
    held = memory.service.held
    for number in range(1, 41):
        assert memory.pipe.reading
        stream_id = 2 * number - 1
        await memory.feed(memory.call(stream_id, b"", "Hold"))
        await memory.feed(frames.encode_rst_stream(stream_id, ErrorCode.CANCEL))
        assert len(held) == number
        if number > 10:
            assert not memory.pipe.reading
            connection, tag, _, _ = held[number - 11]
            connection.reply(tag, b"too late")
            await settle()
    assert b"too late" not in memory.pipe.written


@pytest.mark.parametrize("provoked", [False, True])
def test_streams_may_be_reset_in_any_number(strict: Serving, provoked: bool) -> None:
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
        assert client.answer(other).messages == [b"lives"]
        client.works()


def test_answered_calls_may_be_reset_without_end(strict: Serving) -> None:
    with RawClient(strict.port) as client:
        for _ in range(100):
            stream_id = client.open()
            client.data(stream_id, prefixed(b""))
            client.answer(stream_id)
            client.send(frames.encode_rst_stream(stream_id, ErrorCode.CANCEL))
        client.works()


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
def test_control_frames(strict: Serving, flood: bytes) -> None:
    with RawClient(strict.port) as client:
        client.open()
        client.send(flood * 60)
        assert client.goaway() == (CALM, "too many control frames")


@pytest.mark.parametrize(
    "flood", [frames.encode_frame(9, 0, 1) * 100, frames.encode_frame(9, 0, 1, bytes(16384)) * 6]
)
def test_a_header_block_without_end(strict: Serving, flood: bytes) -> None:
    with RawClient(strict.port) as client:
        client.send(frames.encode_frame(1, 0, 1, b"\x82") + flood)
        assert client.goaway() == (CALM, "header block too long")


def test_a_header_list_over_the_limit_is_http_431_and_hpack_stays_in_step(
    strict: Serving,
) -> None:
    with RawClient(strict.port) as client:
        stream_id = client.stream_id()
        block = client.block("/test.Test/Echo", ("large", "y" * 20_000))
        client.send(frames.encode_frame(1, 0, stream_id, block[:10_000]))
        client.send(frames.encode_frame(9, 4, stream_id, block[10_000:]))
        assert client.answer(stream_id).headers[":status"] == "431"
        client.works()


def test_a_header_list_that_hpack_blows_up_ends_the_connection(strict: Serving) -> None:
    with RawClient(strict.port) as client:
        # One entry of 4,000 bytes in the table, then named 10,000 times: 40 MB in 14 KB.
        entry = b"\x40\x01a\x7f\xa1\x1e" + b"b" * 4000
        client.send(frames.encode_frame(1, 4, 1, entry + b"\xbe" * 10_000))
        assert client.goaway() == (CALM, "header list far over the limit")


def test_pings_without_need_are_too_many(strict: Serving) -> None:
    with RawClient(strict.port) as client:
        client.open("/test.Test/Hold")
        for _ in range(4):
            client.send(frames.encode_frame(6, 0, 0, bytes(8)))
        assert client.goaway() == (CALM, "too_many_pings")


@pytest.mark.parametrize("kind", [frames.PING, frames.SETTINGS, 0xEE])
def test_control_frames_with_answers_between_them_are_welcome(strict: Serving, kind: int) -> None:
    """grpc-go sends one PING per round trip while data flows, to estimate the bandwidth."""
    with RawClient(strict.port) as client:
        for _ in range(100):
            client.send(frames.encode_frame(kind, 0, 0, bytes(8) if kind == frames.PING else b""))
            client.works()


def test_an_answer_forgives_the_pings_before_it(strict: Serving) -> None:
    with RawClient(strict.port) as client:
        client.open("/test.Test/Hold")
        for _ in range(4):
            for _ in range(2):
                client.sync()
            client.works()


def test_pings_of_an_idle_client_are_too_many_whatever_their_pace() -> None:
    with (
        serving(ServerLimits(keepalive_min_time=0.001)) as running,
        RawClient(running.port) as client,
    ):
        for _ in range(4):
            client.sync_or_end()
            time.sleep(0.002)  # this pace is under test
        assert client.received[-1].payload.endswith(b"too_many_pings")


def test_pings_at_the_allowed_pace_are_welcome_while_a_call_is_open() -> None:
    with (
        serving(ServerLimits(keepalive_min_time=0.001)) as running,
        RawClient(running.port) as client,
    ):
        client.open("/test.Test/Hold")
        for _ in range(10):
            client.sync()
            time.sleep(0.002)
        client.works()


def test_unfinished_messages_are_bounded() -> None:
    limits = ServerLimits(max_incomplete_message_bytes=100_000)
    with serving(limits) as running, RawClient(running.port) as client:
        ids = [client.open() for _ in range(3)]
        for stream_id in ids:
            for _ in range(3):
                client.data(stream_id, prefixed(bytes(60_000))[:16384], end=False)
        answer = client.answer(ids[2])
        assert answer.headers["grpc-status"] == "8"
        client.send(frames.encode_rst_stream(ids[0], ErrorCode.CANCEL))
        client.works()


def test_large_messages_are_let_in_one_after_another() -> None:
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
                update = client.until(lambda f: f.kind == frames.WINDOW_UPDATE and f.stream_id)
                window[update.stream_id] += int.from_bytes(update.payload, "big")
        client.send(*(frames.encode_window_update(i, 1 << 30) for i in ids))
        remaining = set(ids)
        while remaining:
            frame = client.until(lambda f: f.kind == frames.HEADERS and bool(f.flags & 1))
            remaining.remove(frame.stream_id)

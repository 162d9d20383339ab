"""A burst of thousands of stream messages neither blocks the event loop nor uses unbounded
memory.
"""

import asyncio

import pytest

from rusd.wire.http2 import frames
from rusd.wire.http2.streams import Stream

from ..harness import prefixed
from .in_memory import OPEN, Memory, answers, settle

_MESSAGES = [number.to_bytes(2, "big") for number in range(9000)]
_BODY = b"".join(map(prefixed, _MESSAGES))


def data(stream_id: int, body: bytes, *, last: bool = False) -> bytes:
    """Splits `body` into DATA frames of the maximum size."""
    pieces = [body[at : at + 16_384] for at in range(0, len(body), 16_384)]
    sent = [frames.encode_frame(0, 0, stream_id, piece) for piece in pieces]
    return b"".join((*sent, frames.encode_frame(0, 1, stream_id) if last else b""))


def echoed(memory: Memory, stream_id: int) -> bytes:
    """Returns the response bytes that the client has received on a stream."""
    return answers(bytes(memory.pipe.written)).get(stream_id, (b"", b""))[1]


async def until_idle(memory: Memory) -> None:
    """Waits until all calls have finished. END_STREAM may be parsed one iteration after the last
    response.
    """
    async with asyncio.timeout(20):
        while not memory.calls.streams.is_idle:
            await settle()


@pytest.mark.parametrize("together", [True, False])
async def test_others_are_served_between_the_messages_and_none_is_lost(together: bool) -> None:
    """Covers both many messages per frame and one frame per message."""
    memory = Memory(window=2**20)
    other = Memory(beside=memory)
    await memory.feed(OPEN, memory.headers(1, "Bidi"))
    body = [_BODY] if together else [prefixed(message) for message in _MESSAGES]
    memory.connection.data_received(b"".join(data(1, piece) for piece in body))
    memory.connection.data_received(data(1, b"", last=True))
    other.connection.data_received(other.call(1, b"one"))
    await settle()
    assert echoed(other, 1) == prefixed(b"one")
    assert 0 < len(echoed(memory, 1)) < len(_BODY) // 2
    await until_idle(memory)
    assert echoed(memory, 1) == _BODY


async def test_messages_wait_while_their_answers_are_not_read() -> None:
    memory = Memory(window=0)
    await memory.feed(OPEN, memory.headers(1, "Bidi"))
    (stream,) = memory.calls.streams.stream_objects()
    most = memory.calls.limits.max_stream_backlog_bytes
    long = b"".join([prefixed(bytes(8000))] * 8)
    memory.connection.data_received(data(1, long))
    await settle()
    assert stream.send_queue.size == len(long) <= most
    await memory.feed(data(1, prefixed(bytes(3000))))
    await _handled(stream)
    assert stream.send_queue.size > most
    # No further message is delivered, and the stream's window is not extended.
    await memory.feed(data(1, _BODY[:21_000], last=True))
    before = stream.messages_received
    await settle()
    assert stream.messages_received == before
    assert (
        stream.receive_window.available + stream.reader.buffered_bytes
        <= frames.DEFAULT_WINDOW_BYTES
    )
    await memory.feed(frames.encode_window_update(1, 2**20))
    await until_idle(memory)
    assert echoed(memory, 1) == long + prefixed(bytes(3000)) + _BODY[:21_000]


async def _handled(stream: Stream) -> None:
    async with asyncio.timeout(20):
        while stream.reader.buffered_bytes:
            await settle()


async def test_a_connection_whose_answers_are_not_read_has_one_answer_for_each_stream() -> None:
    memory = Memory(window=0)
    await memory.feed(memory.call(1, b"70000000", "Large"), memory.call(3, b"70000000", "Large"))
    assert memory.calls.backpressure.is_saturated
    await memory.feed(memory.headers(5, "Bidi"), data(5, _BODY[:7000]))
    await settle()
    assert [each.messages_received for each in memory.calls.streams.stream_objects()] == [0, 0, 1]

"""A burst of thousands of stream messages neither blocks the event loop nor uses unbounded
memory.
"""

import asyncio
from collections.abc import Callable
from itertools import count

import pytest

from rusd.wire.http2 import frames
from rusd.wire.http2.streams import Stream
from tests.support.wire.harness import prefixed
from tests.support.wire.http2.in_memory import (
    MAX_WINDOW_UPDATE,
    InMemoryConnection,
    parse_responses,
    run_pending,
)

_MESSAGES = [number.to_bytes(2, "big") for number in range(9000)]
_BODY = b"".join(map(prefixed, _MESSAGES))


def data_frames(stream_id: int, body: bytes, *, last: bool = False) -> bytes:
    """Splits `body` into DATA frames of the maximum size."""
    chunks = [body[at : at + 16_384] for at in range(0, len(body), 16_384)]
    sent = [frames.encode_frame(0, 0, stream_id, chunk) for chunk in chunks]
    return b"".join((*sent, frames.encode_frame(0, 1, stream_id) if last else b""))


def echoed(memory: InMemoryConnection, stream_id: int) -> bytes:
    """Returns the response bytes that the client has received on a stream."""
    return parse_responses(bytes(memory.transport.written)).get(stream_id, (b"", b""))[1]


async def wait_until_idle(memory: InMemoryConnection) -> None:
    """Waits until all calls have finished. END_STREAM may be parsed one iteration after the last
    response.
    """
    async with asyncio.timeout(20):
        while not memory.calls.streams.is_idle:
            await run_pending()


@pytest.fixture
def counting_clock(monkeypatch: pytest.MonkeyPatch) -> Callable[[], float]:
    """Makes each reading of the clock take 10 µs, however fast the machine is."""
    clock = count(1.0, 10e-6).__next__
    monkeypatch.setattr("rusd.wire.http2.calls.monotonic", clock)
    return clock


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.medium
async def test_message_burst_yields_to_other_connections_without_loss(
    counting_clock: Callable[[], float], together: bool
) -> None:
    """Covers both many messages per frame and one frame per message."""
    memory = InMemoryConnection(window=2**20, now=counting_clock)
    other = InMemoryConnection(beside=memory)
    await memory.feed(MAX_WINDOW_UPDATE, memory.headers(1, "Bidi"))
    body = [_BODY] if together else [prefixed(message) for message in _MESSAGES]
    memory.connection.data_received(b"".join(data_frames(1, chunk) for chunk in body))
    memory.connection.data_received(data_frames(1, b"", last=True))
    other.connection.data_received(other.call(1, b"one"))
    await run_pending()
    assert echoed(other, 1) == prefixed(b"one")
    assert 0 < len(echoed(memory, 1)) < len(_BODY) // 2
    await wait_until_idle(memory)
    assert echoed(memory, 1) == _BODY


async def test_postponed_messages_are_delivered_for_a_whole_step(
    counting_clock: Callable[[], float],
) -> None:
    """On a starved CPU there is only one step per iteration, and lease renewals must keep up."""
    memory = InMemoryConnection(window=2**20, now=counting_clock)
    await memory.feed(MAX_WINDOW_UPDATE, memory.headers(1, "Bidi"))
    (stream,) = memory.calls.streams.full_streams()
    memory.connection.data_received(data_frames(1, _BODY, last=True))
    assert stream.delivery_postponed
    before = stream.messages_received
    assert memory.calls.run_step()
    assert stream.messages_received - before == pytest.approx(100, abs=2)
    await wait_until_idle(memory)
    assert echoed(memory, 1) == _BODY


async def test_message_delivery_pauses_while_responses_are_unread() -> None:
    memory = InMemoryConnection(window=0)
    await memory.feed(MAX_WINDOW_UPDATE, memory.headers(1, "Bidi"))
    (stream,) = memory.calls.streams.full_streams()
    max_backlog = memory.calls.limits.max_stream_backlog_bytes
    long = b"".join([prefixed(bytes(8000))] * 8)
    memory.connection.data_received(data_frames(1, long))
    await run_pending()
    assert stream.send_queue.size == len(long) <= max_backlog
    await memory.feed(data_frames(1, prefixed(bytes(3000))))
    await _wait_until_delivered(stream)
    assert stream.send_queue.size > max_backlog
    # No further message is delivered, and the stream's window is not extended.
    await memory.feed(data_frames(1, _BODY[:21_000], last=True))
    before = stream.messages_received
    await run_pending()
    assert stream.messages_received == before
    assert (
        stream.receive_window.available + stream.reader.buffered_bytes
        <= frames.DEFAULT_WINDOW_BYTES
    )
    await memory.feed(frames.encode_window_update(1, 2**20))
    await wait_until_idle(memory)
    assert echoed(memory, 1) == long + prefixed(bytes(3000)) + _BODY[:21_000]


async def _wait_until_delivered(stream: Stream) -> None:
    async with asyncio.timeout(20):
        while stream.reader.buffered_bytes:
            await run_pending()


async def test_saturated_connection_queues_one_response_per_stream() -> None:
    memory = InMemoryConnection(window=0)
    await memory.feed(memory.call(1, b"70000000", "Large"), memory.call(3, b"70000000", "Large"))
    assert memory.calls.backpressure.is_saturated
    await memory.feed(memory.headers(5, "Bidi"), data_frames(5, _BODY[:7000]))
    await run_pending()
    assert [each.messages_received for each in memory.calls.streams.full_streams()] == [0, 0, 1]

"""Time slicing and backpressure, when a connection has more work than fits in one event loop
iteration.
"""

import asyncio
import gzip
import time
from functools import partial

import pytest

from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.limits import ServerLimits
from tests.support.wire.harness import prefixed
from tests.support.wire.http2.in_memory import (
    MAX_WINDOW_UPDATE,
    InMemoryConnection,
    parse_responses,
    run_pending,
)

MAX_WINDOW_BYTES = 2**31 - 1


async def test_decompression_counts_towards_time_slice() -> None:
    memory = InMemoryConnection()
    bomb = gzip.compress(bytes(2_000_000))
    calls = [memory.call(each, bomb, "Echo", ("grpc-encoding", "gzip")) for each in range(1, 9, 2)]
    memory.connection.data_received(b"".join(calls))
    assert not memory.transport.reading, "inflated 8 MB in one slice"
    while not memory.transport.reading:
        await asyncio.sleep(0)
    await run_pending()
    assert sum(int(count) for _, count in memory.service.events.queue) == 4


async def test_stalled_client_is_neither_read_nor_pinged() -> None:
    """The server would not see the ACK of its ping while reading is paused."""
    memory = InMemoryConnection(ServerLimits(max_write_buffer_bytes=1000))
    memory.transport.stalled = True
    await memory.feed(memory.call(1, bytes(2000)))
    assert not memory.transport.reading
    for later in (1e5, 2e5):
        memory.connection.check_timeouts(time.monotonic() + later)
    assert not memory.transport.closed
    memory.transport.unread = 10
    memory.connection.resume_writing()
    assert memory.transport.reading


async def test_calls_are_held_not_rejected_while_responses_are_unread() -> None:
    memory = InMemoryConnection(ServerLimits(max_queued_response_bytes=100_000), window=0)
    outbound = memory.calls.outbound
    ids = range(1, 41, 2)
    written = await memory.feed(*(memory.call(each, b"90000", "Large") for each in ids))
    assert memory.dispatcher.stats.started[b"/test.Test/Large"] == 3
    assert outbound.queued_bytes == 3 * 90_005
    # Other frames are still handled, and a held call can be cancelled.
    written += await memory.feed(frames.encode_frame(6, 0, 0, b"are here"))
    assert written.endswith(b"are here")
    written += await memory.feed(
        frames.encode_rst_stream(ids[-1], ErrorCode.CANCEL), MAX_WINDOW_UPDATE
    )
    for each in ids[:-1]:
        written += await memory.feed(frames.encode_window_update(each, 100_000))
        assert outbound.queued_bytes <= 100_000 + 90_005 * (
            memory.calls.backpressure.MAX_RELEASED_PER_STEP + 1
        )
    found = parse_responses(written)
    for each in ids[:-1]:
        assert found[each][1] == prefixed(bytes(90_000))
        assert b"grpc-status\x010" in found[each][0]
    assert ids[-1] not in found
    assert memory.calls.streams.is_idle


@pytest.mark.parametrize("method", ["Large", "Listing"], ids=["held", "deferred"])
async def test_waiting_call_proceeds_when_the_unread_ones_are_cancelled(method: str) -> None:
    memory = InMemoryConnection(ServerLimits(max_queued_response_bytes=100_000), window=0)
    *unread, waiting = range(1, 9, 2)
    await memory.feed(*(memory.call(each, b"90000", method) for each in (*unread, waiting)))
    assert memory.calls.outbound.queued_bytes == len(unread) * 90_005
    await memory.feed(*(frames.encode_rst_stream(each, ErrorCode.CANCEL) for each in unread))
    await run_pending()
    assert memory.calls.outbound.queued_bytes == 90_005


async def test_large_responses_are_built_as_client_reads() -> None:
    memory = InMemoryConnection(ServerLimits(max_queued_response_bytes=100_000), window=0)
    built = memory.service.events.queue
    ids = range(1, 41, 2)
    await memory.feed(b"".join(memory.call(each, b"90000", "Listing") for each in ids))
    assert len(built) == 3
    await memory.feed(
        *(frames.encode_rst_stream(each, ErrorCode.CANCEL) for each in ids[-2:]), MAX_WINDOW_UPDATE
    )
    for read, each in enumerate(ids[:-2], 1):
        await memory.feed(frames.encode_window_update(each, 100_000))
        assert len(built) <= read + 3
    await run_pending()
    found = parse_responses(bytes(memory.transport.written))
    assert all(found[each][1] == prefixed(bytes(90_000)) for each in ids[:-2])
    assert len(built) == len(ids) - 2
    assert memory.calls.streams.is_idle


async def test_deferred_calls_with_small_responses_resume_together() -> None:
    memory = InMemoryConnection()
    calls = memory.calls
    ids = range(1, 201, 2)
    await memory.feed(b"".join(memory.call(each, method="Hold") for each in ids))
    building = [each for each in ids if calls.may_build_large_response(each)]
    assert len(building) == ServerLimits().max_concurrent_large_responses
    for each in ids[len(building) :]:
        calls.defer(each, partial(calls.reply, each, b"small"))
    for each in building:
        calls.reply(each, b"small")
    await run_pending()
    assert parse_responses(bytes(memory.transport.written)).keys() >= set(ids)
    assert calls.streams.is_idle


async def test_held_calls_stay_charged_to_connection_window() -> None:
    memory = InMemoryConnection(
        ServerLimits(max_queued_response_bytes=1000, receive_window=100_000), window=0
    )
    window = memory.calls.inbound.window
    await memory.feed(*(memory.call(each, b"2000", "Large") for each in (1, 3)))
    await memory.feed(*(memory.call(each, bytes(16_000)) for each in range(5, 15, 2)))
    assert window.available < 30_000
    await memory.feed(frames.encode_window_update(3, 2005), frames.encode_window_update(0, 2**20))
    assert window.available >= 50_000
    assert memory.dispatcher.stats.started[b"/test.Test/Echo"] == 5


async def test_large_response_does_not_block_other_calls_or_pings() -> None:
    memory = InMemoryConnection(
        ServerLimits(max_queued_response_bytes=1000), window=MAX_WINDOW_BYTES
    )
    ping = frames.encode_frame(6, 0, 0, bytes(8))
    long = memory.call(1, b"20000000", "Large")
    short = memory.call(3, b"short")
    written = await memory.feed(MAX_WINDOW_UPDATE, long, short + ping)
    assert written.index(b"short") < 5_000_000
    assert written.index(frames.encode_frame(6, 1, 0, bytes(8))) < 5_000_000


async def test_large_response_pauses_while_client_is_stalled() -> None:
    memory = InMemoryConnection(window=MAX_WINDOW_BYTES)
    await memory.feed(MAX_WINDOW_UPDATE)
    memory.transport.stalled = True
    memory.connection.pause_writing()
    await memory.feed(memory.call(1, b"3000000", "Large"))
    assert memory.transport.unread < 1000
    assert memory.transport.reading
    memory.transport.stalled = False
    memory.transport.unread = 0
    memory.connection.resume_writing()
    while not memory.calls.streams.is_idle:
        await asyncio.sleep(0)
    await run_pending()
    assert parse_responses(bytes(memory.transport.written))[1][1] == prefixed(bytes(3_000_000))

"""Time slicing and backpressure, when a connection has more work than fits in one event loop
iteration.
"""

import asyncio
import gzip
import time

from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.limits import ServerLimits

from ..harness import prefixed
from .in_memory import OPEN, Memory, answers, settle

ALL = 2**31 - 1


async def test_decompression_counts_as_work() -> None:
    memory = Memory()
    bomb = gzip.compress(bytes(2_000_000))
    calls = [memory.call(each, bomb, "Echo", ("grpc-encoding", "gzip")) for each in range(1, 9, 2)]
    memory.connection.data_received(b"".join(calls))
    assert not memory.pipe.reading, "inflated 8 MB in one slice"
    while not memory.pipe.reading:
        await asyncio.sleep(0)
    await settle()
    assert sum(int(count) for _, count in memory.service.events.queue) == 4


async def test_a_client_that_does_not_read_is_neither_read_nor_pinged() -> None:
    """The server would not see the ACK of its ping while reading is paused."""
    memory = Memory(ServerLimits(max_write_buffer_bytes=1000))
    memory.pipe.stuck = True
    await memory.feed(memory.call(1, bytes(2000)))
    assert not memory.pipe.reading
    for later in (1e5, 2e5):
        memory.connection.check_timeouts(time.monotonic() + later)
    assert not memory.pipe.closed
    memory.pipe.unread = 10
    memory.connection.resume_writing()
    assert memory.pipe.reading


async def test_calls_behind_too_many_unread_answers_wait_and_none_is_refused() -> None:
    memory = Memory(ServerLimits(max_queued_response_bytes=100_000), window=0)
    outgoing = memory.calls.outbound
    ids = range(1, 41, 2)
    written = await memory.feed(*(memory.call(each, b"90000", "Large") for each in ids))
    assert memory.turn.stats.started[b"/test.Test/Large"] == 3
    assert outgoing.queued_bytes == 3 * 90_005
    # Other frames are still handled, and a held call can be cancelled.
    written += await memory.feed(frames.encode_frame(6, 0, 0, b"are here"))
    assert written.endswith(b"are here")
    written += await memory.feed(frames.encode_rst_stream(ids[-1], ErrorCode.CANCEL), OPEN)
    for each in ids[:-1]:
        written += await memory.feed(frames.encode_window_update(each, 100_000))
        assert outgoing.queued_bytes <= 100_000 + 90_005 * (
            memory.calls.backpressure.MAX_RELEASED_PER_STEP + 1
        )
    found = answers(written)
    for each in ids[:-1]:
        assert found[each][1] == prefixed(bytes(90_000))
        assert b"grpc-status\x010" in found[each][0]
    assert ids[-1] not in found
    assert memory.calls.streams.is_idle


async def test_long_answers_are_made_as_the_client_reads_though_all_calls_come_at_once() -> None:
    memory = Memory(ServerLimits(max_queued_response_bytes=100_000), window=0)
    made = memory.service.events.queue
    ids = range(1, 41, 2)
    await memory.feed(b"".join(memory.call(each, b"90000", "Listing") for each in ids))
    assert len(made) == 3
    await memory.feed(
        *(frames.encode_rst_stream(each, ErrorCode.CANCEL) for each in ids[-2:]), OPEN
    )
    for read, each in enumerate(ids[:-2], 1):
        await memory.feed(frames.encode_window_update(each, 100_000))
        assert len(made) <= read + 3
    await settle()
    found = answers(bytes(memory.pipe.written))
    assert all(found[each][1] == prefixed(bytes(90_000)) for each in ids[:-2])
    assert len(made) == len(ids) - 2
    assert memory.calls.streams.is_idle


async def test_calls_that_wait_keep_their_bytes_in_the_connections_window() -> None:
    memory = Memory(ServerLimits(max_queued_response_bytes=1000, receive_window=100_000), window=0)
    window = memory.calls.inbound.window
    await memory.feed(*(memory.call(each, b"2000", "Large") for each in (1, 3)))
    await memory.feed(*(memory.call(each, bytes(16_000)) for each in range(5, 15, 2)))
    assert window.available < 30_000
    await memory.feed(frames.encode_window_update(3, 2005), frames.encode_window_update(0, 2**20))
    assert window.available >= 50_000
    assert memory.turn.stats.started[b"/test.Test/Echo"] == 5


async def test_a_long_answer_holds_up_neither_the_calls_nor_the_pings_beside_it() -> None:
    memory = Memory(ServerLimits(max_queued_response_bytes=1000), window=ALL)
    ping = frames.encode_frame(6, 0, 0, bytes(8))
    long, short = memory.call(1, b"20000000", "Large"), memory.call(3, b"short")
    written = await memory.feed(OPEN, long, short + ping)
    assert written.index(b"short") < 5_000_000
    assert written.index(frames.encode_frame(6, 1, 0, bytes(8))) < 5_000_000


async def test_a_client_that_does_not_read_gets_no_more_of_a_long_answer() -> None:
    memory = Memory(window=ALL)
    await memory.feed(OPEN)
    memory.pipe.stuck = True
    memory.connection.pause_writing()
    await memory.feed(memory.call(1, b"3000000", "Large"))
    assert memory.pipe.unread < 1000
    assert memory.pipe.reading
    memory.pipe.stuck, memory.pipe.unread = False, 0
    memory.connection.resume_writing()
    while not memory.calls.streams.is_idle:
        await asyncio.sleep(0)
    await settle()
    assert answers(bytes(memory.pipe.written))[1][1] == prefixed(bytes(3_000_000))

"""Peer connections without certificates share time and memory budgets, and all make progress."""

import asyncio
from dataclasses import replace
from time import monotonic

from rusd.peers.budgets import LoopTimeBudget, TokenBucket
from rusd.peers.connection import PeerConnection
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import ConnectionType, Hello, encode_hello, encode_message
from rusd.raft.message import Entry, Message, MessageKind
from tests.unit.peers.harness import CLUSTER, DEADLINE, QUICK, Node, eventually, expecting

SIZE = 1 << 20
READ = 256 << 10
"""Maximum bytes returned by one socket read."""
LIMITS = replace(
    QUICK,
    read_timeout=2 * DEADLINE,
    max_control_frame_bytes=64 << 10,
    max_receive_buffer_bytes=2 * SIZE,
    max_unknown_member_buffer_bytes=6 * SIZE,
    max_unknown_member_frame_bytes=2 * SIZE,
)


def large(sender: int, size: int = SIZE) -> bytes:
    entries = (Entry(1, 1, bytes(size)),)
    return b"".join(encode_message(Message(MessageKind.APPEND, 1, sender, 1, entries=entries)))


async def bulk(one: Node, sender: int) -> asyncio.StreamWriter:
    """Opens a BULK connection to `one`, impersonating the member `sender`."""
    reader, writer = await asyncio.open_connection("127.0.0.1", one.port)
    urls = ("http://127.0.0.1:1",)
    writer.write(encode_hello(Hello(ConnectionType.BULK, CLUSTER, sender, 1, peer_urls=urls)))
    async with asyncio.timeout(DEADLINE):
        await reader.readexactly(5)
    return writer


def held(one: Node) -> int:
    """Returns the buffered bytes of partially received messages."""
    return sum(connection._reader.buffered_bytes for connection in one.peers._context.connections)


def waiting(one: Node) -> list[PeerConnection]:
    return [
        connection for connection in one.peers._context.connections if not connection._is_reading
    ]


async def test_half_messages_have_a_bound_together_and_each_arrives_in_the_end() -> None:
    others = range(2, 9)
    async with expecting(*others, limits=LIMITS) as one:
        writers = [await bulk(one, other) for other in others]
        for other, writer in zip(others, writers, strict=True):
            writer.write(large(other)[:-1])
        # Without its last byte no message is complete, so some connections are paused.
        await eventually(lambda: held(one) > LIMITS.max_receive_buffer_bytes and waiting(one))
        # The oldest message is read in full, and each connection may overshoot by one read.
        assert held(one) <= LIMITS.max_receive_buffer_bytes + SIZE + len(writers) * READ
        assert one.received == []
        for writer in writers:
            writer.write(b"\x00")
        await eventually(lambda: len(one.received) == len(writers))
        assert {message.sender for message in one.received} == set(others)
        for writer in writers:
            writer.close()


def test_halves_of_messages_take_at_most_a_quarter_of_a_small_machine() -> None:
    usual, small = PeerLimits(), PeerLimits().for_memory(512 << 20)
    assert small.max_receive_buffer_bytes + small.max_unknown_member_buffer_bytes <= 128 << 20
    # Peers on larger machines still send frames of the usual maximum size.
    assert small.max_frame_bytes == usual.max_frame_bytes
    assert small.max_unknown_member_frame_bytes == usual.max_unknown_member_frame_bytes
    assert usual.for_memory(16 << 30) == usual


async def test_a_message_that_others_wait_for_must_come_in_time() -> None:
    most = SIZE // 4
    limits = replace(LIMITS, read_timeout=0.3, max_receive_buffer_bytes=most)
    async with expecting(2, 3, limits=limits) as one:
        slow, other = await bulk(one, 2), await bulk(one, 3)
        message = large(2, 2 * most)
        slow.write(message[: most + 1])
        await eventually(lambda: held(one) > most)
        other.write(large(3))
        async with asyncio.timeout(DEADLINE):
            for byte in message[most + 1 :]:
                if one.received:
                    break
                slow.write(bytes([byte]))
                await asyncio.sleep(0.02)
        assert [each.sender for each in one.received] == [3]
        slow.close()
        other.close()


async def test_a_visitor_may_not_send_what_a_member_may() -> None:
    async with expecting(2, limits=LIMITS) as one:
        member, visitor = await bulk(one, 2), await bulk(one, 70)
        member.write(large(2, 3 * SIZE))
        visitor.write(large(70, SIZE))
        await eventually(lambda: len(one.received) == 2)
        before = len(one.peers._context.connections)
        visitor.write(large(70, 3 * SIZE))
        await eventually(lambda: len(one.peers._context.connections) < before)
        assert len(one.received) == 2
        # The limit is lifted once the sender is a known member.
        visitor.close()
        visitor = await bulk(one, 70)
        one.peers.update_members({2: ["http://127.0.0.1:1"], 70: ["http://127.0.0.1:1"]}, ())
        visitor.write(large(70, 3 * SIZE))
        await eventually(lambda: len(one.received) == 3)
        member.close()
        visitor.close()


class Busy:
    """A fake connection that always has more frames than fit in its time slice."""

    def __init__(self, time: LoopTimeBudget) -> None:
        self.turns = 0
        self._time = time

    def process_frames(self) -> None:
        self.turns += 1
        until = monotonic() + 0.002
        while monotonic() < until:
            pass
        self._time.enqueue(self)


async def test_strangers_have_turns_and_a_small_part_of_the_time() -> None:
    share = LoopTimeBudget(0.1)
    strangers = [Busy(share) for _ in range(3)]
    for stranger in strangers:
        share.enqueue(stranger)
    began = monotonic()
    await asyncio.sleep(0.3)
    turns = [stranger.turns for stranger in strangers]
    assert sum(turns) <= 1 + (monotonic() - began) / 0.02
    assert max(turns) - min(turns) <= 1
    for stranger in strangers:
        share.remove(stranger)


def test_events_of_a_rate_come_at_once_and_then_one_by_one() -> None:
    rate = TokenBucket(3, 0.5)
    assert [rate.take(100.0) for _ in range(5)] == [True, True, True, False, False]
    assert [rate.take(100.6) for _ in range(2)] == [True, False]
    assert [rate.take(200.0) for _ in range(4)] == [True, True, True, False]

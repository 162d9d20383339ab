"""Snapshot frames on a blocking socket, and the cancellation of the thread that uses it."""

import asyncio
import socket
from collections.abc import Iterable
from unittest.mock import Mock

import pytest

from rusd.node.snapshot.channel import SnapshotChannel
from rusd.node.snapshot.protocol import CHUNK_BYTES, SnapshotFrame, encode_frame
from rusd.peers.errors import PeerProtocolError
from tests.support.inprocess_member import WAIT_TIMEOUT_S
from tests.support.node.snapshot.scripted import connect


def loopback(max_bytes: int) -> tuple[Mock, bytearray]:
    """Returns a socket that receives what it has sent, `max_bytes` per call, and its buffer."""
    wire = bytearray()

    def sendmsg(buffers: Iterable[bytes | memoryview]) -> int:
        data = b"".join(buffers)[:max_bytes]
        wire.extend(data)
        return len(data)

    def recv_into(buffer: memoryview) -> int:
        count = min(max_bytes, len(buffer), len(wire))
        buffer[:count] = wire[:count]
        del wire[:count]
        return count

    return Mock(sendmsg=sendmsg, recv_into=recv_into), wire


@pytest.mark.parametrize(
    ("max_bytes", "repeats"), [(2, 1), (11, 1), (99, 1), (1 << 18, CHUNK_BYTES)]
)
def test_frame_survives_partial_sends_and_receives(max_bytes: int, repeats: int) -> None:
    connection, wire = loopback(max_bytes)
    channel = SnapshotChannel(connection, 7)
    connection.settimeout.assert_called_once_with(7)
    payload = b"head:" + b"ab" * repeats
    channel.send(SnapshotFrame.PIECE, payload[:5], memoryview(payload)[5:])
    assert bytes(wire) == encode_frame(SnapshotFrame.PIECE, payload)
    kind, received = channel.receive()
    assert (kind, bytes(received)) == (SnapshotFrame.PIECE, payload)
    with pytest.raises(EOFError):
        channel.receive()
    wire.extend(encode_frame(SnapshotFrame.PIECE, b"a")[:-1] + b"b")
    with pytest.raises(PeerProtocolError):
        channel.receive()


async def test_channel_takes_over_only_an_open_stream() -> None:
    (_, writer), remote = await connect()
    channel = SnapshotChannel.from_stream(writer, WAIT_TIMEOUT_S)
    remote.send(SnapshotFrame.DONE)
    for _ in range(3):
        await asyncio.sleep(0)  # the stream's reader must not consume the frame
    writer.close()
    with pytest.raises(ConnectionResetError):
        SnapshotChannel.from_stream(writer, WAIT_TIMEOUT_S)
    assert channel.receive()[0] == SnapshotFrame.DONE
    channel.close()
    channel.abort()
    assert await remote.receive_rest() == []


def test_channel_uses_the_plaintext_socket_of_a_tls_stream() -> None:
    connection, wire = loopback(99)
    transport = Mock(is_closing=lambda: False, to_blocking_socket=lambda: connection)
    SnapshotChannel.from_stream(Mock(transport=transport), 1).send(SnapshotFrame.DONE)
    assert bytes(wire) == encode_frame(SnapshotFrame.DONE)


async def test_cancellation_aborts_the_connection_and_waits_for_the_worker() -> None:
    connection = Mock()
    work = asyncio.Future[None]()
    waiting = asyncio.create_task(SnapshotChannel(connection, 1).wait_for_worker(work))
    await asyncio.sleep(0)
    waiting.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    connection.shutdown.assert_called_once_with(socket.SHUT_RDWR)
    assert not waiting.done()
    work.set_exception(EOFError())
    del work  # an error that was never retrieved would be reported now
    await asyncio.wait([waiting])
    assert waiting.cancelled()

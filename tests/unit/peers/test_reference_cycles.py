"""Closed peer connections leave no reference cycles.

The server runs the garbage collector very rarely, so a partial 100 MB message in a cycle would
effectively leak.
"""

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from rusd.peers.bootstrap_client import call_as_non_member
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import (
    PING_FRAME,
    ConnectionType,
    Hello,
    PeerMethod,
    RpcRequest,
    encode_hello,
    encode_peer_frame,
    encode_rpc_request,
)
from tests.unit.gc_cycles import uncollected
from tests.unit.peers.harness import (
    CLUSTER,
    DEADLINE,
    NOWHERE,
    Hanging,
    Node,
    connect,
    cut,
    eventually,
    members,
)

TIMES = 3
HALF_A_MESSAGE = (1 << 20).to_bytes(4, "big") + b"\x06" + bytes(100_000)
MEMBER, VISITOR, REMOVED = 7, 70, 9


def hello(purpose: int, sender: int = MEMBER) -> bytes:
    return encode_hello(Hello(purpose, CLUSTER, sender, 1, peer_urls=(NOWHERE,)))


def call(method: int, timeout: float = 60.0) -> bytes:
    return encode_rpc_request(RpcRequest(1, method, timeout, b""))


async def leftovers(one: Node, action: Callable[[], Awaitable[None]]) -> Counter[str]:
    """Runs `action`, waits for its connections to close, and counts the objects left in reference
    cycles.
    """
    connections = one.peers._context.connections
    before = len(connections)
    with uncollected() as found:
        for _ in range(TIMES):
            await action()
        await eventually(lambda: len(connections) == before and not one.peers._acceptor.rpc_tasks)
        await asyncio.sleep(0)
    return found


async def refuses(_member: int, _body: bytes) -> bytes:
    raise PeerCallError("no")


async def breaks(_member: int, _body: bytes) -> bytes:
    raise KeyError("a bug")


async def reads(_member: int, reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
    await reader.readexactly(1000)


def serve(node: Node) -> None:
    node.peers.register_rpc_handler(PeerMethod.MEMBERS, Hanging(), public=True)
    node.peers.register_rpc_handler(PeerMethod.HASH, refuses)
    node.peers.register_rpc_handler(PeerMethod.VERSION, breaks)
    node.peers.register_stream_handler(ConnectionType.SNAPSHOT, reads)


SAID: dict[str, bytes] = {
    "partial message from a member": hello(ConnectionType.BULK) + HALF_A_MESSAGE,
    "partial message from an unknown member": hello(ConnectionType.BULK, VISITOR) + HALF_A_MESSAGE,
    "an unknown member": hello(ConnectionType.CONTROL, VISITOR) + PING_FRAME,
    "garbage": b"\xff" * 100,
    "garbage after the hello": hello(ConnectionType.BULK) + encode_peer_frame(99),
    "a hello that is refused": hello(ConnectionType.BULK, REMOVED),
    "a call without a response": hello(ConnectionType.CONTROL) + call(PeerMethod.MEMBERS),
    "a call that takes too long": hello(ConnectionType.CONTROL) + call(PeerMethod.MEMBERS, 0.001),
    "a call that is refused": hello(ConnectionType.CONTROL) + call(PeerMethod.HASH),
    "a call that breaks": hello(ConnectionType.CONTROL) + call(PeerMethod.VERSION),
    "a call from a non-member": encode_hello(Hello(ConnectionType.ASK)) + call(PeerMethod.MEMBERS),
    "half a stream": hello(ConnectionType.SNAPSHOT) + bytes(100),
}


async def test_a_connection_that_was_accepted_is_freed_when_it_ends() -> None:
    one = Node(1)
    serve(one)

    async def says(said: bytes) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", one.port)
        writer.write(said)
        with suppress(ConnectionError):
            async with asyncio.timeout(DEADLINE):
                await reader.read(1)
        writer.close()

    async with members(one):
        one.peers.update_members({MEMBER: [NOWHERE]}, {REMOVED})
        for kind, said in SAID.items():
            assert await leftovers(one, partial(says, said)) == {}, kind


async def test_a_stream_that_is_reset_is_freed() -> None:
    """The stream's reader stores the error, whose traceback refers to the reader."""
    one, two = Node(1), Node(2)
    serve(two)
    streams = two.peers._acceptor._open_streams
    async with members(one, two):
        connect([one, two])
        await eventually(lambda: one.active(two))
        with uncollected() as found:
            _, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
            await eventually(lambda: streams)
            at_once = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, at_once)
            writer.transport.abort()
            await eventually(lambda: not streams)
        assert found == {}
        assert two.logged("reset by peer")


async def test_a_connection_that_was_lent_is_freed_when_it_ends() -> None:
    one, two = Node(1), Node(2)
    serve(two)

    async def opens() -> None:
        _, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        writer.close()

    async with members(one, two):
        one.peers.update_members({2: [NOWHERE]}, ())
        two.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.active(two))
        for action in (partial(cut, one, two), partial(cut, two, one), opens):
            assert await leftovers(one, action) == {}


async def test_a_connection_that_was_made_is_freed_when_it_ends() -> None:
    one, two = Node(1), Node(2)
    serve(one)
    serve(two)

    async def asks(url: str) -> None:
        with suppress(PeerUnreachableError, TimeoutError):
            await call_as_non_member([url], PeerMethod.MEMBERS, b"", 0.05)

    async def calls(method: int) -> None:
        with suppress(PeerCallError, TimeoutError):
            await one.peers.call(2, method, b"", 0.05)

    async def opens(member: int, purpose: int) -> None:
        with suppress(PeerUnreachableError):
            _, writer = await one.peers.open_stream(member, purpose)
            writer.close()

    async def leaves() -> None:
        one.peers.update_members({2: [two.url]}, ())
        await asyncio.sleep(0)
        one.peers.update_members({2: [two.url], MEMBER: [NOWHERE]}, ())
        await eventually(lambda: not one.peers._closing_tasks)

    async with members(one, two):
        connect([one, two])
        await eventually(lambda: one.active(two))
        one.peers.update_members({2: [two.url], MEMBER: [NOWHERE]}, ())
        actions: dict[str, Callable[[], Awaitable[None]]] = {
            "calls as a non-member": partial(asks, two.url),
            "calls an unreachable URL as a non-member": partial(asks, NOWHERE),
            "calls and times out": partial(calls, PeerMethod.MEMBERS),
            "calls and is refused": partial(calls, PeerMethod.HASH),
            "loses a member": partial(cut, one, two),
            "sees a member leave": leaves,
            "opens a stream and is refused": partial(opens, 2, 99),
            "opens a stream to a member that is down": partial(
                opens, MEMBER, ConnectionType.SNAPSHOT
            ),
            "opens a stream": partial(opens, 2, ConnectionType.SNAPSHOT),
        }
        for kind, action in actions.items():
            assert await leftovers(one, action) == {}, kind

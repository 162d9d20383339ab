"""Members of the transport for tests: several `Peers` in one event loop, and a bad link."""

import asyncio
import gc
import json
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self

from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import NOT_ACCEPTED
from rusd.peers.transport import Peers
from rusd.raft.message import Message
from rusd.runtime.log import Logger
from rusd.tls.acceptor import HandshakeLimits, Handshakes
from rusd.tls.config import Settings
from rusd.tls.context import server_context
from rusd.tls.dialer import Dialing
from rusd.tls.reload import Reloaded
from rusd.tls.verify import Admission
from tests.unit.tls.certificates import dialing

CLUSTER = 0xCDF818194E3A8C32
DEADLINE = 20.0
NOWHERE = "http://127.0.0.1:1"
"""A peer URL at which no member listens."""
ELSEWHERE = "127.0.0.2"
"""An address at which no member listens."""
QUICK = PeerLimits(read_timeout=0.5, write_timeout=0.5, max_backoff=0.1, hello_timeout=0.5)


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until `condition` holds; fail when it does not in time."""
    async with asyncio.timeout(DEADLINE):
        while not condition():
            await asyncio.sleep(0.002)


default_tls: Settings | None = None
"""How members connect where a test does not say."""


def secured(tls: Settings | None, log: Logger) -> tuple[Handshakes | None, Dialing | None]:
    """How to accept and to dial; None where it is without TLS."""
    if tls is None:
        return None, None
    accepts = Reloaded(lambda: server_context(tls), tls.files, log)
    limits = HandshakeLimits(seconds=DEADLINE)
    handshakes = Handshakes("peer", accepts, Admission(tls, log), False, log, limits)
    return handshakes, dialing(tls, log)


class Node:
    """A member, and the reports of its transport."""

    def __init__(
        self,
        member: int,
        cluster: int = CLUSTER,
        limits: PeerLimits = QUICK,
        tls: Settings | None = None,
        source: str = "",
    ) -> None:
        self.member = member
        self.received: list[Message] = []
        self.batches: list[int] = []
        self.unreachable: list[int] = []
        self.connected: list[int] = []
        self.ended: list[int] = []
        self.removed = 0
        self._logged = tempfile.NamedTemporaryFile()  # noqa: SIM115
        self._log = Logger(outputs=[self._logged.name])
        self._handshakes, dialing = secured(tls or default_tls, self._log)
        self.peers = Peers(
            cluster,
            member,
            self._receive,
            self.unreachable.append,
            self._log,
            on_removed=self._on_removed,
            on_connect=self.connected.append,
            on_end=self.ended.append,
            limits=limits,
            secure=dialing,
            source=source,
        )

    def _receive(self, messages: Sequence[Message]) -> None:
        self.received += messages
        self.batches.append(len(messages))

    def _on_removed(self, _member: int) -> None:
        self.removed += 1

    async def listen(self, port: int = 0) -> None:
        shakes = self._handshakes
        wrap = partial(shakes.wrap, refusal=NOT_ACCEPTED) if shakes is not None else None
        await self.peers.listen("127.0.0.1", port, wrap)

    @property
    def port(self) -> int:
        return self.peers.addresses[0][1]

    @property
    def url(self) -> str:
        return f"{'https' if self._handshakes else 'http'}://127.0.0.1:{self.port}"

    def active(self, *others: "Node") -> bool:
        """Whether messages pass both ways between it and all others."""
        return all(
            self.peers.active_since(o.member) is not None
            and o.peers.active_since(self.member) is not None
            for o in others
        )

    def logged(self, text: str) -> list[Mapping[str, Any]]:
        """The log's lines that contain `text`."""
        lines = Path(self._logged.name).read_text().splitlines()
        return [json.loads(line) for line in lines if text in line]

    async def stop(self) -> None:
        await self.peers.stop()
        self._log.close()
        self._logged.close()


@asynccontextmanager
async def members(*nodes: Node) -> AsyncIterator[None]:
    """Let nodes that are not connected listen, and stop them at the end."""
    try:
        for node in nodes:
            await node.listen()
        yield
    finally:
        for node in nodes:
            await node.stop()
        gc.collect()  # the loop hears of exceptions that no code has taken


@asynccontextmanager
async def network(count: int, limits: PeerLimits = QUICK) -> AsyncIterator[list[Node]]:
    """Members 1, 2, ..., all connected with each other."""
    nodes = [Node(member, limits=limits) for member in range(1, count + 1)]
    async with members(*nodes):
        connect(nodes)
        await eventually(lambda: all(n.active(*(o for o in nodes if o is not n)) for n in nodes))
        for node in nodes:
            node.unreachable.clear()
        yield nodes


async def say(node: Node, *pieces: bytes) -> bytes:
    """Send bytes to the peer port of `node`, and return all that comes until it closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    try:
        async with asyncio.timeout(DEADLINE):
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
            return await reader.read()
    except ConnectionError:
        return b""
    finally:
        writer.close()


async def cut(one: Node, other: Node) -> None:
    peer = one.peers._peers[other.member]
    for lane in (peer.control, peer.bulk):
        assert lane.connection is not None
        lane.connection.abort("by the test")
    await eventually(lambda: not one.active(other))
    await eventually(lambda: one.active(other))


async def echo(_member: int, body: bytes) -> bytes:
    return body


class Holding:
    """Keeps streams until the other member ends them, and notes whose have ended."""

    def __init__(self) -> None:
        self.ended: list[int] = []

    async def __call__(
        self, member: int, reader: asyncio.StreamReader, _writer: asyncio.StreamWriter
    ) -> None:
        try:
            await reader.read()
        finally:
            self.ended.append(member)


class Slow:
    """Answers calls after a while, and knows how many were under way at most."""

    under_way = most = 0

    async def __call__(self, _member: int, body: bytes) -> bytes:
        self.under_way += 1
        self.most = max(self.most, self.under_way)
        await asyncio.sleep(0.001)
        self.under_way -= 1
        return body


class Hanging:
    """Answers no call and ends no stream by itself, and tells when one begins and ends."""

    def __init__(self) -> None:
        self.begun, self.ended = asyncio.Event(), asyncio.Event()

    async def __call__(self, *_: object) -> bytes:
        self.begun.set()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self.ended.set()
        return b""


def connect(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.peers.update({o.member: [o.url] for o in nodes if o is not node}, ())


@asynccontextmanager
async def expecting(
    *absent: int, others: Sequence[Node] = (), limits: PeerLimits = QUICK
) -> AsyncIterator[Node]:
    """Member 1, connected with `others`. The test plays the part of the absent members."""
    one = Node(1, limits=limits)
    async with members(one, *others):
        connect([one, *others])
        urls = {other.member: [other.url] for other in others}
        one.peers.update(urls | {member: [NOWHERE] for member in absent}, ())
        await eventually(lambda: one.active(*others))
        yield one


@asynccontextmanager
async def relayed(
    limits: PeerLimits = QUICK, rate: float | None = None
) -> "AsyncIterator[tuple[Node, Node, Relay]]":
    """Members 1 and 2, connected, and the link through which member 1 reaches the other."""
    async with network(2, limits) as (one, two), Relay(two.port, rate) as relay:
        one.peers.update({}, ())
        one.peers.update({2: [relay.url]}, ())
        await eventually(lambda: relay.accepted == 2 and one.active(two))
        yield one, two, relay


class Relay:
    """A link to a port of 127.0.0.1, of `rate` bytes a second for all its connections together.

    It serves them in turn, in small pieces, as a router with fair queues does.
    """

    PIECE = 4096
    GRAIN = 0.005

    def __init__(self, target: int, rate: float | None = None) -> None:
        self._target = target
        self._rate = rate
        self._turn = asyncio.Lock()
        self._due = 0.0
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._open = asyncio.Event()
        self._open.set()
        self.accepted = 0
        self.carried = 0

    @property
    def port(self) -> int:
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._relay, "127.0.0.1", 0, limit=self.PIECE)
        return self

    def silence(self) -> None:
        self._open.clear()

    def heal(self) -> None:
        self._open.set()

    def cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        try:
            there = await asyncio.open_connection("127.0.0.1", self._target, limit=self.PIECE)
        except OSError:
            writer.close()
            return
        self._writers |= {writer, there[1]}
        for source, sink in ((reader, there[1]), (there[0], writer)):
            sink.transport.set_write_buffer_limits(high=self.PIECE)
            task = asyncio.create_task(self._carry(source, sink))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(self.PIECE):
                await self._open.wait()
                if self._rate is not None:
                    async with self._turn:
                        now = asyncio.get_running_loop().time()
                        self._due = max(self._due, now) + len(data) / self._rate
                        await asyncio.sleep(max(self._due - now - self.GRAIN, 0))
                sink.write(data)
                self.carried += len(data)
                await sink.drain()
        except OSError:
            pass
        finally:
            sink.close()

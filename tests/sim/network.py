"""The simulated peer network, and the replacement for `Peers` that members use on it.

Messages are delayed, and may be lost or duplicated. They stay in order within each peer stream (one
for messages with entries, one for the rest). A link can be cut in one or both directions.
"""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from greenlet import getcurrent

from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.protocol import (
    BULK_KINDS,
    CommittedHistory,
    check_history,
    decode_message,
    encode_message,
)
from rusd.peers.stats import PeerStats
from rusd.raft.message import Message, MessageKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from tests.sim.archive import ObjectStore
from tests.sim.machines import Fiber, Machine, World

Handler = Callable[[int, bytes], Awaitable[bytes]]

_HEAD: Final = 5
"""The size of a frame's header."""
_NOTICED: Final = 0.5
"""The time that a member takes to detect that a peer is unreachable."""


class Network:
    """Routes messages and RPCs between simulated members, by member ID and peer URL."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.store = ObjectStore(world)
        self.client_ports: dict[int, Any] = {}
        """The `SimulatedMember` at each client port, for `--join`."""
        self.members: dict[int, SimulatedPeers] = {}
        """The transports of the running members, by member ID."""
        self.hosts: dict[str, int] = {}
        """Member IDs by peer URL."""
        self.cut: set[tuple[int, int]] = set()
        """The (sender, receiver) pairs of member IDs whose messages are dropped."""
        self.partitions: set[frozenset[str]] = set()
        """Pairs of machine names between which nothing arrives, whatever runs on them."""
        self.shaken: set[frozenset[SimulatedPeers]] = set()
        """Pairs of processes that have completed the handshake and have stayed connected since."""
        self.undialed: set[str] = set()
        """Peer URLs that cannot be dialed. Their members dial out and offer reverse connections."""
        self.delay, self.lost, self.repeated, self.late = 0.0005, 0.0, 0.0, 0.0
        self.stream_delay = 0.0005
        """The latency of the byte streams that carry snapshots, in seconds."""
        self._last: defaultdict[tuple[int, int, bool], float] = defaultdict(float)
        self.sent = 0

    def passes(self, sender: int, receiver: int) -> bool:
        if (sender, receiver) in self.cut or receiver not in self.members:
            return False
        one, other = self.members.get(sender), self.members[receiver]
        if one is None:
            # The message was sent on a connection, so only a restarted receiver could conflict.
            return any(other in pair and sender in {p.id for p in pair} for pair in self.shaken)
        return one.level >= other.needed and other.level >= one.needed and self._shakes(one, other)

    def reaches(self, one: Machine, other: Machine) -> bool:
        """Whether no partition separates two machines."""
        return not self.partitions or frozenset((one.name, other.name)) not in self.partitions

    def _shakes(self, one: SimulatedPeers, other: SimulatedPeers) -> bool:
        """Returns whether two processes are connected, performing the handshake if necessary.

        As in `Peers`, histories are compared only when a connection is opened.
        """
        pair = frozenset((one, other))
        if not self.reaches(one.machine, other.machine):
            self.shaken.discard(pair)
            return False
        if pair in self.shaken:
            return True
        if one.cluster_id != other.cluster_id or one.history is None or other.history is None:
            return False
        try:
            check_history(one.history, other.history.position())
            check_history(other.history, one.history.position())
        except HandshakeRejectedError:
            return False
        self.shaken.add(pair)
        return True

    def connected(self, one: int, other: int) -> bool:
        return self.passes(one, other) and self.passes(other, one)

    def way(self) -> float:
        """Draws the latency of one message, in seconds."""
        return self.world.draw.expovariate(1 / self.delay)

    def send(self, sender: SimulatedPeers, message: Message) -> None:
        """Sends one Raft message, which may be delayed, lost or duplicated."""
        draw, world = self.world.draw, self.world
        self.sent += 1
        if not self.passes(sender.id, message.to) or draw.random() < self.lost:
            if draw.random() < 0.5:
                sender.machine.post(sender.report_unreachable, message.to)
            return
        lane = (sender.id, message.to, message.kind in BULK_KINDS)
        way = self.way() + (draw.expovariate(2) if draw.random() < self.late else 0.0)
        when = self._last[lane] = max(self._last[lane], world.now + way)
        data = b"".join(encode_message(message))[_HEAD:]
        world.at(when, self._arrive, sender.id, message.to, data)
        if message.kind != MessageKind.PROPOSE and draw.random() < self.repeated:
            world.at(when + self.way(), self._arrive, sender.id, message.to, data)

    def _arrive(self, sender: int, receiver: int, data: bytes) -> None:
        if self.passes(sender, receiver):
            member = self.members[receiver]
            if sender in member.refused:
                if sender in self.members:
                    self.members[sender].tell_removed(receiver)
                return
            member.machine.post(member.receive, [decode_message(memoryview(data))])

    async def call(
        self, caller: Machine, sender: int, receiver: int, method: int, body: bytes, timeout: float
    ) -> bytes:
        """Performs a peer RPC from the event loop of `caller`, and returns the response."""
        answer: asyncio.Future[bytes] = caller.loop.create_future()

        def finish(result: bytes | Exception) -> None:
            if answer.done():
                return
            if isinstance(result, bytes):
                answer.set_result(result)
            else:
                answer.set_exception(result)

        def unreachable() -> None:
            caller.post(finish, PeerUnreachableError(f"member {receiver:x} cannot be reached"))

        def arrive() -> None:
            if (sender and not self.connected(sender, receiver)) or receiver not in self.members:
                self.world.after(_NOTICED, unreachable)
                return
            callee = self.members[receiver]
            callee.machine.post(handle, callee)

        def handle(callee: SimulatedPeers) -> None:
            callee.machine.loop.create_task(work(callee))

        async def work(callee: SimulatedPeers) -> None:
            result: bytes | Exception
            handler = callee.methods.get(method)
            try:
                if handler is None or (not sender and method not in callee.public):
                    raise PeerCallError("there is no such method")
                result = await handler(sender, body)
            except PeerCallError as error:
                result = error
            except Exception as error:
                callee.log.error("call of remote peer failed", method=method, error=repr(error))
                result = PeerCallError("internal error")
            if not sender or self.connected(sender, receiver):
                self.world.after(self.way(), caller.post, finish, result)
            else:
                self.world.after(_NOTICED, unreachable)

        self.world.after(self.way(), arrive)
        async with asyncio.timeout(timeout):
            return await answer

    async def ask(
        self,
        machine: Machine,
        urls: Sequence[str],
        method: int,
        body: bytes,
        timeout: float,
        **_: Any,
    ) -> bytes:
        """Performs a peer RPC for a member that has no ID yet, as `rusd.peers.bootstrap_client`
        does.
        """
        for url in urls:
            member = self.hosts.get(url.rstrip("/"))
            if member in self.members and url not in self.undialed:
                if self.reaches(machine, self.members[member].machine):
                    return await self.call(machine, 0, member, method, body, timeout)
                await asyncio.sleep(_NOTICED)
        raise PeerUnreachableError(f"{urls}: no member is reachable")


class SimulatedPeers:
    """One member's peer transport on the simulated network. It mirrors the interface of `Peers`."""

    def __init__(
        self,
        network: Network,
        machine: Machine,
        cluster_id: int,
        local_id: int,
        receive: Callable[[Sequence[Message]], None],
        unreachable: Callable[[int], None],
        log: Logger,
        *,
        on_removed: Callable[[int], None] = lambda _: None,
        on_connect: Callable[[int], None] = lambda _: None,
        on_end: Callable[[int], None] = lambda _: None,
        peer_urls: Sequence[str] = (),
        level: int = MAX_FEATURE_LEVEL,
        history: CommittedHistory | None = None,
        on_contact: Callable[[tuple[str, ...]], None] = lambda _: None,
        **_: Any,
    ) -> None:
        self.cluster_id, self.history, self.on_contact = cluster_id, history, on_contact
        self._own_urls = tuple(peer_urls)
        self.level, self.needed = level, 1
        self.network, self.machine, self.id = network, machine, local_id
        self.receive, self._unreachable, self.log = receive, unreachable, log
        self._on_removed, self._on_connect, self.on_end = on_removed, on_connect, on_end
        self.methods: dict[int, Handler] = {}
        self.public: set[int] = set()
        self._streams: dict[int, Callable[[int, Any, Any], Awaitable[None]]] = {}
        self._others: set[int] = set()
        self.urls: list[str] = []
        """The other members' peer URLs."""
        self.refused: set[int] = set()
        self._since: dict[int, float] = {}
        self.traffic: dict[int, PeerStats] = {}
        network.members[local_id] = self
        network.hosts.update(dict.fromkeys(peer_urls, local_id))
        self._look()

    def _look(self) -> None:
        """Periodically updates which peers are reachable."""
        for other in sorted(self._others):
            if not self.network.connected(self.id, other):
                self._since.pop(other, None)
            elif other not in self._since:
                self._since[other] = self.machine.loop.time()
                self._on_connect(other)
        for url in self.urls:
            # The URL may now belong to a member that this one does not know.
            there = self.network.members.get(self.network.hosts[url])
            if there is None or not self.network.reaches(self.machine, there.machine):
                continue
            if not self.network.cut.isdisjoint(((self.id, there.id), (there.id, self.id))):
                continue
            if not there.cluster_id:
                there.machine.post(there.on_contact, self._own_urls)
            elif there.cluster_id == self.cluster_id and self.id in there.refused:
                self.tell_removed(there.id)
        if self.cluster_id:
            self.machine.loop.call_later(_NOTICED, self._look)

    def tell_removed(self, member: int) -> None:
        self.machine.post(self._on_removed, member)

    def report_unreachable(self, member: int) -> None:
        if member in self._others:
            self._unreachable(member)

    def update(self, members: Mapping[int, Sequence[str]], removed: Iterable[int]) -> None:
        self._others, self.refused = set(members), set(removed)
        self.urls = [url for urls in members.values() for url in urls]
        for member, urls in members.items():
            self.traffic.setdefault(member, PeerStats())
            for url in urls:
                self.network.hosts.setdefault(url, member)

    def send(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self.network.send(self, message)

    def serve(self, method: int, handler: Handler, *, public: bool = False) -> None:
        self.methods[method] = handler
        if public:
            self.public.add(method)

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes:
        return await self.network.call(self.machine, self.id, member, method, body, timeout)

    def accept(self, purpose: int, handler: Callable[[int, Any, Any], Awaitable[None]]) -> None:
        self._streams[purpose] = handler

    async def open(self, member: int, purpose: int) -> tuple[asyncio.StreamReader, Any]:
        """Opens a stream to a member."""
        await asyncio.sleep(self.network.way())
        if not self.network.connected(self.id, member):
            raise PeerUnreachableError(f"member {member:x} cannot be reached")
        other = self.network.members[member]
        here, there = Stream(self.network, self, other), Stream(self.network, other, self)
        here.other, there.other = there, here
        other.machine.post(other._accepted, purpose, there)
        return here.reader, here

    def _accepted(self, purpose: int, stream: Stream) -> None:
        async def handle() -> None:
            try:
                await self._streams[purpose](stream.peer.id, stream.reader, stream)
            finally:
                stream.close()

        self.machine.loop.create_task(handle())

    def disconnect(self, member: int, _reason: str) -> None:
        other = self.network.members.get(member)
        if other is not None:
            self.network.shaken.discard(frozenset((self, other)))

    def need(self, level: int) -> None:
        self.needed = level

    def level_of(self, member: int) -> int | None:
        other = self.network.members.get(member)
        return other.level if other is not None and member in self._since else None

    def active_since(self, member: int) -> float | None:
        return self._since.get(member)

    def unsent(self, _member: int) -> int:
        return 0

    async def stop(self) -> None:
        self.leave()

    def leave(self) -> None:
        """Unregisters an exited process. Its peers notice that its connections have closed."""
        if self.network.members.get(self.id) is self:
            del self.network.members[self.id]
            for other in self.network.members.values():
                if (self.id, other.id) not in self.network.cut:
                    self.network.world.after(
                        self.network.way(), other.machine.post, other.on_end, self.id
                    )


class Stream:
    """One end of a byte stream. It acts as a StreamWriter and its transport, and later as a
    socket.
    """

    def __init__(self, network: Network, owner: SimulatedPeers, peer: SimulatedPeers) -> None:
        self._network, self.owner, self.peer = network, owner, peer
        self.other: Stream
        self.reader = asyncio.StreamReader(limit=1 << 30, loop=owner.machine.loop)
        self.transport = self
        self._is_taken = self.closed = self._ended = False
        self._received = bytearray()
        self._waiting: Fiber | None = None
        self._timeout: float | None = None
        self._arrives = 0.0

    # The writer.

    def write(self, data: bytes | memoryview) -> None:
        world = self._network.world
        # The delay is neither random nor per byte: RocksDB's file sizes vary between runs.
        self._arrives = max(self._arrives, world.now + self._network.stream_delay)
        world.at(self._arrives, self.other._arrive, bytes(data))

    async def drain(self) -> None:
        await asyncio.sleep(0)

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            world = self._network.world
            world.at(max(self._arrives, world.now + self._network.stream_delay), self.other._end)

    def _arrive(self, data: bytes) -> None:
        if not self._network.connected(self.owner.id, self.peer.id):
            self._end()
        elif self._is_taken:
            self._received += data
            self._wake()
        elif not self._ended:
            self.reader.feed_data(data)

    def _end(self) -> None:
        self._ended = True
        if not self._is_taken and not self.reader.at_eof():
            self.reader.feed_eof()
        self._wake()

    def _wake(self) -> None:
        if self._waiting is not None:
            self.owner.machine.wake(self._waiting)
            self._waiting = None

    # The socket, for a thread.

    def take_over(self) -> Stream:
        """Detaches the stream from the event loop, as a TLS transport does, so that a thread can
        read it.
        """
        self._is_taken = True
        return self

    def settimeout(self, seconds: float | None, /) -> None:
        self._timeout = seconds

    def sendmsg(self, buffers: Iterable[bytes | memoryview], /) -> int:
        data = b"".join(buffers)
        self.sendall(data)
        return len(data)

    def sendall(self, data: bytes | memoryview, /) -> None:
        if self._ended or self.closed or not self._network.connected(self.owner.id, self.peer.id):
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        self.owner.machine.block(0.0)
        self.write(data)

    def recv_into(self, buffer: memoryview, /) -> int:
        if not self._received and not self._ended:
            fiber = getcurrent()
            assert isinstance(fiber, Fiber)
            self._waiting = fiber
            self.owner.machine.block(self._timeout)
            self._waiting = None
        if not self._received:
            if self._ended:
                return 0
            raise TimeoutError("timed out")
        size = min(len(buffer), len(self._received))
        buffer[:size] = self._received[:size]
        del self._received[:size]
        return size

    def shutdown(self, _how: int, /) -> None:
        self._end()
        self.other._end()

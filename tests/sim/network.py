"""The simulated peer network, and the replacement for `PeerTransport` that members use on it.

Messages are delayed, and may be lost or duplicated. They stay in order within each peer stream (one
for messages with entries, one for the rest). A link can be cut in one or both directions, or have a
gray failure.
"""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from greenlet import getcurrent

from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.handshake import CommittedHistory, check_history
from rusd.peers.keys import Evidence, KeyRing, Privilege, is_secure
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import (
    BULK_MESSAGE_KINDS,
    CERTIFIED_NON_MEMBER,
    STRANGER,
    STRANGER_METHODS,
    PeerMethod,
    decode_message,
    encode_message,
)
from rusd.peers.stats import PeerStats
from rusd.raft.message import Message, MessageKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.tls.key_status import KeyStatus
from tests.sim.archive import SimulatedObjectStore
from tests.sim.channels import SimulatedCall
from tests.sim.gray_links import GrayConnection, GrayFault
from tests.sim.machines import Fiber, Machine, World
from tests.support.peers.coroutine_calls import CoroutineCalls

Handler = Callable[[int, bytes], Awaitable[bytes]]

_FRAME_HEADER_BYTES: Final = 5
"""The size of a frame's header."""
_FAILURE_DETECTION_S: Final = 0.5
"""The time that a member takes to detect that a peer is unreachable."""
_DIAL_ROUND_TRIPS: Final = 3
"""The handshakes of TCP, TLS and the peer protocol."""
_NO_FAULT: Final = GrayFault()
_LIMITS: Final = PeerLimits()


class SimulatedNetwork:
    """Routes messages and RPCs between simulated members, by member ID and peer URL."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.store = SimulatedObjectStore(world)
        self.client_ports: dict[int, Any] = {}
        """The `SimulatedMember` at each client port, for `--join`."""
        self.members: dict[int, SimulatedPeerTransport] = {}
        """The transports of the running members, by member ID."""
        self.member_id_by_url: dict[str, int] = {}
        """Member IDs by peer URL."""
        self.cut_links: set[tuple[int, int]] = set()
        """The (sender, receiver) pairs of member IDs whose messages are dropped."""
        self.partitions: set[frozenset[str]] = set()
        """Pairs of machine names between which nothing arrives, whatever runs on them."""
        self.gray_faults: dict[tuple[str, str], GrayFault] = {}
        """The gray failures, by the names of the sending and the receiving machine."""
        self.slow_links_s: dict[str, float] = {}
        """The one-way delay of all links of a machine, by its name. The slower end counts."""
        self._bulk_connections: dict[tuple[Machine, Machine], GrayConnection] = {}
        self.connected_pairs: set[frozenset[SimulatedPeerTransport]] = set()
        """Pairs of processes that have completed the handshake and have stayed connected since."""
        self.undialable_urls: set[str] = set()
        """Peer URLs that cannot be dialed. Their members dial out and offer reverse connections."""
        self.certifies_rejoins = True
        """Whether rejoin requests count as made with a peer certificate. It stands in for root's
        password where simulated members have none.
        """
        self.mean_latency_s = 0.0005
        self.fixed_latency_s = 0.0
        """The latency of every message, or 0 to draw each."""
        self.loss_rate = 0.0
        self.duplicate_rate = 0.0
        self.long_delay_rate = 0.0
        self.stream_latency_s = 0.0005
        """The latency of the byte streams that carry snapshots, in seconds."""
        self._last_arrival_times: defaultdict[tuple[int, int, bool], float] = defaultdict(float)
        self.withheld: dict[int, list[Message]] = {}
        """Raft messages of these kinds are appended to their list instead of being delivered."""
        self.sent_count = 0
        self.call_count = 0
        """The number of calls that were started on a `SimulatedChannel`."""
        self.on_call: Callable[[SimulatedCall], None] = lambda _: None
        """Runs when such a call starts, before its request is sent."""

    def can_deliver(self, sender: int, receiver: int) -> bool:
        if (sender, receiver) in self.cut_links:
            self.world.counts["blocked by cut links"] += 1
            return False
        if receiver not in self.members:
            return False
        one = self.members.get(sender)
        other = self.members[receiver]
        if one is None:
            # The message was sent on a connection, so only a restarted receiver could conflict.
            return any(
                other in pair and sender in {p.id for p in pair} for pair in self.connected_pairs
            )
        return (
            one.level >= other.cluster_level
            and other.level >= one.cluster_level
            and self._handshake(one, other)
        )

    def can_reach(self, one: Machine, other: Machine) -> bool:
        """Whether no partition separates two machines."""
        if self.partitions and frozenset((one.name, other.name)) in self.partitions:
            self.world.counts["blocked by partitions"] += 1
            return False
        return True

    def key_status(self, _judge: Machine, _peer: Machine, /) -> KeyStatus:
        """Returns what one process makes of the key in another's peer certificate."""
        return KeyStatus.ADMITTED

    def _handshake(self, one: SimulatedPeerTransport, other: SimulatedPeerTransport) -> bool:
        """Returns whether two processes are connected, performing the handshake if necessary.

        As in `PeerTransport`, histories and keys are compared only when a connection is opened.
        """
        pair = frozenset((one, other))
        if not self.can_reach(one.machine, other.machine):
            self.connected_pairs.discard(pair)
            return False
        if pair in self.connected_pairs:
            return True
        if one.cluster_id != other.cluster_id or one.history is None or other.history is None:
            return False
        directions = (one, other), (other, one)
        for dialer, acceptor in directions:
            for url in sorted(set(acceptor.own_urls) - self.undialable_urls):
                dialer.keys.pin(acceptor.keys.own_key, url)
        if not all(each.admits(peer) for each, peer in directions):
            self.world.counts["handshakes with an untrusted key"] += 1
            return False
        try:
            check_history(one.history, other.history.commit_position())
            check_history(other.history, one.history.commit_position())
        except HandshakeRejectedError:
            return False
        for each, peer in directions:
            each.keys.proven[peer.id] = peer.keys.own_key.public_key
        self.connected_pairs.add(pair)
        return True

    def connected(self, one: int, other: int) -> bool:
        return self.can_deliver(one, other) and self.can_deliver(other, one)

    def draw_latency(self) -> float:
        """Draws the latency of one message, in seconds."""
        return self.fixed_latency_s or self.world.rng.expovariate(1 / self.mean_latency_s)

    def send(self, sender: SimulatedPeerTransport, message: Message) -> None:
        """Sends one Raft message, which may be delayed, lost or duplicated."""
        rng = self.world.rng
        self.sent_count += 1
        if message.kind in self.withheld:
            self.withheld[message.kind].append(message)
            return
        if not self.can_deliver(sender.id, message.to) or rng.random() < self.loss_rate:
            if rng.random() < 0.5:
                sender.machine.post(sender.report_unreachable, message.to)
            return
        data = b"".join(encode_message(message))[_FRAME_HEADER_BYTES:]
        propagate = partial(self._propagate, sender, message, data)
        if message.kind in BULK_MESSAGE_KINDS:
            self._send_bulk(sender, self.members[message.to], len(data), propagate)
        else:
            propagate()

    def _gray_fault(self, sender: Machine, receiver: Machine) -> GrayFault:
        fault = self.gray_faults.get((sender.name, receiver.name), _NO_FAULT)
        self.world.counts["uses of gray links"] += fault is not _NO_FAULT
        return fault

    def _delay_to_member_s(self, sender: Machine, receiver: int) -> float:
        other = self.members.get(receiver)
        return 0.0 if other is None else self.delay_s(sender, other.machine)

    def delay_s(self, sender: Machine, receiver: Machine) -> float:
        """Returns the latency that gray failures and slow links add to a message."""
        slow_s = max(self.slow_links_s.get(each.name, 0.0) for each in (sender, receiver))
        return slow_s + self._gray_fault(sender, receiver).delay_s

    def _send_bulk(
        self,
        sender: SimulatedPeerTransport,
        receiver: SimulatedPeerTransport,
        size: int,
        on_sent: Callable[[], None],
    ) -> None:
        """Calls `on_sent` when a frame has passed the BULK connection; normally at once."""
        ends = sender.machine, receiver.machine

        def count(size: int) -> None:
            if sender.id in receiver.stats:
                receiver.stats[sender.id].received_bytes += size

        if ends not in self._bulk_connections:
            reset = partial(sender.machine.post, sender.on_connection_replaced, receiver.id)
            get_fault = partial(self._gray_fault, *ends)
            self._bulk_connections[ends] = GrayConnection(self.world, get_fault, count, reset)
        self._bulk_connections[ends].send(
            size, lambda: on_sent() if sender.machine.alive and receiver.machine.alive else None
        )

    def _propagate(self, sender: SimulatedPeerTransport, message: Message, data: bytes) -> None:
        rng = self.world.rng
        world = self.world
        stream_key = (sender.id, message.to, message.kind in BULK_MESSAGE_KINDS)
        latency_s = self.draw_latency() + (
            rng.expovariate(2) if rng.random() < self.long_delay_rate else 0.0
        )
        latency_s += self._delay_to_member_s(sender.machine, message.to)
        when = self._last_arrival_times[stream_key] = max(
            self._last_arrival_times[stream_key], world.now + latency_s
        )
        world.call_at(when, self._deliver, sender.id, message.to, data)
        if message.kind != MessageKind.PROPOSE and rng.random() < self.duplicate_rate:
            world.call_at(when + self.draw_latency(), self._deliver, sender.id, message.to, data)

    def _deliver(self, sender: int, receiver: int, data: bytes) -> None:
        if self.can_deliver(sender, receiver):
            member = self.members[receiver]
            if sender in member.removed_ids:
                if sender in self.members:
                    self.members[sender].notify_removed(receiver)
                return
            message = decode_message(memoryview(data))
            # `_send_bulk` counts the other messages, while they are in transit.
            if message.kind not in BULK_MESSAGE_KINDS and sender in member.stats:
                member.stats[sender].received_bytes += len(data)
            member.machine.post(member.receive, [message])

    async def call(
        self, caller: Machine, sender: int, receiver: int, method: int, body: bytes, timeout: float
    ) -> bytes:
        """Performs a peer RPC from the event loop of `caller`, and returns the response."""
        response: asyncio.Future[bytes] = caller.loop.create_future()

        def finish(result: bytes | Exception) -> None:
            if response.done():
                return
            if isinstance(result, bytes):
                response.set_result(result)
            else:
                response.set_exception(result)

        def unreachable() -> None:
            caller.post(finish, PeerUnreachableError(f"member {receiver:x} cannot be reached"))

        def arrive() -> None:
            if (sender and not self.connected(sender, receiver)) or receiver not in self.members:
                self.world.call_later(_FAILURE_DETECTION_S, unreachable)
                return
            callee = self.members[receiver]
            callee.machine.post(handle, callee)
            if not sender:
                self.world.call_later(_LIMITS.ping_interval, ping, callee)

        def ping(callee: SimulatedPeerTransport) -> None:
            if not callee.machine.alive:
                self.world.call_later(_LIMITS.read_timeout + _LIMITS.ping_interval, unreachable)
            elif caller.alive and not response.done():
                self.world.call_later(_LIMITS.ping_interval, ping, callee)

        def handle(callee: SimulatedPeerTransport) -> None:
            callee.machine.loop.create_task(work(callee))

        async def work(callee: SimulatedPeerTransport) -> None:
            result: bytes | Exception
            handler = callee.rpc_handlers.get(method)
            try:
                if handler is None or (not sender and method not in callee.public_methods):
                    raise PeerCallError("there is no such method")
                is_certified = method == PeerMethod.REJOIN and self.certifies_rejoins
                seen_as = CERTIFIED_NON_MEMBER if is_certified else sender
                if not sender and self.key_status(callee.machine, caller).value:
                    if method not in STRANGER_METHODS:
                        raise PeerCallError("there is no such method")
                    seen_as = STRANGER
                result = await handler(seen_as, body)
            except PeerCallError as error:
                result = error
            except Exception as error:
                callee.log.error("call of remote peer failed", method=method, error=repr(error))
                result = PeerCallError("internal error")
            if not sender or self.connected(sender, receiver):
                delay_s = self.delay_s(callee.machine, caller)
                self.world.call_later(self.draw_latency() + delay_s, caller.post, finish, result)
            else:
                self.world.call_later(_FAILURE_DETECTION_S, unreachable)

        def propagate() -> None:
            delay_s = self._delay_to_member_s(caller, receiver)
            self.world.call_later(self.draw_latency() + delay_s, arrive)

        if method == PeerMethod.LINK_PROBE and self.connected(sender, receiver):
            size = _FRAME_HEADER_BYTES + len(body)
            self._send_bulk(self.members[sender], self.members[receiver], size, propagate)
        else:
            propagate()
        async with asyncio.timeout(timeout):
            return await response

    async def call_as_non_member(
        self,
        machine: Machine,
        urls: Sequence[str],
        method: int,
        body: bytes,
        timeout: float,
        dials_revoked: bool = False,
        **_: Any,
    ) -> bytes:
        """Performs a peer RPC for a member that has no ID yet, as `rusd.peers.bootstrap_client`
        does.
        """
        for url in urls:
            member = self.member_id_by_url.get(url.rstrip("/"))
            if member in self.members and url not in self.undialable_urls:
                if self.can_reach(machine, self.members[member].machine):
                    status = self.key_status(machine, self.members[member].machine)
                    if status not in (KeyStatus.ADMITTED, KeyStatus.UNLISTED) and not dials_revoked:
                        raise PeerUnreachableError(f"{url}: {status.value}")
                    dial_s = 2 * _DIAL_ROUND_TRIPS * self._delay_to_member_s(machine, member)
                    if dial_s:
                        await asyncio.sleep(dial_s)
                    return await self.call(machine, 0, member, method, body, timeout - dial_s)
                await asyncio.sleep(_FAILURE_DETECTION_S)
        raise PeerUnreachableError(f"{urls}: no member is reachable")


class SimulatedPeerTransport(CoroutineCalls):
    """One member's peer transport on the simulated network. It mirrors the interface of
    `PeerTransport`.
    """

    def __init__(
        self,
        network: SimulatedNetwork,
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
        keys: KeyRing | None = None,
        **_: Any,
    ) -> None:
        self.keys = keys or KeyRing(bytes(32), bytes)
        self.cluster_id = cluster_id
        self.history = history
        self.on_contact = on_contact
        self.own_urls = tuple(peer_urls)
        self.level = level
        self.cluster_level = 1
        self.network = network
        self.machine = machine
        self.id = local_id
        self.receive = receive
        self._on_unreachable = unreachable
        self.log = log
        self._on_removed = on_removed
        self._on_connect = on_connect
        self.on_end = on_end
        self.rpc_handlers: dict[int, Handler] = {}
        self.public_methods: set[int] = set()
        self._stream_handlers: dict[int, Callable[[int, Any, Any], Awaitable[None]]] = {}
        self._peer_ids: set[int] = set()
        self.urls: list[str] = []
        """The other members' peer URLs."""
        self.removed_ids: set[int] = set()
        self._connected_since: dict[int, float] = {}
        self.is_undialable = False
        self.stats: dict[int, PeerStats] = {}
        network.members[local_id] = self
        network.member_id_by_url.update(dict.fromkeys(peer_urls, local_id))
        self._poll_peers()

    def _poll_peers(self) -> None:
        """Periodically updates which peers are reachable."""
        for other in sorted(self._peer_ids):
            # As in `PeerAcceptor`, a peer rejects the handshake of a member that it has removed.
            if (
                not self.network.connected(self.id, other)
                or self.id in self.network.members[other].removed_ids
            ):
                self._connected_since.pop(other, None)
            elif other not in self._connected_since:
                self._connected_since[other] = self.machine.loop.time()
                self._on_connect(other)
        for url in self.urls:
            # The URL may now belong to a member that this one does not know.
            peer = self.network.members.get(self.network.member_id_by_url[url])
            if peer is None or not self.network.can_reach(self.machine, peer.machine):
                continue
            if not self.network.cut_links.isdisjoint(((self.id, peer.id), (peer.id, self.id))):
                continue
            if not peer.cluster_id:
                peer.machine.post(peer.on_contact, self.own_urls)
            elif peer.cluster_id == self.cluster_id and self.id in peer.removed_ids:
                self.notify_removed(peer.id)
        if self.cluster_id:
            self.machine.loop.call_later(_FAILURE_DETECTION_S, self._poll_peers)

    def admits(self, peer: SimulatedPeerTransport) -> bool:
        has_certificate = bool(peer.own_urls) and is_secure(peer.own_urls)
        is_unadmitted = bool(self.network.key_status(self.machine, peer.machine).value)
        evidence = Evidence(peer.keys.own_key, has_certificate, is_unadmitted=is_unadmitted)
        return self.keys.grants(Privilege.REPLICATE, evidence)

    def notify_removed(self, member: int) -> None:
        self.machine.post(self._on_removed, member)

    def report_unreachable(self, member: int) -> None:
        if member in self._peer_ids:
            self._on_unreachable(member)

    def on_connection_replaced(self, member: int) -> None:
        self.report_unreachable(member)
        self._on_connect(member)

    def update_members(self, members: Mapping[int, Sequence[str]], removed: Iterable[int]) -> None:
        self._peer_ids, self.removed_ids = set(members), set(removed)
        self.urls = [url for urls in members.values() for url in urls]
        for member, urls in members.items():
            self.stats.setdefault(member, PeerStats())
            for url in urls:
                self.network.member_id_by_url.setdefault(url, member)

    def send(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self.network.send(self, message)

    def register_rpc_handler(self, method: int, handler: Handler, *, public: bool = False) -> None:
        self.rpc_handlers[method] = handler
        if public:
            self.public_methods.add(method)

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes:
        return await self.network.call(self.machine, self.id, member, method, body, timeout)

    def register_stream_handler(
        self, purpose: int, handler: Callable[[int, Any, Any], Awaitable[None]]
    ) -> None:
        self._stream_handlers[purpose] = handler

    async def open_stream(self, member: int, purpose: int) -> tuple[asyncio.StreamReader, Any]:
        """Opens a stream to a member."""
        await asyncio.sleep(self.network.draw_latency())
        if not self.network.connected(self.id, member):
            raise PeerUnreachableError(f"member {member:x} cannot be reached")
        other = self.network.members[member]
        here = SimulatedStream(self.network, self, other)
        there = SimulatedStream(self.network, other, self)
        here.other = there
        there.other = here
        other.machine.post(other._on_stream_accepted, purpose, there)
        return here.reader, here

    def _on_stream_accepted(self, purpose: int, stream: SimulatedStream) -> None:
        async def handle() -> None:
            try:
                await self._stream_handlers[purpose](stream.peer.id, stream.reader, stream)
            finally:
                stream.close()

        self.machine.loop.create_task(handle())

    def disconnect(self, member: int, _reason: str) -> None:
        other = self.network.members.get(member)
        if other is not None:
            self.network.connected_pairs.discard(frozenset((self, other)))

    def disconnect_untrusted(self) -> None:
        for other in self.network.members.values():
            if not self.admits(other):
                self.disconnect(other.id, "")

    def set_cluster_level(self, level: int) -> None:
        self.cluster_level = level

    def supported_level(self, member: int) -> int | None:
        other = self.network.members.get(member)
        return other.level if other is not None and member in self._connected_since else None

    def active_since(self, member: int) -> float | None:
        return self._connected_since.get(member)

    def unsent_bytes(self, _member: int) -> int:
        return 0

    async def stop(self) -> None:
        self.unregister()

    def unregister(self) -> None:
        """Unregisters an exited process. Its peers notice that its connections have closed."""
        if self.network.members.get(self.id) is self:
            del self.network.members[self.id]
            for other in self.network.members.values():
                if (self.id, other.id) not in self.network.cut_links:
                    self.network.world.call_later(
                        self.network.draw_latency(), other.machine.post, other.on_end, self.id
                    )


class SimulatedStream:
    """One end of a byte stream. It acts as a StreamWriter and its transport, and later as a
    socket.
    """

    def __init__(
        self, network: SimulatedNetwork, owner: SimulatedPeerTransport, peer: SimulatedPeerTransport
    ) -> None:
        self._network = network
        self.owner = owner
        self.peer = peer
        self.other: SimulatedStream
        self.reader = asyncio.StreamReader(limit=1 << 30, loop=owner.machine.loop)
        self.transport = self
        self._is_detached = self.closed = self._at_eof = False
        self._descriptors = 1
        """The stream ends once both the writer and the thread's socket are closed."""
        self._received = bytearray()
        self._waiting_thread: Fiber | None = None
        self._timeout: float | None = None
        self._last_arrival_at = 0.0

    # The writer.

    def write(self, data: bytes | memoryview) -> None:
        world = self._network.world
        # The delay is neither random nor per byte: RocksDB's file sizes vary between runs.
        self._last_arrival_at = max(
            self._last_arrival_at, world.now + self._network.stream_latency_s
        )
        world.call_at(self._last_arrival_at, self.other._deliver, bytes(data))

    async def drain(self) -> None:
        await asyncio.sleep(0)

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self._descriptors -= 1
        if not self._descriptors:
            self.closed = True
            world = self._network.world
            world.call_at(
                max(self._last_arrival_at, world.now + self._network.stream_latency_s),
                self.other._deliver_eof,
            )

    def _deliver(self, data: bytes) -> None:
        if not self._network.connected(self.owner.id, self.peer.id):
            self._deliver_eof()
        elif self._is_detached:
            self._received += data
            self._wake()
        elif not self._at_eof:
            self.reader.feed_data(data)

    def _deliver_eof(self) -> None:
        self._at_eof = True
        if not self._is_detached and not self.reader.at_eof():
            self.reader.feed_eof()
        self._wake()

    def _wake(self) -> None:
        if self._waiting_thread is not None:
            self.owner.machine.wake(self._waiting_thread)
            self._waiting_thread = None

    # The socket, for a thread.

    def to_blocking_socket(self) -> SimulatedStream:
        """Detaches the stream from the event loop, as a TLS transport does, so that a thread can
        read it.
        """
        self._is_detached = True
        self._descriptors += 1
        return self

    def settimeout(self, seconds: float | None, /) -> None:
        self._timeout = seconds

    def sendmsg(self, buffers: Iterable[bytes | memoryview], /) -> int:
        if self._at_eof or self.closed or not self._network.connected(self.owner.id, self.peer.id):
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        self.owner.machine.block(0.0)
        data = b"".join(buffers)
        self.write(data)
        return len(data)

    def recv_into(self, buffer: memoryview, /) -> int:
        if not self._received and not self._at_eof:
            fiber = getcurrent()
            assert isinstance(fiber, Fiber)
            self._waiting_thread = fiber
            self.owner.machine.block(self._timeout)
            self._waiting_thread = None
        if not self._received:
            if self._at_eof:
                return 0
            raise TimeoutError("timed out")
        size = min(len(buffer), len(self._received))
        buffer[:size] = self._received[:size]
        del self._received[:size]
        return size

    def shutdown(self, _how: int, /) -> None:
        self._deliver_eof()
        self.other._deliver_eof()

"""The transport between members: Raft messages, calls and streams over TCP on the peer URLs.

Each member dials each other member: with one connection for messages that must not wait (CONTROL),
one for messages with entries (BULK), and one for each stream. CONTROL and BULK are called lanes.
The transport promises:

* The messages of one lane to one member arrive in order, or are lost.
* A member that cannot be reached costs bounded memory and no time.
* A connection is used only after its hello has shown the right cluster, ids and version, and a
  history that does not conflict with this member's.
* A connection that carries invalid bytes, or nothing, is closed, and harms no other one.

A member that cannot be dialed, but dials, opens connections for the others to use when they ask for
them (LEND). They go on dialing it, and prefer that way.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import inf

import rusd
from rusd.peers.connection import Connection, Local, Secure
from rusd.peers.errors import PeerUnreachableError
from rusd.peers.inbound import Acceptor, StreamHandler
from rusd.peers.limits import PeerLimits
from rusd.peers.outbound import Peer
from rusd.peers.protocol import BULK_KINDS, CommittedHistory, encode_message
from rusd.peers.rpc_server import Handler
from rusd.peers.stats import Traffic
from rusd.raft.message import Message
from rusd.runtime.feature_levels import LEVEL
from rusd.runtime.log import Logger
from rusd.runtime.tasks import Tasks
from rusd.wire.address import host_port
from rusd.wire.listener import Listener, Share, Wrap, accepting


class Peers:
    """The other members, seen from this one. Make and use it inside the event loop."""

    def __init__(
        self,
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
        limits: PeerLimits | None = None,
        secure: Secure | None = None,
        source: str = "",
        level: int = LEVEL,
        history: CommittedHistory | None = None,
        on_contact: Callable[[tuple[str, ...]], None] = lambda _: None,
    ) -> None:
        """`receive` gets all messages that arrived together on a connection. `unreachable` gets the
        id of a member to which messages were dropped or may be lost, at most once in each turn of
        the loop. `on_removed` is called when another member says that this one was removed from the
        cluster, `on_connect` with a member that can be reached now, `on_end` with one whose process
        has ended. `peer_urls` are this member's own; `secure` dials https URLs.
        `source` is the own IP address to dial from; `level` the highest feature level that this
        member knows. The handshake compares other members' positions with `history`. `on_contact`
        gets the peer URLs of each member whose hello is rejected.
        """
        self._unreachable = unreachable
        self._on_removed = on_removed
        self._loop = asyncio.get_running_loop()
        self._limits = limits or PeerLimits()
        self._local = Local(
            cluster_id,
            local_id,
            rusd.__version__,
            tuple(peer_urls),
            self._limits,
            log,
            self._report_unreachable,
            self._report_removed,
            secure,
            on_connect,
            on_end,
            source,
            level,
            history,
            on_contact,
        )
        self._acceptor = Acceptor(self._local, receive, self._arrived, self._left)
        self._peers: dict[int, Peer] = {}
        self._visitors: set[int] = set()
        """Members that have connected to this one although it does not know them yet. Messages are
        sent to them as to the others."""
        self._leaving = Tasks()
        self._listeners: list[Listener] = []
        self._unreported: dict[int, None] = {}
        self.is_undialed = False
        """Whether this member has reached others for a while that cannot dial it."""
        self._undialed_since = inf
        self._stopped = False
        self._checked = self._loop.time()
        self._timer = self._loop.call_later(self._limits.ping_interval, self._check)

    async def listen(
        self,
        host: str,
        port: int,
        secure: Wrap | None = None,
        *,
        plain: bool = False,
        share: Share | None = None,
    ) -> None:
        """Accept connections on an IP address; port 0 takes a free port. Raises OSError when the
        address cannot be bound.

        With `secure`, connections need TLS; with `plain` as well, both kinds are accepted.
        """
        make = accepting(self._acceptor.make, secure, plain, self._limits.hello_timeout)
        listener = Listener(host, port, make, share)
        await listener.start()
        self._listeners.append(listener)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Host and port of every listening socket."""
        return [listener.address for listener in self._listeners]

    def update(self, members: Mapping[int, Sequence[str]], removed: Collection[int]) -> None:
        """Set the other members with their peer URLs, and the ids of removed members.

        Connects to new members, and closes the connections of members that are gone. A connection
        to a member with new URLs stays: the member may not have moved yet.
        """
        stay = self._visitors.difference(removed)
        for member in [m for m in self._peers if m not in members and m not in stay]:
            self._close(self._peers.pop(member), "no member any more")
        for member, urls in members.items():
            if member in self._peers:
                self._peers[member].move(urls)
            else:
                self._peers[member] = Peer(self._local, self._acceptor, member, urls)
        self._visitors = stay.difference(members)
        for member in removed:
            self._forget(member)
        self._acceptor.update(frozenset(members), frozenset(removed))

    def disconnect(self, member: int, reason: str) -> None:
        """Closes all connections with a member. Both sides reconnect, and repeat the handshake."""
        self._acceptor.disconnect(member, reason)
        peer = self._peers.get(member)
        if peer is not None:
            for lane in (peer.control, peer.bulk):
                if lane.connection is not None:
                    lane.connection.abort(reason)

    def need(self, level: int) -> None:
        """Set the cluster's feature level: members that do not know it are refused."""
        self._local.needed = level

    def level_of(self, member: int) -> int | None:
        """The highest feature level that a member knows; None while it is not connected."""
        return self._local.levels.get(member) if self.active_since(member) is not None else None

    def advertise(self, peer_urls: Sequence[str]) -> None:
        """Set this member's own peer URLs, which its hellos tell the other members."""
        self._local.peer_urls = tuple(peer_urls)

    def send(self, messages: Iterable[Message]) -> None:
        """Send each message to its member, or drop it when that is not possible; never waits."""
        touched: dict[Connection, None] = {}
        for message in messages:
            peer = self._peers.get(message.to)
            if peer is None:
                continue
            bulk = message.kind in BULK_KINDS
            connection = (peer.bulk if bulk else peer.control).connection
            if connection is None or not connection.put(*encode_message(message)):
                self._local.traffic[message.to].dropped += 1
                self._report_unreachable(message.to)
            else:
                touched[connection] = None
        for connection in touched:
            connection.flush()

    def serve(self, method: int, handler: Handler, *, public: bool = False) -> None:
        """Answer calls of `method`: `handler(member, body)` gives the answer's body, or raises
        PeerCallError. A public method also answers calls of `ask`, which come as member 0.
        """
        self._acceptor.methods[method] = handler
        if public:
            self._acceptor.public.add(method)

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes:
        """Call a method of a member.

        Raises PeerCallError with the member's error, PeerUnreachableError when the member cannot be
        reached or is lost (it may have acted on the call), TimeoutError after `timeout` seconds.
        """
        peer = self._peers.get(member)
        if peer is None:
            raise PeerUnreachableError(f"member {member:x} is not known")
        return await peer.call(method, body, timeout)

    def accept(self, purpose: int, handler: StreamHandler) -> None:
        """Accept streams of a purpose: each one runs `handler(member, reader, writer)`, and is
        closed when that returns. The handler is cancelled when the member leaves the cluster, or
        when this one stops.
        """
        self._acceptor.streams[purpose] = handler

    async def open(
        self, member: int, purpose: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a stream to a member. Time-outs on the stream are the caller's task.

        Raises PeerUnreachableError.
        """
        peer = self._peers.get(member)
        if peer is None:
            raise PeerUnreachableError(f"member {member:x} is not known")
        return await peer.open(purpose)

    @property
    def urls(self) -> list[str]:
        """The peer URLs of the other members, also of those that only their own hellos told of."""
        places = [place for peer in self._peers.values() for place in peer.places]
        return list(dict.fromkeys(url for url, _ in places))

    @property
    def traffic(self) -> dict[int, Traffic]:
        """Counters of the traffic with each other member, by member."""
        return {member: self._local.traffic[member] for member in self._peers}

    def unsent(self, member: int) -> int:
        """Bytes that wait to be sent to a member."""
        peer = self._peers[member]
        connections = (peer.control.connection, peer.bulk.connection)
        return sum(connection.unsent for connection in connections if connection is not None)

    def active_since(self, member: int) -> float | None:
        """Loop time since which messages pass both ways; None when they do not."""
        peer = self._peers.get(member)
        if peer is None:
            return None
        ways = (peer.control.since, peer.bulk.since, self._acceptor.since(member))
        return None if None in ways else max(since for since in ways if since is not None)

    async def stop(self) -> None:
        """Close all connections. Messages already sent have a second to leave this member."""
        if self._stopped:
            return
        self._stopped = True
        self._timer.cancel()
        for listener in self._listeners:
            listener.close()
        for peer in self._peers.values():
            self._close(peer, "this member stops")
        self._peers.clear()
        self._visitors.clear()
        await self._acceptor.stop()
        await asyncio.gather(*self._leaving)
        # More connections may have been accepted meanwhile.
        while connections := list(self._local.connections):
            for connection in connections:
                connection.close("this member stops")
            await asyncio.gather(*[connection.gone.wait() for connection in connections])

    # -----------------------------------------------------------------------------------------

    def _close(self, peer: Peer, reason: str) -> None:
        peer.close(reason)
        self._leaving.start(peer.closed())

    def _arrived(self, member: int, urls: Sequence[str], host: str) -> None:
        if member not in self._peers:
            self._visitors.add(member)
            self._peers[member] = Peer(self._local, self._acceptor, member, ())
        self._peers[member].arrived(urls, host)

    def _left(self, member: int) -> None:
        if member in self._visitors:
            self._visitors.discard(member)
            self._forget(member)
            self._close(self._peers.pop(member), "the connection of this visitor was lost")
        elif member in self._peers:
            self._peers[member].left()

    def _forget(self, member: int) -> None:
        self._local.traffic.pop(member, None)
        self._local.levels.pop(member, None)

    def _report_unreachable(self, member: int) -> None:
        if not self._unreported:
            self._loop.call_soon(self._tell_unreachable)
        self._unreported[member] = None

    def _tell_unreachable(self) -> None:
        members, self._unreported = self._unreported, {}
        for member in members:
            if member in self._peers and member not in self._visitors:
                self._unreachable(member)

    def _report_removed(self, member: int) -> None:
        self._loop.call_soon(self._on_removed, member)

    def _check(self) -> None:
        interval = self._limits.ping_interval
        now = self._loop.time()
        # After a pause of this process, silence on the connections is not the other members' fault.
        late = now - self._checked > 3 * interval
        self._checked = now
        for connection in list(self._local.connections):
            if late:
                connection.touch(now)
            connection.check(now)
        self._look_whether_dialed(now)
        self._timer = self._loop.call_later(interval, self._check)

    def _look_whether_dialed(self, now: float) -> None:
        """Logs that this member reaches others which cannot dial it."""
        reached = [member for member, peer in self._peers.items() if peer.control.since is not None]
        if all(map(self._acceptor.is_dialed_by, reached)):
            self._undialed_since = inf
            self.is_undialed = False
        elif self._undialed_since == inf:
            self._undialed_since = now
        elif now - self._undialed_since > self._limits.read_timeout and not self.is_undialed:
            self.is_undialed = True
            self._local.log.warn(
                "other members cannot dial this one: its peer URLs must lead to where it listens",
                **{
                    "initial-advertise-peer-urls": list(self._local.peer_urls),
                    "listens-at": [host_port(*address) for address in self.addresses],
                },
            )

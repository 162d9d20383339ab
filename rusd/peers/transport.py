"""The peer transport: Raft messages, RPCs and byte streams over TCP on the peer URLs.

Each member keeps two persistent connections, called links, to every other member: CONTROL for
latency-sensitive messages, and BULK for messages with log entries. Each byte stream gets its own
connection. The transport guarantees the following:

* Messages on one link are delivered in order, or are lost.
* An unreachable member costs bounded memory and never blocks the sender.
* A connection is used only after its handshake has shown the right cluster ID, member IDs and
  version, and a history that does not conflict with this member's.
* While authentication is on, both ends of a connection have proved that they are members.
* Of two processes with one member ID, the one at the member's registered URL is used.
* A connection that sends invalid data or stays silent is closed, without affecting the others.

If a member can dial others but cannot be dialed, they request reverse connections from it (LEND).
They keep dialing it, and prefer a direct connection.

Sending on that member's own connection instead could deadlock the two, with back-pressure in both
directions. Unsolicited reverse connections are rejected, so that no process can divert a reachable
member's messages.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, Final, Protocol

import rusd
from rusd.peers.connection import PeerConnection, SecureDialer, TransportContext
from rusd.peers.errors import PeerUnreachableError
from rusd.peers.handshake import CommittedHistory, Hello, untrusted_key_error
from rusd.peers.inbound import PeerAcceptor, PeerStreamHandler
from rusd.peers.keys import KeyRing
from rusd.peers.limits import PeerLimits
from rusd.peers.outbound import RemotePeer
from rusd.peers.protocol import BULK_MESSAGE_KINDS, ConnectionType, encode_message
from rusd.peers.rpc_server import RpcHandler
from rusd.peers.stats import PeerStats
from rusd.raft.message import Message
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks, run_steps
from rusd.wire.address import join_host_port
from rusd.wire.listener import FdQuota, Listener, TlsWrapper, with_optional_tls

_PAUSE_THRESHOLD_INTERVALS: Final = 3
"""If this many ping intervals pass between two liveness checks, this process was paused.

The shorter timeout is five intervals, so a pause is noticed before it alone can expire one.
"""


class Peers(Protocol):
    """The part of `PeerTransport` that compiled modules use.

    If they named that class instead, their runtime type checks would reject the simulator's
    transport.
    """

    def send(self, messages: Iterable[Message]) -> None: ...

    def active_since(self, member: int) -> float | None: ...

    def disconnect(self, member: int, reason: str) -> None: ...

    def register_rpc_steps(self, method: int, handler: RpcHandler) -> None: ...

    def call_in_steps(
        self, member: int, method: int, body: bytes, timeout: float
    ) -> Steps[bytes]: ...

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes: ...


class PeerTransport:
    """Exchanges Raft messages, RPCs and streams with the other members. Create and use it on the
    event loop.
    """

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
        secure: SecureDialer | None = None,
        source: str = "",
        level: int = MAX_FEATURE_LEVEL,
        history: CommittedHistory | None = None,
        on_contact: Callable[[tuple[str, ...]], None] = lambda _: None,
        keys: KeyRing | None = None,
    ) -> None:
        """Creates the transport. It accepts connections only after `listen` is called.

        * `receive` is called with each batch of Raft messages that arrived together on a
          connection.
        * `unreachable` is called with the ID of a member to which messages were or may have been
          lost, at most once per event loop iteration.
        * `on_removed` is called when another member reports that this one was removed from the
          cluster.
        * `on_connect` is called with a member that has become reachable, and `on_end` with one
          whose process has exited.
        * `peer_urls` are this member's advertised URLs. `secure` dials https URLs, and `source` is
          the local IP address to dial from.
        * `level` is the highest feature level that this member supports.
        * `history` is the committed log with which the handshake compares other members' positions.
        * `on_contact` is called with the peer URLs of each member whose hello is rejected.
        * `keys` proves who this member is, and decides which peers are admitted.
        """
        self._on_unreachable = unreachable
        self._on_removed = on_removed
        self._loop = asyncio.get_running_loop()
        self._limits = limits or PeerLimits()
        self._context = TransportContext(
            cluster_id=cluster_id,
            member_id=local_id,
            version=rusd.__version__,
            peer_urls=tuple(peer_urls),
            limits=self._limits,
            log=log,
            on_unreachable=self._report_unreachable,
            on_removed=self._report_removed,
            tls_dialer=secure,
            on_connected=on_connect,
            on_peer_exited=on_end,
            source_address=source,
            supported_feature_level=level,
            history=history,
            on_hello_rejected=on_contact,
            keys=keys,
        )
        self._acceptor = PeerAcceptor(
            self._context,
            receive,
            self._on_inbound_connected,
            self._on_inbound_lost,
            self._admit_process,
        )
        self._peers: dict[int, RemotePeer] = {}
        self._unknown_members: set[int] = set()
        """IDs of connected peers that claim to be members, but are not in the local member list
        yet. Raft messages are sent to them as to any other member.
        """
        self._closing_tasks = BackgroundTasks()
        self._listeners: list[Listener] = []
        self._pending_unreachable: dict[int, None] = {}
        self.is_undialable = False
        """Whether this member's peer URLs appear to be unreachable: for longer than `read_timeout`,
        some member that it is connected to has not dialed it back.
        """
        self.tls_failure: Callable[[], str] = lambda: ""
        """Returns why TLS handshakes with this member fail, if they do. Set by `TrustMonitor`."""
        self._undialable_since = inf
        self._stopped = False
        self._last_check_at = self._loop.time()
        self._check_timer = self._loop.call_later(
            self._limits.ping_interval, self._check_connections
        )

    async def listen(
        self,
        host: str,
        port: int,
        secure: TlsWrapper | None = None,
        *,
        plain: bool = False,
        fd_quota: FdQuota | None = None,
    ) -> None:
        """Starts accepting peer connections on an address. Port 0 picks a free port.

        With `secure`, connections must use TLS, unless `plain` also allows plaintext. Raises
        OSError if the address cannot be bound.
        """
        protocol_factory = with_optional_tls(
            self._acceptor.create_connection, secure, plain, self._limits.hello_timeout
        )
        # Accept one connection per event loop iteration. Only a limited number may wait for their
        # handshake, so a flood that was accepted faster could evict real peers before they finish
        # theirs.
        listener = Listener(host, port, protocol_factory, fd_quota, max_accepts=lambda: 1)
        await listener.start()
        self._listeners.append(listener)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Host and port of every listening socket."""
        return [listener.address for listener in self._listeners]

    def update_members(
        self, members: Mapping[int, Sequence[str]], removed: Collection[int]
    ) -> None:
        """Sets the other members' peer URLs, by member ID, and the IDs of removed members.

        Connects to new members and disconnects from those that have left. A connection to a member
        whose URLs changed stays open, because the member may not have moved yet.
        """
        still_unknown = self._unknown_members.difference(removed)
        for member in [m for m in self._peers if m not in members and m not in still_unknown]:
            self._close_peer(self._peers.pop(member), "no longer a cluster member")
        for member, urls in members.items():
            if member in self._peers:
                self._peers[member].set_urls(urls)
            else:
                self._peers[member] = RemotePeer(self._context, self._acceptor, member, urls)
        self._unknown_members = still_unknown.difference(members)
        for member in removed:
            self._drop_member_state(member)
        self._acceptor.update_members(frozenset(members), frozenset(removed))

    def disconnect(self, member: int, reason: str) -> None:
        """Closes all connections with a member. Both sides reconnect, and repeat the handshake."""
        self._acceptor.disconnect(member, reason)
        peer = self._peers.get(member)
        if peer is not None:
            for link in (peer.control, peer.bulk):
                if link.connection is not None:
                    link.connection.abort(reason)

    def disconnect_untrusted(self) -> None:
        """Closes the connections of the peers that are no longer admitted. Call it after each
        change to the key ring, such as the enabling of authentication.
        """
        keys = self._context.keys
        if keys is None:
            return
        self._acceptor.disconnect_untrusted(keys)
        for member, peer in self._peers.items():
            for link in (peer.control, peer.bulk):
                if link.connection is not None and not self._context.admits(link.connection):
                    link.connection.abort(str(untrusted_key_error(member)))

    def set_cluster_level(self, level: int) -> None:
        """Sets the cluster's current feature level (rusd's counterpart of etcd's cluster version).
        Later handshakes with members that do not support it are rejected.
        """
        self._context.cluster_feature_level = level

    def supported_level(self, member: int) -> int | None:
        """Returns the highest feature level (comparable to etcd's cluster version) that `member`
        supports, or None if it is not connected.
        """
        return (
            self._context.peer_feature_levels.get(member)
            if self.active_since(member) is not None
            else None
        )

    def send(self, messages: Iterable[Message]) -> None:
        """Sends Raft messages without blocking. A message that cannot be queued is dropped."""
        touched: dict[PeerConnection, None] = {}
        for message in messages:
            peer = self._peers.get(message.to)
            if peer is None:
                continue
            bulk = message.kind in BULK_MESSAGE_KINDS
            connection = (peer.bulk if bulk else peer.control).connection
            if connection is None or not connection.enqueue(*encode_message(message)):
                self._context.peer_stats[message.to].dropped_messages += 1
                self._report_unreachable(message.to)
            else:
                touched[connection] = None
        for connection in touched:
            connection.flush()

    def register_rpc_handler(
        self,
        method: int,
        handler: Callable[[int, bytes], Coroutine[Any, Any, bytes]],
        *,
        public: bool = False,
    ) -> None:
        """Registers the handler of an RPC method.

        `handler(member, body)` returns the response body or raises PeerCallError. A public method
        can also be called by non-members, which appear as member 0, or as `CERTIFIED_NON_MEMBER`.
        """
        self.register_rpc_steps(method, partial(self._acceptor.rpc_tasks.run, handler))
        if public:
            self._acceptor.public_methods.add(method)

    def register_rpc_steps(self, method: int, handler: RpcHandler) -> None:
        """Like `register_rpc_handler`, for a frequent method, whose calls get no asyncio task."""
        self._acceptor.rpc_handlers[method] = handler

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes:
        """Calls an RPC method on a member, and returns the response body.

        Raises PeerCallError if the member returns an error, TimeoutError after `timeout` seconds,
        and PeerUnreachableError if the member is unreachable or the connection is lost. In the last
        two cases the call may have been executed.
        """
        async with asyncio.timeout(timeout):
            return await run_steps(self.call_in_steps(member, method, body, timeout))

    def call_in_steps(self, member: int, method: int, body: bytes, timeout: float) -> Steps[bytes]:
        """Like `call`, without a task or a timer: the caller must close it after `timeout`."""
        peer = self._peers.get(member)
        if peer is None:
            raise PeerUnreachableError(f"member {member:x} is not known")
        return peer.calls.call(method, body, timeout)

    def register_stream_handler(self, purpose: int, handler: PeerStreamHandler) -> None:
        """Registers the handler for inbound raw byte streams, such as snapshot transfers, whose
        `ConnectionType` is `purpose`.

        Each stream runs `handler(member, reader, writer)`, and is closed when that returns. The
        handler is cancelled if the member leaves the cluster or the transport stops.
        """
        self._acceptor.stream_handlers[purpose] = handler

    async def open_stream(
        self, member: int, purpose: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Opens a new connection to `member` as a raw byte stream, for example for a snapshot
        transfer. `purpose` is its `ConnectionType`.

        The caller must apply its own timeouts to the stream. Raises PeerUnreachableError.
        """
        peer = self._peers.get(member)
        if peer is None:
            raise PeerUnreachableError(f"member {member:x} is not known")
        return await peer.open_stream(purpose)

    @property
    def urls(self) -> list[str]:
        """The peer URLs of the other members, including URLs learned only from their handshakes."""
        targets = [target for peer in self._peers.values() for target in peer.dial_targets]
        return list(dict.fromkeys(url for url, _ in targets))

    @property
    def stats(self) -> dict[int, PeerStats]:
        """Traffic counters for each other member, by member ID."""
        return {member: self._context.peer_stats[member] for member in self._peers}

    def unsent_bytes(self, member: int) -> int:
        """Returns the number of bytes queued for sending to a member."""
        peer = self._peers[member]
        connections = (peer.control.connection, peer.bulk.connection)
        return sum(connection.unsent_bytes for connection in connections if connection is not None)

    def active_since(self, member: int) -> float | None:
        """Returns the event loop time since which a member has been connected in both directions,
        or None.
        """
        peer = self._peers.get(member)
        inbound = self._acceptor.links.get((member, ConnectionType.CONTROL))
        if peer is None or inbound is None:
            return None
        control_at = peer.control.connected_at
        bulk_at = peer.bulk.connected_at
        if control_at is None or bulk_at is None:
            return None
        return max(control_at, bulk_at, inbound.connected_at)

    def is_callee_certified(self, member: int) -> bool:
        """Returns whether a call to `member` would now go over TLS, to a server whose certificate
        this member has verified for the dialed name.
        """
        peer = self._peers.get(member)
        connection = None if peer is None else peer.control.connection
        return connection is not None and not connection.is_reverse and _is_certified(connection)

    def is_caller_certified(self, member: int) -> bool:
        """Returns whether the calls of `member` arrive over TLS, with a verified certificate."""
        inbound = self._acceptor.links.get((member, ConnectionType.CONTROL))
        return inbound is not None and _is_certified(inbound.connection)

    async def stop(self) -> None:
        """Closes all connections, allowing one second for queued messages to be sent."""
        if self._stopped:
            return
        self._stopped = True
        self._check_timer.cancel()
        for listener in self._listeners:
            listener.close()
        for peer in self._peers.values():
            self._close_peer(peer, "this member is shutting down")
        self._peers.clear()
        self._unknown_members.clear()
        await self._acceptor.stop()
        await asyncio.gather(*self._closing_tasks)
        # Repeat until no connection is left: more may have been accepted while this method waited.
        while connections := list(self._context.connections):
            for connection in connections:
                connection.close("this member is shutting down")
            await asyncio.gather(*[connection.closed.wait() for connection in connections])

    # Internal callbacks of the connections, and the periodic liveness check.

    def _close_peer(self, peer: RemotePeer, reason: str) -> None:
        peer.close(reason)
        self._closing_tasks.start(peer.wait_closed())

    def _admit_process(self, hello: Hello) -> bool:
        """Returns whether the process that sent `hello` may act as the member that it names.

        If so, any other process that is connected as that member is disconnected. The other process
        may run on a clone of the member's disk, or be the member's own earlier start.
        """
        peer = self._peers.get(hello.sender)
        if peer is None or peer.control.connection is None:
            return True
        if hello.process in (0, peer.control.connection.remote_process):
            return True
        # Safety: two processes claim the same member ID, so one may run on a copy of the other's
        # disk. Keep the connected process if the member's registered peer URLs point to it, or a
        # copy could displace the real member.
        if peer.outranks(hello.peer_urls):
            return False
        # Forget where the previous process was reached, so that the member's registered URLs are
        # dialed first.
        peer.last_dial_target = "", ""
        self.disconnect(hello.sender, "another process has connected as this member")
        return True

    def _on_inbound_connected(self, member: int, urls: Sequence[str], host: str) -> None:
        if member not in self._peers:
            self._unknown_members.add(member)
            self._peers[member] = RemotePeer(self._context, self._acceptor, member, ())
        self._peers[member].on_inbound_connected(urls, host)

    def _on_inbound_lost(self, member: int) -> None:
        if member in self._unknown_members:
            self._unknown_members.discard(member)
            self._drop_member_state(member)
            self._close_peer(
                self._peers.pop(member), "lost the inbound connection of this unknown member"
            )
        elif member in self._peers:
            self._peers[member].on_inbound_lost()

    def _drop_member_state(self, member: int) -> None:
        self._context.peer_stats.pop(member, None)
        self._context.peer_feature_levels.pop(member, None)
        if self._context.keys is not None:
            self._context.keys.proven.pop(member, None)

    def _report_unreachable(self, member: int) -> None:
        if not self._pending_unreachable:
            self._loop.call_soon(self._notify_unreachable)
        self._pending_unreachable[member] = None

    def _notify_unreachable(self) -> None:
        members = self._pending_unreachable
        self._pending_unreachable = {}
        for member in members:
            if member in self._peers and member not in self._unknown_members:
                self._on_unreachable(member)

    def _report_removed(self, member: int) -> None:
        self._loop.call_soon(self._on_removed, member)

    def _check_connections(self) -> None:
        interval = self._limits.ping_interval
        now = self._loop.time()
        # A check that runs very late means that this process was suspended or starved of CPU. The
        # silence on its connections is then not the peers' fault, so restart their timeouts.
        late = now - self._last_check_at > _PAUSE_THRESHOLD_INTERVALS * interval
        self._last_check_at = now
        for connection in list(self._context.connections):
            if late:
                connection.reset_timeouts(now)
            connection.check_liveness(now)
        self._check_dialable(now)
        for peer in self._peers.values():
            peer.status_log.flush()
        self._check_timer = self._loop.call_later(interval, self._check_connections)

    def _check_dialable(self, now: float) -> None:
        """Detects that other members cannot dial this one although it can reach them. If that lasts
        longer than `read_timeout`, sets `is_undialable` and logs a warning.
        """
        reached = [
            member for member, peer in self._peers.items() if peer.control.connected_at is not None
        ]
        if all(map(self._acceptor.is_dialed_by, reached)):
            self._undialable_since = inf
            self.is_undialable = False
        elif self._undialable_since == inf:
            self._undialable_since = now
        elif now - self._undialable_since > self._limits.read_timeout and not self.is_undialable:
            self.is_undialable = True
            cause = self.tls_failure() or "check that its peer URLs reach its listeners"
            self._context.log.warn(
                f"other members cannot dial this one; {cause}",
                **{
                    "initial-advertise-peer-urls": list(self._context.peer_urls),
                    "listens-at": [join_host_port(*address) for address in self.addresses],
                },
            )


def _is_certified(connection: PeerConnection) -> bool:
    evidence = connection.evidence
    return evidence.has_certificate and not evidence.is_unadmitted

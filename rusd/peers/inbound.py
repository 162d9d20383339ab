"""Accepts inbound peer connections: validates their handshakes and handles their frames.

Besides known members, two kinds of peer may connect. Unknown members claim to belong to the
cluster, but are not in the local membership yet. Non-members, such as joining processes, may only
call public RPC methods. Both get small time and memory budgets. While authentication is on, known
and unknown members need evidence that `KeyRing` accepts.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from rusd.pb.peer_pb2 import MemberKey
from rusd.peers.budgets import LoopTimeBudget, ReceiveMemoryBudget, TokenBucket
from rusd.peers.connection import PeerConnection, TransportContext
from rusd.peers.errors import HandshakeRejectedError, PeerProtocolError
from rusd.peers.frame_handlers import InboundLink
from rusd.peers.handshake import (
    MAX_HELLO_BYTES,
    Hello,
    HelloResponse,
    RejectReason,
    check_compatible,
    check_history,
    decode_hello,
    decode_proof,
    encode_hello_response,
    encode_proof,
    encode_rejection,
    untrusted_key_error,
)
from rusd.peers.keys import Evidence, KeyRing, Privilege, Statement, is_valid
from rusd.peers.protocol import (
    CERTIFIED_NON_MEMBER,
    PONG_FRAME,
    REVERSE_REQUEST_FRAME,
    STRANGER,
    STRANGER_METHODS,
    ConnectionType,
    FrameIterator,
    FrameKind,
    decode_rpc_request,
)
from rusd.peers.rpc_server import RpcDispatcher, RpcHandler
from rusd.raft.message import Message
from rusd.runtime.steps import Steps
from rusd.runtime.tasks import BackgroundTasks

PeerStreamHandler = Callable[[int, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

_PERSISTENT_CONNECTION_TYPES: Final = frozenset((ConnectionType.CONTROL, ConnectionType.BULK))
_MAX_LOGGED_SENDERS: Final = 256
"""Maximum number of members and hosts whose last logged handshake rejection is remembered, to avoid
logging the same rejection repeatedly.
"""
_NON_MEMBER_LIFETIME_S: Final = 30.0
"""Seconds after which a peer connection from a process that is not a cluster member, such as a
joining one, is closed.
"""
_MAX_UNKNOWN_MEMBER_URLS: Final = 8
"""Maximum number of advertised peer URLs that are dialed for a peer that is not in this member's
member list.
"""
_UNKNOWN_MEMBER_INTERVAL_S: Final = 0.1
"""Rate limit for peers that are not in this member's member list: after an initial burst, one is
accepted per this many seconds. The limit exists because this member dials each of them back.
"""
_FAILED_STREAM_DELAY_S: Final = 1.0
"""Seconds for which a failed byte stream, such as a snapshot transfer, still counts towards its
sender's `max_streams`. This keeps rapid retries from flooding the log.
"""


@dataclass(frozen=True, slots=True)
class _Challenge:
    """A handshake that waits for the dialing side's proof."""

    hello: Hello
    raw_hello: bytes
    nonce: bytes

    def verify(self, kind: int, payload: memoryview) -> MemberKey:
        """Returns the key that a frame proves for the sender. Raises PeerProtocolError."""
        proof = decode_proof(kind, payload)
        if proof.key.member_id != self.hello.sender or not is_valid(
            proof, Statement.DIALER, self.raw_hello, self.nonce
        ):
            raise PeerProtocolError("the proof of the peer's key is invalid")
        return proof.key


class PeerAcceptor:
    """Accepts and tracks inbound peer connections.

    Each other member has at most one CONTROL connection (heartbeats, votes, RPCs) and one BULK
    connection (log entries). A new connection replaces the old one of its type.
    """

    def __init__(
        self,
        context: TransportContext,
        on_messages: Callable[[Sequence[Message]], None],
        on_connected: Callable[[int, Sequence[str], str], None],
        on_disconnected: Callable[[int], None],
        admit_process: Callable[[Hello], bool],
    ) -> None:
        """Creates an acceptor that passes received Raft messages to `on_messages`.

        `on_connected` is called with a member's ID, advertised peer URLs and source address when
        its CONTROL connection is accepted. `on_disconnected` is called with the ID when that
        connection is lost. `admit_process` returns False for the hello of a member's duplicate.
        """
        self._admit_process = admit_process
        self.context = context
        self.on_messages = on_messages
        self.members: Collection[int] = ()
        self.removed_member_ids: Collection[int] = ()
        self.rpc_handlers: dict[int, RpcHandler] = {}
        self.public_methods: set[int] = set()
        self.stream_handlers: dict[int, PeerStreamHandler] = {}
        self.rpc_tasks = BackgroundTasks()
        """The tasks of the RPCs whose handlers are coroutines."""
        self._on_connected = on_connected
        self._on_disconnected = on_disconnected
        self._pending_handshakes: dict[PeerConnection, _Challenge | None] = {}
        """The connections that have yet to be accepted, with their challenge once it is sent."""
        self.links: dict[tuple[int, int], InboundLink] = {}
        self._non_member_connections: dict[PeerConnection, None] = {}
        self._unknown_member_rate_limiter = TokenBucket(
            context.limits.max_unknown_members, _UNKNOWN_MEMBER_INTERVAL_S
        )
        self._untrusted_time_budget = LoopTimeBudget(context.limits.untrusted_time_fraction)
        limits = context.limits
        self._member_memory_budget = ReceiveMemoryBudget(
            limits.max_receive_buffer_bytes, limits.max_frame_bytes
        )
        self._unknown_member_memory_budget = ReceiveMemoryBudget(
            limits.max_unknown_member_buffer_bytes, limits.max_unknown_member_frame_bytes
        )
        self._open_streams: dict[int, set[asyncio.Task[None]]] = {}
        self._stream_evidence: dict[asyncio.Task[None], Evidence] = {}
        """What the sender of each open stream has proved."""
        self._reverse_connection_waiters: dict[asyncio.Future[PeerConnection], int] = {}
        """Pending requests for members that cannot be dialed to open a connection to this one
        instead. Maps the future for each connection to the member's ID.
        """
        self._last_logged_rejections: dict[object, object] = {}
        self._stopping = False

    def create_connection(self) -> PeerConnection:
        """Creates the protocol object for a connection that the listener has accepted."""
        connection = PeerConnection(self.context, self)
        self._await_hello(connection)
        return connection

    def serve_reverse_connection(self, connection: PeerConnection) -> None:
        """Serves a connection that this member dialed as if it had accepted it, and waits for the
        remote member's handshake. This lets a member that cannot dial this one still send to it.
        """
        connection.is_reverse = True
        connection.set_handler(self)
        self._await_hello(connection)
        connection.resume()

    def _await_hello(self, connection: PeerConnection) -> None:
        connection.deadline = asyncio.get_running_loop().time() + self.context.limits.hello_timeout
        self._pending_handshakes[connection] = None
        if len(self._pending_handshakes) > self.context.limits.max_pending_handshakes:
            _oldest_connection_of_busiest_host(self._pending_handshakes).abort(
                "too many pending handshakes"
            )

    async def request_reverse_connection(self, member: int) -> PeerConnection:
        """Asks a member that cannot be dialed to open a connection to this member instead (a
        reverse connection), and returns that connection.

        Raises OSError if the member is not connected to this one, or does not connect in time.
        """
        link = self.links.get((member, ConnectionType.CONTROL))
        if link is None:
            raise ConnectionError("the member cannot open a reverse connection")
        waiter: asyncio.Future[PeerConnection] = asyncio.get_running_loop().create_future()
        self._reverse_connection_waiters[waiter] = member
        try:
            link.connection.enqueue(REVERSE_REQUEST_FRAME)
            link.connection.flush()
            async with asyncio.timeout(self.context.limits.hello_timeout):
                return await waiter
        finally:
            del self._reverse_connection_waiters[waiter]

    def connected_since(self, member: int) -> float | None:
        """Returns the event loop time at which the member's inbound CONTROL connection was
        accepted, or None.
        """
        link = self.links.get((member, ConnectionType.CONTROL))
        return link.connected_at if link is not None else None

    def is_dialed_by(self, member: int) -> bool:
        """Returns whether `member` has a CONTROL connection to this member that it dialed itself.
        False if it has none, or uses one that this member had to open for it.
        """
        link = self.links.get((member, ConnectionType.CONTROL))
        return link is not None and not link.connection.is_reverse

    def update_members(self, members: Collection[int], removed: Collection[int]) -> None:
        """Sets the current and the removed member IDs, and disconnects members that have left."""
        previous = self.members
        self.members = members
        self.removed_member_ids = removed

        def has_left(member: int) -> bool:
            return member in removed or (member in previous and member not in members)

        for (member, _), link in list(self.links.items()):
            if has_left(member):
                # Only close the connection. A removed member learns of its removal from the
                # rejected handshake when it connects again.
                link.connection.close("no longer a cluster member")
            elif member in members and member not in previous:
                self._apply_limits(link)
        for member in filter(has_left, list(self._open_streams)):
            for task in self._open_streams[member]:
                task.cancel()

    def disconnect(self, member: int, reason: str) -> None:
        """Closes all inbound connections from `member`, including snapshot streams, so that it must
        reconnect and repeat the handshake.
        """
        for (sender, _), link in list(self.links.items()):
            if sender == member:
                link.connection.abort(reason)
        for task in self._open_streams.get(member, ()):
            task.cancel()

    def disconnect_untrusted(self, keys: KeyRing) -> None:
        """Closes the inbound connections and streams of the peers that are no longer admitted."""
        for (member, _), link in list(self.links.items()):
            # `update_members` closes a removed member's connections, gracefully.
            if member not in self.removed_member_ids and not self.context.admits(link.connection):
                link.connection.abort(str(untrusted_key_error(member)))
        for task, evidence in self._stream_evidence.items():
            if not keys.grants(Privilege.REPLICATE, evidence):
                task.cancel()

    async def stop(self) -> None:
        """Cancels all RPCs and streams, and rejects new connections."""
        self._stopping = True
        self.update_members((), ())
        running = self.rpc_tasks.union(*self._open_streams.values())
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)

    # The handshake: validating a new connection's hello, and accepting or rejecting it.

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        """Reads the handshake request, which is a new connection's first frame, and the proof of
        the sender's key. Then accepts or rejects the connection.
        """
        for kind, payload in frames:
            if (challenge := self._pending_handshakes.get(connection)) is not None:
                hello = challenge.hello
                connection.remote_key = challenge.verify(kind, payload)
            else:
                hello = decode_hello(kind, payload)
                if self._send_challenge(connection, hello, payload):
                    continue
            try:
                self._validate_hello(connection, hello)
                self._pending_handshakes.pop(connection, None)
                self._accept(connection, hello)
            except HandshakeRejectedError as error:
                self._reject(connection, hello, error)
            return

    def _send_challenge(self, connection: PeerConnection, hello: Hello, raw: memoryview) -> bool:
        """Proves this member's key and requests the sender's, if both have one."""
        context = self.context
        if (
            context.keys is None
            or not hello.nonce
            or hello.purpose == ConnectionType.ASK
            # Safety: sign only what is addressed to this member, or an attacker could forward a
            # handshake that was meant for another one.
            or (hello.cluster, hello.to) != (context.cluster_id, context.member_id)
        ):
            return False
        challenge = _Challenge(hello, bytes(raw), context.keys.new_nonce())
        self._pending_handshakes[connection] = challenge
        proof = context.keys.prove(Statement.ACCEPTOR, challenge.raw_hello, challenge.nonce)
        proof.nonce = challenge.nonce
        connection.enqueue(encode_proof(proof))
        connection.flush()
        return True

    def on_connection_lost(self, connection: PeerConnection, reason: str) -> None:
        """Logs a connection that closed before its handshake completed."""
        if connection in self._pending_handshakes:
            del self._pending_handshakes[connection]
            # Log about once a minute per host, so that repeated failed connections cannot flood
            # the log.
            if not connection.is_reverse and self._should_log(connection.host, _current_minute()):
                self.context.log.warn(
                    "rejected connection on peer URL", remote_addr=connection.remote, error=reason
                )

    def _validate_hello(self, connection: PeerConnection, hello: Hello) -> None:
        context = self.context
        if self._stopping:
            raise HandshakeRejectedError(RejectReason.BUSY, "this member is shutting down")
        if hello.purpose != ConnectionType.ASK and not context.cluster_id:
            raise HandshakeRejectedError(
                RejectReason.BUSY, "this process has no data yet and is waiting to join the cluster"
            )
        check_compatible(hello, hello.purpose, context.cluster_id, context.cluster_feature_level)
        if hello.purpose == ConnectionType.ASK:
            return
        if hello.sender in self.removed_member_ids:
            text = "the member has been permanently removed from the cluster"
            raise HandshakeRejectedError(RejectReason.REMOVED, text)
        if hello.to != context.member_id:
            text = f"this is member {context.member_id:x}, not {hello.to:x}"
            raise HandshakeRejectedError(RejectReason.WRONG_MEMBER, text)
        check_history(context.history, hello.position)
        # Safety: the checks below have effects, such as disconnecting the member's other process.
        if not context.admits(connection):
            if reason := connection.key_status.value:
                raise HandshakeRejectedError(RejectReason.UNTRUSTED_KEY, reason)
            if context.keys is not None and context.keys.awaits_pin(hello.sender):
                text = (
                    f"member {hello.sender:x} is new, and is admitted once member "
                    f"{context.member_id:x} has reached it at its peer URL"
                )
                raise HandshakeRejectedError(RejectReason.UNTRUSTED_KEY, text)
            raise untrusted_key_error(hello.sender)
        if hello.sender not in self.members and not self._may_accept_unknown_member(hello):
            text = f"member {hello.sender:x} is not known to member {context.member_id:x}"
            raise HandshakeRejectedError(RejectReason.UNKNOWN_MEMBER, text)
        if not self._admit_process(hello):
            text = (
                f"another process is connected as member {hello.sender:x}: stop the one that runs "
                "on a copy of its data directory"
            )
            raise HandshakeRejectedError(RejectReason.DUPLICATE_MEMBER, text)
        if hello.purpose == ConnectionType.CONTROL:
            now = asyncio.get_running_loop().time()
            if hello.sender not in self.members and not self._unknown_member_rate_limiter.take(now):
                raise HandshakeRejectedError(
                    RejectReason.BUSY, "too many connections from unknown members"
                )
        elif hello.purpose == ConnectionType.LENT:
            if self._oldest_reverse_connection_waiter(hello.sender) is None:
                raise HandshakeRejectedError(
                    RejectReason.BUSY, "this member has not requested a reverse connection"
                )
        elif hello.purpose not in _PERSISTENT_CONNECTION_TYPES:
            if hello.purpose not in self.stream_handlers:
                raise HandshakeRejectedError(
                    RejectReason.PURPOSE, f"unknown purpose {hello.purpose}"
                )
            if self._count_streams(hello.sender) >= context.limits.max_streams:
                raise HandshakeRejectedError(RejectReason.BUSY, "too many connections")

    def _oldest_reverse_connection_waiter(
        self, member: int
    ) -> asyncio.Future[PeerConnection] | None:
        """Returns the future of the oldest pending request that `member` open a connection to this
        one (`request_reverse_connection`), or None.
        """
        waiters = self._reverse_connection_waiters.items()
        return next(
            (waiter for waiter, member_id in waiters if member_id == member and not waiter.done()),
            None,
        )

    def _count_streams(self, member: int) -> int:
        """Returns the number of open inbound byte streams, such as snapshot transfers, that count
        towards `member`'s limit.

        All peers that are not in the local member list share a single limit.
        """
        if member in self.members:
            return len(self._open_streams.get(member, ()))
        return sum(
            len(tasks) for each, tasks in self._open_streams.items() if each not in self.members
        )

    def _may_accept_unknown_member(self, hello: Hello) -> bool:
        """Returns whether to accept a handshake from a peer that is not in the local member list.

        Such a peer may be a real member: while this member was down, new members may have replaced
        all those that it knows.
        """
        unknown_members = {member for member, _ in self.links if member not in self.members}
        unknown_members.add(hello.sender)
        return (
            bool(hello.peer_urls)
            and hello.sender not in (0, self.context.member_id)
            and len(unknown_members) <= self.context.limits.max_unknown_members
        )

    def _reject(
        self, connection: PeerConnection, hello: Hello, error: HandshakeRejectedError
    ) -> None:
        self._pending_handshakes.pop(connection, None)
        # A non-member can use a new ID each time, so deduplicate its log lines by host.
        is_member = hello.sender in self.members or hello.sender in self.removed_member_ids
        if (
            self._should_log(hello.sender, error.reason)
            if is_member
            else self._should_log((connection.host, error.reason), _current_minute())
        ):
            self.context.log.warn(
                "rejected connection from remote peer",
                remote_addr=connection.remote,
                remote_peer_id=f"{hello.sender:x}",
                error=error,
            )
        self.context.on_hello_rejected(hello.peer_urls[:_MAX_UNKNOWN_MEMBER_URLS])
        connection.enqueue(encode_rejection(error))
        connection.close(str(error))

    def _accept(self, connection: PeerConnection, hello: Hello) -> None:
        context = self.context
        member = hello.sender
        purpose = hello.purpose
        welcome = HelloResponse(
            context.cluster_id,
            context.member_id,
            context.version,
            level=context.supported_feature_level,
            position=context.committed_position(),
            process=context.process,
        )
        connection.enqueue(encode_hello_response(welcome))
        connection.flush()
        if purpose == ConnectionType.ASK:
            connection.set_handler(_NonMemberSession(self, connection))
            connection.set_receive_limits(MAX_HELLO_BYTES, self._untrusted_time_budget, None)
            connection.deadline = asyncio.get_running_loop().time() + _NON_MEMBER_LIFETIME_S
            self._non_member_connections[connection] = None
            if len(self._non_member_connections) > context.limits.max_non_member_connections:
                _oldest_connection_of_busiest_host(self._non_member_connections).abort(
                    "too many connections from non-members"
                )
            return
        if (
            purpose == ConnectionType.LENT
            and (waiter := self._oldest_reverse_connection_waiter(member)) is not None
        ):
            connection.pause()
            connection.is_reverse = True
            # This member could not dial the peer, and asked the peer to connect instead. Hand the
            # connection to the waiting `request_reverse_connection`. If its caller never uses the
            # connection, the handshake deadline closes it.
            waiter.set_result(connection)
            return
        self._last_logged_rejections.pop(member, None)
        if purpose not in _PERSISTENT_CONNECTION_TYPES:
            self._open_stream(connection, member, purpose)
            return
        previous = self.links.get((member, purpose))
        link = self.links[member, purpose] = InboundLink(
            self.context,
            connection,
            member,
            purpose,
            self.rpc_handlers,
            self.on_messages,
            self._on_link_lost,
        )
        connection.set_handler(link, member=member)
        self._apply_limits(link)
        if previous is not None:
            previous.connection.abort("replaced by a newer connection")
        if purpose == ConnectionType.CONTROL:
            urls = hello.peer_urls
            known = member in self.members
            self._on_connected(
                member, urls if known else urls[:_MAX_UNKNOWN_MEMBER_URLS], connection.host
            )

    def _apply_limits(self, link: InboundLink) -> None:
        """Sets an inbound connection's maximum frame size and its shared CPU time and memory
        limits. They depend on the connection type, and on whether the sender is a known member and
        has a certificate.
        """
        limits = self.context.limits
        connection = link.connection
        is_member = link.member in self.members
        is_bulk = link.purpose == ConnectionType.BULK
        memory = None
        if is_bulk and not connection.has_verified_certificate:
            memory = self._member_memory_budget if is_member else self._unknown_member_memory_budget
        connection.set_receive_limits(
            limits.max_frame_bytes if is_bulk else limits.max_control_frame_bytes,
            None if is_member else self._untrusted_time_budget,
            memory,
        )

    def _should_log(self, key: object, state: object) -> bool:
        """Suppresses repeated log lines. Returns True if `state`, such as a rejection reason,
        differs from the last one recorded for the sender `key`, and records it.
        """
        if self._last_logged_rejections.get(key) == state:
            return False
        self._last_logged_rejections.pop(key, None)
        self._last_logged_rejections[key] = state
        if len(self._last_logged_rejections) > _MAX_LOGGED_SENDERS:
            del self._last_logged_rejections[next(iter(self._last_logged_rejections))]
        return True

    # Tracking the accepted connections and byte streams until they close.

    def _on_link_lost(self, link: InboundLink, reason: str) -> None:
        """Unregisters a member's inbound CONTROL or BULK connection after it has closed."""
        key = (link.member, link.purpose)
        if self.links.get(key) is link:
            del self.links[key]
            is_gone = not any(member == link.member for member, _ in self.links)
            if is_gone and link.member not in self.members:
                self.context.peer_stats.pop(link.member, None)
            if link.purpose == ConnectionType.CONTROL:
                self._on_disconnected(link.member)
            self.context.log.debug(
                "lost connection of remote peer", remote_peer_id=f"{link.member:x}", error=reason
            )

    def on_non_member_lost(self, connection: PeerConnection) -> None:
        """Unregisters a non-member's connection that has closed."""
        self._non_member_connections.pop(connection, None)

    def _open_stream(self, connection: PeerConnection, member: int, purpose: int) -> None:
        evidence = connection.evidence
        reader, writer = connection.detach()
        task = asyncio.create_task(self._run_stream(member, purpose, reader, writer))
        self._stream_evidence[task] = evidence
        self._open_streams.setdefault(member, set()).add(task)
        task.add_done_callback(lambda task: self._stream_done(member, task))

    def _stream_done(self, member: int, task: asyncio.Task[None]) -> None:
        tasks = self._open_streams[member]
        tasks.discard(task)
        self._stream_evidence.pop(task, None)
        if not tasks:
            del self._open_streams[member]

    async def _run_stream(
        self, member: int, purpose: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            await self.stream_handlers[purpose](member, reader, writer)
            return
        except (OSError, EOFError) as error:
            self.context.log.info(
                "lost connection of remote peer", remote_peer_id=f"{member:x}", error=error
            )
        except Exception as error:
            self.context.log.error(
                "connection of remote peer failed", remote_peer_id=f"{member:x}", error=error
            )
        finally:
            writer.close()
            # The reader stores the connection's error, whose traceback refers back to the reader.
            # Break the cycle, or only the garbage collector would free their buffers.
            if (lost := reader.exception()) is not None:
                lost.__traceback__ = None
        # Only a stream whose handler raised an error gets here. The stream keeps counting towards
        # `max_streams` during this delay, so that rapid retries cannot flood the log.
        await asyncio.sleep(_FAILED_STREAM_DELAY_S)


class _NonMemberSession:
    """Serves RPCs on a connection from a process that is not a cluster member, such as a joining
    one. Only methods registered as public may be called, one at a time. Implements `FrameHandler`.
    """

    def __init__(self, acceptor: PeerAcceptor, connection: PeerConnection) -> None:
        self._acceptor = acceptor
        self._rpc_dispatcher = RpcDispatcher(acceptor.context, connection, 0, max_calls=1)

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        for kind, payload in frames:
            if kind == FrameKind.PING:
                connection.enqueue(PONG_FRAME)
            elif kind == FrameKind.CALL:
                call = decode_rpc_request(payload)
                public = call.method in self._acceptor.public_methods
                handler = self._acceptor.rpc_handlers.get(call.method) if public else None
                if handler is not None and connection.evidence.is_unadmitted:
                    is_allowed = call.method in STRANGER_METHODS
                    handler = partial(_call_as, STRANGER, handler) if is_allowed else None
                elif handler is not None and connection.has_verified_certificate:
                    handler = partial(_call_as, CERTIFIED_NON_MEMBER, handler)
                self._rpc_dispatcher.dispatch(call, handler)
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}")
            connection.flush()
            return

    def on_connection_lost(self, connection: PeerConnection, _reason: str) -> None:
        self._rpc_dispatcher.cancel()
        self._acceptor.on_non_member_lost(connection)


def _call_as(caller: int, handler: RpcHandler, _member: int, body: bytes) -> Steps[bytes]:
    return handler(caller, body)


def _oldest_connection_of_busiest_host(connections: Iterable[PeerConnection]) -> PeerConnection:
    """Returns the oldest connection of the host that has the most connections.

    Evicting that one keeps a flood from one host from displacing the connections of other hosts.
    """
    hosts = Counter(connection.host for connection in connections)
    ((busiest, _),) = hosts.most_common(1)
    return next(connection for connection in connections if connection.host == busiest)


def _current_minute() -> int:
    return int(asyncio.get_running_loop().time() / 60)

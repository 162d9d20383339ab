"""Accepts inbound peer connections: validates their handshakes and handles their frames.

Besides known members, two kinds of peer may connect. Unknown members claim to belong to the
cluster, but are not in the local membership yet. Non-members, such as joining processes, may only
call public RPC methods. Both get small time and memory budgets.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Final

from rusd.peers.budgets import Arrivals, Rate, TimeShare
from rusd.peers.connection import Connection, Local
from rusd.peers.errors import PeerProtocolError, RefusedError
from rusd.peers.protocol import (
    LEND,
    MAX_HELLO_BYTES,
    PONG,
    FrameKind,
    Frames,
    Hello,
    Purpose,
    Reason,
    Welcome,
    check_history,
    check_peer,
    decode_call,
    decode_hello,
    decode_message,
    encode_refusal,
    encode_welcome,
)
from rusd.peers.rpc_server import Answering, Handler
from rusd.raft.message import Message
from rusd.runtime.feature_levels import SINCE

StreamHandler = Callable[[int, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

_LANES: Final = frozenset((Purpose.CONTROL, Purpose.BULK))
_LOGGED: Final = 256
"""Number of senders whose last rejection is cached, so that it is not logged again."""
_ASK_SECONDS: Final = 30.0
"""Maximum lifetime of a non-member's connection."""
_VISITOR_URLS: Final = 8
"""Maximum number of an unknown member's peer URLs that this member dials."""
_VISITOR_GAP: Final = 0.1
"""Minimum interval between accepting unknown members after a burst, since each one is
dialed back.
"""
_PAUSE: Final = 1.0
"""Time for which a failed stream still counts towards its member's stream limit."""


class Acceptor:
    """Accepts and tracks inbound peer connections.

    Each member has at most one CONTROL and one BULK connection. A new one replaces the old one.
    """

    def __init__(
        self,
        local: Local,
        receive: Callable[[Sequence[Message]], None],
        arrived: Callable[[int, Sequence[str], str], None],
        left: Callable[[int], None],
    ) -> None:
        """`on_connected` is called with a member's ID, advertised peer URLs and source address when
        its CONTROL connection is accepted. `on_disconnected` is called with the ID when that
        connection is lost.
        """
        self.local = local
        self.receive = receive
        self.members: Collection[int] = ()
        self.removed: Collection[int] = ()
        self.methods: dict[int, Handler] = {}
        self.public: set[int] = set()
        self.streams: dict[int, StreamHandler] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        """The tasks of all RPCs that are being handled."""
        self._arrived = arrived
        self._left = left
        self._pending: dict[Connection, None] = {}
        self._lanes: dict[tuple[int, int], _Inbound] = {}
        self._askers: dict[Connection, None] = {}
        self._visits = Rate(local.limits.max_visitors, _VISITOR_GAP)
        self._strangers = TimeShare(local.limits.strangers_share)
        limits = local.limits
        self._members_memory = Arrivals(limits.max_arriving_bytes, limits.max_frame_bytes)
        self._visitors_memory = Arrivals(
            limits.max_arriving_visitor_bytes, limits.max_visitor_frame_bytes
        )
        self._open_streams: dict[int, set[asyncio.Task[None]]] = {}
        self._borrowing: dict[asyncio.Future[Connection], int] = {}
        """Futures that wait for a reverse connection, each with the ID of the member that must open
        it.
        """
        self._logged: dict[object, object] = {}
        self._stopping = False

    def make(self) -> Connection:
        """Creates the protocol object for a connection that the listener has accepted."""
        connection = Connection(self.local, self)
        self._await_hello(connection)
        return connection

    def lend(self, connection: Connection) -> None:
        """Treats a connection that this member opened as inbound, so that the remote member can use
        it.
        """
        connection.is_lent = True
        connection.adopt(self)
        self._await_hello(connection)
        connection.resume()

    def _await_hello(self, connection: Connection) -> None:
        connection.deadline = asyncio.get_running_loop().time() + self.local.limits.hello_timeout
        self._pending[connection] = None
        if len(self._pending) > self.local.limits.max_pending:
            _first_of_most(self._pending).abort("too many pending handshakes")

    async def borrow(self, member: int) -> Connection:
        """Requests a reverse connection from a member that cannot be dialed, and waits for it.

        Raises OSError if the member is not connected to this one, runs a version without reverse
        connections, or does not connect in time.
        """
        lane = self._lanes.get((member, Purpose.CONTROL))
        if lane is None or not lane.lends:
            raise ConnectionError("the member cannot open a reverse connection")
        lent: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self._borrowing[lent] = member
        try:
            lane.connection.put(LEND)
            lane.connection.flush()
            async with asyncio.timeout(self.local.limits.connect_timeout):
                return await lent
        finally:
            del self._borrowing[lent]

    def since(self, member: int) -> float | None:
        """Returns the event loop time at which the member's inbound CONTROL connection was
        accepted, or None.
        """
        lane = self._lanes.get((member, Purpose.CONTROL))
        return lane.since if lane is not None else None

    def is_dialed_by(self, member: int) -> bool:
        """Returns whether the member has dialed this one directly, instead of using a reverse
        connection.
        """
        lane = self._lanes.get((member, Purpose.CONTROL))
        return lane is not None and not lane.connection.is_lent

    def update(self, members: Collection[int], removed: Collection[int]) -> None:
        """Sets the current and the removed member IDs, and disconnects members that have left."""
        before = self.members
        self.members, self.removed = members, removed

        def has_left(member: int) -> bool:
            return member in removed or (member in before and member not in members)

        for (member, _), lane in list(self._lanes.items()):
            if has_left(member):
                # A removed member learns of its removal when it connects again.
                lane.connection.close("no longer a cluster member")
            elif member in members and member not in before:
                self._share(lane)
        for member in filter(has_left, list(self._open_streams)):
            for task in self._open_streams[member]:
                task.cancel()

    def disconnect(self, member: int, reason: str) -> None:
        """Closes the member's inbound links and streams, so that it repeats the handshake."""
        for (sender, _), lane in list(self._lanes.items()):
            if sender == member:
                lane.connection.abort(reason)
        for task in self._open_streams.get(member, ()):
            task.cancel()

    async def stop(self) -> None:
        """Cancels all RPCs and streams, and rejects new connections."""
        self._stopping = True
        self.update((), ())
        running = self.tasks.union(*self._open_streams.values())
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)

    # --- handshake ---------------------------------------------------------------------------

    def frames(self, connection: Connection, frames: Frames) -> None:
        """Accepts or rejects a new connection based on its first frame, the hello."""
        for kind, payload in frames:
            hello = decode_hello(kind, payload)
            try:
                self._check(hello)
                self._pending.pop(connection, None)
                self._accept(connection, hello)
            except RefusedError as error:
                self._refuse(connection, hello, error)
            return

    def lost(self, connection: Connection, reason: str) -> None:
        """Logs a connection that closed before its handshake completed."""
        if connection in self._pending:
            del self._pending[connection]
            # Log at most once a minute per host.
            if not connection.is_lent and self._is_new(connection.host, _minute()):
                self.local.log.warn(
                    "rejected connection on peer URL", remote_addr=connection.remote, error=reason
                )

    def _check(self, hello: Hello) -> None:
        local = self.local
        if self._stopping:
            raise RefusedError(Reason.BUSY, "this member is shutting down")
        if hello.purpose != Purpose.ASK and not local.cluster_id:
            raise RefusedError(
                Reason.BUSY, "this process has no data yet and is waiting to join the cluster"
            )
        check_peer(hello, hello.purpose, local.cluster_id, local.needed)
        if hello.purpose == Purpose.ASK:
            return
        if hello.sender in self.removed:
            text = "the member has been permanently removed from the cluster"
            raise RefusedError(Reason.REMOVED, text)
        if hello.to != local.member_id:
            text = f"this is member {local.member_id:x}, not {hello.to:x}"
            raise RefusedError(Reason.WRONG_MEMBER, text)
        check_history(local.history, hello.position)
        if hello.sender not in self.members and not self._may_visit(hello):
            text = f"member {hello.sender:x} is not known to member {local.member_id:x}"
            raise RefusedError(Reason.UNKNOWN_MEMBER, text)
        if hello.purpose == Purpose.CONTROL:
            now = asyncio.get_running_loop().time()
            if hello.sender not in self.members and not self._visits.take(now):
                raise RefusedError(Reason.BUSY, "too many connections from unknown members")
        elif hello.purpose == Purpose.LENT:
            if self._borrower_from(hello.sender) is None:
                raise RefusedError(
                    Reason.BUSY, "this member has not requested a reverse connection"
                )
        elif hello.purpose not in _LANES:
            if hello.purpose not in self.streams:
                raise RefusedError(Reason.PURPOSE, f"unknown purpose {hello.purpose}")
            if self._streams_beside(hello.sender) >= local.limits.max_streams:
                raise RefusedError(Reason.BUSY, "too many connections")

    def _borrower_from(self, member: int) -> asyncio.Future[Connection] | None:
        """Returns the oldest future that is waiting for a reverse connection from `member`, or
        None.
        """
        borrowing = self._borrowing.items()
        return next((lent for lent, of in borrowing if of == member and not lent.done()), None)

    def _streams_beside(self, member: int) -> int:
        """Returns the number of open streams that count towards this member's limit.

        All unknown members share a single limit.
        """
        if member in self.members:
            return len(self._open_streams.get(member, ()))
        return sum(
            len(tasks) for each, tasks in self._open_streams.items() if each not in self.members
        )

    def _may_visit(self, hello: Hello) -> bool:
        """Returns whether to accept a sender that is not in the local membership.

        It may be a real member: while this member was down, new members may have replaced all those
        that it knows.
        """
        visitors = {member for member, _ in self._lanes if member not in self.members}
        visitors.add(hello.sender)
        return (
            bool(hello.peer_urls)
            and hello.sender not in (0, self.local.member_id)
            and len(visitors) <= self.local.limits.max_visitors
        )

    def _refuse(self, connection: Connection, hello: Hello, error: RefusedError) -> None:
        self._pending.pop(connection, None)
        # A non-member can use a new ID each time, so deduplicate its log lines by host.
        is_member = hello.sender in self.members or hello.sender in self.removed
        if (
            self._is_new(hello.sender, error.reason)
            if is_member
            else self._is_new((connection.host, error.reason), _minute())
        ):
            self.local.log.warn(
                "rejected connection from remote peer",
                remote_addr=connection.remote,
                remote_peer_id=f"{hello.sender:x}",
                error=error,
            )
        self.local.contacted(hello.peer_urls[:_VISITOR_URLS])
        connection.put(encode_refusal(error))
        connection.close(str(error))

    def _accept(self, connection: Connection, hello: Hello) -> None:
        local, member, purpose = self.local, hello.sender, hello.purpose
        welcome = Welcome(
            local.cluster_id,
            local.member_id,
            local.version,
            level=local.level,
            position=local.position(),
        )
        connection.put(encode_welcome(welcome))
        connection.flush()
        if purpose == Purpose.ASK:
            connection.adopt(_Asker(self, connection))
            connection.share(MAX_HELLO_BYTES, self._strangers, None)
            connection.deadline = asyncio.get_running_loop().time() + _ASK_SECONDS
            self._askers[connection] = None
            if len(self._askers) > local.limits.max_askers:
                _first_of_most(self._askers).abort("too many connections from non-members")
            return
        if purpose == Purpose.LENT and (borrower := self._borrower_from(member)) is not None:
            connection.hold()
            connection.is_lent = True
            borrower.set_result(connection)  # if unused, it is closed at its deadline
            return
        self._logged.pop(member, None)
        if purpose not in _LANES:
            self._open_stream(connection, member, purpose)
            return
        before = self._lanes.get((member, purpose))
        lends = hello.level >= SINCE["frame LEND"]
        lane = self._lanes[member, purpose] = _Inbound(self, connection, member, purpose, lends)
        connection.adopt(lane, member=member)
        self._share(lane)
        if before is not None:
            before.connection.abort("replaced by a newer connection")
        if purpose == Purpose.CONTROL:
            urls = hello.peer_urls
            known = member in self.members
            self._arrived(member, urls if known else urls[:_VISITOR_URLS], connection.host)

    def _share(self, lane: "_Inbound") -> None:
        """Applies the frame size limit and the time and memory budgets to an inbound link."""
        limits, connection = self.local.limits, lane.connection
        is_member = lane.member in self.members
        is_bulk = lane.purpose == Purpose.BULK
        memory = None
        if is_bulk and not connection.is_certified:
            memory = self._members_memory if is_member else self._visitors_memory
        connection.share(
            limits.max_frame_bytes if is_bulk else limits.max_control_frame_bytes,
            None if is_member else self._strangers,
            memory,
        )

    def _is_new(self, key: object, state: object) -> bool:
        """Returns whether `state` differs from the last one logged for `key`, and records it."""
        if self._logged.get(key) == state:
            return False
        self._logged.pop(key, None)
        self._logged[key] = state
        if len(self._logged) > _LOGGED:
            del self._logged[next(iter(self._logged))]
        return True

    # --- open connections --------------------------------------------------------------------

    def lane_lost(self, lane: "_Inbound", reason: str) -> None:
        """Unregisters an inbound link whose connection has closed."""
        key = (lane.member, lane.purpose)
        if self._lanes.get(key) is lane:
            del self._lanes[key]
            is_gone = not any(member == lane.member for member, _ in self._lanes)
            if is_gone and lane.member not in self.members:
                self.local.traffic.pop(lane.member, None)
            if lane.purpose == Purpose.CONTROL:
                self._left(lane.member)
            self.local.log.debug(
                "lost connection of remote peer", remote_peer_id=f"{lane.member:x}", error=reason
            )

    def asker_lost(self, connection: Connection) -> None:
        """Unregisters a non-member's connection that has closed."""
        self._askers.pop(connection, None)

    def _open_stream(self, connection: Connection, member: int, purpose: int) -> None:
        reader, writer = connection.detach()
        task = asyncio.create_task(self._run_stream(member, purpose, reader, writer))
        self._open_streams.setdefault(member, set()).add(task)
        task.add_done_callback(lambda task: self._stream_done(member, task))

    def _stream_done(self, member: int, task: asyncio.Task[None]) -> None:
        tasks = self._open_streams[member]
        tasks.discard(task)
        if not tasks:
            del self._open_streams[member]

    async def _run_stream(
        self, member: int, purpose: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            await self.streams[purpose](member, reader, writer)
            return
        except (OSError, EOFError) as error:
            self.local.log.info(
                "lost connection of remote peer", remote_peer_id=f"{member:x}", error=error
            )
        except Exception as error:
            self.local.log.error(
                "connection of remote peer failed", remote_peer_id=f"{member:x}", error=error
            )
        finally:
            writer.close()
            # The reader stores the connection's error, whose traceback refers back to the reader.
            # Break the cycle, or only the garbage collector would free their buffers.
            if (lost := reader.exception()) is not None:
                lost.__traceback__ = None
        # Without this delay, a stream that repeatedly fails immediately would flood the log.
        await asyncio.sleep(_PAUSE)


class _Inbound:
    """The frame handler of an inbound CONTROL or BULK connection from another member."""

    def __init__(
        self, acceptor: Acceptor, connection: Connection, member: int, purpose: int, lends: bool
    ) -> None:
        """`supports_reverse` says whether the member's version can open reverse connections."""
        self.lends = lends
        self.connection = connection
        self.member = member
        self.purpose = purpose
        self.since = asyncio.get_running_loop().time()
        self._acceptor = acceptor
        self._local_id = acceptor.local.member_id
        self._answering = Answering(
            acceptor.local, acceptor.tasks, connection, member, acceptor.local.limits.max_calls
        )

    def frames(self, connection: Connection, frames: Frames) -> None:
        messages: list[Message] = []
        try:
            for kind, payload in frames:
                if kind == FrameKind.MESSAGE:
                    message = decode_message(payload)
                    if message.to == self._local_id and message.sender == self.member:
                        messages.append(message)
                elif kind == FrameKind.PING:
                    connection.put(PONG)
                elif kind == FrameKind.CALL and self.purpose == Purpose.CONTROL:
                    call = decode_call(payload)
                    self._answering.answer(call, self._acceptor.methods.get(call.method))
                else:
                    raise PeerProtocolError(f"unexpected frame of kind {kind}")
        finally:
            if messages:
                self._acceptor.receive(messages)
            connection.flush()

    def lost(self, _connection: Connection, reason: str) -> None:
        self._answering.cancel()
        self._acceptor.lane_lost(self, reason)


class _Asker:
    """The frame handler of a non-member's connection: public methods only, one RPC per
    time slice.
    """

    def __init__(self, acceptor: Acceptor, connection: Connection) -> None:
        self._acceptor = acceptor
        self._answering = Answering(acceptor.local, acceptor.tasks, connection, 0, most=1)

    def frames(self, connection: Connection, frames: Frames) -> None:
        for kind, payload in frames:
            if kind != FrameKind.CALL:
                raise PeerProtocolError(f"unexpected frame of kind {kind}")
            call = decode_call(payload)
            public = call.method in self._acceptor.public
            self._answering.answer(
                call, self._acceptor.methods.get(call.method) if public else None
            )
            connection.flush()
            return

    def lost(self, connection: Connection, _reason: str) -> None:
        self._answering.cancel()
        self._acceptor.asker_lost(connection)


def _first_of_most(connections: Iterable[Connection]) -> Connection:
    """Returns the oldest connection of the host that has the most connections.

    Evicting that one keeps a flood from one host from displacing the connections of other hosts.
    """
    hosts = Counter(connection.host for connection in connections)
    ((crowded, _),) = hosts.most_common(1)
    return next(connection for connection in connections if connection.host == crowded)


def _minute() -> int:
    return int(asyncio.get_running_loop().time() / 60)

"""Maintains the outbound connections to another member, and reconnects when they are lost."""

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from typing import Final

from rusd.peers.connection import Connection, Local
from rusd.peers.dial import dial, use_lent
from rusd.peers.errors import PeerCallError, PeerProtocolError, PeerUnreachableError, RefusedError
from rusd.peers.inbound import Acceptor
from rusd.peers.protocol import Call, FrameKind, Frames, Purpose, Reason, decode_answer, encode_call
from rusd.runtime.tasks import Tasks

_MOST_REASONS: Final = 20
_FIRST_BACKOFF: Final = 1 / 20
_MOST_LENDING: Final = 8
"""Maximum reverse connections that are being opened concurrently for one member."""

Place = tuple[str, str]
"""A peer URL and the IP address to dial for it, or "" to resolve the URL's host."""


class _Status(Enum):
    NEW = 0
    ACTIVE = 1
    UNREACHABLE = 2


class Peer:
    """A remote member: its URLs, the outbound links to it, and the in-flight RPCs to it."""

    def __init__(self, local: Local, acceptor: Acceptor, member: int, urls: Sequence[str]) -> None:
        """`acceptor` holds the member's inbound connections."""
        self.local = local
        self.acceptor = acceptor
        self.member = member
        self.urls = tuple(urls)
        self._heard_at: tuple[str, ...] = ()
        self._heard_from = ""
        """The source address of the member's inbound connection, or "" if it has none."""
        self.found: Place = "", ""
        """The target at which the member was last reached."""
        self.control = Lane(self, Purpose.CONTROL)
        self.bulk = Lane(self, Purpose.BULK)
        self._lending = Tasks()
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._places = asyncio.Semaphore(local.limits.max_calls)
        self._last_call = 0
        self._status = _Status.NEW
        self._failures: set[str] = set()
        """Connection errors that have been logged since the member was last connected."""

    @property
    def places(self) -> list[Place]:
        """The targets to dial, in order.

        These are the membership's URLs, the URLs in the member's own hello, the source address of
        its inbound connection, and the last target that worked. This finds a member that has moved
        while DNS is stale, and one whose URLs were updated before it moved.
        """
        named = [(url, "") for url in dict.fromkeys((*self.urls, *self._heard_at))]
        host = self._heard_from
        moved = [url for url in self._heard_at if host and f"//{host}:" not in url]
        places = named + [(url, host.strip("[]")) for url in moved]
        url, address = self.found
        if url in self.urls:
            places.sort(key=lambda place: place != self.found)
        elif url and not address and self.found not in places:
            places.append(self.found)
        return places

    def move(self, urls: Sequence[str]) -> None:
        """Updates the member's peer URLs. Established connections stay open."""
        if self.urls != tuple(urls):
            self.urls = tuple(urls)
            self.control.wake()
            self.bulk.wake()

    def arrived(self, urls: Sequence[str], address: str) -> None:
        """Records an inbound connection from the member, and redials it without waiting for the
        backoff.
        """
        self._heard_at, self._heard_from = tuple(urls), address
        self.control.wake()
        self.bulk.wake()

    def left(self) -> None:
        """Records that the member's inbound connection has closed."""
        self._heard_from = ""

    def close(self, reason: str) -> None:
        """Closes the connections permanently, and fails the in-flight RPCs."""
        self.control.stop(reason)
        self.bulk.stop(reason)
        for task in self._lending:
            task.cancel()
        self._fail_calls(reason)

    async def closed(self) -> None:
        """Waits for the tasks of a closed peer to finish. The object must not be used
        afterwards.
        """
        lanes = self.control, self.bulk
        tasks = *[lane.task for lane in lanes], *self._lending
        await asyncio.gather(*tasks, return_exceptions=True)
        for lane in lanes:
            lane.forget()

    async def open(self, purpose: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Opens a byte stream of the given connection type to the member. Raises
        PeerUnreachableError.
        """
        if self.control.is_lent:
            try:
                return (await self.borrow(purpose)).detach()
            except (OSError, RefusedError) as error:
                raise PeerUnreachableError(f"member {self.member:x}: {error}") from None
        reason = "no peer URLs"
        for url, address in self.places:
            try:
                hello = self.local.hello(purpose, self.member)
                connection = await dial(self.local, url, hello, address)
                return connection.detach()
            except (OSError, RefusedError) as error:
                reason = str(error)
        raise PeerUnreachableError(f"member {self.member:x}: {reason}")

    # --- reverse connections, for a member that cannot be dialed -----------------------------

    async def borrow(self, purpose: int) -> Connection:
        """Returns a connection like `dial` does, but has the remote member open it.

        Raises OSError or HandshakeRejectedError.
        """
        connection = await self.acceptor.borrow(self.member)
        await use_lent(self.local, connection, self.local.hello(purpose, self.member))
        return connection

    def lend(self) -> None:
        """Opens a reverse connection in the background, at the member's request."""
        if len(self._lending) < _MOST_LENDING:
            self._lending.start(self._lend())

    async def _lend(self) -> None:
        url, address = self.found
        try:
            hello = self.local.hello(Purpose.LENT, self.member)
            self.acceptor.lend(await dial(self.local, url, hello, address))
        except (OSError, RefusedError) as error:
            self.local.log.debug(
                "failed to open a reverse connection",
                remote_peer_id=f"{self.member:x}",
                error=error,
            )

    # --- calls -------------------------------------------------------------------------------

    async def call(self, method: int, body: bytes, timeout: float) -> bytes:
        """Calls an RPC method on the member, and returns the response body.

        Raises PeerCallError, PeerUnreachableError, or TimeoutError after `timeout` seconds.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        async with asyncio.timeout_at(deadline), self._places:
            connection = self.control.connection
            if connection is None:
                raise PeerUnreachableError(f"member {self.member:x} is not connected")
            self._last_call += 1
            number = self._last_call
            frame = encode_call(Call(number, method, max(0.0, deadline - loop.time()), body))
            if len(frame) > self.local.limits.max_control_frame_bytes:
                raise PeerCallError("the call is too large")
            answer: asyncio.Future[bytes] = loop.create_future()
            self._calls[number] = answer
            try:
                if not connection.put(frame):
                    raise PeerUnreachableError(f"the send queue to member {self.member:x} is full")
                connection.flush()
                return await answer
            finally:
                # The future's exception refers to this stack frame, so drop the future to avoid a
                # reference cycle.
                del self._calls[number], answer

    def answered(self, payload: memoryview) -> None:
        """Completes the in-flight RPC that a response frame belongs to."""
        answer = decode_answer(payload)
        waiting = self._calls.get(answer.number)
        if waiting is None or waiting.done():
            return  # the call has timed out or was cancelled
        if answer.error is not None:
            waiting.set_exception(PeerCallError(answer.error))
        else:
            waiting.set_result(answer.body)

    def _fail_calls(self, reason: str) -> None:
        for waiting in self._calls.values():
            if not waiting.done():
                text = f"lost the connection to member {self.member:x}: {reason}"
                waiting.set_exception(PeerUnreachableError(text))

    # --- link events, which are logged when the status changes -------------------------------

    def lane_up(self) -> None:
        """Marks the member as active once both links are connected."""
        up = self.control.connection is not None and self.bulk.connection is not None
        if up and self._becomes(_Status.ACTIVE):
            if not self.control.is_lent:
                self._failures.clear()
            elif self._is_news("reverse connection"):
                self.local.log.warn(
                    "remote peer cannot be dialed at its URLs; using reverse connections that it "
                    "opened",
                    peer_id=f"{self.member:x}",
                    peer_urls=self.urls,
                )
            self.local.log.info("peer became active", peer_id=f"{self.member:x}")
            self.local.connected(self.member)

    def lane_lost(self, lane: "Lane", reason: str) -> None:
        """Reports the member as unreachable after a link has lost its connection and its queued
        messages.
        """
        if lane is self.control:
            self._fail_calls(reason)
        self.local.unreachable(self.member)
        if self._status is _Status.ACTIVE:
            self.local.traffic[self.member].losses += 1
        if self._becomes(_Status.UNREACHABLE):
            self.local.log.warn(
                "lost connection with remote peer", peer_id=f"{self.member:x}", error=reason
            )

    def lane_failed(self, error: OSError) -> None:
        """Logs that a link failed to connect, once per distinct error."""
        if self._is_news(str(error)):
            self.local.log.warn(
                "remote peer cannot be reached", peer_id=f"{self.member:x}", error=error
            )

    def lane_refused(self, error: RefusedError) -> None:
        """Logs a rejected handshake, and reports it if this member has been removed from the
        cluster.
        """
        if self._is_news(str(error)):
            self.local.log.warn(
                "request sent was refused by remote peer", peer_id=f"{self.member:x}", error=error
            )
        if error.reason == Reason.REMOVED:
            self.local.removed(self.member)

    def _becomes(self, status: _Status) -> bool:
        changed = self._status is not status
        self._status = status
        return changed

    def _is_news(self, reason: str) -> bool:
        """Returns whether to log a connection error. Each distinct one is logged once."""
        if reason in self._failures or len(self._failures) >= _MOST_REASONS:
            return False
        self._failures.add(reason)
        return True


class Lane:
    """A persistent outbound CONTROL or BULK connection to a member, which reconnects with backoff.

    It is also the `FrameHandler` of that connection.
    """

    def __init__(self, peer: Peer, purpose: Purpose) -> None:
        self.connection: Connection | None = None
        self.since: float | None = None
        """The event loop time at which the link connected, or None while it is disconnected."""
        self._peer = peer
        self._purpose = purpose
        self._loop = asyncio.get_running_loop()
        self._woken = asyncio.Event()
        self._all_refuse = False
        """Whether every dial in the current round failed with "connection refused"."""
        self.task = asyncio.create_task(self._keep())

    @property
    def is_lent(self) -> bool:
        """Whether the link uses a reverse connection, because the member cannot be dialed."""
        return self.connection is not None and self.connection.is_lent

    def wake(self) -> None:
        """Interrupts the backoff, so that the link reconnects immediately."""
        self._woken.set()

    def stop(self, reason: str) -> None:
        """Closes the connection and stops reconnecting."""
        self.task.cancel()
        if self.connection is not None:
            self.connection.close(reason)
            self.connection = None
            self.since = None

    def forget(self) -> None:
        """Drops the references to the task and the peer, to break their reference cycles."""
        del self.task, self._peer

    async def _keep(self) -> None:
        limits = self._peer.local.limits
        backoff = limits.max_backoff * _FIRST_BACKOFF
        was_up = False
        while True:
            self._woken.clear()
            self._all_refuse = True
            for place in self._peer.places:
                lasted = await self._connect(*place)
                if lasted is None:
                    continue
                was_up = True
                self._woken.clear()
                if lasted > limits.max_backoff:
                    backoff = limits.max_backoff * _FIRST_BACKOFF
                break
            else:
                if was_up and self._all_refuse:
                    self._peer.local.ended(self._peer.member)
                was_up = False
                if self.connection is None:
                    await self._borrow()
            try:
                async with asyncio.timeout(backoff * random.uniform(0.5, 1.0)):
                    await self._woken.wait()
            except TimeoutError:
                backoff = min(2 * backoff, limits.max_backoff)

    async def _connect(self, url: str, address: str) -> float | None:
        """Connects, and waits until the connection is lost.

        Returns how many seconds it lasted, or None if it could not be established.
        """
        peer = self._peer
        try:
            hello = peer.local.hello(self._purpose, peer.member)
            connection = await dial(peer.local, url, hello, address)
        except RefusedError as error:
            self._all_refuse = False
            peer.lane_refused(error)
            return None
        except OSError as error:
            self._all_refuse &= isinstance(error, ConnectionRefusedError)
            peer.lane_failed(error)
            return None
        if self.connection is not None:
            lent, reason = self.connection, "the member can be dialed again"
            lent.abort(reason)
            self.lost(lent, reason)
        peer.found = url, address
        since = self._loop.time()
        self._use(connection)
        await connection.gone.wait()
        return self._loop.time() - since

    async def _borrow(self) -> None:
        """Falls back to a reverse connection until the member can be dialed."""
        peer = self._peer
        since = peer.acceptor.since(peer.member)
        if since is None or self._loop.time() - since < peer.local.limits.max_backoff:
            return  # a member that has just started dials before it listens
        with suppress(OSError, RefusedError):
            self._use(await peer.borrow(self._purpose))

    def _use(self, connection: Connection) -> None:
        member, bulk = self._peer.member, self._purpose == Purpose.BULK
        self.connection = connection
        self.since = self._loop.time()
        connection.adopt(self, bulk=bulk, pings=True, member=member)
        connection.resume()
        if self.connection is not None:
            self._peer.lane_up()

    # --- FrameHandler ------------------------------------------------------------------------

    def frames(self, connection: Connection, frames: Frames) -> None:
        """Handles RPC responses, pongs and requests for reverse connections."""
        for kind, payload in frames:
            if kind == FrameKind.ANSWER and self._purpose == Purpose.CONTROL:
                self._peer.answered(payload)
            elif kind == FrameKind.PONG:
                connection.ponged()
            elif kind == FrameKind.LEND and self._purpose == Purpose.CONTROL:
                self._peer.lend()
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}")

    def lost(self, connection: Connection, reason: str) -> None:
        """Marks the link as disconnected, unless the connection was already replaced."""
        if connection is self.connection:
            self.connection = None
            self.since = None
            self._peer.lane_lost(self, reason)

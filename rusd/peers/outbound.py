"""The connections that this member opens to another one, and opens again when they are lost."""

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
"""Connections that are being opened for the use of one member."""

Place = tuple[str, str]
"""A peer URL, and the IP address of its host; empty where the name says it."""


class _Status(Enum):
    NEW = 0
    ACTIVE = 1
    UNREACHABLE = 2


class Peer:
    """Another member: its URLs, the lanes to it, and the calls that wait for its answer."""

    def __init__(self, local: Local, acceptor: Acceptor, member: int, urls: Sequence[str]) -> None:
        """`acceptor` has the member's connections to this one."""
        self.local = local
        self.acceptor = acceptor
        self.member = member
        self.urls = tuple(urls)
        self._heard_at: tuple[str, ...] = ()
        self._heard_from = ""
        """The address from which the member is connected to this one."""
        self.found: Place = "", ""
        """Where the member was reached last."""
        self.control = Lane(self, Purpose.CONTROL)
        self.bulk = Lane(self, Purpose.BULK)
        self._lending = Tasks()
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._places = asyncio.Semaphore(local.limits.max_calls)
        self._last_call = 0
        self._status = _Status.NEW
        self._failures: set[str] = set()
        """Reasons that were logged since the member was connected."""

    @property
    def places(self) -> list[Place]:
        """Where to try: at the URLs of the membership, at others that the member's own hello named,
        at the address from which it is connected, and where it was reached last. So a member is
        found that has moved while DNS has its old address, and one whose URLs have changed before
        it moves.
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
        """The membership has these URLs now. A connection that works stays."""
        if self.urls != tuple(urls):
            self.urls = tuple(urls)
            self.control.wake()
            self.bulk.wake()

    def arrived(self, urls: Sequence[str], address: str) -> None:
        """The member has connected to this one: end the back-off, and dial it now."""
        self._heard_at, self._heard_from = tuple(urls), address
        self.control.wake()
        self.bulk.wake()

    def left(self) -> None:
        """The member is no longer connected to this one."""
        self._heard_from = ""

    def close(self, reason: str) -> None:
        """Close the connections for good."""
        self.control.stop(reason)
        self.bulk.stop(reason)
        for task in self._lending:
            task.cancel()
        self._fail_calls(reason)

    async def closed(self) -> None:
        """Wait until the tasks of a closed peer have ended. It cannot be used after that."""
        lanes = self.control, self.bulk
        tasks = *[lane.task for lane in lanes], *self._lending
        await asyncio.gather(*tasks, return_exceptions=True)
        for lane in lanes:
            lane.forget()

    async def open(self, purpose: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a stream. Raises PeerUnreachableError."""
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

    # --- connections that a member lends to one that cannot dial it ---------------------------

    async def borrow(self, purpose: int) -> Connection:
        """A connection as from `dial`, but opened by the member. Raises OSError, RefusedError."""
        connection = await self.acceptor.borrow(self.member)
        await use_lent(self.local, connection, self.local.hello(purpose, self.member))
        return connection

    def lend(self) -> None:
        """The member has asked for a connection."""
        if len(self._lending) < _MOST_LENDING:
            self._lending.start(self._lend())

    async def _lend(self) -> None:
        url, address = self.found
        try:
            hello = self.local.hello(Purpose.LENT, self.member)
            self.acceptor.lend(await dial(self.local, url, hello, address))
        except (OSError, RefusedError) as error:
            self.local.log.debug(
                "cannot lend a connection", remote_peer_id=f"{self.member:x}", error=error
            )

    # --- calls -------------------------------------------------------------------------------

    async def call(self, method: int, body: bytes, timeout: float) -> bytes:
        """Call a method, and wait up to `timeout` seconds for the answer."""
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
                    raise PeerUnreachableError(f"too much waits for member {self.member:x}")
                connection.flush()
                return await answer
            finally:
                # An error in the answer refers to this frame: the frame must not refer back.
                del self._calls[number], answer

    def answered(self, payload: memoryview) -> None:
        """An ANSWER frame has arrived."""
        answer = decode_answer(payload)
        waiting = self._calls.get(answer.number)
        if waiting is None or waiting.done():
            return  # it came too late
        if answer.error is not None:
            waiting.set_exception(PeerCallError(answer.error))
        else:
            waiting.set_result(answer.body)

    def _fail_calls(self, reason: str) -> None:
        for waiting in self._calls.values():
            if not waiting.done():
                text = f"member {self.member:x} was lost: {reason}"
                waiting.set_exception(PeerUnreachableError(text))

    # --- reports of the lanes: logged when the status changes --------------------------------

    def lane_up(self) -> None:
        """A lane is connected."""
        up = self.control.connection is not None and self.bulk.connection is not None
        if up and self._becomes(_Status.ACTIVE):
            if not self.control.is_lent:
                self._failures.clear()
            elif self._is_news("lent"):
                self.local.log.warn(
                    "remote peer cannot be dialed at its URLs: messages to it go over connections "
                    "that it has opened",
                    peer_id=f"{self.member:x}",
                    peer_urls=self.urls,
                )
            self.local.log.info("peer became active", peer_id=f"{self.member:x}")
            self.local.connected(self.member)

    def lane_lost(self, lane: "Lane", reason: str) -> None:
        """A lane has lost its connection, and the messages that waited in it."""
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
        """A lane could not connect."""
        if self._is_news(str(error)):
            self.local.log.warn(
                "remote peer cannot be reached", peer_id=f"{self.member:x}", error=error
            )

    def lane_refused(self, error: RefusedError) -> None:
        """The process at the member's URL has refused the connection."""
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
        """Whether to log why the member cannot be connected: once for each reason."""
        if reason in self._failures or len(self._failures) >= _MOST_REASONS:
            return False
        self._failures.add(reason)
        return True


class Lane:
    """Keeps up one connection to a member, and is its owner."""

    def __init__(self, peer: Peer, purpose: Purpose) -> None:
        self.connection: Connection | None = None
        self.since: float | None = None
        """Loop time since which the lane is connected."""
        self._peer = peer
        self._purpose = purpose
        self._loop = asyncio.get_running_loop()
        self._woken = asyncio.Event()
        self._all_refuse = False
        """Whether no process listens at any of the member's URLs, as the last attempts showed."""
        self.task = asyncio.create_task(self._keep())

    @property
    def is_lent(self) -> bool:
        """Whether the member has opened the connection, because it cannot be dialed."""
        return self.connection is not None and self.connection.is_lent

    def wake(self) -> None:
        """End the wait between two attempts to connect."""
        self._woken.set()

    def stop(self, reason: str) -> None:
        """Close, and do not connect again."""
        self.task.cancel()
        if self.connection is not None:
            self.connection.close(reason)
            self.connection = None
            self.since = None

    def forget(self) -> None:
        """Drop the references to the task and the peer, which refer back to the lane."""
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
        """Connect, and wait until the connection is lost. Returns how many seconds it lasted, or
        None when it could not be opened.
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
        """Use a connection that the member opens, until it can be dialed."""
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

    # --- owner -------------------------------------------------------------------------------

    def frames(self, connection: Connection, frames: Frames) -> None:
        """Owner: answers to calls and pings have arrived."""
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
        """Owner: the connection is gone."""
        if connection is self.connection:
            self.connection = None
            self.since = None
            self._peer.lane_lost(self, reason)

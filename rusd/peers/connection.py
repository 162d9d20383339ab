"""One connection between members: frame I/O, backpressure and liveness checks.

A `FrameHandler` processes the frames, and is replaced after the handshake. Nothing here blocks, and
all buffers are bounded:

* One event loop iteration handles a connection's frames for at most `_TIME_SLICE_S`, and all
  connections share one time budget. Reading pauses until the buffered frames have been handled.
* Outgoing frames are queued up to a limit. An inbound connection is not read while its responses
  are blocked.
* A connection is closed if it receives nothing, cannot send, or receives invalid data.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import Final, Protocol, cast

from rusd.peers.budgets import Arrivals, TimeShare, Turns
from rusd.peers.errors import PeerProtocolError
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import (
    HEAD_BYTES,
    MAX_HELLO_BYTES,
    PING,
    CommittedHistory,
    FrameReader,
    Frames,
    Hello,
)
from rusd.peers.stats import Traffic
from rusd.raft.history import Position
from rusd.runtime.feature_levels import LEVEL
from rusd.runtime.log import Logger
from rusd.wire.address import remote_address

_TCP_THIN_LINEAR_TIMEOUTS: Final = 16
"""The number of this Linux socket option, for which Python has no constant."""
_NOTSENT_BYTES: Final = 128 << 10
_WRITE_HIGH: Final = 256 << 10
_WRITE_LOW: Final = 64 << 10
_JOINED_BYTES: Final = 64 << 10
_LINGER: Final = 1.0
"""Time that a closing connection gets to send its remaining bytes."""
_TURN: Final = 0.002
"""Time spent parsing one connection's frames per event loop iteration. Their messages are handled
as one batch.
"""


class Owner(Protocol):
    """Processes the frames of a peer connection."""

    def frames(self, connection: Connection, frames: Frames) -> None:
        """Handles received frames. Frames that are not consumed are delivered again later.

        A handler that passes the connection to another handler must stop consuming frames.
        """

    def lost(self, connection: Connection, reason: str) -> None:
        """Called once, when the connection has closed."""


class _NoOwner:
    """A no-op handler that replaces the real one after a connection has closed.

    Connection and handler refer to each other, so otherwise only the garbage collector, which
    rarely runs, would free them.
    """

    def frames(self, connection: Connection, frames: Frames) -> None:
        pass

    def lost(self, connection: Connection, reason: str) -> None:
        pass


_NO_OWNER: Final = _NoOwner()


class Secure(Protocol):
    """Opens outbound TLS connections to peers."""

    async def connect(
        self,
        host: str,
        port: int,
        protocol: asyncio.Protocol,
        address: str = "",
        source: str = "",
    ) -> None:
        """Connects `protocol` to `host` over TLS.

        `address`, if given, is dialed instead of resolving `host`. `source` is the local address to
        bind. Raises OSError, including when the certificate is not valid for `host` or its names
        are not allowed.
        """


@dataclass(slots=True)
class Local:
    """The local member's identity, settings and callbacks, shared by all its peer connections."""

    cluster_id: int
    member_id: int
    version: str
    peer_urls: tuple[str, ...]
    limits: PeerLimits
    log: Logger
    unreachable: Callable[[int], None]
    removed: Callable[[int], None]
    secure: Secure | None = None
    """The dialer for https peer URLs."""
    connected: Callable[[int], None] = lambda _: None
    """Called with a member's ID once both links to it are connected."""
    ended: Callable[[int], None] = lambda _: None
    """Called with the ID of a previously connected member when all its peer URLs refuse
    connections.
    """
    source: str = ""
    """The local IP address to dial from, or "" to let the OS choose."""
    level: int = LEVEL
    """The highest feature level that this member supports."""
    history: CommittedHistory | None = None
    """This member's committed log, or None in a process that is not a member."""
    contacted: Callable[[tuple[str, ...]], None] = lambda _: None
    """Called with the peer URLs of a member whose hello was rejected."""
    needed: int = 1
    """The cluster's feature level. Members that do not support it are rejected."""
    levels: dict[int, int] = field(default_factory=dict)
    """The highest feature level that each other member supports, from its handshake response."""
    connections: set[Connection] = field(default_factory=set)
    traffic: defaultdict[int, Traffic] = field(default_factory=lambda: defaultdict(Traffic))
    """Traffic counters by member ID."""
    turns: Turns = field(default_factory=Turns)

    def hello(self, purpose: int, to: int) -> Hello:
        """Builds the hello that this member sends when it dials the member `to`."""
        return Hello(
            purpose,
            self.cluster_id,
            self.member_id,
            to,
            self.version,
            self.peer_urls,
            level=self.level,
            position=self.position(),
        )

    def position(self) -> Position:
        """Returns the position of this member's last committed entry."""
        return Position() if self.history is None else self.history.position()


class Connection(asyncio.Protocol):
    """A framed connection to another member, either inbound or outbound."""

    def __init__(self, local: Local, owner: Owner) -> None:
        self._local = local
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._ended = False
        self._linger: asyncio.TimerHandle | None = None
        self._reason = "closed by the remote peer"
        self.remote = ""
        """The remote address, for logs."""
        self.gone = asyncio.Event()
        """Set when the connection has closed, just before `FrameHandler.on_connection_lost` is
        called.
        """
        self.traffic = Traffic()
        """The counters to which this connection's bytes are added."""
        self.is_lent = False
        """Whether this is a reverse connection, which one member opened for another that cannot
        dial it.
        """
        self.pinged: float | None = None
        """When the outstanding ping was sent (monotonic seconds), or None."""

        # Receiving.
        self._reader = FrameReader(MAX_HELLO_BYTES)
        self._reads = True
        self._listens = False
        """Whether frames are delivered to the handler, that is, the connection is open and not
        paused.
        """
        self._in_turn = False
        """Whether the connection is waiting for its time or memory budget."""
        self._turns = local.turns
        self._time: TimeShare | None = None
        self._memory: Arrivals | None = None
        self._arrives = False
        """Whether a partially received large message is counted in `_memory_budget`."""

        # Sending.
        self._max_frame_bytes = MAX_HELLO_BYTES
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._max_waiting_bytes = local.limits.max_waiting_control_bytes
        self._paused = False
        self._answers = False
        """Whether the remote member initiated the connection, so that this side sends only
        responses.
        """
        self._refused = False

        # Liveness. Times are event loop times.
        self.pings = False
        self.deadline: float | None = None
        """When the connection is closed, unless `set_handler` is called first."""
        self._heard = self._moved = self._loop.time()
        self._written = 0
        self._unsent_before = 0
        self._sent_before = 0

    @property
    def host(self) -> str:
        """The remote address, without the port."""
        return self.remote.rpartition(":")[0]

    @property
    def is_certified(self) -> bool:
        """Whether the remote side has presented a certificate signed by a trusted CA."""
        inside = self._transport.get_extra_info("ssl_object") if self._transport else None
        return inside is not None and bool(inside.getpeercert())

    # --- handlers and limits -----------------------------------------------------------------

    def adopt(self, owner: Owner, bulk: bool = False, pings: bool = False, member: int = 0) -> None:
        """Passes the connection to `handler` after the handshake, and clears its deadline.

        Traffic is counted for `member`, unless that is 0. `bulk` allows sending large frames; to
        receive them, call `set_receive_limits`. `pings` enables keepalive pings.
        """
        limits = self._local.limits
        self._owner = owner
        if member:
            self.traffic = self._local.traffic[member]
        self.pings = pings
        self.deadline = None
        self._reader.limit = limits.max_control_frame_bytes
        self._max_frame_bytes = limits.max_frame_bytes if bulk else limits.max_control_frame_bytes
        if bulk:
            self._max_waiting_bytes = limits.max_waiting_bytes
        self.touch(self._loop.time())

    def share(self, limit: int, time: TimeShare | None, memory: Arrivals | None) -> None:
        """Marks the connection as inbound, and accepts frames of up to `limit` bytes on it.

        `time_budget` and `memory_budget` are shared with other connections. None means unlimited.
        """
        self._leave()
        self._answers = True
        self._reader.limit, self._time, self._memory = limit, time, memory
        if self._in_turn:
            self._in_turn = False
            self._loop.call_soon(self._read_on)

    def hold(self) -> None:
        """Stops reading and delivering frames until `resume` or `detach` is called."""
        self._listens = False
        self._set_reading(False)

    def resume(self) -> None:
        """Resumes reading, and delivers frames to the current handler."""
        self._listens = self._transport is not None and not self._ended
        if self._transport is None:
            self._tell_lost()
        else:
            self._read_on()

    def detach(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Converts the connection to an asyncio stream. This object must not be used afterwards.

        Raises ConnectionError if the connection has closed.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError(self._reason)
        self._transport = None
        self._listens = False
        self._owner = _NO_OWNER
        self._local.connections.discard(self)
        reader = asyncio.StreamReader(loop=self._loop)
        protocol = asyncio.StreamReaderProtocol(reader, loop=self._loop)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if rest := self._reader.rest():
            reader.feed_data(rest)
        transport.resume_reading()
        return reader, asyncio.StreamWriter(transport, protocol, reader, self._loop)

    # --- sending -----------------------------------------------------------------------------

    def put(self, *pieces: bytes) -> bool:
        """Queues a frame, given as chunks, for the next `flush`.

        Returns False and drops the frame if the send queue is full or the frame is larger than the
        peer accepts.
        """
        size = sum(map(len, pieces))
        if size > self._max_frame_bytes + HEAD_BYTES:
            self._refuse(size)
            return False
        size += self._waiting_bytes
        if self._waiting and (
            size > self._max_waiting_bytes or len(self._waiting) >= self._local.limits.max_waiting
        ):
            return False
        self._waiting += pieces
        self._waiting_bytes = size
        return True

    def _refuse(self, size: int) -> None:
        if not self._refused:
            self._refused = True
            self._local.log.error(
                "dropped a peer message that exceeds the maximum frame size",
                size=size,
                limit=self._max_frame_bytes,
                remote_addr=self.remote,
            )

    def flush(self) -> None:
        """Writes queued frames until the queue is empty or the transport's buffer is full."""
        waiting, transport = self._waiting, self._transport
        if transport is None or not waiting:
            return
        while waiting and not self._paused:
            if self._waiting_bytes <= _JOINED_BYTES:
                data = b"".join(waiting) if len(waiting) > 1 else waiting[0]
                waiting.clear()
                self._waiting_bytes = 0
            else:
                data = waiting.popleft()
                self._waiting_bytes -= len(data)
            self._written += len(data)
            self.traffic.sent += len(data)
            transport.write(data)

    def pause_writing(self) -> None:
        """Stops flushing, because the transport's buffer is full."""
        self._paused = True

    def resume_writing(self) -> None:
        """Resumes flushing and reading after the transport's buffer has drained."""
        self._paused = False
        self.flush()
        if not self._reads and not self._in_turn:
            self._read_on()

    @property
    def unsent(self) -> int:
        """Queued and buffered bytes that the kernel has not accepted yet."""
        transport = self._transport
        return self._waiting_bytes + (transport.get_write_buffer_size() if transport else 0)

    # --- receiving ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Registers the new connection and sets its socket options."""
        # uvloop's transports have the methods of asyncio.Transport without being one.
        opened = cast(asyncio.Transport, transport)
        if self._ended:
            # Connecting was cancelled. uvloop never calls `connection_lost` for such a transport.
            opened.abort()
            return
        self._transport = opened
        self._listens = True
        self._transport.set_write_buffer_limits(high=_WRITE_HIGH, low=_WRITE_LOW)
        self.remote = remote_address(self._transport)
        self._local.connections.add(self)
        _tune(self._transport)

    def data_received(self, data: bytes) -> None:
        """Buffers received bytes, and handles their frames now if the time budget allows."""
        self._heard = self._loop.time()
        self.traffic.received += len(data)
        self._reader.feed(data)
        if self._in_turn or not self._listens:
            return
        if self._time is None and self._turns.has_time():
            self.take_turn()
            self._turns.handled()
        else:
            self._read_on()

    def handle_next(self) -> bool:
        """Handles buffered frames, and requeues the connection if any remain. Implements
        `Schedulable`.
        """
        self.take_turn()
        return False

    def take_turn(self) -> None:
        """Delivers buffered frames to the handler for up to `_TIME_SLICE_S`."""
        self._in_turn = False
        reader, time, owner = self._reader, self._time, None
        try:
            # A new handler gets the frames after the hello immediately, unless it has a different
            # time budget.
            while self._listens and owner is not self._owner and time is self._time:
                owner = self._owner
                owner.frames(self, reader.frames(_TURN))
        except PeerProtocolError as error:
            self.abort(str(error))
        if reader.size or self._arrives or not self._reads or self._paused:
            self._read_on()

    def _read_on(self) -> None:
        """Resumes reading, or pauses it and queues the connection for its time or memory budget."""
        if not self._listens:
            return
        if self._paused and self._answers:
            self._set_reading(False)  # `resume_writing` continues
            return
        if self._reader.is_ready:
            self._in_turn = True
            if self._time is None:
                self._turns.frames.wait(self)
            else:
                self._time.wait(self)
        elif self._memory is not None:
            reader = self._reader
            if reader.awaited > self._local.limits.max_control_frame_bytes + HEAD_BYTES:
                if reader.size > self._memory.largest:
                    self.abort("message exceeds the size limit for unknown members")
                    return
                self._arrives = True
                self._in_turn = not self._memory.add(self, reader.size)
            elif self._arrives:
                self._arrives = False
                self._memory.leave(self)
        self._set_reading(not self._in_turn)

    def _set_reading(self, reads: bool) -> None:
        if self._transport is not None and self._reads is not reads:
            self._reads = reads
            if reads:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _leave(self) -> None:
        """Releases the connection's share of the time and memory budgets."""
        if self._time is not None:
            self._time.leave(self)
        if self._memory is not None:
            self._memory.leave(self)
        self._arrives = False

    def eof_received(self) -> None:
        """Lets asyncio close the transport when the remote side has closed."""

    def connection_lost(self, exc: Exception | None) -> None:
        """Frees the connection's buffers and budgets, and notifies the handler."""
        if self._transport is None:
            return
        self._transport = None
        self._listens = False
        self._local.connections.discard(self)
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        if exc is not None and not self._ended:
            self._reason = str(exc)
        self._waiting.clear()
        self._waiting_bytes = 0
        self._reader.clear()
        self._leave()
        self.gone.set()
        self._tell_lost()

    def _tell_lost(self) -> None:
        owner, self._owner = self._owner, _NO_OWNER
        owner.lost(self, self._reason)

    # --- closing -----------------------------------------------------------------------------

    def close(self, reason: str) -> None:
        """Closes the connection once its buffer has been sent, or after `_LINGER_S` at the
        latest.
        """
        if self._transport is None or self._ended:
            return
        self._ended = True
        self._listens = False
        self._reason = reason
        self.flush()
        self._linger = self._loop.call_later(_LINGER, self._give_up)
        self._transport.close()

    def abort(self, reason: str) -> None:
        """Closes the connection immediately, or as soon as it opens if it is still connecting."""
        if not self._ended:
            self._ended = True
            self._listens = False
            self._reason = reason
        if self._transport is not None:
            self._transport.abort()
            if self._linger is None:
                self._linger = self._loop.call_later(_LINGER, self._give_up)

    def _give_up(self) -> None:
        """Treats the connection as lost, because asyncio has not reported the close in time or the
        peer is not reading the remaining bytes.
        """
        if self._transport is not None:
            self._transport.abort()
            self.connection_lost(None)

    # --- health ------------------------------------------------------------------------------

    def touch(self, now: float) -> None:
        """Restarts the read and write timeouts, when earlier silence says nothing about
        the peer.
        """
        self._heard = self._moved = now

    def check(self, now: float) -> None:
        """Aborts the connection if a timeout has expired, and otherwise pings the peer if pings are
        enabled.

        Call this every `ping_interval`.
        """
        limits = self._local.limits
        if self.deadline is not None:
            if now > self.deadline:
                self.abort("handshake timed out")
            return
        if not self._reads:
            self._heard = now  # the silence is not the peer's fault: reading is paused
        unsent = self.unsent
        sent = self._written + self._waiting_bytes - unsent
        moving = sent > self._sent_before
        if moving or not unsent:
            self._moved = now
        if moving and self._unsent_before:
            # The last ping was queued behind these bytes, so its pong cannot be expected yet.
            self._heard = now
        self._sent_before, self._unsent_before = sent, unsent
        if self._memory is not None and self._memory.is_too_slow(
            self, self._reader.awaited, limits.read_timeout
        ):
            self.abort("a large message arrived too slowly and blocked other connections")
        elif now - self._heard > limits.read_timeout:
            self.abort(f"nothing was received for {limits.read_timeout:g}s")
        elif now - self._moved > limits.write_timeout:
            self.abort(f"nothing could be written for {limits.write_timeout:g}s")
        elif self.pings and not unsent:
            if self.pinged is None:
                self.pinged = monotonic()
            self.put(PING)
            self.flush()

    def ponged(self) -> None:
        """Records the round-trip time of the outstanding ping."""
        if self.pinged is not None:
            self.traffic.round_trips.observe(monotonic() - self.pinged)
            self.pinged = None


def _tune(transport: asyncio.Transport) -> None:
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    options = {socket.TCP_NODELAY: 1}
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        # Data in the kernel's buffer can no longer be dropped or overtaken, so keep that buffer
        # small.
        options[socket.TCP_NOTSENT_LOWAT] = _NOTSENT_BYTES
        # Only a few small packets are in flight here. When a partition heals, they must not wait
        # for a retransmission timer that has doubled to seconds. Linux; harmless elsewhere.
        options[_TCP_THIN_LINEAR_TIMEOUTS] = 1
    for option, value in options.items():
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)

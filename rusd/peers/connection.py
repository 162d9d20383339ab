"""One connection between members: reads and writes frames, and finds out whether it is alive.

Its owner handles the frames. The owner changes once, after the hello. Nothing here blocks, and
nothing grows without end:

* One turn of the loop handles frames for `_TURN` seconds, and those of all connections together for
  a slice of time. Nothing more is read until all frames that have arrived are handled.
* Frames that the other side does not read wait here, up to a limit. A connection that the other
  side has opened is not read while its answers wait.
* A connection is closed when it stays silent, takes no bytes, or carries invalid ones.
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
"""Linux's number of this socket option; Python has no name for it."""
_NOTSENT_BYTES: Final = 128 << 10
_WRITE_HIGH: Final = 256 << 10
_WRITE_LOW: Final = 64 << 10
_JOINED_BYTES: Final = 64 << 10
_LINGER: Final = 1.0
"""Seconds that a closed connection has for sending its last bytes."""
_TURN: Final = 0.002
"""Seconds of reading frames in one turn of the loop; their messages are handled together."""


class Owner(Protocol):
    """Handles the frames of a connection."""

    def frames(self, connection: Connection, frames: Frames) -> None:
        """Frames have arrived. An owner that passes the connection on to another owner must read no
        further. Frames that it leaves come again later.
        """

    def lost(self, connection: Connection, reason: str) -> None:
        """The connection is gone. Called once."""


class _NoOwner:
    """Owner of connections that are gone. It replaces the last owner, because connection and owner
    refer to each other: only the garbage collector would free them, and it hardly ever runs.
    """

    def frames(self, connection: Connection, frames: Frames) -> None:
        pass

    def lost(self, connection: Connection, reason: str) -> None:
        pass


_NO_OWNER: Final = _NoOwner()


class Secure(Protocol):
    """Connects with TLS."""

    async def connect(
        self,
        host: str,
        port: int,
        protocol: asyncio.Protocol,
        address: str = "",
        source: str = "",
    ) -> None:
        """Connect `protocol`. Raises OSError, also when the certificate is not valid for `host` or
        its names are not allowed. `address` is where the host is, if its name does not tell;
        `source` is the own address to connect from.
        """


@dataclass(slots=True)
class Local:
    """Data about this member that all its connections share."""

    cluster_id: int
    member_id: int
    version: str
    peer_urls: tuple[str, ...]
    limits: PeerLimits
    log: Logger
    unreachable: Callable[[int], None]
    removed: Callable[[int], None]
    secure: Secure | None = None
    """For https peer URLs."""
    connected: Callable[[int], None] = lambda _: None
    """Called with a member to which both lanes are connected."""
    ended: Callable[[int], None] = lambda _: None
    """Called with a member that was connected, when no process listens at its URLs any more."""
    source: str = ""
    """The own IP address to dial from; empty for the system's choice."""
    level: int = LEVEL
    """The highest feature level that this member knows."""
    history: CommittedHistory | None = None
    """None in a process that is not a member."""
    contacted: Callable[[tuple[str, ...]], None] = lambda _: None
    """Called with the peer URLs of a member whose hello was rejected."""
    needed: int = 1
    """The cluster's feature level. Members that do not know it are refused."""
    levels: dict[int, int] = field(default_factory=dict)
    """The highest feature level that each other member knows, as it said when it was dialed."""
    connections: set[Connection] = field(default_factory=set)
    traffic: defaultdict[int, Traffic] = field(default_factory=lambda: defaultdict(Traffic))
    """By member."""
    turns: Turns = field(default_factory=Turns)

    def hello(self, purpose: int, to: int) -> Hello:
        """The hello of this member when it dials `to`."""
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
    """A TCP connection, opened by either side."""

    def __init__(self, local: Local, owner: Owner) -> None:
        self._local = local
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._ended = False
        self._linger: asyncio.TimerHandle | None = None
        self._reason = "closed by the other side"
        self.remote = ""
        """The other side's address, for logs."""
        self.gone = asyncio.Event()
        """Set when the connection is gone, just before `Owner.lost` is called."""
        self.traffic = Traffic()
        """Counts the connection's bytes."""
        self.is_lent = False
        """One member has opened it for the use of the other, which could not dial it."""
        self.pinged: float | None = None
        """Time of the ping that has no answer yet (monotonic seconds)."""

        # Receiving.
        self._reader = FrameReader(MAX_HELLO_BYTES)
        self._reads = True
        self._listens = False
        """Whether the owner gets frames: the connection is open, and not held."""
        self._in_turn = False
        """Whether frames, or a part of a large one, have arrived and wait for their turn."""
        self._turns = local.turns
        self._time: TimeShare | None = None
        self._memory: Arrivals | None = None
        self._arrives = False
        """Whether a part of a large message has arrived, and is counted in `_memory`."""

        # Sending.
        self._max_frame_bytes = MAX_HELLO_BYTES
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._max_waiting_bytes = local.limits.max_waiting_control_bytes
        self._paused = False
        self._answers = False
        """The other side has opened the connection: all that is sent are answers."""
        self._refused = False

        # Health. Times are the loop's.
        self.pings = False
        self.deadline: float | None = None
        """The connection is closed at this time, unless it has got another owner."""
        self._heard = self._moved = self._loop.time()
        self._written = 0
        self._unsent_before = 0
        self._sent_before = 0

    @property
    def host(self) -> str:
        """The other side's address, without the port."""
        return self.remote.rpartition(":")[0]

    @property
    def is_certified(self) -> bool:
        """Whether the other side has shown a certificate of a trusted authority."""
        inside = self._transport.get_extra_info("ssl_object") if self._transport else None
        return inside is not None and bool(inside.getpeercert())

    # --- ownership ---------------------------------------------------------------------------

    def adopt(self, owner: Owner, bulk: bool = False, pings: bool = False, member: int = 0) -> None:
        """Give the connection to `owner` after the hello. Its traffic is counted for `member`,
        unless that is 0. `bulk` allows sending large messages; `share` allows receiving them.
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
        """Accept frames of up to `limit` bytes, on a connection that the other side has opened.
        `time` and `memory` are shared with other connections; None sets no such bound.
        """
        self._leave()
        self._answers = True
        self._reader.limit, self._time, self._memory = limit, time, memory
        if self._in_turn:
            self._in_turn = False
            self._loop.call_soon(self._read_on)

    def hold(self) -> None:
        """Read nothing more until `resume` or `detach`."""
        self._listens = False
        self._set_reading(False)

    def resume(self) -> None:
        """Go on reading; the present owner gets the frames."""
        self._listens = self._transport is not None and not self._ended
        if self._transport is None:
            self._tell_lost()
        else:
            self._read_on()

    def detach(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Turn the connection into a stream. This object is then no longer part of it.

        Raises ConnectionError when the connection is gone.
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
        """Keep a frame for the next `flush`. Returns False when too much waits already, or when the
        frame is larger than the other side accepts.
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
                "a message is too large for the connection between members",
                size=size,
                limit=self._max_frame_bytes,
                remote_addr=self.remote,
            )

    def flush(self) -> None:
        """Write the frames that wait, as far as the other side takes them."""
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
        """asyncio: the transport's buffer is full."""
        self._paused = True

    def resume_writing(self) -> None:
        """asyncio: the transport's buffer has room again."""
        self._paused = False
        self.flush()
        if not self._reads and not self._in_turn:
            self._read_on()

    @property
    def unsent(self) -> int:
        """Bytes that the kernel has not taken."""
        transport = self._transport
        return self._waiting_bytes + (transport.get_write_buffer_size() if transport else 0)

    # --- receiving ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """asyncio: the connection is open."""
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
        """asyncio: bytes have arrived."""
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
        """Rotation: handle frames that wait. The connection waits again by itself, if it has to."""
        self.take_turn()
        return False

    def take_turn(self) -> None:
        """Give frames to the owner, for `_TURN` seconds."""
        self._in_turn = False
        reader, time, owner = self._reader, self._time, None
        try:
            # A new owner gets the frames after the hello at once, unless it shares its time.
            while self._listens and owner is not self._owner and time is self._time:
                owner = self._owner
                owner.frames(self, reader.frames(_TURN))
        except PeerProtocolError as error:
            self.abort(str(error))
        if reader.size or self._arrives or not self._reads or self._paused:
            self._read_on()

    def _read_on(self) -> None:
        """Read further, or wait for a turn to handle the bytes that are there."""
        if not self._listens:
            return
        if self._paused and self._answers:
            self._set_reading(False)  # `resume_writing` goes on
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
                    self.abort("a message too large for one that is not known as a member")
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
        """Give back the shared time and memory."""
        if self._time is not None:
            self._time.leave(self)
        if self._memory is not None:
            self._memory.leave(self)
        self._arrives = False

    def eof_received(self) -> None:
        """asyncio: the other side has closed."""

    def connection_lost(self, exc: Exception | None) -> None:
        """asyncio: the connection is closed."""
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

    # --- the end -----------------------------------------------------------------------------

    def close(self, reason: str) -> None:
        """Close after the transport has sent its buffer, or after a second."""
        if self._transport is None or self._ended:
            return
        self._ended = True
        self._listens = False
        self._reason = reason
        self.flush()
        self._linger = self._loop.call_later(_LINGER, self._give_up)
        self._transport.close()

    def abort(self, reason: str) -> None:
        """Close at once. A connection that is not open yet is closed as soon as it is."""
        if not self._ended:
            self._ended = True
            self._listens = False
            self._reason = reason
        if self._transport is not None:
            self._transport.abort()
            if self._linger is None:
                self._linger = self._loop.call_later(_LINGER, self._give_up)

    def _give_up(self) -> None:
        """Count the connection as lost: asyncio has not reported it in time, or the other side does
        not read the rest.
        """
        if self._transport is not None:
            self._transport.abort()
            self.connection_lost(None)

    # --- health ------------------------------------------------------------------------------

    def touch(self, now: float) -> None:
        """Restart both time-outs: the time until now says nothing about the other side."""
        self._heard = self._moved = now

    def check(self, now: float) -> None:
        """Close the connection if it is dead, else send a ping. Call it every `ping_interval`."""
        limits = self._local.limits
        if self.deadline is not None:
            if now > self.deadline:
                self.abort("no hello in time")
            return
        if not self._reads:
            self._heard = now  # silent because this member does not read
        unsent = self.unsent
        sent = self._written + self._waiting_bytes - unsent
        moving = sent > self._sent_before
        if moving or not unsent:
            self._moved = now
        if moving and self._unsent_before:
            # The last ping waited behind these bytes, so its answer cannot be expected yet.
            self._heard = now
        self._sent_before, self._unsent_before = sent, unsent
        if self._memory is not None and self._memory.is_too_slow(
            self, self._reader.awaited, limits.read_timeout
        ):
            self.abort("a large message came too slowly, and others wait")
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
        """A ping was answered."""
        if self.pinged is not None:
            self.traffic.round_trips.observe(monotonic() - self.pinged)
            self.pinged = None


def _tune(transport: asyncio.Transport) -> None:
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    options = {socket.TCP_NODELAY: 1}
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        # Bytes in the kernel can no longer be dropped or overtaken: keep few of them there.
        options[socket.TCP_NOTSENT_LOWAT] = _NOTSENT_BYTES
        # Only a few small packets are in flight here. When a partition heals, they must not wait
        # for a retransmission timer that has doubled to seconds. Linux; harmless elsewhere.
        options[_TCP_THIN_LINEAR_TIMEOUTS] = 1
    for option, value in options.items():
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)

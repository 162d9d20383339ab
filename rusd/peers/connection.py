"""One connection between members: frame I/O, backpressure and liveness checks.

A `FrameHandler` processes the frames, and is replaced after the handshake. Nothing here blocks, and
all buffers are bounded:

* One event loop iteration handles a connection's frames for at most `PEER_FRAME_TIME_S`, and all
  connections share one time budget. Reading pauses until the buffered frames have been handled.
* Outgoing frames are queued up to a limit. An inbound connection is not read while its responses
  are blocked.
* A connection is closed if it receives nothing, cannot send, or receives invalid data.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import Final, Protocol, cast

from rusd.pb.peer_pb2 import MemberKey
from rusd.peers.budgets import (
    PEER_FRAME_TIME_S,
    FrameScheduler,
    LoopTimeBudget,
    ReceiveMemoryBudget,
)
from rusd.peers.errors import PeerProtocolError
from rusd.peers.handshake import MAX_HELLO_BYTES, CommittedHistory, Hello
from rusd.peers.keys import Evidence, KeyRing, Privilege
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import PEER_FRAME_HEADER_BYTES, PING_FRAME, FrameIterator, FrameReader
from rusd.peers.stats import PeerStats
from rusd.raft.history import Position
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.tls.handshake_errors import TlsHandshakeError
from rusd.tls.key_status import KeyStatus
from rusd.wire.address import remote_address

_NOTSENT_LOWAT_BYTES: Final = 128 << 10
_WRITE_HIGH_WATER_BYTES: Final = 256 << 10
_WRITE_LOW_WATER_BYTES: Final = 64 << 10
_MAX_COALESCED_BYTES: Final = 64 << 10
_LINGER_S: Final = 1.0
"""Time that a closing connection gets to send its remaining bytes."""


class FrameHandler(Protocol):
    """Processes the frames of a peer connection."""

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        """Handles received frames. Frames that are not consumed are delivered again later.

        A handler that passes the connection to another handler must stop consuming frames.
        """

    def on_connection_lost(self, connection: PeerConnection, reason: str) -> None:
        """Called once, when the connection has closed."""


class _NullFrameHandler:
    """A no-op frame handler that replaces the real one after a connection has closed.

    This breaks the reference cycle between connection and handler, so that both are freed without
    the garbage collector, which runs rarely.
    """

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        pass

    def on_connection_lost(self, connection: PeerConnection, reason: str) -> None:
        pass


_NULL_HANDLER: Final = _NullFrameHandler()


class SecureDialer(Protocol):
    """Opens outbound TLS connections to peers."""

    async def connect(
        self,
        host: str,
        port: int,
        protocol: asyncio.Protocol,
        address: str = "",
        source: str = "",
        *,
        timeout_s: float,
    ) -> None:
        """Connects `protocol` to `host` over TLS, with `timeout_s` for each step.

        `address`, if given, is dialed instead of resolving `host`. `source` is the local address to
        bind. Raises OSError, including when the certificate is not valid for `host` or its names
        are not allowed.
        """


@dataclass(slots=True, kw_only=True)
class TransportContext:
    """The local member's identity, settings and callbacks, shared by all its peer connections."""

    cluster_id: int
    member_id: int
    version: str
    peer_urls: tuple[str, ...]
    limits: PeerLimits
    log: Logger
    on_unreachable: Callable[[int], None]
    on_removed: Callable[[int], None]
    tls_dialer: SecureDialer | None = None
    """The dialer for https peer URLs."""
    on_connected: Callable[[int], None] = lambda _: None
    """Called with a member's ID once both outbound connections to it, CONTROL and BULK, are
    established.
    """
    on_peer_exited: Callable[[int], None] = lambda _: None
    """Called with a member's ID when its process appears to have exited: its connection was lost,
    and all its peer URLs now refuse connections.
    """
    dials_revoked: bool = False
    """Whether a non-member's call also goes to a process whose key is not admitted."""
    source_address: str = ""
    """The local IP address to dial from, or "" to let the OS choose."""
    supported_feature_level: int = MAX_FEATURE_LEVEL
    """The highest feature level (rusd's counterpart of etcd's cluster version) that this member
    supports.
    """
    history: CommittedHistory | None = None
    """This member's committed Raft log, which the handshake checks for divergence from the other
    member's. None in a process that is not a member.
    """
    on_hello_rejected: Callable[[tuple[str, ...]], None] = lambda _: None
    """Called with the peer URLs that a dialing member advertised, when this member rejects its
    handshake.
    """
    cluster_feature_level: int = 1
    """The cluster's current feature level (rusd's counterpart of etcd's cluster version).
    Handshakes with members that do not support it are rejected.
    """
    peer_feature_levels: dict[int, int] = field(default_factory=dict)
    """The highest feature level (comparable to etcd's cluster version) that each other member
    supports, by member ID, as reported in its handshake response.
    """
    connections: set[PeerConnection] = field(default_factory=set)
    peer_stats: defaultdict[int, PeerStats] = field(default_factory=lambda: defaultdict(PeerStats))
    """Traffic counters by member ID."""
    scheduler: FrameScheduler = field(default_factory=FrameScheduler)
    process: int = field(default_factory=lambda: secrets.randbits(64))
    """A random number that tells this process from one that runs on a copy of its disk."""
    keys: KeyRing | None = None
    """This member's key, and those that it trusts. None in a process that is not a member."""

    def admits(self, connection: PeerConnection) -> bool:
        """Returns whether the remote side may act as the member that its handshake names."""
        return self.keys is None or self.keys.grants(Privilege.REPLICATE, connection.evidence)

    def build_hello(self, purpose: int, to: int) -> Hello:
        """Builds the handshake request that this member sends when it dials the member with ID
        `to`. `purpose` is the `ConnectionType`.
        """
        return Hello(
            purpose,
            self.cluster_id,
            self.member_id,
            to,
            self.version,
            self.peer_urls,
            level=self.supported_feature_level,
            position=self.committed_position(),
            process=self.process,
            nonce=b"" if self.keys is None else self.keys.new_nonce(),
        )

    def committed_position(self) -> Position:
        """Returns the position of this member's last committed Raft log entry, which the handshake
        sends so that diverged logs are detected.
        """
        return Position() if self.history is None else self.history.commit_position()


class PeerConnection(asyncio.Protocol):
    """A TCP connection to another member, inbound or outbound, that sends and receives peer
    protocol frames.
    """

    def __init__(self, context: TransportContext, handler: FrameHandler) -> None:
        self._context = context
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._closing = False
        self._linger_timer: asyncio.TimerHandle | None = None
        self._close_reason = "closed by the remote peer"
        self.remote = ""
        """The remote address, for logs."""
        self.member = 0
        """The member at the other end of a CONTROL or BULK link; 0 for any other connection."""
        self.has_tls_alert = False
        """Whether the remote side has ended the connection with a TLS alert."""
        self.remote_process = 0
        """`HelloResponse.process` of an outbound connection."""
        self.remote_key: MemberKey | None = None
        """The key that the remote side has proved in the handshake."""
        self.closed = asyncio.Event()
        """Set when the connection has closed, just before `FrameHandler.on_connection_lost` is
        called.
        """
        self.stats = PeerStats()
        """The counters to which this connection's bytes are added."""
        self.is_reverse = False
        """Whether this is a reverse connection: the member that serves it also opened it, because
        the other member could not dial it.
        """
        self.ping_sent_at: float | None = None
        """When the outstanding ping was sent (monotonic seconds), or None."""

        # The state of the receiving side: buffered frames, and why reading may be paused.
        self._reader = FrameReader(MAX_HELLO_BYTES)
        self._is_reading = True
        self._is_delivering = False
        """Whether frames are delivered to the handler, that is, the connection is open and not
        paused.
        """
        self._is_throttled = False
        """Whether reading is paused until the connection gets its turn of event loop time, or
        memory for a large message.
        """
        self._scheduler = context.scheduler
        self._time_budget: LoopTimeBudget | None = None
        self._memory_budget: ReceiveMemoryBudget | None = None
        self._has_partial_large_message = False
        """Whether a partially received large message is counted in `_memory_budget`."""

        # The state of the sending side: the queue of outgoing frames and its limits.
        self._max_frame_bytes = MAX_HELLO_BYTES
        self._send_queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._max_queued_bytes = context.limits.max_queued_control_bytes
        self._write_paused = False
        self._is_inbound = False
        """Whether the remote member initiated the connection, so that this side sends only
        responses.
        """
        self._logged_oversized_frame = False

        # The state of `check_liveness`. All times are on the event loop's clock.
        self.sends_pings = False
        self.deadline: float | None = None
        """The event loop time at which the connection is aborted, or None. It limits how long a
        handshake, or a non-member's connection, may last. `set_handler` clears it.
        """
        self._last_received_at = self._last_write_progress_at = self._loop.time()
        self._bytes_written = 0
        self._unsent_bytes_at_last_check = 0
        self._sent_bytes_at_last_check = 0

    @property
    def host(self) -> str:
        """The remote address, without the port."""
        return self.remote.rpartition(":")[0]

    @property
    def has_verified_certificate(self) -> bool:
        """Whether the remote side has presented a certificate signed by a trusted CA."""
        ssl_object = self._transport.get_extra_info("ssl_object") if self._transport else None
        return ssl_object is not None and bool(ssl_object.getpeercert())

    @property
    def key_status(self) -> KeyStatus:
        """The current status of the key in the remote side's certificate."""
        status = self._transport.get_extra_info("key_status") if self._transport else None
        return status if isinstance(status, KeyStatus) else KeyStatus.ADMITTED

    @property
    def evidence(self) -> Evidence:
        """What the remote side has proved in its handshakes."""
        return Evidence(
            self.remote_key,
            has_certificate=self.has_verified_certificate,
            is_unadmitted=self.key_status is not KeyStatus.ADMITTED,
        )

    # Choosing the frame handler and the limits, and pausing the connection.

    def set_handler(
        self, handler: FrameHandler, bulk: bool = False, pings: bool = False, member: int = 0
    ) -> None:
        """Makes `handler` the receiver of the connection's frames, and clears the handshake
        deadline.

        Traffic is counted in the metrics of `member`, unless that is 0. `bulk` allows sending large
        frames; to receive them, call `set_receive_limits`. `pings` enables keepalive pings.
        """
        limits = self._context.limits
        self._handler = handler
        self.member = member
        if member:
            self.stats = self._context.peer_stats[member]
        self.sends_pings = pings
        self.deadline = None
        self._reader.limit = limits.max_control_frame_bytes
        self._max_frame_bytes = limits.max_frame_bytes if bulk else limits.max_control_frame_bytes
        if bulk:
            self._max_queued_bytes = limits.max_queued_bulk_bytes
        self.reset_timeouts(self._loop.time())

    def set_receive_limits(
        self,
        limit: int,
        time_budget: LoopTimeBudget | None,
        memory_budget: ReceiveMemoryBudget | None,
    ) -> None:
        """Marks the connection as inbound, and accepts frames of up to `limit` bytes on it.

        `time_budget` limits its event loop time, and `memory_budget` its memory for partially
        received messages. Both are shared with other connections, and None means no such limit.
        """
        self._release_budgets()
        self._is_inbound = True
        self._reader.limit = limit
        self._time_budget = time_budget
        self._memory_budget = memory_budget
        if self._is_throttled:
            self._is_throttled = False
            self._loop.call_soon(self._update_reading)

    def pause(self) -> None:
        """Stops reading and delivering frames until `resume` or `detach` is called."""
        self._is_delivering = False
        self._set_reading(reading=False)

    def resume(self) -> None:
        """Resumes reading, and delivers frames to the current handler."""
        self._is_delivering = self._transport is not None and not self._closing
        if self._transport is None:
            self._notify_lost()
        else:
            self._update_reading()

    def detach(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Converts the connection to an asyncio stream. This object must not be used afterwards.

        Raises ConnectionError if the connection has closed.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError(self._close_reason)
        self._transport = None
        self._is_delivering = False
        self._handler = _NULL_HANDLER
        self._context.connections.discard(self)
        reader = asyncio.StreamReader(loop=self._loop)
        protocol = asyncio.StreamReaderProtocol(reader, loop=self._loop)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if rest := self._reader.take_remaining():
            reader.feed_data(rest)
        transport.resume_reading()
        return reader, asyncio.StreamWriter(transport, protocol, reader, self._loop)

    # Sending frames, with backpressure from the transport.

    def enqueue(self, *chunks: bytes) -> bool:
        """Queues a frame, given as chunks, for the next `flush`.

        Returns False and drops the frame if the send queue is full or the frame is larger than the
        peer accepts.
        """
        size = sum(map(len, chunks))
        if size > self._max_frame_bytes + PEER_FRAME_HEADER_BYTES:
            self._log_oversized_frame(size)
            return False
        size += self._queued_bytes
        if self._send_queue and (
            size > self._max_queued_bytes
            or len(self._send_queue) >= self._context.limits.max_queued_chunks
        ):
            return False
        self._send_queue += chunks
        self._queued_bytes = size
        return True

    def _log_oversized_frame(self, size: int) -> None:
        if not self._logged_oversized_frame:
            self._logged_oversized_frame = True
            self._context.log.error(
                "dropped a peer message that exceeds the maximum frame size",
                size=size,
                limit=self._max_frame_bytes,
                remote_addr=self.remote,
            )

    def flush(self) -> None:
        """Writes queued frames until the queue is empty or the transport's buffer is full."""
        queue = self._send_queue
        transport = self._transport
        if transport is None:
            return
        while queue and not self._write_paused:
            if self._queued_bytes <= _MAX_COALESCED_BYTES:
                data = b"".join(queue) if len(queue) > 1 else queue[0]
                queue.clear()
                self._queued_bytes = 0
            else:
                data = queue.popleft()
                self._queued_bytes -= len(data)
            self._bytes_written += len(data)
            self.stats.sent_bytes += len(data)
            transport.write(data)

    def pause_writing(self) -> None:
        """Stops flushing, because the transport's buffer is full."""
        self._write_paused = True

    def resume_writing(self) -> None:
        """Resumes flushing and reading after the transport's buffer has drained."""
        self._write_paused = False
        self.flush()
        if not self._is_reading and not self._is_throttled:
            self._update_reading()

    @property
    def unsent_bytes(self) -> int:
        """Queued and buffered bytes that the kernel has not accepted yet."""
        transport = self._transport
        return self._queued_bytes + (transport.get_write_buffer_size() if transport else 0)

    # Receiving frames, within the shared budgets for time and memory.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Registers the new connection and sets its socket options."""
        # Use a cast, not an `isinstance` check: uvloop's transports have the methods of
        # `asyncio.Transport`, but do not inherit from it.
        opened = cast(asyncio.Transport, transport)
        if self._closing:
            # The connection was aborted before it opened, so do not register it. If the cause was a
            # cancelled dial, uvloop never calls `connection_lost` for the transport.
            opened.abort()
            return
        self._transport = opened
        self._is_delivering = True
        self._transport.set_write_buffer_limits(
            high=_WRITE_HIGH_WATER_BYTES, low=_WRITE_LOW_WATER_BYTES
        )
        self.remote = remote_address(self._transport)
        self._context.connections.add(self)
        _set_socket_options(self._transport)

    def data_received(self, data: bytes) -> None:
        """Buffers received bytes and handles their frames. If the connection must first wait for
        event loop time, pauses reading and queues it instead.
        """
        self._last_received_at = self._loop.time()
        self.stats.received_bytes += len(data)
        self._reader.feed(data)
        if self._is_throttled or not self._is_delivering:
            return
        if self._time_budget is None and self._scheduler.has_time():
            self.process_frames()
            self._scheduler.charge_time()
        else:
            self._update_reading()

    def run_step(self) -> bool:
        """Handles buffered frames, and requeues the connection if any remain. Implements
        `Schedulable`.
        """
        self.process_frames()
        return False

    def process_frames(self) -> None:
        """Delivers buffered frames to the handler for up to `PEER_FRAME_TIME_S`."""
        self._is_throttled = False
        reader = self._reader
        time_budget = self._time_budget
        handler = None
        try:
            # Loop because the handshake replaces the handler, and the new handler must get the
            # frames that arrived together with the handshake. Stop if the connection has also moved
            # to another budget of event loop time: it must then wait for its turn there.
            while (
                self._is_delivering
                and handler is not self._handler
                and time_budget is self._time_budget
            ):
                handler = self._handler
                handler.handle_frames(self, reader.frames(PEER_FRAME_TIME_S))
        except PeerProtocolError as error:
            self.abort(str(error))
        if (
            reader.buffered_bytes
            or self._has_partial_large_message
            or not self._is_reading
            or self._write_paused
        ):
            self._update_reading()

    def _update_reading(self) -> None:
        """Pauses or resumes reading from the socket.

        Reading pauses while received frames wait for event loop time, while a large message waits
        for memory, and while an inbound connection's responses cannot be written.
        """
        if not self._is_delivering:
            return
        if self._write_paused and self._is_inbound:
            # The peer is not reading our responses, so stop reading its requests. `resume_writing`
            # resumes reading once the responses have drained.
            self._set_reading(reading=False)
            return
        if self._reader.is_ready:
            self._is_throttled = True
            if self._time_budget is None:
                self._scheduler.frames.enqueue(self)
            else:
                self._time_budget.enqueue(self)
        elif self._memory_budget is not None:
            reader = self._reader
            if (
                reader.needed_bytes
                > self._context.limits.max_control_frame_bytes + PEER_FRAME_HEADER_BYTES
            ):
                if reader.buffered_bytes > self._memory_budget.max_message_bytes:
                    self.abort("message exceeds the size limit for unknown members")
                    return
                self._has_partial_large_message = True
                self._is_throttled = not self._memory_budget.record_received(
                    self, reader.buffered_bytes
                )
            elif self._has_partial_large_message:
                self._has_partial_large_message = False
                self._memory_budget.release(self)
        self._set_reading(reading=not self._is_throttled)

    def _set_reading(self, *, reading: bool) -> None:
        if self._transport is not None and self._is_reading is not reading:
            self._is_reading = reading
            if reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _release_budgets(self) -> None:
        """Removes the connection from the queue for event loop time, and frees the shared memory
        budget held by its partially received message.
        """
        if self._time_budget is not None:
            self._time_budget.remove(self)
        if self._memory_budget is not None:
            self._memory_budget.release(self)
        self._has_partial_large_message = False

    def eof_received(self) -> None:
        """Lets asyncio close the transport when the remote side has closed."""

    def connection_lost(self, exc: Exception | None) -> None:
        """Frees the connection's buffers and budgets, and notifies the handler."""
        if self._transport is None:
            return
        self._transport = None
        self._is_delivering = False
        self._context.connections.discard(self)
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        if exc is not None and not self._closing:
            self._close_reason = str(exc)
            self.has_tls_alert = isinstance(exc, TlsHandshakeError)
        self._send_queue.clear()
        self._queued_bytes = 0
        self._reader.clear()
        self._release_budgets()
        self.closed.set()
        self._notify_lost()

    def _notify_lost(self) -> None:
        handler = self._handler
        self._handler = _NULL_HANDLER
        handler.on_connection_lost(self, self._close_reason)

    # Closing the connection, gracefully or at once.

    def close(self, reason: str) -> None:
        """Closes the connection once its buffer has been sent, or after `_LINGER_S` at the
        latest.
        """
        if self._transport is None or self._closing:
            return
        self._closing = True
        self._is_delivering = False
        self._close_reason = reason
        self.flush()
        self._linger_timer = self._loop.call_later(_LINGER_S, self._force_close)
        self._transport.close()

    def abort(self, reason: str) -> None:
        """Closes the connection immediately, or as soon as it opens if it is still connecting."""
        if not self._closing:
            self._closing = True
            self._is_delivering = False
            self._close_reason = reason
        if self._transport is not None:
            self._transport.abort()
            if self._linger_timer is None:
                self._linger_timer = self._loop.call_later(_LINGER_S, self._force_close)

    def _force_close(self) -> None:
        """Aborts the transport and calls `connection_lost` directly, when closing has not completed
        within `_LINGER_S`. That happens if the peer does not read the remaining bytes, or if
        asyncio never reports the close.
        """
        if self._transport is not None:
            self._transport.abort()
            self.connection_lost(None)

    # Liveness checks: read and write timeouts, and pings.

    def reset_timeouts(self, now: float) -> None:
        """Restarts the read and write timeouts from `now`. Used when the preceding silence was not
        the peer's fault, for example because this process was suspended.
        """
        self._last_received_at = self._last_write_progress_at = now

    def check_liveness(self, now: float) -> None:
        """Aborts the connection if a timeout has expired, and otherwise pings the peer if pings are
        enabled.

        Call this every `ping_interval`.
        """
        limits = self._context.limits
        if self.deadline is not None:
            if now > self.deadline:
                self.abort("handshake timed out")
            return
        if not self._is_reading:
            # This member has paused reading, so the silence must not count towards the read
            # timeout.
            self._last_received_at = now
        unsent = self.unsent_bytes
        sent = self._bytes_written + self._queued_bytes - unsent
        made_progress = sent > self._sent_bytes_at_last_check
        if made_progress or not unsent:
            self._last_write_progress_at = now
        if made_progress and self._unsent_bytes_at_last_check:
            # The peer is still draining a backlog. No ping is sent while bytes are unsent, so no
            # pong can be expected yet: restart the read timeout.
            self._last_received_at = now
        self._sent_bytes_at_last_check = sent
        self._unsent_bytes_at_last_check = unsent
        if self._memory_budget is not None and self._memory_budget.is_too_slow(
            self, self._reader.needed_bytes, limits.read_timeout
        ):
            self.abort("a large message arrived too slowly and blocked other connections")
        elif now - self._last_received_at > limits.read_timeout:
            self.abort(f"nothing was received for {limits.read_timeout:g}s")
        elif now - self._last_write_progress_at > limits.write_timeout:
            self.abort(f"nothing could be written for {limits.write_timeout:g}s")
        elif self.sends_pings and not unsent:
            if self.ping_sent_at is None:
                self.ping_sent_at = monotonic()
            self.enqueue(PING_FRAME)
            self.flush()

    def on_pong(self) -> None:
        """Records the round-trip time of the outstanding ping."""
        if self.ping_sent_at is not None:
            self.stats.round_trips.observe(monotonic() - self.ping_sent_at)
            self.ping_sent_at = None


def _set_socket_options(transport: asyncio.Transport) -> None:
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    options = {socket.TCP_NODELAY: 1}
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        # Data in the kernel's send buffer delays newer messages, and the send queue's limit does
        # not count it. So keep that buffer small: 240 kB instead of 4 MB.
        options[socket.TCP_NOTSENT_LOWAT] = _NOTSENT_LOWAT_BYTES
    for option, value in options.items():
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)

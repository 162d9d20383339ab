"""Resource limits and timeouts for peer connections."""

from dataclasses import dataclass, replace
from typing import Final

_MEMORY_DIVISOR: Final = 8
"""Caps each of the two buffers for partially received peer messages at 1/8 of the machine's memory.
One buffer is for known members, and one for peers that are not in the member list yet.
"""


@dataclass(frozen=True, slots=True)
class PeerLimits:
    """Limits for peer connections. Times are in seconds, and sizes in bytes."""

    read_timeout: float = 5.0
    """A connection that receives nothing for this long is closed (`--raft-read-timeout`)."""
    write_timeout: float = 5.0
    """A connection that has queued data but cannot send any for this long is closed."""
    connect_timeout: float = 2.0
    """The time for a lookup, and for opening a TCP connection, as in etcd. With TLS, these and the
    handshake each get twice as much.
    """
    hello_timeout: float = 5.0
    max_backoff: float = 1.0
    """Maximum delay between reconnection attempts. The first delay is 1/20 of this."""
    max_frame_bytes: int = 128 << 20
    """Maximum frame size on the peer connections that carry log entries (BULK). This limits the
    size of one Raft message, including its entries.
    """
    max_receive_buffer_bytes: int = 128 << 20
    """Total memory for partially received large messages from members without a certificate. When
    it is exhausted, messages are read one at a time.
    """
    max_unknown_member_buffer_bytes: int = 96 << 20
    """Total memory for partially received large messages from members that are not in the local
    membership yet.
    """
    max_unknown_member_frame_bytes: int = 32 << 20
    """Maximum frame size accepted from a peer that has no certificate and is not in the local
    member list yet. The default is larger than a Raft append with a typical batch of requests.
    """
    max_control_frame_bytes: int = 1 << 20
    """Maximum frame size on peer connections that carry no log entries. This limits the size of
    RPCs, and of Raft messages such as heartbeats and votes.
    """
    max_queued_bulk_bytes: int = 64 << 20
    """Maximum bytes of Raft messages with log entries that may be queued for sending to one member,
    not counting the message being written. Further messages are dropped.
    """
    max_queued_control_bytes: int = 4 << 20
    max_queued_chunks: int = 8192
    """Maximum messages, or chunks of large messages, queued on one connection."""
    max_calls: int = 256
    """Maximum concurrent RPCs of each method to one member, and from one. Further calls wait."""
    max_pending_handshakes: int = 64
    """Maximum accepted connections that have not sent their handshake request yet. Beyond this, the
    oldest such connection from the host that has the most is closed.
    """
    max_non_member_connections: int = 16
    """Maximum connections from processes that are not cluster members, such as joining ones. Beyond
    this, the oldest such connection from the host that has the most is closed.
    """
    max_unknown_members: int = 16
    """Maximum connected members that are not in the local membership yet."""
    untrusted_time_fraction: float = 0.1
    """Maximum fraction of event loop time spent on all peer connections that are not from a member
    in the local member list.
    """
    max_streams: int = 4
    """Maximum concurrent byte streams, such as snapshot transfers, from one member."""

    @property
    def ping_interval(self) -> float:
        """Seconds between the pings and liveness checks of a connection."""
        return min(self.read_timeout, self.write_timeout) / 5

    def for_memory(self, memory: int) -> "PeerLimits":
        """Returns a copy of the limits whose receive buffers are reduced to fit a machine with
        `memory` bytes of RAM.

        Frame size limits do not change, because other members do not know how much memory this
        machine has.
        """
        max_bytes = memory // _MEMORY_DIVISOR
        return replace(
            self,
            max_receive_buffer_bytes=min(self.max_receive_buffer_bytes, max_bytes),
            max_unknown_member_buffer_bytes=min(self.max_unknown_member_buffer_bytes, max_bytes),
        )

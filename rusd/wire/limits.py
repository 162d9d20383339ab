"""Resource limits and timeouts for client connections."""

from dataclasses import dataclass
from typing import Final

KIB = 1024
MIB = 1024 * 1024
TLS_HANDSHAKE_TIMEOUT_S: Final = 10.0


@dataclass
class ServerLimits:
    """Limits that apply to every client connection of a server. Sizes are in bytes, and times in
    seconds.

    Only `Server.adopt_size_limits` changes them while the server runs.
    """

    max_message_bytes: int = 1572864 + 512 * KIB
    """Maximum size of a request message, compressed or not. As in etcd, this is
    `--max-request-bytes` plus 512 KiB.
    """

    max_open_streams: int = 16384
    """Maximum open streams per connection. Clients are told, and let further calls wait. A member
    allows as many as its memory can hold, up to `--max-concurrent-streams`.
    """

    max_header_bytes: int = 64 * KIB
    """Maximum size of a request's headers, as an HTTP/2 header list (RFC 9113 section 6.5.2) or an
    HTTP/1.1 head. Larger requests get HTTP 431. Decoding a header block cannot yield.
    """

    max_total_buffered_bytes: int = 0
    """The size of the `MemoryBudget`. 0 means its share of the memory (`plan_memory`)."""

    anonymous_bytes: int = 64 * MIB
    """The memory that `AnonymousClients` may always hold. A member sets it from `plan_memory`."""

    has_users: bool = True
    """Whether connections can be admitted to the `MemoryBudget`. If not, all stay anonymous
    clients.
    """

    large_message_budget: int = 16 * MIB
    """Maximum total bytes of request messages over 64 KiB that one connection may be uploading
    or awaiting responses to. Further large messages wait.
    """

    receive_window: int = 4 * MIB
    """Size in bytes of each HTTP/2 connection's flow-control receive window (RFC 9113 section 6.9).
    Per-stream windows keep the default of 65,535 bytes.
    """

    stream_high_water: int = 1 * MIB
    """High-water mark for a stream's unsent response bytes. Above it the stream reports
    `congested`, and its service should stop sending.
    """

    stream_low_water: int = 256 * KIB
    """Low-water mark for a stream's unsent response bytes. When a congested stream drains to this
    size, its service is told to resume sending.
    """

    max_stream_backlog_bytes: int = 64 * KIB
    """Maximum unsent response bytes on a stream before the server stops processing that stream's
    request messages, as grpc-go does. The limit drops to 0 while the whole connection exceeds
    `max_queued_response_bytes`.
    """

    max_write_buffer_bytes: int = 2 * MIB
    """The server stops reading from a client when the transport's write buffer exceeds this, and
    resumes when most of it has drained.
    """

    max_send_bytes_per_iteration: int = 1024 * KIB
    """Maximum bytes of large responses passed to the transport per event loop iteration. The
    transport writes in order, so this bounds what a small response has to wait behind.
    """

    max_queued_response_bytes: int = 64 * MIB
    """Maximum unsent response bytes on a connection before its new unary calls are delayed. The
    largest response is not counted, so one large Range response never blocks other calls.
    """

    max_concurrent_large_responses: int = 8
    """Maximum large responses, such as big Range results, that may be built at the same time for
    one connection. Further calls that need one wait.
    """

    frames_per_slice: int = 250
    """Maximum HTTP/2 frames parsed from one connection before other connections get a turn (about 1
    ms of work).
    """

    tls_handshake_timeout: float = TLS_HANDSHAKE_TIMEOUT_S
    """Seconds that a client has for the TLS handshake, so that one without a certificate cannot
    hold file descriptors.
    """

    idle_timeout: float = 900.0
    """Time after which a connection is closed that is silent before or within a request's headers,
    or on HTTP/1.1, in its body or between requests. It must exceed the clients' idle timeouts,
    because a request sent while the server closes the connection is lost.
    """

    keepalive_min_time: float = 5.0
    """Minimum seconds between a client's keepalive pings (`--grpc-keepalive-min-time`). Pings that
    come sooner count towards `max_ping_strikes`, after which the connection is closed. 0 disables
    the check.
    """

    keepalive_interval: float = 7200.0
    """Idle time after which the server pings the client (`--grpc-keepalive-interval`). 0 disables
    pings.
    """

    keepalive_timeout: float = 20.0
    """Time to wait for any data after a keepalive ping before closing the connection
    (`--grpc-keepalive-timeout`).
    """

    check_interval: float = 1.0
    """Seconds between checks of the connections' handshake, idle and keepalive timeouts. Those
    timeouts can fire late by this much.
    """

    max_ping_strikes: int = 2
    """Number of too-frequent pings tolerated before the connection is closed, as in grpc-go."""

    control_frame_burst: int = 1000
    """Maximum SETTINGS, PING, PRIORITY and empty DATA frames that a client may send in a burst
    between two responses.
    """

    control_frames_per_second: float = 100.0
    """Control frames per second that a client may send after exhausting `control_frame_burst`."""

    max_http1_body_bytes: int = 1572864 + 512 * KIB
    """Maximum size of a plain HTTP request body."""

    def relations(self) -> dict[str, bool]:
        """Returns what the connections assume about these limits, and whether each of it holds."""
        return {
            "a congested stream resumes": self.stream_low_water < self.stream_high_water,
            "one stream cannot hold up its connection": (
                self.stream_high_water <= self.max_queued_response_bytes
            ),
            "one flush does not stop a connection's reads": (
                self.max_send_bytes_per_iteration <= self.max_write_buffer_bytes
            ),
            "any message fits an HTTP body": self.max_message_bytes <= self.max_http1_body_bytes,
            "a client can open a stream": self.max_open_streams > 0,
        }


GRPC_OVERHEAD_BYTES: Final = 512 * 1024
"""Bytes by which a gRPC message may exceed `--max-request-bytes`, as in etcd."""
STREAM_OVERHEAD_BYTES: Final = 3072
"""Estimated memory of an HTTP/2 stream and its handler, excluding its messages."""
ANONYMOUS_CALL_BYTES: Final = 6 * KIB
"""What an anonymous client is charged for each open call, besides its buffers. The call may be a
login, with a task, its coroutines and a queued job.
"""
ANONYMOUS_MARGIN: Final = 2
"""An anonymous client's buffers and headers are charged this many times. Their estimates suit
ordinary clients, whereas an anonymous client may choose the shape that takes the most memory.
"""

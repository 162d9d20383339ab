"""Handles HTTP/2 control frames: SETTINGS, PING, GOAWAY, and others that carry no request.

It also sends the server's own control frames: a keepalive PING to an idle client, and GOAWAY at
shutdown.

A client that sends too many control frames between two responses is disconnected (RFC 9113 section
10.5). Every response resets the count, because grpc-go and other clients send a PING in each round
trip while data flows. Those frames cost less than the calls that they accompany, and their effect
on other connections is bounded because frames are parsed in time slices.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rusd.wire.http2.frames import (
    ACK,
    GOAWAY,
    MAX_FRAME_BYTES,
    MAX_STREAM_ID,
    MAX_WINDOW_BYTES,
    PING,
    PRIORITY,
    PUSH_PROMISE,
    SETTINGS,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    Setting,
    encode_frame,
    encode_goaway,
    unpack_setting,
)

if TYPE_CHECKING:
    from rusd.wire.http2.outbound_flow import OutboundFlow
    from rusd.wire.http2.streams import StreamTable
    from rusd.wire.limits import ServerLimits

_KEEPALIVE_PING_PAYLOAD: Final = b"rusdkeep"
_DRAIN_PING_PAYLOAD: Final = b"rusdbye!"
_CONNECTION_FRAME_NAMES: Final = {SETTINGS: "SETTINGS", PING: "PING", GOAWAY: "GOAWAY"}


class FrameRateLimiter:
    """A token bucket that allows `burst` frames immediately, and then `rate` frames per second."""

    __slots__ = ("_burst", "_rate", "_tokens", "_updated_at")

    def __init__(self, burst: int, rate: float, now: float) -> None:
        self._burst = float(burst)
        self._rate = rate
        self._tokens = float(burst)
        self._updated_at = now

    def refill(self) -> None:
        """Refills the token bucket, so that a full burst of frames is allowed again."""
        self._tokens = self._burst

    def take(self, now: float) -> bool:
        """Takes one token at `now` (monotonic seconds). Returns False if the bucket is empty."""
        refilled = self._tokens + (now - self._updated_at) * self._rate
        self._updated_at = now
        self._tokens = min(self._burst, refilled) - 1.0
        return self._tokens >= 0.0


class ControlFrameHandler:
    """Handles and rate-limits one HTTP/2 connection's control frames, such as SETTINGS, PING and
    GOAWAY. Times are monotonic seconds.
    """

    MIN_IDLE_PING_INTERVAL_S: Final = 7200.0
    """Minimum interval between a client's pings while it has no open call. Two hours effectively
    forbids keepalive pings on idle connections, as etcd does.
    """

    def __init__(
        self, streams: StreamTable, outbound: OutboundFlow, limits: ServerLimits, now: float
    ) -> None:
        self._streams = streams
        self._outbound = outbound
        self._limits = limits
        self._rate_limiter = FrameRateLimiter(
            limits.control_frame_burst, limits.control_frames_per_second, now
        )
        self._response_progress_at_last_frame = self._progress_at_last_ping = 0
        self._last_ping_at = float("-inf")
        self._ping_strikes = 0
        self._ping_sent_at: float | None = None
        """When the outstanding keepalive PING was sent, or None if there is none."""

    def handle(
        self, frame_type: int, flags: int, stream_id: int, payload: bytes, now: float
    ) -> None:
        """Handles an HTTP/2 control frame, such as SETTINGS, PING, GOAWAY or PRIORITY. Raises
        Http2ConnectionError or Http2StreamError if the frame is invalid or the client sends too
        many.
        """
        if stream_id and frame_type in _CONNECTION_FRAME_NAMES:
            text = f"{_CONNECTION_FRAME_NAMES[frame_type]} on a stream"
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, text)
        if frame_type == SETTINGS:
            self._handle_settings(flags, payload, now)
        elif frame_type == PING:
            self._handle_ping(flags, payload, now)
        elif frame_type == GOAWAY:
            self._handle_goaway(payload)
        elif frame_type == PUSH_PROMISE:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE from a client")
        else:
            self.charge_frame(now)
            if frame_type == PRIORITY:
                _check_priority(stream_id, payload)

    def charge_frame(self, now: float) -> None:
        """Counts one control frame against the client's rate limit, which resets whenever a
        response is sent. Raises Http2ConnectionError if the limit is exceeded.
        """
        progress = self._outbound.response_progress
        if progress != self._response_progress_at_last_frame:
            self._response_progress_at_last_frame = progress
            self._rate_limiter.refill()
        if not self._rate_limiter.take(now):
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def _handle_settings(self, flags: int, payload: bytes, now: float) -> None:
        if flags & ACK:
            if payload:
                raise Http2ConnectionError(
                    ErrorCode.FRAME_SIZE_ERROR, "SETTINGS ACK with a payload"
                )
            return
        if len(payload) % 6:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS length")
        self.charge_frame(now)
        outbound = self._outbound
        initial_window = outbound.initial_window
        max_frame = outbound.max_frame_bytes
        for identifier, value in unpack_setting(payload):
            if identifier == Setting.ENABLE_PUSH and value > 1:
                raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_ENABLE_PUSH")
            if identifier == Setting.MAX_FRAME_SIZE:
                if not MAX_FRAME_BYTES <= value < 2**24:
                    raise Http2ConnectionError(
                        ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_MAX_FRAME_SIZE"
                    )
                max_frame = value
            elif identifier == Setting.INITIAL_WINDOW_SIZE:
                if value > MAX_WINDOW_BYTES:
                    text = "bad SETTINGS_INITIAL_WINDOW_SIZE"
                    raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, text)
                initial_window = value
            elif identifier == Setting.HEADER_TABLE_SIZE:
                outbound.limit_header_table(value)
        # Send the ACK first. The client applies the old window until it reads the ACK, and DATA
        # allowed by the new window could overflow the old one.
        outbound.write(encode_frame(SETTINGS, ACK, 0), size=0)
        outbound.apply_settings(initial_window, max_frame, self._streams.full_streams())

    def _handle_ping(self, flags: int, payload: bytes, now: float) -> None:
        if len(payload) != 8:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "invalid PING length")
        if flags & ACK:
            if payload == _DRAIN_PING_PAYLOAD and self._streams.draining:
                self._send_final_goaway()
            return
        self.charge_frame(now)
        self._enforce_ping_policy(now)
        self._outbound.write(encode_frame(PING, ACK, 0, payload), size=8)

    def _enforce_ping_policy(self, now: float) -> None:
        """Applies grpc-go's keepalive enforcement policy, with etcd's settings, to a
        client ping.
        """
        limits = self._limits
        progress = self._outbound.response_progress
        if limits.keepalive_min_time <= 0:
            return
        min_interval = (
            self.MIN_IDLE_PING_INTERVAL_S if self._streams.is_idle else limits.keepalive_min_time
        )
        if progress != self._progress_at_last_ping:
            self._progress_at_last_ping = progress
            self._ping_strikes = 0
        elif now - self._last_ping_at < min_interval:
            self._ping_strikes += 1
        self._last_ping_at = now
        if self._ping_strikes > limits.max_ping_strikes:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def _handle_goaway(self, payload: bytes) -> None:
        if len(payload) < 8:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "invalid GOAWAY length")
        streams = self._streams
        # The limit must never rise, because the client may have retried the streams above it.
        streams.max_accepted_stream_id = min(streams.max_accepted_stream_id, streams.last_stream_id)
        # An empty write schedules a flush, which closes the connection if no call is open.
        self._outbound.write(size=0)

    def drain(self) -> None:
        """Starts a graceful shutdown with GOAWAY (RFC 9113 section 6.8)."""
        if self._streams.draining:
            return
        self._streams.draining = True
        # The client may already have sent new calls, so this first GOAWAY accepts every stream ID.
        # Once the PING's ACK shows that the client has read it, a second GOAWAY gives the real last
        # ID.
        self._outbound.write(encode_goaway(MAX_STREAM_ID, ErrorCode.NO_ERROR), size=0)
        self._outbound.write(encode_frame(PING, 0, 0, _DRAIN_PING_PAYLOAD), size=8)

    def _send_final_goaway(self) -> None:
        streams = self._streams
        if streams.max_accepted_stream_id == MAX_STREAM_ID:
            streams.max_accepted_stream_id = streams.last_stream_id
            self._outbound.write(encode_goaway(streams.last_stream_id, ErrorCode.NO_ERROR), size=0)

    def check_keepalive(self, now: float, last_received_at: float) -> bool:
        """Sends a keepalive PING if nothing has arrived for `keepalive_interval`.

        Returns False if the client has sent nothing within `keepalive_timeout` of that PING.
        """
        limits = self._limits
        if self._ping_sent_at is None:
            if 0 < limits.keepalive_interval < now - last_received_at:
                self._ping_sent_at = now
                self._outbound.write(encode_frame(PING, 0, 0, _KEEPALIVE_PING_PAYLOAD), size=8)
        elif last_received_at >= self._ping_sent_at:
            self._ping_sent_at = None
        else:
            return now - self._ping_sent_at <= limits.keepalive_timeout
        return True


def _check_priority(stream_id: int, payload: bytes) -> None:
    if not stream_id:
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "PRIORITY on the connection")
    if len(payload) != 5:
        raise Http2StreamError(ErrorCode.FRAME_SIZE_ERROR, "invalid PRIORITY length")

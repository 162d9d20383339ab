"""Frames about the connection itself: SETTINGS, PING, GOAWAY, and others that carry no request.

`Control` answers them, and sends the server's own: a PING to a silent client, a GOAWAY when the
server stops. It also protects against floods of such frames: a client that sends too many between
two answers loses its connection (RFC 9113 section 10.5). Every answer starts the count again,
because Go's gRPC and other clients send a PING in each round trip while data flows. These frames
cost less than the calls beside them. Their cost to other connections is bounded, since the frames
of a connection are parsed in slices.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rusd.wire.http2.frames import (
    ACK,
    GOAWAY,
    MAX_FRAME_BYTES,
    MAX_STREAM_ID,
    MAX_WINDOW,
    PING,
    PRIORITY,
    PUSH_PROMISE,
    SETTINGS,
    ConnectionFault,
    ErrorCode,
    Setting,
    StreamFault,
    frame,
    goaway,
    unpack_setting,
)

if TYPE_CHECKING:
    from rusd.wire.http2.outbound_flow import Outgoing
    from rusd.wire.http2.streams import Streams
    from rusd.wire.limits import Limits

_KEEPALIVE_PING: Final = b"rusdkeep"
_DRAIN_PING: Final = b"rusdbye!"
_OF_THE_CONNECTION: Final = {SETTINGS: "SETTINGS", PING: "PING", GOAWAY: "GOAWAY"}


class TokenBucket:
    """Counts events against a burst and a long-run rate (events a second)."""

    __slots__ = ("_burst", "_rate", "_tokens", "_updated")

    def __init__(self, burst: int, rate: float, now: float) -> None:
        self._burst = float(burst)
        self._rate = rate
        self._tokens = float(burst)
        self._updated = now

    def refill(self) -> None:
        """Forget the events until now."""
        self._tokens = self._burst

    def take(self, now: float) -> bool:
        """Count one event at `now` (seconds, monotonic); False when it is one too many."""
        grown = self._tokens + (now - self._updated) * self._rate
        self._updated = now
        self._tokens = min(self._burst, grown) - 1.0
        return self._tokens >= 0.0


class Control:
    """The control frames of one connection. Times are monotonic seconds."""

    IDLE_PING_TIME: Final = 7200.0
    """Least seconds between pings while no call is open: etcd permits no keep-alive then."""

    def __init__(self, streams: Streams, outgoing: Outgoing, limits: Limits, now: float) -> None:
        self._streams = streams
        self._outgoing = outgoing
        self._limits = limits
        self._bucket = TokenBucket(limits.control_burst, limits.control_rate, now)
        self._served_at_frame = self._served_at_ping = 0
        self._last_ping = float("-inf")
        self._strikes = 0
        self._pinged: float | None = None
        """When the server has sent a PING that waits for its answer."""

    def handle(self, kind: int, flags: int, stream_id: int, payload: bytes, now: float) -> None:
        """Handle any frame that carries no request; raises ConnectionFault or StreamFault."""
        if stream_id and kind in _OF_THE_CONNECTION:
            text = f"{_OF_THE_CONNECTION[kind]} on a stream"
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, text)
        if kind == SETTINGS:
            self._settings(flags, payload, now)
        elif kind == PING:
            self._ping(flags, payload, now)
        elif kind == GOAWAY:
            self._goaway(payload)
        elif kind == PUSH_PROMISE:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE from a client")
        else:
            self.count(now)
            if kind == PRIORITY:
                _check_priority(stream_id, payload)

    def count(self, now: float) -> None:
        """Counts a cheap frame without a request; raises ConnectionFault after too many."""
        served = self._outgoing.served
        if served != self._served_at_frame:
            self._served_at_frame = served
            self._bucket.refill()
        if not self._bucket.take(now):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")

    def _settings(self, flags: int, payload: bytes, now: float) -> None:
        if flags & ACK:
            if payload:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS ACK with a payload")
            return
        if len(payload) % 6:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS of a wrong size")
        self.count(now)
        outgoing = self._outgoing
        initial_window, max_frame = outgoing.initial_window, outgoing.max_frame
        for identifier, value in unpack_setting(payload):
            # No response uses HPACK's dynamic table, so the client's size for it does not matter.
            if identifier == Setting.ENABLE_PUSH and value > 1:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_ENABLE_PUSH")
            if identifier == Setting.MAX_FRAME_SIZE:
                if not MAX_FRAME_BYTES <= value < 2**24:
                    raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "bad SETTINGS_MAX_FRAME_SIZE")
                max_frame = value
            elif identifier == Setting.INITIAL_WINDOW_SIZE:
                if value > MAX_WINDOW:
                    text = "bad SETTINGS_INITIAL_WINDOW_SIZE"
                    raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, text)
                initial_window = value
        # The ACK goes first: until the client reads it, the old window holds, and the DATA that
        # the new one allows could overflow it.
        outgoing.write(frame(SETTINGS, ACK, 0), size=0)
        outgoing.settle(initial_window, max_frame, self._streams.all())

    def _ping(self, flags: int, payload: bytes, now: float) -> None:
        if len(payload) != 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "PING of a wrong size")
        if flags & ACK:
            if payload == _DRAIN_PING and self._streams.draining:
                self._admit_no_more()
            return
        self.count(now)
        self._count_ping(now)
        self._outgoing.write(frame(PING, ACK, 0, payload), size=8)

    def _count_ping(self, now: float) -> None:
        """grpc-go's rule against pings that come too often, with etcd's settings."""
        limits, served = self._limits, self._outgoing.served
        if limits.keepalive_min_time <= 0:
            return
        least = self.IDLE_PING_TIME if self._streams.idle else limits.keepalive_min_time
        if served != self._served_at_ping:
            self._served_at_ping = served
            self._strikes = 0
        elif now - self._last_ping < least:
            self._strikes += 1
        self._last_ping = now
        if self._strikes > limits.max_ping_strikes:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def _goaway(self, payload: bytes) -> None:
        if len(payload) < 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY of a wrong size")
        self._streams.admitted = self._streams.last
        self._outgoing.write(size=0)  # the connection closes at the turn's end if no call is open

    def drain(self) -> None:
        """Ask the client to open no more streams (section 6.8)."""
        if self._streams.draining:
            return
        self._streams.draining = True
        # New calls may be on their way. The answer to the PING shows that the client has read the
        # GOAWAY; only then is the last stream known.
        self._outgoing.write(goaway(MAX_STREAM_ID, ErrorCode.NO_ERROR), size=0)
        self._outgoing.write(frame(PING, 0, 0, _DRAIN_PING), size=8)

    def _admit_no_more(self) -> None:
        streams = self._streams
        if streams.admitted == MAX_STREAM_ID:
            streams.admitted = streams.last
            self._outgoing.write(goaway(streams.last, ErrorCode.NO_ERROR), size=0)

    def keep_alive(self, now: float, heard: float) -> bool:
        """Send a PING if the client has been silent since `heard` for too long. False if the client
        has not answered the last one in time.
        """
        limits = self._limits
        if self._pinged is None:
            if 0 < limits.keepalive_interval < now - heard:
                self._pinged = now
                self._outgoing.write(frame(PING, 0, 0, _KEEPALIVE_PING), size=8)
        elif heard >= self._pinged:
            self._pinged = None
        else:
            return now - self._pinged <= limits.keepalive_timeout
        return True


def _check_priority(stream_id: int, payload: bytes) -> None:
    if not stream_id:
        raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PRIORITY on the connection")
    if len(payload) != 5:
        raise StreamFault(ErrorCode.FRAME_SIZE_ERROR, "PRIORITY of a wrong size")

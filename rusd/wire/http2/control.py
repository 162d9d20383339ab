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
    """A token bucket that allows `burst` frames immediately, and then `rate` frames per second."""

    __slots__ = ("_burst", "_rate", "_tokens", "_updated")

    def __init__(self, burst: int, rate: float, now: float) -> None:
        self._burst = float(burst)
        self._rate = rate
        self._tokens = float(burst)
        self._updated = now

    def refill(self) -> None:
        """Resets the bucket to its full burst."""
        self._tokens = self._burst

    def take(self, now: float) -> bool:
        """Takes one token at `now` (monotonic seconds). Returns False if the bucket is empty."""
        grown = self._tokens + (now - self._updated) * self._rate
        self._updated = now
        self._tokens = min(self._burst, grown) - 1.0
        return self._tokens >= 0.0


class Control:
    """Handles and rate-limits the control frames of one connection. Times are monotonic seconds."""

    IDLE_PING_TIME: Final = 7200.0
    """Minimum interval between client pings while no call is open. etcd permits no
    keepalives then.
    """

    def __init__(self, streams: Streams, outgoing: Outgoing, limits: Limits, now: float) -> None:
        self._streams = streams
        self._outgoing = outgoing
        self._limits = limits
        self._bucket = TokenBucket(limits.control_burst, limits.control_rate, now)
        self._served_at_frame = self._served_at_ping = 0
        self._last_ping = float("-inf")
        self._strikes = 0
        self._pinged: float | None = None
        """When the outstanding keepalive PING was sent, or None if there is none."""

    def handle(self, kind: int, flags: int, stream_id: int, payload: bytes, now: float) -> None:
        """Handles a frame that carries no request. Raises Http2ConnectionError or
        Http2StreamError.
        """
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
        """Charges one control frame to the rate limit. Raises Http2ConnectionError if it is
        exceeded.
        """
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
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS length")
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
        # Send the ACK first. The client applies the old window until it reads the ACK, and DATA
        # allowed by the new window could overflow the old one.
        outgoing.write(frame(SETTINGS, ACK, 0), size=0)
        outgoing.settle(initial_window, max_frame, self._streams.all())

    def _ping(self, flags: int, payload: bytes, now: float) -> None:
        if len(payload) != 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid PING length")
        if flags & ACK:
            if payload == _DRAIN_PING and self._streams.draining:
                self._admit_no_more()
            return
        self.count(now)
        self._count_ping(now)
        self._outgoing.write(frame(PING, ACK, 0, payload), size=8)

    def _count_ping(self, now: float) -> None:
        """Applies grpc-go's keepalive enforcement policy, with etcd's settings, to a
        client ping.
        """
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
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid GOAWAY length")
        self._streams.admitted = self._streams.last
        self._outgoing.write(size=0)  # the flush closes the connection if no call is open

    def drain(self) -> None:
        """Starts a graceful shutdown with GOAWAY (RFC 9113 section 6.8)."""
        if self._streams.draining:
            return
        self._streams.draining = True
        # New calls may be in flight. The last stream ID is known only once the PING's ACK shows
        # that the client has read the GOAWAY.
        self._outgoing.write(goaway(MAX_STREAM_ID, ErrorCode.NO_ERROR), size=0)
        self._outgoing.write(frame(PING, 0, 0, _DRAIN_PING), size=8)

    def _admit_no_more(self) -> None:
        streams = self._streams
        if streams.admitted == MAX_STREAM_ID:
            streams.admitted = streams.last
            self._outgoing.write(goaway(streams.last, ErrorCode.NO_ERROR), size=0)

    def keep_alive(self, now: float, heard: float) -> bool:
        """Sends a keepalive PING if nothing has arrived for `keepalive_interval`.

        Returns False if the client has sent nothing within `keepalive_timeout` of that PING.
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
        raise StreamFault(ErrorCode.FRAME_SIZE_ERROR, "invalid PRIORITY length")

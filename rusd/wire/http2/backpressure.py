"""Backpressure: delays unary calls while the client does not read its responses (decision 0022)."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from rusd.wire.http2.inbound_flow import InboundFlow
    from rusd.wire.http2.outbound_flow import OutboundFlow
    from rusd.wire.http2.streams import Stream, StreamTable
    from rusd.wire.limits import ServerLimits


class BackpressureQueue:
    """Delays one connection's unary calls until the client has read earlier responses.

    Calls wait at two points. A "held" call has not been passed to its service yet. A "deferred"
    call has, but the service is waiting for permission to build a large response.
    """

    MAX_RELEASED_PER_STEP: Final = 16
    """Maximum delayed calls that are dispatched per event loop iteration once the client reads its
    responses again. It is small because their responses may fill the send queue again.
    """

    def __init__(
        self,
        streams: StreamTable,
        inbound: InboundFlow,
        outbound: OutboundFlow,
        limits: ServerLimits,
    ) -> None:
        self._streams = streams
        self._inbound = inbound
        self._outbound = outbound
        self._max_queued_bytes = limits.max_queued_response_bytes
        self._max_large_responses = limits.max_concurrent_large_responses
        self.held_calls: dict[Stream, int] = {}
        """Unary calls whose dispatch is delayed because the client has too many unread responses,
        each with its request size in bytes.
        """
        self.deferred_calls: dict[int, Callable[[], None]] = {}
        """Calls whose service is waiting for permission to build a large response: the callback
        that resumes each one, by stream ID.
        """
        self._large_response_stream_ids: set[int] = set()
        """Stream IDs of the calls for which a large response is being built. Completed calls are
        removed lazily, by `_has_build_capacity`.
        """

    @property
    def is_saturated(self) -> bool:
        """Whether the connection's unsent responses, not counting the largest one, exceed
        `max_queued_response_bytes`.
        """
        outbound = self._outbound
        max_bytes = self._max_queued_bytes
        return (
            outbound.queued_bytes > max_bytes
            and outbound.queued_bytes_excluding_largest > max_bytes
        )

    @property
    def can_proceed(self) -> bool:
        """Whether any call that was delayed by backpressure can now be dispatched, or can now build
        its large response.
        """
        return bool(self.held_calls and not self.is_saturated) or bool(
            self.deferred_calls and self._has_build_capacity()
        )

    def may_build_large_response(self, stream_id: int) -> bool:
        """Returns whether the service may build a large response for this call now. If so, the call
        counts towards the connection's `max_concurrent_large_responses` until it completes.
        """
        if stream_id not in self._large_response_stream_ids:
            if self.deferred_calls or not self._has_build_capacity():
                return False
            self._large_response_stream_ids.add(stream_id)
        return True

    def end_large_response(self, stream_id: int) -> None:
        """Stops counting a stream towards `max_concurrent_large_responses` although it stays open,
        or cancels its wait for permission to build a large response.
        """
        self._large_response_stream_ids.discard(stream_id)
        self.deferred_calls.pop(stream_id, None)

    def _has_build_capacity(self) -> bool:
        building = self._large_response_stream_ids
        if len(building) >= self._max_large_responses:
            building -= {each for each in building if not self._streams.is_in_flight(each)}
        return len(building) < self._max_large_responses and not self.is_saturated

    def hold(self, stream: Stream, size: int) -> None:
        """Delays dispatching a unary call until the client has read earlier responses. The `size`
        bytes of its request are not credited back to the HTTP/2 flow-control window meanwhile, so
        the client cannot send much more.
        """
        self.held_calls[stream] = size
        self._inbound.uncredited_bytes -= size

    def release(self, stream: Stream) -> None:
        """Removes a call that `hold` delayed, because it is being dispatched or its stream has
        closed. Credits its request bytes back to the HTTP/2 flow-control window.
        """
        self._inbound.uncredited_bytes += self.held_calls.pop(stream)
        self._inbound.return_credit()

    def release_batch(self) -> list[Stream]:
        """Removes and returns up to `MAX_RELEASED_PER_STEP` delayed calls, for the caller to
        dispatch. Returns none while the client still has too many unread responses.
        """
        admitted = (
            [] if self.is_saturated else list(islice(self.held_calls, self.MAX_RELEASED_PER_STEP))
        )
        for stream in admitted:
            self.release(stream)
        return admitted

    def resume_deferred(self) -> None:
        """Resumes the calls that have waited longest to build a large response, as far as the
        connection's limits allow. Resuming several at once lets responses that turn out to be small
        share one socket write.
        """
        while self.deferred_calls and self._has_build_capacity():
            stream_id = next(iter(self.deferred_calls))
            self._large_response_stream_ids.add(stream_id)
            self.deferred_calls.pop(stream_id)()

    def clear(self) -> None:
        """Drops all delayed calls, because the connection is closing."""
        self.held_calls.clear()
        self.deferred_calls.clear()

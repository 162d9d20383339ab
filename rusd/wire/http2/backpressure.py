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
    """Queues one connection's unary calls until the client has read earlier responses.

    A held call has not been dispatched yet. A deferred call was dispatched, but its service must
    wait before building a large response.
    """

    MAX_RELEASED_PER_STEP: Final = 16
    """Maximum held calls released per step, because their responses may fill the send
    queue again.
    """

    def __init__(
        self,
        streams: StreamTable,
        inbound: InboundFlow,
        outbound: OutboundFlow,
        limits: ServerLimits,
    ) -> None:
        self._streams, self._inbound, self._outbound = streams, inbound, outbound
        self._max_queued_bytes, self._max_large_responses = (
            limits.max_queued_response_bytes,
            limits.max_concurrent_large_responses,
        )
        self.held_calls: dict[Stream, int] = {}
        """Calls that have not been dispatched yet, each with its request size in bytes."""
        self.deferred_calls: dict[int, Callable[[], None]] = {}
        """The callback that resumes each deferred call, by stream ID."""
        self._building: set[int] = set()
        """Stream IDs of the calls for which a large response is being built. Completed calls are
        removed lazily, by `_has_build_capacity`.
        """

    @property
    def is_saturated(self) -> bool:
        """Whether the connection's unsent responses exceed `max_queued_response_bytes`."""
        outbound, max_bytes = self._outbound, self._max_queued_bytes
        return (
            outbound.queued_bytes > max_bytes
            and outbound.queued_bytes_excluding_largest > max_bytes
        )

    @property
    def can_proceed(self) -> bool:
        """Whether a held or deferred call can proceed now."""
        return bool(self.held_calls and not self.is_saturated) or bool(
            self.deferred_calls and self._has_build_capacity()
        )

    def may_build_large_response(self, stream_id: int) -> bool:
        """Returns whether the service may build a large response for this call, and if so reserves
        a slot.
        """
        if stream_id not in self._building:
            if self.deferred_calls or not self._has_build_capacity():
                return False
            self._building.add(stream_id)
        return True

    def _has_build_capacity(self) -> bool:
        building = self._building
        if len(building) >= self._max_large_responses:
            building -= {each for each in building if not self._streams.is_in_flight(each)}
        return len(building) < self._max_large_responses and not self.is_saturated

    def hold(self, stream: Stream, size: int) -> None:
        """Delays dispatching a call. Its `size` bytes stay charged to the connection's flow-control
        window, so the client cannot send much more.
        """
        self.held_calls[stream] = size
        self._inbound.uncredited_bytes -= size

    def release(self, stream: Stream) -> None:
        """Removes a held call, which is being dispatched or was closed, and returns its window
        credit.
        """
        self._inbound.uncredited_bytes += self.held_calls.pop(stream)
        self._inbound.return_credit()

    def release_batch(self) -> list[Stream]:
        """Releases and returns the next held calls, unless the send queue is still full."""
        admitted = (
            [] if self.is_saturated else list(islice(self.held_calls, self.MAX_RELEASED_PER_STEP))
        )
        for stream in admitted:
            self.release(stream)
        return admitted

    def resume_deferred(self) -> None:
        """Resumes the oldest deferred call, if there is capacity for another large response."""
        if self.deferred_calls and self._has_build_capacity():
            stream_id = next(iter(self.deferred_calls))
            self._building.add(stream_id)
            self.deferred_calls.pop(stream_id)()

    def clear(self) -> None:
        """Drops all held and deferred calls when the connection closes."""
        self.held_calls.clear()
        self.deferred_calls.clear()

"""Backpressure: delays unary calls while the client does not read its responses (decision 0022)."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from rusd.wire.http2.inbound_flow import Incoming
    from rusd.wire.http2.outbound_flow import Outgoing
    from rusd.wire.http2.streams import Stream, Streams
    from rusd.wire.limits import Limits


class WaitingCalls:
    """Queues one connection's unary calls until the client has read earlier responses.

    A held call has not been dispatched yet. A deferred call was dispatched, but its service must
    wait before building a large response.
    """

    SLICE: Final = 16
    """Maximum held calls released per step, because their responses may fill the send
    queue again.
    """

    def __init__(
        self, streams: Streams, incoming: Incoming, outgoing: Outgoing, limits: Limits
    ) -> None:
        self._streams, self._incoming, self._outgoing = streams, incoming, outgoing
        self._most_bytes, self._most_made = limits.max_waiting_replies, limits.long_replies
        self.held: dict[Stream, int] = {}
        """Calls that have not been dispatched yet, each with its request size in bytes."""
        self.deferred: dict[int, Callable[[], None]] = {}
        """The callback that resumes each deferred call, by stream ID."""
        self._making: set[int] = set()
        """Stream IDs of the calls for which a large response is being built. Completed calls are
        removed lazily, by `_has_build_capacity`.
        """

    @property
    def full(self) -> bool:
        """Whether the connection's unsent responses exceed `max_queued_response_bytes`."""
        outgoing, most = self._outgoing, self._most_bytes
        return outgoing.waiting > most and outgoing.waiting_beside > most

    @property
    def ready(self) -> bool:
        """Whether a held or deferred call can proceed now."""
        return bool(self.held and not self.full) or bool(self.deferred and self._can_make())

    def may_make(self, stream_id: int) -> bool:
        """Returns whether the service may build a large response for this call, and if so reserves
        a slot.
        """
        if stream_id not in self._making:
            if self.deferred or not self._can_make():
                return False
            self._making.add(stream_id)
        return True

    def _can_make(self) -> bool:
        making = self._making
        if len(making) >= self._most_made:
            making -= {each for each in making if not self._streams.is_unanswered(each)}
        return len(making) < self._most_made and not self.full

    def hold(self, stream: Stream, size: int) -> None:
        """Delays dispatching a call. Its `size` bytes stay charged to the connection's flow-control
        window, so the client cannot send much more.
        """
        self.held[stream] = size
        self._incoming.uncredited -= size

    def release(self, stream: Stream) -> None:
        """Removes a held call, which is being dispatched or was closed, and returns its window
        credit.
        """
        self._incoming.uncredited += self.held.pop(stream)
        self._incoming.credit()

    def admit(self) -> list[Stream]:
        """Releases and returns the next held calls, unless the send queue is still full."""
        admitted = [] if self.full else list(islice(self.held, self.SLICE))
        for stream in admitted:
            self.release(stream)
        return admitted

    def resume(self) -> None:
        """Resumes the oldest deferred call, if there is capacity for another large response."""
        if self.deferred and self._can_make():
            stream_id = next(iter(self.deferred))
            self._making.add(stream_id)
            self.deferred.pop(stream_id)()

    def clear(self) -> None:
        """Drops all held and deferred calls when the connection closes."""
        self.held.clear()
        self.deferred.clear()

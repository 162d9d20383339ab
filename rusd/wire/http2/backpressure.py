"""Back-pressure on calls: they wait while the client does not read its answers (decision 0022)."""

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
    """The unary calls of one connection that wait until the client has read earlier answers."""

    SLICE: Final = 16
    """Held calls that begin at a time: their answers may fill the queue again."""

    def __init__(
        self, streams: Streams, incoming: Incoming, outgoing: Outgoing, limits: Limits
    ) -> None:
        self._streams, self._incoming, self._outgoing = streams, incoming, outgoing
        self._most_bytes, self._most_made = limits.max_waiting_replies, limits.long_replies
        self.held: dict[Stream, int] = {}
        """The held calls, with their bytes."""
        self.deferred: dict[int, Callable[[], None]] = {}
        """The callback that resumes each deferred call, by stream."""
        self._making: set[int] = set()
        """Calls whose services make a long answer. Answered calls stay until `_can_make` needs the
        place."""

    @property
    def full(self) -> bool:
        """Too many answers wait for the client to read them."""
        outgoing, most = self._outgoing, self._most_bytes
        return outgoing.waiting > most and outgoing.waiting_beside > most

    @property
    def ready(self) -> bool:
        """One of the calls can go on now."""
        return bool(self.held and not self.full) or bool(self.deferred and self._can_make())

    def may_make(self, stream_id: int) -> bool:
        """Whether a service may make a long answer to this call now."""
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
        """Keep a call from its service. Its `size` bytes still count in the connection's window, so
        the client cannot send much more.
        """
        self.held[stream] = size
        self._incoming.uncredited -= size

    def release(self, stream: Stream) -> None:
        """The call waits no longer: its service gets it now, or its stream is closed."""
        self._incoming.uncredited += self.held.pop(stream)
        self._incoming.credit()

    def admit(self) -> list[Stream]:
        """Release some of the held calls, if their services may begin."""
        admitted = [] if self.full else list(islice(self.held, self.SLICE))
        for stream in admitted:
            self.release(stream)
        return admitted

    def resume(self) -> None:
        """Let a service go on with the call that it deferred first."""
        if self.deferred and self._can_make():
            stream_id = next(iter(self.deferred))
            self._making.add(stream_id)
            self.deferred.pop(stream_id)()

    def clear(self) -> None:
        """The connection is over."""
        self.held.clear()
        self.deferred.clear()

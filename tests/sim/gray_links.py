"""Gray failures: faults of one direction of a peer link, through which heartbeats still pass."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from rusd.peers.limits import PeerLimits
from tests.sim.machines import World

_STEP_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class GrayFault:
    max_frame_bytes: float = inf
    """A larger frame blocks the BULK connection, until the transport replaces that."""
    bytes_per_s: float = inf
    """The bandwidth of the BULK connection."""
    delay_s: float = 0.0
    """The added latency of all messages."""


MTU_BLACK_HOLE: Final = GrayFault(max_frame_bytes=1400)
STUCK_CONNECTION: Final = GrayFault(max_frame_bytes=0)
THROTTLED: Final = GrayFault(bytes_per_s=500)
DELAYED: Final = GrayFault(delay_s=0.2)
GRAY_FAULTS: Final = (MTU_BLACK_HOLE, STUCK_CONNECTION, THROTTLED, DELAYED)


class GrayConnection:
    """The frames that wait on one process's BULK connection to another."""

    def __init__(
        self,
        world: World,
        get_fault: Callable[[], GrayFault],
        on_bytes: Callable[[int], None],
        on_reset: Callable[[], None],
    ) -> None:
        self._world = world
        self._get_fault = get_fault
        self._on_bytes = on_bytes
        self._on_reset = on_reset
        self.frames: deque[tuple[int, Callable[[], None]]] = deque()
        self._sent_bytes = 0
        self._blocked_s = 0.0

    def send(self, size: int, on_sent: Callable[[], None]) -> None:
        """Calls `on_sent` once the frame has passed, or never if the connection is replaced."""
        self.frames.append((size, on_sent))
        if len(self.frames) == 1:
            self._transmit(0.0)

    def _transmit(self, elapsed_s: float) -> None:
        fault = self._get_fault()
        budget = inf if fault.bytes_per_s == inf else int(fault.bytes_per_s * elapsed_s)
        while self.frames and budget:
            size, on_sent = self.frames[0]
            if size > fault.max_frame_bytes:
                self._blocked_s += elapsed_s
                break
            count = int(min(budget, size - self._sent_bytes))
            self._on_bytes(count)
            budget = budget - count
            self._sent_bytes = self._sent_bytes + count
            self._blocked_s = 0
            if self._sent_bytes == size:
                self._sent_bytes = 0
                self.frames.popleft()
                on_sent()
        if self._blocked_s > PeerLimits().read_timeout:
            self.frames.clear()
            self._sent_bytes = 0
            self._blocked_s = 0.0
            self._on_reset()
        if self.frames:
            self._world.call_later(_STEP_S, self._transmit, _STEP_S)

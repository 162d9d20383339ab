"""Limits the memory of watchers, so that no user or connection can take all of it."""

from collections import Counter
from typing import Final

from rusd.runtime.fair_queue import Flow

_WATCHER_BYTES: Final = 1400
"""The approximate memory of a watcher that is alone on its range, without its keys."""
_MAX_RATIO_TO_FREE: Final = 7
"""A user may hold this many times what is still free: 7/8 of everything, if it is alone. These are
the dynamic thresholds of shared switch buffers (Choudhury and Hahne, 1998).
"""
_SMALL_CONNECTION_BYTES: Final = 64 << 10
"""Without auth all clients are one user, so a connection may have this much in any case."""


def watcher_bytes(start: bytes, end: bytes | None) -> int:
    """Returns the approximate memory of a watcher of [start, end)."""
    return _WATCHER_BYTES + len(start) + len(end or b"")


class WatcherMemory:
    """Accounts for the bytes of watchers by user, and without auth by connection."""

    def __init__(self, capacity_bytes: int) -> None:
        self.free_bytes = capacity_bytes
        self._held: Counter[str | Flow] = Counter()

    def try_add(self, flow: Flow, size: int) -> bool:
        """Charges `size` bytes to a flow, or returns False if they exceed its share."""
        user = flow[0]
        free = self.free_bytes - size
        is_small = not user and self._held[flow] + size <= _SMALL_CONNECTION_BYTES
        if free < 0 or not (is_small or self._held[user] + size <= _MAX_RATIO_TO_FREE * free):
            return False
        self.remove(flow, -size)
        return True

    def remove(self, flow: Flow, size: int) -> None:
        """Frees `size` bytes of a flow."""
        self.free_bytes += size
        for owner in (flow[0], flow):
            self._held[owner] -= size
            if not self._held[owner]:
                del self._held[owner]
